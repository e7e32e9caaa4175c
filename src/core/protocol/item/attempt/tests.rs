//! An exhaustive model of a write's two attempts. It runs [`Attempt`], [`KeyClaims`] and the store's
//! check of a proposal. The first attempt is a rejection and the second a write, and only one may be stored.
//!
//! One node is faulty. Only requests from or to it fail or time out, only its store fails, only it crashes,
//! and only it can be wrong about who is up. The two attempts' requests arrive in any order, and a lease
//! can end at any time. Replication is omitted, because it only makes a stored attempt easier to find.
//! A response arrives at once or never: a later one would only delay the coordinator's next action.
//! Attempts on two nodes repeat a contested takeover any number of times.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::iter::successors;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::evicted_keys::{EvictedKey, apply_with_evicted_keys};
use kinfold_causality::outcomes::Outcome;
use kinfold_causality::planted_bugs::with_bug;
use kinfold_causality::siblings::SiblingSet;

use super::*;
use crate::message::MessageId;
use crate::replica::{Mutation, Row};

/// Long enough never to end, or already over.
const LEASES_MS: [u64; 2] = [1, 0];
const KEY_HASH: u64 = 1;

fn key() -> IdempotencyRecord {
    IdempotencyRecord::from_hashes(KEY_HASH, 7)
}

/// Returns the set that an attempt proposes.
fn proposed_set(attempt: usize) -> SiblingSet {
    let mut set = SiblingSet::new();
    match attempt {
        0 => set.add_outcomes(&[key().with_outcome(None, Outcome::PatchConflict)]),
        _ => set.record_idempotency_key(key(), 1),
    }
    set
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// A pause, a slow disk, congestion or isolation.
    Unresponsive,
    Crash,
    StoreFailure,
}

/// The table and the cluster. The first `n` nodes are the primaries, and a further one is the spare.
#[derive(Clone, Copy, Debug)]
struct Layout {
    n: usize,
    r: usize,
    node_count: usize,
}

/// What all states of one search have in common.
#[derive(Clone, Copy, Debug)]
struct Model {
    layout: Layout,
    /// The coordinator of each attempt.
    coordinators: [usize; 2],
    fault: Fault,
    faulty_node: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum RequestKind {
    Read,
    TakeOver,
    Propose,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Request {
    attempt: usize,
    to: usize,
    kind: RequestKind,
}

/// A write in a store's queue.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum StoreJob {
    Commit { attempt: usize },
    Peer { attempt: usize, claimed_keys: Vec<u64> },
}

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
struct Node {
    claims: KeyClaims,
    queue: VecDeque<StoreJob>,
    /// The attempt that the store has. A second one ends the search.
    stored: Option<usize>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Run {
    machine: Attempt,
    /// The nodes that have responded to the read, including the coordinator.
    responders: BTreeSet<usize>,
    /// A node that the coordinator considers down.
    suspect: Option<usize>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    nodes: Vec<Node>,
    /// `None` before an attempt starts and after it finishes.
    runs: [Option<Run>; 2],
    has_started: [bool; 2],
    network: BTreeSet<Request>,
    has_crashed: bool,
    has_stored: [bool; 2],
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Start {
        attempt: usize,
        lease_ms: u64,
    },
    Deliver {
        request: Request,
        lease_ms: u64,
        responds: bool,
    },
    /// The coordinator learns that a proposal will get no response. It may still arrive.
    Fail {
        attempt: usize,
        to: usize,
    },
    FinishRead {
        attempt: usize,
        lease_ms: u64,
        suspect: Option<usize>,
    },
    Propose {
        attempt: usize,
    },
    /// The coordinator backs off, and takes the key over again. Its read is omitted, because it could only
    /// find the other attempt sooner.
    Repeat {
        attempt: usize,
        lease_ms: u64,
    },
    Timeout {
        attempt: usize,
    },
    Deadline {
        attempt: usize,
    },
    Commit {
        node: usize,
        succeeds: bool,
        responds: bool,
    },
    Crash,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64)
}

impl State {
    fn send(&mut self, attempt: usize, nodes: impl IntoIterator<Item = NodeId>, kind: RequestKind) {
        self.network.extend(nodes.into_iter().map(|to| Request {
            attempt,
            to: to.0 as usize,
            kind,
        }));
    }

