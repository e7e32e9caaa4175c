//! The API of a node that is still starting. It serves only `/healthz` and peers.

use hyper::Response;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;

use crate::endpoint::Endpoint;
use crate::problem::{ErrorCode, Problem};
use crate::{Api, Body};

impl Api {
    /// Makes this API reject every client request except `/healthz` with 503.
    pub fn for_starting_node(mut self) -> Self {
        self.is_starting = true;
        self
    }

    /// Returns true if this is the API of a node that is still starting.
    pub fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Returns the 503 response of a starting node, or `None` if the request is served. It precedes
    /// authorization, because the node has not loaded its access keys yet.
    pub(crate) fn startup_rejection(
        &self,
        parts: &Parts,
        endpoint: Option<&Endpoint>,
    ) -> Option<Box<Response<Body>>> {
        if !self.is_starting
            || parts.uri.path() == "/healthz"
            || endpoint.is_some_and(Endpoint::is_peer)
        {
            return None;
        }
        let reason = self.node.readiness.check().err();
        let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        let detail = format!("this node is starting{reason}; retry shortly or on another node");
        let mut response =
            self.rejection_response(parts, Problem::new(ErrorCode::NotReady, detail));
        // Signals that no endpoint of this node works yet, so any request may fail over.
        response.headers_mut().insert("kinfold-starting", HeaderValue::from_static("true"));
        Some(Box::new(response))
    }
}
