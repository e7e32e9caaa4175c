//! The law check that a node runs before a module serves a table: first on the module's own samples,
//! and then with the names, keys, options, values and conflicts of its tables.
//!
//! Guarantees: a check that has ended by itself is not repeated for the same inputs while it is cached.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use kinfold_base::simulated;
use kinfold_cluster::catalog::{Digest, LawCheckResult, ModuleKind, ModuleOptions};
use serde_json::{Value, json};

use super::stored::{self, Rejections, StoredItem};
use super::{
    Counterexample, DEFAULT_CASES, Item, Report, Samples, SandboxedModule, Settings, Verdict,
    check_default, environment,
};
use crate::cancellation;
use crate::wasm::{LoadedModule, Sandbox};

/// The test cases and the fuel that all the items of a check share.
const ITEM_CASES: u64 = 240;
const ITEM_FUEL: u64 = 6_000_000_000;
/// An item without values gets at most this fraction of them, because only its name is new.
const NAME_ONLY_DIVISOR: u64 = 4;
/// The number of test cases on a simulated node, where every run uploads the same few modules.
const SIMULATED_CASES: u64 = 5;
/// The number of cached reports: enough for the dry runs and uploads of several modules.
const MAX_CACHED_REPORTS: usize = 64;

/// An item of a table that uses a module, and values that it could have.
#[derive(Clone, Debug, Hash)]
pub struct ItemSamples {
    pub table: String,
    pub partition_key: Vec<u8>,
    pub sort_key: Option<Vec<u8>>,
    pub options: Option<ModuleOptions>,
    pub values: Vec<Vec<u8>>,
}

/// What the law check gets from the tables that use a module.
#[derive(Clone, Debug, Default)]
pub struct TableSamples {
    /// The items from which cases are generated.
    pub items: Vec<ItemSamples>,
    /// The items that are checked as they are.
    pub stored: Vec<StoredItem>,
}

/// A counterexample, and the item that it was found with, unless that was a generic one.
#[derive(Clone, Debug)]
pub struct Violation {
    counterexample: Box<Counterexample>,
    item: Option<Item>,
    /// Whether the inputs are stored values, and not generated from them.
    is_stored: bool,
}

impl Violation {
    /// Creates the violation of a module on the stored values of `item`.
    pub(crate) fn of_stored_item(counterexample: Box<Counterexample>, item: Item) -> Self {
        Violation { counterexample, item: Some(item), is_stored: true }
    }

    /// Marks the inputs as a combination that no client may be able to write.
    pub(super) fn into_mutated(mut self) -> Self {
        (self.counterexample.is_mutated, self.is_stored) = (true, false);
        self
    }

    /// Returns the violation as the catalog stores it. See [`Self::describe`] for `may_quote`.
    pub fn to_result(&self, may_quote: bool) -> LawCheckResult {
        LawCheckResult::Unlawful {
            law: self.counterexample.law.name().into(),
            counterexample: self.describe(may_quote).0.into(),
        }
    }

    /// Returns the description and the counterexample as JSON. Without `may_quote`, they have nothing
    /// that is derived from a table's items.
    pub fn describe(&self, may_quote: bool) -> (String, Value) {
        let (law, mut json) = (self.counterexample.law.name(), self.counterexample.to_json());
        let Some(Item { table, partition_key, .. }) = &self.item else {
            return (self.counterexample.to_string(), json);
        };
        if !may_quote {
            let text = format!(
                "not {law} with the keys, options or values of the table {table}; the counterexample \
                 is shown only in response to an access key with read permission"
            );
            return (text, json!({"law": law}));
        }
        json["replay"] = "kinfold reconciler push FILE".into();
        let inputs = if self.is_stored {
            "that item's stored values"
        } else {
            "inputs derived from its values or schema if it has any"
        };
        let text = format!(
            "{}\n  the module was called for the key {:?} of the table {table}, with that table's \
             options, and with {inputs}",
            self.counterexample.report_case(),
            String::from_utf8_lossy(partition_key),
        );
        (text, json)
    }
}

/// The result of a node's law check.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The number of cases that the module has resolved lawfully.
    cases: u64,
    pub violation: Option<Violation>,
    /// Whether a limit ended the check before it had run its usual number of cases.
    pub is_cut_short: bool,
    /// Why the module is unchecked, and warnings. They quote only the module's own samples.
    notes: Vec<String>,
    rejections: Option<Rejections>,
}

impl Findings {
    /// Returns why the module is unchecked, and warnings. See [`Violation::describe`] for `may_quote`.
    pub fn notes(&self, may_quote: bool) -> Vec<String> {
        let rejections = self.rejections.iter().map(|rejections| rejections.describe(may_quote));
        self.notes.iter().cloned().chain(rejections).collect()
    }

    /// Returns the result as the catalog stores it. See [`Violation::describe`] for `may_quote`.
    pub fn to_result(&self, may_quote: bool) -> LawCheckResult {
        match (&self.violation, self.cases) {
            (Some(violation), _) => violation.to_result(may_quote),
            (None, 0) => LawCheckResult::Unchecked,
            (None, cases) => LawCheckResult::NoCounterexample { cases },
        }
    }

    fn add(&mut self, verdict: Verdict, item: Option<Item>) {
        match verdict {
            Verdict::NoCounterexample { cases } => self.cases += cases,
            Verdict::Unchecked { .. } => {}
            Verdict::Violated(counterexample) => {
                self.violation = Some(Violation { counterexample, item, is_stored: false });
            }
        }
    }
}

