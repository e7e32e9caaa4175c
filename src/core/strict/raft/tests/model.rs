//! Model checks Raft by exploring all interleavings of events among three members.
//!
//! A model state holds the production state machines, their disks with pending writes, and the
//! in-flight messages. `stateright` visits every state reachable within the [`ModelBounds`], and
//! reports the shortest trace to a violation.
//!
//! Messages may be reordered or lost. Time is not modelled: members campaign at any moment without
//! pre-vote, and grant votes even if they have a live leader. The randomized tests cover stale-term
//! messages, general membership changes and timers.

mod scenarios;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use kinfold_causality::id::NodeId;
use kinfold_causality::planted_bugs;
use stateright::{Model, Property};

use super::disk::{DiskWrite, SimulatedDisk};
use super::invariants::InvariantChecker;
use super::simulation::put;
use crate::entry::{Entry, Index, Member, Term};
use crate::groups::requests::read_index::{LeadershipAck, TermChangeCount, TermChangeCounter};
use crate::planted_bugs::PlantedBug;
use crate::raft::{Action, Message, MessageBody, Raft, Role};

/// The fixed clock value, since the model has no time.
const NOW_MS: u64 = 1_000_000;

/// Limits on the events that the model checker explores.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct ModelBounds {
    /// The nodes that campaign, in order. The members start out symmetric, so a few orders cover
    /// all cases.
    campaign_order: &'static [usize],
    /// The number of nodes. The first three are the initial members.
    node_count: u8,
    /// A node that receives no messages.
    isolated_node: Option<usize>,
    /// True if all AppendEntries messages are dropped, so that only elections are explored.
    elections_only: bool,
    /// The maximum number of crashes.
    max_crashes: u8,
    /// The node that may propose one write.
    writer_node: Option<usize>,
    reader_node: Option<usize>,
    /// The node that may issue one read through batched ReadIndex.
    batched_reader_node: Option<usize>,
}

/// The `stateright` model of a Raft group, optionally with a planted bug.
struct RaftModel {
    bounds: ModelBounds,
    /// Builds the state from which exploration starts.
    setup: fn(&mut State),
    planted_bug: Option<PlantedBug>,
}

