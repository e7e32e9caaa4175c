//! Batch requests, which read or write many items in one call.
//!
//! Guarantees: every request gets one result, in request order. Transient failures are retried (see
//! [`MAX_TRIES`]), and a permanent failure is returned as that request's result. Each write has an
//! idempotency key, so retries are deduplicated.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::{Instant, sleep};

use crate::call::new_idempotency_key;
use crate::endpoint_health::QuorumFailures;
use crate::headers::is_json;
use crate::item_json::ItemJson;
use crate::{Call, Client, ClientError, Context, Item, Key, MAX_TRIES, Problem, Reply, Request};

/// A batch entry that has no final result yet: its index, the request and its JSON encoding.
type PendingRequest<'a> = (usize, &'a BatchRequest, String);

/// Delay before failed batch entries are retried. Matches the `Retry-After` that nodes send.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of requests that a node accepts in one batch.
const MAX_BATCH_REQUESTS: usize = 1_000;
/// Approximate maximum size of a batch, well below the 16 MiB that nodes accept.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// One request in a batch or transaction.
#[derive(Clone, Debug)]
pub struct BatchRequest {
    pub(crate) verb: &'static str,
    pub(crate) fields: RequestFields,
    /// The unencoded item key, kept in case the request has to be sent on its own instead of in a
    /// batch.
    pub(crate) key: Key,
    body: Bytes,
    /// Set for a delete with an empty causal context, which has no effect and is not sent.
    pub(crate) is_no_op: bool,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct RequestFields {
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
    pub(crate) expires: Option<String>,
    /// Precondition: the ETag that the item must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) if_match: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) if_none_match: Option<&'static str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    replace: bool,
    #[serde(flatten)]
    parameters: BTreeMap<String, String>,
}

/// The result of one request in a batch.
#[derive(Clone, Debug)]
pub enum BatchResult {
    /// The item that a get read, or the item after an operation.
    Item(Item),
    /// A put or delete succeeded. Pass the causal context to the next write of the item.
    Written(Context),
    Failed(Problem),
}

impl BatchRequest {
    pub(crate) fn new(verb: &'static str, table: impl Into<String>, key: impl Into<Key>) -> Self {
        let key = key.into();
        BatchRequest {
            verb,
            fields: RequestFields {
                table: table.into(),
                partition_key_base64: STANDARD.encode(&key.partition),
                sort_key_base64: key.sort.as_ref().map(|sort| STANDARD.encode(sort)),
                idempotency_key: (verb != "get").then(new_idempotency_key),
                ..RequestFields::default()
            },
            key,
            body: Bytes::new(),
            is_no_op: false,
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
        let mut request = Self::new("put", table, key);
        let value = value.into();
        let text = std::str::from_utf8(&value).ok();
        let inline_value = text.and_then(|text| {
            if is_json(media_type) {
                // Embed JSON verbatim, unless it has surrounding whitespace, which would be lost.
                RawValue::from_string(text.to_owned())
                    .ok()
                    .filter(|json| json.get().len() == text.len())
            } else {
                to_raw_value(text).ok()
            }
        });
        request.fields.value_base64 = inline_value.is_none().then(|| STANDARD.encode(&value));
        request.fields.value = inline_value;
        request.fields.content_type = Some(media_type.to_owned());
        request.body = value;
        request
    }

    /// Deletes an item.
    pub fn delete(table: impl Into<String>, key: impl Into<Key>) -> Self {
        Self::new("delete", table, key)
    }

    /// Checks a condition without writing the item. Valid only in a transaction. Set the condition
    /// with [`BatchRequest::if_match`] or [`BatchRequest::if_absent`].
    pub fn check(table: impl Into<String>, key: impl Into<Key>) -> Self {
        Self::new("check", table, key)
    }

    /// Applies a JSON operation to an item in a table with a data type.
    pub fn operate(
        table: impl Into<String>,
        key: impl Into<Key>,
        operation: impl Into<String>,
    ) -> Result<Self, ClientError> {
        let mut request = Self::new("operation", table, key);
        let operation = operation.into();
        request.body = operation.clone().into();
        let body = RawValue::from_string(operation);
        request.fields.body = Some(body.map_err(|source| ClientError::NotJson { source })?);
        Ok(request)
    }

    /// Sets the causal context. The write replaces exactly the item versions that the context
    /// covers.
    pub fn context(mut self, context: &Context) -> Self {
        self.fields.context = (!context.is_empty()).then(|| context.as_str().to_owned());
        // Skip a delete whose causal context is empty: sent without a context, the delete would
        // remove item versions that the caller has not seen.
        self.is_no_op = self.verb == "delete" && context.is_empty();
        self
    }

    /// Sets the write's idempotency key. The default is a random key.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.fields.idempotency_key = Some(key.into());
        self
    }