    /// Returns whether an attempt has ended without leaving a trace that could still be stored.
    fn has_failed(&self, attempt: usize) -> bool {
        let is_queued =
            |job: &StoreJob| matches!(job, StoreJob::Peer { attempt: it, .. } if *it == attempt);
        let is_sent =
            |request: &Request| request.attempt == attempt && request.kind == RequestKind::Propose;
        self.has_started[attempt]
            && self.runs[attempt].is_none()
            && !self.has_stored[attempt]
            && !self.network.iter().any(is_sent)
            && !self.nodes.iter().flat_map(|node| &node.queue).any(is_queued)
    }
}

impl Model {
    fn claimant(&self, attempt: usize) -> Claimant {
        Claimant { node: id(self.coordinators[attempt]), id: MessageId(attempt as u64), at_ms: 0 }
    }

    fn peers(&self, attempt: usize, run: &Run) -> Peers {
        let Layout { n, node_count, .. } = self.layout;
        let others = (0..node_count).filter(|node| *node != self.coordinators[attempt]);
        let (primaries, fallbacks): (Vec<usize>, Vec<usize>) = others.partition(|node| *node < n);
        let mut acceptors = primaries.clone();
        acceptors.retain(|node| Some(*node) != run.suspect);
        if acceptors.is_empty() {
            acceptors.clone_from(&fallbacks);
        }
        let [primaries, acceptors] =
            [primaries, acceptors].map(|it| it.into_iter().map(id).collect());
        let mut spare = fallbacks.first().copied();
        let is_spare_down = spare.take_if(|node| Some(*node) == run.suspect).is_some();
        Peers { primaries, acceptors, spare: spare.map(id), is_spare_down }
    }

    /// Returns whether an attempt's request to a node may fail or time out.
    fn may_fail(&self, state: &State, attempt: usize, to: usize) -> bool {
        match self.fault {
            Fault::Unresponsive => [self.coordinators[attempt], to].contains(&self.faulty_node),
            Fault::Crash => state.has_crashed && to == self.faulty_node,
            Fault::StoreFailure => false,
        }
    }

