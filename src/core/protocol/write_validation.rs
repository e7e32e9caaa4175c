//! Applies a table's validation settings to a client's write, in eventual and strict tables.
//!
//! The order is `json_schema`, `check_values`, `validator`. If the validator fails, the write is
//! rejected. If the reconciler fails during `check_values`, the write proceeds, so that a faulty
//! merge function cannot block writes.
//!
//! Concurrent operations can merge into a value that violates the schema. An operation is then also
//! accepted if it makes no violation worse, so that clients can repair the item step by step.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::Table;
use kinfold_strict::request::Rejection;
use kinfold_strict::validation::{ValidationResult, ValueChange, WriteRules};

use crate::effect::{
    ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask, SchemaCheck, ValidatedWrite,
};
use crate::item::rendering::module_request;
use crate::strict_tables::conversions::STRICT_ITEM_ACTOR;

/// Maximum length of a rejection's reason, which is stored in deduplication records.
const MAX_REASON_BYTES: usize = 1 << 10;

/// A table that validates writes.
#[derive(Debug)]
pub(crate) struct TableRules(Arc<Table>);

impl TableRules {
    /// Returns `None` if the table has no validation settings.
    pub fn of(table: &Arc<Table>) -> Option<Self> {
        has_rules(table).then(|| TableRules(table.clone()))
    }
}

impl WriteRules for TableRules {
    fn validate_if_cheap(&self, change: &ValueChange) -> Option<ValidationResult> {
        if needs_module(&self.0) {
            return None;
        }
        Some(match check_schema_if_cheap(&self.0, change)? {
            Ok(()) => ValidationResult::Accepted,
            Err(reason) => ValidationResult::Rejected(truncated(reason)),
        })
    }
}

/// Returns whether the table has validation settings.
pub(crate) fn has_rules(table: &Table) -> bool {
    table.definition.json_schema.is_some() || needs_module(table)
}

fn needs_module(table: &Table) -> bool {
    table.definition.validator.is_some() || checks_values(table)
}

/// Returns `None` if the check must run off the protocol thread.
fn check_schema_if_cheap(table: &Table, change: &ValueChange) -> Option<Result<(), String>> {
    match &change.new {
        Some((value, _)) => table.definition.check_json_schema_if_cheap(value),
        None => Some(Ok(())),
    }
}

fn checks_values(table: &Table) -> bool {
    table.definition.check_values && table.module.is_some() && !table.is_data_type()
}

fn truncated(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
    reason
}

/// The checks of one write.
#[derive(Debug)]
pub(crate) struct WriteChecks {
    table: Arc<Table>,
    key: ItemKey,
    change: ValueChange,
    now_us: u64,
    /// The request for the value before an operation, which is made only if the schema rejects the
    /// new one.
    previous_view: Option<Box<ModuleRequest>>,
    /// The rule whose result is pending.
    rule: Rule,
}

#[derive(Clone, Copy, Debug)]
enum Rule {
    Schema,
    PreviousView,
    Reconciler,
    Validator,
}

/// The next step of [`WriteChecks`].
pub(crate) enum CheckStep {
    /// Run the call, and pass its response to [`WriteChecks::on_response`].
    Call(Box<WriteChecks>, CheckCall),
    Finished(ValidationResult),
}

/// A check that runs off the protocol thread.
pub enum CheckCall {
    Schema(SchemaCheck),
    Module(Box<ModuleRequest>),
}

impl WriteChecks {
    /// Starts validating a write.
    pub fn start(
        table: &Arc<Table>,
        key: ItemKey,
        change: ValueChange,
        previous_view: Option<Box<ModuleRequest>>,
        now_us: u64,
    ) -> CheckStep {
        // A restore or a copy replays deletions as ordinary deletes.
        if change.new.is_none() && table.definition.restoring.is_some() {
            return CheckStep::Finished(ValidationResult::Accepted);
        }
        let schema_result = check_schema_if_cheap(table, &change);
        let checks = WriteChecks {
            table: table.clone(),
            key,
            change,
            now_us,
            previous_view,
            rule: Rule::Schema,
        };
        match schema_result {
            Some(Ok(())) => checks.call_reconciler(),
            Some(Err(reason)) => checks.on_response(ModuleResponse::Rejected(reason)),
            None => checks.call_schema(None),
        }
    }

    fn call_schema(mut self, previous: Option<Bytes>) -> CheckStep {
        let (value, _) = self.change.new.clone().expect("a schema accepts every delete");
        let check = SchemaCheck { table: self.table.clone(), value, previous };
        self.rule = Rule::Schema;
        self.call(CheckCall::Schema(check))
    }

    fn call(self, call: CheckCall) -> CheckStep {
        CheckStep::Call(Box::new(self), call)
    }

