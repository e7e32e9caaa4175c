//! Rejects requests that were queued in socket buffers while the process was paused.

use std::error::Error as _;
use std::io;

use hyper::body::Incoming;
use hyper::{Request, Response};

use crate::Api;
use crate::problem::{ErrorCode, Problem};
use crate::response_body::ResponseBody;

/// The read error of a connection whose process was paused in the middle of a request.
#[derive(Debug, thiserror::Error)]
#[error("the request was queued while this node was paused")]
pub struct ProcessPaused;

impl ProcessPaused {
    /// Returns true if reading a body failed with this error.
    pub(crate) fn is_cause_of(error: &hyper::Error) -> bool {
        let io_error = error.source().and_then(|source| source.downcast_ref::<io::Error>());
        io_error.and_then(io::Error::get_ref).is_some_and(|cause| cause.is::<Self>())
    }

    /// Returns the rejection that the client receives.
    pub(crate) fn problem() -> Problem {
        Problem::new(
            ErrorCode::NotReady,
            format_args!("{ProcessPaused}; nothing was done; retry if it is still needed"),
        )
    }
}

impl Api {
    /// Rejects a request that was queued while this process was paused. The client may have timed
    /// out and since sent a later write to another node, which this request must not overwrite.
    pub fn reject_stale_request(&self, request: Request<Incoming>) -> Response<ResponseBody> {
        self.reject_unread(request, |parts| {
            let kind = Self::metrics_kind(parts.uri.path(), &parts.method);
            self.metrics.request_rejected(kind, "not_ready");
            self.rejection_response(parts, ProcessPaused::problem())
        })
    }
}
