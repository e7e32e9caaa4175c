//! `kinfold import`: loads items from files into a table.
//!
//! Guarantees: all files are validated before any item is written. If two items have the same key,
//! the later one wins. Rerunning an interrupted import resumes it, repeating at most a few thousand
//! items.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::Args;
use hyper::StatusCode;
use kinfold_attributes::schema::{Key, MAX_KEY_BYTES, Shape};
use kinfold_attributes::{MAX_ITEM_BYTES, Value as Attribute, json, size_of_item};
use kinfold_client::{Client, Request};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::files::{self, Files, Record};
use super::{Format, Note, dynamodb, not_now, path_of, patiently, plain, progress, wrong};
use crate::cli::Common;
use crate::cli::error::{CliError, expect_success};
use crate::cli::output::{cell, list};
use crate::protocol::catalog::Digest;

/// Maximum number of items in flight between two checkpoints. Enough to fill a node's group
/// commits, and a quarter of its request limit.
const ROUND_ITEMS: usize = 1_000;
const ROUND_BYTES: usize = 8 << 20;
/// Items per request. This is DynamoDB's `BatchWriteItem` limit.
const BATCH: usize = 25;

const EXAMPLES: &str = "\
PATH is a file, or a folder such as DynamoDB exports to S3; files may be gzipped. A table that does not exist is
made from the output of `aws dynamodb describe-table`, if that lies in the folder. A table of kinfold's own API
gets each item as JSON, under the key that --partition-key names. Items that are there are replaced; in an
eventual table they become siblings. After a break the same command goes on.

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
    format: Option<Format>,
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
enum Target {
    DynamoDb(Shape),
    /// A non-DynamoDB table, with the names of the key fields. The list is empty if the input is in
    /// `kinfold list` format.
    Own(Vec<String>),
}

/// An item ready to be sent: its key, for duplicate detection, and its request JSON.
type Ready = (String, String);

/// Converts a key attribute to the type that the schema declares, because CSV files only contain
/// strings.
fn typed(key: &Key, value: &Attribute) -> Result<Attribute, String> {
    let text = plain::text(value);
    let typed = match &*key.type_name {
        "N" => text.trim().parse().map(Attribute::Number).ok(),
        "B" => json::binary(text.trim()).map(Attribute::Binary).ok(),
        _ => matches!(value, Attribute::String(_) | Attribute::Number(_))
            .then_some(Attribute::String(text.clone())),
    };
    typed.ok_or_else(|| format!("{} is {text}, but a key of the type {}", key.name, key.type_name))
}

fn lacks<'n>(name: &str, has: impl Iterator<Item = &'n String>) -> String {
    let has: Vec<&str> = has.map(String::as_str).take(20).collect();
    format!("the item lacks the key {name:?}; it has {has:?}")
}

