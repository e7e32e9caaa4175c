//! Client error types.

use std::time::Duration;

use crate::{MAX_REPLY_BYTES, Problem};

/// A configuration error, a transport failure or a request that a node rejected.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{endpoint:?} is not a valid endpoint: {reason}; use a URL like http://127.0.0.1:8101")]
    BadEndpoint { endpoint: String, reason: &'static str },
    #[error("invalid access key: expected the format kf_ID_SECRET")]
    BadKey,
    #[error("failed to load the CA certificates: {reason}")]
    BadAuthorities { reason: String },
    #[error("the value for {name} is not valid in an HTTP header; use printable ASCII")]
    BadHeader { name: String },
    #[error("{path:?} is not a valid HTTP path")]
    BadPath { path: String },
    /// No endpoint accepted a connection, so nothing was sent.
    #[error(
        "cannot connect to {endpoints} ({source}); start a node with `kinfold dev`, or specify a \
         running node"
    )]
    Unreachable { endpoints: String, source: std::io::Error },
    /// The endpoint's TLS certificate could not be verified, so nothing was sent.
    #[error(
        "cannot establish a trusted TLS connection to {endpoints} ({source}); specify the CA \
         that issued the node's certificate (--ca, KINFOLD_CA), or use http:// if the node has \
         no TLS"
    )]
    Untrusted { endpoints: String, source: std::io::Error },
    #[error(
        "{endpoint} did not respond within {after:?}; a write may still have been stored, so read \
         before you retry it"
    )]
    TimedOut { endpoint: String, after: Duration },
    #[error(
        "the connection to {endpoint} was lost ({source}); a write may still have been stored, \
         so read before you retry it"
    )]
    Broken { endpoint: String, source: hyper::Error },
    #[error(
        "the response from {endpoint} was truncated or exceeds {MAX_REPLY_BYTES} bytes: \
             {source}"
    )]
    BadBody { endpoint: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error(
        "the response is not the expected JSON ({source}); check that the endpoint is a kinfold \
         node of this version"
    )]
    NotJson { source: serde_json::Error },
    /// The response came from a server that is not a kinfold node.
    #[error(
        "the response from {endpoint} is not from a kinfold node; check for another server at \
         that address or a misconfigured proxy"
    )]
    NoNode { endpoint: String },
    /// The node rejected the request. Only typed calls return this error. Raw calls return the
    /// [`Reply`].
    ///
    /// [`Reply`]: crate::Reply
    #[error("{0}")]
    Refused(Problem),
}

/// Error categories that an application may want to handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The precondition of a write to a strict table failed, and nothing was changed.
    /// [`Problem::context`] and [`Problem::item`] return the item's current state.
    PreconditionFailed,
    /// The data type rejected the operation in the item's current state, and nothing was changed.
    OperationRefused,
    /// The write was first sent too long ago to be deduplicated, so this attempt was not applied.
    /// Read the item to learn whether an earlier attempt was.
    DeduplicationExpired,
    /// The write may or may not have been applied. To find out, retry with the same idempotency
    /// key: the retry is deduplicated. For a read, this only means that there was no response.
    OutcomeUnknown,
    /// Any other error.
    Other,
}

impl ClientError {
    /// Returns the category of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            ClientError::Refused(problem) => match &*problem.code {
                "precondition_failed" => ErrorKind::PreconditionFailed,
                "operation_refused" => ErrorKind::OperationRefused,
                "outcome_forgotten" => ErrorKind::DeduplicationExpired,
                _ if problem.status >= 429 && problem.is_outcome_unknown() => {
                    ErrorKind::OutcomeUnknown
                }
                _ => ErrorKind::Other,
            },
            ClientError::TimedOut { .. }
            | ClientError::Broken { .. }
            | ClientError::BadBody { .. } => ErrorKind::OutcomeUnknown,
            _ => ErrorKind::Other,
        }
    }

    /// Returns true if the error is transient, so that a retry may succeed.
    pub fn is_unavailable(&self) -> bool {
        match self {
            ClientError::Unreachable { .. }
            | ClientError::Untrusted { .. }
            | ClientError::TimedOut { .. }
            | ClientError::Broken { .. } => true,
            ClientError::Refused(problem) => problem.is_retryable(),
            _ => false,
        }
    }
}
