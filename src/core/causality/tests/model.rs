//! Property tests that compare sibling sets with a reference model of full causal histories.
//!
//! The model represents a replica as all writes that it has received, each with the exact set of
//! writes that its client had seen. A version is live if no other received write has seen it. The
//! model uses no compression, so it can validate the version vectors, dot clouds and deltas of the
//! real code.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use crate::context::{Context, ContextLimits};
use crate::dot::{Dot, Epoch};
use crate::id::NodeId;
use crate::replica::{
    ClientWrite, MintParams, Mutation, MutationOutcome, Row, SiblingLimits, apply, plan_merge,
    plan_write,
};
use crate::siblings::SiblingSet;

mod retries;

const NODES: usize = 3;
const CLIENTS: usize = 3;
pub(super) const NO_LIMITS: SiblingLimits =
    SiblingLimits { merge_threshold: None, max_siblings: usize::MAX, context: ContextLimits::NONE };

/// Maps each write to its causal predecessors.
type CausalHistory = BTreeMap<Dot, BTreeSet<Dot>>;

fn live_dots(history: &CausalHistory) -> BTreeSet<Dot> {
    let superseded_dots: BTreeSet<Dot> = history.values().flatten().copied().collect();
    history.keys().filter(|dot| !superseded_dots.contains(dot)).copied().collect()
}

/// Returns the dots of all writes in the history and of their predecessors.
fn seen_dots(history: &CausalHistory) -> BTreeSet<Dot> {
    history.values().flatten().chain(history.keys()).copied().collect()
}

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A client puts or deletes at a node. A blind write sends no context token.
    Write { client: usize, node: usize, blind: bool, delete: bool },
    /// A client reads at a node and keeps the context token.
    Read { client: usize, node: usize },
    /// An earlier delta is delivered to a node, possibly as a duplicate.
    Deliver { delta: usize, node: usize },
    /// One node merges the full state of another.
    Sync { from: usize, to: usize },
    /// A node loses its disk.
    Wipe { node: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..CLIENTS, 0..NODES, prop::bool::weighted(0.3), prop::bool::weighted(0.2))
            .prop_map(|(client, node, blind, delete)| Step::Write { client, node, blind, delete }),
        2 => (0..CLIENTS, 0..NODES).prop_map(|(client, node)| Step::Read { client, node }),
        4 => (0usize..64, 0..NODES).prop_map(|(delta, node)| Step::Deliver { delta, node }),
        2 => (0..NODES, 0..NODES).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => (0..NODES).prop_map(|node| Step::Wipe { node }),
    ];
    prop::collection::vec(step, 1..60)
}

/// The replicas of one item, in both the real representation and the reference model.
#[derive(Default)]
pub(super) struct CausalityModel {
    pub(super) rows: [Row; NODES],
    histories: [CausalHistory; NODES],
    /// For each client, its context token and the writes that the token should cover.
    client_tokens: [(Context, BTreeSet<Dot>); CLIENTS],
    deltas: Vec<(SiblingSet, Dot, BTreeSet<Dot>)>,
    issued_dots: BTreeSet<Dot>,
    epoch_counter: u64,
}

impl CausalityModel {
    pub(super) fn mint_params(&mut self, node: usize) -> MintParams {
        self.epoch_counter += 1;
        MintParams {
            node: NodeId(node as u64 + 1),
            incarnation: 7,
            // The clock is frozen, but an item's write timestamps must still increase.
            now_us: 1_000,
            fresh_epoch: Epoch(self.epoch_counter),
        }
    }

    fn mutate(&mut self, node: usize, mutation: Mutation) -> MutationOutcome {
        let (row, outcome) = apply(Some(self.rows[node].clone()), mutation);
        if let Some(row) = row {
            self.rows[node] = row;
        }
        outcome
    }

