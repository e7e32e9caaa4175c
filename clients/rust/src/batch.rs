//! Batch requests, which read or write many items in one call.
//!
//! Guarantees: every request gets one result, in request order. Transient failures are retried (see
//! [`MAX_TRIES`]), and a permanent failure is returned as that request's result. Each write has an
//! idempotency key, so retries are deduplicated.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::sleep;

use crate::call::fresh_key;
use crate::headers::is_json;
use crate::in_json::InJson;
use crate::{Client, ClientError, Context, Item, Key, MAX_TRIES, Problem, Reply, Request};

/// A batch entry that has no final result yet: its index, the request and its JSON encoding.
type Open<'a> = (usize, &'a Ask, String);

/// Delay before failed batch entries are retried. Matches the `Retry-After` that nodes send.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of requests that a node accepts in one batch.
const MAX_REQUESTS: usize = 1_000;
/// Approximate maximum size of a batch, well below the 16 MiB that nodes accept.
const MAX_BYTES: usize = 8 << 20;

/// One request in a batch or transaction.
#[derive(Clone, Debug)]
pub struct Ask {
    pub(crate) verb: &'static str,
    pub(crate) fields: Fields,
    /// The unencoded key, kept with the body in case the request has to be sent individually.
    pub(crate) key: Key,
    body: Bytes,
    /// Set for a delete with an empty causal context, which has no effect and is not sent.
    is_idle: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Fields {
    pub(crate) table: String,
    partition_key_base64: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) idempotency_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// Transaction precondition: the ETag that the item must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) if_match: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) if_none_match: Option<&'static str>,
}

/// The result of one request in a batch.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The item that a get read, or the item after an operation.
    Item(Item),
    /// A put or delete succeeded. Pass the causal context to the next write of the item.
    Written(Context),
    Failed(Problem),
}

impl Ask {
    pub(crate) fn new(verb: &'static str, table: impl Into<String>, key: impl Into<Key>) -> Self {
        let key = key.into();
        Ask {
            verb,
            fields: Fields {
                table: table.into(),
                partition_key_base64: STANDARD.encode(&key.partition),
                sort_key_base64: key.sort.as_ref().map(|sort| STANDARD.encode(sort)),
                idempotency_key: (verb != "get").then(fresh_key),
                ..Fields::default()
            },
            key,
            body: Bytes::new(),
            is_idle: false,
        }
    }

    /// Reads an item.
    pub fn get(table: impl Into<String>, key: impl Into<Key>) -> Self {
        Self::new("get", table, key)
    }

    /// Writes a value with the given media type.
    pub fn put(
        table: impl Into<String>,
        key: impl Into<Key>,
        value: impl Into<Bytes>,
        media_type: &str,
    ) -> Self {
        let mut ask = Self::new("put", table, key);
        let value = value.into();
        let text = std::str::from_utf8(&value).ok();
        let shown = text.and_then(|text| match is_json(media_type) {
            // Embed JSON verbatim, unless it has surrounding whitespace, which would be lost.
            true => RawValue::from_string(text.to_owned())
                .ok()
                .filter(|json| json.get().len() == text.len()),
            false => to_raw_value(text).ok(),
        });
        ask.fields.value_base64 = shown.is_none().then(|| STANDARD.encode(&value));
        ask.fields.value = shown;
        ask.fields.content_type = Some(media_type.to_owned());
        ask.body = value;
        ask
    }

    /// Deletes an item.
    pub fn delete(table: impl Into<String>, key: impl Into<Key>) -> Self {
        Self::new("delete", table, key)
    }

    /// Applies a JSON operation to an item in a table with a data type.
    pub fn operate(
        table: impl Into<String>,
        key: impl Into<Key>,
        operation: impl Into<String>,
    ) -> Result<Self, ClientError> {
        let mut ask = Self::new("operation", table, key);
        let operation = operation.into();
        ask.body = operation.clone().into();
        let body = RawValue::from_string(operation);
        ask.fields.body = Some(body.map_err(|source| ClientError::NotJson { source })?);
        Ok(ask)
    }

    /// Sets the causal context. The write replaces exactly the versions that it covers.
    pub fn context(mut self, seen: &Context) -> Self {
        self.fields.context = (!seen.is_empty()).then(|| seen.as_str().to_owned());
        // A delete without a context would remove versions that the caller has not seen, so skip
        // it.
        self.is_idle = self.verb == "delete" && seen.is_empty();
        self
    }

    /// Sets the write's idempotency key. The default is a random key.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.fields.idempotency_key = Some(key.into());
        self
    }

    /// Sets the item's TTL or expiry time. See [`Call::expires`](crate::Call::expires).
    pub fn expires(mut self, end: impl Into<String>) -> Self {
        self.fields.expires = Some(end.into());
        self
    }

    pub(crate) fn text(&self) -> String {
        let fields = serde_json::to_string(&self.fields).expect("its fields are texts");
        format!("{{\"{}\":{fields}}}", self.verb)
    }
}

