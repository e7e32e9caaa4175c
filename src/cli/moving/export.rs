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
use super::{Format, Note, at, dynamodb, path_of, patiently, plain, progress, wrong};
use crate::cli::Common;
use crate::cli::error::{CliError, expect_success};

const EXAMPLES: &str = "\
A table of the DynamoDB API becomes a folder as DynamoDB exports it to S3, with the output of describe-table. Any
other becomes a file with a line for each item, as lists show it; or with its value alone, if --partition-key
names the field for its key. A name that ends with .csv gives CSV, .ndjson ordinary JSON, and .gz has it gzipped.
After a break the same command goes on. For a table as it was at one moment, see `kinfold backup`.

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
    format: Option<Format>,
    /// Field to write the partition key to, for non-DynamoDB tables
    #[arg(long, value_name = "FIELD")]
    partition_key: Option<String>,
    /// Field to write the sort key to
    #[arg(long, value_name = "FIELD", requires = "partition_key")]
    sort_key: Option<String>,
}

/// The checkpointed progress of an export.
#[derive(Default, Serialize, Deserialize)]
struct Reached {
    items: u64,
    bytes: u64,
    /// The cursor or `LastEvaluatedKey` of the next page, as raw JSON.
    next: Option<String>,
    /// The column names of a CSV export.
    columns: Vec<String>,
}

struct Source<'a> {
    client: Client,
    args: &'a ExportArgs,
    is_dynamodb: bool,
}

impl Source<'_> {
    /// Fetches one page. Returns its records and the next cursor, which is `None` after the last
    /// page.
    async fn page(&self, next: Option<&str>) -> Result<(Vec<Record>, Option<String>), CliError> {
        #[derive(Deserialize)]
        struct Page {
            #[serde(alias = "Items")]
            items: Vec<Box<RawValue>>,
            #[serde(rename = "cursor", alias = "LastEvaluatedKey")]
            next: Option<Box<RawValue>>,
        }
        let table = &self.args.table;
        let reply = match self.is_dynamodb {
            true => {
                let body = format!(
                    r#"{{"TableName":"{table}","ExclusiveStartKey":{}}}"#,
                    next.unwrap_or("null")
                );
                patiently(|| dynamodb(&self.client, "Scan", &body)).await?
            }
            false => {
                let list = Request::get(format!("{}/items", path_of(table))).query("limit", "1000");
                let list =
                    next.iter().fold(list, |list, it| list.query("cursor", it.trim_matches('"')));
                patiently(|| async { expect_success(self.client.send(list.clone()).await?) })
                    .await?
            }
        };
        let Page { items, next } = reply.json()?;
        let records = items.iter().map(|item| match self.is_dynamodb {
            true => json::read_item(item.get().as_bytes())
                .map(Record::Attributes)
                .map_err(kinfold_dynamodb::in_words),
            false => self.of_listed(item.get()),
        });
        let records = records.collect::<Result<_, _>>().map_err(wrong)?;
        Ok((records, next.map(|next| next.get().to_owned())))
    }

    /// Converts an item of a scan response into an export record, dropping table-specific metadata
    /// such as its ETag and context.
    fn of_listed(&self, item: &str) -> Result<Record, String> {
        type Members<'j> = BTreeMap<String, &'j RawValue>;
        let mut listed: Members<'_> = serde_json::from_str(item).map_err(|it| it.to_string())?;
        let key = listed.get("partition_key").map_or("with a binary key", |key| key.get());
        if !listed.contains_key("value") && !listed.contains_key("value_base64") {
            return Err(format!(
                "the item {key} has siblings that nobody folded; settle them first"
            ));
        }
        if self.args.partition_key.is_none() {
            let kept = ["partition_key", "sort_key", "value", "content_type", "expires"];
            listed.retain(|name, _| kept.contains(&name.trim_end_matches("_base64")));
        } else {
            let value = listed.get("value").and_then(|it| serde_json::from_str(it.get()).ok());
            let no_object =
                || format!("the item {key} is no JSON object; leave out --partition-key");
            let mut value: Members<'_> = value.ok_or_else(no_object)?;
            let fields = self.args.partition_key.iter().chain(&self.args.sort_key);
            for (field, name) in fields.zip(["partition_key", "sort_key"]) {
                let key = listed
                    .get(name)
                    .ok_or_else(|| format!("the item {key} has no {name} that is text"))?;
                value.entry(field.clone()).or_insert(key);
            }
            listed = value;
        }
        // Replacing line breaks is safe, because JSON strings cannot contain them unescaped.
        let json = serde_json::to_string(&listed).map_err(|it| it.to_string())?;
        Ok(Record::Json(json.replace(['\r', '\n'], " ")))
    }

    /// Scans the whole table to collect all attribute names, for the CSV header.
    async fn columns(&self) -> Result<Vec<String>, CliError> {
        let (mut names, mut next) = (BTreeSet::new(), None);
        loop {
            let (records, after) = self.page(next.as_deref()).await?;
            for record in records {
                names.extend(record.attributes().map_err(wrong)?.into_keys());
            }
            next = after;
            if next.is_none() {
                return Ok(names.into_iter().collect());
            }
        }
    }
}