    pub(super) fn apply_step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match *step {
            Step::Write { client, node, blind, delete } => {
                let (token, predecessors) =
                    if blind { Default::default() } else { self.client_tokens[client].clone() };
                let mint_params = self.mint_params(node);
                let newest_us = self.rows[node].set.newest_us().max(token.newest_us());
                let write = ClientWrite::new(
                    token.clone(),
                    (!delete).then(|| Bytes::from_static(b"v")),
                    "text/plain".into(),
                );
                let outcome =
                    self.mutate(node, Mutation::Write { write, mint_params, limits: NO_LIMITS });
                let MutationOutcome::Written(written) = outcome else {
                    return Err(TestCaseError::fail(format!("{outcome:?}")));
                };
                prop_assert!(
                    self.issued_dots.insert(written.dot),
                    "{:?} minted twice",
                    written.dot
                );
                let (_, version) = written.delta.siblings().next().expect("a delta has its write");
                prop_assert!(version.written_at_us > newest_us, "time ran backwards");
                self.histories[node].insert(written.dot, predecessors.clone());
                let mut covered_dots = predecessors.clone();
                covered_dots.insert(written.dot);
                let mut token = token;
                token.join(written.delta.context());
                self.client_tokens[client] = (token, covered_dots);
                self.deltas.push((written.delta, written.dot, predecessors));
            }
            Step::Read { client, node } => {
                self.client_tokens[client] =
                    (self.rows[node].set.context().clone(), seen_dots(&self.histories[node]));
            }
            Step::Deliver { delta, node } => {
                if self.deltas.is_empty() {
                    return Ok(());
                }
                let (set, dot, predecessors) = self.deltas[delta % self.deltas.len()].clone();
                self.mutate(node, Mutation::Sync { set, limits: ContextLimits::NONE });
                self.histories[node].insert(dot, predecessors);
            }
            Step::Sync { from, to } => {
                let set = self.rows[from].set.clone();
                self.mutate(to, Mutation::Sync { set, limits: ContextLimits::NONE });
                let history = self.histories[from].clone();
                self.histories[to].extend(history);
            }
            Step::Wipe { node } => {
                self.rows[node] = Row::default();
                self.histories[node].clear();
            }
        }
        Ok(())
    }

    fn check_invariants(&self) -> Result<(), TestCaseError> {
        for (row, history) in self.rows.iter().zip(&self.histories) {
            let siblings: BTreeSet<Dot> = row.set.siblings().map(|(dot, _)| dot).collect();
            prop_assert_eq!(&siblings, &live_dots(history));
            prop_assert!(row.set.is_well_formed());
            let covered_dots = seen_dots(history);
            for dot in &self.issued_dots {
                prop_assert_eq!(row.set.context().covers(*dot), covered_dots.contains(dot));
            }
        }
        for (token, covered_dots) in &self.client_tokens {
            for dot in &self.issued_dots {
                prop_assert_eq!(
                    token.covers(*dot),
                    covered_dots.contains(dot),
                    "token coverage differs from the model"
                );
            }
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::with_cases(512)
    })]

    #[test]
    fn sibling_sets_agree_with_full_histories(steps in steps()) {
        let mut model = CausalityModel::default();
        for step in &steps {
            model.apply_step(step)?;
            model.check_invariants()?;
        }
        // Replicas converge once they have all received every write.
        for round in 0..NODES {
            for to in 0..NODES {
                model.apply_step(&Step::Sync { from: round, to })?;
            }
        }
        model.apply_step(&Step::Sync { from: NODES - 1, to: 0 })?;
        model.apply_step(&Step::Sync { from: NODES - 1, to: 1 })?;
        model.check_invariants()?;
        prop_assert_eq!(&model.rows[0].set, &model.rows[1].set);
        prop_assert_eq!(model.rows[0].set.hash(), model.rows[2].set.hash());
    }

    #[test]
    fn sync_is_commutative_associative_and_idempotent(steps in steps()) {
        let mut model = CausalityModel::default();
        for step in &steps {
            model.apply_step(step)?;
        }
        let [a, b, c] = model.rows.map(|row| row.set);
        let join = |left: &SiblingSet, right: &SiblingSet| {
            let mut joined = left.clone();
            joined.sync(right);
            joined
        };
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(join(&a, &a), a.clone());
        let mut merged = join(&a, &b);
        prop_assert!(!merged.sync(&b), "repeating a sync must change nothing");
    }

    #[test]
    fn truncation_converges_and_keeps_live_versions(steps in steps(), max_actors in 1usize..4) {
        let mut model = CausalityModel::default();
        for step in &steps {
            model.apply_step(step)?;
        }
        let sync = |into: &SiblingSet, from: &SiblingSet| {
            let mut joined = into.clone();
            joined.sync(from);
            joined.truncate(ContextLimits::new(max_actors));
            joined
        };
        let [a, b, c] = model.rows.map(|row| row.set);
        let untruncated = {
            let mut joined = a.clone();
            joined.sync(&b);
            joined.sync(&c);
            joined
        };
        let left = sync(&sync(&a, &b), &c);
        for (dot, _) in untruncated.siblings() {
            prop_assert!(left.siblings().any(|(other, _)| other == dot), "lost {dot:?}");
        }
        prop_assert!(left.context().len() <= max_actors.max(left.len()) + left.len());
        // Further sync rounds converge, regardless of the earlier merge order.
        let mut states = [a, b, c];
        for _ in 0..3 {
            for from in 0..3 {
                for to in 0..3 {
                    states[to] = sync(&states[to], &states[from].clone());
                }
            }
        }
        prop_assert_eq!(&states[0], &states[1]);
        prop_assert_eq!(&states[1], &states[2]);
    }
}

