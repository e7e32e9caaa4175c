//! Runs the law check (property tests of a module's merge function) in the sandbox. The checker
//! itself is the `kinfold-laws` crate, which module authors also use in their tests.
//!
//! Guarantees: the module runs as in production, with a fresh instance and the normal limits for
//! each call. A check consumes at most `MAX_CHECK_FUEL` in total, so an expensive module gets fewer
//! test cases instead of occupying the node for hours, and the report says so. Exceeding the
//! wall-clock timeout has the same effect. A module that is merely slow, as in an interpreter, gets a
//! smaller default number of cases.

use std::ops::ControlFlow;

use bytes::Bytes;
use kinfold_laws::{Answer, Event, Kind, Limit, Subject, Usage, View};
pub use kinfold_laws::{
    Counterexample, Dot, Item, Law, MAX_SAMPLE_BYTES, MAX_SAMPLE_FILES, Report, Samples,
    SamplesError, Settings, Sibling, Verdict,
};

use kinfold_causality::dot::{self, Actor};
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::ModuleKind;
use kinfold_protocol::editing::{DotRange, EditBase};
use kinfold_protocol::effect::{ModuleSibling, Operation, ValidatedWrite};

pub(crate) use self::deployment::ReportCache;
pub use self::deployment::{
    Findings, ItemSamples, TableSamples, Violation, check_items, check_upload,
};
pub use self::stored::{StoredItem, check_conflict};
use crate::cancellation;
use crate::wasm::{
    CallContext, CallError, ConfiguredModule, MergeOutcome, Sandbox, thread_fuel_consumed,
};

mod deployment;
mod documents;
mod environment;
mod stored;
#[cfg(test)]
mod tests;

/// The default number of test cases. This takes about a second for the built-in modules.
pub const DEFAULT_CASES: u64 = 1_000;
/// A default check is complete with fewer cases once it has used this much fuel, about five seconds.
const DEFAULT_CHECK_FUEL: u64 = 6_000_000_000;
/// The fewest cases of a complete check. They include each kind of case, such as large collections.
const MIN_DEFAULT_CASES: u64 = 40;
/// The total WebAssembly fuel budget of one merge law check, about 20 seconds of CPU time. The
/// budget scales up for more than [`DEFAULT_CASES`] test cases.
const MAX_CHECK_FUEL: u64 = 20_000_000_000;
/// Size limit of a module's output during the merge law check, equal to a table's default value
/// size limit.
pub const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// Receives the number of completed cases, and can stop the search.
type Progress<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Searches for a counterexample to the merge laws, with the given number of cases.
pub fn check<'m>(
    sandbox: &Sandbox,
    loaded_module: impl Into<ConfiguredModule<'m>>,
    samples: &Samples,
    settings: Settings,
    on_progress: Progress<'_>,
) -> Report {
    check_until(sandbox, loaded_module.into(), samples, settings, u64::MAX, on_progress)
}

/// Like [`check`], but runs fewer cases if the module is slow.
pub fn check_default<'m>(
    sandbox: &Sandbox,
    loaded_module: impl Into<ConfiguredModule<'m>>,
    samples: &Samples,
    settings: Settings,
    on_progress: Progress<'_>,
) -> Report {
    check_until(sandbox, loaded_module.into(), samples, settings, DEFAULT_CHECK_FUEL, on_progress)
}

