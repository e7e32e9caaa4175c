//! `kinfold export`: writes a table's items to files that `kinfold import` can read.
//!
//! Guarantees: existing files are not overwritten, and every key is written. `--resume` continues an
//! interrupted export without duplicating items. The export is not a consistent snapshot, because the
//! table is read page by page.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use flate2::write::GzEncoder;
use kinfold_attributes::json;
use kinfold_attributes::schema::ItemSchema;
use kinfold_client::{Client, Request};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::diagnostics::{Diagnostics, print_warnings};
use super::encode::{CsvLayout, ExportedItem, encode, item_error};
use super::item_type::{BACKUP_ADVICE, ItemType};
use super::plain_json::{self, Members};
use super::read::Record;
use super::rules::{RULES_MEMBER, Rules};
use super::{
    Checkpoint, FileFormat, call_dynamodb, describe, file_error, manifest, progress_bar,
    retry_with_backoff, table_path, usage_error,
};
use crate::cli::GlobalArgs;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::cell;

/// The path that means standard output.
pub(super) const STANDARD_OUTPUT: &str = "-";
const KEY_FIELDS: [&str; 2] = ["partition_key", "sort_key"];

const EXAMPLES: &str = "\
A DynamoDB API table is exported as a directory in DynamoDB's S3 export format, with its
definition and TTL. Any other table is exported as a file with one item per line, in the
format of a scan. `kinfold import` turns both into the same items. With --partition-key, each
line is only the value, with the key in that field. The extension selects the format: .csv for
CSV, .ndjson for plain JSON, and .gz for gzip. For a point-in-time copy, see `kinfold backup`.

Examples:
  kinfold export Orders ./orders
  kinfold export profiles profiles.ndjson.gz
  kinfold export profiles people.csv --partition-key email
  kinfold export profiles - | jq .value";

/// Export a table to files
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ExportArgs {
    /// Table to export
    table: String,
    /// File or directory to create; - writes the items to standard output
    path: PathBuf,
    /// Output format [default: inferred from the file name and table type]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Field to write the partition key to, for non-DynamoDB tables
    #[arg(long, value_name = "FIELD")]
    partition_key: Option<String>,
    /// Field to write the sort key to; required with --partition-key if the table has sort keys
    #[arg(long, value_name = "FIELD", requires = "partition_key")]
    sort_key: Option<String>,
    /// Continue an interrupted export. The items that it has written are not read again
    #[arg(long)]
    resume: bool,
    /// Proceed even if the output lacks expiry times, or the state of a custom data type
    #[arg(long)]
    allow_loss: bool,
}

impl ExportArgs {
    fn key_fields(&self) -> impl Iterator<Item = &String> {
        self.partition_key.iter().chain(&self.sort_key)
    }

    /// Determines the output format from `--format`, the file extension and the table type.
    fn resolve_format(&self, is_dynamodb: bool) -> FileFormat {
        let name = self.path.to_string_lossy().to_lowercase();
        self.format.unwrap_or(match name.trim_end_matches(".gz").rsplit('.').next() {
            Some("csv") => FileFormat::Csv,
            Some("ndjson" | "jsonl") => FileFormat::Ndjson,
            _ if is_dynamodb => FileFormat::Dynamodb,
            _ => FileFormat::Ndjson,
        })
    }

    /// Fails unless the output has a place for each key of a native table.
    fn check_key_fields(&self, format: FileFormat, has_sort_keys: bool) -> Result<(), CliError> {
        let reason = match (&self.partition_key, &self.sort_key) {
            (None, _) if format == FileFormat::Ndjson => return Ok(()),
            (None, _) if has_sort_keys => {
                "this format needs --partition-key and --sort-key, the fields that store the keys"
            }
            (None, _) => "this format needs --partition-key, the field that stores the item key",
            (_, None) if has_sort_keys => {
                "the table has sort keys; name the field that stores them with --sort-key"
            }
            (_, Some(_)) if !has_sort_keys => "the table has no sort keys; omit --sort-key",
            (partition_key, sort_key) if partition_key == sort_key => {
                "--partition-key and --sort-key must name different fields"
            }
            _ if self.key_fields().any(|field| field.starts_with('/')) => {
                "an export writes keys to top-level fields; pass a name instead of a JSON Pointer"
            }
            _ => return Ok(()),
        };
        Err(usage_error(reason))
    }
}

/// The checkpointed progress of an export.
#[derive(Default, Serialize, Deserialize)]
struct ExportProgress {
    items: u64,
    bytes: u64,
    /// The cursor or `LastEvaluatedKey` of the next page, as raw JSON.
    next: Option<String>,
    layout: CsvLayout,
}

struct ExportSource<'a> {
    client: Client,
    args: &'a ExportArgs,
    /// `None` for a native table.
    schema: Option<ItemSchema>,
    rules: Rules,
}

