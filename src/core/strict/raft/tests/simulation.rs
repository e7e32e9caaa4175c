//! A deterministic simulation of one Raft group, with disks, a network and clients, driven by one
//! seeded RNG.

mod snapshots;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::event_queue::EventQueue;
use kinfold_causality::id::{ItemKey, NodeId, TableId};

use super::disk::{DiskWrite, SimulatedDisk};
use super::invariants::InvariantChecker;
use super::transcripts::Recorder;
use crate::entry::{self, Change, Command, DedupRecord, Entry, Index, Member, Term};
use crate::raft::{Action, Message, Raft, Role};
use crate::request::{StrictRequestId, WriteOutcome};

static LARGE_VALUE: [u8; 300 * 1024] = [0; 300 * 1024];

/// Creates a write command of the given size, made unique by `number`.
pub fn put(number: u64, value_bytes: usize) -> Command {
    let request_id = StrictRequestId([0; 16]);
    let key = ItemKey::new(TableId(1), b"key", None);
    Command::Write(Arc::new(entry::Write {
        key,
        change: Change::Put {
            value: Bytes::from_static(&LARGE_VALUE[..value_bytes]),
            content_type: Arc::default(),
            expires_at_us: None,
            state: None,
        },
        written_at_us: number,
        dedup_record: DedupRecord {
            request_id,
            digest: 0,
            sent_us: 0,
            outcome: WriteOutcome::NotFound,
        },
    }))
}

/// A simulated node with its Raft member and disk.
pub struct SimulatedNode {
    pub me: Member,
    pub raft: Option<Raft>,
    pub disk: SimulatedDisk,
    /// Incremented on each restart, so that local events from before the restart are dropped.
    incarnation: u64,
    pub is_up: bool,
    /// The node is paused until this time.
    pub paused_until_ms: u64,
    /// The maximum latency of a disk write.
    pub max_disk_latency_ms: u64,
    disk_idle_at_ms: u64,
    next_tick_ms: Option<u64>,
    applied_index: Index,
    /// The index of the last installed snapshot.
    snapshot_index: Index,
    /// Whether the leader has made this member a witness (log-only voter), or `None` if unknown.
    is_witness: Option<bool>,
    /// The number of snapshot transfers that this node has started.
    snapshot_count: u64,
    /// The log indexes of this member's pending proposals.
    proposed_indexes: BTreeSet<Index>,
    /// The pending reads: each ReadIndex round with the lowest index that the read must observe.
    pending_reads: VecDeque<(u64, Index)>,
}

#[derive(Debug)]
pub enum Event {
    Message {
        from: Member,
        message: Message,
    },
    DiskWriteDone,
    EntriesFetched {
        from: Index,
    },
    Tick,
    NodeDown(NodeId),
    NodeUp(NodeId),
    /// The node starts fetching a snapshot from the node with index `from`, unless its own log
    /// already contains `required_entry`.
    StartSnapshot {
        from: usize,
        required_entry: (Index, Term),
    },
    /// A snapshot transfer completes. The event is ignored if the node has started a later
    /// transfer.
    SnapshotDone {
        snapshot_count: u64,
    },
    /// The node deletes its replica after being removed from the group.
    Leave,
}

/// A discrete-event simulation of one Raft group.
pub struct RaftSimulation {
    pub now: u64,
    rng: u64,
    events: EventQueue<(usize, u64, Event)>,
    pub nodes: Vec<SimulatedNode>,
    /// The directed links, as sender and receiver, that drop all messages.
    pub failed_links: BTreeSet<(usize, usize)>,
    /// The percentage of messages that are dropped, and also the percentage that are duplicated.
    pub loss_percent: u64,
    pub invariants: InvariantChecker,
    last_store_id: u64,
    next_value: u64,
    pub message_count: u64,
    /// True to print every event and action.
    pub is_verbose: bool,
    /// Records messages and state changes, in transcript tests only.
    pub recorder: Option<Recorder>,
}

