//! `kinfold import`: loads items from files into a table.
//!
//! Guarantees: all files are validated before the table is created or any item is written. A
//! skipped, duplicate or converted item is an error, unless the user allows it.

use std::path::PathBuf;

use clap::Args;
use hyper::StatusCode;
use kinfold_client::{Client, Request};
use serde_json::{Value, json};

use super::definition::Definition;
use super::diagnostics::print_warnings;
use super::files::{DataFile, InputFiles};
use super::item_type::{BACKUP_ADVICE, ItemType};
use super::load::{Load, Progress, task_digest};
use super::pointer::Pointer;
use super::read::{self, ReadOptions};
use super::rules::Rules;
use super::source::{ParseArgs, Source};
use super::target::{DynamoDbTarget, NativeTarget, RecordKind, Target};
use super::{Checkpoint, find_table, progress_bar, table_path, usage_error};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{array_field, cell};

const EXAMPLES: &str = "\
PATH is a file or a directory: the output of `kinfold export`, a DynamoDB S3 export,
`aws dynamodb scan` output, batch-write requests, JSON, NDJSON or CSV. Files may be gzipped. A
missing table is created from describe-table output or a CreateTable request, if the directory
contains one. A native table stores each record as JSON, keyed by the --partition-key field.
Each record replaces the item with its key. Rerun the command to resume an interrupted import.

Examples:
  kinfold import Orders ./AWSDynamoDB/01712345678901-a1b2c3d4
  kinfold import Orders results.csv --infer-types
  kinfold import profiles people.csv --partition-key email
  kinfold import events events.ndjson --partition-key customer --sort-key at
  kinfold import places couchdb.json --records /rows --partition-key /doc/_id
  kinfold import places mongodb.json --partition-key '/_id/$oid'";

/// Import items from files into a table
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// Table to import into
    table: String,
    /// File or directory to import
    path: PathBuf,
    #[command(flatten)]
    parse: ParseArgs,
    /// File with describe-table output or a CreateTable request, if it is not in the directory
    #[arg(long, value_name = "FILE")]
    description: Option<PathBuf>,
    /// Field or JSON Pointer to use as the partition key, for non-DynamoDB tables
    #[arg(long, value_name = "FIELD", value_parser = Pointer::parse_field)]
    partition_key: Option<Pointer>,
    /// Field or JSON Pointer to use as the sort key
    #[arg(long, value_name = "FIELD", value_parser = Pointer::parse_field, requires = "partition_key")]
    sort_key: Option<Pointer>,
    /// Apply each record as an operation of the table's data type, instead of replacing the item
    #[arg(long)]
    operations: bool,
    /// Proceed even if the import drops or changes data, such as duplicate or expired items
    #[arg(long)]
    allow_loss: bool,
}

impl ImportArgs {
    fn has_native_flags(&self) -> bool {
        self.partition_key.is_some() || self.operations
    }

    /// Returns the target for an existing table, given its settings.
    async fn existing_target(
        &self,
        client: &Client,
        table: &Value,
        definition: Option<&Definition>,
    ) -> Result<Target, CliError> {
        if let Ok(schema) = serde_json::from_value(table["schema"]["shape"].clone()) {
            if self.has_native_flags() {
                return Err(usage_error(
                    "a DynamoDB API table defines its own keys and does not accept operations",
                ));
            }
            return Ok(Target::DynamoDb(DynamoDbTarget { schema, is_new: false }));
        }
        let mut key_fields: Vec<Pointer> =
            self.partition_key.iter().chain(&self.sort_key).cloned().collect();
        if let (true, Some(definition)) = (key_fields.is_empty(), definition) {
            let keys = array_field(&definition.request, "KeySchema");
            key_fields.extend(keys.iter().map(|key| Pointer::member(&cell(&key["AttributeName"]))));
        }
        let records = if self.operations {
            RecordKind::Operations
        } else {
            RecordKind::Values(ItemType::of(client, table).await?.ok_or_else(|| {
                usage_error(format_args!(
                    "{} has the custom data type {}, whose items cannot be set to a value; \
                     {BACKUP_ADVICE}, or pass --operations if the records are operations",
                    self.table,
                    cell(&table["reconciler"])
                ))
            })?)
        };
        Ok(Target::Native(NativeTarget {
            key_fields,
            has_sort_keys: table["sort_keys"] == true,
            has_indexes: table["indexes"].is_object(),
            max_value_bytes: table["max_value_bytes"].as_u64().unwrap_or(u64::MAX),
            has_default_ttl: !table["expire_after"].is_null(),
            records,
        }))
    }

