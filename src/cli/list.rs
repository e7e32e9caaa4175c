//! `kinfold list`: paginated table scans and range queries.

use std::ffi::OsString;

use clap::Args;
use kinfold_client::Request;
use kinfold_client::path::segment;

use super::GlobalArgs;
use super::error::CliError;
use super::item::ReadQuorumArgs;
use super::pages::{self, PageArgs};

const EXAMPLES: &str = "\
With a partition key, in a table with sort keys, lists that key's items in byte order of their
sort keys. Without a key, scans the whole table. --json prints the page as the node returns it
(items and cursor); with --all, it prints one item per line. To look items up in a
secondary index, use `kinfold query`.

Examples:
  kinfold list orders alice
  kinfold list orders alice --prefix 2026-12 --reverse --limit 10
  kinfold list orders --filter \"value.status = 'open' AND value.total > 100\"
  kinfold list carts --filter 'value.apple >= ?' --params '[2]' --count
  kinfold list profiles --all --json > profiles.ndjson";

/// List the items of a table or partition key
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, allow_negative_numbers = true)]
pub struct ListArgs {
    table: String,
    /// Partition key to query, in a table with sort keys
    key: Option<OsString>,
    /// Only list sort keys with this prefix
    #[arg(long, requires = "key")]
    prefix: Option<OsString>,
    /// Start at this sort key (inclusive)
    #[arg(long, requires = "key", value_name = "SORT_KEY")]
    start: Option<OsString>,
    /// Stop before this sort key (exclusive)
    #[arg(long, requires = "key", value_name = "SORT_KEY")]
    end: Option<OsString>,
    /// List in descending order
    #[arg(long, requires = "key")]
    reverse: bool,
    /// Scan one segment of the table, such as 2/8, for parallel scans
    #[arg(long, conflicts_with = "key", value_name = "I/N")]
    segment: Option<String>,
    #[command(flatten)]
    pages: PageArgs,
    /// Show what each sibling reads as, without merging them
    #[arg(long, conflicts_with_all = ["keys_only", "filter", "count"])]
    siblings: bool,
    /// Show the siblings as they are stored. Needs the permission define
    #[arg(long, conflicts_with_all = ["keys_only", "siblings", "filter", "count"])]
    states: bool,
    #[command(flatten)]
    quorum: ReadQuorumArgs,
}

impl ListArgs {
    fn request(&self) -> Request {
        let mut path = format!("/v1/tables/{}/items", segment(self.table.as_bytes()));
        if let Some(key) = &self.key {
            path.push('/');
            path.push_str(&segment(key.as_encoded_bytes()));
        }
        let mut request = self.quorum.apply(Request::get(path));
        let key_params = [("prefix", &self.prefix), ("start", &self.start), ("end", &self.end)];
        for (name, value) in key_params {
            if let Some(value) = value {
                request = request.query_bytes(name, value.as_encoded_bytes());
            }
        }
        let flags =
            [("reverse", self.reverse), ("siblings", self.siblings), ("states", self.states)];
        for (name, _) in flags.iter().filter(|(_, is_set)| *is_set) {
            request = request.query(name, "true");
        }
        if self.key.is_some() && !self.reverse {
            // Force a range query. Without any list parameter, a table without sort keys would
            // treat the path as a point read.
            request = request.query("reverse", "false");
        }
        if let Some(segment) = &self.segment {
            request = request.query("segment", segment);
        }
        request
    }
}

pub async fn run(global_args: &GlobalArgs, args: ListArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client_with_timeout(args.quorum.timeout_ms)?;
    pages::print(&output, &client, &args.request(), &args.pages).await
}
