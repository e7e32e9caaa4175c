//! Atomic multi-item transactions on strict tables, with optimistic concurrency control.
//!
//! A transaction records its reads and buffers its writes. The commit sends the writes in one
//! request, with the read set as preconditions. If another client has changed an item in the read
//! set, nothing is applied.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::sleep;

use crate::retry::random;
use crate::{Ask, Call, Client, ClientError, Found, Item, Key, Problem, Reply, Request};

/// Maximum number of times that a transaction's closure runs.
const MAX_TRANSACTION_ATTEMPTS: u32 = 5;
/// Base of the randomized backoff after a conflict. Multiplied by the attempt number.
const CONFLICT_BACKOFF: Duration = Duration::from_millis(100);
/// Status of an entry that was not applied because another entry of the transaction failed.
const FAILED_DEPENDENCY: u16 = 424;

/// A transaction in progress, passed to the closure of [`Client::transact`].
pub struct Transaction {
    client: Client,
    read_set: Vec<(String, Key, Item)>,
    writes: Vec<Ask>,
}

impl Transaction {
    /// Reads an item and adds it to the read set. Does not see the transaction's own buffered
    /// writes.
    pub async fn get(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
    ) -> Result<Item, ClientError> {
        let (table, key) = (table.into(), key.into());
        if let Some(item) = self.cached_read(&table, &key) {
            return Ok(item.clone());
        }
        let item = self.client.table(&table).get(key.clone()).await?;
        self.read_set.push((table, key, item.clone()));
        Ok(item)
    }

    /// Buffers a write of a value with the given media type until the commit.
    pub fn put(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        value: impl Into<Bytes>,
        media_type: &str,
    ) {
        self.writes.push(Ask::put(table, key, value, media_type));
    }

    /// Buffers a write of a new item. If the item exists, the transaction fails with
    /// [`PreconditionFailed`](crate::ErrorKind::PreconditionFailed).
    pub fn insert(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        value: impl Into<Bytes>,
        media_type: &str,
    ) {
        let mut request = Ask::put(table, key, value, media_type);
        request.fields.if_none_match = Some("*");
        self.writes.push(request);
    }

    /// Buffers a delete until the commit.
    pub fn delete(&mut self, table: impl Into<String>, key: impl Into<Key>) {
        self.writes.push(Ask::delete(table, key));
    }

    /// Buffers a JSON operation on an item with a data type. If the data type rejects it, the
    /// transaction fails with [`OperationRefused`](crate::ErrorKind::OperationRefused).
    pub fn operate(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        operation: impl Into<String>,
    ) -> Result<(), ClientError> {
        self.writes.push(Ask::operate(table, key, operation)?);
        Ok(())
    }

    /// Returns the item from the transaction's read set, or `None` if the transaction has not read
    /// the item.
    fn cached_read(&self, table: &str, key: &Key) -> Option<&Item> {
        let mut read_set = self.read_set.iter();
        let (_, _, item) =
            read_set.find(|(read_table, read_key, _)| read_table == table && read_key == key)?;
        Some(item)
    }

    /// Builds the entries of the commit request: the writes, plus a precondition for every item
    /// read.
    fn commit_entries(&self) -> Vec<Ask> {
        let is_written = |(table, key, _): &&(String, Key, Item)| {
            let mut writes = self.writes.iter();
            writes.any(|request| request.fields.table == *table && request.key == *key)
        };
        let checks = self.read_set.iter().filter(|entry| !is_written(entry));
        let checks = checks.map(|(table, key, _)| Ask::new("check", table, key.clone()));
        let mut entries: Vec<Ask> = self.writes.iter().cloned().chain(checks).collect();
        for entry in &mut entries {
            entry.fields.idempotency_key = None;
            match self.cached_read(&entry.fields.table, &entry.key) {
                Some(item) if item.found == Found::Absent => entry.fields.if_none_match = Some("*"),
                Some(item) => entry.fields.if_match = Some(item.etag().to_owned()),
                None => {}
            }
        }
        entries
    }

    /// Validates the read set and applies the buffered writes atomically.
    async fn commit(&self) -> Result<(), CommitFailure> {
        let entries = self.commit_entries();
        if entries.is_empty() {
            return Ok(());
        }
        let texts: Vec<String> = entries.iter().map(Ask::to_json).collect();
        let body = format!("{{\"requests\":[{}]}}", texts.join(","));
        let request = Request::post("/v1/transaction", body).content_type("application/json");
        let request = request.map_err(CommitFailure::permanent)?;
        let reply = Call::new(&self.client, request, parse_commit_reply).await;
        let Some(reply) = reply.map_err(CommitFailure::permanent)? else {
            return Ok(());
        };
        Err(self.abort_reason(&reply, &entries))
    }

    /// Finds the entry that aborted the transaction and decides whether to retry.
    fn abort_reason(&self, reply: &Reply, entries: &[Ask]) -> CommitFailure {
        #[derive(Deserialize)]
        struct TransactionResponse {
            answers: Vec<Problem>,
        }
        let parsed: TransactionResponse = match reply.json() {
            Ok(parsed) => parsed,
            Err(error) => return CommitFailure::permanent(error),
        };
        let mut results = parsed.answers.into_iter().zip(entries);
        let is_rejection = |(response, _): &(Problem, &Ask)| {
            response.status >= 400 && ![FAILED_DEPENDENCY, 404, 503].contains(&response.status)
        };
        match results.find(is_rejection) {
            // Retry if no entry of the transaction was rejected: the abort was then caused by a
            // locked or unavailable item.
            None => {
                CommitFailure { error: ClientError::Refused(reply.problem()), is_retryable: true }
            }
            Some((problem, entry)) => CommitFailure {
                is_retryable: problem.code == "precondition_failed"
                    && self.cached_read(&entry.fields.table, &entry.key).is_some(),
                error: ClientError::Refused(problem),
            },
        }
    }
}

/// Reason why a transaction did not commit.
struct CommitFailure {
    error: ClientError,
    /// Whether running the transaction again may succeed.
    is_retryable: bool,
}

impl CommitFailure {
    fn permanent(error: ClientError) -> Self {
        CommitFailure { error, is_retryable: false }
    }
}

/// Returns `None` if the transaction committed, or the response if it was aborted.
fn parse_commit_reply(reply: Reply) -> Result<Option<Reply>, ClientError> {
    if reply.status.is_success() {
        return Ok(None);
    }
    let problem = reply.problem();
    match &*problem.code {
        "transaction_refused" => Ok(Some(reply)),
        _ => Err(ClientError::Refused(problem)),
    }
}

impl Client {
    /// Runs `work` as an atomic transaction over items of strict tables and returns its result.
    ///
    /// The transaction commits only if every item that it read is unchanged. On a conflict, `work`
    /// runs again, up to five times in total, so it should have no other side effects.
    pub async fn transact<T>(
        &self,
        mut work: impl AsyncFnMut(&mut Transaction) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        for attempt in 1.. {
            let mut transaction =
                Transaction { client: self.clone(), read_set: Vec::new(), writes: Vec::new() };
            let result = work(&mut transaction).await?;
            match transaction.commit().await {
                Ok(()) => return Ok(result),
                Err(failure) if failure.is_retryable && attempt < MAX_TRANSACTION_ATTEMPTS => {}
                Err(failure) => return Err(failure.error),
            }
            sleep(CONFLICT_BACKOFF.mul_f64(random() * f64::from(attempt))).await;
        }
        unreachable!("the last attempt always returns")
    }
}
