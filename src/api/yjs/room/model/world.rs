//! The model's clients, nodes and network.

use std::collections::VecDeque;
use std::time::Duration;

use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::random::Rng;
use tokio::time::Instant;

use super::table::{Doc, MAX_DOCUMENT_BYTES, Table, decode, encode, unavailable};
use crate::frames::{self, ClientMessage, SyncKind};
use crate::outbox::CloseCause;
use crate::peer_messages::PeerMessage;
use crate::room::{Check, ClientId, Effect, Room, Task, TaskResult};
use crate::subscriptions::Subscriptions;
use crate::token::Access;

/// The node that stores the item. Nodes 0 and 1 have rooms.
const REPLICA: usize = 2;

/// One connection of a client that behaves like `y-websocket`.
#[derive(Default)]
pub struct Tab {
    node: usize,
    pub doc: Doc,
    /// The edits that its user considers sent: those made while connected, and all upon `sync`.
    pub sent: Doc,
    offline_edits: Doc,
    /// The messages on their way to the node. `None` ends the connection.
    in_transit: VecDeque<Option<(SyncKind, Doc)>>,
    pub deletions_before: u64,
    pub leaves_on_sync: bool,
    pub is_synced: bool,
    pub has_left: bool,
    pub has_crashed: bool,
    pub close: Option<CloseCause>,
}

impl Tab {
    pub fn is_open(&self) -> bool {
        !self.has_left && !self.has_crashed
    }
}

/// Something that will happen on a node.
enum Event {
    FromTab(usize),
    FromPeer(usize, PeerMessage),
    Check(ClientId, Check),
    Execute(Task),
    Complete(TaskResult),
}

pub struct World {
    rng: Rng,
    now: Instant,
    key: ItemKey,
    rooms: [Option<Room>; 2],
    subscriptions: Subscriptions,
    events: Vec<(usize, Event)>,
    last_edit: u8,
    pub table: Table,
    pub tabs: Vec<Tab>,
    pub has_faults: bool,
    pub has_stale_reads: bool,
    pub has_reported_drop: bool,
    pub task_count: u64,
}

impl World {
    pub fn new(seed: u64, has_subscriptions: bool) -> Self {
        World {
            rng: Rng(seed),
            now: Instant::now(),
            key: ItemKey::new(TableId(1), b"room", None),
            rooms: [None, None],
            subscriptions: Subscriptions::new(has_subscriptions.into()),
            events: Vec::new(),
            last_edit: 0,
            table: Table::default(),
            tabs: Vec::new(),
            has_faults: false,
            has_stale_reads: false,
            has_reported_drop: false,
            task_count: 0,
        }
    }

