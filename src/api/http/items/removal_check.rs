//! Checks that a stored delete or clear has removed what its client had read.
//!
//! The coordinator rejects a removal that cannot work, but it does not see a write that another node is
//! coordinating at the same time. A read after the removal does, because it waits for the operations that
//! have begun. Clients recognize the warnings by the prefix `not_deleted`, and one without evidence of kept
//! contents by `not_deleted: unconfirmed`.

use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::editing::{deletion, has_unseen_writes};
use kinfold_protocol::effect::ModuleResponse;
use kinfold_protocol::format::operation_body::inseparable_writes;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response, ValueResponse};
use kinfold_protocol::{read_request, trial_clear_request};

use crate::query::QuorumOptions;

/// How long the read may delay the response to a removal that is stored already.
const MAX_READ_MS: u64 = 1_000;

const NOT_CLEARED: &str = "not_deleted: a product was added eight times while the cart was cleared, so \
    it still has the quantity that you read; compare the cart with your read, and set that quantity";
const NOT_CONFIRMED: &str = "not_deleted: unconfirmed: a replica did not respond, so a concurrent \
    operation on it may keep contents that you had read; read the item again";

/// A request that removes what its client has read.
#[derive(Clone, Copy)]
pub enum CheckedRemoval<'a> {
    Delete,
    /// The operation `clear`, with the context of the client's read.
    Clear(&'a Context),
}

/// The warning for a removal, if any, or the rejection of a delete that has lost to a concurrent write.
pub type CheckResult = Result<Option<&'static str>, Rejection>;

/// Starts to read the item of a removal that returned `result`. Reads nothing if the table's removals
/// are always complete.
pub fn start_check<'a>(
    node: &'a Node,
    (table, key): (&'a Table, &'a ItemKey),
    quorum: QuorumOptions,
    removal: CheckedRemoval<'a>,
    result: &'a Response,
) -> impl Future<Output = CheckResult> + use<'a> {
    let may_keep_contents = match removal {
        CheckedRemoval::Delete => {
            deletion::may_combine_writes(table) && !deletion::clears_counter(table)
        }
        CheckedRemoval::Clear(_) => deletion::sums_additions(table),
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
        let Some((read, written)) = check else { return Ok(None) };
        let is_cart = deletion::sums_additions(table);
        match (read.await, removal) {
            (Response::Siblings { set, .. }, _) if is_cart => {
                let read = if let CheckedRemoval::Clear(read) = removal { read } else { written };
                let has_raced = has_unseen_writes(written, set.context());
                Ok((has_raced && is_summed(node, (table, key), &set, read).await)
                    .then_some(NOT_CLEARED))
            }
            (Response::Siblings { set, .. }, _)
                if has_lost(node, (table, key), &set, written).await =>
            {
                Err(Rejection::PatchConflict(
                    "a concurrent write has kept the item; read it and delete it again".to_owned(),
                ))
            }
            (Response::Rejected(_), CheckedRemoval::Delete) if is_cart || !table.is_data_type() => {
                Ok(None)
            }
            (Response::Rejected(_), _) => Ok(Some(NOT_CONFIRMED)),
            _ => Ok(None),
        }
    }
}

/// Returns whether a cart has summed an addition that was `read` with later ones.
async fn is_summed(
    node: &Node,
    (table, key): (&Table, &ItemKey),
    set: &SiblingSet,
    read: &Context,
) -> bool {
    let Some(request) = trial_clear_request(table, (key, set), read) else { return false };
    let reply = node.modules.call(request).await;
    matches!(reply, ModuleResponse::BadOperation { reason, .. } if inseparable_writes(&reason).is_some())
}

/// Returns whether the item still has contents that a delete with the context `written` has read.
async fn has_lost(
    node: &Node,
    (table, key): (&Table, &ItemKey),
    set: &SiblingSet,
    written: &Context,
) -> bool {
    let is_kept =
        table.lifecycle(set, 0).exists() && deletion::leaves_contents(table, set, written);
    let Some(module) = table.module.as_ref().filter(|_| is_kept) else { return false };
    // A user's module decides itself whether a delete wins.
    let merged = node.modules.call(read_request(table, key, module, set)).await;
    !matches!(merged, ModuleResponse::Done { value: None, .. })
}
