//! What clients are told about things that this node does not know.
//!
//! A node that has just started may not have heard of the cluster's tables yet, or may wait to
//! make one of its config file. Promise: it never says then that there is no such table: the client would
//! believe it.

use super::path;
use super::problem::{Code, Problem};
use crate::node::Node;
use crate::protocol::message::Refusal;

/// The answer about a table that this node does not know.
pub(super) fn no_such_table(service: &Node) -> Problem {
    match service.knows_all_tables() {
        Ok(()) => Problem::no_such_table(),
        Err(reason) => Refusal::NotReady(reason).into(),
    }
}

/// Returns the refusal, unless it may be due to something that this node has not heard yet: the
/// client would take it for the cluster's answer.
pub(super) fn unless_early(service: &Node, problem: Problem) -> Problem {
    match service.readiness() {
        Ok(()) => problem,
        Err(reason) => Refusal::NotReady(reason).into(),
    }
}

/// The answer about an unknown table, with a hint for a misspelt name. `segment` is the name as it
/// stands in the path.
pub(super) fn no_table_called(service: &Node, segment: &str) -> Problem {
    let Ok(()) = service.knows_all_tables() else {
        return no_such_table(service);
    };
    let name = path::decode(segment).unwrap_or_default();
    let name = String::from_utf8_lossy(&name);
    let name = path::shorten(&name);
    Problem::new(
        Code::NoSuchTable,
        format_args!("there is no table {name:?}; GET /v1/tables shows those that there are"),
    )
}
