//! `kinfold import`: loads items from files into a table.
//!
//! Guarantees: all files are validated before any item is written. If two items have the same key,
//! the later one wins. Rerunning an interrupted import resumes it, repeating at most a few thousand
//! items.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use hyper::StatusCode;
use kinfold_attributes::schema::{ItemSchema, KeyAttribute, MAX_KEY_BYTES};
use kinfold_attributes::{MAX_ITEM_BYTES, Value as Attribute, json, size_of_item};
use kinfold_client::{Client, Request};
use kinfold_cluster::catalog::Digest;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::files::{self, InputFiles, Record};
use super::{
    Checkpoint, FileFormat, call_dynamodb, plain_json, progress_bar, retry_with_backoff,
    retryable_error, table_path, usage_error,
};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{array_field, cell};

/// Maximum number of items written concurrently between two import checkpoints. Enough to fill a
/// node's group commits, but only a quarter of the node's request limit.
const MAX_ITEMS_PER_ROUND: usize = 1_000;
const MAX_BYTES_PER_ROUND: usize = 8 << 20;
/// Items per request. This is DynamoDB's `BatchWriteItem` limit.
const BATCH_SIZE: usize = 25;

const EXAMPLES: &str = "\
PATH is a file, or a directory in DynamoDB's S3 export format; files may be gzipped. A missing
table is created from the output of `aws dynamodb describe-table`, if the directory contains
it. A native table stores each item as JSON, keyed by the --partition-key field. Existing
items are replaced; in an eventual table they become siblings. Rerun the command to resume an
interrupted import.

Examples:
  kinfold import Orders ./AWSDynamoDB/01712345678901-a1b2c3d4
  kinfold import profiles people.csv --partition-key email
  kinfold import events events.ndjson --partition-key customer --sort-key at";

/// Import items from files into a table
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// Table to import into
    table: String,
    /// File or directory to import
    path: PathBuf,
    /// Input format [default: inferred from file names and contents]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// File with the output of `aws dynamodb describe-table`, if it is not in the import directory
    #[arg(long, value_name = "FILE")]
    description: Option<PathBuf>,
    /// Field to use as the partition key, for non-DynamoDB tables
    #[arg(long, value_name = "FIELD")]
    partition_key: Option<String>,
    /// Field to use as the sort key
    #[arg(long, value_name = "FIELD", requires = "partition_key")]
    sort_key: Option<String>,
    /// Send each item as an operation, for data-type tables
    #[arg(long)]
    operations: bool,
}

/// The kind of table that items are imported into.
enum ImportTarget {
    DynamoDb(ItemSchema),
    /// A non-DynamoDB table, with the names of the key fields. The list is empty if the input is in
    /// `kinfold list` format.
    Native(Vec<String>),
}

/// An item ready to be sent: its primary key (to detect duplicates) and the JSON of its write
/// request.
type PreparedItem = (String, String);

/// Converts a key attribute to the type that the schema declares, because CSV files only contain
/// strings.
fn coerce_key(key: &KeyAttribute, value: &Attribute) -> Result<Attribute, String> {
    let text = plain_json::to_text(value);
    let coerced_value = match &*key.type_name {
        "N" => text.trim().parse().map(Attribute::Number).ok(),
        "B" => json::decode_base64(text.trim()).map(Attribute::Binary).ok(),
        _ => matches!(value, Attribute::String(_) | Attribute::Number(_))
            .then_some(Attribute::String(text.clone())),
    };
    coerced_value
        .ok_or_else(|| format!("{} is {text}, but the key type is {}", key.name, key.type_name))
}

fn missing_key_error<'n>(name: &str, present_names: impl Iterator<Item = &'n String>) -> String {
    let present_names: Vec<&str> = present_names.map(String::as_str).take(20).collect();
    format!("the item is missing the key {name:?}; it has {present_names:?}")
}

