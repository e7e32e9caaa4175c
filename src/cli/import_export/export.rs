//! `kinfold export`: writes a table's items to files that `kinfold import` can read.
//!
//! Guarantees: existing files are not overwritten. Rerunning an interrupted export resumes it
//! without duplicating items. The export is not a consistent snapshot, because the table is read
//! page by page.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, SeekFrom, Write};
use std::path::PathBuf;

use clap::Args;
use flate2::write::GzEncoder;
use kinfold_attributes::{Attributes, json};
use kinfold_client::{Client, Request};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::files::Record;
use super::{
    Checkpoint, FileFormat, call_dynamodb, file_error, plain_json, progress_bar,
    retry_with_backoff, table_path, usage_error,
};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};

const EXAMPLES: &str = "\
A DynamoDB API table is exported as a directory in DynamoDB's S3 export format, with the
output of describe-table. Any other table is exported as a file with one item per line, in the
format of a scan. With --partition-key, each line is only the value, with the key in that
field. The extension selects the format: .csv for CSV, .ndjson for plain JSON, and .gz for
gzip. Rerun the command to resume an interrupted export. For a point-in-time copy, see
`kinfold backup`.

Examples:
  kinfold export Orders ./orders
  kinfold export profiles profiles.ndjson.gz
  kinfold export profiles people.csv --partition-key email";

/// Export a table to files
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ExportArgs {
    /// Table to export
    table: String,
    /// File or directory to create
    path: PathBuf,
    /// Output format [default: inferred from the file name and table type]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Field to write the partition key to, for non-DynamoDB tables
    #[arg(long, value_name = "FIELD")]
    partition_key: Option<String>,
    /// Field to write the sort key to
    #[arg(long, value_name = "FIELD", requires = "partition_key")]
    sort_key: Option<String>,
}

/// The checkpointed progress of an export.
#[derive(Default, Serialize, Deserialize)]
struct ExportProgress {
    items: u64,
    bytes: u64,
    /// The cursor or `LastEvaluatedKey` of the next page, as raw JSON.
    next: Option<String>,
    /// The column names of a CSV export.
    columns: Vec<String>,
}

struct ExportSource<'a> {
    client: Client,
    args: &'a ExportArgs,
    is_dynamodb: bool,
}

