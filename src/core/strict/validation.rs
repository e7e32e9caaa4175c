//! Validates a client's write against the rules of its table, on the Raft leader.
//!
//! The schema is checked during evaluation. Modules run asynchronously, and the write is then
//! evaluated again.
//!
//! Guarantees: a module's result is used only for the exact old and new values that it saw, so
//! validation is atomic with the write. Followers never validate.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_attributes::item_write::ItemWrite;
use kinfold_causality::id::{ItemKey, TableId};

use crate::entry::Change;
use crate::evaluate::{Evaluation, EvaluationContext};
use crate::request::{Rejection, RequestKind, Response};
use crate::transactions::TransactionStep;

/// The validation settings of a table.
pub trait WriteRules: Debug + Send + Sync {
    /// Returns why a new value violates the table's schema, or `None` if it does not.
    fn schema_violation(&self, value: &[u8]) -> Option<String>;

    /// Returns whether a module must also accept each write.
    fn needs_module(&self) -> bool;
}

/// The change that a write would make to an item's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValueChange {
    /// The current value, or `None` if there is no item.
    pub old: Option<Bytes>,
    /// The new value and its content type, or `None` for a delete.
    pub new: Option<(Bytes, Arc<str>)>,
}

/// The decision of a table's modules about a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValidationResult {
    Accepted,
    /// The write is invalid, for this reason.
    Rejected(String),
    /// The validator failed or could not be run. A retry may succeed.
    Failed(Rejection),
}

/// The inputs for validating one write.
#[derive(Clone, Copy, Debug)]
pub struct WriteValidation<'a> {
    pub rules: &'a dyn WriteRules,
    /// The change that the table's modules last validated for this request, and their decision.
    pub module_result: Option<&'a (ValueChange, ValidationResult)>,
}

/// Returns whether a request has a client's write to a table that is not in `known_tables`.
pub(crate) fn writes_unknown_table(
    key: &ItemKey,
    kind: &RequestKind,
    known_tables: &BTreeSet<TableId>,
) -> bool {
    match kind {
        RequestKind::Put { .. }
        | RequestKind::Delete { .. }
        | RequestKind::ApplyOperation { .. }
        | RequestKind::DynamoDbWrite(_) => !known_tables.contains(&key.table()),
        RequestKind::Transact(transaction) => transaction
            .parts
            .iter()
            .any(|part| writes_unknown_table(&part.key, &part.kind, known_tables)),
        RequestKind::TransactionStep(step) => match &**step {
            TransactionStep::WriteIntent { kind, .. } => {
                writes_unknown_table(key, kind, known_tables)
            }
            _ => false,
        },
        _ => false,
    }
}

/// Returns why a write violates the table's rules, or `None` if it may be logged. If that is not
/// known, `Err` holds the leader's next action.
pub(crate) fn find_violation(
    kind: &RequestKind,
    change: &Change,
    context: &EvaluationContext<'_>,
) -> Result<Option<String>, Box<Evaluation>> {
    let Some(WriteValidation { rules, module_result }) = context.validation else {
        return Ok(None);
    };
    let new = match change {
        Change::Put { value, content_type, .. } => Some((value.clone(), content_type.clone())),
        Change::Delete => None,
        _ => return Ok(None),
    };
    if matches!(kind, RequestKind::DynamoDbWrite(write) if ItemWrite::recomputes_expiry(write)) {
        return Ok(None);
    }
    let change = ValueChange { old: context.item.map(|item| item.value.clone()), new };
    match module_result.filter(|(validated, _)| *validated == change).map(|(_, result)| result) {
        Some(ValidationResult::Accepted) => Ok(None),
        Some(ValidationResult::Rejected(reason)) => Ok(Some(reason.clone())),
        Some(ValidationResult::Failed(rejection)) => {
            Err(Box::new(Evaluation::Respond(Response::Rejected(rejection.clone()))))
        }
        None => match change.new.as_ref().and_then(|(value, _)| rules.schema_violation(value)) {
            None if rules.needs_module() => Err(Box::new(Evaluation::RunValidator(change))),
            violation => Ok(violation),
        },
    }
}