impl ImportTarget {
    fn prepare_item(&self, record: Record, args: &ImportArgs) -> Result<PreparedItem, String> {
        let fields = match self {
            ImportTarget::DynamoDb(schema) => return Self::prepare_dynamodb_item(schema, record),
            ImportTarget::Native(fields) => fields,
        };
        let json = record.into_json();
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(&json).map_err(|error| error.to_string())?;
        let mut request = BTreeMap::from([("table", plain_json::quote_json_string(&args.table))]);
        for (field, name) in fields.iter().zip(["partition_key", "sort_key"]) {
            let key =
                members.get(field).ok_or_else(|| missing_key_error(field, members.keys()))?.get();
            request.insert(
                name,
                match key.as_bytes() {
                    [b'"', _, _, ..] => key.to_owned(),
                    [b'-' | b'0'..=b'9', ..] => plain_json::quote_json_string(key),
                    _ => {
                        return Err(format!(
                            "{field} is {key}; a key must be a number or a non-empty string"
                        ));
                    }
                },
            );
        }
        let keys = ["partition_key", "partition_key_base64", "sort_key", "sort_key_base64"];
        if fields.is_empty() {
            let copied_fields =
                keys.into_iter().chain(["value", "value_base64", "content_type", "expires"]);
            request.extend(
                copied_fields.filter_map(|name| Some((name, members.get(name)?.get().to_owned()))),
            );
        } else {
            request.insert("value", json.clone());
        }
        if args.operations {
            let body = request.remove("value");
            request.extend(body.map(|body| ("body", body)));
        }
        let key = keys.map(|name| request.get(name).map_or("", String::as_str));
        if key[..2] == ["", ""] {
            return Err("specify the key field with --partition-key".to_owned());
        }
        let members = request.iter().map(|(name, json)| format!("\"{name}\":{json}"));
        Ok((key.join(","), members.collect::<Vec<_>>().join(",")))
    }

    fn prepare_dynamodb_item(schema: &ItemSchema, record: Record) -> Result<PreparedItem, String> {
        let mut item = record.into_attributes()?;
        for key in
            schema.keys.iter().chain(schema.indexes.iter().flat_map(|entry| entry.keys.iter()))
        {
            if let Some(value) =
                item.get_mut(&key.name).filter(|entry| entry.type_name() != key.type_name)
            {
                *value = coerce_key(key, value)?;
            }
        }
        let mut keys = Vec::new();
        for (key, max_bytes) in schema.keys.iter().zip(MAX_KEY_BYTES) {
            let value =
                item.get(&key.name).ok_or_else(|| missing_key_error(&key.name, item.keys()))?;
            if !(1..=max_bytes).contains(&value.size()) {
                return Err(format!("the key {} must have 1 to {max_bytes} bytes", key.name));
            }
            keys.push(plain_json::to_text(value));
        }
        schema.validate_index_keys(&item, None).map_err(kinfold_dynamodb::error_message)?;
        match size_of_item(&item) {
            0..=MAX_ITEM_BYTES if !item.contains_key("") => {
                Ok((format!("{keys:?}"), json::serialize_item(&item)))
            }
            0..=MAX_ITEM_BYTES => Err("an attribute has no name".to_owned()),
            bytes => Err(format!("the item has {bytes} bytes, but the limit is {MAX_ITEM_BYTES}")),
        }
    }

    /// Returns an iterator over the prepared items of all files. Errors include the file and line.
    fn items<'a>(
        &'a self,
        files: &'a InputFiles,
        args: &'a ImportArgs,
    ) -> impl Iterator<Item = Result<PreparedItem, CliError>> {
        files.paths.iter().flat_map(move |path| -> Box<dyn Iterator<Item = _>> {
            match files::read_records(path, args.format) {
                Err(error) => Box::new([Err(error)].into_iter()),
                Ok(records) => Box::new(records.map(move |(line, record)| {
                    let prepared_item = record.and_then(|record| self.prepare_item(record, args));
                    prepared_item.map_err(|reason| {
                        usage_error(format_args!("{}, line {line}: {reason}", path.display()))
                    })
                })),
            }
        })
    }
}