impl ExportSource<'_> {
    /// Fetches one page. Returns its items and the next cursor, which is `None` after the last page.
    async fn fetch_page(
        &self,
        next: Option<&str>,
        diagnostics: &mut Diagnostics,
    ) -> Result<(Vec<ExportedItem>, Option<String>), CliError> {
        #[derive(Deserialize)]
        struct ScanPage {
            #[serde(alias = "Items")]
            items: Vec<Box<RawValue>>,
            #[serde(rename = "cursor", alias = "LastEvaluatedKey")]
            next: Option<Box<RawValue>>,
        }
        let table = &self.args.table;
        let reply = if self.schema.is_some() {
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
        let items = items.iter().map(|item| match &self.schema {
            Some(schema) => dynamodb_item(schema, item.get()),
            None => self.native_item(item.get(), diagnostics),
        });
        let items = items.collect::<Result<_, _>>().map_err(usage_error)?;
        Ok((items, next.map(|next| next.get().to_owned())))
    }

    /// Converts an item of a scan response, dropping table-specific metadata such as its context.
    fn native_item(
        &self,
        json: &str,
        diagnostics: &mut Diagnostics,
    ) -> Result<ExportedItem, String> {
        let fields = plain_json::parse_members(json).map_err(|error| error.to_string())?;
        let keys = KEY_FIELDS.iter().filter_map(|name| match fields.get(*name) {
            Some(text) => Some(text.get().to_owned()),
            None => Some(format!("{} (base64)", fields.get(&format!("{name}_base64"))?)),
        });
        let name = Vec::from_iter(keys).join("/");
        if fields.contains_key("conflicts") {
            diagnostics
                .warn("only the winning values of a document's conflicts are exported", &name);
        }
        let record = if !fields.contains_key("value") && !fields.contains_key("value_base64") {
            Err(format!("it has unresolved siblings; resolve them first, or {BACKUP_ADVICE}"))
        } else if self.args.partition_key.is_some() {
            self.value_with_keys(&fields, diagnostics)
        } else {
            Ok(without_metadata(fields))
        };
        let record = record.map_err(|reason| item_error(&name, reason))?;
        // Put the item on one line by replacing line breaks with spaces. This is safe because JSON
        // strings cannot contain unescaped line breaks.
        let json = serde_json::to_string(&record).map_err(|error| item_error(&name, error))?;
        Ok(ExportedItem { name, record: Record::Json(json.replace(['\r', '\n'], " ")) })
    }

    /// Returns the members of a listed item's value, with its keys in the fields that the flags name.
    fn value_with_keys<'j>(
        &self,
        fields: &Members<'j>,
        diagnostics: &mut Diagnostics,
    ) -> Result<Members<'j>, String> {
        const ADVICE: &str = "export NDJSON without --partition-key";
        let value =
            fields.get("value").copied().map(RawValue::get).filter(|json| json.starts_with('{'));
        let value = value.ok_or_else(|| format!("it is not a JSON object; {ADVICE}"))?;
        let mut value =
            plain_json::parse_members(value).map_err(|error| format!("{error}; {ADVICE}"))?;
        for (field, name) in self.args.key_fields().zip(KEY_FIELDS) {
            let key = *fields.get(name).ok_or_else(|| format!("its key is not text; {ADVICE}"))?;
            let text = |json: &RawValue| {
                serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned())
            };
            if text(value.entry(field.clone()).or_insert(key)) != text(key) {
                return Err(format!(
                    "its field {field:?} has another value than its key; name an unused field"
                ));
            }
        }
        if fields.contains_key("expires") {
            if !self.args.allow_loss {
                return Err(format!(
                    "this format would drop its expiry time; {ADVICE}, or proceed with --allow-loss"
                ));
            }
            diagnostics.warn("expiry times are not exported with --partition-key", "");
        }
        Ok(value)
    }

    /// Scans the whole table to determine the layout of a CSV export.
    async fn plan_csv(&self) -> Result<CsvLayout, CliError> {
        let (mut layout, mut cursor) = (CsvLayout::default(), None);
        loop {
            let (items, next) =
                self.fetch_page(cursor.as_deref(), &mut Diagnostics::default()).await?;
            items.into_iter().try_for_each(|item| layout.add(item)).map_err(usage_error)?;
            cursor = next;
            if cursor.is_none() {
                return Ok(layout);
            }
        }
    }

    /// Fetches and encodes the page after `state`, and advances `state` except for its `bytes`.
    async fn next_page(
        &self,
        format: FileFormat,
        state: &mut ExportProgress,
        diagnostics: &mut Diagnostics,
    ) -> Result<Vec<u8>, CliError> {
        let mut bytes = Vec::new();
        if format == FileFormat::Csv && state.next.is_none() {
            state.layout = self.plan_csv().await?;
            bytes = state.layout.header(diagnostics).map_err(usage_error)?;
        }
        let (items, next) = self.fetch_page(state.next.as_deref(), diagnostics).await?;
        (state.items, state.next) = (state.items + items.len() as u64, next);
        for item in items {
            bytes.extend(encode(item, format, &state.layout, diagnostics).map_err(usage_error)?);
        }
        Ok(bytes)
    }

    /// Creates the directory of a DynamoDB export, with everything but the data and the manifests.
    async fn create_export_dir(&self) -> Result<(), CliError> {
        let ExportArgs { table, path, .. } = self.args;
        let (data_dir, description_path) = (path.join("data"), path.join("describe-table.json"));
        std::fs::create_dir_all(&data_dir).map_err(file_error(&data_dir))?;
        let marker = path.join(manifest::STARTED_MARKER);
        std::fs::write(&marker, "").map_err(file_error(&marker))?;
        if self.schema.is_none() {
            return Ok(());
        }
        let mut description = describe(&self.client, "DescribeTable", table).await?;
        // The TTL setting goes into the same file, because release 0.3 reads any other file as items.
        let mut ttl = describe(&self.client, "DescribeTimeToLive", table).await?;
        description["TimeToLiveDescription"] = ttl["TimeToLiveDescription"].take();
        if self.rules != Rules::default() {
            description[RULES_MEMBER] = json!(self.rules);
        }
        std::fs::write(&description_path, format!("{description:#}\n"))
            .map_err(file_error(&description_path))
    }
}

