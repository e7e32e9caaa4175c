//! Generates the operations and keys of a workload, deterministically for a given seed.
//!
//! Workloads A to F have the operation mixes of the YCSB core workloads (Cooper et al.,
//! Benchmarking Cloud Serving Systems with YCSB, SoCC 2010). `put`, `get`, `list` and `rmw` each
//! have a single operation type.

use std::collections::BTreeSet;

use kinfold_base::clock::SeededRng;

use super::keys::{Distribution, KeySampler, random_fraction};

/// Operation types, each with its own latency statistics.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    /// A read of one item.
    Read,
    /// An overwrite of an existing item, with the client's cached causal context.
    Update,
    /// A write of a new item.
    Insert,
    /// A range query over consecutive items.
    Scan,
    /// A read followed by a write with the returned causal context, timed as one operation.
    ReadModifyWrite,
    /// A read that fetches the causal context for an update after a cache miss. The workload
    /// generator never produces this operation on its own.
    ReadForContext,
}

impl Operation {
    /// All operation types, in report order.
    pub const ALL: [Operation; 6] = [
        Operation::Read,
        Operation::Update,
        Operation::Insert,
        Operation::Scan,
        Operation::ReadModifyWrite,
        Operation::ReadForContext,
    ];

    /// Returns the label used in text reports.
    pub fn name(self) -> &'static str {
        match self {
            Operation::Read => "read",
            Operation::Update => "update",
            Operation::Insert => "insert",
            Operation::Scan => "scan",
            Operation::ReadModifyWrite => "read-modify-write",
            Operation::ReadForContext => "read for context",
        }
    }

    /// Returns this operation's field name in JSON reports.
    pub fn json_key(self) -> &'static str {
        match self {
            Operation::ReadModifyWrite => "read_modify_write",
            Operation::ReadForContext => "read_for_context",
            other => other.name(),
        }
    }
}

/// A YCSB core workload (A to F), or a workload with a single operation type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    A,
    B,
    C,
    D,
    E,
    F,
    Put,
    Get,
    List,
    ReadModifyWrite,
}

/// Maximum number of items per scan, as in YCSB.
pub const MAX_SCAN_LENGTH: u64 = 100;

/// Fraction of each operation type in a workload.
#[derive(Clone, Copy, PartialEq, Debug)]
struct OperationMix {
    read: f64,
    update: f64,
    insert: f64,
    scan: f64,
    // The remaining fraction is read-modify-writes.
}

impl Workload {
    /// Returns the workload's name in command-line flags and benchmark reports.
    pub fn name(self) -> &'static str {
        match self {
            Workload::A => "a",
            Workload::B => "b",
            Workload::C => "c",
            Workload::D => "d",
            Workload::E => "e",
            Workload::F => "f",
            Workload::Put => "put",
            Workload::Get => "get",
            Workload::List => "list",
            Workload::ReadModifyWrite => "rmw",
        }
    }

    /// Returns a human-readable description of the operation mix.
    pub fn describe(self) -> &'static str {
        match self {
            Workload::A => "half reads, half updates",
            Workload::B => "95 % reads, 5 % updates",
            Workload::C | Workload::Get => "reads",
            Workload::D => "95 % reads, 5 % inserts",
            Workload::E => "95 % scans of up to 100 items, 5 % inserts",
            Workload::F => "half reads, half read-modify-writes",
            Workload::List => "scans of 100 items",
            Workload::Put => "inserts",
            Workload::ReadModifyWrite => "read-modify-writes",
        }
    }

    /// Returns YCSB's key distribution for workloads A to F, and the uniform distribution for the
    /// others.
    pub fn default_distribution(self) -> Distribution {
        match self {
            Workload::A | Workload::B | Workload::C | Workload::E | Workload::F => {
                Distribution::Zipfian
            }
            Workload::D => Distribution::Latest,
            Workload::Put | Workload::Get | Workload::List | Workload::ReadModifyWrite => {
                Distribution::Uniform
            }
        }
    }

    /// Returns true if the workload has updates, which need cached causal contexts.
    pub fn caches_contexts(self) -> bool {
        self.operation_mix().update > 0.0
    }

    /// Returns true if items must be loaded before the workload runs. Only an insert-only workload
    /// without blind overwrites needs no items.
    pub fn needs_loaded_items(self, blind_write_ratio: f64) -> bool {
        self.operation_mix().insert < 1.0 || blind_write_ratio > 0.0
    }

    /// Returns true if the workload includes writes.
    pub fn has_writes(self) -> bool {
        self.operation_mix().read + self.operation_mix().scan < 1.0
    }

    /// Returns true if the workload includes range queries, which need a table with sort keys.
    pub fn has_scans(self) -> bool {
        self.operation_mix().scan > 0.0
    }

    fn operation_mix(self) -> OperationMix {
        let (read, update, insert, scan) = match self {
            Workload::A => (0.5, 0.5, 0.0, 0.0),
            Workload::B => (0.95, 0.05, 0.0, 0.0),
            Workload::C | Workload::Get => (1.0, 0.0, 0.0, 0.0),
            Workload::D => (0.95, 0.0, 0.05, 0.0),
            Workload::E => (0.0, 0.0, 0.05, 0.95),
            Workload::F => (0.5, 0.0, 0.0, 0.0),
            Workload::Put => (0.0, 0.0, 1.0, 0.0),
            Workload::List => (0.0, 0.0, 0.0, 1.0),
            Workload::ReadModifyWrite => (0.0, 0.0, 0.0, 0.0),
        };
        OperationMix { read, update, insert, scan }
    }
}

