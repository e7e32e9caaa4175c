//! Microbenchmark scenarios, each of which repeats one operation of one component.
//!
//! A scenario does identical work on identical inputs in every run. Inputs are created before the
//! measurement and outputs are dropped after it. The `parts` benchmark measures CPU time and
//! `instructions` counts instructions. The kernel and scheduler are not covered; use `kinfold
//! bench` to load whole nodes.

// Each benchmark includes this module but uses only part of it.
#![allow(dead_code)]

pub mod causality;
pub mod cpu_time;
pub mod frames;
pub mod http;
pub mod items;
pub mod memory_cluster;
pub mod modules;
pub mod node;
pub mod protocol;
pub mod sandbox;
pub mod storage;

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::siblings::{SiblingSet, Version};

/// Size of a typical value.
pub const SMALL_VALUE_BYTES: usize = 900;
/// Size of a value large enough that copying dominates the cost.
pub const LARGE_VALUE_BYTES: usize = 100_000;

/// A callback that runs the given closure and measures its cost.
pub type MeasureFn<'a> = &'a mut dyn FnMut(&mut dyn FnMut());

/// A microbenchmark: one repeatable operation and its input generator.
pub struct Scenario {
    /// The scenario's name, in the form `component/operation`.
    pub name: String,
    /// Maximum iterations per batch. All inputs and outputs of a batch stay in memory during its
    /// measurement.
    pub batch_size: usize,
    run: Box<dyn FnMut(usize, MeasureFn)>,
}

impl Scenario {
    /// Creates a scenario that measures `work` on inputs from `make_input`, which is not measured.
    pub fn new<I, O>(
        name: impl Into<String>,
        mut make_input: impl FnMut() -> I + 'static,
        mut work: impl FnMut(I) -> O + 'static,
    ) -> Scenario {
        let run = move |iterations: usize, measure: MeasureFn| {
            let mut inputs: Vec<Option<I>> = (0..iterations).map(|_| Some(make_input())).collect();
            let mut outputs = Vec::with_capacity(iterations);
            measure(&mut || {
                for input in inputs.iter_mut().filter_map(Option::take) {
                    outputs.push(work(black_box(input)));
                }
            });
            assert_eq!(outputs.len(), iterations, "each input must be processed exactly once");
        };
        Scenario { name: name.into(), batch_size: 1024, run: Box::new(run) }
    }

    /// Sets the maximum number of iterations per batch.
    pub fn with_batch_size(mut self, batch_size: usize) -> Scenario {
        self.batch_size = batch_size;
        self
    }

    /// Runs and measures one batch. Panics if `iterations` exceeds the batch size.
    pub fn run(&mut self, iterations: usize, measure: MeasureFn) {
        assert!(
            iterations <= self.batch_size,
            "{}: {iterations} iterations exceed the batch size",
            self.name
        );
        (self.run)(iterations, measure);
    }
}

/// Returns the scenarios whose instructions are counted, which cover every component of a put and a
/// get, and requests that call a module.
pub fn instruction_count_scenarios() -> Vec<Scenario> {
    let mut scenarios = http::scenarios();
    scenarios.extend(causality::scenarios());
    scenarios.extend(frames::scenarios());
    scenarios.extend(storage::row_scenarios());
    scenarios.extend(storage::instruction_count_scenarios());
    scenarios.extend(protocol::state_machine_scenarios());
    scenarios.extend(node::scenarios());
    scenarios.extend(modules::scenarios());
    scenarios
}

/// Returns a typical item key.
pub fn key(number: u64) -> ItemKey {
    let name = format!("user:{number:08}");
    ItemKey::new(TableId::from_name(memory_cluster::TABLE, 1), name.as_bytes(), None)
}

/// Returns the dot of the `counter`th write by coordinator `node`.
pub fn dot(node: u64, counter: u64) -> Dot {
    let name = format!("n{node}");
    let actor =
        Actor { node: NodeId::from_name(&name), epoch: Epoch(0x9e37_79b9_7f4a_7c15 ^ node) };
    Dot { actor, counter }
}

/// Returns an item version whose value has the given size.
pub fn version(size_bytes: usize) -> Version {
    Version {
        value: Some(Bytes::from(vec![b'v'; size_bytes])),
        content_type: Arc::from("application/json"),
        written_at_us: 1_700_000_000_000_000,
        origin_dot: None,
        lineage: None,
        expires: None,
    }
}

/// Returns the siblings created by blind writes, coordinated by three nodes in rotation.
pub fn concurrent_siblings(writes: std::ops::Range<u64>, size_bytes: usize) -> SiblingSet {
    let mut set = SiblingSet::new();
    for write in writes {
        let dot = dot(write % 3, write / 3 + 1);
        set.put(&Context::new(), dot, version(size_bytes));
    }
    set
}

/// Returns a typical item state: one version that supersedes earlier writes by three coordinators.
pub fn typical_sibling_set(size_bytes: usize) -> SiblingSet {
    let mut set = concurrent_siblings(0..9, 1);
    let context = set.context().clone();
    set.put(&context, dot(0, 4), version(size_bytes));
    set
}
