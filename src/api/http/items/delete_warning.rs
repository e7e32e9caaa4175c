//! Warns about a successful delete that left a data type's contents in place.
//!
//! A data type's whole state is one sibling, so an operation that the delete did not observe keeps the
//! item. Only a cart, set or map then loses what was read; see [`kinfold_protocol::editing::deletion`].
//! A read after the delete detects this, unless that operation is on other replicas.
//! Clients recognize the warnings by the prefix `not_deleted`.

use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::editing::deletion::removes_observed_contents;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use super::clear;
use crate::query::QuorumOptions;

/// How long the read may delay the response to a delete that has already succeeded.
const MAX_READ_MS: u64 = 1_000;

const READ_AGAIN: &str =
    "not_deleted: a concurrent operation kept the item; read it to see what remains";
const USE_CLEAR: &str = "not_deleted: a concurrent operation kept the item, including contents \
    that you had read; to remove exactly those, send the operation {\"clear\":true} with the \
    context of your read";
const DELETE_AGAIN: &str = "not_deleted: a concurrent operation kept the item, including contents \
    that you had read; read the item and delete it again";

/// Starts to read the item of a delete that returned `result`. The future yields the warning, or
/// `None` if the item is gone or the read fails. Reads nothing unless the table has a data type.
pub fn start_check<'a>(
    node: &Node,
    table: &Table,
    key: &ItemKey,
    quorum: QuorumOptions,
    result: &'a Response,
) -> impl Future<Output = Option<&'static str>> + use<'a> {
    let check = match result {
        Response::Written { context } if table.is_data_type() => {
            let read = node.requests.execute_item(ItemRequest {
                table: table.id,
                partition: node.cluster.partition(&table.name, &key.partition_key()),
                key: key.clone(),
                operation: ItemOperation::Get { raw: true },
                // Only `w` replicas are known to be reachable.
                r: quorum.r.min(quorum.w),
                w: quorum.w,
                strict_quorum: quorum.strict,
                timeout_ms: quorum.timeout_ms.min(MAX_READ_MS),
                idempotency: None,
                expires_at_us: None,
            });
            let warning = match clear::is_supported(table) {
                true if removes_observed_contents(table) => READ_AGAIN,
                true => USE_CLEAR,
                false => DELETE_AGAIN,
            };
            Some((read, context, warning))
        }
        _ => None,
    };
    async move {
        let (read, deleted, warning) = check?;
        let Response::Siblings { set, .. } = read.await else { return None };
        // A replica that has not received the delete still returns the deleted versions.
        let is_kept =
            set.siblings().any(|(dot, version)| !version.is_tombstone() && !deleted.covers(dot));
        is_kept.then_some(warning)
    }
}
