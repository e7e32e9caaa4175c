//! `kinfold put`: writes an item.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use hyper::StatusCode;
use kinfold_client::Request;

use super::error::CliError;
use super::item::{self, ContextArgs, ItemName, QuorumArgs, WriteArgs};
use super::{GlobalArgs, get};

const EXAMPLES: &str = "\
--json prints the causal context, which includes this write, and for strict tables also etag
and version. If the --if-match or --if-absent condition fails, nothing is written and the exit
code is 4. Put -- before a value that starts with a hyphen, unless it is a number like -12.5.

Examples:
  kinfold put profiles alice '{\"name\":\"Alice\"}'
  kinfold put pictures alice --file alice.png --content-type image/png
  date | kinfold put raw now -
  kinfold put sessions 8f3a '{\"user\":\"alice\"}' --expires 30min
  kinfold put raw now later --context \"$(kinfold get raw now --json | jq -r .context)\"
  kinfold put documents ada '{\"name\":\"Ada\"}' --replace
  kinfold put locks report me --if-absent --json | jq .version
  kinfold put locks report me --if-match \"$(kinfold get locks report --json | jq -r .etag)\"";

/// Write an item
#[derive(Args, Debug)]
#[command(
    after_help = EXAMPLES,
    allow_negative_numbers = true,
    override_usage = "kinfold put [OPTIONS] TABLE KEY [SORT_KEY] <VALUE | - | --file FILE>"
)]
pub struct PutArgs {
    table: String,
    /// Partition key (arbitrary bytes)
    key: OsString,
    /// The value, preceded by the sort key if the table has sort keys; - reads the value from
    /// standard input
    #[arg(value_name = "VALUE", num_args = 0..=2)]
    rest: Vec<OsString>,
    /// Read the value from this file
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Media type of the value [default: detected as JSON, text or binary]
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Item expiry: a TTL such as 30d, a time such as 2027-01-31T12:00:00Z, never, or keep
    /// [default: the table's TTL]
    #[arg(long, value_name = "SPAN | TIME")]
    expires: Option<String>,
    #[command(flatten)]
    write: WriteArgs,
    /// Write only if the item does not exist. Strict tables only
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
    /// Replace the JSON document, text or list that the node reads, instead of the version of a
    /// context
    #[arg(long, conflicts_with_all = ["context", "context_file"])]
    replace: bool,
    /// Print the item after the write, as `get` would, including merged concurrent writes
    #[arg(long)]
    return_value: bool,
    #[command(flatten)]
    context: ContextArgs,
    #[command(flatten)]
    quorum: QuorumArgs,
}

impl PutArgs {
    /// Returns the optional sort key and the value, which comes from the arguments, `--file` or
    /// stdin.
    fn sort_key_and_value(&mut self) -> Result<(Option<OsString>, Vec<u8>), CliError> {
        let mut rest = std::mem::take(&mut self.rest);
        if let Some(path) = &self.file {
            if rest.len() > 1 {
                return Err(CliError::Usage(
                    "a value was given both as an argument and with --file".to_owned(),
                ));
            }
            return Ok((rest.pop(), item::read_input(Some(path))?));
        }
        let Some(value) = rest.pop() else {
            return Err(CliError::Usage(
                "no value given: pass a value, --file FILE, or - to read standard input".to_owned(),
            ));
        };
        let value = if value == "-" { item::read_input(None)? } else { value.into_encoded_bytes() };
        Ok((rest.pop(), value))
    }
}

pub async fn run(global_args: &GlobalArgs, mut args: PutArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let (sort_key, value) = args.sort_key_and_value()?;
    let name = ItemName { table: args.table, partition_key: args.key, sort_key };
    let (value, content_type) = match &args.content_type {
        Some(explicit_type) => (value, explicit_type.as_str()),
        None => item::with_content_type(value),
    };
    let request = Request::put(name.path(), value.clone()).content_type(content_type)?;
    let request = item::with_expiry(request, args.expires.as_deref());
    let request = if args.replace { request.query("replace", "true") } else { request };
    let request = args.context.apply_if_exists(args.quorum.apply(request))?;
    let request = if args.return_value { item::with_representation(request)? } else { request };
    let client = global_args.client_with_timeout(args.quorum.timeout_ms)?;
    let reply = args.write.send(&output, &client, request, args.if_absent).await?;
    args.context.save(&reply)?;
    if args.return_value && reply.status != StatusCode::NO_CONTENT {
        return get::print_written_item(&output, &name, reply);
    }
    item::print_write_result(&output, &reply, &format!("stored {}", name.display()))
}
