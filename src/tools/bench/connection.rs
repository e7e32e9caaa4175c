//! A persistent HTTP/1.1 connection to a node.
//!
//! The connection handles one request at a time, entirely in the caller's task. Responses are read
//! completely, but at most [`MAX_ERROR_BODY_BYTES`] are retained. It is deliberately lighter than
//! [`kinfold_client`], because the load generator may share a machine with the nodes.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_LENGTH, HeaderValue, RETRY_AFTER};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_client::headers::CONTEXT;
use kinfold_client::{CONNECT_TIMEOUT, DialTarget};
use kinfold_net::Stream;

/// Maximum number of bytes retained from an error response. Problem documents are smaller than
/// this.
const MAX_ERROR_BODY_BYTES: usize = 4096;

/// The parts of an HTTP response that the benchmark needs.
#[derive(Debug)]
pub struct ResponseSummary {
    pub status: StatusCode,
    pub context: Option<HeaderValue>,
    /// The `Content-Length` header, which is also set in responses to HEAD.
    pub length_bytes: Option<u64>,
    pub retry_after_s: Option<u64>,
    /// Start of the body of a 4xx or 5xx response. Empty otherwise.
    pub error_body: Vec<u8>,
}

/// A keep-alive HTTP/1.1 connection.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// Drives the socket I/O. Polled together with the pending request instead of in its own task.
    driver: http1::Connection<TokioIo<Stream>, Full<Bytes>>,
    is_closed: bool,
}

impl Connection {
    /// Connects to a node.
    pub async fn open(node: &DialTarget) -> io::Result<Connection> {
        let stream = node.dial(CONNECT_TIMEOUT).await?;
        let (sender, driver) =
            http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        Ok(Connection { sender, driver, is_closed: false })
    }

    /// Returns true if the connection can no longer be used.
    pub fn is_closed(&self) -> bool {
        self.is_closed || self.sender.is_closed()
    }

    /// Sends a request and reads the response. The connection is unusable after an error, or if the
    /// future is cancelled.
    pub async fn round_trip(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<ResponseSummary, SendError> {
        let Connection { sender, driver, is_closed } = self;
        let mut pending_response = pin!(send_and_read(sender, request));
        poll_fn(|cx| {
            if let Poll::Ready(response) = pending_response.as_mut().poll(cx) {
                return Poll::Ready(response);
            }
            let mut driver_result = None;
            if !*is_closed && let Poll::Ready(result) = Pin::new(&mut *driver).poll(cx) {
                *is_closed = true;
                driver_result = Some(result);
            }
            // If the connection closed while the request is still pending, fail the request with
            // the connection's error.
            match (pending_response.as_mut().poll(cx), driver_result) {
                (Poll::Pending, Some(result)) => Poll::Ready(Err(SendError {
                    unsent_request: None,
                    source: match result {
                        Ok(()) => io::ErrorKind::UnexpectedEof.into(),
                        Err(error) => io::Error::other(error),
                    },
                })),
                (response_poll, _) => response_poll,
            }
        })
        .await
    }
}

/// A transport error during a request.
#[derive(Debug)]
pub struct SendError {
    /// The request, handed back for a retry if no bytes were sent, for example because the node
    /// closed an idle connection.
    pub unsent_request: Option<Box<Request<Full<Bytes>>>>,
    pub source: io::Error,
}

impl From<hyper::Error> for SendError {
    fn from(error: hyper::Error) -> Self {
        SendError { unsent_request: None, source: io::Error::other(error) }
    }
}

async fn send_and_read(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<ResponseSummary, SendError> {
    if let Err(error) = sender.ready().await {
        return Err(SendError {
            unsent_request: Some(Box::new(request)),
            source: io::Error::other(error),
        });
    }
    let response = sender.try_send_request(request).await;
    let (parts, mut body) = response
        .map_err(|mut error| SendError {
            unsent_request: error.take_message().map(Box::new),
            source: io::Error::other(error.into_error()),
        })?
        .into_parts();
    let numeric_header = |name| parts.headers.get(name)?.to_str().ok()?.parse().ok();
    let mut response = ResponseSummary {
        status: parts.status,
        context: parts.headers.get(CONTEXT).cloned(),
        length_bytes: numeric_header(CONTENT_LENGTH),
        retry_after_s: numeric_header(RETRY_AFTER),
        error_body: Vec::new(),
    };
    let is_error = parts.status.is_client_error() || parts.status.is_server_error();
    while let Some(frame) = body.frame().await {
        if let (true, Ok(data)) = (is_error, frame?.into_data()) {
            let remaining_bytes = MAX_ERROR_BODY_BYTES.saturating_sub(response.error_body.len());
            response.error_body.extend_from_slice(&data[..data.len().min(remaining_bytes)]);
        }
    }
    Ok(response)
}
