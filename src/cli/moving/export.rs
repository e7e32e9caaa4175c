//! `kinfold export`: writes the items of a table to files that `kinfold import` takes.
//!
//! Promises: nothing that is there is overwritten; after a break the same command goes on, and no item comes
//! twice. Not promised: one moment. A table that is written meanwhile is read page by page.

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

/// Writes the items of a table to files
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ExportArgs {
    /// The table
    table: String,
    /// The file or folder to make
    path: PathBuf,
    /// What the files get [default: what the name and the table say]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// The field that gets an item's partition key, in a table of kinfold's own API
    #[arg(long, value_name = "FIELD")]
    partition_key: Option<String>,
    /// The field that gets its sort key
    #[arg(long, value_name = "FIELD", requires = "partition_key")]
    sort_key: Option<String>,
}

/// How far an export has come.
#[derive(Default, Serialize, Deserialize)]
struct Reached {
    items: u64,
    bytes: u64,
    /// Where the next page begins, as its API says it.
    next: Option<String>,
    /// Those of a CSV file.
    columns: Vec<String>,
}

struct Source<'a> {
    client: Client,
    args: &'a ExportArgs,
    is_dynamodb: bool,
}

impl Source<'_> {
    /// The items of a page, and where the next one begins.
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

    /// An item as a list has it, without what only counts in its table.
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
        // A line break in JSON is never within a string.
        let json = serde_json::to_string(&listed).map_err(|it| it.to_string())?;
        Ok(Record::Json(json.replace(['\r', '\n'], " ")))
    }

    /// The names of all attributes, for which the table is read once more.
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

/// The lines of a page. Those of a CSV file begin with the columns if it is the first.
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

/// A whole gzip file. Several in a row are one, so an export can go on behind any page.
fn gzipped(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(bytes)?;
    packed.finish()
}

/// Makes the folder of an export as DynamoDB has it, and returns the file for the items.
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

/// What the files get.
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

/// The note of this export, and how far an earlier attempt has come.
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
