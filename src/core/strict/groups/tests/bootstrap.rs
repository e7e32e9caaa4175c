//! Tests that the bootstrap Paxos reaches only one decision despite differing layouts, crashes, and
//! delayed or duplicated messages. Also covers forced reconfiguration.

use std::collections::BTreeSet;

use bytes::Bytes;
use kinfold_causality::id::{NodeId, Partition};
use kinfold_causality::planted_bugs::assert_found;
use kinfold_causality::random::Rng;

use super::test_cluster::node_id;
use crate::entry::Member;
use crate::groups::membership::bootstrap::{
    Bootstrap, BootstrapDecision, BootstrapEnv, BootstrapMessage, OutgoingMessages, TargetLayout,
};
use crate::groups::membership::status::ReplicaReport;
use crate::planted_bugs::PlantedBug;

/// A node's bootstrap state machine and its durable record.
#[derive(Debug)]
struct Node {
    bootstrap: Bootstrap,
    disk: Option<Bytes>,
    /// Bootstrap records that are not durable yet, each with the messages to send once that record
    /// is durable.
    pending_writes: Vec<(Bytes, OutgoingMessages)>,
}

#[derive(Debug)]
struct State {
    nodes: Vec<Node>,
    /// The messages in the network, which may be delayed, duplicated or lost.
    in_flight_messages: BTreeSet<(NodeId, NodeId, BootstrapMessage)>,
    round_count: u64,
    crash_count: u64,
    /// The ids of all bootstrap decisions (values chosen by Paxos) that any node has learned.
    decided_ids: BTreeSet<u64>,
}

/// The id of the bootstrap decision that precedes the loss of nodes.
const INITIAL_BOOTSTRAP_ID: u64 = 7;

fn member(node: usize) -> Member {
    Member { node: node_id(node), store_id: 1 }
}

fn initial_decision(nodes: &[usize]) -> BootstrapDecision {
    BootstrapDecision {
        id: INITIAL_BOOTSTRAP_ID,
        previous_id: 0,
        cluster: 0,
        is_clone: false,
        version_offset: 1_000,
        members: nodes.iter().copied().map(member).collect(),
        groups: Vec::new(),
        resets: Vec::new(),
    }
}

/// Returns the state that a node reports for its replica of the test's only Raft group.
fn replica_report(node: usize, nodes: &[usize]) -> ReplicaReport {
    ReplicaReport {
        group: Partition(0),
        last_log: (2, node as u64),
        voters: nodes.iter().copied().map(member).collect(),
        outgoing_voters: Vec::new(),
        witnesses: Vec::new(),
        has_full_state: true,
        health: None,
    }
}

fn bootstrap_env(now_us: u64, proposal_id: u64, reports: Vec<ReplicaReport>) -> BootstrapEnv {
    BootstrapEnv { now_us, now_ms: 0, proposal_id, highest_version_offset: 0, reports }
}

enum Action {
    StartRound(usize),
    Deliver(NodeId, NodeId, BootstrapMessage),
    Sync(usize),
    Crash(usize),
}

/// A test scenario: the cluster layout that each node knows, and limits on Paxos rounds and
/// crashes.
struct BootstrapScenario {
    layouts: Vec<Vec<usize>>,
    /// The nodes that were permanently lost after the initial bootstrap.
    lost_nodes: Vec<usize>,
    max_rounds: u64,
    max_crashes: u64,
}

impl Node {
    fn new(node: usize, disk: Option<Bytes>, layout: &[usize]) -> Self {
        let me = Member { node: node_id(node), store_id: 1 };
        let mut bootstrap =
            Bootstrap::new(me, disk.as_ref()).expect("the bootstrap record decodes");
        let nodes: Vec<NodeId> = layout.iter().copied().map(node_id).collect();
        let target_layout =
            TargetLayout { primaries: vec![(Partition(0), nodes.clone())], nodes, cluster: 0 };
        bootstrap.set_target_layout(0, target_layout);
        Node { bootstrap, disk, pending_writes: Vec::new() }
    }
}

impl State {
    /// Runs `callback` on a node's bootstrap state machine. Outgoing messages are held back until
    /// the changed bootstrap record is durable.
    fn with_bootstrap(
        &mut self,
        node: usize,
        callback: impl FnOnce(&mut Bootstrap, &mut OutgoingMessages),
    ) {
        let mut messages = OutgoingMessages::new();
        let node_state = &mut self.nodes[node];
        let old_record = node_state.bootstrap.encode_record();
        callback(&mut node_state.bootstrap, &mut messages);
        let new_record = node_state.bootstrap.encode_record();
        if old_record != new_record || !node_state.pending_writes.is_empty() {
            node_state.pending_writes.push((new_record, messages));
        } else {
            self.send(node, messages);
        }
    }

    fn send(&mut self, node: usize, messages: OutgoingMessages) {
        let outgoing_messages = messages.into_iter();
        self.in_flight_messages
            .extend(outgoing_messages.map(|(to, message)| (node_id(node), to, message)));
    }
}

impl BootstrapScenario {
    fn initial_state(&self) -> State {
        let mut state = self.unbootstrapped_state();
        if !self.lost_nodes.is_empty() {
            for node in &mut state.nodes {
                let decision = initial_decision(&self.layouts[0]);
                let (decided_message, mut messages) =
                    (BootstrapMessage::Decided { decision }, OutgoingMessages::new());
                let env = bootstrap_env(0, 0, Vec::new());
                node.bootstrap.on_message(node_id(0), decided_message, env, &mut messages);
                node.disk = Some(node.bootstrap.encode_record());
            }
        }
        state
    }

