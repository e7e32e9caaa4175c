//! The HTTP layer of the DynamoDB API: dispatches each request to its operation and encodes the
//! response.
//!
//! Guarantees: every response has a request id and a CRC32 of its body. An overloaded node rejects
//! a request before reading its body. Errors have the same precedence as on AWS: method and content
//! type, JSON syntax, operation name, credentials, parameters.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{Method, Response, StatusCode};
use kinfold_api::body::RequestBody;
use kinfold_api::dynamodb::KEYED_PATH;
use kinfold_api::gate::Gate;
use kinfold_api::problem::ProblemCode;
use kinfold_api::{Body, Call};
use kinfold_node::Node;
use kinfold_node::metrics::Kind as Counted;
use sha2::{Digest, Sha256};

use crate::context::Context;
use crate::error::{self, Result};
use crate::members::Members;
use crate::operations::Operation;
use crate::reply::Reply;
use crate::{Service, signature};

/// Maximum request body size, in bytes. Matches the AWS limit.
const MAX_BODY_BYTES: u64 = 16 << 20;
/// The accepted request content types. A response uses the content type of its request.
const TYPES: [&str; 2] = ["application/x-amz-json-1.0", "application/json"];
/// Interval at which a waiting request checks whether the starting node is ready.
const LOOK: Duration = Duration::from_millis(5);

/// Generates request ids of 52 uppercase hex digits: a hash of the node name and start time,
/// followed by a counter.
pub struct RequestIds {
    prefix: String,
    count: AtomicU64,
}

impl RequestIds {
    pub fn new(node: &Node) -> Self {
        let start = Sha256::digest(format!("{} {}", node.name(), node.shared_us()));
        RequestIds {
            prefix: data_encoding::HEXUPPER.encode(&start[..18]),
            count: AtomicU64::new(0),
        }
    }

    fn next(&self) -> HeaderValue {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}{count:016X}", self.prefix);
        HeaderValue::try_from(id).expect("letters and digits")
    }
}

/// Returns the value of a request header, or `None` if it is missing or not ASCII.
pub fn header<'c>(call: &Call<'c>, name: &str) -> Option<&'c str> {
    call.parts.headers.get(name)?.to_str().ok()
}

/// Handles one DynamoDB HTTP request, converting any error into an error response.
pub async fn answer(service: &Service, gate: &Gate, call: &mut Call<'_>) -> Response<Body> {
    let given = header(call, "content-type").and_then(|it| it.split(';').next());
    let is_given = |known: &&str| given.is_some_and(|it| it.trim().eq_ignore_ascii_case(known));
    let content_type = match (&call.parts.method, TYPES.into_iter().find(is_given)) {
        (&Method::POST, Some(content_type)) => content_type,
        (&Method::GET | &Method::HEAD, _) => {
            let text = format!("healthy: dynamodb.{}.amazonaws.com ", signature::region(call));
            return respond(service, StatusCode::OK, "text/plain", text);
        }
        _ => {
            let text = "<UnknownOperationException/>\n".to_owned();
            return respond(service, StatusCode::NOT_FOUND, "text/xml", text);
        }
    };
    let target = header(call, "x-amz-target").unwrap_or_default();
    let operation = Operation::of(target).ok_or_else(|| error::unknown_operation(target));
    let counted = operation.as_ref().ok().map(|it| Counted::Other(it.name));
    let mut response = match carry_out(service, gate, call, operation).await {
        Ok(reply) => respond(service, StatusCode::OK, content_type, reply.json()),
        Err(error) => {
            let (kind, why) =
                (error.kind, error.kind.is_of_access().then(|| error.message.clone()));
            let mut response = respond(service, kind.status(), content_type, error.reply().json());
            response.extensions_mut().insert(ProblemCode(kind.name(), why));
            response
        }
    };
    if let Some(counted) = counted {
        response.extensions_mut().insert(counted);
    }
    response
}

async fn carry_out(
    service: &Service,
    gate: &Gate,
    call: &mut Call<'_>,
    operation: Result<&Operation>,
) -> Result<Reply> {
    let node = &*service.node;
    let mut pass = gate.enter()?;
    pass.admit_body(call.body.expected_bytes(MAX_BODY_BYTES))?;
    let body = call.body.read(MAX_BODY_BYTES).await?;
    let members = Members::parse(&body)?;
    let operation = operation?;
    let signer = match call.parts.uri.path() {
        KEYED_PATH => None,
        _ => signature::signer(service, call, &body)?,
    };
    let call = Call {
        parts: call.parts,
        said: call.said,
        body: RequestBody::default(),
        caller: signer.as_ref().unwrap_or(call.caller),
    };
    call.caller.is_known()?;
    if !service.is_started.load(Ordering::Relaxed) {
        until_ready(node, service.start_ms).await?;
        service.is_started.store(true, Ordering::Relaxed);
    }
    let context = Context { service, node, call: &call, body: &body };
    (operation.answer)(&context, &members).await
}

/// Waits for a starting node to become ready. Otherwise an SDK would exhaust its retries within 100
/// ms, and tables that the node has not learned of yet would appear to be missing.
async fn until_ready(node: &Node, patience_ms: u64) -> Result<()> {
    let ready = async {
        while node.readiness().is_err() && !node.is_draining() {
            tokio::time::sleep(LOOK).await;
        }
    };
    let _late = tokio::time::timeout(Duration::from_millis(patience_ms), ready).await;
    let not_ready = |why| error::internal(format_args!("this node is not ready: {why}"));
    node.readiness().map_err(not_ready)
}

fn respond(
    service: &Service,
    status: StatusCode,
    content_type: &'static str,
    body: String,
) -> Response<Body> {
    let checksum = crc32fast::hash(body.as_bytes());
    let mut response = Response::new(Body::from(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().extend([
        (CONTENT_TYPE, HeaderValue::from_static(content_type)),
        (const { HeaderName::from_static("x-amzn-requestid") }, service.ids.next()),
        (const { HeaderName::from_static("x-amz-crc32") }, checksum.into()),
    ]);
    response
}
