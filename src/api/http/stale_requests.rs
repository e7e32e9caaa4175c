//! Rejects requests that were queued in socket buffers while the process was paused.

use hyper::body::Incoming;
use hyper::{Request, Response};

use crate::Api;
use crate::body::RequestBody;
use crate::headers::{self, HeaderFlags};
use crate::problem::{ErrorCode, Problem};
use crate::response_body::ResponseBody;

impl Api {
    /// Rejects a request that was queued while this process was paused. The client may have timed
    /// out and since sent a later write to another node, which this request must not overwrite.
    pub fn reject_stale_request(&self, request: Request<Incoming>) -> Response<ResponseBody> {
        let header_flags = HeaderFlags::from_headers(request.headers());
        let id = self.request_ids.for_request(header_flags, request.headers());
        let (parts, body) = request.into_parts();
        let kind = Self::metrics_kind(parts.uri.path(), &parts.method);
        RequestBody::new(header_flags, body).discard();
        self.metrics.request_rejected(kind, "not_ready");
        let problem = Problem::new(
            ErrorCode::NotReady,
            "the request was queued while this node was paused; nothing was done; retry if it is \
             still needed",
        );
        let mut response = self.rejection_response(&parts, problem);
        response.headers_mut().insert(headers::REQUEST_ID, id);
        response.map(ResponseBody::from)
    }
}