    /// Returns each node that may seem down if the read ends now, or nothing if it cannot end. It may
    /// lack its quorum, but to reach a fallback and miss several primaries takes more than one fault.
    fn read_results(&self, state: &State, attempt: usize, run: &Run) -> Vec<Option<usize>> {
        let Layout { n, r, .. } = self.layout;
        let silent = Vec::from_iter((0..n).filter(|node| !run.responders.contains(node)));
        let suspects = silent.iter().filter(|node| self.may_fail(state, attempt, **node));
        let suspects = suspects.map(|node| Some(*node));
        if n - silent.len() >= r {
            // A wrong view of the spare matters only if the spare coordinates.
            let spare = self.coordinators[1 - attempt];
            let may_seem_down = spare >= n && self.may_fail(state, attempt, spare);
            suspects.chain(may_seem_down.then_some(Some(spare))).chain([None]).collect()
        } else if silent.len() == 1 && run.responders.len() >= r {
            suspects.collect()
        } else {
            Vec::new()
        }
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        let is_same_node = self.coordinators[0] == self.coordinators[1];
        for (attempt, run) in state.runs.iter().enumerate() {
            if !state.has_started[attempt]
                && (attempt == 0 || state.has_started[0] || !is_same_node)
            {
                actions.extend(LEASES_MS.map(|lease_ms| Action::Start { attempt, lease_ms }));
            }
            let Some(run) = run else { continue };
            match run.machine.phase {
                Phase::Reading => {
                    for suspect in self.read_results(state, attempt, run) {
                        let finish = |lease_ms| Action::FinishRead { attempt, lease_ms, suspect };
                        actions.extend(LEASES_MS.map(finish));
                    }
                }
                Phase::Planning if !is_same_node && run.machine.is_contested(key()) => {
                    actions.extend(LEASES_MS.map(|lease_ms| Action::Repeat { attempt, lease_ms }));
                }
                Phase::Planning => {
                    // The item's lock orders the commits of one node.
                    let other = state.runs[1 - attempt].as_ref().map(|run| &run.machine.phase);
                    let is_committing =
                        matches!(other, Some(Phase::Proposing { .. } | Phase::Decided));
                    actions.extend(
                        (!(is_same_node && is_committing)).then_some(Action::Propose { attempt }),
                    );
                }
                Phase::TakingOver { .. } | Phase::Proposing { .. } => {
                    let pending = run.machine.pending.iter().map(|node| node.0 as usize);
                    let slow =
                        Vec::from_iter(pending.filter(|to| self.may_fail(state, attempt, *to)));
                    if matches!(run.machine.phase, Phase::Proposing { .. }) {
                        actions.extend(slow.iter().map(|&to| Action::Fail { attempt, to }));
                    }
                    if slow.len() == run.machine.pending.len() {
                        actions.extend([Action::Timeout { attempt }, Action::Deadline { attempt }]);
                    }
                }
                Phase::Decided => {}
            }
        }
        for &request in &state.network {
            let is_earlier = |other: &Request| {
                (other.attempt, other.to) == (request.attempt, request.to)
                    && other.kind < request.kind
            };
            if state.network.iter().any(is_earlier) {
                continue;
            }
            let leases_ms = &LEASES_MS[..if request.kind == RequestKind::Propose { 1 } else { 2 }];
            let may_be_ignored = request.kind == RequestKind::Read
                || self.may_fail(state, request.attempt, request.to);
            for responds in [true, false].into_iter().filter(|responds| *responds || may_be_ignored)
            {
                actions.extend(leases_ms.iter().map(|&lease_ms| Action::Deliver {
                    request,
                    lease_ms,
                    responds,
                }));
            }
        }
        for (node, Node { queue, .. }) in state.nodes.iter().enumerate() {
            let Some(job) = queue.front() else { continue };
            actions.push(Action::Commit { node, succeeds: true, responds: true });
            if self.fault == Fault::StoreFailure && node == self.faulty_node {
                actions.push(Action::Commit { node, succeeds: false, responds: true });
            }
            if matches!(job, StoreJob::Peer { attempt, .. } if self.may_fail(state, *attempt, node))
            {
                actions.push(Action::Commit { node, succeeds: true, responds: false });
            }
        }
        if self.fault == Fault::Crash && !state.has_crashed {
            actions.push(Action::Crash);
        }
        actions
    }