impl Client {
    /// Sends any number of requests for distinct items, in batches of up to 1,000. Batches are not
    /// atomic: each request has its own result. An error means that an entire batch was rejected or
    /// that no node responded. Earlier batches may have been applied.
    pub async fn batch(&self, asks: &[Ask]) -> Result<Vec<Answer>, ClientError> {
        let idle = |ask: &Ask| ask.is_idle.then(|| Answer::Written(Context::default()));
        let mut answers: Vec<Option<Answer>> = asks.iter().map(idle).collect();
        let open = asks.iter().enumerate().filter(|(_, ask)| !ask.is_idle);
        let mut open: Vec<Open<'_>> = open.map(|(at, ask)| (at, ask, ask.text())).collect();
        for tries in 1..=MAX_TRIES {
            let mut rest: Vec<&Open<'_>> = open.iter().collect();
            while let Some((at, ask, text)) = rest.first() {
                if text.len() > MAX_BYTES {
                    // A request that exceeds the batch size limit is sent individually.
                    answers[*at] = Some(self.alone(ask).await?);
                    rest.remove(0);
                    continue;
                }
                let count = fitting(rest.iter().map(|(_, _, text)| text.len()));
                let later = rest.split_off(count);
                let now = std::mem::replace(&mut rest, later);
                match self.send_batch(&now).await? {
                    Ok(told) => {
                        for ((at, ask, _), answer) in now.iter().zip(told) {
                            answers[*at] = Some(match answer {
                                Answer::Failed(problem) if problem.code == "answer_too_large" => {
                                    self.alone(ask).await?
                                }
                                answer => answer,
                            });
                        }
                    }
                    Err(refusal) => {
                        let large = self.too_large(&refusal, &now).await?;
                        if large.is_empty() {
                            return Err(ClientError::Refused(counted(refusal.problem(), &now)));
                        }
                        let is_open = |one: &&Open<'_>| !large.iter().any(|(at, _)| *at == one.0);
                        rest = now.into_iter().filter(is_open).chain(rest).collect();
                        for (at, answer) in large {
                            answers[at] = Some(answer);
                        }
                    }
                }
            }
            open.retain(|(at, ..)| {
                matches!(&answers[*at], Some(Answer::Failed(problem)) if problem.may_pass())
            });
            if open.is_empty() {
                break;
            }
            if tries < MAX_TRIES {
                sleep(PAUSE).await;
            }
        }
        Ok(answers.into_iter().flatten().collect())
    }