impl RaftSimulation {
    /// Creates `node_count` nodes, and bootstraps a Raft group on the first `voter_count` of them.
    pub fn new(seed: u64, node_count: usize, voter_count: usize) -> Self {
        let member = |node_index: usize| Member {
            node: NodeId(node_index as u64 + 1),
            store_id: node_index as u64 + 1,
        };
        let initial_voters: Vec<Member> = (0..voter_count).map(member).collect();
        let mut sim = RaftSimulation {
            now: 0,
            rng: seed,
            events: EventQueue::default(),
            nodes: Vec::new(),
            failed_links: BTreeSet::new(),
            loss_percent: 0,
            invariants: InvariantChecker::default(),
            last_store_id: node_count as u64,
            next_value: 0,
            message_count: 0,
            is_verbose: false,
            recorder: None,
        };
        for node_index in 0..node_count {
            let is_initial_voter = node_index < voter_count;
            sim.nodes.push(SimulatedNode {
                me: member(node_index),
                raft: None,
                disk: SimulatedDisk::new(if is_initial_voter {
                    initial_voters.clone()
                } else {
                    Vec::new()
                }),
                incarnation: 0,
                is_up: true,
                paused_until_ms: 0,
                max_disk_latency_ms: 3,
                disk_idle_at_ms: 0,
                next_tick_ms: None,
                applied_index: 0,
                snapshot_index: 0,
                is_witness: None,
                snapshot_count: 0,
                proposed_indexes: BTreeSet::new(),
                pending_reads: VecDeque::new(),
            });
            if is_initial_voter {
                sim.start(node_index);
            }
        }
        sim
    }

