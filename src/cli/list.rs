//! `kinfold list`: many items, page by page.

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

/// How long a stream may send nothing: a page takes a second or so, and may wait for room at a busy
/// node.
const PATIENCE: Duration = Duration::from_secs(60);
/// How many rows one printed table has when all items are listed: as many as a node's page.
const ROWS: usize = 1_000;

/// A node's answer, with the items in their original text.
#[derive(Deserialize)]
struct Page {
    items: Vec<Box<RawValue>>,
    cursor: Option<String>,
}

/// Lists items
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ListArgs {
    table: String,
    /// The partition key, in tables with sort keys
    key: Option<OsString>,
    /// Only sort keys that begin with this
    #[arg(long, requires = "key")]
    prefix: Option<OsString>,
    /// Only sort keys from this one on, included
    #[arg(long, requires = "key", value_name = "SORT_KEY")]
    start: Option<OsString>,
    /// Only sort keys before this one
    #[arg(long, requires = "key", value_name = "SORT_KEY")]
    end: Option<OsString>,
    /// From the other end
    #[arg(long, requires = "key")]
    reverse: bool,
    /// One part of the table of several, for parallel readers, such as 2/8
    #[arg(long, conflicts_with = "key", value_name = "I/N")]
    segment: Option<String>,
    /// How many items at most; a page without --all holds up to 1000 [default: 100, or all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Go on where an earlier page ended
    #[arg(long)]
    cursor: Option<String>,
    /// Go on until the end
    #[arg(long)]
    all: bool,
    /// Leave values out
    #[arg(long, conflicts_with = "siblings")]
    keys_only: bool,
    /// Show every sibling as it is stored, whatever the reconciler
    #[arg(long)]
    siblings: bool,
    /// Let clients go first, for exports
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
            // This parameter makes the request a list: without one, a table without sort keys would
            // answer with the single item.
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
        // The answer is printed unchanged: parsing it would cut the digits of long numbers.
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
            // If the list goes into a file, a warning says that it is incomplete.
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

/// Prints all items as they come. If the node ends the stream early, this asks again.
async fn all(output: &Output, client: &Client, args: &ListArgs) -> Result<(), CliError> {
    let mut cursor = args.cursor.clone();
    let mut left = args.limit;
    let mut tries = 0;
    loop {
        let request =
            args.request(cursor.as_deref(), left).header(ACCEPT, "application/x-ndjson")?;
        let mut printer = Printer::new(output, left);
        let reply = client.lines(request, PATIENCE, |line| printer.take(line)).await;
        // The complete lines are good, however the stream ended.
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

/// Prints the lines of a stream.
struct Printer<'a> {
    output: &'a Output,
    rows: Vec<Value>,
    left: Option<u64>,
    /// The cursor after everything that was printed.
    cursor: Option<String>,
    ended: bool,
    failed: Option<CliError>,
    /// Items of a page whose cursor has not come yet: they are printed together with it, or come
    /// again.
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
        // Only the last line of a page begins like this: an item begins with its key.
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
