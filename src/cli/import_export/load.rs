//! Validates the source of a table, creates the table if needed, and writes the items.
//!
//! Guarantees: items with the same key are written in order. Rerunning an interrupted load resumes
//! it, repeating at most one round of writes.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::ProgressBar;
use kinfold_client::{Client, Reply, Request};
use kinfold_cluster::catalog::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

use super::definition::{Definition, TtlSetting};
use super::diagnostics::{Diagnostics, WriteWarning, WriteWarnings, print_warnings};
use super::files::DataFile;
use super::rules::RULES_MEMBER;
use super::source::{Source, Summary};
use super::target::{PreparedItem, Target};
use super::{Checkpoint, call_dynamodb, retry_with_backoff, retryable_error};
use crate::cli::error::{CliError, EXIT_UNAVAILABLE, expect_success};
use crate::cli::output::array_field;

/// Maximum number of items written concurrently between two import checkpoints. Enough to fill a
/// node's group commits, but only a quarter of the node's request limit.
const MAX_ITEMS_PER_ROUND: usize = 1_000;
/// Maximum size of a round with several items. Keeps each request below the limit on its body.
const MAX_BYTES_PER_ROUND: usize = 8 << 20;
/// Items per request. This is DynamoDB's `BatchWriteItem` limit.
const BATCH_SIZE: usize = 25;

/// The checkpointed progress of an import.
#[derive(Serialize, Deserialize)]
pub struct Progress {
    pub items: u64,
    /// The prefix of the idempotency keys.
    run: u64,
    /// Whether this import creates the table, and is responsible for its TTL and indexes.
    pub creates_table: bool,
    /// Whether the records are operations, which count again under other idempotency keys.
    #[serde(default)]
    has_operations: bool,
    /// How often each item after `items` was rejected. Nodes remember the outcome for an idempotency key, so
    /// each rejection needs a new one.
    #[serde(default)]
    rejections: Rejections,
    /// Set if the latest run has ended with a rejection.
    #[serde(default)]
    last_round: Option<RejectedRound>,
}

/// A round that has written the items up to the number `end`, except the `rejected` ones.
#[derive(Serialize, Deserialize)]
struct RejectedRound {
    end: u64,
    rejected: Vec<u64>,
}

/// A count by item number. It has at most one round's items.
type Rejections = BTreeMap<u64, u32>;

impl Progress {
    /// Returns the progress of an interrupted import into an existing table, or starts a new import.
    pub fn resume(checkpoint: &Checkpoint, table_exists: bool) -> Self {
        let saved = checkpoint.read().filter(|_| table_exists);
        let saved = saved.and_then(|saved| serde_json::from_value(saved).ok());
        saved.unwrap_or_else(|| Progress::start(!table_exists))
    }

    /// Returns the progress of an import that has written nothing.
    pub fn start(creates_table: bool) -> Self {
        Progress {
            items: 0,
            run: kinfold_base::clock::SeededRng::from_system().next_u64(),
            creates_table,
            has_operations: false,
            rejections: Rejections::new(),
            last_round: None,
        }
    }

    /// Records that a round has written all of its items but the `rejected` ones.
    fn record_rejections(&mut self, mut rejected: Vec<u64>, round_end: u64) {
        rejected.sort_unstable();
        rejected.iter().for_each(|number| *self.rejections.entry(*number).or_default() += 1);
        self.last_round = Some(RejectedRound { end: round_end, rejected });
    }

