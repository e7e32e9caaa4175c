//! Sends the writes of an import.
//!
//! Guarantees: a value replaces its item, whatever that had before, so it can be written again. An
//! operation has the same idempotency key in every run, until the table rejects it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hyper::StatusCode;
use kinfold_base::clock::SeededRng;
use kinfold_causality::id::RingPosition;
use kinfold_client::{BatchRequest, BatchResult, Client, ClientError, Item, Key, Request};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::diagnostics::{WriteWarning, WriteWarnings, warning_code};
use super::item_type::{BACKUP_ADVICE, ItemType};
use super::source::Source;
use super::target::{PreparedItem, RecordKind, Target};
use super::{call_dynamodb, retry_with_backoff, retryable_error, usage_error};
use crate::cli::error::{CliError, EXIT_UNAVAILABLE, expect_success};
use crate::cli::output::{array_field, encode_base64};

/// Items per request to a DynamoDB table, which is the limit of `BatchWriteItem`.
const DYNAMODB_BATCH_SIZE: usize = 25;
/// Items per request to a native table: as many as a node executes at once.
const NATIVE_BATCH_SIZE: usize = 100;
/// The code of the warning that a document's field has kept its value.
const NOT_CHANGED: &str = "not_changed";

/// An item with its place in the source.
pub struct NumberedItem {
    pub number: u64,
    /// The file and line.
    pub position: String,
    pub item: PreparedItem,
    /// How often earlier runs have had it rejected.
    pub rejections: u32,
}

impl NumberedItem {
    fn value(&self) -> &[u8] {
        self.item.value.as_deref().unwrap_or_default()
    }
}

/// The result of writes that the table has either stored or rejected.
#[derive(Default)]
pub struct Outcome {
    pub written: u64,
    /// The first rejected item in the source.
    pub rejection: Option<Rejection>,
    /// The numbers of all rejected items.
    pub rejected: Vec<u64>,
    warnings: Vec<WriteWarning>,
}

/// The reason why the table rejected an item.
pub struct Rejection {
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

    /// Records that the table has rejected an item. Fails if the error is temporary.
    fn reject(&mut self, numbered: &NumberedItem, error: CliError) -> Result<(), CliError> {
        if !matches!(error, CliError::Rejected { .. }) || error.exit_code() == EXIT_UNAVAILABLE {
            return Err(error);
        }
        let item = format!("{}: the item {}", numbered.position, numbered.item.name());
        self.add(Outcome {
            rejection: Some(Rejection { number: numbered.number, item, error }),
            rejected: vec![numbered.number],
            ..Outcome::default()
        });
        Ok(())
    }

    fn has_rejected(&self, numbered: &NumberedItem) -> bool {
        self.rejected.contains(&numbered.number)
    }
}

impl Rejection {
    /// Returns the error of an import that has stored `written` other items.
    pub fn with_written_count(self, written: u64) -> CliError {
        // The node's statement that nothing was written applies only to this item.
        let mut error = self.error.reworded(&[(", and nothing was written", "")]);
        if let CliError::Rejected { code, detail, hint, .. } = &mut error {
            let verb = if code == NOT_CHANGED { "differs from its record" } else { "was rejected" };
            *detail = format!("{} {verb}: {detail}", self.item);
            hint.push_str(&format!("; this run stopped after writing {written} other items"));
        }
        error
    }
}

/// The batch requests that import one item, in order.
struct Plan<'i> {
    item: &'i NumberedItem,
    requests: Vec<String>,
}

/// Writes items to one table.
#[derive(Clone)]
pub struct Writer {
    client: Client,
    table: String,
    /// `None` for a DynamoDB API table.
    records: Option<RecordKind>,
    max_value_bytes: u64,
    /// The prefix of the idempotency keys of operations.
    run: u64,
    /// The next idempotency key of a value. It starts at random.
    next_key: Arc<AtomicU64>,
    has_validator: bool,
    allows_loss: bool,
}