/// The newest reports, by module and by a hash of the other inputs.
#[derive(Default)]
pub(crate) struct ReportCache(Mutex<VecDeque<((Digest, u64), Report)>>);

impl ReportCache {
    fn get_or_run(
        &self,
        digest: Digest,
        inputs: impl Hash,
        run: impl FnOnce() -> Report,
    ) -> Report {
        let mut hasher = DefaultHasher::new();
        inputs.hash(&mut hasher);
        let key = (digest, hasher.finish());
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, report)) = lock().iter().find(|(cached, _)| *cached == key) {
            return report.clone();
        }
        let report = run();
        if !cancellation::is_cancelled() {
            let mut reports = lock();
            reports.truncate(MAX_CACHED_REPORTS - 1);
            reports.push_front((key, report.clone()));
        }
        report
    }
}

fn node_settings(seed: u64, cases: u64) -> Settings {
    Settings::new(seed, if simulated::is_active() { SIMULATED_CASES } else { cases })
}

/// Checks a new module on its own samples, and then for `tables`. Blocks for seconds.
pub fn check_upload(
    sandbox: &Sandbox,
    module: &LoadedModule,
    tables: &TableSamples,
    seed: u64,
) -> Findings {
    let report = sandbox.law_reports.get_or_run(module.digest(), (), || {
        let settings = node_settings(seed, DEFAULT_CASES);
        let mut on_progress = |_| ControlFlow::Continue(());
        check_default(sandbox, module, &Samples::Module, settings, &mut on_progress)
    });
    let mut findings =
        Findings { is_cut_short: report.is_cut_short, notes: report.notes, ..Findings::default() };
    findings.add(report.verdict.clone(), None);
    add_tables(&mut findings, sandbox, module, tables, seed);
    if let Verdict::Unchecked { reason } = report.verdict
        && findings.to_result(false) == LawCheckResult::Unchecked
    {
        findings.notes.push(reason);
    }
    findings
}

/// Checks an uploaded module for `tables` only. Blocks for seconds.
pub fn check_items(
    sandbox: &Sandbox,
    module: &LoadedModule,
    tables: &TableSamples,
    seed: u64,
) -> Findings {
    let mut findings = Findings::default();
    add_tables(&mut findings, sandbox, module, tables, seed);
    findings
}

fn add_tables(
    findings: &mut Findings,
    sandbox: &Sandbox,
    module: &LoadedModule,
    tables: &TableSamples,
    seed: u64,
) {
    let merges = !matches!(module.kind(), ModuleKind::Validator | ModuleKind::StrictType);
    // A real conflict makes the best counterexample, so it comes first.
    if merges && findings.violation.is_none() {
        let mut items = stored::new_fields_first(&tables.stored);
        let mut accepts_options = BTreeMap::new();
        items.retain(|item| {
            let is_accepted = || is_accepted(sandbox, module, item.options.as_ref());
            *accepts_options.entry(&item.table).or_insert_with(is_accepted)
        });
        findings.violation = stored::find_violation(sandbox, module, &items);
        if findings.violation.is_none() && module.kind() == ModuleKind::Reconciler {
            findings.rejections = Rejections::find(sandbox, module, &items);
        }
    }
    add_items(findings, sandbox, module, &tables.items, seed);
}

/// Returns whether the module accepts a table's options. If not, that is reported as such.
fn is_accepted(sandbox: &Sandbox, module: &LoadedModule, options: Option<&ModuleOptions>) -> bool {
    options.is_none_or(|options| sandbox.check_options(module, options).is_ok())
}

fn add_items(
    findings: &mut Findings,
    sandbox: &Sandbox,
    module: &LoadedModule,
    items: &[ItemSamples],
    seed: u64,
) {
    for samples in items {
        if findings.violation.is_some() || module.kind() == ModuleKind::Validator {
            return;
        }
        let options = samples.options.as_ref();
        if !is_accepted(sandbox, module, options) {
            continue;
        }
        let item = Item {
            table: samples.table.clone(),
            partition_key: samples.partition_key.clone(),
            sort_key: samples.sort_key.clone(),
        };
        // Values of different items can conflict just like mutated ones.
        let uses_values = module.kind() == ModuleKind::Reconciler
            && (module.allows_mutation || findings.cases == 0);
        let values = if uses_values { &samples.values[..] } else { &[] };
        let divisor =
            (items.len() as u64).max(if values.is_empty() { NAME_ONLY_DIVISOR } else { 1 });
        let inputs = (samples, uses_values, divisor);
        let report = sandbox.law_reports.get_or_run(module.digest(), inputs, || {
            let subject = SandboxedModule {
                item: Some(&item),
                ..SandboxedModule::new(sandbox, module.with_options(options), ITEM_FUEL / divisor)
            };
            let samples = Samples::from_stored_values(&subject, values).unwrap_or_default();
            let settings = node_settings(seed, ITEM_CASES / divisor);
            let mut on_progress = |_| ControlFlow::Continue(());
            let report = kinfold_laws::check(&subject, &samples, settings, &mut on_progress);
            // The other notes could quote stored values.
            Report { notes: environment::warnings(&subject, &samples, seed), ..report }
        });
        for note in report.notes {
            if !findings.notes.contains(&note) {
                findings.notes.push(note);
            }
        }
        findings.is_cut_short |= cancellation::is_cancelled();
        findings.add(report.verdict, Some(item));
    }
}
