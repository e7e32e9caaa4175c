//! The main loop of the law check: collects samples, then runs cases until one fails or all have
//! passed.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::case::{Case, CaseGenerator, SAMPLE_COUNT, SiblingSet, default_item, dot, only_sibling};
use crate::dice::SampleRng;
use crate::finding::{Law, Side, Violation};
use crate::mutate::mutate;
use crate::play::run_history;
use crate::probe::{BoxedViolation, CaseOutcome, check_merge_laws, check_quickly};
use crate::samples::{GENERIC_SAMPLES, Samples};
use crate::shrink::shrink;
use crate::subject::{
    Answer, Dot, Event, Failure, Item, Kind, Limit, Outcome, Sibling, Subject, Usage, View,
};
use crate::tell::{Counterexample, counterexample};

/// The maximum number of siblings per case. Five have 120 permutations.
pub(crate) const MAX_SIBLINGS: usize = 5;
/// The number of cases between progress reports.
const PROGRESS_INTERVAL: u64 = 20;
/// The number of mutated samples generated at the start and after every `MUTATION_INTERVAL` cases.
const MUTATIONS_PER_ROUND: usize = 32;
const MUTATION_INTERVAL: u64 = 200;
/// The maximum number of accepted samples to retain.
const MAX_POOL_SIZE: usize = 512;
/// The maximum number of values remembered as unmutated. Further ones count as mutated.
const MAX_UNMUTATED_VALUES: usize = 8192;
/// The number of cases that test whether a violation depends on mutation.
const UNMUTATED_CASES: u64 = 32;
const MAX_REJECTED_SAMPLES: usize = 8;
/// The report warns if the module rejects at least this percentage of mutated samples.
const REJECTION_WARNING_PERCENT: u64 = 75;
/// The maximum size of a merge result that is reused as an input.
const MAX_REUSED_RESULT_BYTES: usize = 4096;
/// The number of operations over which state growth is measured.
const GROWTH_OPERATIONS: u64 = 384;

/// The seed and size of a law check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The seed for generating cases.
    pub seed: u64,
    /// How many cases to try.
    pub cases: u64,
    /// The maximum number of siblings per case, up to five.
    pub max_siblings: usize,
}

impl Settings {
    /// Creates settings that allow up to five siblings per case.
    pub fn new(seed: u64, cases: u64) -> Self {
        Settings { seed, cases, max_siblings: MAX_SIBLINGS }
    }
}

/// The outcome of a law check.
#[derive(Clone, PartialEq, Debug)]
pub enum Verdict {
    /// No counterexample was found. `cases` counts the cases in which the module merged the
    /// siblings into one result.
    NoCounterexample { cases: u64 },
    /// No case could be checked, for the given human-readable reason.
    Unchecked { reason: String },
    /// A law was violated. The counterexample has been shrunk.
    Violated(Box<Counterexample>),
}

/// The outcome and stats of a law check.
#[derive(Clone, PartialEq, Debug)]
pub struct Report {
    pub verdict: Verdict,
    pub seed: u64,
    /// The number of cases run, resolved or not.
    pub tried: u64,
    /// Whether the check ran out of fuel or time, or was stopped, before it had run all cases.
    pub is_cut_short: bool,
    /// The number of calls to the module.
    pub calls: u64,
    /// The number of cases that the module left unresolved.
    pub unresolved: u64,
    pub refused: u64,
    /// Peak resource usage, or `None` if calls are not metered.
    pub usage: Option<Usage>,
    /// The size of the largest value that a call returned.
    pub largest_output_bytes: u64,
    /// Warnings that are not violations, one sentence each.
    pub notes: Vec<String>,
}

/// A callback that periodically receives the number of completed cases and can stop the check.
pub type Progress<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Wraps a subject to count its calls and track its largest output.
struct CountingSubject<'a> {
    subject: &'a dyn Subject,
    calls: Cell<u64>,
    max_output_bytes: Cell<u64>,
}

impl CountingSubject<'_> {
    fn count(&self, bytes: Option<usize>) {
        self.calls.set(self.calls.get() + 1);
        let bytes = bytes.unwrap_or(0) as u64;
        self.max_output_bytes.set(self.max_output_bytes.get().max(bytes));
    }
}