impl RaftModel {
    /// Applies a transition to the state, with the planted bug enabled if there is one.
    fn advance(&self, mut state: State, apply_action: impl FnOnce(&mut State)) -> State {
        match self.planted_bug {
            Some(bug) => planted_bugs::with_bug(bug, || apply_action(&mut state)),
            None => apply_action(&mut state),
        }
        state
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct ModelNode {
    me: Member,
    raft: Raft,
    disk: SimulatedDisk,
    /// The log indexes of this member's pending proposals.
    proposed_indexes: Vec<Index>,
    /// A pending read: its ReadIndex round, and the lowest index that it must observe.
    pending_read: Option<(u64, Index)>,
    /// The node's term change counter for batched ReadIndex.
    term_changes: TermChangeCounter,
    term: Term,
    leadership_ack: Option<LeadershipAck>,
    /// A read waiting for a batched ReadIndex probe. Holds a follower's acknowledgement of the
    /// leader's term, the commit index at which the read was served, and the lowest log index that
    /// the read must observe.
    pending_batched_read: Option<(LeadershipAck, Index, Index)>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum ModelMessage {
    /// A Raft message with the sender's term change counter.
    Raft(Message, TermChangeCount),
    Probe,
    ProbeAck(TermChangeCount),
}

/// An in-flight message as `(hash, sender, recipient, payload)`. The hash gives the messages a
/// canonical order.
type InFlightMessage = (u64, Member, usize, ModelMessage);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    nodes: Vec<Arc<ModelNode>>,
    in_flight_messages: Vec<Arc<InFlightMessage>>,
    remaining_events: ModelBounds,
    invariants: InvariantChecker,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ModelAction {
    Deliver(usize),
    CompleteWrites(usize),
    Campaign(usize),
    Crash(usize),
    Propose(usize),
    Read(usize),
    BatchedRead(usize),
}

impl ModelNode {
    fn on_message(
        &mut self,
        from: Member,
        message: Message,
        term_changes: TermChangeCount,
        raft_actions: &mut Vec<Action>,
    ) {
        let acknowledged_term = message.acknowledged_term();
        self.raft.on_message(NOW_MS, from, message, raft_actions);
        if acknowledged_term == Some(self.raft.hard_state.term) && term_changes != 0 {
            self.leadership_ack = Some(LeadershipAck { follower: from, term_changes });
        }
    }
}

impl State {
    fn new(remaining_events: ModelBounds) -> Self {
        let member = |node: u64| Member { node: NodeId(node), store_id: 1 };
        let nodes: Vec<Member> = (0..u64::from(remaining_events.node_count)).map(member).collect();
        let node = |me: &Member| {
            let mut disk = SimulatedDisk::new(nodes[..3].to_vec());
            if !nodes[..3].contains(me) {
                disk = SimulatedDisk::new(Vec::new());
                disk.has_full_state = false;
            }
            Arc::new(ModelNode {
                me: *me,
                raft: normalize_time(Raft::new(*me, &disk.stored_group(), NOW_MS, 0)),
                disk,
                proposed_indexes: Vec::new(),
                pending_read: None,
                term_changes: TermChangeCounter::new(0),
                term: 0,
                leadership_ack: None,
                pending_batched_read: None,
            })
        };
        State {
            nodes: nodes.iter().map(node).collect(),
            in_flight_messages: Vec::new(),
            remaining_events,
            invariants: InvariantChecker::default(),
        }
    }

    /// Completes disk writes and delivers messages on `active_nodes` until `is_done` holds or no
    /// event remains.
    fn run(&mut self, active_nodes: &[usize], is_done: impl Fn(&State) -> bool) {
        while !is_done(self) {
            let has_pending_writes =
                |node_index: &&usize| !self.nodes[**node_index].disk.pending_writes.is_empty();
            let message = |in_flight: &Arc<InFlightMessage>| active_nodes.contains(&in_flight.2);
            let next_action = active_nodes
                .iter()
                .find(has_pending_writes)
                .map(|node_index| ModelAction::CompleteWrites(*node_index));
            let message = self.in_flight_messages.iter().position(message);
            let Some(next_action) = next_action.or(message.map(ModelAction::Deliver)) else {
                return;
            };
            self.apply_action(&next_action);
        }
    }

    fn apply_action(&mut self, action: &ModelAction) {
        let mut raft_actions = Vec::new();
        let node_index = match *action {
            ModelAction::Deliver(message) => self.in_flight_messages[message].2,
            ModelAction::CompleteWrites(node_index)
            | ModelAction::Campaign(node_index)
            | ModelAction::Crash(node_index) => node_index,
            ModelAction::Propose(node_index)
            | ModelAction::Read(node_index)
            | ModelAction::BatchedRead(node_index) => node_index,
        };
        let acknowledged_index = self.invariants.acknowledged_index();
        let node = Arc::make_mut(&mut self.nodes[node_index]);
        node.term_changes.begin_step();
        let mut probe_sender = None;
        match *action {
            ModelAction::Deliver(payload) => {
                let (_, from, _, payload) =
                    Arc::unwrap_or_clone(self.in_flight_messages.remove(payload));
                match payload {
                    ModelMessage::Raft(message, term_change_count) => {
                        node.on_message(from, message, term_change_count, &mut raft_actions);
                    }
                    ModelMessage::Probe => probe_sender = Some(from),
                    ModelMessage::ProbeAck(term_change_count) => {
                        let pending_read = node.pending_batched_read.take();
                        let pending_read = pending_read.filter(|(leadership_ack, ..)| {
                            leadership_ack.term_changes == term_change_count
                        });
                        if let Some((_, read_index, acknowledged_index)) = pending_read {
                            self.invariants.on_read(node.me, read_index, acknowledged_index);
                        }
                    }
                }
            }
            ModelAction::CompleteWrites(_) => {
                // The store batches all pending writes into one commit.
                while let Some(write_id) = node.disk.complete_next_write() {
                    node.raft.on_persisted(NOW_MS, write_id, &mut raft_actions);
                }
            }
            ModelAction::Campaign(_) => {
                self.remaining_events.campaign_order = &self.remaining_events.campaign_order[1..];
                node.raft.start_election(false, &mut raft_actions);
                node.raft.advance(&mut raft_actions);
            }
            ModelAction::Crash(_) => {
                self.remaining_events.max_crashes -= 1;
                node.disk.crash(0);
                node.proposed_indexes.clear();
                node.pending_read = None;
                (node.leadership_ack, node.pending_batched_read) = (None, None);
                // The term change counter must not repeat a value after a restart.
                node.term_changes = TermChangeCounter::new(
                    1_000 * (1 + u64::from(self.remaining_events.max_crashes)),
                );
                node.raft = Raft::new(node.me, &node.disk.stored_group(), NOW_MS, 0);
            }
            ModelAction::Propose(_) => {
                self.remaining_events.writer_node = None;
                // The entry is large enough to need its own AppendEntries message.
                let command = put(1, 300 * 1024);
                let index = node.raft.propose(NOW_MS, command, &mut raft_actions);
                node.proposed_indexes.extend(index);
            }
            ModelAction::Read(_) => {
                self.remaining_events.reader_node = None;
                let round = node.raft.request_read_index(NOW_MS, &mut raft_actions);
                node.pending_read = round.map(|round| (round, acknowledged_index));
            }
            ModelAction::BatchedRead(_) => {
                self.remaining_events.batched_reader_node = None;
                let read_index = node.raft.log.commit_index();
                node.pending_batched_read = node
                    .leadership_ack
                    .map(|leadership_ack| (leadership_ack, read_index, acknowledged_index));
            }
        }
        let probe_target =
            node.leadership_ack.filter(|_| matches!(action, ModelAction::BatchedRead(_)));
        self.execute_actions(node_index, raft_actions);
        if let Some(leadership_ack) = probe_target {
            self.enqueue(node_index, leadership_ack.follower, ModelMessage::Probe);
        }
        if let Some(prober) = probe_sender {
            let term_change_count = self.nodes[node_index].term_changes.reported_count();
            self.enqueue(node_index, prober, ModelMessage::ProbeAck(term_change_count));
        }
    }

    fn execute_actions(&mut self, node_index: usize, raft_actions: Vec<Action>) {
        let node = Arc::make_mut(&mut self.nodes[node_index]);
        if node.raft.hard_state.term != node.term {
            node.term = node.raft.hard_state.term;
            node.term_changes.on_term_change();
        }
        for raft_action in raft_actions {
            match raft_action {
                Action::Persist { write_id, hard_state, append: entries_to_append } => {
                    let node = Arc::make_mut(&mut self.nodes[node_index]);
                    node.disk.pending_writes.push_back(DiskWrite {
                        write_id: Some(write_id),
                        hard_state,
                        entries_to_append,
                        ..DiskWrite::default()
                    });
                }
                Action::Send { to, message } => self.send(node_index, to, message),
                Action::Apply { entries } => self.on_applied(node_index, &entries),
                Action::BecameFollower { .. } => {
                    let node = Arc::make_mut(&mut self.nodes[node_index]);
                    node.proposed_indexes.clear();
                    node.pending_read = None;
                    (node.leadership_ack, node.pending_batched_read) = (None, None);
                }
                Action::ReadReady { read_round, index } => {
                    self.on_read_ready(node_index, read_round, index)
                }
                Action::BecameLeader { .. } => self.on_became_leader(node_index),
                Action::FetchEntries { from } => {
                    let node = Arc::make_mut(&mut self.nodes[node_index]);
                    let entries = node.disk.read(from, usize::MAX);
                    let mut raft_actions = Vec::new();
                    node.raft.on_entries(NOW_MS, from, entries, &mut raft_actions);
                    self.execute_actions(node_index, raft_actions);
                }
                // The model never compacts logs.
                Action::NeedsSnapshot { .. } => {}
                // Only planted bugs cause these, and the model must detect them by their effects.
                Action::ReportViolation { .. } => {}
            }
        }
        let node = Arc::make_mut(&mut self.nodes[node_index]);
        node.raft = normalize_time(node.raft.clone());
        if matches!(node.raft.role, Role::Leader(_)) {
            self.invariants.on_leader(node.raft.hard_state.term, node.me);
        }
        let nodes = &self.nodes;
        let is_relevant = |in_flight: &Arc<InFlightMessage>| match &in_flight.3 {
            ModelMessage::Raft(message, _) => can_affect_state(message, &nodes[in_flight.2].raft),
            ModelMessage::Probe => true,
            ModelMessage::ProbeAck(_) => nodes[in_flight.2].pending_batched_read.is_some(),
        };
        self.in_flight_messages.retain(is_relevant);
    }

    fn send(&mut self, from: usize, to: Member, message: Message) {
        if self.remaining_events.elections_only && message.is_append_entries() {
            return;
        }
        // Omit the term change counter when no batched read needs it, to keep the state space
        // small.
        let needs_term_counter = self.remaining_events.batched_reader_node.is_some();
        let term_change_count =
            needs_term_counter.then(|| self.nodes[from].term_changes.reported_count());
        self.enqueue(from, to, ModelMessage::Raft(message, term_change_count.unwrap_or(0)));
    }

    fn enqueue(&mut self, from: usize, to: Member, payload: ModelMessage) {
        let from = self.nodes[from].me;
        let to = to.node.0 as usize;
        if self.remaining_events.isolated_node == Some(to) {
            return;
        }
        let mut hasher = DefaultHasher::new();
        (from, to, &payload).hash(&mut hasher);
        let hash = hasher.finish();
        if let Err(position) =
            self.in_flight_messages.binary_search_by_key(&hash, |in_flight| in_flight.0)
        {
            self.in_flight_messages.insert(position, Arc::new((hash, from, to, payload)));
        }
    }

    fn on_applied(&mut self, node_index: usize, entries: &[Arc<Entry>]) {
        let node = &self.nodes[node_index];
        for entry in entries {
            if node.proposed_indexes.contains(&entry.index) {
                self.invariants.on_acknowledged(entry.index);
            }
            self.invariants.on_applied(node.me, entry);
        }
    }

    /// Transfers leadership away from a new leader that lacks the partition's items, as the real
    /// runtime does.
    fn on_became_leader(&mut self, node_index: usize) {
        let node = Arc::make_mut(&mut self.nodes[node_index]);
        if !node.disk.has_full_state
            && !planted_bugs::is_planted(PlantedBug::ServesWithoutFullState)
        {
            let mut raft_actions = Vec::new();
            node.raft.transfer_leadership(NOW_MS, None, &mut raft_actions);
            self.execute_actions(node_index, raft_actions);
        }
    }

    fn on_read_ready(&mut self, node_index: usize, round: u64, index: Index) {
        let node = Arc::make_mut(&mut self.nodes[node_index]);
        if let Some((_, acknowledged_index)) =
            node.pending_read.take_if(|(requested_round, _)| *requested_round <= round)
        {
            self.invariants.on_read(node.me, index, acknowledged_index);
            let me = node.me;
            let has_items = node.disk.has_full_state;
            self.invariants.check(has_items, || format!("{me:?} serves without items"));
        }
    }
}

/// Returns false if delivering the message can no longer change the receiver's state.
fn can_affect_state(message: &Message, raft: &Raft) -> bool {
    let is_current_term = message.term == raft.hard_state.term;
    let is_later_term = message.term > raft.hard_state.term;
    match message.body {
        MessageBody::AppendEntries { .. } => is_current_term || is_later_term,
        MessageBody::AppendResponse { .. } => {
            is_current_term && matches!(raft.role, Role::Leader(_)) || is_later_term
        }
        MessageBody::RequestVote { .. } => {
            is_current_term && raft.hard_state.voted_for.is_none() || is_later_term
        }
        MessageBody::VoteResponse { granted, .. } => {
            is_current_term && granted && matches!(raft.role, Role::Candidate { .. })
        }
        MessageBody::TimeoutNow | MessageBody::ProbeLeader | MessageBody::Removed { .. } => false,
    }
}

/// Resets all timers, so that states differing only in time are equal and followers never withhold
/// votes for a live leader.
fn normalize_time(mut raft: Raft) -> Raft {
    raft.now_ms = NOW_MS;
    raft.deadline_ms = None;
    raft.rng.0 = 0;
    match &mut raft.role {
        Role::Follower(follower) => {
            follower.last_contact_ms = 0;
            follower.campaign_after_ms = 0;
            follower.is_quiescent = false;
        }
        Role::Leader(leader_state) => {
            for progress in &mut leader_state.followers {
                progress.last_contact_ms = NOW_MS;
                progress.sent_since_heartbeat = false;
            }
        }
        Role::PreCandidate { .. } | Role::Candidate { .. } => {}
    }
    raft
}

impl Model for RaftModel {
    type State = State;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<State> {
        vec![self.advance(State::new(self.bounds), self.setup)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<ModelAction>) {
        if state.invariants.violation.is_some() {
            return;
        }
        actions.extend((0..state.in_flight_messages.len()).map(ModelAction::Deliver));
        let budget = &state.remaining_events;
        for (node_index, node) in state.nodes.iter().enumerate() {
            let is_leader = matches!(node.raft.role, Role::Leader(_));
            let can_serve = match self.planted_bug {
                Some(bug) => planted_bugs::with_bug(bug, || node.raft.can_serve()),
                None => node.raft.can_serve(),
            };
            let may_campaign = budget.campaign_order.first() == Some(&node_index) && !is_leader;
            let members = node.raft.members();
            let can_batch_read = can_serve
                && node.leadership_ack.is_some_and(|ack| ack.forms_quorum(node.me, members));
            let candidate_actions = [
                (!node.disk.pending_writes.is_empty(), ModelAction::CompleteWrites(node_index)),
                (may_campaign, ModelAction::Campaign(node_index)),
                (budget.max_crashes > 0, ModelAction::Crash(node_index)),
                (
                    budget.writer_node == Some(node_index) && can_serve,
                    ModelAction::Propose(node_index),
                ),
                (
                    budget.reader_node == Some(node_index) && can_serve,
                    ModelAction::Read(node_index),
                ),
                (
                    budget.batched_reader_node == Some(node_index) && can_batch_read,
                    ModelAction::BatchedRead(node_index),
                ),
            ];
            let candidate_actions =
                candidate_actions.into_iter().filter(|(is_possible, _)| *is_possible);
            actions.extend(candidate_actions.map(|(_, action)| action));
        }
    }

    fn next_state(&self, state: &State, action: ModelAction) -> Option<State> {
        Some(self.advance(state.clone(), |state| state.apply_action(&action)))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("invariants hold", |_, state: &State| {
            state.invariants.violation.is_none()
        })]
    }
}
