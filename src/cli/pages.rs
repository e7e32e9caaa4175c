//! Fetches and prints the pages of a scan, range query or index query.

use std::time::Duration;

use clap::Args;
use hyper::header::ACCEPT;
use kinfold_base::logging;
use kinfold_client::{Client, MAX_TRIES, Request};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::error::{CliError, EXIT_UNAVAILABLE, expect_success};
use super::item_cells::{field_preview, parse_item, value_preview};
use super::output::{Output, cell};

/// Maximum time without data on a streamed scan. A page takes about a second, and longer under
/// backpressure.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Rows per printed table with `--all`. Equal to a node's page size.
const ROWS_PER_TABLE: usize = 1_000;

/// One page of a scan response, with the items as raw JSON.
#[derive(Deserialize)]
struct ListPage {
    items: Vec<Box<RawValue>>,
    cursor: Option<String>,
}

/// One page of a count.
#[derive(Deserialize)]
struct CountPage {
    count: u64,
    cursor: Option<String>,
}

/// Options of every command that lists items.
#[derive(Args, Debug)]
pub struct PageArgs {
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
    #[arg(long)]
    keys_only: bool,
    /// Only items that satisfy this condition, such as "value.status = 'open' AND value.total > ?"
    #[arg(long, value_name = "CONDITION")]
    filter: Option<String>,
    /// JSON array with a value for each ? in the filter
    #[arg(long, value_name = "JSON", requires = "filter")]
    params: Option<String>,
    /// Print the number of items, instead of the items
    #[arg(long, conflicts_with_all = ["limit", "keys_only"])]
    count: bool,
    /// Run at background priority, for exports
    #[arg(long)]
    background: bool,
}

impl PageArgs {
    /// Returns the request for up to `limit` results of `query` after `cursor`.
    fn request(&self, query: &Request, cursor: Option<&str>, limit: Option<u64>) -> Request {
        let limit = limit.map(|limit| limit.to_string());
        let params = [
            ("keys_only", self.keys_only.then_some("true")),
            ("background", self.background.then_some("true")),
            ("filter", self.filter.as_deref()),
            ("params", self.params.as_deref()),
            ("count", self.count.then_some("true")),
            ("limit", limit.as_deref()),
            ("cursor", cursor),
        ];
        let params = params.into_iter().filter_map(|(name, value)| Some((name, value?)));
        params.fold(query.clone(), |request, (name, value)| request.query(name, value))
    }
}

/// Prints one page of the results of `query`, or all results with `--all`.
pub async fn print(
    output: &Output,
    client: &Client,
    query: &Request,
    args: &PageArgs,
) -> Result<(), CliError> {
    if args.count {
        return print_count(output, client, query, args).await;
    }
    if args.all {
        return stream_all(output, client, query, args).await;
    }
    let mut cursor = args.cursor.clone();
    // An empty page does not mean that nothing follows.
    let (reply, page) = loop {
        let request = args.request(query, cursor.as_deref(), args.limit);
        let reply = expect_success(client.send(request).await?)
            .map_err(|error| error.reworded(&[("Accept: application/x-ndjson", "--all")]))?;
        let page: ListPage = reply.json()?;
        if !page.items.is_empty() || page.cursor.is_none() {
            break (reply, page);
        }
        cursor = page.cursor;
    };
    if output.json {
        // Print the raw JSON, because parsing would lose the precision of large numbers.
        return output.bytes(&reply.body);
    }
    match &page.items[..] {
        [] => output.info("no items found")?,
        items => {
            let items: Vec<Value> = items.iter().map(|json| parse_item(json.get())).collect();
            print_items(output, &items)?;
        }
    }
    match page.cursor {
        Some(cursor) => {
            let hint = format!("more may follow: --all, or --cursor {cursor}");
            // If stdout is redirected, warn on stderr that the list is incomplete.
            if output.terminal {
                output.info(&hint)
            } else {
                logging::print_to_stderr(&format!("kinfold: {hint}"));
                Ok(())
            }
        }
        None => Ok(()),
    }
}

/// Prints the sum of the counts of all pages.
async fn print_count(
    output: &Output,
    client: &Client,
    query: &Request,
    args: &PageArgs,
) -> Result<(), CliError> {
    let (mut total, mut cursor) = (0, args.cursor.clone());
    loop {
        let request = args.request(query, cursor.as_deref(), None);
        let page: CountPage = expect_success(client.send(request).await?)?.json()?;
        (total, cursor) = (total + page.count, page.cursor);
        match (&cursor, output.json) {
            (Some(_), _) => {}
            (None, true) => return output.json(&json!({"count": total})),
            (None, false) => return output.line(&total.to_string()),
        }
    }
}

