//! Warns about a successful delete or clear that may have left a data type's contents in place.
//!
//! A data type's whole state is one sibling, so an operation that a delete did not observe keeps the
//! item. Only a cart, set or map then loses what was read; see [`kinfold_protocol::editing::deletion`].
//! A read after the removal detects this, because it waits for the operations that have begun.
//! Clients recognize the warnings by the prefix `not_deleted`, and one without evidence of kept
//! contents by `not_deleted: unconfirmed`.

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;

use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::editing::deletion::removes_observed_contents;
use kinfold_protocol::effect::ModuleResponse;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response, ValueResponse};
use kinfold_protocol::read_request;

use super::clear;
use crate::query::QuorumOptions;

/// How long the read may delay the response to a removal that has already succeeded.
const MAX_READ_MS: u64 = 1_000;

const READ_AGAIN: &str =
    "not_deleted: a concurrent operation kept the item; read it to see what remains";
const USE_CLEAR: &str = "not_deleted: a concurrent operation kept the item, including contents \
    that you had read; to remove exactly those, send the operation {\"clear\":true} with the \
    context of your read";
const DELETE_AGAIN: &str = "not_deleted: a concurrent operation kept the item, including contents \
    that you had read; read the item and delete it again";
const IS_NEW: &str = "not_deleted: the item was created after your read, and is kept";
const NOT_CLEARED: &str = "not_deleted: if a product was added eight times since your read, the \
    cart still has the quantity of it that you read; compare the cart with your read, and set that \
    product's quantity";
const NOT_CONFIRMED: &str = "not_deleted: unconfirmed: a replica did not respond, so a concurrent \
    operation on it may keep contents that you had read; read the item again";

/// A request that removes what its client has read.
#[derive(Clone, Copy)]
pub enum Removal<'a> {
    Delete,
    /// The operation `clear`, with the context of the client's read.
    Clear(&'a Context),
}

/// Starts to read the item of a removal that returned `result`. The future yields the warning, if
/// any. Reads nothing if the table's removals are always complete.
pub fn start_check<'a>(
    node: &'a Node,
    (table, key): (&'a Table, &'a ItemKey),
    quorum: QuorumOptions,
    removal: Removal<'a>,
    result: &'a Response,
) -> impl Future<Output = Option<&'static str>> + use<'a> {
    let may_keep_contents = match removal {
        Removal::Delete => table.is_data_type(),
        Removal::Clear(_) => clear::sums_additions(table),
    };
    let result = if let Response::Warned(result, _) = result { result } else { result };
    let check = match result {
        Response::Value(ValueResponse { context, .. }) | Response::Written { context }
            if may_keep_contents =>
        {
            let read = node.requests.execute_item(ItemRequest {
                table: table.id,
                partition: node.cluster.partition(&table.name, &key.partition_key()),
                key: key.clone(),
                operation: ItemOperation::GetAfterOperations,
                // Applies during an upgrade. Only `w` replicas are known to be reachable.
                r: quorum.r.min(quorum.w),
                w: quorum.w,
                strict_quorum: quorum.strict,
                timeout_ms: quorum.timeout_ms.min(MAX_READ_MS),
                idempotency: None,
                expires: Default::default(),
            });
            Some((read, context))
        }
        _ => None,
    };
    async move {
        let (read, written) = check?;
        let item = read.await;
        let warning = warning(table, removal, written, &item)?;
        if let Response::Siblings { set, .. } = &item
            && let Some(module) = table.module.as_ref().filter(|_| table.has_documents())
        {
            // The module decides whether a delete wins over the concurrent edits.
            let merged = node.modules.call(read_request(table, key, module, set)).await;
            return (!matches!(merged, ModuleResponse::Done { value: None, .. }))
                .then_some(warning);
        }
        Some(warning)
    }
}

/// Returns the warning for a removal that returned the context `written`, given the read after it.
fn warning(
    table: &Table,
    removal: Removal<'_>,
    written: &Context,
    item: &Response,
) -> Option<&'static str> {
    match (removal, item) {
        (Removal::Delete, Response::Siblings { set, .. }) => {
            // A replica that has not received the delete still returns the deleted versions.
            let mut kept = set.siblings().filter(|(dot, _)| !written.covers(*dot));
            let is_successor = written.incarnation() < set.context().incarnation();
            let warning = match clear::is_supported(table) {
                _ if table.has_documents()
                    && (is_successor || ClientBase::of(written) == ClientBase::Absent) =>
                {
                    IS_NEW
                }
                true if removes_observed_contents(table) => READ_AGAIN,
                true => USE_CLEAR,
                false => DELETE_AGAIN,
            };
            kept.any(|(_, version)| !version.is_tombstone()).then_some(warning)
        }
        (Removal::Clear(read), Response::Siblings { set, .. }) => {
            clear::may_have_summed(read, written, set.context()).then_some(NOT_CLEARED)
        }
        (Removal::Clear(read), Response::Rejected(_))
            if clear::may_have_summed(read, written, written) =>
        {
            Some(NOT_CLEARED)
        }
        (Removal::Delete, Response::Rejected(_)) if removes_observed_contents(table) => None,
        (_, Response::Rejected(_)) => Some(NOT_CONFIRMED),
        _ => None,
    }
}
