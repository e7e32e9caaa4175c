//! `kinfold get`: reads an item, or its siblings.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use hyper::StatusCode;
use hyper::header::{IF_MATCH, IF_NONE_MATCH};
use kinfold_client::{Reply, Request};
use serde_json::{Value, json};

use super::GlobalArgs;
use super::error::{CliError, expect_success};
use super::explain;
use super::item::{self, ItemName, QuorumArgs};
use super::output::{Output, array_field, cell, decode_base64, preview, warn};

const EXAMPLES: &str = "\
Writes the raw value to standard output. --json prints value (base64), json (if the value is
JSON), content_type, context, etag, siblings, conflicts, reconciler and, for strict tables,
version. A JSON document's conflicts cause a warning.

--explain shows which replicas responded, which siblings they returned, and how the module
merged them. It succeeds even if a plain read would fail.

Examples:
  kinfold get profiles alice > alice.json
  kinfold get raw note --siblings
  kinfold get carts alice --explain --r all
  kinfold get locks report --if-none-match '*' --wait 30s     exits with 3 once it is deleted
  kinfold get profiles alice --context-file ctx && kinfold put profiles alice '{}' --context-file ctx";

/// Translates the errors of an eventual table, which does not know these parameters.
const ERROR_WORDING: [(&str, &str); 2] = [
    ("the parameter \"stale\" is unknown", "--stale requires a strict table; use --r 1 instead"),
    (
        "the parameter \"wait\" is unknown",
        "--wait requires a strict table; use `kinfold changes` instead",
    ),
];

/// Read an item
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, allow_negative_numbers = true)]
pub struct GetArgs {
    table: String,
    /// Partition key (arbitrary bytes)
    key: OsString,
    /// Sort key, if the table has sort keys
    sort_key: Option<OsString>,
    /// Show what each sibling reads as, without merging them
    #[arg(long)]
    siblings: bool,
    /// Show the siblings as they are stored, for `reconciler replay`. Needs the permission define
    #[arg(long, conflicts_with_all = ["siblings", "explain", "stale"])]
    states: bool,
    /// Explain which replicas and siblings produce the result
    #[arg(long, conflicts_with_all = ["siblings", "context_file"])]
    explain: bool,
    /// Read from the nearest replica, which may be out of date. Strict tables only
    #[arg(long, conflicts_with_all = ["siblings", "explain", "wait"])]
    stale: bool,
    /// Exit with 4 unless the item has this ETag. Strict tables only
    #[arg(long, value_name = "TAG", conflicts_with = "explain")]
    if_match: Option<String>,
    /// Exit with 9 if the item still has this ETag; * matches any existing item
    #[arg(long, value_name = "TAG", conflicts_with = "explain")]
    if_none_match: Option<String>,
    /// Wait this long, up to 60s, for the item to stop matching --if-none-match. Strict tables only
    #[arg(long, value_name = "SPAN", requires = "if_none_match")]
    wait: Option<String>,
    /// Save the causal context to this file, for `put --context-file`
    #[arg(long, value_name = "FILE")]
    context_file: Option<PathBuf>,
    #[command(flatten)]
    quorum: QuorumArgs,
}

pub async fn run(global_args: &GlobalArgs, args: GetArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let name = ItemName { table: args.table, partition_key: args.key, sort_key: args.sort_key };
    let mut request = args.quorum.apply(Request::get(name.path()));
    if args.siblings {
        request = request.query("siblings", "true");
    }
    if args.states {
        request = request.query("states", "true");
    }
    if args.explain {
        request = request.query("explain", "true");
    }
    if args.stale {
        request = request.query("stale", "true");
    }
    if let Some(wait) = &args.wait {
        request = request.query("wait", wait);
    }
    for (header, etag) in [(IF_MATCH, &args.if_match), (IF_NONE_MATCH, &args.if_none_match)] {
        if let Some(etag) = etag {
            request = request.header(header, &quote_etag(etag))?;
        }
    }
    let client = global_args.client_with_timeout(args.quorum.timeout_ms)?;
    let reply = client.send(request).await?;
    if args.explain {
        let explanation: Value = expect_success(reply)?.json()?;
        return if output.json {
            output.json(&explanation)
        } else {
            explain::print_explanation(&output, &explanation)
        };
    }
    if let Some(path) = &args.context_file {
        item::write_context(path, &reply)?;
    }
    item::print_warnings(&reply);
    match reply.status {
        StatusCode::NOT_MODIFIED => Err(CliError::NotModified { item: name.display() }),
        StatusCode::OK if args.siblings || args.states => print_siblings(&output, &reply),
        _ => print_item(&output, &name, reply).map_err(|error| error.reworded(&ERROR_WORDING)),
    }
}

/// Restores the quotes of an ETag, which shells strip.
fn quote_etag(etag: &str) -> String {
    if etag == "*" || etag.contains('"') { etag.to_owned() } else { format!("\"{etag}\"") }
}

/// Prints the item in a response. Fails if the response is an error or has unmerged siblings.
fn print_item(output: &Output, name: &ItemName, reply: Reply) -> Result<(), CliError> {
    if reply.status == StatusCode::MULTIPLE_CHOICES {
        // Do not print siblings to a redirected stdout, where they could be mistaken for the value.
        if output.json || output.terminal {
            print_siblings(output, &reply)?;
        }
        return Err(unresolved_siblings_error(name, &reply));
    }
    item::print_value(output, &expect_success(reply)?)
}

/// Prints the item that a write returned. Unmerged siblings cause only a warning, because a script
/// would repeat a write that appears to have failed.
pub fn print_written_item(output: &Output, name: &ItemName, reply: Reply) -> Result<(), CliError> {
    match print_item(output, name, reply) {
        Err(conflict @ CliError::UnresolvedSiblings { .. }) => {
            warn(&format!("the write was stored, but {conflict}"));
            Ok(())
        }
        result => result,
    }
}

/// Builds the error for unmerged siblings, including the command that resolves them.
pub fn unresolved_siblings_error(name: &ItemName, reply: &Reply) -> CliError {
    CliError::UnresolvedSiblings {
        item: name.display(),
        item_words: name.as_arguments(),
        siblings: reply.header("kinfold-siblings").unwrap_or("several").to_owned(),
        reason: reply
            .header("kinfold-reconcile-error")
            .map_or_else(String::new, |reason| format!(" ({reason})")),
        context: reply.context().unwrap_or("TOKEN").to_owned(),
    }
}

fn print_siblings(output: &Output, reply: &Reply) -> Result<(), CliError> {
    let response: Value = reply.json()?;
    if output.json {
        return output.json(&response);
    }
    let rows = array_field(&response, "siblings")
        .iter()
        .map(|sibling| {
            let (bytes, value_preview) = match sibling["value"].as_str().map(decode_base64) {
                Some(Some(value)) => (value.len().to_string(), preview(&value)),
                Some(None) => ("?".to_owned(), "not base64".to_owned()),
                None => ("-".to_owned(), "deleted".to_owned()),
            };
            vec![
                cell(&sibling["dot"]),
                cell(&sibling["written_at"]),
                cell(&sibling["content_type"]),
                bytes,
                value_preview,
            ]
        })
        .collect();
    output.table(&["dot", "written at", "type", "bytes", "value"], rows)?;
    output.info(&format!("context: {}", cell(&json!(reply.context()))))
}