/// Two clients alternate PUTs through different coordinators, each reusing the token of its last
/// PUT. With plain per-server version vectors this causes sibling explosion.
#[test]
fn interleaved_writers_create_at_most_two_siblings() {
    let mut model = CausalityModel::default();
    for round in 0..200 {
        let (client, node) = (round % 2, (round / 3) % NODES);
        let step = Step::Write { client, node, blind: false, delete: false };
        model.apply_step(&step).expect("a write");
        let delta = model.deltas.len() - 1;
        for node in 0..NODES {
            model.apply_step(&Step::Deliver { delta, node }).expect("a delivery");
        }
        for row in &model.rows {
            assert!(row.set.len() <= 2, "{:?}", row.set);
        }
    }
    model.check_invariants().expect("the model agrees");
}

/// A stored merge result supersedes only the merged siblings. The client whose write triggered the
/// merge gets a causal context that excludes the merge result.
#[test]
fn stored_merge_supersedes_only_its_inputs() {
    let mut model = CausalityModel::default();
    for _ in 0..2 {
        let step = Step::Write { client: 0, node: 0, blind: true, delete: false };
        model.apply_step(&step).expect("a write");
    }
    // This write goes to another node, so it is concurrent with the merge.
    model
        .apply_step(&Step::Write { client: 1, node: 1, blind: true, delete: false })
        .expect("a write");
    let mint_params = model.mint_params(0);
    let write =
        ClientWrite::new(Context::new(), Some(Bytes::from_static(b"x")), "text/plain".into());
    let (planned_row, written) = plan_write(model.rows[0].clone(), &write, &mint_params);
    let newest_us = planned_row.set.siblings().map(|(_, version)| version.written_at_us).max();
    let newest_dot = planned_row
        .set
        .siblings()
        .max_by_key(|(dot, v)| (v.written_at_us, *dot))
        .map(|(dot, _)| dot);
    let (merged_row, dot) = plan_merge(
        planned_row,
        &[],
        (Some(Bytes::from_static(b"all")), "text/plain".into()),
        (None, None),
        &mint_params,
        ContextLimits::new(20),
    );
    let siblings: Vec<_> = merged_row.set.siblings().collect();
    assert_eq!(siblings.len(), 1);
    assert_eq!(siblings[0].0, dot);
    assert_eq!(
        Some(siblings[0].1.written_at_us),
        newest_us,
        "the merge result has its newest input's timestamp"
    );
    assert_eq!(siblings[0].1.origin_dot, newest_dot);
    assert!(!written.delta.context().covers(dot), "the writer did not see the others");
    let mut joined_set = merged_row.set.clone();
    joined_set.sync(&model.rows[1].set);
    assert_eq!(joined_set.len(), 2, "a concurrent write survives");
}

/// A merge result inherits the dot of its newest input, not the greatest dot. Otherwise
/// last-write-wins would not be associative.
#[test]
fn merge_result_inherits_dot_of_newest_input() {
    let make_sibling = |node, written_at_us| {
        let actor = crate::dot::Actor { node: NodeId(node), epoch: Epoch(1) };
        let dot = Dot { actor, counter: 1 };
        let version = crate::siblings::Version::new(
            Some(Bytes::from_static(b"v")),
            "text/plain".into(),
            written_at_us,
        );
        (dot, SiblingSet::delta(&Context::new(), dot, version))
    };
    let ((newest_dot, newer_set), (_, older_set)) = (make_sibling(1, 20), make_sibling(2, 10));
    let mut row = Row { last_minted: None, set: newer_set };
    row.set.sync(&older_set);
    let mint_params = CausalityModel::default().mint_params(3);
    let (merged_row, _) =
        plan_merge(row, &[], (None, "".into()), (None, None), &mint_params, ContextLimits::new(20));
    let (_, version) = merged_row.set.siblings().next().expect("one version");
    assert_eq!(version.origin_dot, Some(newest_dot));
    assert_eq!(version.written_at_us, 20);
}
