//! The HTTP layer of the DynamoDB API: dispatches each request to its operation and encodes the
//! response.
//!
//! Guarantees: every response has a request id and a CRC32 of its body. An overloaded node rejects
//! a request before reading its body. A signature is verified before the body is parsed. For a small
//! unsigned request, errors have the same precedence as on AWS: method and content type, JSON
//! syntax, operation name, credentials.
//!
//! Signatures and checksums cover the compressed form of a body. A request is decompressed only
//! after it is authenticated.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Body as _;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::{Method, Response, StatusCode};
use kinfold_api::NoEffect;
use kinfold_api::access::Caller;
use kinfold_api::access::signing_secrets::SignerIdentity;
use kinfold_api::body::RequestBody;
use kinfold_api::dynamodb::{BEARER_AUTH_PATH, DynamoDbFuture, DynamoDbHandler};
use kinfold_api::held_bytes::{Purpose, SMALL_BYTES};
use kinfold_api::limiter::ConcurrencyLimiter;
use kinfold_api::problem::{Problem, ProblemCode};
use kinfold_api::{ApiRequest, Body};
use kinfold_node::Node;
use kinfold_node::metrics::EndpointKind as MetricKind;
use sha2::{Digest, Sha256};

use crate::compression::Encoding;
use crate::context::RequestContext;
use crate::error::{self, Error, ErrorKind, Result};
use crate::operations::Operation;
use crate::params::Params;
use crate::reply::JsonObject;
use crate::{DynamoDbService, retries, signature};

/// Maximum request body size, in bytes, before and after decompression. Matches the AWS limit.
const MAX_BODY_BYTES: u64 = 16 << 20;
/// The largest unsigned body whose syntax is checked, so that anonymous requests stay cheap.
const MAX_UNSIGNED_PARSE_BYTES: usize = 4 << 10;
/// The accepted request content types. A response uses the content type of its request.
const CONTENT_TYPES: [&str; 2] = ["application/x-amz-json-1.0", "application/json"];
/// Interval at which a waiting request checks whether the starting node is ready.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a request waits for a started node to become ready. Long enough for a gossip round trip
/// or the bootstrap of a single node, and short enough for the client to fail over promptly.
const READINESS_TIMEOUT: Duration = Duration::from_millis(250);

/// Generates request ids of 52 uppercase hex digits: a hash of the node name and start time,
/// followed by a counter.
pub struct RequestIdGenerator {
    prefix: String,
    count: AtomicU64,
}

impl RequestIdGenerator {
    pub fn new(node: &Node) -> Self {
        let prefix_hash =
            Sha256::digest(format!("{} {}", node.name(), node.cluster.cluster_time_us()));
        RequestIdGenerator {
            prefix: data_encoding::HEXUPPER.encode(&prefix_hash[..18]),
            count: AtomicU64::new(0),
        }
    }

    fn next(&self) -> HeaderValue {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}{count:016X}", self.prefix);
        HeaderValue::try_from(id).expect("hex digits are a valid header value")
    }
}

/// Returns the value of a request header, or `None` if it is missing or not ASCII.
pub fn header<'c>(call: &ApiRequest<'c>, name: &str) -> Option<&'c str> {
    call.parts.headers.get(name)?.to_str().ok()
}

impl DynamoDbHandler for DynamoDbService {
    fn handle<'a>(
        &'a self,
        limiter: &'a ConcurrencyLimiter,
        request: &'a mut ApiRequest<'_>,
    ) -> DynamoDbFuture<'a> {
        Box::pin(async move { handle_request(self, limiter, request).await })
    }

    fn reject(&self, problem: Problem) -> Response<Body> {
        let error = if problem.may_be_stored() {
            error::outcome_unknown()
        } else {
            Error::from(problem).before_execution()
        };
        error_response(self, CONTENT_TYPES[0], error)
    }
}