    /// Returns a random number below `bound`.
    pub fn random_below(&mut self, bound: u64) -> u64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005);
        self.rng = self.rng.wrapping_add(1_442_695_040_888_963_407);
        (self.rng >> 33) % bound
    }

    pub fn random_node(&mut self) -> usize {
        let count = self.nodes.len() as u64;
        self.random_below(count) as usize
    }

    /// Returns all unordered pairs of nodes.
    pub fn node_pairs(&self) -> Vec<(usize, usize)> {
        let node_count = self.nodes.len();
        let node_pairs = (0..node_count).flat_map(|one| (0..one).map(move |other| (one, other)));
        node_pairs.collect()
    }

    fn trace(&self, node_index: usize, event: &impl std::fmt::Debug) {
        if self.is_verbose {
            let text: String = format!("{event:?}").chars().take(500).collect();
            println!("{} ms, node {node_index}: {text}", self.now);
        }
    }

    fn schedule(&mut self, delay_ms: u64, node: usize, event: Event) {
        let incarnation = self.nodes[node].incarnation;
        self.events.push(self.now + delay_ms, (node, incarnation, event));
    }

    /// Starts a node's Raft member from the state on its disk.
    fn start(&mut self, node_index: usize) {
        let rng = self.random_below(u64::MAX);
        let now = self.now;
        let node = &mut self.nodes[node_index];
        node.raft = Some(Raft::new(node.me, &node.disk.stored_group(), now, rng));
        node.applied_index = node.disk.last_applied.0;
        if !node.disk.has_full_state {
            let from = self.random_node();
            let required_entry = (0, 0);
            self.schedule(50, node_index, Event::StartSnapshot { from, required_entry });
        }
        self.execute_actions(node_index, Vec::new());
    }

    /// Crashes a node. Peers detect the crash either quickly, as with a broken connection, or
    /// slowly, as with a timeout.
    pub fn crash(&mut self, node_index: usize) {
        self.stop(node_index);
        let detection_ms = if self.random_below(4) == 0 { 3000 } else { 30 };
        self.notify_peers(node_index, detection_ms, Event::NodeDown);
    }

    /// Crashes a node so that its peers detect it quickly.
    pub fn kill(&mut self, node_index: usize) {
        self.stop(node_index);
        self.notify_peers(node_index, 30, Event::NodeDown);
    }

    /// Cuts a node's power without notifying its peers.
    fn stop(&mut self, node_index: usize) {
        let pending_write_count = self.nodes[node_index].disk.pending_writes.len() as u64;
        let completed_writes = self.random_below(pending_write_count + 1) as usize;
        let node = &mut self.nodes[node_index];
        node.disk.crash(completed_writes);
        node.raft = None;
        node.incarnation += 1;
        node.is_up = false;
        node.next_tick_ms = None;
        node.paused_until_ms = 0;
        node.proposed_indexes.clear();
        node.pending_reads.clear();
    }

    /// Delivers a failure detector event about `subject` to all other nodes, after random delays.
    pub fn notify_peers(&mut self, subject: usize, max_delay_ms: u64, event: fn(NodeId) -> Event) {
        for other in 0..self.nodes.len() {
            if other != subject {
                let delay_ms = self.random_below(max_delay_ms);
                let id = self.nodes[subject].me.node;
                self.schedule(delay_ms, other, event(id));
            }
        }
    }

    /// Drops all messages between two nodes, which then suspect each other.
    pub fn disconnect(&mut self, one: usize, other: usize) {
        self.failed_links.insert((one, other));
        self.failed_links.insert((other, one));
        let ids = [one, other].map(|node_index| self.nodes[node_index].me.node);
        let delay_ms = self.random_below(2000);
        self.schedule(delay_ms, one, Event::NodeDown(ids[1]));
        self.schedule(delay_ms, other, Event::NodeDown(ids[0]));
    }

    /// Makes one node wrongly suspect `subject` for a random duration.
    pub fn suspect(&mut self, node_index: usize, subject: usize) {
        let id = self.nodes[subject].me.node;
        let duration_ms = self.random_below(3000);
        self.schedule(0, node_index, Event::NodeDown(id));
        self.schedule(duration_ms, node_index, Event::NodeUp(id));
    }

    /// Restarts a node if it is down.
    pub fn restart(&mut self, node_index: usize) {
        if self.nodes[node_index].is_up {
            return;
        }
        self.nodes[node_index].is_up = true;
        self.nodes[node_index].disk_idle_at_ms = 0;
        if self.nodes[node_index].disk != SimulatedDisk::new(Vec::new()) {
            self.start(node_index);
        }
        self.notify_peers(node_index, 500, Event::NodeUp);
    }

    /// Restores all failed links.
    pub fn heal_network(&mut self) {
        for (from, to) in std::mem::take(&mut self.failed_links) {
            let id = self.nodes[from].me.node;
            let delay_ms = self.random_below(500);
            self.schedule(delay_ms, to, Event::NodeUp(id));
        }
    }

    /// Clears all faults and restarts all crashed nodes.
    pub fn heal(&mut self) {
        self.heal_network();
        self.loss_percent = 0;
        for node_index in 0..self.nodes.len() {
            self.nodes[node_index].max_disk_latency_ms = 3;
            self.nodes[node_index].paused_until_ms = 0;
            self.restart(node_index);
            self.notify_peers(node_index, 500, Event::NodeUp);
        }
    }

    /// Restarts a node with an empty disk, unless that could destroy a majority of the replicas.
    pub fn wipe_disk(&mut self, node_index: usize) {
        let full_replicas = self.nodes.iter().filter(|node| node.disk.has_full_state);
        let intact_members: Vec<Member> = full_replicas.map(|node| node.me).collect();
        let wiped_member = self.nodes[node_index].me;
        let keeps_majority = |voters: &Vec<Member>| {
            let is_lost =
                |voter: &&Member| **voter == wiped_member || !intact_members.contains(voter);
            voters.iter().filter(is_lost).count() * 2 < voters.len().max(1)
        };
        let keeps_current_majorities = self.nodes.iter().all(|node| {
            let latest_membership = node.raft.iter().map(Raft::members);
            latest_membership.chain([&node.disk.members]).all(|members| {
                // Do not wipe a learner, which may be promoted to voter at any moment.
                !members.learners.contains(&wiped_member)
                    && keeps_majority(&members.voters)
                    && keeps_majority(&members.outgoing_voters)
            })
        });
        let keeps_target_majorities =
            self.nodes.iter().all(|node| match node.raft.as_ref().map(|raft| &raft.role) {
                Some(Role::Leader(leader_state)) => leader_state
                    .target_membership
                    .iter()
                    .all(|target| keeps_majority(&target.voters)),
                _ => true,
            });
        let all_up = self.nodes.iter().all(|node| node.is_up);
        if !keeps_current_majorities || !keeps_target_majorities || !all_up {
            return;
        }
        self.crash(node_index);
        self.last_store_id += 1;
        let node = &mut self.nodes[node_index];
        node.me.store_id = self.last_store_id;
        node.disk = SimulatedDisk::new(Vec::new());
        node.snapshot_index = 0;
        self.restart(node_index);
    }

    /// Processes events until time `end_ms`, or until an invariant is violated.
    pub fn run_until(&mut self, end_ms: u64) {
        while self.invariants.violation.is_none()
            && let Some((time_ms, (node_index, incarnation, event))) = self.events.pop_due(end_ms)
        {
            self.now = time_ms;
            let node = &self.nodes[node_index];
            if node.incarnation != incarnation && !matches!(event, Event::Message { .. })
                || !node.is_up
            {
                continue;
            }
            if node.paused_until_ms > time_ms {
                let delay_ms = node.paused_until_ms - time_ms;
                self.schedule(delay_ms, node_index, event);
                continue;
            }
            self.handle_event(node_index, event);
        }
        self.now = end_ms;
    }

    fn handle_event(&mut self, node_index: usize, event: Event) {
        self.trace(node_index, &event);
        let now = self.now;
        if let (Event::Message { .. }, None) = (&event, &self.nodes[node_index].raft) {
            self.start(node_index);
        }
        match event {
            Event::StartSnapshot { from, required_entry } => {
                return self.start_snapshot(node_index, from, required_entry);
            }
            Event::SnapshotDone { snapshot_count } => {
                return self.on_snapshot_done(node_index, snapshot_count);
            }
            Event::Leave => return self.leave(node_index),
            _ => {}
        }
        let node = &mut self.nodes[node_index];
        let Some(raft) = &mut node.raft else { return };
        let mut actions = Vec::new();
        match event {
            Event::Message { from, message } => raft.on_message(now, from, message, &mut actions),
            Event::DiskWriteDone => {
                let had_full_state = node.disk.has_full_state;
                if let Some(write_id) = node.disk.complete_next_write() {
                    raft.on_persisted(now, write_id, &mut actions);
                }
                // Tell Raft that the replica has all items, unless the node has started another
                // snapshot transfer in the meantime.
                let mut pending_writes = node.disk.pending_writes.iter();
                let has_restarted_snapshot =
                    pending_writes.any(|write| write.has_full_state == Some(false));
                if node.disk.has_full_state && !had_full_state && !has_restarted_snapshot {
                    raft.set_has_full_state(now, true, &mut actions);
                }
            }
            Event::EntriesFetched { from } => {
                let entries = node.disk.read(from, 3);
                raft.on_entries(now, from, entries, &mut actions);
            }
            Event::Tick => {
                node.next_tick_ms = None;
                raft.tick(now, &mut actions);
            }
            Event::NodeDown(id) => {
                raft.on_node_down(now, id, &mut actions);
                // The failure detector eventually clears a false suspicion.
                if self.nodes[(id.0 - 1) as usize].is_up {
                    self.schedule(1000, node_index, Event::NodeUp(id));
                }
            }
            Event::NodeUp(id) => raft.on_node_up(now, id, &mut actions),
            Event::StartSnapshot { .. } | Event::SnapshotDone { .. } | Event::Leave => {}
        }
        self.execute_actions(node_index, actions);
    }

    /// Proposes a client write on a node. Returns false if the node does not accept it.
    pub fn propose(&mut self, node_index: usize) -> bool {
        self.next_value += 1;
        // Make one value in four large enough to need its own message and to overflow the log
        // cache.
        let size = if self.random_below(4) == 0 { 200 * 1024 } else { 0 };
        let command = put(self.next_value, size);
        let now = self.now;
        let mut actions = Vec::new();
        let node = &mut self.nodes[node_index];
        let may_serve = node.paused_until_ms <= now && node.disk.has_full_state;
        let raft = node.raft.as_mut().filter(|_| may_serve);
        let index = raft.and_then(|raft| raft.propose(now, command, &mut actions));
        node.proposed_indexes.extend(index);
        self.execute_actions(node_index, actions);
        index.is_some()
    }

    /// Starts a ReadIndex read on a node. Does nothing unless the node is a leader that can serve
    /// reads.
    pub fn read(&mut self, node_index: usize) {
        let now = self.now;
        let acknowledged_index = self.invariants.acknowledged_index();
        let mut actions = Vec::new();
        let node = &mut self.nodes[node_index];
        let may_serve = node.paused_until_ms <= now && node.disk.has_full_state;
        let raft = node.raft.as_mut().filter(|_| may_serve);
        if let Some(round) = raft.and_then(|raft| raft.request_read_index(now, &mut actions)) {
            node.pending_reads.push_back((round, acknowledged_index));
        }
        self.execute_actions(node_index, actions);
    }

    /// Runs `callback` on a node's Raft member and executes the resulting actions, unless the node
    /// is down or paused.
    pub fn with_raft(
        &mut self,
        node_index: usize,
        callback: impl FnOnce(&mut Raft, u64, &mut Vec<Action>),
    ) {
        let now = self.now;
        let node = &mut self.nodes[node_index];
        let mut actions = Vec::new();
        if let Some(raft) = node.raft.as_mut().filter(|_| node.paused_until_ms <= now) {
            callback(raft, now, &mut actions);
            self.execute_actions(node_index, actions);
        }
    }

    /// Executes a member's Raft actions against the simulated disk and network.
    fn execute_actions(&mut self, node_index: usize, actions: Vec<Action>) {
        if let (Some(recorder), Some(raft)) = (&mut self.recorder, &self.nodes[node_index].raft) {
            recorder.record_step(raft, &actions, &self.failed_links);
        }
        for action in actions {
            self.trace(node_index, &action);
            match action {
                Action::Persist { write_id, hard_state, append: entries_to_append } => {
                    let write = DiskWrite {
                        write_id: Some(write_id),
                        hard_state,
                        entries_to_append,
                        ..DiskWrite::default()
                    };
                    self.write(node_index, write);
                }
                Action::Send { to, message } => self.send(node_index, to, message),
                Action::Apply { entries } => {
                    for entry in &entries {
                        self.on_applied(node_index, entry);
                    }
                    let raft = self.nodes[node_index].raft.as_ref();
                    let write = DiskWrite {
                        entries_to_apply: entries,
                        compact_before: raft.map_or(0, Raft::compaction_index),
                        ..DiskWrite::default()
                    };
                    self.write(node_index, write);
                }
                Action::BecameLeader { .. } if !self.nodes[node_index].disk.has_full_state => {
                    self.with_raft(node_index, |raft, now, actions| {
                        raft.transfer_leadership(now, None, actions)
                    });
                }
                Action::BecameLeader { .. } => {}
                Action::BecameFollower { .. } => {
                    self.nodes[node_index].proposed_indexes.clear();
                    self.nodes[node_index].pending_reads.clear();
                }
                Action::ReadReady { read_round, index } => {
                    self.on_read_ready(node_index, read_round, index)
                }
                Action::FetchEntries { from } => {
                    let delay_ms = self.random_below(5);
                    self.schedule(delay_ms, node_index, Event::EntriesFetched { from });
                }
                Action::ReportViolation { from, violation } => self.invariants.check(false, || {
                    format!("the message from {from:?} was rejected: {violation}")
                }),
                Action::NeedsSnapshot { member } => self.on_needs_snapshot(node_index, member),
            }
        }
        self.after_event(node_index);
    }

    fn write(&mut self, node_index: usize, write: DiskWrite) {
        let max_latency_ms = self.nodes[node_index].max_disk_latency_ms;
        let latency_ms = self.random_below(max_latency_ms) + 1;
        let node = &mut self.nodes[node_index];
        node.disk.pending_writes.push_back(write);
        node.disk_idle_at_ms = node.disk_idle_at_ms.max(self.now + latency_ms);
        let delay_ms = node.disk_idle_at_ms - self.now;
        self.schedule(delay_ms, node_index, Event::DiskWriteDone);
    }

    fn send(&mut self, node_index: usize, to: Member, message: Message) {
        let from = self.nodes[node_index].me;
        let target = (to.node.0 - 1) as usize;
        self.message_count += 1;
        let is_lost = self.random_below(100) < self.loss_percent;
        if is_lost || self.failed_links.contains(&(node_index, target)) {
            return;
        }
        // Messages are reordered only while the network is lossy.
        let jitter_ms = if self.loss_percent > 0 { 20 } else { 1 };
        let delay_ms = 1 + self.random_below(jitter_ms);
        if self.random_below(100) < self.loss_percent {
            let message = message.clone();
            self.schedule(delay_ms * 7, target, Event::Message { from, message });
        }
        self.schedule(delay_ms, target, Event::Message { from, message });
    }

    fn on_applied(&mut self, node_index: usize, entry: &Arc<Entry>) {
        let node = &mut self.nodes[node_index];
        let expected_index = node.applied_index + 1;
        node.applied_index = entry.index;
        if node.proposed_indexes.remove(&entry.index) {
            self.invariants.on_acknowledged(entry.index);
        }
        let full_replicas: Vec<Member> = (self.nodes.iter())
            .filter(|node| node.disk.has_full_state)
            .map(|node| node.me)
            .collect();
        self.invariants.check_new_voters(entry, &full_replicas);
        self.invariants.check(entry.index == expected_index, || {
            format!("node {node_index} applies {entry:?} instead of {expected_index}")
        });
        self.invariants.on_applied(self.nodes[node_index].me, entry);
    }

    fn on_read_ready(&mut self, node_index: usize, round: u64, index: Index) {
        let node = &mut self.nodes[node_index];
        let applied_index = node.applied_index;
        while let Some((_, acknowledged_index)) =
            node.pending_reads.pop_front_if(|(requested_round, _)| *requested_round <= round)
        {
            self.invariants.on_read(node.me, index.min(applied_index), acknowledged_index);
        }
    }

    /// Runs after a member has handled an event. Checks Election Safety, and schedules the member's
    /// next tick and, if it was removed, the deletion of its replica.
    fn after_event(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let Some(raft) = &node.raft else { return };
        let deadline = raft.next_deadline_ms();
        let needs_earlier_tick = deadline.is_some_and(|time_ms| {
            node.next_tick_ms.is_none_or(|scheduled_tick_ms| time_ms < scheduled_tick_ms)
        });
        if matches!(raft.role, Role::Leader(_)) {
            self.invariants.on_leader(raft.hard_state.term, node.me);
        }
        if raft.is_removed() {
            self.schedule(20, node_index, Event::Leave);
        }
        if let Some(time_ms) = deadline.filter(|_| needs_earlier_tick) {
            self.nodes[node_index].next_tick_ms = deadline;
            let delay_ms = time_ms.saturating_sub(self.now);
            self.schedule(delay_ms, node_index, Event::Tick);
        }
    }

    /// Returns true if all members are quiescent.
    pub fn is_quiescent(&self) -> bool {
        let rafts = self.nodes.iter().filter_map(|node| node.raft.as_ref());
        rafts.into_iter().all(Raft::is_quiescent)
    }

    /// Returns the applied index of a node.
    pub fn applied_index(&self, node_index: usize) -> Index {
        self.nodes[node_index].applied_index
    }
}
