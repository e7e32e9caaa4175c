//! Describes one module version in responses: its kind, its law check and its health.

use std::sync::Arc;

use kinfold_cluster::catalog::{Catalog, LawCheckResult, ModuleInfo, ModuleKind};
use kinfold_node::{LastFailure, ModuleStatus};
use schemars::JsonSchema;
use serde::Serialize;

use super::item_path;
use crate::json_fields::Timestamp;

/// What a module does.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(inline)]
pub enum Kind {
    Reconciler,
    DataType,
    Validator,
}

impl From<ModuleKind> for Kind {
    fn from(kind: ModuleKind) -> Self {
        match kind {
            ModuleKind::Reconciler => Kind::Reconciler,
            ModuleKind::Validator => Kind::Validator,
            // Existing clients know only one label for data types. The fields `strict_only` and
            // `editable` distinguish the three.
            ModuleKind::DataType | ModuleKind::StrictType | ModuleKind::EditableType => {
                Kind::DataType
            }
        }
    }
}

/// The result of a module's law check.
#[derive(Serialize, JsonSchema)]
pub struct Laws {
    #[schemars(extend("enum" = ["built in", "no counterexample", "unchecked", "unlawful"]))]
    verdict: &'static str,
    text: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cases: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    law: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counterexample: Option<Arc<str>>,
    /// True if the check ran out of fuel or time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cut_short: bool,
    /// Why the module is unchecked, and warnings. Only in the response to an upload.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

impl Laws {
    /// Describes a module's law check, with the `notes` of its upload.
    pub fn new(module: &ModuleInfo, notes: Vec<String>) -> Self {
        let (mut cases, mut violation) = (None, None);
        let (verdict, text) = match &module.law_check {
            LawCheckResult::NoCounterexample { cases: count } => {
                cases = Some(*count);
                ("no counterexample", &*format!("no counterexample in {count} cases"))
            }
            LawCheckResult::Unchecked => (
                "unchecked",
                "the module accepted none of the samples; let it export samples in its format",
            ),
            LawCheckResult::BuiltIn => {
                ("built in", "compiled into the server, whose tests check its laws")
            }
            LawCheckResult::Unlawful { law, counterexample } => {
                violation = Some((law.clone(), counterexample.clone()));
                (
                    "unlawful",
                    "accepted despite a law violation; writes merge siblings only if a table sets fold_above",
                )
            }
        };
        let (law, counterexample) = violation.unzip();
        let cut_short = module.is_law_check_cut_short;
        let caveat =
            if cut_short { "; the check was cut short by its fuel or time limit" } else { "" };
        Laws {
            verdict,
            text: format!("{text}{caveat}"),
            cases,
            law,
            counterexample,
            cut_short,
            notes,
        }
    }
}

/// A module's health on the responding node.
#[derive(Serialize, JsonSchema)]
struct Health {
    folds: u64,
    failures: u64,
    refusals: u64,
    /// Writes and deletes that it rejected as a validator. Not in `failures`.
    validator_rejections: u64,
    fuel: u64,
    /// Merges that were repeated to check the laws.
    audits: u64,
    /// Requests served without running it, because it has failed before.
    spared: u64,
    /// Items quarantined because the module fails on their siblings.
    failing_items: u64,
    /// Items that this module version fails on but another accepts, which indicates a regression.
    regressed_items: usize,
    quarantined_since: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_failure: Option<Failure>,
    /// The newest of the regressed items.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_regression: Option<Failure>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Failure {
    error: String,
    at: Timestamp,
    table: Arc<str>,
    /// The path of the item.
    item: String,
}

impl Health {
    fn new(catalog: &Catalog, ModuleStatus { stats, health, .. }: &ModuleStatus) -> Self {
        let describe = |failure: &LastFailure| Failure {
            error: failure.error.clone(),
            at: Timestamp(failure.at_us),
            table: failure.table.clone(),
            item: item_path(catalog, &failure.table, &failure.key),
        };
        let last_regression = health.regressed_items.iter().max_by_key(|failure| failure.at_us);
        Health {
            folds: stats.calls,
            failures: stats.failures,
            refusals: stats.rejections,
            validator_rejections: stats.validator_rejections,
            fuel: stats.fuel,
            audits: stats.audits,
            spared: health.short_circuit_count,
            failing_items: health.failing_item_count,
            regressed_items: health.regressed_items.len(),
            quarantined_since: health.quarantined_since_us.map(Timestamp),
            last_failure: health.last_failure.as_ref().map(describe),
            last_regression: last_regression.map(describe),
        }
    }
}

/// The fields that a reconciler shares with each of its versions.
#[derive(Serialize, JsonSchema)]
pub struct ModuleDetails {
    size_bytes: u64,
    kind: Kind,
    /// Whether it is for strict tables only.
    strict_only: bool,
    /// Whether the module accepts a PUT of an edited view.
    editable: bool,
    /// Whether it can be a table's validator.
    validates: bool,
    /// Whether it converts older states.
    migrates: bool,
    /// Whether it reads `reconciler_options`.
    takes_options: bool,
    /// Whether its items are JSON documents.
    document: bool,
    eager: bool,
    summary: Arc<str>,
    version: Arc<str>,
    built_in: bool,
    laws: Laws,
    folds: u64,
    failures: u64,
    health: Health,
}

impl ModuleDetails {
    /// Describes a module with its `status` on this node.
    pub fn new(catalog: &Catalog, module: &ModuleInfo, status: &ModuleStatus) -> Self {
        ModuleDetails {
            size_bytes: module.size_bytes,
            kind: module.kind.into(),
            strict_only: module.kind == ModuleKind::StrictType,
            editable: module.kind == ModuleKind::EditableType,
            validates: module.interfaces.validate,
            migrates: module.interfaces.migration,
            takes_options: module.interfaces.options,
            document: module.interfaces.document,
            eager: module.merges_eagerly(),
            summary: module.summary.clone(),
            version: module.version.clone(),
            built_in: module.built_in,
            laws: Laws::new(module, Vec::new()),
            folds: status.stats.calls,
            failures: status.stats.failures,
            health: Health::new(catalog, status),
        }
    }
}
