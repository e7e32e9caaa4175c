//! `kinfold export`: writes a table's items to files that `kinfold import` can read.
//!
//! Guarantees: existing files are not overwritten. Rerunning an interrupted export resumes it
//! without duplicating items. The export is not a consistent snapshot, because the table is read
//! page by page.

use std::collections::BTreeSet;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use csv::QuoteStyle;
use flate2::write::GzEncoder;
use kinfold_attributes::{Value as Attribute, json};
use kinfold_client::{Client, Request};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::diagnostics::{Diagnostics, print_warnings};
use super::read::Record;
use super::rules::{RULES_MEMBER, Rules};
use super::{
    Checkpoint, FileFormat, call_dynamodb, csv_cells, describe, file_error, manifest, plain_json,
    progress_bar, retry_with_backoff, table_path, usage_error,
};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};

const EXAMPLES: &str = "\
A DynamoDB API table is exported as a directory in DynamoDB's S3 export format, with its
definition and TTL. Any other table is exported as a file with one item per line, in the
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
    /// Whether all CSV cells are quoted, which marks the file as having escaped formulas.
    #[serde(default)]
    is_quoted: bool,
}

struct ExportSource<'a> {
    client: Client,
    args: &'a ExportArgs,
    is_dynamodb: bool,
    rules: Rules,
}

impl ExportSource<'_> {
    /// Fetches one page. Returns its records and the next cursor, which is `None` after the last
    /// page.
    async fn fetch_page(
        &self,
        next: Option<&str>,
        diagnostics: &mut Diagnostics,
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
                self.record_from_listed_item(item.get(), diagnostics)
            }
        });
        let records = records.collect::<Result<_, _>>().map_err(usage_error)?;
        Ok((records, next.map(|next| next.get().to_owned())))
    }

    /// Converts an item of a scan response into an export record, dropping table-specific metadata
    /// such as its ETag and context.
    fn record_from_listed_item(
        &self,
        item: &str,
        diagnostics: &mut Diagnostics,
    ) -> Result<Record, String> {
        let mut item_fields: plain_json::Members<'_> =
            serde_json::from_str(item).map_err(|x| x.to_string())?;
        let key = item_fields.get("partition_key").map_or("with a binary key", |key| key.get());
        if !item_fields.contains_key("value") && !item_fields.contains_key("value_base64") {
            return Err(format!("the item {key} has unresolved siblings; resolve them first"));
        }
        if item_fields.contains_key("conflicts") {
            diagnostics.warn("only the winning values of a document's conflicts are exported", key);
        }
        if self.args.partition_key.is_none() {
            let exported_fields = ["partition_key", "sort_key", "value", "content_type", "expires"];
            item_fields
                .retain(|name, _| exported_fields.contains(&name.trim_end_matches("_base64")));
        } else {
            let value = item_fields.get("value").and_then(|x| serde_json::from_str(x.get()).ok());
            let not_an_object =
                || format!("the item {key} is not a JSON object; omit --partition-key");
            let mut value: plain_json::Members<'_> = value.ok_or_else(not_an_object)?;
            let fields = self.args.partition_key.iter().chain(&self.args.sort_key);
            for (field, name) in fields.zip(["partition_key", "sort_key"]) {
                let key = item_fields
                    .get(name)
                    .ok_or_else(|| format!("the item {key} has no text value for {name}"))?;
                let text = |json: &RawValue| {
                    serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned())
                };
                if text(value.entry(field.clone()).or_insert(key)) != text(key) {
                    diagnostics.warn(
                        "keys are not exported where the field already has another value",
                        field,
                    );
                }
            }
            if item_fields.get("expires").is_some_and(|expiry| expiry.get() != "null") {
                diagnostics.warn("expiry times are not exported with --partition-key", "");
            }
            item_fields = value;
        }
        // Put the item on one line by replacing line breaks with spaces. This is safe because JSON
        // strings cannot contain unescaped line breaks.
        let json = serde_json::to_string(&item_fields).map_err(|x| x.to_string())?;
        Ok(Record::Json(json.replace(['\r', '\n'], " ")))
    }

    /// Scans the whole table to determine the columns and the quoting of a CSV export.
    async fn plan_csv(&self, state: &mut ExportProgress) -> Result<(), CliError> {
        let (mut names, mut next) = (BTreeSet::new(), None);
        loop {
            let (records, following_cursor) =
                self.fetch_page(next.as_deref(), &mut Diagnostics::default()).await?;
            for record in records {
                for (name, value) in record.into_attributes().map_err(usage_error)? {
                    // These characters could make the header look quoted, or like a preamble.
                    state.is_quoted |= csv_cells::needs_quoted_file(&name)
                        || name.contains([',', '"', '\r', '\n', '=', '#'])
                        || !matches!(value, Attribute::Number(_))
                            && csv_cells::needs_quoted_file(&plain_json::to_text(&value));
                    names.insert(name);
                }
            }
            next = following_cursor;
            if next.is_none() {
                state.columns = names.into_iter().collect();
                return Ok(());
            }
        }
    }
}

/// Encodes a page of records in `format`.
fn encode_page(
    records: Vec<Record>,
    format: FileFormat,
    state: &ExportProgress,
    diagnostics: &mut Diagnostics,
) -> Result<Vec<u8>, String> {
    if format == FileFormat::Csv {
        return encode_csv_page(records, state, diagnostics);
    }
    let line = |record: Record| {
        if format == FileFormat::Dynamodb {
            return Ok(format!(
                "{{\"Item\":{}}}\n",
                json::serialize_item(&record.into_attributes()?)
            ));
        }
        if let Record::Attributes(item) = &record {
            plain_json::warn_about_lost_types(item, diagnostics);
        }
        Ok(record.into_json() + "\n")
    };
    records.into_iter().map(line).collect::<Result<String, String>>().map(String::into_bytes)
}

