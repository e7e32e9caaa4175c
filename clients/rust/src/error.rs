//! The errors of a client, with advice.

use std::time::Duration;

use crate::{MAX_REPLY_BYTES, Problem};

/// Why there is no answer, or no success.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{endpoint:?} is no endpoint: {reason}; write it like http://127.0.0.1:8101")]
    BadEndpoint { endpoint: String, reason: &'static str },
    #[error("that is no key: one is written kf_ID_SECRET")]
    BadKey,
    #[error("the authorities cannot be used: {reason}")]
    BadAuthorities { reason: String },
    #[error("the value for {name} holds bytes that no HTTP header can; use printable ASCII")]
    BadHeader { name: String },
    #[error("{path:?} is no path that HTTP can carry")]
    BadPath { path: String },
    /// No endpoint accepted a connection, so nothing was sent.
    #[error(
        "nothing answers at {endpoints} ({source}); start a node with `kinfold dev`, or name one that runs"
    )]
    Unreachable { endpoints: String, source: std::io::Error },
    /// An endpoint answered, but without a certificate that can be trusted, so nothing was sent.
    #[error(
        "no connection that can be trusted to {endpoints} ({source}); name the authority that made the node's certificate (--ca, KINFOLD_CA), or write http:// if the node has none"
    )]
    Untrusted { endpoints: String, source: std::io::Error },
    #[error(
        "{endpoint} did not answer within {}; if it was to write, that may be stored all the same, so read before you repeat it",
        humantime::format_duration(*after)
    )]
    TimedOut { endpoint: String, after: Duration },
    #[error(
        "the connection to {endpoint} broke ({source}); if it was to write, that may be stored all the same, so read before you repeat it"
    )]
    Broken { endpoint: String, source: hyper::Error },
    #[error("the answer of {endpoint} broke off or is over {MAX_REPLY_BYTES} bytes: {source}")]
    BadBody { endpoint: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error(
        "the answer is not the JSON that was expected ({source}); is the endpoint a kinfold node of this version?"
    )]
    NotJson { source: serde_json::Error },
    /// Another web server answered.
    #[error(
        "{endpoint} answers, but not as a kinfold node does: is another program there, or a proxy that sends requests elsewhere?"
    )]
    NoNode { endpoint: String },
    /// The node refused the request. Only typed calls fail with this; others return the [`Reply`].
    ///
    /// [`Reply`]: crate::Reply
    #[error("{0}")]
    Refused(Problem),
}

/// What a program can do about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The item of a strict table is not what the write wanted, and nothing was changed.
    /// [`Problem::context`] and [`Problem::item`] say what it is.
    PreconditionFailed,
    /// The item's present state forbids the operation, and nothing was changed.
    OperationRefused,
    /// The write was first sent too long ago for its outcome to be known, and nothing was done now.
    /// Read the item.
    OutcomeForgotten,
    /// No attempt of a write got an answer that says whether it was done. To find out, send the
    /// same again with the same idempotency key: it is still one write. For a read, this only means
    /// that there was no answer.
    OutcomeUnknown,
    /// Anything else.
    Other,
}

impl ClientError {
    /// The kind of this error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            ClientError::Refused(problem) => match &*problem.code {
                "precondition_failed" => ErrorKind::PreconditionFailed,
                "operation_refused" => ErrorKind::OperationRefused,
                "outcome_forgotten" => ErrorKind::OutcomeForgotten,
                _ if problem.status >= 429 && problem.says_maybe() => ErrorKind::OutcomeUnknown,
                _ => ErrorKind::Other,
            },
            ClientError::TimedOut { .. }
            | ClientError::Broken { .. }
            | ClientError::BadBody { .. } => ErrorKind::OutcomeUnknown,
            _ => ErrorKind::Other,
        }
    }

    /// Whether the same request may succeed later.
    pub fn is_unavailable(&self) -> bool {
        match self {
            ClientError::Unreachable { .. }
            | ClientError::Untrusted { .. }
            | ClientError::TimedOut { .. }
            | ClientError::Broken { .. } => true,
            ClientError::Refused(problem) => problem.may_pass(),
            _ => false,
        }
    }
}
