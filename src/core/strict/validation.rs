//! Validates a client's write against the rules of its table, on the Raft leader.
//!
//! Cheap checks run during evaluation. Others run asynchronously, and the write is then evaluated
//! again.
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
    /// Validates a change, or returns `None` if that must be done asynchronously.
    fn validate_if_cheap(&self, change: &ValueChange) -> Option<ValidationResult>;
}

/// The change that a write would make to an item's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValueChange {
    /// The current value, or `None` if there is no item.
    pub old: Option<Bytes>,
    /// The new value and its content type, or `None` for a delete.
    pub new: Option<(Bytes, Arc<str>)>,
    /// When the new value expires, or `None` if it does not.
    pub expiry: Option<ValueExpiry>,
}

/// The expiry of a written value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueExpiry {
    /// The expiry time, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The time from the write's evaluation until then.
    pub ttl_us: u64,
}

impl ValueExpiry {
    /// Returns the expiry of a value that is written at `now_us`.
    pub fn new(at_us: u64, now_us: u64) -> Self {
        ValueExpiry { at_us, ttl_us: at_us.saturating_sub(now_us) }
    }
}

impl ValueChange {
    /// Returns whether two evaluations of a write make the same change. A request fixes either the
    /// expiry time or the TTL, and the other one moves with the clock.
    fn is_same_as(&self, other: &ValueChange) -> bool {
        let has_same_expiry = match (self.expiry, other.expiry) {
            (Some(one), Some(other)) => one.at_us == other.at_us || one.ttl_us == other.ttl_us,
            (one, other) => one == other,
        };
        has_same_expiry && self.old == other.old && self.new == other.new
    }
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
    let change = ValueChange {
        old: context.item.map(|item| item.value.clone()),
        new,
        expiry: change.expires_at_us().map(|at_us| ValueExpiry::new(at_us, context.now_us)),
    };
    let result = match module_result {
        Some((validated, result)) if validated.is_same_as(&change) => Some(result.clone()),
        _ => rules.validate_if_cheap(&change),
    };
    match result {
        Some(ValidationResult::Accepted) => Ok(None),
        Some(ValidationResult::Rejected(reason)) => Ok(Some(reason)),
        Some(ValidationResult::Failed(rejection)) => {
            Err(Box::new(Evaluation::Respond(Response::Rejected(rejection))))
        }
        None => Err(Box::new(Evaluation::RunValidator(change))),
    }
}
