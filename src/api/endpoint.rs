//! Describes endpoints, and finds the one for a path.
//!
//! Promises: the constant of an endpoint is in the file that answers its requests and has
//! everything that other files need to know of it; `Endpoint::ALL` is the only list of them.
//! Routing, `Allow`, rights, metrics and `openapi.json` use it.

use std::ops::Range;
use std::pin::Pin;

use hyper::{Method, Response};

use super::access::Right;
use super::path::{self, Segments};
use super::problem::Problem;
use super::sent::Sent;
use super::{Answer, Api, Call};
use crate::metrics::Kind;

/// One or more paths that are answered by the same code.
pub struct Endpoint {
    /// Each path, with its description for [`openapi`](super::openapi) in the short form that is
    /// explained there; empty if the path is not published.
    pub paths: &'static [(&'static str, &'static str)],
    /// The methods of the paths, in the form of `Allow`.
    pub methods: &'static str,
    pub about: About,
    /// The right that a request needs.
    pub right: Right,
    /// The `kind` of its requests in `/metrics`; those for items are told apart by their method.
    pub metric: &'static str,
    pub handler: Handler,
}

/// The subject of an endpoint's requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum About {
    /// Clients' items. Keys are refused until the node knows which ones are still valid.
    Items,
    /// The cluster's settings and state, for operators.
    Cluster,
    /// The node's own state. These requests are answered even on connections for which there is no
    /// room, and their failures are not logged: monitors and peers ask all the time.
    Life,
}

/// How an endpoint's requests are answered.
pub enum Handler {
    /// By `Api::answer_item`, for requests for items: most requests are of this kind, so they are
    /// spared an allocation.
    Item,
    /// By the transport, for peers, which take over the connection.
    Peer,
    /// By this function. It gets the path's segments from the first variable one to the last.
    Call(for<'a> fn(&'a Api, &'a [&'a str], &'a mut Call<'_>) -> Reply<'a>),
}

/// The future of an answer.
pub type Reply<'a> = Pin<Box<dyn Future<Output = Result<Response<Sent>, Problem>> + Send + 'a>>;

/// An answer whose body is sent as a whole.
pub fn whole<'a>(answer: impl Future<Output = Answer> + Send + 'a) -> Reply<'a> {
    Box::pin(async { Ok(answer.await?.map(Sent::from)) })
}

/// The methods of endpoints that can only be read.
pub const READ: &str = "GET, HEAD";

impl Endpoint {
    const ITEM: &'static Self = &Self::ITEMS;

    /// Finds the endpoint for a path. Returns it with the raw segments from the first variable one
    /// to the last. Those of an item begin with its table and the word `items`.
    pub fn find(path: &str) -> Option<(&'static Self, Segments<'_>)> {
        let segments = path::segments(path);
        // The meaning of an item's path depends on its table, see `items.rs`.
        if let ["v1", "tables", _, "items", _, ..] = *segments {
            return Some((Self::ITEM, segments.at(2..segments.len())));
        }
        Self::ALL.iter().find_map(|endpoint| {
            let mut paths = endpoint.paths.iter();
            let varying = paths.find_map(|(template, _)| varying(template, &segments))?;
            Some((endpoint, segments.at(varying)))
        })
    }

    /// Whether requests are for single items.
    pub fn is_item(&self) -> bool {
        matches!(self.handler, Handler::Item)
    }

    /// Whether requests come from peers.
    pub fn is_peer(&self) -> bool {
        matches!(self.handler, Handler::Peer)
    }

    /// How a request of this method is counted.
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

    /// Refuses methods that the endpoint does not have. HEAD goes with GET: hyper leaves out the
    /// body.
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

/// Whether a path may be that of an item, without a full parse. This is for early refusals;
/// [`Endpoint::find`] decides.
pub fn is_item(path: &str) -> bool {
    path.strip_prefix("/v1/tables/")
        .and_then(|rest| rest.split_once('/'))
        .is_some_and(|(_, rest)| rest.starts_with("items/"))
}

/// If the path matches the template, the range from its first variable segment to its last.
fn varying(template: &str, path: &[&str]) -> Option<Range<usize>> {
    let template = path::segments(template);
    let mut varying = path.len()..path.len();
    for (place, (expected, given)) in template.iter().zip(path).enumerate() {
        if expected.starts_with('{') {
            // An empty key is accepted here and refused later with a reason, and `/console/` leads
            // to the console. A name is never empty.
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