    /// Sets the item's TTL or expiry time. See [`Call::expires`].
    pub fn expires(mut self, expiry: impl Into<String>) -> Self {
        self.fields.expires = Some(expiry.into());
        self
    }

    /// Requires the item to have this ETag. See [`Call::if_match`].
    pub fn if_match(mut self, etag: impl AsRef<str>) -> Self {
        self.fields.if_match = Some(etag.as_ref().to_owned());
        self
    }

    /// Requires that the item does not exist. Strict tables only.
    pub fn if_absent(mut self) -> Self {
        self.fields.if_none_match = Some("*");
        self
    }

    /// Makes a put replace the document, text or list that the node reads. See [`Call::replace`].
    pub fn replace(mut self) -> Self {
        self.fields.replace = true;
        self
    }

    /// Sets `r`, `w` or `quorum`, such as `("w", "all")`.
    pub fn parameter(mut self, name: &str, value: impl Display) -> Self {
        self.fields.parameters.insert(name.to_owned(), value.to_string());
        self
    }

    /// Copies this request's options to the equivalent single-item call.
    fn configure<T>(&self, mut call: Call<T>) -> Call<T> {
        let fields = &self.fields;
        if let Some(key) = &fields.idempotency_key {
            call = call.idempotency_key(key);
        }
        if let Some(token) = &fields.context {
            call = call.context(&token.clone().into());
        }
        if let Some(etag) = &fields.if_match {
            call = call.if_match(etag);
        }
        if fields.if_none_match.is_some() {
            call = call.if_absent();
        }
        if fields.replace {
            call = call.parameter("replace", true);
        }
        for (name, value) in &fields.parameters {
            call = call.parameter(name, value);
        }
        call.expires_if_set(fields.expires.as_deref())
    }