    pub fn pick(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    fn is_faulty(&mut self, one_in: usize) -> bool {
        self.has_faults && self.pick(one_in) == 0
    }

    pub fn new_edit(&mut self) -> u8 {
        self.last_edit += 1;
        self.last_edit
    }

    pub fn connect(&mut self, node: usize, doc: Doc) -> &mut Tab {
        let (id, deletions_before) = (self.tabs.len(), self.table.deletion_count);
        let offline_edits = doc.clone();
        self.tabs.push(Tab { node, doc, offline_edits, deletions_before, ..Tab::default() });
        self.rooms[node].get_or_insert_with(|| Room::new(Ok(MAX_DOCUMENT_BYTES as u64), self.now));
        self.update(node, |room, now| room.join(id as u64, Access::Write, now));
        self.send(id, Some((SyncKind::Request, self.tabs[id].doc.clone())));
        &mut self.tabs[id]
    }

    fn send(&mut self, id: usize, message: Option<(SyncKind, Doc)>) {
        if let Some(tab) = self.tabs.get_mut(id).filter(|tab| tab.is_open()) {
            tab.has_left = message.is_none();
            tab.in_transit.push_back(message);
            self.events.push((tab.node, Event::FromTab(id)));
        }
    }

    pub fn edit(&mut self, id: usize, edit: u8) {
        if let Some(tab) = self.tabs.get_mut(id).filter(|tab| tab.is_open()) {
            tab.doc.insert(edit);
            tab.sent.insert(edit);
            self.send(id, Some((SyncKind::Update, [edit].into())));
        }
    }

    pub fn disconnect(&mut self, id: usize) {
        self.send(id, None);
    }

    pub fn crash(&mut self, node: usize) {
        self.rooms[node] = None;
        self.events.retain(|(at, _)| *at != node);
        self.tabs.iter_mut().filter(|tab| tab.node == node).for_each(|tab| tab.has_crashed = true);
    }

    pub fn post(&mut self) {
        let edit = self.new_edit();
        self.table.apply(&[edit].into());
        self.notify();
    }

    pub fn delete(&mut self) {
        let stored = self.table.doc();
        if !stored.is_empty() {
            let readers = self.tabs.iter().filter(|tab| !tab.doc.is_disjoint(&stored));
            let unstored = readers.flat_map(|tab| tab.sent.iter().copied()).collect();
            let backup = (self.pick(2) == 0).then(|| [self.new_edit()].into());
            self.table.delete(&unstored, backup);
            self.notify();
        }
    }

    fn notify(&mut self) {
        let (nodes, message) = self.subscriptions.on_change(&self.key);
        self.relay(REPLICA, &nodes, &message);
    }

    fn relay(&mut self, from: usize, nodes: &[NodeId], message: &PeerMessage) {
        for node in nodes.iter().map(|node| node.0 as usize).filter(|node| *node != from) {
            if !self.is_faulty(4) {
                self.events.push((node, Event::FromPeer(from, message.clone())));
            }
        }
    }

    /// Passes an input to a node's room, if it has one, and executes the effects.
    fn update(&mut self, node: usize, input: impl FnOnce(&mut Room, Instant)) {
        let Some(room) = &mut self.rooms[node] else { return };
        input(room, self.now);
        assert!(room.poll(self.now).is_none_or(|at| at > self.now), "the timer would spin");
        for effect in room.take_effects() {
            match effect {
                Effect::Send(id, message) => self.receive(id as usize, &message),
                Effect::Close(id, close) => {
                    self.tabs[id as usize].close = Some(close.cause);
                    self.disconnect(id as usize);
                }
                Effect::Announce(message) => self.relay(node, &[0, 1, 2].map(NodeId), &message),
                Effect::Relay(nodes, message) => self.relay(node, &nodes, &message),
                Effect::Check(id, check) => self.events.push((node, Event::Check(id, check))),
                Effect::Run(task) => self.events.push((node, Event::Execute(task))),
                Effect::Dropped(..) => self.has_reported_drop = true,
                Effect::Release(_) | Effect::Accepted(_) => {}
            }
        }
        if self.rooms[node].take_if(|room| room.is_idle()).is_some() {
            self.events.retain(|(at, _)| *at != node);
        }
    }

    fn receive(&mut self, id: usize, message: &[u8]) {
        let tab = &mut self.tabs[id];
        let Some(ClientMessage::Sync(kind, payload)) = frames::decode(message) else { return };
        if tab.has_left {
            return;
        } else if kind == SyncKind::Request {
            let missing = &tab.doc - &decode([&payload]);
            return self.send(id, Some((SyncKind::Response, missing)));
        }
        tab.doc.extend(payload);
        if kind == SyncKind::Response {
            tab.is_synced = true;
            tab.sent.append(&mut tab.offline_edits);
            if tab.leaves_on_sync {
                self.disconnect(id);
            }
        }
    }

    /// Lets one pending event happen.
    pub fn deliver_one(&mut self) {
        if self.events.is_empty() {
            return;
        }
        let index = self.pick(self.events.len());
        let (node, event) = self.events.swap_remove(index);
        match event {
            Event::FromTab(id) => {
                let message = self.tabs[id].in_transit.pop_front().expect("a message per event");
                let (id, is_valid) = (id as u64, self.pick(2) == 0);
                self.update(node, |room, now| match message {
                    Some((SyncKind::Request, doc)) => room.request_sync(id, encode(&doc)),
                    Some((kind, doc)) => room.on_update(id, (kind, encode(&doc)), is_valid, now),
                    None => room.leave(id, now),
                });
            }
            Event::FromPeer(from, message) => {
                let from = NodeId(from as u64);
                if node != REPLICA {
                    self.update(node, |room, now| room.on_peer_message(from, message, now));
                } else if let Some(response) =
                    self.subscriptions.on_message(&self.key, from, &message, self.now)
                {
                    self.relay(REPLICA, &[from], &response);
                }
            }
            Event::Check(id, check) => {
                let update =
                    Some(encode(&decode(&check.updates))).filter(|bytes| !bytes.is_empty());
                let result = if self.is_faulty(20) { Err(unavailable()) } else { Ok(update) };
                self.update(node, |room, now| room.on_checked(id, result, now));
            }
            Event::Execute(task) => {
                let result = self.execute(task);
                self.events.push((node, Event::Complete(result)));
            }
            Event::Complete(result) => {
                self.update(node, |room, now| room.on_task_result(result, now));
            }
        }
    }

    fn execute(&mut self, task: Task) -> TaskResult {
        self.task_count += 1;
        let is_write = matches!(task, Task::Write { .. });
        if is_write && self.is_faulty(10) {
            return TaskResult::Throttled;
        } else if is_write && self.is_faulty(5) {
            return TaskResult::Failed(unavailable());
        }
        let (write_count, is_stale) =
            (self.table.write_count, self.has_stale_reads && self.is_faulty(5));
        let result = self.table.execute(task, is_stale);
        // A stale replica notifies the rooms when it catches up.
        if is_stale || self.table.write_count > write_count {
            self.notify();
        }
        if self.is_faulty(20) { TaskResult::Failed(unavailable()) } else { result }
    }

    pub fn advance(&mut self, time: Duration) {
        self.now += time;
        self.subscriptions.expire(self.now);
        (0..2).for_each(|node| self.update(node, |room, now| room.tick(|_| true, now)));
    }

    pub fn run_for(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.advance(Duration::from_secs(1));
            while !self.events.is_empty() {
                self.deliver_one();
            }
        }
    }

    /// Ends the faults, and runs until every timeout has passed.
    pub fn settle(&mut self) {
        self.has_faults = false;
        self.run_for(30);
    }
}