    /// Fails if an unfinished import of operations cannot be resumed, because its input or arguments have
    /// changed. Starting again would apply some of them twice.
    pub fn check_no_other_operations(checkpoint: &Checkpoint) -> Result<(), CliError> {
        let other = checkpoint.read_any().filter(|(_, is_same_task)| !is_same_task);
        let other = other.and_then(|(saved, _)| Progress::deserialize(saved).ok());
        let Some(other) = other.filter(|other| other.has_operations) else { return Ok(()) };
        let applied = match &other.last_round {
            Some(RejectedRound { end, rejected }) if rejected.len() as u64 == *end => return Ok(()),
            Some(RejectedRound { end, rejected }) => {
                let rejected = Vec::from_iter(rejected.iter().map(u64::to_string));
                format!("its first {end} records, except number {}", rejected.join(", "))
            }
            None => format!(
                "its first {} records, and possibly some of the next {MAX_ITEMS_PER_ROUND}",
                other.items
            ),
        };
        Err(super::usage_error(format!(
            "an unfinished import of operations with other input or arguments has applied {applied}; \
             importing them again would apply them twice, so remove the applied ones from the input, delete {}, and \
             repeat the command. If that import went to another cluster, only delete the file",
            checkpoint.path.display()
        )))
    }
}

/// The import of one table.
pub struct Load {
    pub source: Source,
    pub definition: Option<Definition>,
    pub table_exists: bool,
    /// Whether each record replaces the document, text or list with its key.
    pub replaces: bool,
    pub checkpoint: Checkpoint,
    pub progress: Progress,
}

impl Load {
    /// Validates all input without changing anything.
    pub async fn validate(mut self, bar: ProgressBar) -> Result<(Self, Summary), CliError> {
        let task = spawn_blocking(move || {
            let mut summary = self.source.validate(&bar)?;
            bar.finish_and_clear();
            summary.warnings.extend(self.ttl_warning());
            summary.warnings.extend(self.rules_warning());
            Ok((self, summary))
        });
        task.await.expect("validation does not panic")
    }

    /// Returns a warning if the table may not get the TTL setting of the exported table.
    fn ttl_warning(&self) -> Option<String> {
        let advice = match self.source.target {
            Target::DynamoDb(_) => "set it with `aws dynamodb update-time-to-live`",
            Target::Native(_) => "a native table ignores that attribute",
        };
        match &self.definition.as_ref()?.ttl {
            TtlSetting::Unknown if self.progress.creates_table => Some(format!(
                "TTL is disabled, because the table description has no TTL setting; if needed, {advice}"
            )),
            TtlSetting::Enabled(name)
                if self.source.target.ttl_attribute() != Some(name.as_str()) =>
            {
                Some(format!(
                    "the exported table has TTL on {name}, but this table does not; {advice}"
                ))
            }
            _ => None,
        }
    }

    /// Returns a warning if the table lacks validation rules that the exported table had.
    fn rules_warning(&self) -> Option<String> {
        let Definition { rules, path, .. } = self.definition.as_ref()?;
        Some(format!(
            "the exported table has {}, which is missing from this table; see {RULES_MEMBER} in {}, \
             and set the rules with `kinfold table set`",
            rules.missing_from(&self.source.rules)?,
            path.display()
        ))
    }

    /// Creates the table if needed, and writes the items. `summary` is the result of validation.
    /// Prints the warnings of the writes and adds them to `summary`, even if the import fails.
    pub async fn write(
        self,
        client: &Client,
        summary: &mut Summary,
        bar: ProgressBar,
    ) -> Result<(), CliError> {
        let (table, mut warnings) = (self.source.table.clone(), WriteWarnings::default());
        let result = self.write_items(client, summary, &bar, &mut warnings).await;
        bar.finish_and_clear();
        let warnings = warnings.into_lines(&summary.warnings);
        print_warnings(&table, &warnings);
        summary.warnings.extend(warnings);
        result
    }

