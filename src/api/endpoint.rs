//! Endpoint definitions and request routing.
//!
//! Each endpoint is a constant next to its handler, and `Endpoint::ALL` is the only list of them.
//! Routing, the `Allow` header, authorization, metrics and `openapi.json` are all derived from it.

use std::ops::Range;
use std::pin::Pin;

use hyper::{Method, Response};

use super::access::Right;
use super::path::{self, Segments};
use super::problem::Problem;
use super::sent::Sent;
use super::{Answer, Api, Call};
use crate::metrics::Kind;

/// A set of URL paths served by one handler.
pub struct Endpoint {
    /// Each path template with its OpenAPI definition, in the shorthand described in
    /// [`openapi`](super::openapi). The definition is empty for undocumented paths.
    pub paths: &'static [(&'static str, &'static str)],
    /// The supported methods, formatted for the `Allow` header.
    pub methods: &'static str,
    pub about: About,
    /// The permission required to call this endpoint.
    pub right: Right,
    /// The `kind` label in `/metrics`. Item requests are labelled by method instead.
    pub metric: &'static str,
    pub handler: Handler,
}

/// The category of an endpoint, which affects admission and logging.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum About {
    /// Data requests. They are rejected until the node has synced its access keys.
    Items,
    /// Administrative requests for the cluster's settings and status.
    Cluster,
    /// Health checks and peer connections. They are served even above the connection limit, and
    /// their failures are not logged because they are polled constantly.
    Life,
}

/// The handler to which an endpoint's requests are dispatched.
pub enum Handler {
    /// `Api::dispatch_item`. Item requests are the hot path, so they avoid a boxed future.
    Item,
    /// The peer transport, which takes over the connection.
    Peer,
    /// A handler function. It receives the path segments from the first parameter to the last.
    Call(for<'a> fn(&'a Api, &'a [&'a str], &'a mut Call<'_>) -> Reply<'a>),
}

/// The boxed future returned by a handler function.
pub type Reply<'a> = Pin<Box<dyn Future<Output = Result<Response<Sent>, Problem>> + Send + 'a>>;

/// Adapts a handler that returns a fully buffered response.
pub fn whole<'a>(answer: impl Future<Output = Answer> + Send + 'a) -> Reply<'a> {
    Box::pin(async { Ok(answer.await?.map(Sent::from)) })
}

/// The HTTP methods of read-only endpoints.
pub const READ: &str = "GET, HEAD";

impl Endpoint {
    const ITEM: &'static Self = &Self::ITEMS;

    /// Returns the endpoint for `path` and the raw segments from its first parameter to its last,
    /// or `None` if no route matches. For an item, the segments start with the table name and
    /// `items`.
    pub fn find(path: &str) -> Option<(&'static Self, Segments<'_>)> {
        let segments = path::segments(path);
        // The item handler parses the rest of the path, because its meaning depends on whether the
        // table has sort keys.
        if let ["v1", "tables", _, "items", _, ..] = *segments {
            return Some((Self::ITEM, segments.at(2..segments.len())));
        }
        Self::ALL.iter().find_map(|endpoint| {
            let mut paths = endpoint.paths.iter();
            let varying = paths.find_map(|(template, _)| varying(template, &segments))?;
            Some((endpoint, segments.at(varying)))
        })
    }

    /// Returns true for the single-item endpoint.
    pub fn is_item(&self) -> bool {
        matches!(self.handler, Handler::Item)
    }

    /// Returns true for the peer connection endpoint.
    pub fn is_peer(&self) -> bool {
        matches!(self.handler, Handler::Peer)
    }

    /// Returns the metrics label for a request with `method`.
    pub fn kind(&self, method: &Method) -> Kind {
        match (&self.handler, method) {
            (Handler::Item, &Method::GET) => Kind::Get,
            (Handler::Item, &Method::HEAD) => Kind::Head,
            (Handler::Item, &Method::PUT) => Kind::Put,
            (Handler::Item, &Method::DELETE) => Kind::Delete,
            (Handler::Item, &Method::POST) => Kind::Operation,
            _ => Kind::Other(self.metric),
        }
    }

    /// Fails with 405 if the endpoint does not support `method`. HEAD is handled as GET, and hyper
    /// omits the body.
    pub fn require(&self, method: &Method) -> Result<(), Problem> {
        let allow = self.methods;
        if allow.split(", ").any(|allowed| allowed == method.as_str()) {
            return Ok(());
        }
        let hint = match (self.about, allow) {
            (About::Items, READ) => "; one item is written at its own path",
            _ => "",
        };
        Err(Problem::method_not_allowed(allow, format_args!("this path takes {allow}{hint}")))
    }
}

/// Cheaply checks whether `path` looks like an item path, for early load shedding.
/// [`Endpoint::find`] is authoritative.
pub fn is_item(path: &str) -> bool {
    path.strip_prefix("/v1/tables/")
        .and_then(|rest| rest.split_once('/'))
        .is_some_and(|(_, rest)| rest.starts_with("items/"))
}

/// Matches `path` against a template. Returns the segment range from the first parameter to the
/// last, or `None` on a mismatch.
fn varying(template: &str, path: &[&str]) -> Option<Range<usize>> {
    let template = path::segments(template);
    let mut varying = path.len()..path.len();
    for (place, (expected, given)) in template.iter().zip(path).enumerate() {
        if expected.starts_with('{') {
            // Only two parameters may be empty: a partition key, which the handler rejects with a
            // specific error, and the file in `/console/`, which redirects.
            if given.is_empty() && !matches!(*expected, "{partition_key}" | "{file}") {
                return None;
            }
            varying = varying.start.min(place)..place + 1;
        } else if expected != given {
            return None;
        }
    }
    (template.len() == path.len()).then_some(varying)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_is_found_at_its_paths() {
        for endpoint in Endpoint::ALL {
            for (template, _) in endpoint.paths {
                let (found, captured) = Endpoint::find(template).expect(template);
                assert_eq!(found.paths[0], endpoint.paths[0], "{template}");
                assert_eq!(is_item(template), endpoint.is_item(), "{template}");
                assert_eq!(captured.is_empty(), !template.contains('{'), "{template}");
            }
        }
        for unknown in ["/v1", "/v1/tables/", "/v1/tables/t/", "/v1/cluster/x"] {
            assert!(Endpoint::find(unknown).is_none(), "{unknown}");
        }
    }

    #[test]
    fn what_is_too_long_does_not_pass_for_an_operation() {
        let found = Endpoint::find("/v1/tables/t/items/a/b/operations/c");
        let (_, captured) = found.expect("an item's");
        assert_eq!(*captured, ["t", "items", "a", "b", "operations", "c"]);
    }
}