/// Encodes a page of records in `format`. The first page of a CSV export includes the header row.
fn lines(records: Vec<Record>, format: Format, reached: &Reached) -> Result<Vec<u8>, String> {
    let line = |record: Record| match format {
        Format::Dynamodb => {
            Ok(format!("{{\"Item\":{}}}\n", json::write_item(&record.attributes()?)))
        }
        _ => Ok::<_, String>(record.json() + "\n"),
    };
    if format != Format::Csv {
        return records
            .into_iter()
            .map(line)
            .collect::<Result<String, _>>()
            .map(String::into_bytes);
    }
    let mut rows = vec![
        reached.columns.clone();
        usize::from(reached.bytes == 0 && !reached.columns.is_empty())
    ];
    for record in records {
        let mut item: Attributes = record.attributes()?;
        let cells = reached.columns.iter().map(|name| item.remove(name).as_ref().map(plain::text));
        rows.push(cells.map(Option::unwrap_or_default).collect());
        if let Some(name) = item.keys().next() {
            return Err(format!("an item got {name:?} meanwhile, which has no column; begin anew"));
        }
    }
    let mut writer = csv::Writer::from_writer(Vec::new());
    rows.iter().try_for_each(|row| writer.write_record(row)).map_err(|it| it.to_string())?;
    writer.into_inner().map_err(|it| it.to_string())
}

/// Compresses `bytes` as a complete gzip member. Concatenated members form a valid file, so an
/// export can resume after any page.
fn gzipped(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(bytes)?;
    packed.finish()
}

/// Creates the directory layout of a DynamoDB export and returns the path of its data file.
async fn folder(source: &Source<'_>) -> Result<PathBuf, CliError> {
    let (data, described) =
        (source.args.path.join("data"), source.args.path.join("describe-table.json"));
    std::fs::create_dir_all(&data).map_err(at(&data))?;
    if source.is_dynamodb {
        let body = json!({"TableName": source.args.table}).to_string();
        let table: Value = dynamodb(&source.client, "DescribeTable", &body).await?.json()?;
        std::fs::write(&described, format!("{table:#}\n")).map_err(at(&described))?;
    }
    Ok(data.join("items.json.gz"))
}

/// Determines the output format from `--format`, the file extension and the table type.
fn format(args: &ExportArgs, is_dynamodb: bool) -> Result<Format, CliError> {
    let name = args.path.to_string_lossy().to_lowercase();
    let format = args.format.unwrap_or(match name.trim_end_matches(".gz").rsplit('.').next() {
        Some("csv") => Format::Csv,
        Some("ndjson" | "jsonl") => Format::Ndjson,
        _ if is_dynamodb => Format::Dynamodb,
        _ => Format::Ndjson,
    });
    if !is_dynamodb && format != Format::Ndjson && args.partition_key.is_none() {
        return Err(wrong("this format needs --partition-key, the field that gets an item's key"));
    }
    Ok(format)
}

/// Returns the export's checkpoint and any earlier progress. Fails if the output exists without a
/// matching checkpoint.
fn begin(args: &ExportArgs, table: &Value) -> Result<(Note, Reached), CliError> {
    let note = Note {
        path: args.path.components().as_path().with_added_extension("export"),
        task: json!([format!("{args:?}"), table]),
    };
    let reached = match note.read().and_then(|it| serde_json::from_value(it).ok()) {
        Some(reached) if args.path.exists() => reached,
        _ if args.path.exists() => {
            return Err(wrong(format_args!(
                "{} exists; remove it, or name another one",
                args.path.display()
            )));
        }
        _ => Reached::default(),
    };
    Ok((note, reached))
}

pub async fn run(common: &Common, args: ExportArgs) -> Result<(), CliError> {
    let (output, client) = (common.output(), common.client()?);
    let table: Value = expect_success(client.get(&path_of(&args.table)).await?)?.json()?;
    let (args, is_dynamodb) = (&args, table["api"] == "dynamodb");
    let source = Source { client, args, is_dynamodb };
    let format = format(args, is_dynamodb)?;
    let (note, mut reached) = begin(args, &table)?;
    if format == Format::Csv && reached.bytes == 0 {
        reached.columns = source.columns().await?;
    }
    note.write(json!(reached))?;
    let path = if format == Format::Dynamodb { folder(&source).await? } else { args.path.clone() };
    let file = std::fs::File::options().write(true).create(true).truncate(false).open(&path);
    let mut file = file.map_err(at(&path))?;
    file.set_len(reached.bytes).and_then(|()| file.seek(SeekFrom::End(0))).map_err(at(&path))?;
    let bar = progress(&output, "reading", None).with_position(reached.items);
    loop {
        let (records, next) = source.page(reached.next.as_deref()).await?;
        let (items, mut bytes) =
            (records.len() as u64, lines(records, format, &reached).map_err(wrong)?);
        if path.extension().is_some_and(|it| it == "gz") {
            bytes = gzipped(&bytes).map_err(at(&path))?;
        }
        file.write_all(&bytes).and_then(|()| file.sync_data()).map_err(at(&path))?;
        (reached.items, reached.bytes) =
            (reached.items + items, reached.bytes + bytes.len() as u64);
        bar.set_position(reached.items);
        reached.next = next;
        if reached.next.is_none() {
            break;
        }
        note.write(json!(reached))?;
    }
    bar.finish_and_clear();
    note.end()?;
    match output.json {
        true => output.json(&json!({"table": args.table, "items": reached.items, "file": path})),
        false => {
            output.line(&format!("{} items were written to {}", reached.items, path.display()))
        }
    }
}
