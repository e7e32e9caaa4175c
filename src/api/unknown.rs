//! Errors for tables that this node does not know.
//!
//! A node that has just started may not have received the catalog yet, or may be waiting to create
//! a table from its config file. It then returns `not_ready`, because a client would treat
//! `no_such_table` as authoritative.

use super::path;
use super::problem::{Code, Problem};
use crate::node::Node;
use crate::protocol::message::Refusal;

/// Returns `no_such_table`, or `not_ready` if this node's catalog may be incomplete.
pub(super) fn no_such_table(service: &Node) -> Problem {
    match service.knows_all_tables() {
        Ok(()) => Problem::no_such_table(),
        Err(reason) => Refusal::NotReady(reason).into(),
    }
}

/// Returns `problem` if the node is ready. Otherwise returns `not_ready`, because the error may be
/// due to stale local state.
pub(super) fn unless_early(service: &Node, problem: Problem) -> Problem {
    match service.readiness() {
        Ok(()) => problem,
        Err(reason) => Refusal::NotReady(reason).into(),
    }
}

/// Works like [`no_such_table`], but quotes the name to help find typos. `segment` is the
/// percent-encoded table name.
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
