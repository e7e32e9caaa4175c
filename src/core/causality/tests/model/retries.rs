//! Property tests for writes that are retried after any number of other writes.
//!
//! The reference model numbers the writes and treats all attempts as one write, whichever replica
//! received them. Real contexts hold only a few idempotency keys, while the model keeps them all.

use super::*;
use crate::context::ContextLimits;
use crate::evicted_keys::{EvictedKey, apply_with_evicted_keys, keys_to_look_up};
use crate::idempotency::{IdempotencyRecord, IdempotencyStatus, MAX_IDEMPOTENCY_KEYS};
use crate::planted_bugs::{self, PlantedBug};

/// Sibling limits under which truncating a causal context drops old idempotency keys, but never a
/// node's entry.
const LIMITS: SiblingLimits = SiblingLimits { context: ContextLimits::new(NODES), ..NO_LIMITS };

/// Maps each write's number to the writes that its client had seen.
type Predecessors = BTreeMap<usize, BTreeSet<usize>>;

#[derive(Clone, Debug)]
enum Step {
    /// A client writes at a node, after reading there unless `blind` is set.
    Write { node: usize, blind: bool },
    /// A client retries the write with this number.
    Retry { write: usize, node: usize },
    /// An earlier delta is delivered to a node.
    Deliver { delta: usize, node: usize },
    /// One node merges the full state of another.
    Sync { from: usize, to: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..NODES, prop::bool::weighted(0.2))
            .prop_map(|(node, blind)| Step::Write { node, blind }),
        2 => (0..100usize, 0..NODES).prop_map(|(write, node)| Step::Retry { write, node }),
        6 => (0..100usize, 0..NODES).prop_map(|(delta, node)| Step::Deliver { delta, node }),
        1 => (0..NODES, 0..NODES).prop_map(|(from, to)| Step::Sync { from, to }),
    ];
    prop::collection::vec(step, 1..150)
}

#[derive(Default)]
struct Replica {
    row: Row,
    evicted_keys: Vec<EvictedKey>,
    /// The writes that the replica received from clients or peers.
    received_writes: BTreeSet<usize>,
}

#[derive(Default)]
struct RetryModel {
    replicas: [Replica; NODES],
    /// The causal context that the client sent with each write, indexed by write number.
    request_contexts: Vec<Context>,
    /// The causal predecessors of each write.
    predecessors: Predecessors,
    deltas: Vec<(SiblingSet, usize)>,
}

fn idempotency_record(write_number: usize) -> IdempotencyRecord {
    let item_key = crate::id::ItemKey::new(crate::id::TableId(1), b"cart", None);
    IdempotencyRecord::new(&item_key, &write_number.to_be_bytes(), &[b"write"])
}

impl RetryModel {
    fn mutate(&mut self, node: usize, mutation: Mutation) -> MutationOutcome {
        let replica = &mut self.replicas[node];
        let lookup_keys = keys_to_look_up(Some(&replica.row), &mutation);
        let evicted = replica.evicted_keys.iter().copied();
        let evicted: Vec<EvictedKey> = evicted
            .filter(|evicted| lookup_keys.contains(&evicted.idempotency.key_hash()))
            .collect();
        let row = replica.row.clone();
        let (new_row, outcome, newly_evicted) =
            apply_with_evicted_keys(Some(row), &evicted, mutation);
        if let Some(row) = new_row {
            replica.row = row;
        }
        replica.evicted_keys.extend(newly_evicted);
        outcome
    }

    /// Returns the writes that are live siblings at a node.
    fn live_writes(&self, node: usize) -> BTreeSet<usize> {
        let versions = self.replicas[node].row.set.siblings();
        let writes = versions.map(|(_, version)| {
            let write = (0..self.request_contexts.len()).find(|write| {
                let idempotency_dot =
                    version.idempotency_dot().expect("every write has an idempotency key");
                idempotency_record(*write).dot() == idempotency_dot
            });
            write.expect("the version belongs to a known write")
        });
        writes.collect()
    }

    /// Sends one attempt of a write to a node, and checks that a duplicate changes nothing.
    fn send_attempt(&mut self, write_number: usize, node: usize) {
        let is_duplicate = self.replicas[node].received_writes.contains(&write_number);
        let row_before = self.replicas[node].row.clone();
        let client_write = ClientWrite {
            client_context: self.request_contexts[write_number].clone(),
            value: Some(Bytes::from_static(b"v")),
            content_type: "text/plain".into(),
            idempotency: Some(idempotency_record(write_number)),
            expires_at_us: None,
            kept: None,
            rules: Default::default(),
            now_us: 0,
        };
        let mint_params = MintParams {
            node: NodeId(node as u64 + 1),
            incarnation: 7,
            now_us: 1_000,
            fresh_epoch: Epoch(node as u64 + 1),
        };
        let limits = LIMITS;
        let mutation = Mutation::Write { write: client_write, mint_params, limits };
        let MutationOutcome::Written(write_result) = self.mutate(node, mutation) else {
            panic!("the write was rejected");
        };
        if is_duplicate {
            assert_eq!(
                self.replicas[node].row, row_before,
                "write {write_number} was applied twice"
            );
        }
        self.replicas[node].received_writes.insert(write_number);
        self.deltas.push((write_result.delta, write_number));
    }