/// Checks the merge and the validator. Both are complete once `enough_fuel` has been used.
fn check_until(
    sandbox: &Sandbox,
    loaded_module: ConfiguredModule<'_>,
    samples: &Samples,
    settings: Settings,
    enough_fuel: u64,
    on_progress: Progress<'_>,
) -> Report {
    let max_fuel = MAX_CHECK_FUEL.saturating_mul(settings.cases.div_ceil(DEFAULT_CASES).max(1));
    let module = SandboxedModule::new(sandbox, loaded_module, max_fuel);
    let mut run = |earlier_cases: Option<u64>, search: &dyn Fn(Progress<'_>) -> Report| {
        let mut is_complete = false;
        let report = search(&mut |tried| {
            on_progress(earlier_cases.unwrap_or(tried))?;
            is_complete = tried >= MIN_DEFAULT_CASES && module.fuel_used() >= enough_fuel;
            if is_complete { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        Report { is_cut_short: report.is_cut_short && !is_complete, ..report }
    };
    let is_validator = loaded_module.kind() == ModuleKind::Validator;
    let mut report = run(None, &|progress| {
        if is_validator {
            module.check_validator(samples, settings, progress)
        } else {
            kinfold_laws::check(&module, samples, settings, progress)
        }
    });
    if matches!(report.verdict, Verdict::Violated(_)) {
        return report;
    }
    report.notes.extend(environment::warnings(&module, samples, settings.seed));
    if loaded_module.interfaces().validate && !is_validator {
        // A data type's samples are operations, which a validator never receives.
        let values =
            if loaded_module.kind().takes_operations() { &Samples::Module } else { samples };
        let validation =
            run(Some(report.tried), &|progress| module.check_validator(values, settings, progress));
        if matches!(validation.verdict, Verdict::Violated(_)) {
            return validation;
        }
        report.is_cut_short |= validation.is_cut_short;
        report.notes.extend(validation.notes);
    }
    report
}

/// Checks the merge laws on the given siblings of `item` only.
pub fn check_siblings(
    sandbox: &Sandbox,
    loaded_module: ConfiguredModule<'_>,
    item: &Item,
    siblings: &[Sibling],
) -> Verdict {
    let module = SandboxedModule::new(sandbox, loaded_module, MAX_CHECK_FUEL);
    let module = SandboxedModule { item: Some(item), ..module };
    match kinfold_laws::check_siblings(&module, siblings.to_vec()) {
        Ok(()) => Verdict::NoCounterexample { cases: 1 },
        Err(counterexample) => Verdict::Violated(counterexample),
    }
}

/// Merges the `siblings` of `item`. Returns `None` if the result is a deletion.
pub fn fold(
    sandbox: &Sandbox,
    loaded_module: ConfiguredModule<'_>,
    item: &Item,
    siblings: &[Sibling],
) -> Result<Option<Vec<u8>>, CallError> {
    let siblings: Vec<ModuleSibling> = siblings.iter().map(to_module_sibling).collect();
    match sandbox.fold(loaded_module, &call_context(item), &siblings)? {
        MergeOutcome::Merged(value) => Ok(Some(value)),
        MergeOutcome::Deleted => Ok(None),
        MergeOutcome::Unresolved => {
            Err(CallError::Rejected("the module declines to merge".to_owned()))
        }
    }
}

/// Fails unless a merge function accepts `value` as a sibling.
pub fn check_value(
    sandbox: &Sandbox,
    loaded_module: ConfiguredModule<'_>,
    value: &[u8],
) -> Result<(), CallError> {
    let dot = to_store_dot(&Dot { actor: Vec::new(), counter: 1 });
    let version = Version::new(Some(Bytes::copy_from_slice(value)), "application/json".into(), 1);
    let siblings = [ModuleSibling { dot, version }];
    sandbox.fold(loaded_module, &call_context(&sample_item()), &siblings).map(drop)
}

/// Migrates a data type's state and returns the body of its view.
pub fn render(
    sandbox: &Sandbox,
    loaded_module: ConfiguredModule<'_>,
    item: &Item,
    state: Vec<u8>,
) -> Result<Vec<u8>, CallError> {
    let state = sandbox.migrate(loaded_module, &call_context(item), state.into())?;
    Ok(sandbox.render(loaded_module, &state, MAX_OUTPUT_BYTES)?.body.into())
}

/// Returns the item that a module is called for if no real one is known.
pub fn sample_item() -> Item {
    Item { table: "t".to_owned(), partition_key: b"k".to_vec(), sort_key: None }
}

/// Adapts a sandboxed module to the law checker's `Subject` trait.
#[derive(Clone, Copy)]
struct SandboxedModule<'a> {
    sandbox: &'a Sandbox,
    loaded_module: ConfiguredModule<'a>,
    /// Replaces the generic items of the checker.
    item: Option<&'a Item>,
    fuel_before: u64,
    max_fuel: u64,
    max_output_bytes: u64,
}

impl<'a> SandboxedModule<'a> {
    fn new(sandbox: &'a Sandbox, loaded_module: ConfiguredModule<'a>, max_fuel: u64) -> Self {
        let fuel_before = thread_fuel_consumed();
        let (item, max_output_bytes) = (None, MAX_OUTPUT_BYTES);
        SandboxedModule { sandbox, loaded_module, item, fuel_before, max_fuel, max_output_bytes }
    }

    fn fuel_used(&self) -> u64 {
        thread_fuel_consumed().wrapping_sub(self.fuel_before)
    }

    fn context<'i>(&'i self, generic_item: &'i Item) -> CallContext<'i> {
        limited_call_context(self.item.unwrap_or(generic_item), self.max_output_bytes)
    }

    /// Checks the module's `validate` export, within the fuel budget.
    fn check_validator(
        &self,
        samples: &Samples,
        settings: Settings,
        on_progress: Progress<'_>,
    ) -> Report {
        let item = sample_item();
        let context = self.context(&item);
        let report = kinfold_laws::check_validator(
            &|old, new| {
                let [old, new] = [old, new].map(|value| value.map(Bytes::copy_from_slice));
                let write = ValidatedWrite { old, new, ttl_ms: None };
                self.sandbox.validate(self.loaded_module, &context, &write).map_err(to_law_failure)
            },
            samples,
            settings,
            &mut |tried| if self.is_spent() { ControlFlow::Break(()) } else { on_progress(tried) },
        );
        Report { usage: self.usage(), ..report }
    }
}

fn to_law_failure(failure: CallError) -> kinfold_laws::Failure {
    use kinfold_laws::Failure as LawFailure;
    let text = failure.to_string();
    match failure {
        CallError::Rejected(reason) | CallError::BadOperation(_, reason) => {
            LawFailure::Refused(reason)
        }
        CallError::Trapped(_) | CallError::Malformed(_) => LawFailure::Trapped(text),
        CallError::OutOfFuel { .. } => LawFailure::Limit(Limit::Fuel, text),
        CallError::OutOfMemory { .. } => LawFailure::Limit(Limit::Memory, text),
        CallError::OutOfStack => LawFailure::Limit(Limit::Stack, text),
        CallError::OutputTooLarge { .. } => LawFailure::Limit(Limit::Output, text),
        // Report timeouts and overload as inconclusive rather than as merge law violations, because
        // they depend on the host's speed and load.
        CallError::OutOfTime { .. } | CallError::Busy => LawFailure::Unavailable(text),
    }
}

/// Returns an error if the check has timed out or been cancelled.
fn check_cancelled() -> Result<(), kinfold_laws::Failure> {
    if cancellation::is_cancelled() {
        Err(kinfold_laws::Failure::Unavailable("the check timed out or was cancelled".to_owned()))
    } else {
        Ok(())
    }
}

/// Converts a dot (write id) from the merge law checker's type to the store's type, padding or
/// truncating the actor id to 16 bytes.
fn to_store_dot(dot: &Dot) -> dot::Dot {
    let mut actor = [0; 16];
    let length = dot.actor.len().min(16);
    actor[..length].copy_from_slice(&dot.actor[..length]);
    dot::Dot { actor: Actor::from_bytes(actor), counter: dot.counter }
}

fn to_operation(body: &[u8], event: &Event) -> Operation {
    Operation {
        edit_base: None,
        body: Bytes::copy_from_slice(body),
        dot: to_store_dot(&event.dot),
        written_at_us: event.written_at_us,
        operation_id: None,
    }
}

fn to_module_sibling(sibling: &Sibling) -> ModuleSibling {
    ModuleSibling {
        dot: to_store_dot(&sibling.dot),
        version: Version::new(
            sibling.value.as_deref().map(Bytes::copy_from_slice),
            sibling.content_type.as_str().into(),
            sibling.written_at_us,
        ),
    }
}

fn call_context(item: &Item) -> CallContext<'_> {
    limited_call_context(item, MAX_OUTPUT_BYTES)
}

fn limited_call_context(item: &Item, max_output_bytes: u64) -> CallContext<'_> {
    let table = TableId::from_name(&item.table, 1);
    let key = ItemKey::new(table, &item.partition_key, item.sort_key.as_deref());
    CallContext::new(&item.table, &key, max_output_bytes)
}