/// Builds a `CreateTable` request from `describe-table` output.
fn create_table_request(name: &str, table_description: &Value) -> String {
    let copied_fields = [
        "KeySchema",
        "AttributeDefinitions",
        "GlobalSecondaryIndexes",
        "LocalSecondaryIndexes",
        "StreamSpecification",
    ];
    let mut request: Value =
        copied_fields.into_iter().map(|field| (field, table_description[field].clone())).collect();
    request["TableName"] = json!(name);
    match table_description["ProvisionedThroughput"]["ReadCapacityUnits"].as_u64() {
        Some(1..) => {
            request["ProvisionedThroughput"] = table_description["ProvisionedThroughput"].clone()
        }
        _ => request["BillingMode"] = json!("PAY_PER_REQUEST"),
    }
    request.to_string()
}

/// Looks up the import's target table, first creating the table from `table_description` if it is
/// missing. The returned flag is true if the table was created.
async fn resolve_target(
    client: &Client,
    args: &ImportArgs,
    table_description: Option<&Value>,
) -> Result<(ImportTarget, bool), CliError> {
    let mut reply = client.get(&table_path(&args.table)).await?;
    let missing_table_description =
        table_description.filter(|_| reply.status == StatusCode::NOT_FOUND);
    if let Some(table_description) = missing_table_description {
        call_dynamodb(client, "CreateTable", &create_table_request(&args.table, table_description))
            .await?;
        reply = client.get(&table_path(&args.table)).await?;
    }
    let mut table: Value = expect_success(reply)?.json()?;
    if let Ok(schema) = serde_json::from_value(table["schema"]["shape"].take()) {
        return if args.partition_key.is_some() || args.operations {
            Err(usage_error(
                "a DynamoDB API table defines its own keys and does not accept operations",
            ))
        } else {
            Ok((ImportTarget::DynamoDb(schema), missing_table_description.is_some()))
        };
    }
    let mut fields: Vec<String> =
        args.partition_key.iter().chain(&args.sort_key).cloned().collect();
    if let (true, Some(table_description)) = (fields.is_empty(), table_description) {
        fields.extend(
            array_field(table_description, "KeySchema")
                .iter()
                .map(|key| cell(&key["AttributeName"])),
        );
    }
    match (fields.len(), table["sort_keys"] == true) {
        (1, true) => {
            Err(usage_error("the table has sort keys; specify their field with --sort-key"))
        }
        (2, false) => {
            Err(usage_error("the items have sort keys: create the table with --sort-keys"))
        }
        _ => Ok((ImportTarget::Native(fields), false)),
    }
}

/// Writes one batch. Each item comes with an idempotency key, which non-DynamoDB tables use to
/// deduplicate retries.
async fn send_batch(
    client: &Client,
    (table, verb): (&str, Option<&str>),
    items: &[(String, String)],
) -> Result<(), CliError> {
    let requests = items.iter().map(|(idempotency_key, json)| match verb {
        Some(verb) => {
            format!("{{\"{verb}\":{{{json},\"idempotency_key\":\"{idempotency_key}\"}}}}")
        }
        None => format!("{{\"PutRequest\":{{\"Item\":{json}}}}}"),
    });
    let requests = requests.collect::<Vec<_>>().join(",");
    if verb.is_none() {
        let body = format!("{{\"RequestItems\":{{\"{table}\":[{requests}]}}}}");
        let response: Value = call_dynamodb(client, "BatchWriteItem", &body).await?.json()?;
        return match array_field(&response["UnprocessedItems"], table).len() {
            0 => Ok(()),
            unprocessed_count => Err(retryable_error(
                "unprocessed",
                format!("{unprocessed_count} items were not written"),
            )),
        };
    }
    let request = Request::post("/v1/batch", format!("{{\"requests\":[{requests}]}}"));
    let reply = client.send(request.content_type("application/json")?).await?;
    if reply.problem().code != "batch_incomplete" {
        return expect_success(reply).map(drop);
    }
    let response: Value = reply.json()?;
    let failed_response =
        array_field(&response, "answers").iter().find(|response| response["code"].is_string());
    Err(CliError::from_problem(failed_response.unwrap_or(&response)))
}