    fn apply_step(&mut self, step: &Step) {
        match *step {
            Step::Write { node, blind } => {
                let (context, predecessors) = if blind {
                    Default::default()
                } else {
                    (
                        self.replicas[node].row.set.context().clone(),
                        // The client has also seen every write that the live versions superseded.
                        self.with_predecessors(self.live_writes(node)),
                    )
                };
                let write = self.request_contexts.len();
                self.request_contexts.push(context);
                self.predecessors.insert(write, predecessors);
                self.send_attempt(write, node);
            }
            Step::Retry { write, node } => {
                if !self.request_contexts.is_empty() {
                    self.send_attempt(write % self.request_contexts.len(), node);
                }
            }
            Step::Deliver { delta, node } => {
                if !self.deltas.is_empty() {
                    self.deliver(delta % self.deltas.len(), node);
                }
            }
            Step::Sync { from, to } => {
                let set = self.replicas[from].row.set.clone();
                let limits = LIMITS.context;
                self.mutate(to, Mutation::Sync { set, limits });
            }
        }
    }

    /// Returns `writes` together with their causal predecessors.
    fn with_predecessors(&self, writes: BTreeSet<usize>) -> BTreeSet<usize> {
        let predecessors = writes.iter().flat_map(|write| &self.predecessors[write]);
        predecessors.copied().chain(writes.iter().copied()).collect()
    }

    fn deliver(&mut self, delta_index: usize, node: usize) {
        let (set, write_number) = self.deltas[delta_index].clone();
        let limits = LIMITS.context;
        self.mutate(node, Mutation::Sync { set, limits });
        self.replicas[node].received_writes.insert(write_number);
    }

    /// Checks that each replica still has the idempotency key of every write that it received.
    fn check_keys_retained(&self) {
        for (node, replica) in self.replicas.iter().enumerate() {
            for write in replica.received_writes.iter().copied() {
                let context = replica.row.set.context();
                let evicted = replica.evicted_keys.iter();
                let is_key_retained = idempotency_record(write).status_in(context)
                    == IdempotencyStatus::AlreadyApplied
                    || evicted
                        .clone()
                        .any(|evicted| evicted.idempotency == idempotency_record(write));
                assert!(is_key_retained, "{node} forgot write {write}");
            }
        }
    }

    /// Delivers all writes everywhere, then checks that replicas are equal and hold exactly the
    /// unsuperseded writes.
    fn check_convergence(&mut self) {
        for _ in 0..2 {
            for node in 0..NODES {
                (0..self.deltas.len()).for_each(|delta| self.deliver(delta, node));
            }
            for (from, to) in (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))) {
                self.apply_step(&Step::Sync { from, to });
            }
        }
        let superseded_writes: BTreeSet<usize> =
            self.predecessors.values().flatten().copied().collect();
        let live_writes: BTreeSet<usize> = (0..self.request_contexts.len())
            .filter(|write| !superseded_writes.contains(write))
            .collect();
        for node in 0..NODES {
            assert_eq!(self.live_writes(node), live_writes, "at {node}");
            assert_eq!(self.replicas[node].row.set, self.replicas[0].row.set);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn retry_is_deduplicated_after_any_number_of_writes(steps in steps()) {
        let mut model = RetryModel::default();
        for step in &steps {
            model.apply_step(step);
            model.check_keys_retained();
        }
        model.check_convergence();
    }
}

/// Overwrites an item many times, retries the first write, and returns the number of siblings.
fn siblings_after_late_retry() -> usize {
    let mut model = RetryModel::default();
    for _ in 0..3 * MAX_IDEMPOTENCY_KEYS {
        let (node, blind) = (0, false);
        model.apply_step(&Step::Write { node, blind });
    }
    model.replicas[0].received_writes.clear();
    model.apply_step(&Step::Retry { write: 0, node: 0 });
    model.live_writes(0).len()
}

#[test]
fn model_detects_lost_evicted_keys() {
    assert_eq!(siblings_after_late_retry(), 1);
    let bug = PlantedBug::EvictedKeysIgnored;
    assert_eq!(planted_bugs::with_bug(bug, siblings_after_late_retry), 2);
}