impl Subject for SandboxedModule<'_> {
    fn kind(&self) -> Kind {
        match self.loaded_module.kind() {
            ModuleKind::Reconciler | ModuleKind::Validator => Kind::Reconciler,
            ModuleKind::DataType | ModuleKind::EditableType => Kind::DataType,
            ModuleKind::StrictType => Kind::Strict,
        }
    }

    fn samples(
        &self,
        seed: u64,
        count: u32,
    ) -> Result<Option<Vec<Vec<u8>>>, kinfold_laws::Failure> {
        let samples = match self.kind() {
            Kind::Reconciler => self.sandbox.samples(self.loaded_module, seed, count),
            Kind::DataType | Kind::Strict => {
                self.sandbox.sample_operations(self.loaded_module, seed, count)
            }
        };
        samples.map_err(to_law_failure)
    }

    fn allows_mutation(&self) -> bool {
        self.loaded_module.allows_mutation
    }

    fn fold(&self, item: &Item, siblings: &[&Sibling]) -> Answer {
        check_cancelled()?;
        let siblings: Vec<ModuleSibling> =
            siblings.iter().map(|sibling| to_module_sibling(sibling)).collect();
        match self.sandbox.fold(self.loaded_module, &self.context(item), &siblings) {
            Ok(MergeOutcome::Merged(value)) => Ok(kinfold_laws::Outcome::Merged(value)),
            Ok(MergeOutcome::Deleted) => Ok(kinfold_laws::Outcome::Deleted),
            Ok(MergeOutcome::Unresolved) => Ok(kinfold_laws::Outcome::Unresolved),
            Err(error) => Err(to_law_failure(error)),
        }
    }

    fn apply(
        &self,
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, kinfold_laws::Failure> {
        check_cancelled()?;
        let operation = to_operation(operation, event);
        let apply_result =
            self.sandbox.apply(self.loaded_module, &self.context(item), state, &operation);
        if let Err(CallError::BadOperation(..)) = &apply_result {
            // Call the module's validation function on the rejected operation, as a node would, so
            // that this function is tested too.
            self.sandbox
                .validate_operation(self.loaded_module, &operation.body)
                .map_err(to_law_failure)?;
        }
        apply_result.map(Vec::from).map_err(to_law_failure)
    }

    fn is_editable(&self) -> bool {
        self.loaded_module.kind() == ModuleKind::EditableType
    }

    fn edit(
        &self,
        item: &Item,
        state: &[u8],
        document: &[u8],
        unseen: &[Dot],
        event: &Event,
    ) -> Result<Vec<u8>, kinfold_laws::Failure> {
        check_cancelled()?;
        let range = |dot::Dot { actor, counter }| DotRange {
            actor,
            first_counter: counter,
            last_counter: counter,
        };
        let unseen_writes = unseen.iter().map(to_store_dot).map(range).collect();
        let base = EditBase { is_full_document: true, unseen_writes, ..EditBase::default() };
        let operation = Operation { edit_base: Some(base), ..to_operation(document, event) };
        let result =
            self.sandbox.apply(self.loaded_module, &self.context(item), Some(state), &operation);
        result.map(Vec::from).map_err(to_law_failure)
    }

    fn render(&self, state: &[u8]) -> Result<View, kinfold_laws::Failure> {
        check_cancelled()?;
        let view = self.sandbox.render(self.loaded_module, state, self.max_output_bytes);
        let view = view.map_err(to_law_failure)?;
        Ok(View { body: view.body.into(), content_type: view.content_type.to_string() })
    }

    fn migrate(&self, item: &Item, state: &[u8]) -> Result<Vec<u8>, kinfold_laws::Failure> {
        check_cancelled()?;
        let state = Bytes::copy_from_slice(state);
        let migrated = self.sandbox.migrate(self.loaded_module, &self.context(item), state);
        migrated.map(Vec::from).map_err(to_law_failure)
    }

    fn calls_equal(&self, one: &[u8], other: &[u8]) -> Result<bool, kinfold_laws::Failure> {
        check_cancelled()?;
        let result = self.sandbox.values_equal(self.loaded_module, one, other);
        result.map_err(to_law_failure)
    }

    fn usage(&self) -> Option<Usage> {
        let limits = self.sandbox.limits();
        let (fuel_peak, memory_peak_bytes) = self.loaded_module.peak_usage();
        Some(Usage {
            fuel_peak,
            fuel_limit: limits.fuel,
            memory_peak_bytes,
            memory_limit_bytes: self.sandbox.memory_limit_bytes(&self.loaded_module) as u64,
            output_limit_bytes: MAX_OUTPUT_BYTES,
        })
    }

    fn is_spent(&self) -> bool {
        self.fuel_used() > self.max_fuel || cancellation::is_cancelled()
    }
}
