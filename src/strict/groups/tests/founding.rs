//! Tests that the bootstrap Paxos reaches only one decision despite differing layouts, crashes, and
//! delayed or duplicated messages. Also covers forced reconfiguration.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::super::super::entry::Member;
use super::super::super::id::{NodeId, Partition};
use super::super::super::sabotage::Variant;
use super::super::founding::{Founded, Founding, Letters, Means, Message, Wish};
use super::super::looks::Holding;
use super::dice::Dice;
use super::world::id;
use crate::tests::assert_found;

/// A node's bootstrap state machine and its durable record.
#[derive(Debug)]
struct Node {
    founding: Founding,
    disk: Option<Bytes>,
    /// Bootstrap records that are not durable yet, each with the messages that wait for it.
    notes: Vec<(Bytes, Letters)>,
}

#[derive(Debug)]
struct State {
    nodes: Vec<Node>,
    /// The messages in the network, which may be delayed, duplicated or lost.
    sent: BTreeSet<(NodeId, NodeId, Message)>,
    attempts: u64,
    crashes: u64,
    /// The ids of all decisions that any node has learned.
    known: BTreeSet<u64>,
}

/// The id of the bootstrap decision that precedes the loss of nodes.
const FIRST: u64 = 7;

fn member(node: usize) -> Member {
    Member { node: id(node), life: 1 }
}

fn first_founding(nodes: &[usize]) -> Founded {
    Founded {
        id: FIRST,
        after: 0,
        cluster: 0,
        is_copy: false,
        offset: 1_000,
        members: nodes.iter().copied().map(member).collect(),
        groups: Vec::new(),
        anew: Vec::new(),
    }
}

/// Returns a node's report for the only group.
fn holding(node: usize, nodes: &[usize]) -> Holding {
    Holding {
        group: Partition(0),
        last: (2, node as u64),
        voters: nodes.iter().copied().map(member).collect(),
        outgoing: Vec::new(),
        logs: Vec::new(),
        is_whole: true,
    }
}

fn means(now_us: u64, id: u64, holdings: Vec<Holding>) -> Means {
    Means { now_us, now_ms: 0, id, holdings }
}

enum Action {
    Begin(usize),
    Arrive(NodeId, NodeId, Message),
    Sync(usize),
    Crash(usize),
}

/// A test scenario: the layout that each node knows, and limits on rounds and crashes.
struct Layouts {
    known: Vec<Vec<usize>>,
    /// The nodes that were permanently lost after the initial bootstrap.
    lost: Vec<usize>,
    attempts: u64,
    crashes: u64,
}

impl Node {
    fn new(node: usize, disk: Option<Bytes>, layout: &[usize]) -> Self {
        let me = Member { node: id(node), life: 1 };
        let mut founding = Founding::new(me, disk.as_ref()).expect("the note can be read");
        let nodes: Vec<NodeId> = layout.iter().copied().map(id).collect();
        let wish = Wish { owners: vec![(Partition(0), nodes.clone())], nodes, cluster: 0 };
        founding.on_wish(0, wish);
        Node { founding, disk, notes: Vec::new() }
    }
}

impl State {
    /// Runs `callback` on a node's state machine, and holds its messages until the new record is
    /// durable.
    fn call(&mut self, node: usize, what: impl FnOnce(&mut Founding, &mut Letters)) {
        let mut letters = Letters::new();
        let it = &mut self.nodes[node];
        let before = it.founding.note();
        what(&mut it.founding, &mut letters);
        let after = it.founding.note();
        if before != after || !it.notes.is_empty() {
            it.notes.push((after, letters));
        } else {
            self.post(node, letters);
        }
    }

    fn post(&mut self, node: usize, letters: Letters) {
        let sent = letters.into_iter();
        self.sent.extend(sent.map(|(to, message)| (id(node), to, message)));
    }
}

impl Layouts {
    fn first_state(&self) -> State {
        let mut state = self.without_founding();
        if !self.lost.is_empty() {
            for node in &mut state.nodes {
                let founded = first_founding(&self.known[0]);
                let (decided, mut letters) = (Message::Decided { founded }, Letters::new());
                let means = means(0, 0, Vec::new());
                node.founding.on_message(id(0), decided, means, &mut letters);
                node.disk = Some(node.founding.note());
            }
        }
        state
    }