    fn unbootstrapped_state(&self) -> State {
        let nodes = self.layouts.iter().enumerate();
        State {
            nodes: nodes.map(|(node, layout)| Node::new(node, None, layout)).collect(),
            in_flight_messages: BTreeSet::new(),
            round_count: 0,
            crash_count: 0,
            decided_ids: BTreeSet::new(),
        }
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        for (node, node_state) in state.nodes.iter().enumerate() {
            if state.round_count < self.max_rounds {
                actions.push(Action::StartRound(node));
            }
            if state.crash_count < self.max_crashes {
                actions.push(Action::Crash(node));
            }
            if !node_state.pending_writes.is_empty() {
                actions.push(Action::Sync(node));
            }
        }
        let delivery = |(from, to, message): &(NodeId, NodeId, BootstrapMessage)| {
            Action::Deliver(*from, *to, message.clone())
        };
        actions.extend(state.in_flight_messages.iter().map(delivery));
        actions
    }

    fn apply_action(&self, state: &mut State, action: Action) {
        match action {
            Action::StartRound(node) => {
                state.round_count += 1;
                let lost_nodes: Vec<NodeId> =
                    self.lost_nodes.iter().copied().map(node_id).collect();
                state.with_bootstrap(node, |bootstrap, messages| {
                    if !lost_nodes.is_empty() {
                        bootstrap.recover(0, Some(lost_nodes));
                    }
                    bootstrap.start_round(0, &mut || 0, messages);
                });
            }
            Action::Deliver(from, to, message) => {
                let node = to.0 as usize - 1;
                // Give each node a distinct proposal, so that conflicting decisions are detectable.
                let reports = if message.requests_reports() {
                    vec![replica_report(node, &self.layouts[0])]
                } else {
                    Vec::new()
                };
                let proposal_id = to.0 * 100 + state.round_count;
                let env = bootstrap_env(state.round_count, proposal_id, reports);
                state.with_bootstrap(node, |bootstrap, messages| {
                    bootstrap.on_message(from, message, env, messages);
                });
            }
            Action::Sync(node) => {
                let (record, messages) = state.nodes[node].pending_writes.remove(0);
                state.nodes[node].disk = Some(record);
                state.send(node, messages);
            }
            Action::Crash(node) => {
                state.crash_count += 1;
                let disk = state.nodes[node].disk.take();
                state.nodes[node] = Node::new(node, disk, &self.layouts[node]);
            }
        }
        let decision = state.nodes.iter().filter_map(|node| node.bootstrap.decision());
        let decision: Vec<u64> = decision.map(|decision| decision.id).collect();
        state.decided_ids.extend(decision.iter().filter(|id| **id != INITIAL_BOOTSTRAP_ID));
    }

    /// Runs up to 100 random events, and returns the number of distinct bootstrap decisions that
    /// nodes have learned.
    fn count_decisions(&self, seed: u64) -> usize {
        let mut rng = Rng(seed);
        let mut state = self.initial_state();
        for _ in 0..100 {
            let mut actions = self.actions(&state);
            if actions.is_empty() {
                break;
            }
            let action_index = rng.below(actions.len() as u64) as usize;
            let action = actions.swap_remove(action_index);
            if let Action::Deliver(from, to, message) = &action
                && rng.chance(800)
            {
                // Remove most delivered messages from the network. The remaining messages may be
                // delivered again as duplicates.
                state.in_flight_messages.remove(&(*from, *to, message.clone()));
            }
            self.apply_action(&mut state, action);
        }
        state.decided_ids.len()
    }
}

/// Returns a scenario in which two nodes are joining, and node 0 does not know of them yet.
fn joining_scenario() -> BootstrapScenario {
    BootstrapScenario {
        layouts: vec![vec![0], vec![0, 1], vec![0, 1, 2]],
        lost_nodes: Vec::new(),
        max_rounds: 4,
        max_crashes: 2,
    }
}

/// Returns a scenario in which two nodes were joining when two others were lost.
fn recovery_scenario() -> BootstrapScenario {
    BootstrapScenario {
        layouts: vec![vec![0, 3, 4], vec![0, 1, 3, 4], vec![0, 1, 2, 3, 4]],
        lost_nodes: vec![3, 4],
        max_rounds: 4,
        max_crashes: 2,
    }
}

/// Asserts that no simulation run reaches two different bootstrap decisions, and that over 500 of
/// the 3,000 runs reach one.
fn assert_one_decision(scenario: &BootstrapScenario) {
    let decision_counts: Vec<usize> =
        (0..3_000).map(|seed| scenario.count_decisions(seed)).collect();
    assert_eq!(decision_counts.iter().max(), Some(&1));
    let decided_runs = decision_counts.iter().sum::<usize>();
    assert!(decided_runs > 500, "only {decided_runs} runs reached a decision");
}

#[test]
fn bootstrap_decides_once_despite_crashes() {
    assert_one_decision(&joining_scenario());
}

#[test]
fn forced_reconfiguration_decides_once() {
    assert_one_decision(&recovery_scenario());
}

#[test]
#[ignore = "planted bug"]
fn detects_proposer_that_ignores_accepted_proposal() {
    for scenario in [joining_scenario(), recovery_scenario()] {
        assert_found(
            PlantedBug::BootstrapIgnoresAcceptedProposal,
            "two decisions",
            0..3_000,
            |seed| (scenario.count_decisions(seed) > 1).then(|| "two decisions".to_owned()),
        );
    }
}