fn dynamodb_item(schema: &ItemSchema, json: &str) -> Result<ExportedItem, String> {
    let item = json::parse_item(json.as_bytes()).map_err(kinfold_dynamodb::error_message)?;
    let keys = schema.keys.iter().filter_map(|key| item.get(&key.name));
    let keys = keys.map(|key| plain_json::quote_json_string(&plain_json::to_text(key)));
    Ok(ExportedItem { name: Vec::from_iter(keys).join("/"), record: Record::Attributes(item) })
}

/// Returns the fields of a listed item that an import needs.
fn without_metadata(mut fields: Members<'_>) -> Members<'_> {
    let exported_fields = ["partition_key", "sort_key", "value", "content_type", "expires"];
    fields.retain(|name, _| exported_fields.contains(&name.trim_end_matches("_base64")));
    // Without this field, an import would give the item its table's `expire_after`.
    let never = serde_json::from_str(r#""never""#).expect("a JSON string");
    fields.entry("expires".to_owned()).or_insert(never);
    fields
}

/// Compresses `bytes` as a complete gzip member. Concatenated members form a valid file, so an
/// export can resume after any page.
fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Returns the path of the checkpoint of an export to `path`.
pub(super) fn checkpoint_path(path: &Path) -> PathBuf {
    path.components().as_path().with_added_extension("export")
}

/// The data file of an export, and its checkpoint. Neither exists until the first page is ready, so an
/// export that fails at once leaves nothing behind.
struct OutputFile {
    path: PathBuf,
    /// Whether the file is part of a directory in DynamoDB's format.
    has_manifests: bool,
    checkpoint: Checkpoint,
}

impl OutputFile {
    fn new(args: &ExportArgs, format: FileFormat, table: &Value) -> Self {
        let task = json!([format!("{format:?}"), args.partition_key, args.sort_key, table]);
        let has_manifests = format == FileFormat::Dynamodb;
        OutputFile {
            path: if has_manifests {
                args.path.join(manifest::DATA_FILE)
            } else {
                args.path.clone()
            },
            has_manifests,
            checkpoint: Checkpoint { path: checkpoint_path(&args.path), task },
        }
    }

    /// Returns the progress to start from. Fails if the output exists, unless `--resume` continues it.
    fn starting_point(&self, args: &ExportArgs) -> Result<ExportProgress, CliError> {
        if !args.path.exists() {
            return Ok(ExportProgress::default());
        }
        let length = std::fs::metadata(&self.path).map_or(0, |file| file.len());
        let saved =
            self.checkpoint.read().and_then(|saved| ExportProgress::deserialize(saved).ok());
        let reason = match saved.filter(|saved| saved.bytes <= length) {
            Some(saved) if args.resume => return Ok(saved),
            Some(saved) => format!(
                "exists, and is an unfinished export; remove it to export the current items, or pass \
                 --resume to keep its {} items as they were then",
                saved.items
            ),
            None if args.resume => "exists, but is no unfinished export with these arguments and \
                table settings; remove it, or choose another path"
                .to_owned(),
            None => "exists; remove it, or choose another path".to_owned(),
        };
        Err(usage_error(format_args!("{} {reason}", args.path.display())))
    }

    /// Opens the file, and discards whatever follows its first `length` bytes.
    fn open(&self, length: u64) -> std::io::Result<File> {
        let mut file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        file.set_len(length)?;
        file.seek(SeekFrom::End(0))?;
        Ok(file)
    }

    /// Appends the page that leads to `state`, and records that progress unless it is the last page.
    async fn append(
        &self,
        source: &ExportSource<'_>,
        mut page: Vec<u8>,
        state: &mut ExportProgress,
    ) -> Result<(), CliError> {
        if state.bytes == 0 {
            self.checkpoint.write(json!(ExportProgress::default()))?;
            if self.has_manifests {
                source.create_export_dir().await?;
            }
        }
        if self.path.extension().is_some_and(|extension| extension == "gz") {
            page = gzip(&page).map_err(file_error(&self.path))?;
        }
        let mut file = self.open(state.bytes).map_err(file_error(&self.path))?;
        file.write_all(&page).and_then(|()| file.sync_data()).map_err(file_error(&self.path))?;
        state.bytes += page.len() as u64;
        if state.next.is_some() {
            return self.checkpoint.write(json!(state));
        }
        if self.has_manifests {
            manifest::write(&source.args.path, state.items)?;
        }
        self.checkpoint.remove()
    }
}

/// Returns the warning about what the items of a native table have besides their values. Fails if
/// an import could not recreate them.
async fn check_item_type(
    source: &ExportSource<'_>,
    table: &Value,
) -> Result<Option<String>, CliError> {
    match ItemType::of(&source.client, table).await? {
        Some(ItemType::Counter) => {
            Ok(Some(format!("the min of a counter is not exported; to keep it, {BACKUP_ADVICE}")))
        }
        Some(_) => Ok(None),
        None => {
            let reason = format!(
                "an import cannot turn the values of the custom data type {} back into items; \
                 {BACKUP_ADVICE}",
                cell(&table["reconciler"])
            );
            if source.args.allow_loss {
                return Ok(Some(reason));
            }
            Err(usage_error(format_args!("{reason}, or export the values with --allow-loss")))
        }
    }
}

/// Runs `kinfold export`.
pub async fn run(global_args: &GlobalArgs, args: ExportArgs) -> Result<(), CliError> {
    let (output, client) = (global_args.output(), global_args.client()?);
    let is_piped = args.path == Path::new(STANDARD_OUTPUT);
    if is_piped && args.resume {
        return Err(usage_error("an export to standard output cannot be resumed; omit --resume"));
    }
    let table: Value = expect_success(client.get(&table_path(&args.table)).await?)?.json()?;
    let schema = ItemSchema::deserialize(&table["schema"]["shape"]).ok();
    let (format, is_dynamodb) = (args.resolve_format(schema.is_some()), schema.is_some());
    let source = ExportSource { client, args: &args, schema, rules: Rules::of(&table) };
    let mut warnings = Vec::new();
    if !is_dynamodb {
        args.check_key_fields(format, table["sort_keys"] == true)?;
        warnings.extend(check_item_type(&source, &table).await?);
    }
    let file = (!is_piped).then(|| OutputFile::new(&args, format, &table));
    let start = file.as_ref().map(|file| file.starting_point(&args)).transpose()?;
    let (mut state, mut diagnostics) = (start.unwrap_or_default(), Diagnostics::default());
    let earlier_items = state.items;
    let bar = progress_bar(&output, "reading", None).with_position(earlier_items);
    loop {
        let page = source.next_page(format, &mut state, &mut diagnostics).await?;
        match &file {
            Some(file) => file.append(&source, page, &mut state).await?,
            None if page.is_empty() => {}
            None => bar.suspend(|| output.bytes(&page))?,
        }
        bar.set_position(state.items);
        if state.next.is_none() {
            break;
        }
    }
    bar.finish_and_clear();
    warnings.extend(diagnostics.into_warnings());
    let has_definition = is_dynamodb && format == FileFormat::Dynamodb && !is_piped;
    if let Some(rules) = source.rules.missing_from(&Rules::default()).filter(|_| !has_definition) {
        warnings.push(format!(
            "the table has {rules}, which this format cannot hold; before an import, give the new \
             table the same rules with `kinfold table set`"
        ));
    }
    print_warnings(&args.table, &warnings);
    // Standard output has the items, and nothing else.
    let Some(OutputFile { path, .. }) = file else { return Ok(()) };
    if output.json {
        return output.json(&json!({
            "table": args.table,
            "items": state.items,
            "before": earlier_items,
            "file": path,
            "warnings": warnings,
        }));
    }
    let earlier = match earlier_items {
        0 => String::new(),
        count => format!(", {count} of them by an earlier run"),
    };
    output.line(&format!("{} items were written to {}{earlier}", state.items, path.display()))
}
