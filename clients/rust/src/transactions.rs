//! Atomic multi-item transactions on strict tables, with optimistic concurrency control.
//!
//! A transaction records its reads and buffers its writes. The commit sends the writes in one
//! request, with the read set as preconditions. If another client has changed an item in the read
//! set, nothing is applied.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use crate::batch::parse_responses;
use crate::retry::random;
use crate::{
    BatchRequest, BatchResult, Call, Client, ClientError, Found, Item, Key, Problem, Reply, Request,
};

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
    writes: Vec<(BatchRequest, PendingResult)>,
}

/// The result of a write in a transaction, which is available after the commit.
#[derive(Clone, Debug, Default)]
pub struct PendingResult(Arc<OnceLock<BatchResult>>);

impl PendingResult {
    /// Returns the result, or `None` if this run of the transaction has not committed.
    pub fn result(&self) -> Option<&BatchResult> {
        self.0.get()
    }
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

    /// Buffers a write of a value with the given media type until the commit. An item that the
    /// transaction has read keeps its TTL.
    pub fn put(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        value: impl Into<Bytes>,
        media_type: &str,
    ) {
        self.write(BatchRequest::put(table, key, value, media_type));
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
        self.write(BatchRequest::put(table, key, value, media_type).if_absent());
    }

    /// Buffers a delete until the commit.
    pub fn delete(&mut self, table: impl Into<String>, key: impl Into<Key>) {
        self.write(BatchRequest::delete(table, key));
    }

    /// Buffers a JSON operation on an item with a data type. If the data type rejects it, the
    /// transaction fails with [`OperationRefused`](crate::ErrorKind::OperationRefused).
    pub fn operate(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        operation: impl Into<String>,
    ) -> Result<(), ClientError> {
        self.write(BatchRequest::operate(table, key, operation)?);
        Ok(())
    }

    /// Buffers a put, delete, operation or check, with its conditions and TTL. Return the
    /// [`PendingResult`] from the closure to read the result after the commit.
    pub fn write(&mut self, request: BatchRequest) -> PendingResult {
        let result = PendingResult::default();
        self.writes.push((request, result.clone()));
        result
    }

    /// Returns the item from the transaction's read set, or `None` if the transaction has not read
    /// the item.
    fn cached_read(&self, table: &str, key: &Key) -> Option<&Item> {
        let mut read_set = self.read_set.iter();
        let (_, _, item) =
            read_set.find(|(read_table, read_key, _)| read_table == table && read_key == key)?;
        Some(item)
    }

    /// Builds the entries of the commit request: `writes`, plus a precondition for every item read.
    fn commit_entries(&self, writes: &[(BatchRequest, PendingResult)]) -> Vec<BatchRequest> {
        let is_written = |(table, key, _): &&(String, Key, Item)| {
            writes.iter().any(|(request, _)| request.fields.table == *table && request.key == *key)
        };
        let checks = self.read_set.iter().filter(|entry| !is_written(entry));
        let checks = checks.map(|(table, key, _)| BatchRequest::check(table, key.clone()));
        let entries = writes.iter().map(|(request, _)| request.clone()).chain(checks);
        let with_precondition =
            |entry: BatchRequest| match self.cached_read(&entry.fields.table, &entry.key) {
                Some(item) if item.found == Found::Absent => entry.if_absent(),
                Some(item) if entry.verb == "put" && entry.fields.expires.is_none() => {
                    entry.if_match(item.etag()).expires("keep")
                }
                Some(item) => entry.if_match(item.etag()),
                None => entry,
            };
        entries.map(with_precondition).collect()
    }

    /// Returns the error for a write whose condition is false for the item that was read, if any.
    fn unmet_condition(&self) -> Option<Problem> {
        self.writes.iter().find_map(|(BatchRequest { fields, key, .. }, _)| {
            let item = self.cached_read(&fields.table, key)?;
            let is_met = match item.found {
                Found::Absent => fields.if_match.is_none(),
                _ => {
                    fields.if_none_match.is_none()
                        && fields
                            .if_match
                            .as_deref()
                            .is_none_or(|etag| etag == "*" || etag.contains(item.etag()))
                }
            };
            let detail = "an item that the transaction read does not meet its write's condition";
            (!is_met)
                .then(|| Problem::precondition_failed(detail.to_owned(), item.context().clone()))
        })
    }

