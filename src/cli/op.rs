//! `kinfold op` and `kinfold patch`: apply an operation to an item of a data-type table.

use std::ffi::OsString;

use clap::Args;
use hyper::Method;
use kinfold_base::text;
use kinfold_client::Request;
use kinfold_net::headers::{JSON_PATCH, MERGE_PATCH};

use super::error::CliError;
use super::item::{self, ContextArgs, ItemName, QuorumArgs, WriteArgs};
use super::{GlobalArgs, get};

pub const EXAMPLES: &str = "\
Prints the item's new value. --json prints the same fields as `get --json`. If the
--if-match or --if-absent condition fails, nothing is written and the exit code is 4.

Examples:
  kinfold op carts alice '{\"add\":\"apple\",\"quantity\":2}'
  kinfold op carts alice '{\"remove\":\"apple\"}'
  kinfold op carts alice '{\"clear\":true}'
  kinfold op carts alice '[{\"add\":\"fig\"},{\"remove\":\"pear\"}]'
  kinfold op counters visits '{\"add\":1}'";

pub const PATCH_EXAMPLES: &str = "\
An object is a JSON Merge Patch, in which null removes a field. An array is a JSON Patch.
Prints the new document.

Examples:
  kinfold patch documents ada '{\"city\":\"London\",\"phone\":null}'
  kinfold patch documents ada '[{\"op\":\"add\",\"path\":\"/tags/-\",\"value\":\"new\"}]'";

/// The arguments of both commands.
#[derive(Args, Debug)]
#[command(allow_negative_numbers = true)]
pub struct OpArgs {
    table: String,
    /// Partition key (arbitrary bytes)
    key: OsString,
    /// The operation, preceded by the sort key if the table has sort keys; - reads the operation
    /// from standard input
    #[arg(value_name = "JSON", num_args = 1..=2, required = true)]
    rest: Vec<OsString>,
    /// Item expiry: a TTL such as 30d, a time such as 2027-01-31T12:00:00Z, never, or keep
    /// [default: the table's TTL, or the item's current expiry]
    #[arg(long, value_name = "SPAN | TIME")]
    expires: Option<String>,
    #[command(flatten)]
    write: WriteArgs,
    /// Write only if the item does not exist. Strict tables only
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
    #[command(flatten)]
    context: ContextArgs,
    #[command(flatten)]
    quorum: QuorumArgs,
}

pub async fn run(global_args: &GlobalArgs, args: OpArgs, is_patch: bool) -> Result<(), CliError> {
    let output = global_args.output();
    let mut rest = args.rest;
    let operation = match rest.pop() {
        Some(dash) if dash == "-" => item::read_input(None)?,
        Some(operation) => operation.into_encoded_bytes(),
        None => return Err(CliError::Usage("no operation given".to_owned())),
    };
    // Convert the operation to plain UTF-8, because some editors add a byte order mark.
    let operation = match text::as_utf8(&operation) {
        Ok(utf8) => utf8.into_owned(),
        Err(error) => return Err(CliError::Usage(format!("invalid operation: {error}"))),
    };
    if let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(&operation) {
        return Err(CliError::Usage(format!("the operation is not JSON: {error}")));
    }
    let name = ItemName { table: args.table, partition_key: args.key, sort_key: rest.pop() };
    let request = if is_patch {
        let media_type =
            if operation.trim_ascii_start().starts_with(b"[") { JSON_PATCH } else { MERGE_PATCH };
        Request::new(Method::PATCH, name.path()).body(operation).content_type(media_type)?
    } else {
        Request::post(format!("{}/operations", name.path()), operation)
            .content_type("application/json")?
    };
    let request = item::with_expiry(request, args.expires.as_deref());
    let client = global_args.client_with_timeout(args.quorum.timeout_ms)?;
    let request = args.context.apply_if_exists(args.quorum.apply(request))?;
    let reply = args.write.send(&output, &client, request, args.if_absent).await?;
    args.context.save(&reply)?;
    get::print_written_item(&output, &name, reply)
}
