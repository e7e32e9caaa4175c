//! `kinfold query`: looks items up in a secondary index.

use std::ffi::OsString;

use clap::Args;
use kinfold_client::Request;
use kinfold_client::path::segment;
use serde_json::Value;
use serde_json::value::RawValue;

use super::GlobalArgs;
use super::error::CliError;
use super::pages::{self, PageArgs};

const EXAMPLES: &str = "\
VALUE, --start and --end are JSON if they parse as JSON, and strings otherwise: 42 is a number,
and '\"42\"' and ada are strings. A multi-attribute key of a DynamoDB table is a JSON array. The
output is the same as for `kinfold list`.

Examples:
  kinfold query sales by_email ada@example.org
  kinfold query sales by_day ada@example.org --prefix 2026-03 --reverse --limit 10
  kinfold query orders by_total --partition-key ada --start 100";

/// Translates the URL syntax in a node's errors.
const ERROR_WORDING: [(&str, &str); 6] = [
    ("?partition_key=", "--partition-key"),
    ("omit partition_key", "omit --partition-key"),
    (" in the path, as JSON", ""),
    ("prefix, start and end", "--prefix, --start and --end"),
    ("%22ada%22", "'\"ada\"'"),
    ("the indexes setting of", "`kinfold table set --add-index` on"),
];

/// Query a secondary index
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, allow_negative_numbers = true)]
pub struct QueryArgs {
    table: String,
    /// Name of the index, as shown by `kinfold table show`
    index: String,
    /// Value of the lookup field; optional for a local index with one field
    value: Option<String>,
    /// Partition key to query; required for a local index
    #[arg(long, value_name = "KEY")]
    partition_key: Option<OsString>,
    /// Only list items whose sort field starts with this string
    #[arg(long)]
    prefix: Option<String>,
    /// Start at this value of the sort field (inclusive)
    #[arg(long, value_name = "VALUE")]
    start: Option<String>,
    /// Stop before this value of the sort field (exclusive)
    #[arg(long, value_name = "VALUE")]
    end: Option<String>,
    /// List in descending order
    #[arg(long)]
    reverse: bool,
    #[command(flatten)]
    pages: PageArgs,
    /// Server-side timeout, in milliseconds
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<u64>,
}

/// Returns JSON unchanged, so that numbers keep their precision, and any other text as a JSON string.
fn value_to_json(text: &str) -> String {
    let is_json = serde_json::from_str::<&RawValue>(text).is_ok();
    if is_json { text.to_owned() } else { Value::from(text).to_string() }
}

/// Converts a prefix to JSON. A prefix such as 2026 is a string, because numbers have no prefixes.
fn prefix_to_json(text: &str) -> String {
    if text.starts_with(['"', '[', '{']) {
        value_to_json(text)
    } else {
        Value::from(text).to_string()
    }
}

impl QueryArgs {
    fn request(&self) -> Request {
        let [table, index] = [&self.table, &self.index].map(|name| segment(name.as_bytes()));
        let mut path = format!("/v1/tables/{table}/indexes/{index}");
        if let Some(value) = &self.value {
            path.push('/');
            path.push_str(&segment(value_to_json(value).as_bytes()));
        }
        let mut request = Request::get(path);
        if let Some(key) = &self.partition_key {
            request = request.query_bytes("partition_key", key.as_encoded_bytes());
        }
        let params = [
            ("prefix", self.prefix.as_deref().map(prefix_to_json)),
            ("start", self.start.as_deref().map(value_to_json)),
            ("end", self.end.as_deref().map(value_to_json)),
            ("reverse", self.reverse.then(|| "true".to_owned())),
            ("timeout_ms", self.timeout_ms.map(|timeout_ms| timeout_ms.to_string())),
        ];
        let params = params.into_iter().filter_map(|(name, value)| Some((name, value?)));
        params.fold(request, |request, (name, value)| request.query(name, &value))
    }
}

pub async fn run(global_args: &GlobalArgs, args: QueryArgs) -> Result<(), CliError> {
    let client = global_args.client_with_timeout(args.timeout_ms)?;
    let result = pages::print(&global_args.output(), &client, &args.request(), &args.pages).await;
    result.map_err(|error| error.reworded(&ERROR_WORDING))
}
