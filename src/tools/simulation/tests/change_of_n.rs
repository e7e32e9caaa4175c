//! Changes of a table's replication factor: a model of the stages, in which every read quorum of
//! every node must include an acknowledged write.

use kinfold_causality::planted_bugs::with_bug;
use kinfold_cluster::catalog::ReplicaCounts;
use kinfold_cluster::planted_bugs::PlantedBug;
use stateright::{Checker, Model, Property};

const NODE_COUNT: usize = 3;
/// The second change may be concurrent with the first, or interrupt any of its stages.
const MAX_CHANGES: u8 = 2;

/// A node, whose index is its rank in the item's preference list.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Node {
    /// The table's catalog entry, with its version. The greater one wins a merge.
    table: (u8, ReplicaCounts),
    /// The nodes with which this one has synced since it learned of the latest change.
    synced_with: [bool; NODE_COUNT],
    has_write: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    nodes: [Node; NODE_COUNT],
    change_count: u8,
    is_acknowledged: bool,
    is_write_missed: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Action {
    ChangeTo(u32),
    GossipFrom(usize),
    FetchFrom(usize),
    Advance,
    /// The node coordinates the write, which reaches only the nodes in this bit mask.
    Write(u32),
    HandOff,
}

struct ChangeModel(Option<PlantedBug>);

fn majority_among(counts: &ReplicaCounts, count: u32) -> u32 {
    counts.quorum_among(count, counts.written().next().expect("n comes first") / 2 + 1)
}

impl State {
    fn holders_among(&self, count: u32) -> u32 {
        self.nodes[..count as usize].iter().filter(|node| node.has_write).count() as u32
    }

    fn adopt(&mut self, node: usize, table: (u8, ReplicaCounts)) {
        let node = &mut self.nodes[node];
        if table > node.table {
            node.synced_with = node.synced_with.map(|synced| synced && !table.1.is_copying());
            node.table = table;
        }
    }

    /// Returns the state after `node` has taken the action, or `None` if it cannot.
    fn after(mut self, node: usize, action: Action) -> Option<State> {
        let table = self.nodes[node].table.clone();
        let (version, counts) = &table;
        let is_done = |peer: &Node| peer.table == table && !peer.synced_with.contains(&false);
        let stores = |node: usize| node < counts.stored() as usize;
        match action {
            Action::ChangeTo(n) if self.change_count < MAX_CHANGES => {
                self.change_count += 1;
                self.adopt(node, (version + 1, counts.changed_to(n)));
            }
            Action::GossipFrom(peer) => self.adopt(node, self.nodes[peer].table.clone()),
            Action::FetchFrom(peer) if self.nodes[peer].table == table => {
                self.nodes[node].has_write |=
                    stores(node) && stores(peer) && self.nodes[peer].has_write;
                self.nodes[node].synced_with[peer] = true;
            }
            Action::Advance if self.nodes.iter().all(is_done) => {
                self.adopt(node, (*version, counts.advanced()))
            }
            Action::Write(mask) if !self.is_acknowledged && node < counts.read() as usize => {
                self.is_acknowledged = true;
                for (index, replica) in self.nodes.iter_mut().enumerate() {
                    replica.has_write = index == node || stores(index) && mask >> index & 1 == 1;
                }
                if counts.written().any(|n| self.holders_among(n) < majority_among(counts, n)) {
                    return None;
                }
            }
            Action::HandOff if !stores(node) && self.nodes[node].has_write => {
                self.nodes[..counts.stored() as usize]
                    .iter_mut()
                    .for_each(|node| node.has_write = true);
                self.nodes[node].has_write = false;
            }
            _ => return None,
        }
        self.nodes[node].synced_with[node] = true;
        self.is_write_missed = self.is_acknowledged
            && self.nodes.iter().any(|Node { table: (_, counts), .. }| {
                self.holders_among(counts.read()) + majority_among(counts, counts.read())
                    <= counts.read()
            });
        Some(self)
    }
}

impl Model for ChangeModel {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        let state = |n| State {
            nodes: std::array::from_fn(|_| Node {
                table: (0, ReplicaCounts::stable(n)),
                synced_with: [true; NODE_COUNT],
                has_write: false,
            }),
            change_count: 0,
            is_acknowledged: false,
            is_write_missed: false,
        };
        (1..=NODE_COUNT as u32).map(state).collect()
    }

    fn actions(&self, _: &State, actions: &mut Vec<(usize, Action)>) {
        use Action::*;
        let choices = (0..NODE_COUNT)
            .flat_map(|peer| [ChangeTo(peer as u32 + 1), GossipFrom(peer), FetchFrom(peer)])
            .chain((0..1 << NODE_COUNT).map(Write))
            .chain([Advance, HandOff]);
        actions.extend(choices.flat_map(|action| (0..NODE_COUNT).map(move |node| (node, action))));
    }

    fn next_state(&self, state: &State, (node, action): (usize, Action)) -> Option<State> {
        let next_state = || state.clone().after(node, action);
        self.0.map_or_else(next_state, |bug| with_bug(bug, next_state))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("reads see the write", |_, state: &State| !state.is_write_missed),
            Property::sometimes("all changes end", |_, state: &State| {
                state
                    .nodes
                    .iter()
                    .all(|node| node.table.0 == MAX_CHANGES && !node.table.1.is_changing())
            }),
        ]
    }
}

#[test]
#[ignore = "full tier"]
fn quorums_overlap_in_every_stage() {
    ChangeModel(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
#[ignore = "planted bug"]
fn model_detects_planted_bugs() {
    use PlantedBug::*;
    for bug in [NewPrimariesReadEarly, OldPrimariesNotWritten, OldPrimariesDroppedEarly] {
        let checker = ChangeModel(Some(bug)).checker().spawn_bfs().join();
        assert!(checker.discovery("reads see the write").is_some(), "{bug:?} was not detected");
    }
}
