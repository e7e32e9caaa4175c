//! Applies a table's validation settings to a client's write, in eventual and strict tables.
//!
//! The order is `json_schema`, `check_values`, `validator`. If the validator fails, the write is
//! rejected. If the reconciler fails during `check_values`, the write proceeds, so that a faulty
//! merge function cannot block writes.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::Table;
use kinfold_strict::request::Rejection;
use kinfold_strict::validation::{ValidationResult, ValueChange, WriteRules};

use crate::effect::{ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask};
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
        let definition = &table.definition;
        let has_rules = definition.json_schema.is_some()
            || definition.validator.is_some()
            || checks_values(table);
        has_rules.then(|| TableRules(table.clone()))
    }
}

impl WriteRules for TableRules {
    fn schema_violation(&self, value: &[u8]) -> Option<String> {
        self.0.definition.check_json_schema(value).err().map(truncated)
    }

    fn needs_module(&self) -> bool {
        self.0.definition.validator.is_some() || checks_values(&self.0)
    }
}

fn checks_values(table: &Table) -> bool {
    table.definition.check_values && table.module.is_some() && !table.is_data_type()
}

fn truncated(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
    reason
}

/// The module calls that validate one write.
#[derive(Debug)]
pub(crate) struct ModuleChecks {
    table: Arc<Table>,
    key: ItemKey,
    change: ValueChange,
    /// Whether the pending call is to the validator, and not to the reconciler.
    awaits_validator: bool,
}

/// The next step of [`ModuleChecks`].
pub(crate) enum CheckStep {
    /// Run the request, and pass its response to [`ModuleChecks::on_response`].
    Call(Box<ModuleChecks>, Box<ModuleRequest>),
    Finished(ValidationResult),
}

impl ModuleChecks {
    /// Starts validating a write that has passed the table's schema.
    pub fn start(table: &Arc<Table>, key: ItemKey, change: ValueChange, now_us: u64) -> CheckStep {
        // A restore or a copy replays deletions as ordinary deletes.
        if change.new.is_none() && table.definition.restoring.is_some() {
            return CheckStep::Finished(ValidationResult::Accepted);
        }
        let checks = ModuleChecks { table: table.clone(), key, change, awaits_validator: false };
        let reconciler = table.module.as_ref().filter(|_| checks_values(table));
        let Some((module, (value, content_type))) = reconciler.zip(checks.change.new.clone())
        else {
            return checks.call_validator();
        };
        // The write has no dot yet, so it gets a placeholder.
        let dot = Dot { actor: STRICT_ITEM_ACTOR, counter: 1 };
        let version = Version::new(Some(value), content_type, now_us);
        let request = ModuleRequest {
            task: ModuleTask::CheckValue,
            siblings: vec![ModuleSibling { dot, version }],
            ..module_request(table, &checks.key, module, &SiblingSet::new())
        };
        CheckStep::Call(Box::new(checks), Box::new(request))
    }

    fn call_validator(mut self) -> CheckStep {
        let Table { definition, validator, name, .. } = &*self.table;
        if definition.validator.is_none() {
            return CheckStep::Finished(ValidationResult::Accepted);
        }
        self.awaits_validator = true;
        let Some(validator) = validator else { return self.on_response(ModuleResponse::Missing) };
        let plain = |value: &Bytes| Bytes::from(definition.plain_value(value).into_owned());
        let old = self.change.old.as_ref().map(plain);
        let new = self.change.new.as_ref().map(|(value, _)| plain(value));
        let request =
            ModuleRequest::validate(validator.digest, name.clone(), self.key.clone(), old, new);
        CheckStep::Call(Box::new(self), Box::new(request))
    }

    /// Continues with the response to the pending module call.
    pub fn on_response(self, response: ModuleResponse) -> CheckStep {
        let name = self.table.definition.validator.as_deref().unwrap_or_default();
        let rejection = match response {
            ModuleResponse::Rejected(reason) => {
                return CheckStep::Finished(ValidationResult::Rejected(truncated(reason)));
            }
            _ if !self.awaits_validator => return self.call_validator(),
            ModuleResponse::Done { .. } => return CheckStep::Finished(ValidationResult::Accepted),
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
            ModuleResponse::Unresolved => {
                Rejection::ModuleFailed(format!("validator {name}: no result"))
            }
        };
        CheckStep::Finished(ValidationResult::Failed(rejection))
    }
}