/// Handles one DynamoDB HTTP request, converting any error into an error response.
async fn handle_request(
    service: &DynamoDbService,
    limiter: &ConcurrencyLimiter,
    call: &mut ApiRequest<'_>,
) -> Response<Body> {
    let requested_type = header(call, "content-type").and_then(|value| value.split(';').next());
    let is_requested = |supported: &&str| {
        requested_type.is_some_and(|value| value.trim().eq_ignore_ascii_case(supported))
    };
    let content_type = match (&call.parts.method, CONTENT_TYPES.into_iter().find(is_requested)) {
        (&Method::POST, Some(content_type)) => content_type,
        (&Method::GET | &Method::HEAD, _) => {
            let text = format!("healthy: dynamodb.{}.amazonaws.com ", signature::region(call));
            return build_response(service, StatusCode::OK, "text/plain", text);
        }
        _ => {
            let text = "<UnknownOperationException/>\n".to_owned();
            return build_response(service, StatusCode::NOT_FOUND, "text/xml", text);
        }
    };
    let target = header(call, "x-amz-target").unwrap_or_default();
    let operation = Operation::from_target(target).ok_or_else(|| error::unknown_operation(target));
    let metric_kind = operation.as_ref().ok().map(|value| MetricKind::Other(value.name));
    let mut identity = None;
    let mut result = execute_request(service, limiter, call, operation, &mut identity).await;
    if result.is_err() && retries::is_write_retry(call) {
        result = result.map_err(retries::with_unknown_outcome);
    }
    let mut response = match result {
        Ok(reply) => {
            let body = Bytes::from(reply.into_json());
            if let Some(encoding) = Encoding::for_response(&call.parts.headers, body.len())
                && let Ok(held) = limiter.held_bytes.attach(body.clone(), Purpose::Other)
                && let Some(compressed) = encoding.compress(held).await
            {
                let mut response =
                    build_response(service, StatusCode::OK, content_type, compressed);
                response
                    .headers_mut()
                    .insert(CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
                response
            } else {
                build_response(service, StatusCode::OK, content_type, body)
            }
        }
        Err(error) => {
            let mut response = error_response(service, content_type, error);
            if let Some(identity) = identity {
                response.extensions_mut().insert(identity);
            }
            response
        }
    };
    if let Some(metric_kind) = metric_kind {
        response.extensions_mut().insert(metric_kind);
    }
    if response.body().size_hint().lower() > SMALL_BYTES && !retries::is_write(call) {
        response.extensions_mut().insert(NoEffect);
    }
    response
}

/// Authenticates and executes a request. Sets `identity` if the request is signed.
async fn execute_request(
    service: &DynamoDbService,
    limiter: &ConcurrencyLimiter,
    call: &mut ApiRequest<'_>,
    operation: Result<&Operation>,
    identity: &mut Option<SignerIdentity>,
) -> Result<JsonObject> {
    let node = &*service.node;
    let permit = limiter.try_acquire()?;
    call.body.accept_content_coding();
    let body = permit.read_body(&mut call.body, MAX_BODY_BYTES).await?;
    let (signer, verification) = match call.parts.uri.path() {
        BEARER_AUTH_PATH => (None, Ok(())),
        _ => signature::authenticate(service, call, &body),
    };
    *identity = signer.as_ref().map(Caller::signer_identity);
    let encoding = Encoding::of_request(&call.parts.headers);
    if let Err(error) = verification {
        if signer.is_none()
            && matches!(encoding, Ok(None))
            && body.len() <= MAX_UNSIGNED_PARSE_BYTES
        {
            Params::parse(&body)?;
            operation?;
        }
        return Err(error.before_execution());
    }
    let call = ApiRequest {
        parts: call.parts,
        header_flags: call.header_flags,
        body: RequestBody::default(),
        caller: signer.as_ref().unwrap_or(call.caller),
    };
    call.caller
        .require_authenticated()
        .map_err(|problem| Error::from(problem).before_execution())?;
    let mut decompressed = limiter.held_bytes.hold(Purpose::Body);
    let body = match encoding? {
        Some(encoding) => encoding.decompress(body, MAX_BODY_BYTES, &mut decompressed).await?,
        None => body,
    };
    let params = Params::parse(&body)?;
    let operation = operation?;
    if !service.is_started.load(Ordering::Relaxed) || node.readiness.is_shutting_down() {
        wait_until_ready(node).await?;
        service.is_started.store(true, Ordering::Relaxed);
    }
    let context = RequestContext { service, node, call: &call, body: &body, permit: &permit };
    (operation.handler)(&context, &params).await
}

/// Waits briefly for the node to become ready, and otherwise fails with 503. Tables that the node
/// has not learned of yet would appear to be missing.
async fn wait_until_ready(node: &Node) -> Result<()> {
    let ready = async {
        while node.readiness.check().is_err() && !node.readiness.is_shutting_down() {
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
    };
    let _timed_out = tokio::time::timeout(READINESS_TIMEOUT, ready).await;
    node.readiness.check().map_err(error::node_not_ready)
}

fn error_response(
    service: &DynamoDbService,
    content_type: &'static str,
    error: Error,
) -> Response<Body> {
    let (kind, reason) = (error.kind, error.kind.is_auth_error().then(|| error.message.clone()));
    let mut response =
        build_response(service, kind.status(), content_type, error.into_body().into_json());
    response.extensions_mut().insert(ProblemCode(kind.exception_name(), reason));
    if kind == ErrorKind::Unavailable {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

fn build_response(
    service: &DynamoDbService,
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let body: Bytes = body.into();
    let checksum = crc32fast::hash(&body);
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().extend([
        (CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (const { HeaderName::from_static("x-amzn-requestid") }, service.request_ids.next()),
        (const { HeaderName::from_static("x-amz-crc32") }, checksum.into()),
    ]);
    response
}