impl Target {
    fn ready(&self, record: Record, args: &ImportArgs) -> Result<Ready, String> {
        let fields = match self {
            Target::DynamoDb(shape) => return Self::of_dynamodb(shape, record),
            Target::Own(fields) => fields,
        };
        let json = record.json();
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(&json).map_err(|it| it.to_string())?;
        let mut request = BTreeMap::from([("table", plain::quoted(&args.table))]);
        for (field, name) in fields.iter().zip(["partition_key", "sort_key"]) {
            let key = members.get(field).ok_or_else(|| lacks(field, members.keys()))?.get();
            request.insert(
                name,
                match key.as_bytes() {
                    [b'"', _, _, ..] => key.to_owned(),
                    [b'-' | b'0'..=b'9', ..] => plain::quoted(key),
                    _ => {
                        return Err(format!(
                            "{field} is {key}; a key is a number, or a text that is not empty"
                        ));
                    }
                },
            );
        }
        let keys = ["partition_key", "partition_key_base64", "sort_key", "sort_key_base64"];
        if fields.is_empty() {
            let listed =
                keys.into_iter().chain(["value", "value_base64", "content_type", "expires"]);
            request.extend(
                listed.filter_map(|name| Some((name, members.get(name)?.get().to_owned()))),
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
            return Err("say with --partition-key which field is an item's key".to_owned());
        }
        let members = request.iter().map(|(name, json)| format!("\"{name}\":{json}"));
        Ok((key.join(","), members.collect::<Vec<_>>().join(",")))
    }

    fn of_dynamodb(shape: &Shape, record: Record) -> Result<Ready, String> {
        let mut item = record.attributes()?;
        for key in shape.keys.iter().chain(shape.indexes.iter().flat_map(|it| it.keys.iter())) {
            if let Some(value) =
                item.get_mut(&key.name).filter(|it| it.type_name() != key.type_name)
            {
                *value = typed(key, value)?;
            }
        }
        let mut keys = Vec::new();
        for (key, most) in shape.keys.iter().zip(MAX_KEY_BYTES) {
            let value = item.get(&key.name).ok_or_else(|| lacks(&key.name, item.keys()))?;
            if !(1..=most).contains(&value.size()) {
                return Err(format!("the key {} has to have 1 to {most} bytes", key.name));
            }
            keys.push(plain::text(value));
        }
        shape.check_indexes(&item, None).map_err(kinfold_dynamodb::in_words)?;
        match size_of_item(&item) {
            0..=MAX_ITEM_BYTES if !item.contains_key("") => {
                Ok((format!("{keys:?}"), json::write_item(&item)))
            }
            0..=MAX_ITEM_BYTES => Err("an attribute has no name".to_owned()),
            bytes => Err(format!("the item has {bytes} bytes, and may have {MAX_ITEM_BYTES}")),
        }
    }

    /// Returns an iterator over the prepared items of all files. Errors include the file and line.
    fn items<'a>(
        &'a self,
        files: &'a Files,
        args: &'a ImportArgs,
    ) -> impl Iterator<Item = Result<Ready, CliError>> {
        files.all.iter().flat_map(move |path| -> Box<dyn Iterator<Item = _>> {
            match files::records(path, args.format) {
                Err(error) => Box::new([Err(error)].into_iter()),
                Ok(records) => Box::new(records.map(move |(line, record)| {
                    let ready = record.and_then(|record| self.ready(record, args));
                    ready.map_err(|why| {
                        wrong(format_args!("{}, line {line}: {why}", path.display()))
                    })
                })),
            }
        })
    }
}

/// Builds a `CreateTable` request from `describe-table` output.
fn creation(name: &str, described: &Value) -> String {
    let kept = [
        "KeySchema",
        "AttributeDefinitions",
        "GlobalSecondaryIndexes",
        "LocalSecondaryIndexes",
        "StreamSpecification",
    ];
    let mut request: Value = kept.into_iter().map(|it| (it, described[it].clone())).collect();
    request["TableName"] = json!(name);
    match described["ProvisionedThroughput"]["ReadCapacityUnits"].as_u64() {
        Some(1..) => request["ProvisionedThroughput"] = described["ProvisionedThroughput"].clone(),
        _ => request["BillingMode"] = json!("PAY_PER_REQUEST"),
    }
    request.to_string()
}

/// Looks up the target table, first creating it from the description if it is missing. Also returns
/// whether it was created.
async fn target(
    client: &Client,
    args: &ImportArgs,
    described: Option<&Value>,
) -> Result<(Target, bool), CliError> {
    let mut reply = client.get(&path_of(&args.table)).await?;
    let making = described.filter(|_| reply.status == StatusCode::NOT_FOUND);
    if let Some(described) = making {
        dynamodb(client, "CreateTable", &creation(&args.table, described)).await?;
        reply = client.get(&path_of(&args.table)).await?;
    }
    let mut table: Value = expect_success(reply)?.json()?;
    if let Ok(shape) = serde_json::from_value(table["schema"]["shape"].take()) {
        return match args.partition_key.is_some() || args.operations {
            true => {
                Err(wrong("a table of the DynamoDB API knows its keys, and takes no operations"))
            }
            false => Ok((Target::DynamoDb(shape), making.is_some())),
        };
    }
    let mut fields: Vec<String> =
        args.partition_key.iter().chain(&args.sort_key).cloned().collect();
    if let (true, Some(described)) = (fields.is_empty(), described) {
        fields.extend(list(described, "KeySchema").iter().map(|key| cell(&key["AttributeName"])));
    }
    match (fields.len(), table["sort_keys"] == true) {
        (1, true) => {
            Err(wrong("the table has sort keys: say with --sort-key which field has them"))
        }
        (2, false) => Err(wrong("the items have sort keys: make the table with --sort-keys")),
        _ => Ok((Target::Own(fields), false)),
    }
}

