//! Rejects requests that were queued in socket buffers while the process was paused.

use hyper::body::Incoming;
use hyper::{Request, Response};

use crate::Api;
use crate::body::RequestBody;
use crate::headers::{self, RequestHeaders};
use crate::problem::{Code, Problem};
use crate::sent::Sent;

impl Api {
    /// Rejects a request that was queued during a process pause. Its client may have timed out and
    /// sent a newer write to another node.
    pub fn refuse_late(&self, request: Request<Incoming>) -> Response<Sent> {
        let said = RequestHeaders::by(request.headers());
        let id = self.ids.of(said, request.headers());
        let method = request.method().clone();
        let kind = Self::kind(request.uri().path(), &method);
        RequestBody::new(said, request.into_body()).discard();
        self.metrics.request_refused(kind, "not_ready");
        let problem = Problem::new(
            Code::NotReady,
            "the request waited in this node, which stood still for a while; nothing was done; send \
             it again if you still want it",
        );
        let mut response = problem.to(&method).into_response();
        response.headers_mut().insert(headers::REQUEST_ID, id);
        response.map(Sent::from)
    }
}