impl ExportSource<'_> {
    /// Fetches one page. Returns its records and the next cursor, which is `None` after the last
    /// page.
    async fn fetch_page(
        &self,
        next: Option<&str>,
    ) -> Result<(Vec<Record>, Option<String>), CliError> {
        #[derive(Deserialize)]
        struct ScanPage {
            #[serde(alias = "Items")]
            items: Vec<Box<RawValue>>,
            #[serde(rename = "cursor", alias = "LastEvaluatedKey")]
            next: Option<Box<RawValue>>,
        }
        let table = &self.args.table;
        let reply = if self.is_dynamodb {
            let body = format!(
                r#"{{"TableName":"{table}","ExclusiveStartKey":{}}}"#,
                next.unwrap_or("null")
            );
            retry_with_backoff(|| call_dynamodb(&self.client, "Scan", &body)).await?
        } else {
            let scan_request =
                Request::get(format!("{}/items", table_path(table))).query("limit", "1000");
            let scan_request = next.iter().fold(scan_request, |scan_request, cursor| {
                scan_request.query("cursor", cursor.trim_matches('"'))
            });
            retry_with_backoff(|| async {
                expect_success(self.client.send(scan_request.clone()).await?)
            })
            .await?
        };
        let ScanPage { items, next } = reply.json()?;
        let records = items.iter().map(|item| {
            if self.is_dynamodb {
                json::parse_item(item.get().as_bytes())
                    .map(Record::Attributes)
                    .map_err(kinfold_dynamodb::error_message)
            } else {
                self.record_from_listed_item(item.get())
            }
        });
        let records = records.collect::<Result<_, _>>().map_err(usage_error)?;
        Ok((records, next.map(|next| next.get().to_owned())))
    }

    /// Converts an item of a scan response into an export record, dropping table-specific metadata
    /// such as its ETag and context.
    fn record_from_listed_item(&self, item: &str) -> Result<Record, String> {
        type JsonFields<'j> = BTreeMap<String, &'j RawValue>;
        let mut item_fields: JsonFields<'_> =
            serde_json::from_str(item).map_err(|x| x.to_string())?;
        let key = item_fields.get("partition_key").map_or("with a binary key", |key| key.get());
        if !item_fields.contains_key("value") && !item_fields.contains_key("value_base64") {
            return Err(format!("the item {key} has unresolved siblings; resolve them first"));
        }
        if self.args.partition_key.is_none() {
            let exported_fields = ["partition_key", "sort_key", "value", "content_type", "expires"];
            item_fields
                .retain(|name, _| exported_fields.contains(&name.trim_end_matches("_base64")));
        } else {
            let value = item_fields.get("value").and_then(|x| serde_json::from_str(x.get()).ok());
            let not_an_object =
                || format!("the item {key} is not a JSON object; omit --partition-key");
            let mut value: JsonFields<'_> = value.ok_or_else(not_an_object)?;
            let fields = self.args.partition_key.iter().chain(&self.args.sort_key);
            for (field, name) in fields.zip(["partition_key", "sort_key"]) {
                let key = item_fields
                    .get(name)
                    .ok_or_else(|| format!("the item {key} has no text value for {name}"))?;
                value.entry(field.clone()).or_insert(key);
            }
            item_fields = value;
        }
        // Put the item on one line by replacing line breaks with spaces. This is safe because JSON
        // strings cannot contain unescaped line breaks.
        let json = serde_json::to_string(&item_fields).map_err(|x| x.to_string())?;
        Ok(Record::Json(json.replace(['\r', '\n'], " ")))
    }

    /// Scans the whole table to collect all attribute names, for the CSV header.
    async fn collect_columns(&self) -> Result<Vec<String>, CliError> {
        let (mut names, mut next) = (BTreeSet::new(), None);
        loop {
            let (records, following_cursor) = self.fetch_page(next.as_deref()).await?;
            for record in records {
                names.extend(record.into_attributes().map_err(usage_error)?.into_keys());
            }
            next = following_cursor;
            if next.is_none() {
                return Ok(names.into_iter().collect());
            }
        }
    }
}

/// Encodes a page of records in `format`. The first page of a CSV export includes the header row.
fn encode_page(
    records: Vec<Record>,
    format: FileFormat,
    state: &ExportProgress,
) -> Result<Vec<u8>, String> {
    let line = |record: Record| match format {
        FileFormat::Dynamodb => {
            Ok(format!("{{\"Item\":{}}}\n", json::serialize_item(&record.into_attributes()?)))
        }
        _ => Ok::<_, String>(record.into_json() + "\n"),
    };
    if format != FileFormat::Csv {
        return records
            .into_iter()
            .map(line)
            .collect::<Result<String, _>>()
            .map(String::into_bytes);
    }
    let mut rows =
        vec![state.columns.clone(); usize::from(state.bytes == 0 && !state.columns.is_empty())];
    for record in records {
        let mut item: Attributes = record.into_attributes()?;
        let cells =
            state.columns.iter().map(|name| item.remove(name).as_ref().map(plain_json::to_text));
        rows.push(cells.map(Option::unwrap_or_default).collect());
        if let Some(name) = item.keys().next() {
            return Err(format!(
                "the attribute {name:?} was added during the export and has no column; restart \
                 the export"
            ));
        }
    }
    let mut writer = csv::Writer::from_writer(Vec::new());
    rows.iter().try_for_each(|row| writer.write_record(row)).map_err(|error| error.to_string())?;
    writer.into_inner().map_err(|error| error.to_string())
}

/// Compresses `bytes` as a complete gzip member. Concatenated members form a valid file, so an
/// export can resume after any page.
fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Creates the directory layout of a DynamoDB export and returns the path of its data file.
async fn create_export_dir(source: &ExportSource<'_>) -> Result<PathBuf, CliError> {
    let (data_dir, description_path) =
        (source.args.path.join("data"), source.args.path.join("describe-table.json"));
    std::fs::create_dir_all(&data_dir).map_err(file_error(&data_dir))?;
    if source.is_dynamodb {
        let body = json!({"TableName": source.args.table}).to_string();
        let table: Value = call_dynamodb(&source.client, "DescribeTable", &body).await?.json()?;
        std::fs::write(&description_path, format!("{table:#}\n"))
            .map_err(file_error(&description_path))?;
    }
    Ok(data_dir.join("items.json.gz"))
}

