//! `kinfold transact`: runs an atomic transaction on items in strict tables.

use std::path::PathBuf;

use clap::Args;
use kinfold_client::Request;

use super::error::{CliError, expect_success};
use super::item::IdempotencyArgs;
use super::{GlobalArgs, batch};

const EXAMPLES: &str = "\
The file contains requests in the format of the HTTP API: one per line, as a JSON array, or as
{\"requests\": [...]}. A transaction has up to 100 requests on strict tables, and cannot mix
gets with other requests. If a condition fails or there is a conflict, nothing is applied and
the exit code is 4.

Examples:
  kinfold transact order.ndjson
  echo '{\"put\":{\"table\":\"emails\",\"partition_key\":\"ada@example.com\",\"value\":\"ada\",
    \"if_none_match\":\"*\"}}' | kinfold transact -";

/// Run a transaction
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct TransactArgs {
    /// File containing the requests, or - for standard input
    file: PathBuf,
    /// Server-side timeout for the transaction, in milliseconds
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<u64>,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

pub async fn run(global_args: &GlobalArgs, args: TransactArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let text = batch::read_request_file(&args.file)?;
    let texts: Vec<&str> =
        batch::parse_requests(&text)?.iter().map(|request| request.get()).collect();
    let body = format!("{{\"requests\":[{}]}}", texts.join(","));
    let mut request = Request::post("/v1/transaction", body).content_type("application/json")?;
    if let Some(timeout_ms) = args.timeout_ms {
        request = request.query("timeout_ms", &timeout_ms.to_string());
    }
    let request = args.idempotency.apply(request)?;
    let reply = global_args.client_with_timeout(args.timeout_ms)?.send(request).await?;
    let is_rejected = reply.problem().code == "transaction_refused";
    if reply.status.is_success() || is_rejected {
        let (responses, failed_count) = batch::decode_responses(&reply)?;
        batch::print_responses(&output, &responses, failed_count)?;
    }
    expect_success(reply).map(|_| ())
}