impl Subject for CountingSubject<'_> {
    fn kind(&self) -> Kind {
        self.subject.kind()
    }

    fn samples(&self, seed: u64, count: u32) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        self.count(None);
        self.subject.samples(seed, count)
    }

    fn allows_mutation(&self) -> bool {
        self.subject.allows_mutation()
    }

    fn fold(&self, item: &Item, siblings: &[&Sibling]) -> Answer {
        let result = self.subject.fold(item, siblings);
        self.count(match &result {
            Ok(Outcome::Merged(value)) => Some(value.len()),
            _ => None,
        });
        result
    }

    fn apply(
        &self,
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, Failure> {
        let applied = self.subject.apply(item, state, operation, event);
        self.count(applied.as_ref().ok().map(Vec::len));
        applied
    }

    fn is_editable(&self) -> bool {
        self.subject.is_editable()
    }

    fn edit(
        &self,
        item: &Item,
        state: &[u8],
        document: &[u8],
        unseen: &[Dot],
        event: &Event,
    ) -> Result<Vec<u8>, Failure> {
        let edited = self.subject.edit(item, state, document, unseen, event);
        self.count(edited.as_ref().ok().map(Vec::len));
        edited
    }

    fn render(&self, state: &[u8]) -> Result<View, Failure> {
        let view = self.subject.render(state);
        self.count(view.as_ref().ok().map(|view| view.body.len()));
        view
    }

    fn migrate(&self, item: &Item, state: &[u8]) -> Result<Vec<u8>, Failure> {
        self.subject.migrate(item, state)
    }

    fn calls_equal(&self, one: &[u8], other: &[u8]) -> Result<bool, Failure> {
        self.subject.calls_equal(one, other)
    }

    fn usage(&self) -> Option<Usage> {
        self.subject.usage()
    }

    fn is_spent(&self) -> bool {
        self.subject.is_spent()
    }
}

/// Checks the laws on one test case.
pub(crate) fn try_case(subject: &dyn Subject, case: &Case) -> Result<CaseOutcome, BoxedViolation> {
    match case {
        Case::SiblingSet(values) => check_merge_laws(subject, values),
        Case::History(history) => run_history(subject, history),
    }
}

/// Searches for a counterexample.
pub fn check(
    subject: &dyn Subject,
    samples: &Samples,
    settings: Settings,
    progress: Progress<'_>,
) -> Report {
    let counted = CountingSubject { subject, calls: Cell::new(0), max_output_bytes: Cell::new(0) };
    let mut search = LawCheck {
        subject: &counted,
        rng: SampleRng::new(settings.seed),
        notes: Vec::new(),
        tried: 0,
        unresolved: 0,
        rejected: 0,
        is_cut_short: false,
        mutation_stats: MutationStats::default(),
        unmutated: None,
    };
    let verdict = search.run(samples, settings, progress);
    Report {
        verdict,
        seed: settings.seed,
        tried: search.tried,
        is_cut_short: search.is_cut_short,
        unresolved: search.unresolved,
        refused: search.rejected,
        notes: search.notes,
        calls: counted.calls.get(),
        usage: subject.usage(),
        largest_output_bytes: counted.max_output_bytes.get(),
    }
}

/// Checks the merge laws on the given siblings, as item `k` of table `t`. For property tests that
/// generate their own input. Does not shrink the counterexample.
///
/// Up to five siblings are merged in every order and grouping. Of more, that is done for every three
/// adjacent ones, followed by [`check_conflict`] on all.
pub fn check_siblings(
    subject: &dyn Subject,
    siblings: Vec<Sibling>,
) -> Result<(), Box<Counterexample>> {
    if siblings.len() > MAX_SIBLINGS {
        siblings.windows(3).try_for_each(|window| check_siblings(subject, window.to_vec()))?;
        return check_conflict(subject, siblings);
    }
    let values = SiblingSet { item: default_item(), siblings, is_large: false };
    let result = check_merge_laws(subject, &values).map(drop);
    result.map_err(|violation| unshrunk(subject, values, *violation))
}

/// Merges the siblings of a real conflict reversed, repeated and regrouped, in at most eleven calls if
/// the results agree. Real values can have any size, so exceeding a limit is no violation.
pub fn check_conflict(
    subject: &dyn Subject,
    siblings: Vec<Sibling>,
) -> Result<(), Box<Counterexample>> {
    let values = SiblingSet { item: default_item(), siblings, is_large: true };
    check_quickly(subject, &values).map_err(|violation| unshrunk(subject, values, *violation))
}

fn unshrunk(
    subject: &dyn Subject,
    values: SiblingSet,
    violation: Violation,
) -> Box<Counterexample> {
    Box::new(counterexample(subject, &Case::SiblingSet(values), violation, 0, 0))
}

struct LawCheck<'a> {
    subject: &'a dyn Subject,
    rng: SampleRng,
    notes: Vec<String>,
    tried: u64,
    unresolved: u64,
    rejected: u64,
    is_cut_short: bool,
    mutation_stats: MutationStats,
    /// The samples, and some results of merging only those. `None` if the samples are generic.
    unmutated: Option<BTreeSet<Vec<u8>>>,
}