    pub(crate) fn to_json(&self) -> String {
        let fields = serde_json::to_string(&self.fields).expect("request fields serialize to JSON");
        format!("{{\"{}\":{fields}}}", self.verb)
    }
}

impl Client {
    /// Sends any number of requests for distinct items, in batches of up to 1,000. Batches are not
    /// atomic: each request has its own result. An error means that an entire batch was rejected or
    /// that no node responded. Earlier batches may have been applied.
    pub async fn batch(&self, requests: &[BatchRequest]) -> Result<Vec<BatchResult>, ClientError> {
        let no_op_response = |request: &BatchRequest| {
            request.is_no_op.then(|| BatchResult::Written(Context::default()))
        };
        let mut responses: Vec<Option<BatchResult>> = requests.iter().map(no_op_response).collect();
        let pending_requests = requests.iter().enumerate().filter(|(_, request)| !request.is_no_op);
        let mut pending_requests: Vec<PendingRequest<'_>> =
            pending_requests.map(|(index, request)| (index, request, request.to_json())).collect();
        let mut quorum_failures = vec![QuorumFailures::new(); requests.len()];
        for attempt in 1..=MAX_TRIES {
            let mut unsent_requests: Vec<&PendingRequest<'_>> = pending_requests.iter().collect();
            while let Some((index, request, text)) = unsent_requests.first() {
                if text.len() > MAX_BATCH_BYTES {
                    // A request that exceeds the batch size limit is sent individually.
                    responses[*index] = Some(self.send_individually(request).await?);
                    unsent_requests.remove(0);
                    continue;
                }
                let count = batch_len(unsent_requests.iter().map(|(_, _, text)| text.len()));
                let later_requests = unsent_requests.split_off(count);
                let chunk = std::mem::replace(&mut unsent_requests, later_requests);
                match self.send_batch(&chunk, &mut quorum_failures).await? {
                    Ok(chunk_results) => {
                        for ((index, request, _), response) in chunk.iter().zip(chunk_results) {
                            responses[*index] = Some(match response {
                                BatchResult::Failed(problem)
                                    if problem.code == "answer_too_large" =>
                                {
                                    self.send_individually(request).await?
                                }
                                BatchResult::Failed(problem) if request.verb != "get" => {
                                    // An earlier attempt may have been stored.
                                    let may_be_stored = matches!(&responses[*index],
                                        Some(BatchResult::Failed(earlier)) if earlier.may_be_stored());
                                    BatchResult::Failed(problem.with_write_outcome(may_be_stored))
                                }
                                response => response,
                            });
                        }
                    }
                    Err(rejection) => {
                        let oversized_results =
                            self.handle_oversized_values(&rejection, &chunk).await?;
                        if oversized_results.is_empty() {
                            return Err(ClientError::Refused(renumber_problem(&rejection, &chunk)));
                        }
                        let is_pending = |entry: &&PendingRequest<'_>| {
                            !oversized_results.iter().any(|(index, _)| *index == entry.0)
                        };
                        unsent_requests =
                            chunk.into_iter().filter(is_pending).chain(unsent_requests).collect();
                        for (index, response) in oversized_results {
                            responses[index] = Some(response);
                        }
                    }
                }
            }
            pending_requests.retain(|(index, ..)| match &responses[*index] {
                Some(BatchResult::Failed(problem)) => problem.is_retryable(),
                _ => false,
            });
            if pending_requests.is_empty() {
                break;
            }
            if attempt < MAX_TRIES {
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(responses.into_iter().flatten().collect())
    }

    /// Sends one batch. Returns the per-request results, or the error response if the node rejected
    /// the entire batch. `quorum_failures` has an element for each request in the caller's list.
    async fn send_batch(
        &self,
        chunk: &[&PendingRequest<'_>],
        quorum_failures: &mut [QuorumFailures],
    ) -> Result<Result<Vec<BatchResult>, Reply>, ClientError> {
        let texts: Vec<&str> = chunk.iter().map(|(_, _, text)| &**text).collect();
        let body = format!("{{\"requests\":[{}]}}", texts.join(","));
        let mut request = Request::post("/v1/batch", body).content_type("application/json")?;
        request.avoid.extend(chunk.iter().flat_map(|(index, ..)| &quorum_failures[*index]));
        let outcome = self.run_attempts(&request, true).await;
        let reply = outcome.result?;
        // A partly failed batch returns a `batch_incomplete` error that still contains all results.
        if !reply.status.is_success() && reply.problem().code != "batch_incomplete" {
            return Ok(Err(reply));
        }
        reply.log_write_warning();
        let results = parse_responses(&reply, chunk.iter().map(|(_, request, _)| *request))?;
        if let Some(endpoint_index) = outcome.served_by {
            let (health, now) = (&self.inner.health, Instant::now());
            for ((index, ..), result) in chunk.iter().zip(&results) {
                let problem = match result {
                    BatchResult::Failed(problem) => Some(problem),
                    _ => None,
                };
                health.record_outcome(&mut quorum_failures[*index], endpoint_index, problem, now);
            }
        }
        Ok(Ok(results))
    }

    /// Sends one batch entry as an ordinary single-item request.
    async fn send_individually(&self, request: &BatchRequest) -> Result<BatchResult, ClientError> {
        let (fields, key) = (&request.fields, request.key.clone());
        let table = self.table(&fields.table);
        let media_type = fields.content_type.as_deref().unwrap_or_default();
        let body = request.body.clone();
        let response = match request.verb {
            "get" => request.configure(table.get(key)).await.map(BatchResult::Item),
            "put" => {
                let put = table.put(key, body).content_type(media_type);
                request.configure(put).await.map(BatchResult::Written)
            }
            "delete" => request.configure(table.delete(key)).await.map(BatchResult::Written),
            _ => request.configure(table.operate(key, body)).await.map(BatchResult::Item),
        };
        match response {
            Err(ClientError::Refused(problem)) => Ok(BatchResult::Failed(problem)),
            response => response,
        }
    }

    /// Handles a batch that was rejected, with nothing applied, because a value exceeds its table's
    /// size limit. Sends that put and all puts at least as large individually and returns their
    /// results. Returns an empty list if the rejection had another cause.
    async fn handle_oversized_values(
        &self,
        rejection: &Reply,
        chunk: &[&PendingRequest<'_>],
    ) -> Result<Vec<(usize, BatchResult)>, ClientError> {
        #[derive(Default, Deserialize)]
        struct ErrorLocation {
            request: Option<usize>,
        }
        let location: ErrorLocation = rejection.json().unwrap_or_default();
        let rejected_put = location.request.and_then(|request| chunk.get(request));
        let Some((rejected_index, rejected_put, rejected_json)) =
            rejected_put.filter(|(_, request, _)| request.verb == "put")
        else {
            return Ok(Vec::new());
        };
        let is_same_table =
            |request: &BatchRequest| request.fields.table == rejected_put.fields.table;
        // Give up if the batch has two requests for this item: the node may have rejected the batch
        // for that duplicate, and sending them individually would wrongly apply both.
        let is_same_item = |entry: &&&PendingRequest<'_>| {
            is_same_table(entry.1) && entry.1.key == rejected_put.key
        };
        if chunk.iter().filter(is_same_item).count() > 1 {
            return Ok(Vec::new());
        }
        let response = self.send_individually(rejected_put).await?;
        if matches!(&response, BatchResult::Failed(problem) if problem.code != "too_large") {
            return Ok(Vec::new());
        }
        let mut responses = vec![(*rejected_index, response)];
        // Also send individually every put to this table that is at least as large as the rejected
        // put, since each would get the batch rejected again.
        for (index, request, text) in chunk {
            let is_put_to_same_table = request.verb == "put" && is_same_table(request);
            if index != rejected_index && is_put_to_same_table && text.len() >= rejected_json.len()
            {
                responses.push((*index, self.send_individually(request).await?));
            }
        }
        Ok(responses)
    }
}

/// Rewrites the request index in a batch error from its position in the chunk to its position in
/// the caller's list.
fn renumber_problem(rejection: &Reply, chunk: &[&PendingRequest<'_>]) -> Problem {
    #[derive(Deserialize)]
    struct InvalidRequest {
        request: usize,
        request_detail: String,
    }
    let mut problem = rejection.problem();
    if let Ok(InvalidRequest { request, request_detail }) = rejection.json()
        && let Some((caller_index, ..)) = chunk.get(request)
    {
        problem.detail = format!("request {caller_index}: {request_detail}");
    }
    problem
}

/// Returns how many leading requests fit into one batch, given their sizes in bytes. The result is
/// at least 1.
pub fn batch_len(lengths: impl IntoIterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let lengths = lengths.into_iter().take(MAX_BATCH_REQUESTS);
    let fits = lengths.take_while(|length| {
        bytes += length;
        bytes <= MAX_BATCH_BYTES
    });
    fits.count().max(1)
}

/// Parses the per-request results in the response to a batch or transaction.
pub(crate) fn parse_responses<'a>(
    reply: &Reply,
    requests: impl ExactSizeIterator<Item = &'a BatchRequest>,
) -> Result<Vec<BatchResult>, ClientError> {
    #[derive(Deserialize)]
    struct BatchResponse {
        answers: Vec<Box<RawValue>>,
    }
    let parsed: BatchResponse = reply.json()?;
    if parsed.answers.len() != requests.len() {
        let source = serde::de::Error::custom(
            "the number of responses does not match the number of requests",
        );
        return Err(ClientError::NotJson { source });
    }
    requests
        .zip(&parsed.answers)
        .map(|(request, response)| request.parse_response(response))
        .collect()
}

impl BatchRequest {
    /// Parses this request's entry in a batch response.
    fn parse_response(&self, response: &RawValue) -> Result<BatchResult, ClientError> {
        let not_json = |source| ClientError::NotJson { source };
        let parsed: ItemJson = serde_json::from_str(response.get()).map_err(not_json)?;
        let problem: Problem = serde_json::from_str(response.get()).map_err(not_json)?;
        if problem.code == "precondition_failed" {
            return Ok(BatchResult::Failed(Problem::precondition_failed(
                problem.detail,
                parsed.context(),
            )));
        }
        let is_absent = parsed.status == 404 && problem.code == "not_found";
        let found_nothing = is_absent && matches!(self.verb, "get" | "delete");
        if !found_nothing && !(200..=300).contains(&parsed.status) {
            return Ok(BatchResult::Failed(problem));
        }
        Ok(match self.verb {
            "get" | "operation" => BatchResult::Item(parsed.item()?),
            _ => BatchResult::Written(parsed.context()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_error_uses_callers_request_index() {
        let request = BatchRequest::get("t", "a");
        let chunk = [1_000, 1_001].map(|index| (index, &request, String::new()));
        let chunk: Vec<&PendingRequest<'_>> = chunk.iter().collect();
        for (body, expected) in [
            (r#"{"request":1,"detail":"reworded","request_detail":"bad"}"#, "request 1001: bad"),
            (
                r#"{"request":2,"detail":"request 2: what","request_detail":"what"}"#,
                "request 2: what",
            ),
            (r#"{"detail":"no request"}"#, "no request"),
        ] {
            let status = hyper::StatusCode::BAD_REQUEST;
            let rejection = Reply { status, headers: hyper::HeaderMap::new(), body: body.into() };
            assert_eq!(renumber_problem(&rejection, &chunk).detail, expected);
        }
    }

    #[test]
    fn batches_respect_count_and_size_limits() {
        assert_eq!(batch_len(vec![1; 2 * MAX_BATCH_REQUESTS]), MAX_BATCH_REQUESTS);
        assert_eq!(batch_len([MAX_BATCH_BYTES + 1, 1]), 1);
        assert_eq!(batch_len([1, MAX_BATCH_BYTES]), 1);
        assert_eq!(batch_len([1, MAX_BATCH_BYTES - 1, 1]), 2);
    }
}
