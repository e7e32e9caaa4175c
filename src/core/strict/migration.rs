//! Evaluates the migration of one item to the current version of its table's module.
//!
//! Guarantees: a migration never overwrites a concurrent write, never creates an item, and keeps
//! the item's TTL. An item that is up to date is not written, so retries need no deduplication.

use crate::derived::rows::internal_write;
use crate::entry::Change;
use crate::evaluate::{Evaluation, EvaluationContext, OperationResult};
use crate::request::{Request, Response, WriteOutcome};

/// Evaluates [`RequestKind::Migrate`](crate::request::RequestKind::Migrate) on an item that has
/// neither expired nor a write intent.
pub(crate) fn evaluate_migration(request: &Request, context: &EvaluationContext<'_>) -> Evaluation {
    let base_version = context.item.map(|item| item.version);
    let Some(module_run) = context.module_run.filter(|run| run.base_version == base_version) else {
        return Evaluation::RunOperation;
    };
    let respond = |outcome| Evaluation::Respond(Response::written(outcome));
    match (&module_run.result, context.item) {
        (OperationResult::Failed(rejection), _) => {
            Evaluation::Respond(Response::Rejected(rejection.clone()))
        }
        (OperationResult::Item { value, content_type, state }, Some(item)) => {
            if (value, content_type, state) == (&item.value, &item.content_type, &item.state) {
                return respond(WriteOutcome::Done { version: item.version });
            }
            let change = Change::Put {
                value: value.clone(),
                content_type: content_type.clone(),
                expires_at_us: item.expires_at_us,
                state: state.clone(),
            };
            let mut write = internal_write(request.key.clone(), change, context.now_us);
            write.dedup_record.outcome = WriteOutcome::Done { version: context.next_version };
            Evaluation::Propose { write, returned_item: None }
        }
        _ => respond(WriteOutcome::NotFound),
    }
}