/// One generated operation and its arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WorkloadStep {
    pub operation: Operation,
    /// Key to access. Unused for inserts, which take the next free key.
    pub key: u64,
    /// Number of items to scan, or 1 for other operations.
    pub scan_length: u64,
    /// Whether to write without a causal context, which creates a sibling.
    pub is_blind_write: bool,
}

/// Generates the sequence of operations for one connection.
pub struct WorkloadGenerator {
    mix: OperationMix,
    /// Whether every scan reads `MAX_SCAN_LENGTH` items instead of a random number.
    fixed_scan_length: bool,
    blind_write_ratio: f64,
    key_sampler: Option<KeySampler>,
    rng: SeededRng,
}

impl WorkloadGenerator {
    /// Creates an operation generator for a table of `items` items. `blind_write_ratio` is the
    /// fraction of writes sent without a causal context. Such writes always overwrite an existing
    /// item, even in an insert workload.
    pub fn new(
        workload: Workload,
        distribution: Distribution,
        items: u64,
        blind_write_ratio: f64,
        seed: u64,
    ) -> Self {
        WorkloadGenerator {
            mix: workload.operation_mix(),
            fixed_scan_length: workload == Workload::List,
            blind_write_ratio,
            // Create no key sampler if there are no items, which is valid for an insert-only
            // workload.
            key_sampler: (items > 0).then(|| KeySampler::new(distribution, items)),
            rng: SeededRng::from_seed(seed),
        }
    }

    /// Generates the next operation, given that all keys below `items` exist.
    pub fn next(&mut self, items: u64) -> WorkloadStep {
        let sample = random_fraction(&mut self.rng);
        let mix = self.mix;
        let mut operation = if sample < mix.read {
            Operation::Read
        } else if sample < mix.read + mix.update {
            Operation::Update
        } else if sample < mix.read + mix.update + mix.insert {
            Operation::Insert
        } else if sample < mix.read + mix.update + mix.insert + mix.scan {
            Operation::Scan
        } else {
            Operation::ReadModifyWrite
        };
        let is_blind_write = !matches!(operation, Operation::Read | Operation::Scan)
            && random_fraction(&mut self.rng) < self.blind_write_ratio
            && items > 0;
        if is_blind_write && operation == Operation::Insert {
            operation = Operation::Update;
        }
        let key = match (&mut self.key_sampler, operation) {
            (Some(key_sampler), operation) if operation != Operation::Insert => {
                key_sampler.sample(items, &mut self.rng)
            }
            _ => 0,
        };
        let scan_length = match operation {
            Operation::Scan if self.fixed_scan_length => MAX_SCAN_LENGTH,
            Operation::Scan => 1 + self.rng.next_u64() % MAX_SCAN_LENGTH,
            _ => 1,
        };
        WorkloadStep { operation, key, scan_length, is_blind_write }
    }
}

/// Tracks the contiguous prefix of completed inserts, so that readers never pick a key whose insert
/// is still in flight. Memory is bounded by the inserts that complete out of order.
#[derive(Debug, Default)]
pub struct InsertWatermark {
    /// The lowest item key whose insert has not completed yet.
    watermark: u64,
    /// Keys of the inserts that completed while the insert of a lower key was still in flight.
    out_of_order_keys: BTreeSet<u64>,
}

impl InsertWatermark {
    /// Starts with all keys below `watermark` completed.
    pub fn new(watermark: u64) -> Self {
        InsertWatermark { watermark, out_of_order_keys: BTreeSet::new() }
    }