    fn without_founding(&self) -> State {
        let nodes = self.known.iter().enumerate();
        State {
            nodes: nodes.map(|(node, layout)| Node::new(node, None, layout)).collect(),
            sent: BTreeSet::new(),
            attempts: 0,
            crashes: 0,
            known: BTreeSet::new(),
        }
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        for (node, it) in state.nodes.iter().enumerate() {
            if state.attempts < self.attempts {
                actions.push(Action::Begin(node));
            }
            if state.crashes < self.crashes {
                actions.push(Action::Crash(node));
            }
            if !it.notes.is_empty() {
                actions.push(Action::Sync(node));
            }
        }
        let arrive = |(from, to, message): &(NodeId, NodeId, Message)| {
            Action::Arrive(*from, *to, message.clone())
        };
        actions.extend(state.sent.iter().map(arrive));
        actions
    }

    fn act(&self, next: &mut State, action: Action) {
        match action {
            Action::Begin(node) => {
                next.attempts += 1;
                let lost: Vec<NodeId> = self.lost.iter().copied().map(id).collect();
                next.call(node, |founding, letters| {
                    if !lost.is_empty() {
                        founding.recover(0, Some(lost));
                    }
                    founding.on_time(0, &mut || 0, letters);
                });
            }
            Action::Arrive(from, to, message) => {
                let node = to.0 as usize - 1;
                // Give each node a distinct proposal, so that conflicting decisions are detectable.
                let holdings = match message.asks_for_holdings() {
                    true => vec![holding(node, &self.known[0])],
                    false => Vec::new(),
                };
                let proposal = to.0 * 100 + next.attempts;
                let means = means(next.attempts, proposal, holdings);
                next.call(node, |founding, letters| {
                    founding.on_message(from, message, means, letters);
                });
            }
            Action::Sync(node) => {
                let (note, letters) = next.nodes[node].notes.remove(0);
                next.nodes[node].disk = Some(note);
                next.post(node, letters);
            }
            Action::Crash(node) => {
                next.crashes += 1;
                let disk = next.nodes[node].disk.take();
                next.nodes[node] = Node::new(node, disk, &self.known[node]);
            }
        }
        let founded = next.nodes.iter().filter_map(|node| node.founding.founded());
        let founded: Vec<u64> = founded.map(|founded| founded.id).collect();
        next.known.extend(founded.iter().filter(|id| **id != FIRST));
    }

    /// Runs up to 100 random events, and returns the number of distinct decisions that nodes have
    /// learned.
    fn play(&self, seed: u64) -> usize {
        let mut dice = Dice(seed);
        let mut state = self.first_state();
        for _ in 0..100 {
            let mut actions = self.actions(&state);
            if actions.is_empty() {
                break;
            }
            let chosen = dice.below(actions.len() as u64) as usize;
            let action = actions.swap_remove(chosen);
            if let Action::Arrive(from, to, message) = &action
                && dice.happens(800)
            {
                // A message that is not removed may be delivered again.
                state.sent.remove(&(*from, *to, message.clone()));
            }
            self.act(&mut state, action);
        }
        state.known.len()
    }
}

/// Returns a scenario in which two nodes are joining, and node 0 does not know of them yet.
fn joining() -> Layouts {
    Layouts {
        known: vec![vec![0], vec![0, 1], vec![0, 1, 2]],
        lost: Vec::new(),
        attempts: 4,
        crashes: 2,
    }
}

/// Returns a scenario in which two nodes were joining when two others were lost.
fn survivors() -> Layouts {
    Layouts {
        known: vec![vec![0, 3, 4], vec![0, 1, 3, 4], vec![0, 1, 2, 3, 4]],
        lost: vec![3, 4],
        attempts: 4,
        crashes: 2,
    }
}

/// Asserts that no run decides twice, and that enough runs decide at all.
fn assert_one_decision(layouts: &Layouts) {
    let founded: Vec<usize> = (0..3_000).map(|seed| layouts.play(seed)).collect();
    assert_eq!(founded.iter().max(), Some(&1));
    let founds = founded.iter().sum::<usize>();
    assert!(founds > 500, "only {founds} runs come to a founding");
}

#[test]
fn there_is_one_founding_whoever_crashes() {
    assert_one_decision(&joining());
}

#[test]
fn those_that_are_left_found_groups_anew_once() {
    assert_one_decision(&survivors());
}

#[test]
#[ignore = "full tier"]
fn ignoring_an_accepted_proposal_is_found() {
    for layouts in [joining(), survivors()] {
        assert_found(Variant::FoundedAnew, 0..3_000, |seed| {
            (layouts.play(seed) > 1).then(|| "two decisions".to_owned())
        });
    }
}