/// Writes the items between two checkpoints (one round) as concurrent batches.
async fn write_round(
    client: &Client,
    args: &ImportArgs,
    target: &ImportTarget,
    round: Vec<(String, String)>,
) -> Result<(), CliError> {
    let verb = matches!(target, ImportTarget::Native(_)).then_some(if args.operations {
        "operation"
    } else {
        "put"
    });
    let (mut tasks, mut round) = (JoinSet::new(), round.into_iter().peekable());
    while round.peek().is_some() {
        let (client, table) = (client.clone(), args.table.clone());
        let items: Vec<_> = round.by_ref().take(BATCH_SIZE).collect();
        tasks.spawn(async move {
            retry_with_backoff(|| send_batch(&client, (&table, verb), &items)).await
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Returns the checkpoint for resuming this import. Changing an argument or an input file
/// invalidates the checkpoint.
fn import_checkpoint(
    global_args: &GlobalArgs,
    args: &ImportArgs,
    files: &InputFiles,
) -> Checkpoint {
    let state = |path| {
        std::fs::metadata(path).ok().map(|metadata| (metadata.len(), metadata.modified().ok()))
    };
    let states: Vec<_> = files.paths.iter().map(state).collect();
    let task = format!("{} {args:?} {states:?}", global_args.endpoint);
    Checkpoint {
        path: format!("{:.200}.import", args.table).into(),
        task: json!(Digest::of(task.as_bytes()).to_string()),
    }
}

pub async fn run(global_args: &GlobalArgs, args: ImportArgs) -> Result<(), CliError> {
    let (output, client) = (global_args.output(), global_args.client()?);
    let mut files = InputFiles::discover(&args.path)?;
    if let Some(path) = &args.description {
        let not_a_description =
            || usage_error(format_args!("{} is not the output of describe-table", path.display()));
        files.description =
            Some(files::read_table_description(path).ok_or_else(not_a_description)?);
    }
    let (target, is_new_table) = resolve_target(&client, &args, files.description.as_ref()).await?;
    let bar = progress_bar(&output, "checking", None);
    bar.wrap_iter(target.items(&files, &args)).try_for_each(|item| item.map(drop))?;
    let total = bar.position();
    bar.finish_and_clear();
    let checkpoint = import_checkpoint(global_args, &args, &files);
    let saved_progress = checkpoint.read().filter(|_| !is_new_table).unwrap_or_default();
    let already_imported = saved_progress["items"].as_u64().unwrap_or(0);
    let run = saved_progress["run"]
        .as_u64()
        .unwrap_or_else(|| kinfold_base::clock::SeededRng::from_system().next_u64());
    let bar = progress_bar(&output, "writing", Some(total)).with_position(already_imported);
    let mut items = target.items(&files, &args).skip(already_imported as usize).peekable();
    while items.peek().is_some() {
        checkpoint.write(json!({"items": bar.position(), "run": run}))?;
        let (mut round, mut keys, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
        while round.len() < MAX_ITEMS_PER_ROUND && bytes < MAX_BYTES_PER_ROUND {
            // End this round of concurrent writes at a repeated item key, so that the later item is
            // written last.
            let has_new_key = |item: &Result<PreparedItem, _>| {
                !item.as_ref().is_ok_and(|(key, _)| keys.contains(key))
            };
            let Some((key, json)) = items.next_if(has_new_key).transpose()? else {
                break;
            };
            bytes += json.len();
            keys.insert(key);
            round.push((format!("{run:x}-{}", bar.position() + round.len() as u64), json));
        }
        write_round(&client, &args, &target, round).await?;
        bar.inc(keys.len() as u64);
    }
    bar.finish_and_clear();
    checkpoint.remove()?;
    if output.json {
        output
            .json(&json!({"table": args.table, "items": total, "before": already_imported, "created": is_new_table}))
    } else {
        output.line(&format!("{total} items were written to {}", args.table))
    }
}