    /// Sends one batch. Returns the per-request results, or the error response if the node rejected
    /// the entire batch.
    async fn send_batch(
        &self,
        asked: &[&Open<'_>],
    ) -> Result<Result<Vec<Answer>, Reply>, ClientError> {
        #[derive(Deserialize)]
        struct Answers {
            answers: Vec<Box<RawValue>>,
        }
        let texts: Vec<&str> = asked.iter().map(|(_, _, text)| &**text).collect();
        let body = format!("{{\"requests\":[{}]}}", texts.join(","));
        let request = Request::post("/v1/batch", body).content_type("application/json")?;
        let reply = self.send_until_final(&request).await?;
        // A partly failed batch returns a `batch_incomplete` error that still contains all results.
        if !reply.status.is_success() && reply.problem().code != "batch_incomplete" {
            return Ok(Err(reply));
        }
        let told: Answers = reply.json()?;
        if told.answers.len() != asked.len() {
            let source = serde::de::Error::custom("there are not as many answers as requests");
            return Err(ClientError::NotJson { source });
        }
        let answers = told.answers.iter().zip(asked);
        let answers = answers.map(|(answer, (_, ask, _))| ask.read(answer));
        answers.collect::<Result<_, _>>().map(Ok)
    }

    /// Sends one batch entry as an ordinary single-item request.
    async fn alone(&self, ask: &Ask) -> Result<Answer, ClientError> {
        let (fields, key) = (&ask.fields, ask.key.clone());
        let table = self.table(&fields.table);
        let name = fields.idempotency_key.clone().unwrap_or_default();
        let seen = Context::from(fields.context.clone().unwrap_or_default());
        let media_type = fields.content_type.as_deref().unwrap_or_default();
        let body = ask.body.clone();
        let answer = match ask.verb {
            "get" => table.get(key).await.map(Answer::Item),
            "put" => {
                let put = table.put(key, body).content_type(media_type);
                let put = put.context(&seen).idempotency_key(name);
                let put = put.ending(fields.expires.as_deref());
                put.await.map(Answer::Written)
            }
            "delete" => {
                let mut delete = table.delete(key).idempotency_key(name);
                if !seen.is_empty() {
                    delete = delete.context(&seen);
                }
                delete.await.map(Answer::Written)
            }
            _ => {
                let operate = table.operate(key, body).idempotency_key(name);
                let operate = operate.ending(fields.expires.as_deref());
                operate.await.map(Answer::Item)
            }
        };
        match answer {
            Err(ClientError::Refused(problem)) => Ok(Answer::Failed(problem)),
            answer => answer,
        }
    }

    /// Handles a batch that was rejected, with nothing applied, because a value exceeds its table's
    /// size limit. Sends that put and all puts at least as large individually and returns their
    /// results. Returns an empty list if the rejection had another cause.
    async fn too_large(
        &self,
        refusal: &Reply,
        asked: &[&Open<'_>],
    ) -> Result<Vec<(usize, Answer)>, ClientError> {
        #[derive(Default, Deserialize)]
        struct Place {
            request: Option<usize>,
        }
        let place: Place = refusal.json().unwrap_or_default();
        let wrong = place.request.and_then(|request| asked.get(request));
        let Some((wrong_at, wrong, wrong_text)) = wrong.filter(|(_, ask, _)| ask.verb == "put")
        else {
            return Ok(Vec::new());
        };
        let is_in_its_table = |ask: &Ask| ask.fields.table == wrong.fields.table;
        // The batch may have been rejected for a duplicate key. Sending the duplicates individually
        // would wrongly apply them.
        let of_item = |one: &&&Open<'_>| is_in_its_table(one.1) && one.1.key == wrong.key;
        if asked.iter().filter(of_item).count() > 1 {
            return Ok(Vec::new());
        }
        let answer = self.alone(wrong).await?;
        if matches!(&answer, Answer::Failed(problem) if problem.code != "too_large") {
            return Ok(Vec::new());
        }
        let mut answers = vec![(*wrong_at, answer)];
        // Handle all values of at least this size now, since each would get the batch rejected
        // again.
        for (at, ask, text) in asked {
            let is_like = ask.verb == "put" && is_in_its_table(ask);
            if at != wrong_at && is_like && text.len() >= wrong_text.len() {
                answers.push((*at, self.alone(ask).await?));
            }
        }
        Ok(answers)
    }
}

/// Rewrites the request index in a batch error from its position in the chunk to its position in
/// the caller's list.
fn counted(mut problem: Problem, asked: &[&Open<'_>]) -> Problem {
    let said = problem.detail.strip_prefix("request ");
    if let Some((at, why)) = said.and_then(|said| said.split_once(": "))
        && let Some((place, ..)) = at.parse().ok().and_then(|at: usize| asked.get(at))
    {
        problem.detail = format!("request {place}: {why}");
    }
    problem
}

/// Returns how many leading requests fit into one batch, given their sizes in bytes. The result is
/// at least 1.
pub fn fitting(lengths: impl IntoIterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let lengths = lengths.into_iter().take(MAX_REQUESTS);
    let fits = lengths.take_while(|length| {
        bytes += length;
        bytes <= MAX_BYTES
    });
    fits.count().max(1)
}

impl Ask {
    /// Parses this request's entry in a batch response.
    fn read(&self, answer: &RawValue) -> Result<Answer, ClientError> {
        let not_json = |source| ClientError::NotJson { source };
        let told: InJson = serde_json::from_str(answer.get()).map_err(not_json)?;
        let problem: Problem = serde_json::from_str(answer.get()).map_err(not_json)?;
        let is_absent = told.status == 404 && problem.code == "not_found";
        if !is_absent && !(200..=300).contains(&told.status) {
            return Ok(Answer::Failed(problem));
        }
        Ok(match self.verb {
            "get" | "operation" => Answer::Item(told.item()?),
            _ => Answer::Written(told.context()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_counts_the_requests_as_the_user_does() {
        let ask = Ask::get("t", "a");
        let asked = [1_000, 1_001].map(|at| (at, &ask, String::new()));
        let asked: Vec<&Open<'_>> = asked.iter().collect();
        let told = |detail: &str| {
            let mut problem = Problem::default();
            detail.clone_into(&mut problem.detail);
            counted(problem, &asked).detail
        };
        assert_eq!(told("request 1: too: large"), "request 1001: too: large");
        assert_eq!(told("request 2: what"), "request 2: what");
        assert_eq!(told("no request"), "no request");
    }

    #[test]
    fn batches_are_as_large_as_nodes_take_them() {
        assert_eq!(fitting(vec![1; 2 * MAX_REQUESTS]), MAX_REQUESTS);
        assert_eq!(fitting([MAX_BYTES + 1, 1]), 1);
        assert_eq!(fitting([1, MAX_BYTES]), 1);
        assert_eq!(fitting([1, MAX_BYTES - 1, 1]), 2);
    }
}
