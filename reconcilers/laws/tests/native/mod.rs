//! A law check subject built from Rust closures, for tests.

#![allow(dead_code)]

use std::ops::ControlFlow;

use kinfold_laws::{
    Answer, Event, Failure, Item, Kind, Law, Report, Samples, Settings, Sibling, Subject, Verdict,
    View, check,
};

/// The seeds that every test runs with.
pub const SEEDS: [u64; 5] = [1, 2, 3, 42, u64::MAX];

type Fold = Box<dyn Fn(&[&Sibling]) -> Answer>;
type Apply = Box<dyn Fn(Option<&[u8]>, &[u8], &Event) -> Result<Vec<u8>, Failure>>;
type Render = Box<dyn Fn(&[u8]) -> Result<View, Failure>>;

/// A merge or data type implemented by closures.
pub struct NativeSubject {
    pub name: &'static str,
    samples: Vec<Vec<u8>>,
    fold: Fold,
    data_type: Option<(Apply, Render)>,
    is_strict: bool,
    pub allows_mutation: bool,
    pub migrate: fn(&[u8]) -> Vec<u8>,
}

fn bytes(samples: &[&str]) -> Vec<Vec<u8>> {
    let samples = samples.iter();
    samples.map(|sample| sample.as_bytes().to_vec()).collect()
}

impl NativeSubject {
    pub fn fold(
        name: &'static str,
        samples: &[&str],
        fold: impl Fn(&[&Sibling]) -> Answer + 'static,
    ) -> Self {
        NativeSubject {
            name,
            samples: bytes(samples),
            fold: Box::new(fold),
            data_type: None,
            is_strict: false,
            allows_mutation: true,
            migrate: <[u8]>::to_vec,
        }
    }

    /// Marks the data type as being for strict tables only.
    pub fn for_strict_tables(mut self) -> Self {
        self.is_strict = true;
        self
    }

    pub fn data_type(
        mut self,
        apply: impl Fn(Option<&[u8]>, &[u8], &Event) -> Result<Vec<u8>, Failure> + 'static,
        render: impl Fn(&[u8]) -> Result<View, Failure> + 'static,
    ) -> Self {
        self.data_type = Some((Box::new(apply), Box::new(render)));
        self
    }

    pub fn with_samples(mut self, samples: &[&str]) -> Self {
        self.samples = bytes(samples);
        self
    }
}

impl Subject for NativeSubject {
    fn kind(&self) -> Kind {
        match self.data_type {
            Some(_) if self.is_strict => Kind::Strict,
            Some(_) => Kind::DataType,
            None => Kind::Reconciler,
        }
    }

    fn samples(&self, _: u64, _: u32) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        Ok((!self.samples.is_empty()).then(|| self.samples.clone()))
    }

    fn allows_mutation(&self) -> bool {
        self.allows_mutation
    }

    fn fold(&self, _: &Item, siblings: &[&Sibling]) -> Answer {
        (self.fold)(siblings)
    }

    fn apply(
        &self,
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, Failure> {
        let (apply, _) = self.data_type.as_ref().expect("a data type");
        apply(state, operation, event)
    }

    fn migrate(&self, _: &Item, state: &[u8]) -> Result<Vec<u8>, Failure> {
        Ok((self.migrate)(state))
    }

    fn render(&self, state: &[u8]) -> Result<View, Failure> {
        let (_, render) = self.data_type.as_ref().expect("a data type");
        render(state)
    }
}

/// Iterates over the siblings' values, skipping tombstones.
pub fn values<'a>(siblings: &'a [&'a Sibling]) -> impl Iterator<Item = &'a [u8]> {
    siblings.iter().filter_map(|sibling| sibling.value.as_deref())
}

pub fn report(subject: &NativeSubject, seed: u64, cases: u64) -> Report {
    let settings = Settings::new(seed, cases);
    check(subject, &Samples::Module, settings, &mut |_| ControlFlow::Continue(()))
}

/// Runs the law check with each seed and returns the counterexample for each, if any.
pub fn counterexamples_by_seed(subject: &NativeSubject, cases: u64) -> Vec<(u64, Option<String>)> {
    SEEDS
        .into_iter()
        .map(|seed| match report(subject, seed, cases).verdict {
            Verdict::NoCounterexample { .. } => (seed, None),
            Verdict::Unchecked { reason } => panic!("{}: {reason}", subject.name),
            Verdict::Violated(counterexample) => (seed, Some(counterexample.to_string())),
        })
        .collect()
}

/// Asserts that every seed finds a violation of one of `laws`.
pub fn assert_violates(subject: &NativeSubject, laws: &[Law], cases: u64) {
    for seed in SEEDS {
        let report = report(subject, seed, cases);
        let Verdict::Violated(counterexample) = report.verdict else {
            panic!("{}, seed {seed}: {:?}", subject.name, report.verdict);
        };
        println!(
            "{}: case {}, {} calls\n{counterexample}\n",
            subject.name, counterexample.case, report.calls
        );
        assert!(laws.contains(&counterexample.law), "{}: {counterexample}", subject.name);
        assert!(counterexample.siblings.len() <= 5, "{}: {counterexample}", subject.name);
    }
}