/// Counts the mutated samples generated and rejected.
#[derive(Default)]
struct MutationStats {
    generated: u64,
    rejected: u64,
    /// The error of the first rejection.
    reason: Option<String>,
}

/// The reason why the sample pool could not be built.
enum SamplingError {
    Unchecked(String),
    Violation(SiblingSet, BoxedViolation),
}

impl LawCheck<'_> {
    fn run(&mut self, samples: &Samples, settings: Settings, progress: Progress<'_>) -> Verdict {
        let mut generator = match self.build_generator(samples, settings.max_siblings) {
            Ok(generator) => generator,
            Err(SamplingError::Unchecked(reason)) => return Verdict::Unchecked { reason },
            Err(SamplingError::Violation(values, finding)) => {
                return self.shrink_to_verdict(Case::SiblingSet(values), *finding, settings.seed);
            }
        };
        let (mut resolved, mut reason) = (0, None);
        // A separate generator, so that the regular cases of a seed do not depend on these.
        let mut collection_rng = SampleRng::new(!settings.seed);
        for number in 0..settings.cases {
            if self.subject.is_spent() {
                self.notes.push(format!(
                    "the check exhausted its fuel budget after {number} of {} cases",
                    settings.cases
                ));
                self.is_cut_short = true;
                break;
            }
            if number > 0
                && number.is_multiple_of(MUTATION_INTERVAL)
                && !generator.kind.takes_operations()
            {
                match self.add_mutations(&mut generator) {
                    Err(SamplingError::Violation(values, finding)) => {
                        return self.shrink_to_verdict(
                            Case::SiblingSet(values),
                            *finding,
                            settings.seed,
                        );
                    }
                    Err(SamplingError::Unchecked(_)) | Ok(()) => {}
                }
            }
            let case = generator.case(&mut self.rng, number);
            let outcome = try_case(self.subject, &case);
            match outcome {
                Err(finding) => return self.shrink_to_verdict(case, *finding, settings.seed),
                Ok(CaseOutcome::Resolved(value)) => {
                    resolved += 1;
                    let value = value.filter(|value| value.len() <= MAX_REUSED_RESULT_BYTES);
                    if let Some(value) = value {
                        self.record_merge_result(&case, &value);
                        generator.add_merge_result(&mut self.rng, value);
                    }
                }
                Ok(CaseOutcome::Unresolved) => self.unresolved += 1,
                Ok(CaseOutcome::Rejected(text)) => {
                    self.rejected += 1;
                    reason.get_or_insert(text);
                }
                Ok(CaseOutcome::SingleSibling | CaseOutcome::Aborted) => {}
            }
            for case in generator.collection_cases(&mut collection_rng, number) {
                if let Err(finding) = try_case(self.subject, &case) {
                    return self.shrink_to_verdict(case, *finding, settings.seed);
                }
            }
            self.tried += 1;
            if self.tried.is_multiple_of(PROGRESS_INTERVAL) && progress(self.tried).is_break() {
                self.is_cut_short = self.tried < settings.cases;
                break;
            }
        }
        if resolved == 0 {
            let detail = match (self.unresolved, reason) {
                (_, Some(reason)) => format!("it rejected them: {reason}"),
                (1.., None) => "it left them unresolved".to_owned(),
                (0, None) => "there were none".to_owned(),
            };
            return Verdict::Unchecked {
                reason: format!(
                    "the module resolved none of the {} cases that were tried; {detail}",
                    self.tried
                ),
            };
        }
        if generator.kind.takes_operations() {
            self.check_state_growth(&generator);
        } else if self.treats_all_as_equal(&generator.pool) {
            let reason = "the module treats all its samples as equal, so any merge would pass";
            let reason = reason.to_owned();
            return Verdict::Unchecked { reason };
        }
        self.warn_if_mostly_rejected();
        Verdict::NoCounterexample { cases: resolved }
    }

    /// Returns whether the module's equality function treats all of these distinct values as equal.
    fn treats_all_as_equal(&self, values: &[Vec<u8>]) -> bool {
        let mut others = values.iter().filter(|value| **value != values[0]).peekable();
        let is_equal = |other: &Vec<u8>| self.subject.calls_equal(&values[0], other) == Ok(true);
        others.peek().is_some() && others.all(is_equal)
    }

    /// Returns whether a case has an input that neither is one of the samples nor was merged from them.
    fn is_mutated(&self, case: &Case) -> bool {
        let Some(unmutated) = self.unmutated.as_ref().filter(|_| self.subject.allows_mutation())
        else {
            return false;
        };
        !case.inputs().iter().all(|input| unmutated.contains(*input))
    }

    fn record_merge_result(&mut self, case: &Case, value: &[u8]) {
        if !self.is_mutated(case)
            && let Some(unmutated) = &mut self.unmutated
            && unmutated.len() < MAX_UNMUTATED_VALUES
        {
            unmutated.insert(value.to_vec());
        }
    }

    /// Returns whether a few cases of unmutated samples violate a law too.
    fn fails_without_mutation(&self, seed: u64) -> bool {
        let generator = CaseGenerator {
            pool: self.unmutated.iter().flatten().cloned().collect(),
            rejected: Vec::new(),
            merge_results: Vec::new(),
            kind: self.subject.kind(),
            max_siblings: 3,
            allows_mutation: false,
        };
        let mut rng = SampleRng::new(seed);
        let mut cases = (0..UNMUTATED_CASES).take_while(|_| !self.subject.is_spent());
        cases.any(|number| try_case(self.subject, &generator.case(&mut rng, number)).is_err())
    }

    fn shrink_to_verdict(&self, case: Case, finding: Violation, seed: u64) -> Verdict {
        let is_mutated = self.is_mutated(&case) && !self.fails_without_mutation(seed);
        let (case, finding) = shrink(self.subject, case, finding);
        let counterexample = counterexample(self.subject, &case, finding, seed, self.tried);
        Verdict::Violated(Box::new(Counterexample { is_mutated, ..counterexample }))
    }

    /// Builds a case generator from the samples and mutations that the module accepts.
    fn build_generator(
        &mut self,
        samples: &Samples,
        max_siblings: usize,
    ) -> Result<CaseGenerator, SamplingError> {
        let seed = self.rng.roll();
        let (candidates, are_generic) = match samples {
            Samples::Given(samples) => (samples.clone(), false),
            Samples::Module => match self.subject.samples(seed, SAMPLE_COUNT) {
                Ok(Some(samples)) if !samples.is_empty() => (samples, false),
                Ok(_) => (self.generic_samples(), true),
                Err(failure) => {
                    let text = failure.text();
                    self.notes.push(format!(
                        "the module failed to generate samples ({text}), so generic samples were \
                         used"
                    ));
                    (self.generic_samples(), true)
                }
            },
        };
        self.unmutated = (!are_generic).then(|| candidates.iter().cloned().collect());
        let kind = self.subject.kind();
        let mut generator = CaseGenerator {
            pool: Vec::new(),
            rejected: Vec::new(),
            merge_results: Vec::new(),
            kind,
            max_siblings: max_siblings.clamp(1, MAX_SIBLINGS),
            allows_mutation: self.subject.allows_mutation(),
        };
        if kind.takes_operations() {
            // Do not filter operations, because some are valid only in later states.
            generator.pool = candidates;
        } else {
            self.filter_samples(&mut generator, candidates, are_generic)?;
        }
        if generator.pool.is_empty() {
            return Err(SamplingError::Unchecked(
                "the module accepts none of the samples; provide samples in its format".to_owned(),
            ));
        }
        Ok(generator)
    }

    fn generic_samples(&mut self) -> Vec<Vec<u8>> {
        let mut samples: Vec<Vec<u8>> =
            GENERIC_SAMPLES.iter().map(|sample| sample.to_vec()).collect();
        while samples.len() < SAMPLE_COUNT as usize {
            let sample = self.rng.pick(&samples).clone();
            samples.push(mutate(&mut self.rng, &sample, &samples));
        }
        samples
    }

    /// Adds the samples that the module accepts to the pool, and retains a few that it rejects.
    fn filter_samples(
        &mut self,
        generator: &mut CaseGenerator,
        candidates: Vec<Vec<u8>>,
        are_generic: bool,
    ) -> Result<(), SamplingError> {
        let count = candidates.len();
        let mut reason = None;
        for sample in candidates {
            match self.fold_single(&sample, !are_generic)? {
                Ok(_) => generator.pool.push(sample),
                Err(failure) => {
                    reason.get_or_insert_with(|| failure.text().to_owned());
                    if generator.rejected.len() < MAX_REJECTED_SAMPLES {
                        generator.rejected.push(sample);
                    }
                }
            }
        }
        if let (Some(reason), true) = (&reason, generator.pool.is_empty()) {
            return Err(SamplingError::Unchecked(format!(
                "the module accepts none of the samples ({reason}); provide samples in its format"
            )));
        }
        let rejected = count - generator.pool.len();
        if let (Some(reason), false) = (reason, are_generic) {
            self.notes
                .push(format!("the module rejects {rejected} of its {count} samples: {reason}"));
        }
        if generator.pool.is_empty() {
            return Ok(());
        }
        self.add_mutations(generator)
    }

    /// Extends the pool with mutations of accepted samples.
    fn add_mutations(&mut self, generator: &mut CaseGenerator) -> Result<(), SamplingError> {
        if !generator.allows_mutation {
            return Ok(());
        }
        for _ in 0..MUTATIONS_PER_ROUND {
            let sample = self.rng.pick(&generator.pool).clone();
            let mutated = mutate(&mut self.rng, &sample, &generator.pool);
            if generator.pool.contains(&mutated) || generator.pool.len() >= MAX_POOL_SIZE {
                continue;
            }
            self.mutation_stats.generated += 1;
            match self.fold_single(&mutated, false)? {
                Ok(_) => generator.pool.push(mutated),
                Err(failure) => {
                    self.mutation_stats.rejected += 1;
                    let reason = &mut self.mutation_stats.reason;
                    reason.get_or_insert_with(|| failure.text().to_owned());
                    if generator.rejected.len() < MAX_REJECTED_SAMPLES {
                        generator.rejected.push(mutated);
                    }
                }
            }
        }
        Ok(())
    }

    /// Warns about low coverage if the module has no samples and rejected most mutations of generic
    /// ones. With samples in its format, that is normal for a strict parser.
    fn warn_if_mostly_rejected(&mut self) {
        let MutationStats { generated, rejected, reason: Some(reason) } = &self.mutation_stats
        else {
            return;
        };
        if self.unmutated.is_none() && rejected * 100 >= generated * REJECTION_WARNING_PERCENT {
            self.notes.push(format!(
                "the module rejected {rejected} of {generated} mutated samples, so coverage is \
                 low; provide samples in its format ({reason})"
            ));
        }
    }

    /// Merges a single value. `is_own` is true for the module's own samples, on which any trap or
    /// exceeded limit is a violation. On other values, only running out of fuel, memory or stack is
    /// a violation.
    fn fold_single(&self, value: &[u8], is_own: bool) -> Result<Answer, SamplingError> {
        let sibling = only_sibling(value);
        let result = self.subject.fold(&default_item(), &[&sibling]);
        let is_violation = match &result {
            // A host that cannot meter the stack reports an overflow as a trap.
            Err(Failure::Limit(limit, _)) => is_own || *limit != Limit::Output,
            Err(Failure::Trapped(_)) => is_own,
            _ => false,
        };
        if !is_violation {
            return Ok(result);
        }
        let side = |formula: &str, description: &str, result| Side {
            formula: formula.to_owned(),
            words: description.to_owned(),
            answer: result,
            within: vec![],
        };
        let finding = Violation {
            law: Law::Closed,
            left: side(
                "a",
                if is_own { "one of its own samples" } else { "a small value" },
                Ok(Outcome::Merged(value.to_vec())),
            ),
            right: side("fold(a)", "merged alone", result),
            siblings: vec![sibling.clone()],
        };
        let values = SiblingSet { item: default_item(), siblings: vec![sibling], is_large: false };
        Err(SamplingError::Violation(values, Box::new(finding)))
    }

    /// Warns if the state appears to grow without bound as operations are applied.
    fn check_state_growth(&mut self, generator: &CaseGenerator) {
        let item = default_item();
        let mut state: Option<Vec<u8>> = None;
        let mut sizes = Vec::new();
        for counter in 1..=GROWTH_OPERATIONS {
            let event = Event { dot: dot(self.rng.below(3), counter), written_at_us: counter };
            let operation = self.rng.pick(&generator.pool);
            let applied = self.subject.apply(&item, state.as_deref(), operation, &event);
            if let Ok(next) = applied {
                state = Some(next);
            }
            if counter.is_multiple_of(GROWTH_OPERATIONS / 3) {
                sizes.push(state.as_ref().map_or(0, Vec::len) as u64);
            }
        }
        if let [first, second, third] = sizes[..]
            && second > first
            && third > second
            && third - first >= (second - first) * 3 / 2
            && third > 2 * first.max(64)
        {
            let bytes_per_operation = (third - first) * 3 / (2 * GROWTH_OPERATIONS);
            self.notes.push(format!(
                "a state grows by about {bytes_per_operation} bytes per sample operation: {first}, \
                 {second}, {third} bytes after {}, {} and {GROWTH_OPERATIONS} operations",
                GROWTH_OPERATIONS / 3,
                GROWTH_OPERATIONS * 2 / 3,
            ));
        }
    }
}
