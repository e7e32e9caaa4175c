//! `kinfold delete`: deletes an item.

use std::ffi::OsString;

use clap::Args;
use kinfold_client::Request;

use super::GlobalArgs;
use super::error::CliError;
use super::item::{ContextArgs, ItemName, QuorumArgs, WriteArgs, print_write_result};

const EXAMPLES: &str = "\
Without a causal context, deletes the siblings that a quorum read returns. A concurrent write
survives as a sibling of the tombstone. Strict tables have no siblings: use --if-match to
delete only the version that you read. If it does not match, the exit code is 4.

Examples:
  kinfold delete profiles alice
  kinfold delete profiles alice --context-file ctx
  kinfold delete locks report --if-match \"$TAG\"";

/// Delete an item
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, allow_negative_numbers = true)]
pub struct DeleteArgs {
    table: String,
    /// Partition key (arbitrary bytes)
    key: OsString,
    /// Sort key, if the table has sort keys
    sort_key: Option<OsString>,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    context: ContextArgs,
    #[command(flatten)]
    quorum: QuorumArgs,
}

pub async fn run(global_args: &GlobalArgs, args: DeleteArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let name = ItemName { table: args.table, partition_key: args.key, sort_key: args.sort_key };
    let request = args.quorum.apply(Request::delete(name.path()));
    let request = args.context.apply(request)?;
    let client = global_args.client_with_timeout(args.quorum.timeout_ms)?;
    let reply = args.write.send(&output, &client, request, false).await?;
    args.context.save(&reply)?;
    print_write_result(&output, &reply, &format!("deleted {}", name.display()))
}