    async fn write_items(
        self,
        client: &Client,
        summary: &Summary,
        bar: &ProgressBar,
        warnings: &mut WriteWarnings,
    ) -> Result<(), CliError> {
        let Load { source, definition, table_exists, replaces, checkpoint, mut progress } = self;
        let definition = definition.filter(|_| progress.creates_table);
        progress.has_operations =
            matches!(&source.target, Target::Native(target) if target.is_operations);
        progress.last_round = None;
        checkpoint.write(json!(progress))?;
        if let Some(definition) = &definition {
            if !table_exists
                && let Err(error) = definition.create_table(client, summary.defers_indexes).await
            {
                // After a temporary failure the table may exist, and a rerun must finish it.
                if error.exit_code() != EXIT_UNAVAILABLE {
                    checkpoint.remove()?;
                }
                return Err(error);
            }
            definition.enable_ttl(client).await?;
        }
        let native_verb = match &source.target {
            Target::DynamoDb(_) => None,
            Target::Native(target) => Some(if target.is_operations { "operation" } else { "put" }),
        };
        let writer = Writer {
            client: client.clone(),
            table: source.table.clone(),
            native_verb,
            replaces,
            run: progress.run,
            has_validator: source.rules.validator.is_some(),
        };
        // The reader parses ahead of the writes by one queued round.
        let ((sender, mut rounds), start) = (mpsc::channel(1), progress.items);
        let reader = spawn_blocking(move || read_rounds(&source, start, &sender));
        let mut written = 0;
        while let Some(mut round) = rounds.recv().await {
            let round_end = progress.items + round.len() as u64;
            for item in &mut round {
                item.rejections = progress.rejections.get(&item.number).copied().unwrap_or(0);
            }
            let outcome = writer.write_round(round, warnings).await?;
            written += outcome.written;
            if let Some(rejection) = outcome.rejection {
                progress.record_rejections(outcome.rejected, round_end);
                checkpoint.write(json!(progress))?;
                return Err(rejection.with_written_count(written));
            }
            progress.items = round_end;
            progress.rejections.clear();
            checkpoint.write(json!(progress))?;
            bar.set_position(progress.items);
        }
        reader.await.expect("the reader does not panic")?;
        if let Some(definition) = definition.filter(|_| summary.defers_indexes) {
            bar.set_message("indexing");
            definition.add_indexes(client).await?;
        }
        checkpoint.remove()
    }
}

/// An item with its place in the source.
struct NumberedItem {
    number: u64,
    /// The file and line.
    position: String,
    item: PreparedItem,
    /// How often earlier runs have had it rejected.
    rejections: u32,
}

/// The result of writes that the table has either stored or rejected.
#[derive(Default)]
struct Outcome {
    written: u64,
    /// The first rejected item in the source.
    rejection: Option<Rejection>,
    /// The numbers of all rejected items.
    rejected: Vec<u64>,
    warnings: Vec<WriteWarning>,
}

/// The reason why the table rejected an item.
struct Rejection {
    number: u64,
    /// The item's position and key.
    item: String,
    error: CliError,
}

impl Outcome {
    fn add(&mut self, other: Outcome) {
        self.written += other.written;
        self.warnings.extend(other.warnings);
        self.rejected.extend(other.rejected);
        let rejections = self.rejection.take().into_iter().chain(other.rejection);
        self.rejection = rejections.min_by_key(|rejection| rejection.number);
    }

    /// Returns the outcome of one write. Fails if the error is temporary.
    fn of(numbered: &NumberedItem, result: Result<(), CliError>) -> Result<Self, CliError> {
        match result {
            Ok(()) => Ok(Outcome { written: 1, ..Outcome::default() }),
            Err(error @ CliError::Rejected { .. }) if error.exit_code() != EXIT_UNAVAILABLE => {
                let item = format!("{}: the item {}", numbered.position, numbered.item.name());
                Ok(Outcome {
                    rejection: Some(Rejection { number: numbered.number, item, error }),
                    rejected: vec![numbered.number],
                    ..Outcome::default()
                })
            }
            Err(error) => Err(error),
        }
    }
}

impl Rejection {
    /// Returns the error of an import that has stored `written` other items.
    fn with_written_count(self, written: u64) -> CliError {
        // The node's statement that nothing was written applies only to this item.
        let mut error = self.error.reworded(&[(", and nothing was written", "")]);
        if let CliError::Rejected { detail, hint, .. } = &mut error {
            *detail = format!("{} was rejected: {detail}", self.item);
            hint.push_str(&format!("; this run stopped after writing {written} other items"));
        }
        error
    }
}