    fn apply(&self, state: &mut State, action: Action) {
        match action {
            Action::Start { attempt, lease_ms } => {
                state.has_started[attempt] = true;
                let (coordinator, claimant) = (self.coordinators[attempt], self.claimant(attempt));
                let claims = &mut state.nodes[coordinator].claims;
                let machine = Attempt::start(LocalReplica { claims, claimant, lease_ms }, &[key()]);
                let responders = [coordinator].into();
                let run = Run { machine, responders, suspect: None };
                // A fallback's response matters only if one missing primary makes the read partial.
                let Peers { primaries, spare, .. } = self.peers(attempt, &run);
                let spare = spare.filter(|_| self.layout.r == self.layout.n);
                state.runs[attempt] = Some(run);
                state.send(attempt, primaries.into_iter().chain(spare), RequestKind::Read);
            }
            Action::Deliver { request, lease_ms, responds } => {
                state.network.remove(&request);
                self.deliver(state, request, lease_ms, responds);
            }
            Action::Fail { attempt, to } => {
                self.respond_to_proposal(state, (attempt, to), Verdict::Unknown, true);
            }
            Action::FinishRead { attempt, lease_ms, suspect } => {
                self.step(state, attempt, lease_ms, |run, local| {
                    (run.responders, run.suspect) = (BTreeSet::new(), suspect);
                    let peers = self.peers(attempt, run);
                    run.machine.on_read(local, [key()].into_iter(), false, || peers)
                });
            }
            Action::Propose { attempt } => {
                let has_key = state.nodes[self.coordinators[attempt]].stored.is_some();
                self.step(state, attempt, 0, |run, local| {
                    if has_key || run.machine.is_contested(key()) {
                        return Step::BackOff;
                    }
                    let (peers, set) = (self.peers(attempt, run), proposed_set(attempt));
                    run.suspect = None;
                    run.machine.propose(local, (set.context(), &[KEY_HASH]), peers)
                });
            }
            Action::Repeat { attempt, lease_ms } => {
                self.step(state, attempt, lease_ms, |run, local| {
                    let peers = self.peers(attempt, run);
                    run.machine =
                        Attempt::start(LocalReplica { claims: local.claims, ..local }, &[key()]);
                    run.machine.on_read(local, [key()].into_iter(), false, || peers)
                });
            }
            Action::Timeout { attempt } => {
                self.step(state, attempt, 0, |run, local| run.machine.on_timeout(local.claims));
            }
            Action::Deadline { attempt } => self.step(state, attempt, 0, |_, _| Step::BackOff),
            Action::Commit { node, succeeds, responds } => {
                self.commit(state, node, succeeds, responds)
            }
            Action::Crash => {
                let node = &mut state.nodes[self.faulty_node];
                *node = Node { stored: node.stored, ..Node::default() };
                node.claims.on_restart(0);
                state.has_crashed = true;
                state.network.retain(|request| request.to != self.faulty_node);
                for (run, coordinator) in state.runs.iter_mut().zip(self.coordinators) {
                    run.take_if(|_| coordinator == self.faulty_node);
                }
            }
        }
    }

