//! Atomic multi-item transactions on strict tables, with optimistic concurrency control.
//!
//! A transaction records its reads and buffers its writes. The commit sends the writes in one
//! request, with the read set as preconditions. If another client has changed an item in the read
//! set, nothing is applied.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::sleep;

use crate::again::random;
use crate::{Ask, Call, Client, ClientError, Found, Item, Key, Problem, Reply, Request};

/// Maximum number of times that a transaction's closure runs.
const MAX_RUNS: u32 = 5;
/// Base of the randomized backoff after a conflict. Multiplied by the attempt number.
const PAUSE: Duration = Duration::from_millis(100);
/// Status of an entry that was not applied because another entry of the transaction failed.
const NOT_DONE: u16 = 424;

/// A transaction in progress, passed to the closure of [`Client::transact`].
pub struct Transaction {
    client: Client,
    read: Vec<(String, Key, Item)>,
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
        if let Some(item) = self.seen(&table, &key) {
            return Ok(item.clone());
        }
        let item = self.client.table(&table).get(key.clone()).await?;
        self.read.push((table, key, item.clone()));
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
        let mut ask = Ask::put(table, key, value, media_type);
        ask.fields.if_none_match = Some("*");
        self.writes.push(ask);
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

    /// Returns the item from the read set, if it has been read. The commit verifies that it is
    /// unchanged.
    fn seen(&self, table: &str, key: &Key) -> Option<&Item> {
        let mut read = self.read.iter();
        let (_, _, item) = read.find(|(of, its, _)| of == table && its == key)?;
        Some(item)
    }

    /// Builds the entries of the commit request: the writes, plus a precondition for every item
    /// read.
    fn parts(&self) -> Vec<Ask> {
        let is_written = |(table, key, _): &&(String, Key, Item)| {
            let mut writes = self.writes.iter();
            writes.any(|ask| ask.fields.table == *table && ask.key == *key)
        };
        let checks = self.read.iter().filter(|one| !is_written(one));
        let checks = checks.map(|(table, key, _)| Ask::new("check", table, key.clone()));
        let mut parts: Vec<Ask> = self.writes.iter().cloned().chain(checks).collect();
        for part in &mut parts {
            part.fields.idempotency_key = None;
            match self.seen(&part.fields.table, &part.key) {
                Some(item) if item.found == Found::Absent => part.fields.if_none_match = Some("*"),
                Some(item) => part.fields.if_match = Some(item.etag().to_owned()),
                None => {}
            }
        }
        parts
    }

    /// Validates the read set and applies the buffered writes atomically.
    async fn commit(&self) -> Result<(), Refused> {
        let parts = self.parts();
        if parts.is_empty() {
            return Ok(());
        }
        let texts: Vec<String> = parts.iter().map(Ask::text).collect();
        let body = format!("{{\"requests\":[{}]}}", texts.join(","));
        let request = Request::post("/v1/transaction", body).content_type("application/json");
        let request = request.map_err(Refused::for_good)?;
        let reply = Call::new(&self.client, request, refusal).await;
        let Some(reply) = reply.map_err(Refused::for_good)? else {
            return Ok(());
        };
        Err(self.in_the_way(&reply, &parts))
    }

    /// Finds the entry that aborted the transaction and decides whether to retry.
    fn in_the_way(&self, reply: &Reply, parts: &[Ask]) -> Refused {
        #[derive(Deserialize)]
        struct Answers {
            answers: Vec<Problem>,
        }
        let told: Answers = match reply.json() {
            Ok(told) => told,
            Err(error) => return Refused::for_good(error),
        };
        let mut answers = told.answers.into_iter().zip(parts);
        let is_refusal = |(answer, _): &(Problem, &Ask)| {
            answer.status >= 400 && ![NOT_DONE, 404, 503].contains(&answer.status)
        };
        match answers.find(is_refusal) {
            // No entry was rejected, so an item was locked or unavailable.
            None => Refused { error: ClientError::Refused(reply.problem()), may_pass: true },
            Some((problem, part)) => Refused {
                may_pass: problem.code == "precondition_failed"
                    && self.seen(&part.fields.table, &part.key).is_some(),
                error: ClientError::Refused(problem),
            },
        }
    }
}

/// Reason why a transaction did not commit.
struct Refused {
    error: ClientError,
    /// Whether running the transaction again may succeed.
    may_pass: bool,
}

impl Refused {
    fn for_good(error: ClientError) -> Self {
        Refused { error, may_pass: false }
    }
}

/// Returns `None` if the transaction committed, or the response if it was aborted.
fn refusal(reply: Reply) -> Result<Option<Reply>, ClientError> {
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
        for runs in 1.. {
            let mut transaction =
                Transaction { client: self.clone(), read: Vec::new(), writes: Vec::new() };
            let result = work(&mut transaction).await?;
            match transaction.commit().await {
                Ok(()) => return Ok(result),
                Err(refused) if refused.may_pass && runs < MAX_RUNS => {}
                Err(refused) => return Err(refused.error),
            }
            sleep(PAUSE.mul_f64(random() * f64::from(runs))).await;
        }
        unreachable!("the last run returns")
    }
}
