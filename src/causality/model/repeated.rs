//! Property tests for writes that are retried after any number of other writes.
//!
//! The reference model numbers the writes and treats all attempts as one write, whichever replica
//! received them. Real contexts hold only a few idempotency keys, while the model keeps them all.

use super::*;
use crate::older::{OlderKey, apply_knowing, wanted};
use crate::once::{MAX_KEYS, Once, Recall};
use crate::sabotage::{self, Variant};

/// Limits under which contexts keep all nodes, but only the latest idempotency keys.
const LIMITS: SiblingLimits = SiblingLimits { max_actors: NODES, ..NO_LIMITS };

/// Maps each write's number to the writes that its client had seen.
type Known = BTreeMap<usize, BTreeSet<usize>>;

#[derive(Clone, Debug)]
enum Step {
    /// A client writes at a node, after reading there unless `blind` is set.
    Write { node: usize, blind: bool },
    /// A client retries the write with this number.
    Again { write: usize, node: usize },
    /// An earlier delta is delivered to a node.
    Deliver { delta: usize, node: usize },
    /// One node merges the full state of another.
    Sync { from: usize, to: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..NODES, prop::bool::weighted(0.2))
            .prop_map(|(node, blind)| Step::Write { node, blind }),
        2 => (0..100usize, 0..NODES).prop_map(|(write, node)| Step::Again { write, node }),
        6 => (0..100usize, 0..NODES).prop_map(|(delta, node)| Step::Deliver { delta, node }),
        1 => (0..NODES, 0..NODES).prop_map(|(from, to)| Step::Sync { from, to }),
    ];
    prop::collection::vec(step, 1..150)
}

#[derive(Default)]
struct Replica {
    row: Row,
    older: Vec<OlderKey>,
    /// The writes that the replica received from clients or peers.
    heard: BTreeSet<usize>,
}

#[derive(Default)]
struct World {
    replicas: [Replica; NODES],
    /// The contexts that clients sent with their requests.
    requests: Vec<Context>,
    /// The causal predecessors of each write.
    seen: Known,
    deltas: Vec<(SiblingSet, usize)>,
}

fn once(write: usize) -> Once {
    let item = crate::id::ItemKey::new(crate::id::TableId(1), b"cart", None);
    Once::new(&item, &write.to_be_bytes(), &[b"write"])
}

impl World {
    fn change(&mut self, node: usize, mutation: Mutation) -> Outcome {
        let replica = &mut self.replicas[node];
        let wanted = wanted(&replica.row.set, &mutation);
        let older = replica.older.iter().copied();
        let older: Vec<OlderKey> =
            older.filter(|older| wanted.contains(&older.once.key())).collect();
        let row = replica.row.clone();
        let (made, outcome, let_go) = apply_knowing(Some(row), &older, mutation);
        if let Some(row) = made {
            replica.row = row;
        }
        replica.older.extend(let_go);
        outcome
    }

    /// Returns the writes that are live siblings at a node.
    fn living(&self, node: usize) -> BTreeSet<usize> {
        let versions = self.replicas[node].row.set.siblings();
        let writes = versions.map(|(_, version)| {
            let write = (0..self.requests.len()).find(|write| {
                let key = version.key().expect("all come under keys");
                once(*write).dot() == key
            });
            write.expect("it was sent")
        });
        writes.collect()
    }

    /// Sends one attempt of a write to a node, and checks that a duplicate changes nothing.
    fn send(&mut self, write: usize, node: usize) {
        let was_heard = self.replicas[node].heard.contains(&write);
        let before = self.replicas[node].row.clone();
        let draft = Draft {
            client: self.requests[write].clone(),
            value: Some(Bytes::from_static(b"v")),
            content_type: "text/plain".into(),
            once: Some(once(write)),
            ends_us: None,
            now_us: 0,
            #[cfg(feature = "next-release")]
            next_release: None,
        };
        let minting = Minting {
            node: NodeId(node as u64 + 1),
            incarnation: 7,
            now_us: 1_000,
            fresh_epoch: Epoch(node as u64 + 1),
        };
        let limits = LIMITS;
        let mutation = Mutation::Write { draft, minting, limits };
        let Outcome::Written(written) = self.change(node, mutation) else {
            panic!("nothing is refused");
        };
        if was_heard {
            assert_eq!(self.replicas[node].row, before, "write {write} is made again");
        }
        self.replicas[node].heard.insert(write);
        self.deltas.push((written.delta, write));
    }