    /// Returns the error for a missing table, with advice for the API that the input suggests.
    fn missing_table_error(&self, files: &[DataFile]) -> CliError {
        let mut is_native = self.has_native_flags();
        if let (false, Some(file)) = (is_native, files.first()) {
            let options = ReadOptions {
                format: self.parse.format,
                partition_key: Some("partition_key"),
                records: self.parse.records.as_ref(),
                ..ReadOptions::default()
            };
            let result = read::read_while(&file.path, options, |entry| {
                is_native = entry.record.into_json().contains("\"partition_key");
                false
            });
            if let Err(error) = result {
                return error;
            }
        }
        let advice = if is_native {
            "create it with `kinfold table set`"
        } else {
            "create it with `aws dynamodb create-table`, or pass describe-table output or a \
             CreateTable request with --description"
        };
        CliError::Rejected {
            status: StatusCode::NOT_FOUND,
            code: "no_such_table".to_owned(),
            detail: format!("the table {} does not exist", self.table),
            hint: format!("; {advice}"),
        }
    }
}

/// Returns whether the table has any item, or `None` if it cannot be scanned.
async fn has_items(client: &Client, table: &str) -> Option<bool> {
    let scan = Request::get(format!("{}/items", table_path(table))).query("limit", "1");
    let page: Value = expect_success(client.send(scan).await.ok()?).ok()?.json().ok()?;
    let has_items = !array_field(&page, "items").is_empty();
    (has_items || page["cursor"].is_null()).then_some(has_items)
}

/// Returns the id of a table, which changes when the table is created again.
async fn find_table_id(client: &Client, table: &str) -> Result<Option<String>, CliError> {
    let reply = client.get(&table_path(table)).await?;
    Ok(reply.header(kinfold_api::tables::TABLE_ID_HEADER).map(str::to_owned))
}

pub async fn run(global_args: &GlobalArgs, mut args: ImportArgs) -> Result<(), CliError> {
    // The flag is no part of the checkpoint's task, so that adding it resumes the import.
    let allows_loss = std::mem::take(&mut args.allow_loss);
    let (output, client) = (global_args.output(), global_args.client()?);
    let mut files = InputFiles::discover(&args.path, args.description.as_deref())?;
    files.check_single_table(&args.path)?;
    let mut definition = files.definitions.pop();
    if let Some(definition) = &mut definition {
        definition.request["TableName"] = json!(args.table);
    }
    let table = find_table(&client, &args.table).await?;
    let checkpoint = Checkpoint {
        path: format!("{:.200}.import", args.table).into(),
        task: task_digest(&format!("{} {args:?}", global_args.endpoint), &files.data),
    };
    let table_exists = table.is_some();
    let has_items = if table_exists { has_items(&client, &args.table).await } else { Some(false) };
    if args.operations && has_items != Some(false) {
        Progress::check_no_other_operations(&checkpoint)?;
    }
    let mut progress = Progress::resume(&checkpoint, table_exists);
    let table_id = find_table_id(&client, &args.table).await?;
    let is_other_table = progress.table_id.is_some() && progress.table_id != table_id;
    if has_items == Some(false) || is_other_table {
        // The table has been emptied or created again, so it lacks what the checkpoint has.
        progress = Progress::start(progress.creates_table);
    }
    progress.table_id = table_id;
    let target = match (&table, &definition) {
        (_, Some(definition)) if progress.creates_table && !args.has_native_flags() => {
            Target::DynamoDb(DynamoDbTarget { schema: definition.schema()?, is_new: true })
        }
        (Some(table), _) => args.existing_target(&client, table, definition.as_ref()).await?,
        (None, _) => return Err(args.missing_table_error(&files.data)),
    };
    let mut source = Source::new(&args.table, target, files.data, args.parse);
    source.rules = table.as_ref().map(Rules::of).unwrap_or_default();
    source.allows_loss = allows_loss;
    let already_imported = progress.items;
    let load = Load { source, definition, table_exists, checkpoint, progress };
    let (load, mut summary) = load.validate(progress_bar(&output, "checking", None)).await?;
    if let [first, others @ ..] = &*files.hidden_names {
        let others =
            if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        summary.warnings.push(format!("hidden files are skipped ({first}{others})"));
    }
    if already_imported > 0 {
        summary.warnings.push(format!(
            "skipping the first {already_imported} records, which an earlier run has written; to import \
             them again, delete {}",
            load.checkpoint.path.display()
        ));
    }
    print_warnings(&args.table, &summary.warnings);
    let bar = progress_bar(&output, "writing", Some(summary.items)).with_position(already_imported);
    load.write(&client, &mut summary, bar).await?;
    let written = summary.items - summary.expired;
    if output.json {
        return output.json(&json!({
            "table": args.table,
            "items": written,
            "before": already_imported,
            "created": !table_exists,
            "duplicates": summary.duplicates,
            "warnings": summary.warnings,
        }));
    }
    let duplicates = match summary.duplicates {
        0 => String::new(),
        count => format!(", {count} of them with a duplicate key"),
    };
    output.line(&format!("{written} items were written to {}{duplicates}", args.table))
}