/// Encodes the value of the column `name` as a cell that a spreadsheet does not run.
fn encode_cell(
    name: &str,
    value: &Attribute,
    state: &ExportProgress,
    diagnostics: &mut Diagnostics,
) -> Result<String, String> {
    let text = plain_json::to_text(value);
    if text.is_empty() {
        diagnostics.warn("empty values become empty cells, which an import omits", name);
    } else if !matches!(value, Attribute::String(_)) {
        diagnostics.warn("CSV has no types: an import without --infer-types reads strings", name);
    }
    if matches!(value, Attribute::Number(_)) || !csv_cells::needs_escape(&text) {
        return Ok(text);
    }
    if !state.is_quoted {
        return Err(format!(
            "a formula was written to {name:?} during the export and cannot be escaped; remove \
             the file and restart the export"
        ));
    }
    diagnostics.warn(
        "text that a spreadsheet would run as a formula gets a leading apostrophe, which \
         `kinfold import` removes",
        name,
    );
    Ok(format!("'{text}"))
}

/// Encodes a page of records as CSV. The first page includes the header row.
fn encode_csv_page(
    records: Vec<Record>,
    state: &ExportProgress,
    diagnostics: &mut Diagnostics,
) -> Result<Vec<u8>, String> {
    let header = (state.bytes == 0 && !state.columns.is_empty()).then(|| {
        let names =
            state.columns.iter().map(|name| (name.clone(), Attribute::String(name.clone())));
        Record::Attributes(names.collect())
    });
    let quote_style = if state.is_quoted { QuoteStyle::Always } else { QuoteStyle::Necessary };
    let mut writer = csv::WriterBuilder::new().quote_style(quote_style).from_writer(Vec::new());
    for record in header.into_iter().chain(records) {
        let mut item = record.into_attributes()?;
        plain_json::warn_about_lost_types(&item, diagnostics);
        let cells = state.columns.iter().map(|name| match item.remove(name) {
            Some(value) => encode_cell(name, &value, state, diagnostics),
            None => Ok(String::new()),
        });
        writer
            .write_record(cells.collect::<Result<Vec<_>, _>>()?)
            .map_err(|error| error.to_string())?;
        if let Some(name) = item.keys().next() {
            return Err(format!(
                "the attribute {name:?} was added during the export and has no column; remove the \
                 file and restart the export"
            ));
        }
    }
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
    let marker = source.args.path.join(manifest::STARTED_MARKER);
    std::fs::write(&marker, "").map_err(file_error(&marker))?;
    if source.is_dynamodb {
        let mut table = describe(&source.client, "DescribeTable", &source.args.table).await?;
        // The TTL setting goes into the same file, because release 0.3 reads any other file as items.
        let mut ttl = describe(&source.client, "DescribeTimeToLive", &source.args.table).await?;
        table["TimeToLiveDescription"] = ttl["TimeToLiveDescription"].take();
        if source.rules != Rules::default() {
            table[RULES_MEMBER] = json!(source.rules);
        }
        std::fs::write(&description_path, format!("{table:#}\n"))
            .map_err(file_error(&description_path))?;
    }
    Ok(source.args.path.join(manifest::DATA_FILE))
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

/// Returns the path of the checkpoint of an export to `path`.
pub(super) fn checkpoint_path(path: &Path) -> PathBuf {
    path.components().as_path().with_added_extension("export")
}

/// Returns the export's checkpoint and any earlier progress. Fails if the output exists without a
/// matching checkpoint.
fn load_checkpoint(
    args: &ExportArgs,
    table: &Value,
) -> Result<(Checkpoint, ExportProgress), CliError> {
    let checkpoint =
        Checkpoint { path: checkpoint_path(&args.path), task: json!([format!("{args:?}"), table]) };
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
    let source = ExportSource { client, args, is_dynamodb, rules: Rules::of(&table) };
    let format = resolve_format(args, is_dynamodb)?;
    let (checkpoint, mut state) = load_checkpoint(args, &table)?;
    if format == FileFormat::Csv && state.bytes == 0 {
        source.plan_csv(&mut state).await?;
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
    let mut diagnostics = Diagnostics::default();
    loop {
        let (records, next) = source.fetch_page(state.next.as_deref(), &mut diagnostics).await?;
        let (items, mut bytes) = (
            records.len() as u64,
            encode_page(records, format, &state, &mut diagnostics).map_err(usage_error)?,
        );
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
    if format == FileFormat::Dynamodb {
        manifest::write(&args.path, state.items)?;
    }
    checkpoint.remove()?;
    let mut warnings = diagnostics.into_warnings();
    if !(is_dynamodb && format == FileFormat::Dynamodb)
        && let Some(rules) = source.rules.missing_from(&Rules::default())
    {
        warnings.push(format!(
            "the table has {rules}, which this format cannot hold; before an import, give the new \
             table the same rules with `kinfold table set`"
        ));
    }
    print_warnings(&args.table, &warnings);
    if output.json {
        output.json(
            &json!({"table": args.table, "items": state.items, "file": path, "warnings": warnings}),
        )
    } else {
        output.line(&format!("{} items were written to {}", state.items, path.display()))
    }
}