/// Groups the items after the first `start` into rounds, whose items can be written concurrently.
fn read_rounds(
    source: &Source,
    start: u64,
    rounds: &mpsc::Sender<Vec<NumberedItem>>,
) -> Result<(), CliError> {
    let send = |round| rounds.blocking_send(round).map_err(|error| error.to_string());
    let (mut round, mut keys, mut bytes, mut number) = (Vec::new(), BTreeSet::new(), 0, 0);
    source.for_each_item(&mut Diagnostics::default(), |item, diagnostics| {
        number += 1;
        if number <= start {
            return Ok(());
        }
        bytes += item.json.len();
        // A repeated key starts a new round, so that the later item is written last.
        if round.len() == MAX_ITEMS_PER_ROUND
            || bytes > MAX_BYTES_PER_ROUND
            || keys.contains(&item.key)
        {
            send(std::mem::take(&mut round))?;
            (keys, bytes) = (BTreeSet::new(), item.json.len());
        }
        keys.insert(item.key.clone());
        round.push(NumberedItem { number, position: diagnostics.position(), item, rejections: 0 });
        Ok(())
    })?;
    send(round).map_err(super::usage_error)
}

#[derive(Clone)]
struct Writer {
    client: Client,
    table: String,
    /// The kind of native batch request, or `None` for a DynamoDB API table.
    native_verb: Option<&'static str>,
    replaces: bool,
    run: u64,
    has_validator: bool,
}

impl Writer {
    /// Writes a round's batches concurrently. Adds their warnings to `warnings`, even if one fails.
    async fn write_round(
        &self,
        round: Vec<NumberedItem>,
        warnings: &mut WriteWarnings,
    ) -> Result<Outcome, CliError> {
        let (mut tasks, mut round) = (JoinSet::new(), round.into_iter().peekable());
        while round.peek().is_some() {
            let (writer, items) = (self.clone(), Vec::from_iter(round.by_ref().take(BATCH_SIZE)));
            tasks.spawn(async move {
                match writer.native_verb {
                    Some(verb) => retry_with_backoff(|| writer.send_native(verb, &items)).await,
                    None if writer.has_validator => writer.write_dynamodb_singly(&items).await,
                    None => writer
                        .write_dynamodb(&items)
                        .await
                        .map(|()| Outcome { written: items.len() as u64, ..Outcome::default() }),
                }
            });
        }
        let mut outcome = Outcome::default();
        let mut batch_outcomes = tasks.join_all().await;
        for batch_outcome in batch_outcomes.iter_mut().flatten() {
            batch_outcome.warnings.drain(..).for_each(|warning| warnings.add(warning));
        }
        for batch_outcome in batch_outcomes {
            outcome.add(batch_outcome?);
        }
        Ok(outcome)
    }