    fn call_reconciler(mut self) -> CheckStep {
        let reconciler = self.table.module.as_ref().filter(|_| checks_values(&self.table));
        let Some((module, (value, content_type))) = reconciler.zip(self.change.new.clone()) else {
            return self.call_validator();
        };
        // The write has no dot yet, so it gets a placeholder.
        let dot = Dot { actor: STRICT_ITEM_ACTOR, counter: 1 };
        let version = Version::new(Some(value), content_type, self.now_us);
        let request = ModuleRequest {
            task: ModuleTask::CheckValue,
            siblings: vec![ModuleSibling { dot, version }],
            ..module_request(&self.table, &self.key, module, &SiblingSet::new())
        };
        self.rule = Rule::Reconciler;
        self.call(CheckCall::Module(Box::new(request)))
    }

    fn call_validator(mut self) -> CheckStep {
        let Table { definition, validator, name, .. } = &*self.table;
        if definition.validator.is_none() {
            return CheckStep::Finished(ValidationResult::Accepted);
        }
        self.rule = Rule::Validator;
        let Some(validator) = validator else { return self.on_response(ModuleResponse::Missing) };
        let plain = |value: &Bytes| Bytes::from(definition.plain_value(value).into_owned());
        let write = ValidatedWrite {
            old: self.change.old.as_ref().map(plain),
            new: self.change.new.as_ref().map(|(value, _)| plain(value)),
            ttl_ms: self.change.expiry.map(|expiry| expiry.ttl_us.div_ceil(1_000)),
        };
        let request = ModuleRequest {
            options: definition.validator_options(),
            ..ModuleRequest::validate(validator.digest, name.clone(), self.key.clone(), write)
        };
        self.call(CheckCall::Module(Box::new(request)))
    }

    /// Continues with the response to the pending call.
    pub fn on_response(mut self, response: ModuleResponse) -> CheckStep {
        if matches!((self.rule, &response), (Rule::Schema, ModuleResponse::Rejected(_)))
            && let Some(request) = self.previous_view.take()
        {
            self.rule = Rule::PreviousView;
            return self.call(CheckCall::Module(request));
        }
        let result = match (self.rule, response) {
            (Rule::PreviousView, ModuleResponse::Done { view, .. }) => {
                return self.call_schema(view.map(|view| view.body));
            }
            (Rule::PreviousView, ModuleResponse::Overloaded) => {
                ValidationResult::Failed(Rejection::Overloaded)
            }
            (Rule::PreviousView, _) => return self.call_schema(None),
            (_, ModuleResponse::Rejected(reason)) => ValidationResult::Rejected(truncated(reason)),
            (Rule::Schema, ModuleResponse::Done { .. }) => return self.call_reconciler(),
            (Rule::Schema, _) => ValidationResult::Failed(Rejection::Overloaded),
            (Rule::Reconciler, _) => return self.call_validator(),
            (Rule::Validator, response) => self.validator_result(response),
        };
        CheckStep::Finished(result)
    }

    fn validator_result(&self, response: ModuleResponse) -> ValidationResult {
        let name = self.table.definition.validator.as_deref().unwrap_or_default();
        let rejection = match response {
            ModuleResponse::Done { .. } => return ValidationResult::Accepted,
            ModuleResponse::Missing => Rejection::NotReady(format!(
                "the validator {name} is missing; retry, or upload it again if it was deleted"
            )),
            ModuleResponse::Overloaded => Rejection::Overloaded,
            // The reason can quote another item, which the client may have no permission to read.
            ModuleResponse::Quarantined(_) => {
                Rejection::Quarantined(format!("see `kinfold reconciler logs {name}`"))
            }
            ModuleResponse::Failed(reason, _) | ModuleResponse::BadOperation { reason, .. } => {
                Rejection::ModuleFailed(format!("validator {name}: {reason}"))
            }
            ModuleResponse::Unresolved | ModuleResponse::Rejected(_) => {
                Rejection::ModuleFailed(format!("validator {name}: no result"))
            }
        };
        ValidationResult::Failed(rejection)
    }
}

#[cfg(test)]
mod tests {
    use kinfold_cluster::catalog::{Catalog, TableDefinition};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_cheap_schema_checks_run_on_the_protocol_thread() {
        let schema = json!({"items": {"type": "number"}}).into();
        let mut catalog = Catalog::default();
        catalog.set_table(
            "t",
            TableDefinition { json_schema: Some(schema), ..TableDefinition::default() },
        );
        let table = &catalog.resolve()["t"];
        assert_eq!(table.definition.check_json_schema(b"[]"), Ok(()), "this compiles the schema");
        // The second value is small, but takes many steps.
        for (count, is_cheap) in [(10, true), (1_500, false), (100_000, false)] {
            let new = Some((json!(vec![0; count]).to_string().into(), "".into()));
            let change = ValueChange { old: None, new, expiry: None };
            assert_eq!(TableRules(table.clone()).validate_if_cheap(&change).is_some(), is_cheap);
            let step =
                WriteChecks::start(table, ItemKey::new(table.id, b"k", None), change, None, 0);
            assert_eq!(matches!(step, CheckStep::Finished(ValidationResult::Accepted)), is_cheap);
        }
    }
}