    /// Validates the read set and applies the buffered writes atomically.
    async fn commit(&self) -> Result<(), CommitFailure> {
        // An unmet condition is final only if the reads are still current, so validate them alone.
        let unmet_condition = self.unmet_condition();
        let writes = if unmet_condition.is_some() { &[][..] } else { &self.writes[..] };
        let was_read =
            |entry: &BatchRequest| self.cached_read(&entry.fields.table, &entry.key).is_some();
        let results = self.client.commit(&self.commit_entries(writes), None, was_read).await?;
        if let Some(problem) = unmet_condition {
            return Err(CommitFailure::permanent(ClientError::Refused(problem)));
        }
        for ((_, pending), result) in writes.iter().zip(results) {
            pending.0.get_or_init(|| result);
        }
        Ok(())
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

/// Returns the response if it has per-request results: the transaction committed or was aborted.
fn parse_commit_reply(reply: Reply) -> Result<Reply, ClientError> {
    if reply.status.is_success() || reply.problem().code == "transaction_refused" {
        Ok(reply)
    } else {
        Err(ClientError::Refused(reply.problem()))
    }
}

/// Builds the HTTP request for a transaction.
fn commit_request(entries: &[BatchRequest]) -> Result<Request, ClientError> {
    if entries.iter().any(|entry| entry.is_no_op) {
        let detail = "a delete in a transaction has an empty context; pass the context of a read";
        return Err(ClientError::Refused(Problem::bad_request(detail)));
    }
    let texts = entries.iter().cloned().map(|mut entry| {
        // A transaction has one idempotency key for all its entries.
        entry.fields.idempotency_key = None;
        entry.to_json()
    });
    let body = format!("{{\"requests\":[{}]}}", texts.collect::<Vec<_>>().join(","));
    Request::post("/v1/transaction", body).content_type("application/json")
}

impl Client {
    /// Executes up to 100 requests on strict tables as one transaction, and returns their results
    /// in order. Either all requests are gets, which read a consistent snapshot, or none is.
    ///
    /// If a request is rejected, nothing is applied and the call fails with that request's error.
    /// `idempotency_key` defaults to a random key, and replaces the keys of the requests.
    pub async fn atomic_batch(
        &self,
        requests: &[BatchRequest],
        idempotency_key: Option<&str>,
    ) -> Result<Vec<BatchResult>, ClientError> {
        self.commit(requests, idempotency_key, |_| false).await.map_err(|failure| failure.error)
    }

    /// Sends a transaction. `was_read` identifies the entries whose preconditions validate a read.
    async fn commit(
        &self,
        entries: &[BatchRequest],
        idempotency_key: Option<&str>,
        was_read: impl Fn(&BatchRequest) -> bool,
    ) -> Result<Vec<BatchResult>, CommitFailure> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let request = commit_request(entries).map_err(CommitFailure::permanent)?;
        let mut call = Call::new(self, request, parse_commit_reply);
        if let Some(key) = idempotency_key {
            call = call.idempotency_key(key);
        }
        let reply = call.await.map_err(CommitFailure::permanent)?;
        let results = parse_responses(&reply, entries.iter()).map_err(CommitFailure::permanent)?;
        if reply.status.is_success() {
            return Ok(results);
        }
        let rejections =
            results.into_iter().zip(entries).filter_map(|(result, entry)| match result {
                BatchResult::Failed(problem)
                    if ![FAILED_DEPENDENCY, 404, 503].contains(&problem.status) =>
                {
                    Some((problem.code == "precondition_failed" && was_read(entry), problem))
                }
                _ => None,
            });
        // A stale read takes precedence, because it may have caused the other rejections. Without
        // any rejection, an item was locked or unavailable.
        let cause = rejections.min_by_key(|(is_stale_read, _)| !is_stale_read);
        let (is_retryable, problem) = cause.unwrap_or_else(|| (true, reply.problem()));
        Err(CommitFailure { error: ClientError::Refused(problem), is_retryable })
    }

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
