//! `kinfold list`: paginated table scans and range queries.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use hyper::header::ACCEPT;
use kinfold_client::path::segment;
use kinfold_client::{Client, MAX_TRIES, Request};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::Common;
use super::error::{CliError, UNAVAILABLE, expect_success};
use super::item::ReadArgs;
use super::output::{Output, cell};
use super::shown::{item, shown, value};
use crate::logging;

const EXAMPLES: &str = "\
With a key, in tables with sort keys: its items, by the bytes of their sort keys. Without: all
items of the table. With --json a page is printed as the node sends it: items and cursor;
with --all as well, an item a line.

Examples:
  kinfold list orders alice
  kinfold list orders alice --prefix 2026-12 --reverse --limit 10
  kinfold list profiles --all --json > profiles.ndjson";

/// How long a stream may be silent. A page takes about a second, and longer under backpressure.
const PATIENCE: Duration = Duration::from_secs(60);
/// Rows per printed table with `--all`. Equal to a node's page size.
const ROWS: usize = 1_000;

/// One page of a scan response, with the items as raw JSON.
#[derive(Deserialize)]
struct Page {
    items: Vec<Box<RawValue>>,
    cursor: Option<String>,
}

/// List the items of a table or partition key
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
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
    /// Maximum number of items; at most 1000 without --all [default: 100, or all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Resume from the cursor of an earlier page
    #[arg(long)]
    cursor: Option<String>,
    /// Fetch all pages
    #[arg(long)]
    all: bool,
    /// Omit values
    #[arg(long, conflicts_with = "siblings")]
    keys_only: bool,
    /// Show the stored siblings without merging them
    #[arg(long)]
    siblings: bool,
    /// Run at background priority, for exports
    #[arg(long)]
    background: bool,
    #[command(flatten)]
    quorum: ReadArgs,
}

impl ListArgs {
    fn request(&self, cursor: Option<&str>, limit: Option<u64>) -> Request {
        let mut path = format!("/v1/tables/{}/items", segment(self.table.as_bytes()));
        if let Some(key) = &self.key {
            path.push('/');
            path.push_str(&segment(key.as_encoded_bytes()));
        }
        let mut request = self.quorum.apply(Request::get(path));
        let of_keys = [("prefix", &self.prefix), ("start", &self.start), ("end", &self.end)];
        for (name, value) in of_keys {
            if let Some(value) = value {
                request = request.query_bytes(name, value.as_encoded_bytes());
            }
        }
        let flags = [
            ("reverse", self.reverse),
            ("keys_only", self.keys_only),
            ("siblings", self.siblings),
            ("background", self.background),
        ];
        for (name, _) in flags.iter().filter(|(_, is_set)| *is_set) {
            request = request.query(name, "true");
        }
        if self.key.is_some() && !self.reverse {
            // Force a range query. Without any list parameter, a table without sort keys would
            // treat the path as a point read.
            request = request.query("reverse", "false");
        }
        let limit = limit.map(|limit| limit.to_string());
        let texts =
            [("segment", self.segment.as_deref()), ("limit", limit.as_deref()), ("cursor", cursor)];
        for (name, value) in texts {
            if let Some(value) = value {
                request = request.query(name, value);
            }
        }
        request
    }
}

pub async fn run(common: &Common, args: ListArgs) -> Result<(), CliError> {
    let output = common.output();
    let client = common.client_for(args.quorum.timeout_ms)?;
    if args.all {
        return all(&output, &client, &args).await;
    }
    let request = args.request(args.cursor.as_deref(), args.limit);
    let reply = expect_success(client.send(request).await?)?;
    if output.json {
        // Print the raw JSON, because parsing would lose the precision of large numbers.
        return output.bytes(&reply.body);
    }
    let page: Page = reply.json()?;
    match &page.items[..] {
        [] => output.note("no items here")?,
        items => {
            let items: Vec<Value> = items.iter().map(|json| item(json.get())).collect();
            show(&output, &items)?;
        }
    }
    match page.cursor {
        Some(cursor) => {
            let more = format!("more may follow: --all, or --cursor {cursor}");
            // If stdout is redirected, warn on stderr that the list is incomplete.
            match output.terminal {
                true => output.note(&more),
                false => {
                    logging::say(&format!("kinfold: {more}"));
                    Ok(())
                }
            }
        }
        None => Ok(()),
    }
}

