//! Errors for tables that this node does not know.
//!
//! A node that has just started may not have received the catalog yet, or may be waiting to create
//! a table from its config file. It then returns `not_ready`, because a client would treat
//! `no_such_table` as authoritative.

use kinfold_node::Node;
use kinfold_protocol::message::Rejection;

use crate::path;
use crate::problem::{ErrorCode, Problem};

/// Returns `no_such_table`, or `not_ready` if this node's catalog may be incomplete.
pub(super) fn no_such_table(node: &Node) -> Problem {
    match node.readiness.check_catalog_complete() {
        Ok(()) => Problem::no_such_table(),
        Err(reason) => Rejection::NotReady(reason.to_string()).into(),
    }
}

/// Fails with `not_ready` until the node has the cluster's catalog. A backup or a deployment tool
/// would treat an empty list of tables, modules or access keys as authoritative.
pub(super) fn require_catalog(node: &Node) -> Result<(), Problem> {
    node.readiness.check_joined().map_err(|reason| Rejection::NotReady(reason.to_string()).into())
}

/// Returns `not_ready` if the config file defines the table `name`, but it is not created yet.
pub(super) fn blocked_table(node: &Node, name: &str) -> Option<Problem> {
    node.readiness.blocked_table_reason(name).map(|reason| Rejection::NotReady(reason).into())
}

/// Returns `problem` if the node is ready. Otherwise returns `not_ready`, because the error may be
/// due to stale local state.
pub(super) fn or_not_ready(node: &Node, problem: Problem) -> Problem {
    match node.readiness.check() {
        Ok(()) => problem,
        Err(reason) => Rejection::NotReady(reason.to_string()).into(),
    }
}

/// Returns a `no_such_table` error that quotes the table name, or `not_ready` if this node's
/// catalog may be incomplete. `segment` is the percent-encoded table name.
pub(super) fn no_such_table_named(node: &Node, segment: &str) -> Problem {
    let Ok(()) = node.readiness.check_catalog_complete() else {
        return no_such_table(node);
    };
    let name = path::decode(segment).unwrap_or_default();
    let name = String::from_utf8_lossy(&name);
    if let Some(problem) = blocked_table(node, &name) {
        return problem;
    }
    let name = path::truncate(&name);
    Problem::new(
        ErrorCode::NoSuchTable,
        format_args!("there is no table {name:?}; GET /v1/tables lists all tables"),
    )
}