/// Writes one batch. Each item comes with an idempotency key, which non-DynamoDB tables use to
/// deduplicate retries.
async fn send(
    client: &Client,
    (table, verb): (&str, Option<&str>),
    items: &[(String, String)],
) -> Result<(), CliError> {
    let requests = items.iter().map(|(name, json)| match verb {
        Some(verb) => format!("{{\"{verb}\":{{{json},\"idempotency_key\":\"{name}\"}}}}"),
        None => format!("{{\"PutRequest\":{{\"Item\":{json}}}}}"),
    });
    let requests = requests.collect::<Vec<_>>().join(",");
    if verb.is_none() {
        let body = format!("{{\"RequestItems\":{{\"{table}\":[{requests}]}}}}");
        let told: Value = dynamodb(client, "BatchWriteItem", &body).await?.json()?;
        return match list(&told["UnprocessedItems"], table).len() {
            0 => Ok(()),
            left => Err(not_now("unprocessed", format!("{left} items were not written"))),
        };
    }
    let request = Request::post("/v1/batch", format!("{{\"requests\":[{requests}]}}"));
    let reply = client.send(request.content_type("application/json")?).await?;
    if reply.problem().code != "batch_incomplete" {
        return expect_success(reply).map(drop);
    }
    let told: Value = reply.json()?;
    let failed = list(&told, "answers").iter().find(|answer| answer["code"].is_string());
    Err(CliError::refused_late(failed.unwrap_or(&told)))
}

/// Writes the items of one round as concurrent batches.
async fn write(
    client: &Client,
    args: &ImportArgs,
    target: &Target,
    round: Vec<(String, String)>,
) -> Result<(), CliError> {
    let verb = matches!(target, Target::Own(_)).then_some(if args.operations {
        "operation"
    } else {
        "put"
    });
    let (mut sending, mut round) = (JoinSet::new(), round.into_iter().peekable());
    while round.peek().is_some() {
        let (client, table) = (client.clone(), args.table.clone());
        let items: Vec<_> = round.by_ref().take(BATCH).collect();
        sending.spawn(async move { patiently(|| send(&client, (&table, verb), &items)).await });
    }
    sending.join_all().await.into_iter().collect()
}

/// Returns the checkpoint of this import. Changing an argument or an input file invalidates it.
fn note(common: &Common, args: &ImportArgs, files: &Files) -> Note {
    let state = |path| std::fs::metadata(path).ok().map(|it| (it.len(), it.modified().ok()));
    let states: Vec<_> = files.all.iter().map(state).collect();
    let task = format!("{} {args:?} {states:?}", common.endpoint);
    Note {
        path: format!("{:.200}.import", args.table).into(),
        task: json!(Digest::of(task.as_bytes()).to_string()),
    }
}

pub async fn run(common: &Common, args: ImportArgs) -> Result<(), CliError> {
    let (output, client) = (common.output(), common.client()?);
    let mut files = Files::of(&args.path)?;
    if let Some(path) = &args.description {
        let no = || wrong(format_args!("{} is not the output of describe-table", path.display()));
        files.description = Some(files::description(path).ok_or_else(no)?);
    }
    let (target, is_new) = target(&client, &args, files.description.as_ref()).await?;
    let bar = progress(&output, "checking", None);
    bar.wrap_iter(target.items(&files, &args)).try_for_each(|item| item.map(drop))?;
    let all = bar.position();
    bar.finish_and_clear();
    let note = note(common, &args, &files);
    let reached = note.read().filter(|_| !is_new).unwrap_or_default();
    let begun = reached["items"].as_u64().unwrap_or(0);
    let run =
        reached["run"].as_u64().unwrap_or_else(|| crate::clock::Dice::from_system().next_u64());
    let bar = progress(&output, "writing", Some(all)).with_position(begun);
    let mut items = target.items(&files, &args).skip(begun as usize).peekable();
    while items.peek().is_some() {
        note.write(json!({"items": bar.position(), "run": run}))?;
        let (mut round, mut keys, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
        while round.len() < ROUND_ITEMS && bytes < ROUND_BYTES {
            // End the round at a duplicate key, so that the later item is written last.
            let is_next =
                |item: &Result<Ready, _>| !item.as_ref().is_ok_and(|(key, _)| keys.contains(key));
            let Some((key, json)) = items.next_if(is_next).transpose()? else {
                break;
            };
            bytes += json.len();
            keys.insert(key);
            round.push((format!("{run:x}-{}", bar.position() + round.len() as u64), json));
        }
        write(&client, &args, &target, round).await?;
        bar.inc(keys.len() as u64);
    }
    bar.finish_and_clear();
    note.end()?;
    match output.json {
        true => output
            .json(&json!({"table": args.table, "items": all, "before": begun, "created": is_new})),
        false => output.line(&format!("{all} items were written to {}", args.table)),
    }
}