    /// Writes one item per request, because a failed batch does not say which items it has written.
    async fn write_dynamodb_singly(&self, items: &[NumberedItem]) -> Result<Outcome, CliError> {
        let mut outcome = Outcome::default();
        for numbered in items {
            let body = format!(r#"{{"TableName":"{}","Item":{}}}"#, self.table, numbered.item.json);
            let result = retry_with_backoff(|| call_dynamodb(&self.client, "PutItem", &body)).await;
            outcome.add(Outcome::of(numbered, result.map(drop))?);
        }
        Ok(outcome)
    }

    /// Writes a batch, resending only the unprocessed items so that it progresses under a rate limit.
    async fn write_dynamodb(&self, items: &[NumberedItem]) -> Result<(), CliError> {
        let mut requests = Vec::from_iter(items.iter().map(|NumberedItem { item, .. }| {
            format!("{{\"PutRequest\":{{\"Item\":{}}}}}", item.json)
        }));
        while !requests.is_empty() {
            requests = retry_with_backoff(|| self.send_dynamodb(&requests)).await?;
        }
        Ok(())
    }

    /// Sends write requests, and returns the unprocessed ones. Fails if none was processed.
    async fn send_dynamodb(&self, requests: &[String]) -> Result<Vec<String>, CliError> {
        let body = format!("{{\"RequestItems\":{{\"{}\":[{}]}}}}", self.table, requests.join(","));
        let response: Value = call_dynamodb(&self.client, "BatchWriteItem", &body).await?.json()?;
        let unprocessed = array_field(&response["UnprocessedItems"], &self.table);
        if unprocessed.len() >= requests.len() {
            return Err(retryable_error(
                "unprocessed",
                format!("{} items were not written", requests.len()),
            ));
        }
        Ok(unprocessed.iter().map(Value::to_string).collect())
    }

    /// Sends a native batch without its expired items. Idempotency keys deduplicate retries.
    async fn send_native(&self, verb: &str, items: &[NumberedItem]) -> Result<Outcome, CliError> {
        let (table, run) = (json!(self.table), self.run);
        let replace = if self.replaces { r#","replace":true"# } else { "" };
        let live_items =
            Vec::from_iter(items.iter().filter(|numbered| !numbered.item.is_expired()));
        if live_items.is_empty() {
            return Ok(Outcome::default());
        }
        let requests = Vec::from_iter(live_items.iter().map(|numbered| {
            let NumberedItem { number, item: PreparedItem { json, .. }, rejections, .. } = numbered;
            let run = run.wrapping_add(u64::from(*rejections));
            format!(
                r#"{{"{verb}":{{"table":{table},{json}{replace},"idempotency_key":"{run:x}-{number}"}}}}"#
            )
        }));
        let request =
            Request::post("/v1/batch", format!("{{\"requests\":[{}]}}", requests.join(",")));
        let reply = self.client.send(request.content_type("application/json")?).await?;
        if reply.status.is_client_error()
            && live_items.iter().any(|numbered| numbered.item.is_expired())
        {
            return Err(retryable_error("unprocessed", "an item expired in transit".to_owned()));
        }
        let warnings = batch_warnings(&reply, &live_items);
        if reply.problem().code != "batch_incomplete" {
            expect_success(reply)?;
            return Ok(Outcome {
                written: live_items.len() as u64,
                warnings,
                ..Outcome::default()
            });
        }
        let response: Value = reply.json()?;
        let responses = array_field(&response, "answers");
        if responses.len() != live_items.len() {
            return Err(CliError::from_problem(&response));
        }
        let mut outcome = Outcome { warnings, ..Outcome::default() };
        for (numbered, response) in live_items.into_iter().zip(responses) {
            let error = response["code"].is_string().then(|| CliError::from_problem(response));
            outcome.add(Outcome::of(numbered, error.map_or(Ok(()), Err))?);
        }
        Ok(outcome)
    }
}

/// Returns the warnings in the response to a native batch of `items`.
fn batch_warnings(reply: &Reply, items: &[&NumberedItem]) -> Vec<WriteWarning> {
    #[derive(Deserialize)]
    struct Batch {
        answers: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        warning: Option<String>,
    }
    let entries = reply.json::<Batch>().map(|batch| batch.answers).unwrap_or_default();
    let warnings = items.iter().zip(entries).filter_map(|(numbered, entry)| {
        let text = entry.warning?;
        Some(WriteWarning { number: numbered.number, position: numbered.position.clone(), text })
    });
    warnings.collect()
}

/// Returns a digest of `arguments` and of the files' sizes and modification times, which identifies
/// an import in its checkpoint.
pub fn task_digest(arguments: &str, files: &[DataFile]) -> Value {
    let state = |file: &DataFile| {
        std::fs::metadata(&file.path)
            .ok()
            .map(|metadata| (metadata.len(), metadata.modified().ok()))
    };
    let task = format!("{arguments} {:?}", Vec::from_iter(files.iter().map(state)));
    json!(Digest::of(task.as_bytes()).to_string())
}