    /// Marks the insert of `key` as completed and returns the lowest key whose insert has not
    /// completed yet.
    pub fn complete(&mut self, key: u64) -> u64 {
        if key >= self.watermark {
            self.out_of_order_keys.insert(key);
        }
        while self.out_of_order_keys.remove(&self.watermark) {
            self.watermark += 1;
        }
        self.watermark
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    const ALL_WORKLOADS: [Workload; 10] = [
        Workload::A,
        Workload::B,
        Workload::C,
        Workload::D,
        Workload::E,
        Workload::F,
        Workload::Put,
        Workload::Get,
        Workload::List,
        Workload::ReadModifyWrite,
    ];

    fn measure_mix(workload: Workload, blind_write_ratio: f64) -> (BTreeMap<Operation, f64>, f64) {
        const STEPS: u32 = 100_000;
        let mut generator = WorkloadGenerator::new(
            workload,
            workload.default_distribution(),
            1_000,
            blind_write_ratio,
            11,
        );
        let (mut counts, mut write_count, mut blind_write_count) = (BTreeMap::new(), 0_u32, 0_u32);
        for _ in 0..STEPS {
            let step = generator.next(1_000);
            *counts.entry(step.operation).or_insert(0_u32) += 1;
            if matches!(step.operation, Operation::Read | Operation::Scan) {
                assert!(!step.is_blind_write, "reads need no context");
            } else {
                write_count += 1;
                blind_write_count += u32::from(step.is_blind_write);
            }
        }
        let fraction = |count: u32| f64::from(count) / f64::from(STEPS);
        let counts = counts.iter().map(|(op, count)| (*op, fraction(*count)));
        (counts.collect(), f64::from(blind_write_count) / f64::from(write_count.max(1)))
    }

    #[test]
    fn operation_mixes_match_ycsb() {
        use Operation::{Insert, Read, ReadModifyWrite, Scan, Update};
        for (workload, expected) in [
            (Workload::A, &[(Read, 0.5), (Update, 0.5)][..]),
            (Workload::B, &[(Read, 0.95), (Update, 0.05)]),
            (Workload::C, &[(Read, 1.0)]),
            (Workload::D, &[(Read, 0.95), (Insert, 0.05)]),
            (Workload::E, &[(Scan, 0.95), (Insert, 0.05)]),
            (Workload::F, &[(Read, 0.5), (ReadModifyWrite, 0.5)]),
            (Workload::List, &[(Scan, 1.0)]),
            (Workload::Put, &[(Insert, 1.0)]),
            (Workload::Get, &[(Read, 1.0)]),
            (Workload::ReadModifyWrite, &[(ReadModifyWrite, 1.0)]),
        ] {
            let (observed, blind_write_fraction) = measure_mix(workload, 0.0);
            assert_eq!(observed.len(), expected.len(), "{workload:?}: {observed:?}");
            for (operation, fraction) in expected {
                let observed = observed[operation];
                assert!(
                    (observed - fraction).abs() < 0.01,
                    "{workload:?} {operation:?} {observed}"
                );
            }
            assert_eq!(blind_write_fraction, 0.0);
        }
    }

    #[test]
    fn blind_write_ratio_matches_setting() {
        for workload in ALL_WORKLOADS.into_iter().filter(|workload| workload.has_writes()) {
            let (_, blind_write_fraction) = measure_mix(workload, 0.2);
            assert!(
                (blind_write_fraction - 0.2).abs() < 0.02,
                "{workload:?}: {blind_write_fraction}"
            );
        }
        let (observed_mix, _) = measure_mix(Workload::Put, 0.2);
        assert!(
            (observed_mix[&Operation::Update] - 0.2).abs() < 0.02,
            "blind inserts become updates"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn same_seed_generates_same_operations(seed: u64, other: u64, workload_index in 0..ALL_WORKLOADS.len()) {
            let workload = ALL_WORKLOADS[workload_index];
            let steps = |seed| {
                let mut steps = WorkloadGenerator::new(workload, Distribution::Uniform, 1 << 40, 0.3, seed);
                (0..50).map(|_| steps.next(1 << 40)).collect::<Vec<_>>()
            };
            prop_assert_eq!(steps(seed), steps(seed));
            if seed != other && workload != Workload::Put {
                prop_assert_ne!(steps(seed), steps(other));
            }
        }

        #[test]
        fn watermark_is_first_incomplete_insert(order in Just((10_u64..60).collect::<Vec<_>>()).prop_shuffle()) {
            let mut inserts = InsertWatermark::new(10);
            let mut observed = BTreeSet::new();
            for key in order {
                let watermark = inserts.complete(key);
                observed.insert(key);
                let first_gap = (10..).find(|key| !observed.contains(key)).unwrap();
                prop_assert_eq!(watermark, first_gap);
            }
            prop_assert!(inserts.out_of_order_keys.is_empty());
        }
    }
}
