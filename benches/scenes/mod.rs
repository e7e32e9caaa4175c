//! Microbenchmark scenarios, each of which repeats one operation of one component.
//!
//! A scenario does identical work on identical inputs in every run. Inputs are created before the
//! measurement and outputs are dropped after it. The `parts` benchmark measures CPU time and
//! `instructions` counts instructions. The kernel and scheduler are not covered; use `kinfold
//! bench` to load whole nodes.

// Each benchmark includes this module but uses only part of it.
#![allow(dead_code)]

pub mod causality;
pub mod frames;
pub mod http;
pub mod node;
pub mod processor;
pub mod protocol;
pub mod storage;
pub mod world;

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use kinfold::protocol::context::Context;
use kinfold::protocol::dot::{Actor, Dot, Epoch};
use kinfold::protocol::id::{ItemKey, NodeId, TableId};
use kinfold::protocol::siblings::{SiblingSet, Version};

/// Size of a typical value.
pub const SMALL_BYTES: usize = 900;
/// Size of a value large enough that copying dominates the cost.
pub const LARGE_BYTES: usize = 100_000;

/// A callback that runs the given closure and measures its cost.
pub type Measure<'a> = &'a mut dyn FnMut(&mut dyn FnMut());

/// A microbenchmark: one repeatable operation and its input generator.
pub struct Scene {
    /// The scenario's name, in the form `component/operation`.
    pub name: String,
    /// Maximum iterations per batch. All inputs and outputs of a batch stay in memory during its
    /// measurement.
    pub batch: usize,
    /// Allowed variation of the instruction count between runs, in percent.
    pub spread_percent: f64,
    run: Box<dyn FnMut(usize, Measure)>,
}

impl Scene {
    /// Creates a scenario that measures `work` on inputs from `make_input`, which is not measured.
    pub fn new<I, O>(
        name: impl Into<String>,
        mut make: impl FnMut() -> I + 'static,
        mut work: impl FnMut(I) -> O + 'static,
    ) -> Scene {
        let run = move |times: usize, measure: Measure| {
            let mut inputs: Vec<Option<I>> = (0..times).map(|_| Some(make())).collect();
            let mut outputs = Vec::with_capacity(times);
            measure(&mut || {
                for input in inputs.iter_mut().filter_map(Option::take) {
                    outputs.push(work(black_box(input)));
                }
            });
            assert_eq!(outputs.len(), times, "the work is done once when measured");
        };
        Scene { name: name.into(), batch: 1024, spread_percent: 0.0, run: Box::new(run) }
    }

    /// Sets the maximum number of iterations per batch.
    pub fn in_batches_of(mut self, batch: usize) -> Scene {
        self.batch = batch;
        self
    }

    /// Sets the allowed variation, for scenarios that depend on thread scheduling or system calls.
    pub fn that_varies_by(mut self, spread_percent: f64) -> Scene {
        self.spread_percent = spread_percent;
        self
    }

    /// Runs and measures one batch. Panics if `iterations` exceeds the batch size.
    pub fn run(&mut self, times: usize, measure: Measure) {
        assert!(times <= self.batch, "{}: {times} at once", self.name);
        (self.run)(times, measure);
    }
}

/// Returns the scenarios whose instructions are counted, which cover every component of a put and a
/// get.
pub fn counted() -> Vec<Scene> {
    let mut scenes = http::scenes();
    scenes.extend(causality::scenes());
    scenes.extend(frames::scenes());
    scenes.extend(storage::row_scenes());
    scenes.extend(storage::counted_scenes());
    scenes.extend(protocol::machine_scenes());
    scenes.extend(node::scenes());
    scenes
}

/// Returns a typical item key.
pub fn key(number: u64) -> ItemKey {
    let name = format!("user:{number:08}");
    ItemKey::new(TableId::of(world::TABLE, 1), name.as_bytes(), None)
}

/// Returns the dot of the `counter`th write by coordinator `node`.
pub fn dot(node: u64, counter: u64) -> Dot {
    let name = format!("n{node}");
    let actor = Actor { node: NodeId::of(&name), epoch: Epoch(0x9e37_79b9_7f4a_7c15 ^ node) };
    Dot { actor, counter }
}

/// Returns a version whose value has the given size.
pub fn version(size_bytes: usize) -> Version {
    Version {
        value: Some(Bytes::from(vec![b'v'; size_bytes])),
        content_type: Arc::from("application/json"),
        written_at_us: 1_700_000_000_000_000,
        stands_for: None,
        expires: None,
    }
}

/// Returns the siblings created by blind writes, coordinated by three nodes in rotation.
pub fn blind(writes: std::ops::Range<u64>, size_bytes: usize) -> SiblingSet {
    let mut set = SiblingSet::new();
    for write in writes {
        let dot = dot(write % 3, write / 3 + 1);
        set.put(&Context::new(), dot, version(size_bytes));
    }
    set
}

/// Returns a typical item state: one version that supersedes earlier writes by three coordinators.
pub fn usual(size_bytes: usize) -> SiblingSet {
    let mut set = blind(0..9, 1);
    let seen = set.context().clone();
    set.put(&seen, dot(0, 4), version(size_bytes));
    set
}
