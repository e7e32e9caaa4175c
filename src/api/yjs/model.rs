//! An exhaustive model of how edits reach the store and all clients, with planted bugs.
//!
//! A document is a set of edits. Clients 0 and 1 connect to node 0, and client 2 to node 1. Any
//! relay between nodes may be lost, node 0 may crash, and one edit arrives over HTTP.

use std::collections::HashSet;

const NODE_OF: [usize; 3] = [0, 0, 1];
/// The clients that make an edit. Each edit is the bit with its client's number.
const EDITORS: [usize; 2] = [0, 2];
const HTTP_EDIT: u8 = 1 << 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// A room does not send its clients the writes of others.
    NoCatchUp,
    /// A room takes its own write for the only change.
    WriteHidesOthers,
    /// A room responds to a sync request before it stores its edits.
    SyncBeforeWrite,
    /// A room does not ask its clients for edits that another node relayed.
    NoResync,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum Phase {
    #[default]
    Offline,
    Waiting,
    Synced,
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Room {
    unstored: u8,
    /// The latest snapshot.
    seen: u8,
    needs_resync: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct State {
    stored: u8,
    rooms: [Room; 2],
    phases: [Phase; 3],
    documents: [u8; 3],
}

impl State {
    /// Returns the connected clients of a node.
    fn clients(self, node: usize) -> impl Iterator<Item = usize> {
        let is_connected =
            move |client: &usize| matches!(self.phases[*client], Phase::Waiting | Phase::Synced);
        (0..3).filter(move |client| NODE_OF[*client] == node).filter(is_connected)
    }

    fn broadcast(&mut self, node: usize, edits: u8) {
        self.clients(node).for_each(|client| self.documents[client] |= edits);
    }

    fn accept(&mut self, node: usize, edits: u8) {
        self.rooms[node].unstored |= edits;
        self.broadcast(node, edits);
    }

    /// Runs one step of a room's storage loop.
    fn step(mut self, node: usize, bug: Option<Bug>) -> Self {
        let (room, before) = (self.rooms[node], self.stored);
        self.stored |= room.unstored;
        let is_hidden = bug == Some(Bug::WriteHidesOthers) && room.unstored != 0;
        if before != room.seen && !is_hidden && bug != Some(Bug::NoCatchUp) {
            self.broadcast(node, self.stored & !room.seen);
        }
        self.rooms[node] = Room { seen: self.stored, ..Room::default() };
        for client in self.clients(node) {
            let is_waiting = self.phases[client] == Phase::Waiting;
            if is_waiting {
                self.documents[client] |=
                    if bug == Some(Bug::SyncBeforeWrite) { before } else { self.stored };
                self.phases[client] = Phase::Synced;
            }
            if is_waiting || (room.needs_resync && bug != Some(Bug::NoResync)) {
                self.accept(node, self.documents[client] & !self.stored);
            }
        }
        self
    }

    /// Returns the states after one action of a client, the network or a failure.
    fn after_external_actions(self) -> Vec<Self> {
        let mut states = vec![State { stored: self.stored | HTTP_EDIT, ..self }];
        for client in (0..3).filter(|client| self.phases[*client] == Phase::Offline) {
            let mut joined = self;
            joined.phases[client] = Phase::Waiting;
            states.push(joined);
        }
        for client in EDITORS.into_iter().filter(|client| self.phases[*client] == Phase::Synced) {
            let (mut edited, node) = (self, NODE_OF[client]);
            edited.accept(node, 1 << client);
            states.push(edited);
            edited.broadcast(1 - node, 1 << client);
            edited.rooms[1 - node].needs_resync = true;
            states.push(edited);
        }
        let mut crashed = self;
        crashed.rooms[0] = Room::default();
        self.clients(0).for_each(|client| crashed.phases[client] = Phase::Gone);
        states.push(crashed);
        states
    }
}

/// Returns a state in which the rooms have nothing to do, but a client differs from the store.
fn find_divergence(bug: Option<Bug>) -> Option<State> {
    let (mut visited, mut pending) = (HashSet::new(), vec![State::default()]);
    while let Some(state) = pending.pop() {
        let steps = [0, 1].map(|node| state.step(node, bug));
        let mut clients = state.clients(0).chain(state.clients(1));
        if steps == [state; 2] && clients.any(|client| state.documents[client] != state.stored) {
            return Some(state);
        }
        let next = state.after_external_actions().into_iter().chain(steps);
        pending.extend(next.filter(|state| visited.insert(*state)));
    }
    None
}

#[test]
fn clients_and_store_converge() {
    assert_eq!(find_divergence(None), None);
}

#[test]
fn planted_bugs_are_found() {
    for bug in [Bug::NoCatchUp, Bug::WriteHidesOthers, Bug::SyncBeforeWrite, Bug::NoResync] {
        assert!(find_divergence(Some(bug)).is_some(), "{bug:?}");
    }
}