/// Streams and prints all items. If the stream ends early, resumes from the last cursor.
async fn all(output: &Output, client: &Client, args: &ListArgs) -> Result<(), CliError> {
    let mut cursor = args.cursor.clone();
    let mut left = args.limit;
    let mut tries = 0;
    loop {
        let request =
            args.request(cursor.as_deref(), left).header(ACCEPT, "application/x-ndjson")?;
        let mut printer = Printer::new(output, left);
        let reply = client.lines(request, PATIENCE, |line| printer.take(line)).await;
        // Completed pages are valid even if the stream then failed.
        printer.flush();
        let Printer { left: still, failed, ended, cursor: reached, .. } = printer;
        if let Some(error) = failed {
            return Err(error);
        }
        left = still;
        if reached.is_some() {
            (cursor, tries) = (reached, 0);
        }
        if ended || left == Some(0) {
            return Ok(());
        }
        tries += 1;
        let ended = reply.map_err(CliError::from).and_then(expect_success);
        match ended {
            Err(error) if tries == MAX_TRIES || error.exit_code() != UNAVAILABLE => {
                return Err(error);
            }
            Ok(_) if tries == MAX_TRIES => return Err(CliError::CutShort),
            _ => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Prints the items of an NDJSON scan stream and tracks its cursor.
struct Printer<'a> {
    output: &'a Output,
    rows: Vec<Value>,
    left: Option<u64>,
    /// The cursor after the last printed item.
    cursor: Option<String>,
    ended: bool,
    failed: Option<CliError>,
    /// Items whose page cursor has not arrived yet. They are held back so that a retry does not
    /// print duplicates.
    page: Vec<Vec<u8>>,
}

impl<'a> Printer<'a> {
    fn new(output: &'a Output, left: Option<u64>) -> Self {
        Printer {
            output,
            rows: Vec::new(),
            left,
            cursor: None,
            ended: false,
            failed: None,
            page: Vec::new(),
        }
    }

    fn take(&mut self, line: &[u8]) {
        // Only the last line of a page starts with `cursor`; item lines start with their key.
        if !line.starts_with(b"{\"cursor\"") {
            return self.page.push(line.to_owned());
        }
        let mark: Value = serde_json::from_slice(line).unwrap_or_default();
        self.cursor = mark["cursor"].as_str().map(str::to_owned);
        self.ended = self.cursor.is_none();
        let page = std::mem::take(&mut self.page);
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(page.len() as u64);
        }
        for line in page {
            if self.failed.is_some() {
                return;
            }
            if self.output.json {
                let line = [&line[..], b"\n"].concat();
                self.failed = self.output.bytes(&line).err();
            } else {
                self.rows.push(item(&String::from_utf8_lossy(&line)));
                if self.rows.len() >= ROWS {
                    self.flush();
                }
            }
        }
    }

    fn flush(&mut self) {
        let rows = std::mem::take(&mut self.rows);
        if !rows.is_empty() && self.failed.is_none() {
            self.failed = show(self.output, &rows).err();
        }
    }
}

/// Prints items as a table.
fn show(output: &Output, items: &[Value]) -> Result<(), CliError> {
    let has_sort_keys = items
        .iter()
        .any(|item| item.get("sort_key").is_some() || item.get("sort_key_base64").is_some());
    let has_ends = items.iter().any(|item| item.get("expires").is_some());
    let has_values = items.iter().any(|item| item.get("written_at").is_some());
    let mut header = vec!["key"];
    header.extend(has_sort_keys.then_some("sort key"));
    match has_values {
        true => header.extend(["written at", "type", "value"]),
        false => header.push("etag"),
    }
    header.extend(has_ends.then_some("expires"));
    let rows = items.iter().map(|item| {
        let mut row = vec![shown(item, "partition_key")];
        row.extend(has_sort_keys.then(|| shown(item, "sort_key")));
        match has_values {
            true => {
                row.push(cell(&item["written_at"]));
                row.push(cell(&item["content_type"]));
                row.push(value(item));
            }
            false => row.push(cell(&item["etag"])),
        }
        row.extend(has_ends.then(|| cell(&item["expires"])));
        row
    });
    output.table(&header, rows.collect())
}
