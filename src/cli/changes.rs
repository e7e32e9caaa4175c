//! `kinfold changes`: reads a table's change feed, which has the current state of each changed item,
//! or its history, which has every change.

use std::time::Duration;

use clap::Args;
use kinfold_client::Request;
use kinfold_client::path::segment;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::GlobalArgs;
use super::error::{CliError, EXIT_UNAVAILABLE, expect_success};
use super::item_cells::{self, field_preview, value_preview};
use super::output::{Output, cell};

const EXAMPLES: &str = "\
The table's `changes` setting is the retention time of its change feed. An item that changed
twice appears once, with its current value. --json prints one change per line and, after each
page, a line with the cursor to resume from.

--every reads the history of a strict table instead: every change, with the old value. The
table's `history` setting is its retention time.

Examples:
  kinfold table set carts --changes 7d     enable the change feed
  kinfold changes carts --follow           print new changes until Ctrl-C
  kinfold changes carts --start --json     print all retained changes, for a script
  kinfold changes prices --start --every   print the history";

/// How long the node waits for a change before it returns an empty page.
const LONG_POLL_TIMEOUT: &str = "10s";
const LONG_POLL_TIMEOUT_MS: u64 = 10_000;
/// Delay before retrying when the cluster is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of changes per response.
const PAGE_SIZE: u64 = 1_000;

/// One page of the change feed. Items stay raw JSON, because parsing would lose the precision of
/// large numbers.
#[derive(Deserialize)]
struct ChangesPage {
    items: Vec<Box<RawValue>>,
    cursor: String,
}

/// Read or follow a table's change feed or history
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ChangesArgs {
    table: String,
    /// Keep waiting for new changes until interrupted, retrying if nodes fail
    #[arg(long)]
    follow: bool,
    /// Start from the oldest retained change
    #[arg(long, conflicts_with = "cursor")]
    start: bool,
    /// Resume after this cursor
    #[arg(long)]
    cursor: Option<String>,
    /// Read the history: every change, with the old value. Strict tables only
    #[arg(long, visible_alias = "history")]
    every: bool,
    /// Stop after this many changes
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// If there are no changes, wait this long for one, up to 60s
    #[arg(long, value_name = "SPAN", conflicts_with = "follow")]
    wait: Option<String>,
}

pub async fn run(global_args: &GlobalArgs, args: ChangesArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let client = global_args.client_with_timeout(Some(LONG_POLL_TIMEOUT_MS))?;
    let path = format!("/v1/tables/{}/changes", segment(args.table.as_bytes()));
    let mut cursor = if args.start { Some("start".to_owned()) } else { args.cursor.clone() };
    if cursor.is_none() && args.wait.is_none() {
        output.info(if args.follow {
            "waiting for new changes until Ctrl-C; use --start to include earlier changes"
        } else {
            "no new changes; use --start to show retained changes, or --follow to wait"
        })?;
    }
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let mut wait = if args.follow { Some(LONG_POLL_TIMEOUT) } else { args.wait.as_deref() };
    loop {
        let mut request = Request::get(&path).query("limit", &remaining.min(PAGE_SIZE).to_string());
        if args.every {
            request = request.query("every", "true");
        }
        if let Some(cursor) = &cursor {
            request = request.query("cursor", cursor);
            if let Some(wait) = wait {
                request = request.query("wait", wait);
            }
            if !args.follow {
                wait = None;
            }
        }
        let reply = client.send(request).await.map_err(CliError::from);
        let page: ChangesPage = match reply.and_then(expect_success) {
            Ok(reply) => reply.json()?,
            Err(error) if args.follow && error.exit_code() == EXIT_UNAVAILABLE => {
                output.info(&format!("{}; retrying", error.to_one_line()))?;
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error.reworded(&[("every=true", "--every")])),
        };
        for item in &page.items {
            if output.json {
                output.line(item.get())?
            } else {
                print_change(&output, &item_cells::parse_item(item.get()))?
            }
        }
        remaining = remaining.saturating_sub(page.items.len() as u64);
        let is_done = remaining == 0 || page.items.is_empty() && wait.is_none();
        if output.json && (is_done || !page.items.is_empty()) {
            output.json(&json!({ "cursor": page.cursor }))?;
        }
        if is_done {
            return output.info(&format!("--cursor {} resumes from here", page.cursor));
        }
        cursor = Some(page.cursor);
    }
}

/// Prints one change as a line. Changes are streamed, so they cannot be aligned in a table.
fn print_change(output: &Output, item: &Value) -> Result<(), CliError> {
    let key = match item.get("sort_key").or(item.get("sort_key_base64")) {
        Some(_) => {
            format!("{}/{}", field_preview(item, "partition_key"), field_preview(item, "sort_key"))
        }
        None => field_preview(item, "partition_key"),
    };
    let flag = |name: &str| item[name].as_bool().unwrap_or_default();
    let state = match (flag("deleted"), flag("expired")) {
        (true, true) => "expired".to_owned(),
        (true, false) => "deleted".to_owned(),
        _ => value_preview(item),
    };
    let old = item.get("old").map(|old| format!("{} → ", value_preview(old))).unwrap_or_default();
    output.line(&format!("{}  {key}  {old}{state}", cell(&item["written_at"])))
}