/// Determines the output format from `--format`, the file extension and the table type.
fn resolve_format(args: &ExportArgs, is_dynamodb: bool) -> Result<FileFormat, CliError> {
    let name = args.path.to_string_lossy().to_lowercase();
    let format = args.format.unwrap_or(match name.trim_end_matches(".gz").rsplit('.').next() {
        Some("csv") => FileFormat::Csv,
        Some("ndjson" | "jsonl") => FileFormat::Ndjson,
        _ if is_dynamodb => FileFormat::Dynamodb,
        _ => FileFormat::Ndjson,
    });
    if !is_dynamodb && format != FileFormat::Ndjson && args.partition_key.is_none() {
        return Err(usage_error(
            "this format needs --partition-key, the field that stores the item key",
        ));
    }
    Ok(format)
}

/// Returns the export's checkpoint and any earlier progress. Fails if the output exists without a
/// matching checkpoint.
fn load_checkpoint(
    args: &ExportArgs,
    table: &Value,
) -> Result<(Checkpoint, ExportProgress), CliError> {
    let checkpoint = Checkpoint {
        path: args.path.components().as_path().with_added_extension("export"),
        task: json!([format!("{args:?}"), table]),
    };
    let state = match checkpoint
        .read()
        .and_then(|saved_progress| serde_json::from_value(saved_progress).ok())
    {
        Some(state) if args.path.exists() => state,
        _ if args.path.exists() => {
            return Err(usage_error(format_args!(
                "{} exists; remove it, or choose another path",
                args.path.display()
            )));
        }
        _ => ExportProgress::default(),
    };
    Ok((checkpoint, state))
}

pub async fn run(global_args: &GlobalArgs, args: ExportArgs) -> Result<(), CliError> {
    let (output, client) = (global_args.output(), global_args.client()?);
    let table: Value = expect_success(client.get(&table_path(&args.table)).await?)?.json()?;
    let (args, is_dynamodb) = (&args, table["api"] == "dynamodb");
    let source = ExportSource { client, args, is_dynamodb };
    let format = resolve_format(args, is_dynamodb)?;
    let (checkpoint, mut state) = load_checkpoint(args, &table)?;
    if format == FileFormat::Csv && state.bytes == 0 {
        state.columns = source.collect_columns().await?;
    }
    checkpoint.write(json!(state))?;
    let path = if format == FileFormat::Dynamodb {
        create_export_dir(&source).await?
    } else {
        args.path.clone()
    };
    let file = std::fs::File::options().write(true).create(true).truncate(false).open(&path);
    let mut file = file.map_err(file_error(&path))?;
    file.set_len(state.bytes)
        .and_then(|()| file.seek(SeekFrom::End(0)))
        .map_err(file_error(&path))?;
    let bar = progress_bar(&output, "reading", None).with_position(state.items);
    loop {
        let (records, next) = source.fetch_page(state.next.as_deref()).await?;
        let (items, mut bytes) =
            (records.len() as u64, encode_page(records, format, &state).map_err(usage_error)?);
        if path.extension().is_some_and(|extension| extension == "gz") {
            bytes = gzip(&bytes).map_err(file_error(&path))?;
        }
        file.write_all(&bytes).and_then(|()| file.sync_data()).map_err(file_error(&path))?;
        (state.items, state.bytes) = (state.items + items, state.bytes + bytes.len() as u64);
        bar.set_position(state.items);
        state.next = next;
        if state.next.is_none() {
            break;
        }
        checkpoint.write(json!(state))?;
    }
    bar.finish_and_clear();
    checkpoint.remove()?;
    if output.json {
        output.json(&json!({"table": args.table, "items": state.items, "file": path}))
    } else {
        output.line(&format!("{} items were written to {}", state.items, path.display()))
    }
}