impl Writer {
    /// Returns a writer for the items of `source`. `run` must be the same if an import is resumed.
    pub fn new(client: &Client, source: &Source, run: u64) -> Self {
        let native_target = match &source.target {
            Target::DynamoDb(_) => None,
            Target::Native(target) => Some(target),
        };
        Writer {
            client: client.clone(),
            table: source.table.clone(),
            records: native_target.map(|target| target.records),
            max_value_bytes: native_target.map_or(u64::MAX, |target| target.max_value_bytes),
            run,
            next_key: Arc::new(SeededRng::from_system().next_u64().into()),
            has_validator: source.rules.validator.is_some(),
            allows_loss: source.allows_loss,
        }
    }

    /// Writes a round's batches concurrently. Adds their warnings to `warnings`, even if one fails.
    pub async fn write_round(
        &self,
        mut round: Vec<NumberedItem>,
        warnings: &mut WriteWarnings,
    ) -> Result<Outcome, CliError> {
        if self.records.is_some() {
            // The items of one partition share its Raft messages if they are in the same batch.
            round.sort_by_cached_key(|numbered| {
                RingPosition::from_key(&self.table, &numbered.item.key[0])
            });
        }
        let (mut tasks, mut round) = (JoinSet::new(), round.into_iter().peekable());
        let batch_size =
            if self.records.is_some() { NATIVE_BATCH_SIZE } else { DYNAMODB_BATCH_SIZE };
        while round.peek().is_some() {
            let (writer, items) = (self.clone(), Vec::from_iter(round.by_ref().take(batch_size)));
            tasks.spawn(async move {
                match writer.records {
                    Some(records) => writer.write_native(records, &items).await,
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
            match retry_with_backoff(|| call_dynamodb(&self.client, "PutItem", &body)).await {
                Ok(_) => outcome.written += 1,
                Err(error) => outcome.reject(numbered, error)?,
            }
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

    /// Writes the items of a native table that have not expired.
    async fn write_native(
        &self,
        records: RecordKind,
        items: &[NumberedItem],
    ) -> Result<Outcome, CliError> {
        let items = Vec::from_iter(items.iter().filter(|numbered| !numbered.item.is_expired()));
        let (mut outcome, mut plans) = (Outcome::default(), Vec::new());
        let RecordKind::Values(item_type) = records else {
            plans.extend(items.iter().map(|item| self.plan_operation(item)));
            self.execute(&plans, &mut outcome).await?;
            return Ok(Outcome {
                written: (items.len() - outcome.rejected.len()) as u64,
                ..outcome
            });
        };
        if let ItemType::EventualValue | ItemType::StrictText | ItemType::StrictList = item_type {
            for (item, current) in self.read(item_type, &items, &mut outcome).await? {
                plans.push(self.plan_replacement(item_type, item, Some(&current))?);
            }
        } else {
            for item in &items {
                plans.push(self.plan_replacement(item_type, item, None)?);
            }
        }
        self.execute(&plans, &mut outcome).await?;
        if item_type == ItemType::Yjs {
            self.recreate_merged_documents(&items, &mut outcome).await?;
        }
        Ok(Outcome { written: (items.len() - outcome.rejected.len()) as u64, ..outcome })
    }

    /// Deletes and writes again the Yjs documents that have more than their record. The module has
    /// accepted that record by now, so an invalid one deletes nothing.
    async fn recreate_merged_documents(
        &self,
        items: &[&NumberedItem],
        outcome: &mut Outcome,
    ) -> Result<(), CliError> {
        let mut plans = Vec::new();
        for (item, current) in self.read(ItemType::Yjs, items, outcome).await? {
            if current.values().any(|value| value.bytes != item.value()) {
                let keys = ["partition_key", "sort_key"].iter().zip(&item.item.key);
                let keys =
                    keys.map(|(name, key)| format!(r#""{name}_base64":"{}""#, encode_base64(key)));
                let mut plan = self.plan_replacement(ItemType::Yjs, item, None)?;
                let delete =
                    self.request("delete", &Vec::from_iter(keys).join(","), &self.new_key());
                plan.requests.insert(0, delete);
                plans.push(plan);
            }
        }
        self.execute(&plans, outcome).await
    }

    /// Returns a new idempotency key.
    fn new_key(&self) -> String {
        format!("{:x}", self.next_key.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the JSON of a batch request with these members.
    fn request(&self, verb: &str, members: &str, idempotency_key: &str) -> String {
        let table = json!(self.table);
        format!(
            r#"{{"{verb}":{{"table":{table},{members},"idempotency_key":"{idempotency_key}"}}}}"#
        )
    }

    fn plan_operation<'i>(&self, item: &'i NumberedItem) -> Plan<'i> {
        let key =
            format!("{:x}-{}", self.run.wrapping_add(u64::from(item.rejections)), item.number);
        Plan { item, requests: vec![self.request("operation", &item.item.json, &key)] }
    }

    /// Plans the replacement of an item, which reads as `current` if its type needs to know that.
    fn plan_replacement<'i>(
        &self,
        item_type: ItemType,
        item: &'i NumberedItem,
        current: Option<&Item>,
    ) -> Result<Plan<'i>, CliError> {
        let members = &item.item.json;
        let (verb, mut writes) = match item_type {
            ItemType::EventualValue | ItemType::StrictValue => ("put", vec![members.clone()]),
            ItemType::Yjs => {
                let update = encode_base64(item.value());
                ("operation", vec![format!(r#"{members},"body_base64":"{update}""#)])
            }
            _ => {
                let current_value = current.and_then(|item| Some(&*item.values().next()?.bytes));
                let arrays =
                    item_type.operations(item.value(), current_value, self.max_value_bytes);
                let arrays = arrays
                    .map_err(|reason| usage_error(format_args!("{}: {reason}", item.position)))?;
                (
                    "operation",
                    arrays.iter().map(|array| format!(r#"{members},"body":{array}"#)).collect(),
                )
            }
        };
        if let Some(context) = current.map(Item::context).filter(|context| !context.is_empty()) {
            writes[0] += &format!(r#","context":{}"#, json!(context.as_str()));
        }
        let requests = writes.iter().map(|members| self.request(verb, members, &self.new_key()));
        Ok(Plan { item, requests: requests.collect() })
    }

    /// Reads the items that the table has not rejected. An item that cannot be read is rejected.
    async fn read<'i>(
        &self,
        item_type: ItemType,
        items: &[&'i NumberedItem],
        outcome: &mut Outcome,
    ) -> Result<Vec<(&'i NumberedItem, Item)>, CliError> {
        let mut items = items.to_vec();
        items.retain(|item| !outcome.has_rejected(item));
        let gets = Vec::from_iter(items.iter().map(|numbered| {
            let key = match &*numbered.item.key {
                [partition_key, sort_key] => Key::sorted(partition_key, sort_key),
                parts => Key::from(&*parts.concat()),
            };
            let get = BatchRequest::get(&self.table, key);
            // A fallback node may lack the item, which would then stay as a sibling.
            if item_type == ItemType::EventualValue {
                get.parameter("quorum", "strict")
            } else {
                get
            }
        }));
        let results = retry_with_backoff(|| async {
            let results = self.client.batch(&gets).await.map_err(|error| match error {
                ClientError::Refused(problem) => problem_error(&problem),
                error => error.into(),
            })?;
            fail_if_unavailable(results.into_iter().map(|result| match result {
                BatchResult::Item(item) => Ok(item),
                BatchResult::Failed(problem) => Err(problem_error(&problem)),
                BatchResult::Written(_) => unreachable!("the batch has only gets"),
            }))
        });
        let mut found = Vec::new();
        for (item, result) in items.into_iter().zip(results.await?) {
            match result {
                Ok(current) => found.push((item, current)),
                Err(error) => outcome.reject(item, error)?,
            }
        }
        Ok(found)
    }

    /// Sends the first requests of all plans in one batch, then the second ones, and so on. A
    /// rejection ends its plan.
    async fn execute(&self, plans: &[Plan<'_>], outcome: &mut Outcome) -> Result<(), CliError> {
        for step in 0..plans.iter().map(|plan| plan.requests.len()).max().unwrap_or(0) {
            let active = plans.iter().filter(|plan| !outcome.has_rejected(plan.item));
            let requests = Vec::from_iter(
                active.filter_map(|plan| Some((plan.item, &**plan.requests.get(step)?))),
            );
            outcome.add(retry_with_backoff(|| self.send_native(&requests)).await?);
        }
        Ok(())
    }

    /// Sends a native batch without its expired items, and returns its rejections and warnings.
    /// Idempotency keys deduplicate retries.
    async fn send_native(&self, requests: &[(&NumberedItem, &str)]) -> Result<Outcome, CliError> {
        #[derive(Deserialize)]
        struct Batch {
            answers: Vec<Box<RawValue>>,
        }
        #[derive(Deserialize)]
        struct Answer {
            code: Option<String>,
            warning: Option<String>,
        }
        let (items, requests): (Vec<&NumberedItem>, Vec<&str>) =
            requests.iter().copied().filter(|(numbered, _)| !numbered.item.is_expired()).unzip();
        let mut outcome = Outcome::default();
        if items.is_empty() {
            return Ok(outcome);
        }
        let request =
            Request::post("/v1/batch", format!("{{\"requests\":[{}]}}", requests.join(",")));
        let mut reply = self.client.send(request.content_type("application/json")?).await?;
        if reply.status.is_client_error() && items.iter().any(|numbered| numbered.item.is_expired())
        {
            return Err(retryable_error("unprocessed", "an item expired in transit".to_owned()));
        }
        if reply.problem().code != "batch_incomplete" {
            reply = expect_success(reply)?;
        }
        let Batch { answers } = reply.json()?;
        if answers.len() != items.len() {
            return Err(CliError::from_reply(&reply));
        }
        for (numbered, answer) in items.into_iter().zip(answers) {
            match serde_json::from_str(answer.get())
                .map_err(|source| ClientError::NotJson { source })?
            {
                Answer { code: Some(_), .. } => {
                    let problem = serde_json::from_str(answer.get()).unwrap_or_default();
                    outcome.reject(numbered, CliError::from_problem(&problem))?;
                }
                Answer { warning: Some(text), .. } if self.is_loss(&text) => {
                    outcome.reject(numbered, kept_field_error(&text))?;
                }
                Answer { warning, .. } => {
                    outcome.warnings.extend(warning.map(|text| WriteWarning {
                        number: numbered.number,
                        position: numbered.position.clone(),
                        text,
                    }))
                }
            }
        }
        Ok(outcome)
    }

    /// Returns whether a node's warning must stop the import, because an item differs from its record.
    fn is_loss(&self, warning: &str) -> bool {
        warning_code(warning) == NOT_CHANGED
            && self.records != Some(RecordKind::Operations)
            && !self.allows_loss
    }
}

fn problem_error(problem: &kinfold_client::Problem) -> CliError {
    CliError::from_problem(
        &json!({"status": problem.status, "code": problem.code, "detail": problem.detail}),
    )
}

/// Returns the first temporary error, or else all results.
fn fail_if_unavailable<T>(
    results: impl Iterator<Item = Result<T, CliError>>,
) -> Result<Vec<Result<T, CliError>>, CliError> {
    let results = results.map(|result| match result {
        Err(error) if error.exit_code() == EXIT_UNAVAILABLE => Err(error),
        result => Ok(result),
    });
    results.collect()
}

fn kept_field_error(warning: &str) -> CliError {
    CliError::Rejected {
        status: StatusCode::CONFLICT,
        code: NOT_CHANGED.to_owned(),
        detail: warning.split_once(": ").map_or(warning, |(_, detail)| detail).to_owned(),
        hint: format!("; delete the item first, proceed with --allow-loss, or {BACKUP_ADVICE}"),
    }
}
