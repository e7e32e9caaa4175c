//! Transactions: several items of strict tables, read and written at one moment.
//!
//! A transaction reads what it needs, and keeps what it wants to write. Then all of it is sent at
//! once, with what was read as the condition: if another client changed that in between, nothing is
//! done.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::sleep;

use crate::again::random;
use crate::{Ask, Call, Client, ClientError, Found, Item, Key, Problem, Reply, Request};

/// How often the function of a transaction runs at most.
const MAX_RUNS: u32 = 5;
/// How long it waits at most before it runs again, so that those that met come apart.
const PAUSE: Duration = Duration::from_millis(100);
/// The status of what was not done because of others.
const NOT_DONE: u16 = 424;

/// What the function of [`Client::transact`] gets.
pub struct Transaction {
    client: Client,
    read: Vec<(String, Key, Item)>,
    writes: Vec<Ask>,
}

impl Transaction {
    /// Reads an item.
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

    /// Writes a value of this media type when the transaction is done.
    pub fn put(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        value: impl Into<Bytes>,
        media_type: &str,
    ) {
        self.writes.push(Ask::put(table, key, value, media_type));
    }

    /// The same if there is no such item. Otherwise the transaction fails with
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

    /// Deletes an item when the transaction is done.
    pub fn delete(&mut self, table: impl Into<String>, key: impl Into<Key>) {
        self.writes.push(Ask::delete(table, key));
    }

    /// Applies an operation, which is JSON, to an item of a data type when the transaction is done.
    /// If the item's state forbids it, the transaction fails with
    /// [`OperationRefused`](crate::ErrorKind::OperationRefused).
    pub fn operate(
        &mut self,
        table: impl Into<String>,
        key: impl Into<Key>,
        operation: impl Into<String>,
    ) -> Result<(), ClientError> {
        self.writes.push(Ask::operate(table, key, operation)?);
        Ok(())
    }

    /// What was read before: it is still the same, or the transaction is not done.
    fn seen(&self, table: &str, key: &Key) -> Option<&Item> {
        let mut read = self.read.iter();
        let (_, _, item) = read.find(|(of, its, _)| of == table && its == key)?;
        Some(item)
    }

    /// All parts, with what must still be so.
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

    /// Does all of it.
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

    /// Why the transaction was refused.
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
            // Something was busy, or not to be reached.
            None => Refused { error: ClientError::Refused(reply.problem()), may_pass: true },
            Some((problem, part)) => Refused {
                may_pass: problem.code == "precondition_failed"
                    && self.seen(&part.fields.table, &part.key).is_some(),
                error: ClientError::Refused(problem),
            },
        }
    }
}

/// Why a transaction was not done.
struct Refused {
    error: ClientError,
    /// Whether it may be done if its function runs again.
    may_pass: bool,
}

impl Refused {
    fn for_good(error: ClientError) -> Self {
        Refused { error, may_pass: false }
    }
}

/// The reply if something stood in the way; none if all is done.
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
    /// Has `work` read and write several items of strict tables, and does all of it at one moment, or
    /// nothing. Returns what `work` returns.
    ///
    /// If other clients change what it has read before the end, `work` runs again, up to five times: it
    /// should do nothing else. What it read is the same at the moment at which its writes are done.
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
