//! Endpoint definitions and request routing.
//!
//! Each endpoint is a constant next to its handler, and `Endpoint::ALL` is the only list of them.
//! Routing, the `Allow` header, authorization, metrics and `openapi.json` are all derived from it.

use std::ops::Range;
use std::pin::Pin;

use hyper::{Method, Response};
use kinfold_node::metrics::EndpointKind;

use crate::access::RequiredPermission;
use crate::path::{self, PathSegments};
use crate::problem::Problem;
use crate::response_body::ResponseBody;
use crate::{Api, ApiRequest, ApiResult};

/// A set of URL paths served by one handler.
pub struct Endpoint {
    /// Each path template with its OpenAPI definition, in the shorthand described in
    /// [`openapi`](crate::openapi). The definition is empty for undocumented paths.
    pub paths: &'static [(&'static str, &'static str)],
    /// The supported methods, formatted for the `Allow` header.
    pub methods: &'static str,
    pub category: EndpointCategory,
    /// The permission required to call this endpoint.
    pub permission: RequiredPermission,
    /// The `kind` label in `/metrics`. Item requests are labelled by method instead.
    pub metric_label: &'static str,
    pub handler: Handler,
}

/// The category of an endpoint, which affects admission and logging.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndpointCategory {
    /// Data requests. They are rejected until the node has synced its access keys.
    Items,
    /// Administrative requests for the cluster's settings and status.
    Cluster,
    /// Health checks and peer connections. They are served even above the connection limit, and
    /// their failures are not logged because they are polled constantly.
    Health,
}

/// The handler to which an endpoint's requests are dispatched.
pub enum Handler {
    /// Dispatches to `Api::dispatch_item`. Single-item requests are the hot path, so they avoid a
    /// boxed future.
    Item,
    /// The peer transport, which takes over the connection.
    Peer,
    /// A handler function, called with the URL path segments from the route's first `{parameter}`
    /// through its last.
    Function(for<'a> fn(&'a Api, &'a [&'a str], &'a mut ApiRequest<'_>) -> HandlerFuture<'a>),
}

/// The boxed future returned by a handler function.
pub type HandlerFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, Problem>> + Send + 'a>>;

/// Adapts a handler that returns a fully buffered response.
pub fn buffered<'a>(response: impl Future<Output = ApiResult> + Send + 'a) -> HandlerFuture<'a> {
    Box::pin(async { Ok(response.await?.map(ResponseBody::from)) })
}

/// The HTTP methods of read-only endpoints.
pub const READ_METHODS: &str = "GET, HEAD";

impl Endpoint {
    const ITEM: &'static Self = &Self::ITEMS;

    /// Returns the endpoint for `path` and the raw segments from its first parameter to its last,
    /// or `None` if no route matches. For an item, the segments start with the table name and
    /// `items`.
    pub fn find(path: &str) -> Option<(&'static Self, PathSegments<'_>)> {
        let segments = path::segments(path);
        // Match any item path and leave its remaining segments to the item handler: their meaning
        // depends on whether the table has sort keys.
        if let ["v1", "tables", _, "items", _, ..] = *segments {
            return Some((Self::ITEM, segments.slice(2..segments.len())));
        }
        if let ["v1", "tables", _, "yjs", _, ..] = *segments {
            return Some((&Self::YJS_ROOM, segments.slice(2..segments.len())));
        }
        Self::ALL.iter().find_map(|endpoint| {
            let mut paths = endpoint.paths.iter();
            let param_range =
                paths.find_map(|(template, _)| match_template(template, &segments))?;
            Some((endpoint, segments.slice(param_range)))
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
    pub fn metrics_kind(&self, method: &Method) -> EndpointKind {
        match (&self.handler, method) {
            (Handler::Item, &Method::GET) => EndpointKind::Get,
            (Handler::Item, &Method::HEAD) => EndpointKind::Head,
            (Handler::Item, &Method::PUT) => EndpointKind::Put,
            (Handler::Item, &Method::DELETE) => EndpointKind::Delete,
            (Handler::Item, &Method::POST | &Method::PATCH) => EndpointKind::Operation,
            _ => EndpointKind::Other(self.metric_label),
        }
    }

    /// Fails with 405 if the endpoint does not support `method`. HEAD is handled as GET, and hyper
    /// omits the body.
    pub fn check_method(&self, method: &Method) -> Result<(), Problem> {
        let allow = self.methods;
        if allow.split(", ").any(|allowed| allowed == method.as_str()) {
            return Ok(());
        }
        let hint = match (self.category, allow) {
            (EndpointCategory::Items, READ_METHODS) => "; one item is written at its own path",
            _ => "",
        };
        Err(Problem::method_not_allowed(allow, format_args!("this path allows {allow}{hint}")))
    }
}

/// Cheaply checks whether `path` looks like an item path, for early load shedding.
/// [`Endpoint::find`] is authoritative.
pub fn is_item_path(path: &str) -> bool {
    path.strip_prefix("/v1/tables/")
        .and_then(|rest| rest.split_once('/'))
        .is_some_and(|(_, rest)| rest.starts_with("items/"))
}

/// Matches `path` against a template. Returns the segment range from the first parameter to the
/// last, or `None` on a mismatch.
fn match_template(template: &str, path: &[&str]) -> Option<Range<usize>> {
    let template = path::segments(template);
    let mut param_range = path.len()..path.len();
    for (index, (expected, actual)) in template.iter().zip(path).enumerate() {
        if expected.starts_with('{') {
            // Only two parameters may be empty: a partition key, which the handler rejects with a
            // specific error, and the file in `/console/`, which redirects.
            if actual.is_empty() && !matches!(*expected, "{partition_key}" | "{file}") {
                return None;
            }
            param_range = param_range.start.min(index)..index + 1;
        } else if expected != actual {
            return None;
        }
    }
    (template.len() == path.len()).then_some(param_range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_is_found_at_its_paths() {
        for endpoint in Endpoint::ALL {
            for (template, _) in endpoint.paths {
                let (found, path_params) = Endpoint::find(template).expect(template);
                assert_eq!(found.paths[0], endpoint.paths[0], "{template}");
                assert_eq!(is_item_path(template), endpoint.is_item(), "{template}");
                assert_eq!(path_params.is_empty(), !template.contains('{'), "{template}");
            }
        }
        for unknown in ["/v1", "/v1/tables/", "/v1/tables/t/", "/v1/cluster/x"] {
            assert!(Endpoint::find(unknown).is_none(), "{unknown}");
        }
    }

    #[test]
    fn extra_segments_after_operations_are_captured() {
        let found = Endpoint::find("/v1/tables/t/items/a/b/operations/c");
        let (_, path_params) = found.expect("an item's");
        assert_eq!(*path_params, ["t", "items", "a", "b", "operations", "c"]);
    }
}