    /// Runs a transition of an attempt, and takes its step.
    fn step(
        &self,
        state: &mut State,
        attempt: usize,
        lease_ms: u64,
        transition: impl FnOnce(&mut Run, LocalReplica<'_>) -> Step,
    ) {
        let Some(run) = &mut state.runs[attempt] else { return };
        let node = &mut state.nodes[self.coordinators[attempt]];
        let claimant = self.claimant(attempt);
        match transition(run, LocalReplica { claims: &mut node.claims, claimant, lease_ms }) {
            Step::Wait | Step::Plan => {}
            Step::TakeOver(nodes, _) => state.send(attempt, nodes, RequestKind::TakeOver),
            Step::Propose(nodes) => state.send(attempt, nodes, RequestKind::Propose),
            Step::Store => node.queue.push_back(StoreJob::Commit { attempt }),
            Step::BackOff => {
                run.machine.abandon(&mut node.claims);
                state.runs[attempt] = None;
            }
        }
    }

    fn deliver(&self, state: &mut State, request: Request, lease_ms: u64, responds: bool) {
        let Request { attempt, to, kind } = request;
        let (claimant, node) = (self.claimant(attempt), &mut state.nodes[to]);
        let contested = match kind {
            RequestKind::Read => node.claims.claim(claimant, &[key()], lease_ms),
            RequestKind::TakeOver => node.claims.take_over(claimant, &[key()], lease_ms),
            RequestKind::Propose if !node.claims.accept(claimant, &[KEY_HASH]) => {
                return self.respond_to_proposal(state, (attempt, to), Verdict::Rejected, responds);
            }
            RequestKind::Propose => {
                let claimed_keys = node.claims.begin_write(proposed_set(attempt).context());
                return node.queue.push_back(StoreJob::Peer { attempt, claimed_keys });
            }
        };
        let (has_key, is_in_doubt) = (node.stored.is_some(), node.claims.is_in_doubt(&[key()]));
        self.step(state, attempt, 0, |run, local| {
            let is_awaited = match (kind, &run.machine.phase) {
                (RequestKind::Read, Phase::Reading) => true,
                (RequestKind::TakeOver, Phase::TakingOver { .. }) => {
                    run.machine.pending.contains(&id(to))
                }
                _ => false,
            };
            if !is_awaited || !responds {
                return Step::Wait;
            }
            if has_key {
                return Step::BackOff;
            }
            run.responders.extend((kind == RequestKind::Read).then_some(to));
            run.machine.on_claim_report(ClaimReport { contested, is_in_doubt });
            run.machine.on_handover(local.claims, id(to), true)
        });
    }

    fn respond_to_proposal(
        &self,
        state: &mut State,
        (attempt, from): (usize, usize),
        verdict: Verdict,
        responds: bool,
    ) {
        self.step(state, attempt, 0, |run, _| {
            let is_awaited = responds && run.machine.pending.contains(&id(from));
            if is_awaited { run.machine.on_verdict(id(from), verdict) } else { Step::Wait }
        });
    }

    /// Completes the first write in a node's queue.
    fn commit(&self, state: &mut State, replica: usize, succeeds: bool, responds: bool) {
        let node = &mut state.nodes[replica];
        match node.queue.pop_front().expect("the queue has a write") {
            StoreJob::Commit { attempt } => {
                let mut run = state.runs[attempt].take().expect("it is storing");
                if !succeeds {
                    run.machine.abandon(&mut node.claims);
                    return;
                }
                (node.stored, state.has_stored[attempt]) = (Some(attempt), true);
                run.machine.on_stored(&mut node.claims);
            }
            StoreJob::Peer { attempt, claimed_keys } => {
                let verdict = match succeeds {
                    false => Verdict::AcceptedOnly,
                    true if !store_accepts(node.stored, attempt) => Verdict::Rejected,
                    true => Verdict::Stored,
                };
                node.claims.end_write(&claimed_keys, verdict == Verdict::Stored);
                if verdict == Verdict::Stored {
                    (node.stored, state.has_stored[attempt]) = (Some(attempt), true);
                }
                self.respond_to_proposal(state, (attempt, replica), verdict, responds);
            }
        }
    }

    /// Returns the number of states, or a shortest schedule that stores both attempts.
    fn search(&self) -> Result<usize, Vec<Action>> {
        let initial = State {
            nodes: vec![Node::default(); self.layout.node_count],
            runs: [None, None],
            has_started: [false; 2],
            network: BTreeSet::new(),
            has_crashed: false,
            has_stored: [false; 2],
        };
        let (mut seen, mut can_win) = (HashSet::new(), [false; 2]);
        // The last action that leads to each state, and the index of the previous state. States are
        // rebuilt from their schedules, because millions of them would not fit in memory.
        let mut trail: Vec<Option<(Action, usize)>> = vec![None];
        let mut index = 0;
        while let Some(&last_step) = trail.get(index) {
            let steps = successors(last_step, |(_, previous)| trail[*previous]);
            let mut schedule = Vec::from_iter(steps.map(|(action, _)| action));
            schedule.reverse();
            let mut state = initial.clone();
            schedule.iter().for_each(|action| self.apply(&mut state, *action));
            for action in self.actions(&state) {
                let mut next = state.clone();
                self.apply(&mut next, action);
                if next.has_stored == [true; 2] {
                    schedule.push(action);
                    return Err(schedule);
                }
                (0..2).for_each(|attempt| can_win[attempt] |= next.has_stored[attempt]);
                let fingerprint = BuildHasherDefault::<DefaultHasher>::default().hash_one(&next);
                if !next.has_failed(0) && !next.has_failed(1) && seen.insert(fingerprint) {
                    trail.push(Some((action, index)));
                }
            }
            index += 1;
        }
        assert_eq!(can_win, [true; 2], "each attempt must be able to win: {self:?}");
        Ok(seen.len())
    }
}

/// Returns whether a store that has the attempt `stored` accepts the proposal of `attempt`.
fn store_accepts(stored: Option<usize>, attempt: usize) -> bool {
    let mut set = stored.map(proposed_set).unwrap_or_default();
    let to_evicted = |idempotency| EvictedKey { idempotency, written_at_us: 0 };
    let outcomes = Vec::from_iter(set.take_outcomes().into_iter().map(to_evicted));
    let proposal = Mutation::Accept {
        set: proposed_set(attempt),
        new_key_hashes: vec![KEY_HASH],
        limits: ContextLimits::NONE,
    };
    apply_with_evicted_keys(Some(Row { last_minted: None, set }), &outcomes, proposal).1.is_stored()
}

/// Searches each fault of each node, with these pairs of coordinators. Returns the number of states, or
/// a counterexample.
fn check(layout: Layout, pairs: &[[usize; 2]]) -> Result<usize, String> {
    let mut state_count = 0;
    for fault in [Fault::StoreFailure, Fault::Crash, Fault::Unresponsive] {
        for &coordinators in pairs {
            // The primaries that coordinate nothing are interchangeable.
            let bystander = (0..layout.n).find(|node| !coordinators.contains(node));
            let is_distinct = |node: &usize| {
                coordinators.contains(node) || Some(*node) == bystander || *node >= layout.n
            };
            for faulty_node in (0..layout.node_count).filter(is_distinct) {
                let model = Model { layout, coordinators, fault, faulty_node };
                state_count += model.search().map_err(|steps| format!("{model:?}: {steps:?}"))?;
            }
        }
    }
    Ok(state_count)
}

const THREE_REPLICAS: Layout = Layout { n: 3, r: 2, node_count: 3 };
const TWO_REPLICAS: Layout = Layout { n: 2, r: 2, node_count: 3 };
/// A retry on the same primary, and on another.
const PRIMARIES: [[usize; 2]; 2] = [[0, 0], [0, 1]];

#[track_caller]
fn assert_exactly_once(layout: Layout, pairs: &[[usize; 2]]) {
    println!("{layout:?}: {} states", check(layout, pairs).unwrap());
}

#[test]
#[ignore = "full tier"]
fn one_attempt_is_stored_on_three_replicas() {
    assert_exactly_once(THREE_REPLICAS, &PRIMARIES);
}

#[test]
#[ignore = "full tier"]
fn one_attempt_is_stored_on_two_replicas_and_a_fallback() {
    assert_exactly_once(TWO_REPLICAS, &[[0, 0], [0, 1], [0, 2], [2, 0]]);
}

#[test]
#[ignore = "long tier"]
fn one_attempt_is_stored_on_three_replicas_and_a_fallback() {
    assert_exactly_once(Layout { node_count: 4, ..THREE_REPLICAS }, &[[0, 0], [0, 1], [0, 3]]);
}

#[test]
#[ignore = "long tier"]
fn one_attempt_is_stored_on_four_replicas() {
    assert_exactly_once(Layout { n: 4, r: 3, node_count: 4 }, &PRIMARIES);
}

#[test]
fn read_quorum_must_be_a_majority() {
    assert!(check(Layout { n: 4, r: 2, node_count: 4 }, &[[0, 1]]).is_err());
}

#[test]
#[ignore = "planted bug"]
fn model_finds_planted_bugs() {
    let bugs = [
        (PlantedBug::ContestedKeyApplied, THREE_REPLICAS),
        (PlantedBug::ProposalIgnoresClaims, THREE_REPLICAS),
        (PlantedBug::LostClaimsIgnored, THREE_REPLICAS),
        (PlantedBug::StoringClaimTakenOver, THREE_REPLICAS),
        (PlantedBug::DoubtIgnored, THREE_REPLICAS),
        (PlantedBug::OverlappingAttemptProposes, THREE_REPLICAS),
        (PlantedBug::LateTakeoverAccepted, THREE_REPLICAS),
        (PlantedBug::UnconfirmedTakeoverProposes, THREE_REPLICAS),
        (PlantedBug::DoubtHandedOverSilently, THREE_REPLICAS),
        (PlantedBug::TakeoverSkipsSpare, TWO_REPLICAS),
    ];
    for (bug, layout) in bugs {
        assert!(with_bug(bug, || check(layout, &PRIMARIES)).is_err(), "{bug:?} was not found");
    }
    // These need two primaries besides the coordinators.
    let layout = Layout { node_count: 4, ..THREE_REPLICAS };
    for bug in [PlantedBug::TakeoverDisplacedSilently, PlantedBug::TakeoverMissesTwoNodes] {
        assert!(with_bug(bug, || check(layout, &[[0, 3]])).is_err(), "{bug:?} was not found");
    }
}