/// Streams and prints all items. If the stream ends early, resumes from the last cursor.
async fn stream_all(
    output: &Output,
    client: &Client,
    query: &Request,
    args: &PageArgs,
) -> Result<(), CliError> {
    let mut cursor = args.cursor.clone();
    let mut remaining_limit = args.limit;
    let mut attempts = 0;
    loop {
        let request = args
            .request(query, cursor.as_deref(), remaining_limit)
            .header(ACCEPT, "application/x-ndjson")?;
        let mut printer = StreamPrinter::new(output, remaining_limit);
        let reply =
            client.lines(request, STREAM_IDLE_TIMEOUT, |line| printer.handle_line(line)).await;
        // Print the completed pages even if the stream then failed.
        printer.flush();
        let StreamPrinter {
            remaining_limit: updated_limit,
            output_error,
            is_finished,
            cursor: last_cursor,
            ..
        } = printer;
        if let Some(error) = output_error {
            return Err(error);
        }
        remaining_limit = updated_limit;
        if last_cursor.is_some() {
            (cursor, attempts) = (last_cursor, 0);
        }
        if is_finished || remaining_limit == Some(0) {
            return Ok(());
        }
        attempts += 1;
        let ended = reply.map_err(CliError::from).and_then(expect_success);
        match ended {
            Err(error) if attempts == MAX_TRIES || error.exit_code() != EXIT_UNAVAILABLE => {
                return Err(error);
            }
            Ok(_) if attempts == MAX_TRIES => return Err(CliError::TruncatedResponse),
            _ => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Prints the items of an NDJSON scan stream and tracks its cursor.
struct StreamPrinter<'a> {
    output: &'a Output,
    rows: Vec<Value>,
    remaining_limit: Option<u64>,
    /// The cursor after the last printed item.
    cursor: Option<String>,
    is_finished: bool,
    output_error: Option<CliError>,
    /// Items whose page cursor has not arrived yet. They are held back so that a retry does not
    /// print duplicates.
    pending_items: Vec<Vec<u8>>,
}

impl<'a> StreamPrinter<'a> {
    fn new(output: &'a Output, remaining_limit: Option<u64>) -> Self {
        StreamPrinter {
            output,
            rows: Vec::new(),
            remaining_limit,
            cursor: None,
            is_finished: false,
            output_error: None,
            pending_items: Vec::new(),
        }
    }

    fn handle_line(&mut self, line: &[u8]) {
        // Buffer item lines until the page's final line, which is the only line that starts with
        // `{"cursor"`.
        if !line.starts_with(b"{\"cursor\"") {
            return self.pending_items.push(line.to_owned());
        }
        let cursor_line: Value = serde_json::from_slice(line).unwrap_or_default();
        self.cursor = cursor_line["cursor"].as_str().map(str::to_owned);
        self.is_finished = self.cursor.is_none();
        let page = std::mem::take(&mut self.pending_items);
        if let Some(remaining_limit) = &mut self.remaining_limit {
            *remaining_limit = remaining_limit.saturating_sub(page.len() as u64);
        }
        for line in page {
            if self.output_error.is_some() {
                return;
            }
            if self.output.json {
                let line = [&line[..], b"\n"].concat();
                self.output_error = self.output.bytes(&line).err();
            } else {
                self.rows.push(parse_item(&String::from_utf8_lossy(&line)));
                if self.rows.len() >= ROWS_PER_TABLE {
                    self.flush();
                }
            }
        }
    }

    fn flush(&mut self) {
        let rows = std::mem::take(&mut self.rows);
        if !rows.is_empty() && self.output_error.is_none() {
            self.output_error = print_items(self.output, &rows).err();
        }
    }
}

/// Prints items as a table.
fn print_items(output: &Output, items: &[Value]) -> Result<(), CliError> {
    let has_sort_keys = items
        .iter()
        .any(|item| item.get("sort_key").is_some() || item.get("sort_key_base64").is_some());
    let has_expiry = items.iter().any(|item| item.get("expires").is_some());
    let has_values = items.iter().any(|item| item.get("written_at").is_some());
    let mut header = vec!["key"];
    header.extend(has_sort_keys.then_some("sort key"));
    if has_values {
        header.extend(["written at", "type", "value"])
    } else {
        header.push("etag")
    }
    header.extend(has_expiry.then_some("expires"));
    let rows = items.iter().map(|item| {
        let mut row = vec![field_preview(item, "partition_key")];
        row.extend(has_sort_keys.then(|| field_preview(item, "sort_key")));
        if has_values {
            row.push(cell(&item["written_at"]));
            row.push(cell(&item["content_type"]));
            row.push(value_preview(item));
        } else {
            row.push(cell(&item["etag"]))
        }
        row.extend(has_expiry.then(|| cell(&item["expires"])));
        row
    });
    output.table(&header, rows.collect())
}