    fn take(&mut self, step: &Step) {
        match *step {
            Step::Write { node, blind } => {
                let (context, seen) = match blind {
                    true => Default::default(),
                    false => (
                        self.replicas[node].row.set.context().clone(),
                        // The client has also seen every write that the live versions superseded.
                        self.covered(self.living(node)),
                    ),
                };
                let write = self.requests.len();
                self.requests.push(context);
                self.seen.insert(write, seen);
                self.send(write, node);
            }
            Step::Again { write, node } => {
                if !self.requests.is_empty() {
                    self.send(write % self.requests.len(), node);
                }
            }
            Step::Deliver { delta, node } => {
                if !self.deltas.is_empty() {
                    self.deliver(delta % self.deltas.len(), node);
                }
            }
            Step::Sync { from, to } => {
                let set = self.replicas[from].row.set.clone();
                let max_actors = LIMITS.max_actors;
                self.change(to, Mutation::Sync { set, max_actors });
            }
        }
    }

    /// Returns `writes` together with their causal predecessors.
    fn covered(&self, writes: BTreeSet<usize>) -> BTreeSet<usize> {
        let seen = writes.iter().flat_map(|write| &self.seen[write]);
        seen.copied().chain(writes.iter().copied()).collect()
    }

    fn deliver(&mut self, delta: usize, node: usize) {
        let (set, write) = self.deltas[delta].clone();
        let max_actors = LIMITS.max_actors;
        self.change(node, Mutation::Sync { set, max_actors });
        self.replicas[node].heard.insert(write);
    }

    /// Checks that each replica still has the idempotency key of every write that it received.
    fn check(&self) {
        for node in 0..NODES {
            for write in self.replicas[node].heard.iter().copied() {
                let context = self.replicas[node].row.set.context();
                let older = self.replicas[node].older.iter();
                let is_known = once(write).recall(context) == Recall::Done
                    || older.clone().any(|older| older.once == once(write));
                assert!(is_known, "{node} forgot write {write}");
            }
        }
    }

    /// Delivers all writes everywhere, then checks that replicas are equal and hold exactly the
    /// unsuperseded writes.
    fn end(&mut self) {
        for _ in 0..2 {
            for node in 0..NODES {
                (0..self.deltas.len()).for_each(|delta| self.deliver(delta, node));
            }
            for (from, to) in (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))) {
                self.take(&Step::Sync { from, to });
            }
        }
        let replaced: BTreeSet<usize> = self.seen.values().flatten().copied().collect();
        let living: BTreeSet<usize> =
            (0..self.requests.len()).filter(|write| !replaced.contains(write)).collect();
        for node in 0..NODES {
            assert_eq!(self.living(node), living, "at {node}");
            assert_eq!(self.replicas[node].row.set, self.replicas[0].row.set);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn a_write_is_one_write_however_many_came_since(steps in steps()) {
        let mut world = World::default();
        for step in &steps {
            world.take(step);
            world.check();
        }
        world.end();
    }
}

/// Overwrites an item many times, retries the first write, and returns the number of siblings.
fn sent_again_late() -> usize {
    let mut world = World::default();
    for _ in 0..3 * MAX_KEYS {
        let (node, blind) = (0, false);
        world.take(&Step::Write { node, blind });
    }
    world.replicas[0].heard.clear();
    world.take(&Step::Again { write: 0, node: 0 });
    world.living(0).len()
}

#[test]
fn the_model_notices_what_is_forgotten() {
    assert_eq!(sent_again_late(), 1);
    let variant = Variant::OlderKeysForgotten;
    assert_eq!(sabotage::with(variant, sent_again_late), 2);
}
