//! Raft consensus for one group, as a state machine that is independent of items.
//!
//! [`Raft`] takes the events of one member and returns [`Action`]s for its runtime, which is
//! [`groups`](crate::groups). Chapters 3 and 4 and sections 6.4 (ReadIndex), 9.6 (pre-vote) and
//! 10.2 of Ongaro's thesis are the specification, with two differences:
//!
//! - **Idle groups quiesce.** When all members have all entries and no request is pending, the
//!   leader announces quiescence and all timers stop. The runtime wakes a group with
//!   [`Raft::on_node_down`] when it suspects the leader's node, or with [`Raft::wake`] when a
//!   request has waited too long.
//! - **The state machine holds messages back until their state is durable.** A message that depends
//!   on a vote or an entry is emitted only after [`Raft::on_persisted`]. The leader replicates
//!   entries in parallel with its own disk write.
//!
//! Guarantees: each term has at most one leader. Committed entries are identical on all members,
//! and [`Action::Apply`] delivers them exactly once, in order. A read confirmed by ReadIndex sees
//! every write acknowledged before the read began.
//!
//! A broken local invariant causes a panic, also in release builds. A peer's message never does.
//!
//! | module | contents |
//! | --- | --- |
//! | `log` | the in-memory tail of the log |
//! | `election` | election timeouts, pre-vote, voting, failure detector events |
//! | `follower` | handling of AppendEntries |
//! | `leader` | replication, commitment, ReadIndex, quiescence |
//! | `progress` | per-follower replication state, quorums |
//! | `membership` | membership changes, leadership transfer |
//! | `violation` | detection of messages that no correct member sends |
//! | `tests` | model checking, randomized runs, planted bugs |

mod election;
mod follower;
mod leader;
mod log;
mod membership;
mod progress;
#[cfg(test)]
pub(crate) mod tests;
mod violation;

use std::sync::Arc;

use kinfold_causality::id::NodeId;
use kinfold_causality::random::Rng;
use serde::{Deserialize, Serialize};

use self::follower::FollowerState;
use self::leader::LeaderState;
use self::log::RaftLog;
pub use self::log::{
    MAX_CACHED_BYTES, MIN_RETAINED_SEGMENTS, SEGMENT_BYTES, entry_size_bytes as size_bytes,
};
pub use self::violation::ProtocolViolation;
use crate::entry::{Command, Entry, Index, Member, Membership, Term};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::storage::{HardState, StoredGroup};
use crate::well_formed::are_within_peer_limit;

/// The maximum number of bytes that the runtime should read for [`Action::FetchEntries`].
pub const MAX_FETCH_BYTES: usize = 512 * 1024;

/// The limit on uncommitted entries, in bytes. Provides backpressure when the leader cannot reach a
/// majority.
pub const MAX_UNCOMMITTED_BYTES: usize = 16 * 1024 * 1024;

impl Message {
    /// Returns true if all indexes and terms are within bounds, and any entries are consecutive.
    pub(crate) fn is_well_formed(&self) -> bool {
        are_within_peer_limit(&[self.term])
            && match &self.body {
                MessageBody::AppendEntries {
                    prev_log,
                    entries,
                    commit_index,
                    compaction_index,
                    ..
                } => {
                    let is_consecutive = |(entry, index): (&Arc<Entry>, Index)| {
                        entry.index == index && entry.is_well_formed()
                    };
                    are_within_peer_limit(&[
                        prev_log.0,
                        prev_log.1,
                        *commit_index,
                        *compaction_index,
                    ]) && entries.iter().zip(prev_log.0 + 1..).all(is_consecutive)
                }
                MessageBody::AppendResponse {
                    match_index,
                    rejected_index,
                    compaction_index,
                    ..
                } => are_within_peer_limit(&[
                    *match_index,
                    rejected_index.unwrap_or(0),
                    *compaction_index,
                ]),
                MessageBody::RequestVote { last_log: (index, term), .. }
                | MessageBody::Removed { as_of: (index, term), .. } => {
                    are_within_peer_limit(&[*index, *term])
                }
                MessageBody::VoteResponse { .. }
                | MessageBody::TimeoutNow
                | MessageBody::ProbeLeader => true,
            }
    }

    /// Returns true for AppendEntries, which only a leader sends, and only to current or newly
    /// added members.
    pub fn is_append_entries(&self) -> bool {
        matches!(self.body, MessageBody::AppendEntries { .. })
    }

    /// Returns true for a vote or pre-vote request.
    pub fn is_vote_request(&self) -> bool {
        matches!(self.body, MessageBody::RequestVote { .. })
    }

    /// Returns the sender's current term if the message is an AppendEntries response, and `None`
    /// otherwise.
    pub fn acknowledged_term(&self) -> Option<Term> {
        matches!(self.body, MessageBody::AppendResponse { .. }).then_some(self.term)
    }
}

/// An effect that the Raft state machine requests from its runtime. Actions must be executed in
/// order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Persist the hard state and entries atomically, then call [`Raft::on_persisted`] with
    /// `write_id`. Ids increase. Several writes may be in flight, and must reach the disk in order.
    Persist { write_id: u64, hard_state: Option<HardState>, append: Vec<Arc<Entry>> },
    /// Send a message. The network may drop, duplicate or reorder it.
    Send { to: Member, message: Message },
    /// Apply these newly committed entries.
    Apply { entries: Vec<Arc<Entry>> },
    /// This member is the leader and has applied every committed entry, so it may serve requests.
    BecameLeader { term: Term },
    /// Emitted when this member steps down or learns of a different leader. This member's pending
    /// proposals may or may not be committed.
    BecameFollower { leader: Option<Member> },
    /// Emitted when a quorum has confirmed this member's leadership for the ReadIndex round
    /// `read_round` and all earlier rounds (thesis §6.4).
    ///
    /// Every entry committed before the round was requested is at or below `index`, and was already
    /// emitted in [`Action::Apply`]. Rounds that are still pending at [`Action::BecameFollower`]
    /// never complete.
    ReadReady { read_round: u64, index: Index },
    /// A follower needs entries that are no longer in memory. Read up to [`MAX_FETCH_BYTES`] from
    /// this index, and call [`Raft::on_entries`].
    FetchEntries { from: Index },
    /// Emitted by the leader when `member` needs log entries that were compacted, and repeatedly
    /// until `member` catches up. The follower's runtime must fetch a snapshot and call
    /// [`Raft::install_snapshot`].
    NeedsSnapshot { member: Member },
    /// Log and count a message that was rejected because no correct member sends it.
    ReportViolation { from: Member, violation: ProtocolViolation },
}

/// A Raft message between two members of a group.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The sender's term. Pre-vote messages carry the term that the election would have.
    term: Term,
    body: MessageBody,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
enum MessageBody {
    /// Sent by the leader to replicate entries, or without entries as a heartbeat (thesis §3.5).
    AppendEntries {
        /// The index and term of the entry that precedes `entries`.
        prev_log: (Index, Term),
        entries: Vec<Arc<Entry>>,
        commit_index: Index,
        /// The receiver may compact its log before this index.
        compaction_index: Index,
        /// The leader's latest ReadIndex round.
        read_round: u64,
        /// True if the group is idle, so a follower that has caught up may stop its election timer.
        quiesce: bool,
    },
    /// Sent by a follower in response to `AppendEntries`.
    AppendResponse {
        /// The follower has persisted the leader's log up to this index.
        match_index: Index,
        /// The index of `prev_log`, if the follower rejected the request because it lacks that
        /// entry.
        rejected_index: Option<Index>,
        read_round: u64,
        /// True if the follower has all items of the group and could become leader. A voter without
        /// all items still votes, but a learner without all items is not promoted.
        has_full_state: bool,
        /// The follower may have compacted the entries before this index.
        compaction_index: Index,
    },
    /// Sent by a candidate or pre-candidate to all other voters (thesis §3.4).
    RequestVote {
        last_log: (Index, Term),
        /// True for a pre-vote, which changes no term or vote (thesis §9.6).
        pre_vote: bool,
        /// True if the election is a leadership transfer, so voters take part even though they have
        /// a live leader (thesis §4.2.3).
        transfer: bool,
    },
    /// Sent by a voter in response to `RequestVote`.
    VoteResponse { pre_vote: bool, granted: bool },
    /// Sent by the leader to transfer leadership: the receiver starts an election immediately
    /// (thesis §3.10).
    TimeoutNow,
    /// Sent by any member to request a heartbeat from the leader, or to inform the receiver of a
    /// newer term.
    ProbeLeader,
    /// Sent to a former member: it is removed as of the committed entry `as_of`, and must stop
    /// campaigning.
    Removed { member: Member, as_of: (Index, Term) },
}

/// A member's Raft role.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Role {
    /// Follows a leader, or waits for one to be elected.
    Follower(FollowerState),
    /// Collects pre-votes before incrementing its term (thesis §9.6).
    PreCandidate {
        votes: Vec<Member>,
    },
    /// Collects votes for its current term.
    Candidate {
        votes: Vec<Member>,
    },
    Leader(Box<LeaderState>),
}

/// Tracks in-flight disk writes, and the messages that must wait until the hard state is durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct PendingWrites {
    /// The id of the last disk write requested from the runtime.
    last_requested_write_id: u64,
    /// The id of the last completed disk write.
    last_persisted_write_id: u64,
    /// The id of the last disk write that included the hard state.
    last_hard_state_write_id: u64,
    held_messages: Vec<(u64, Member, Message)>,
}

/// The Raft state machine of one member of one group.
///
/// Methods take the monotonic time in milliseconds, and append the effects that the runtime must
/// execute to `actions`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Raft {
    me: Member,
    hard_state: HardState,
    /// True if the term or vote has changed since the last persist request.
    is_hard_state_dirty: bool,
    log: RaftLog,
    role: Role,
    pending_writes: PendingWrites,
    /// The nodes that the failure detector suspects.
    down_nodes: Vec<NodeId>,
    now_ms: u64,
    /// When the election timeout expires or, on a leader, the next heartbeat is due.
    deadline_ms: Option<u64>,
    /// The random number generator for election timeouts.
    rng: Rng,
    /// The number of elections started since the last contact with a leader.
    election_attempts: u32,
    /// True if a request is waiting for a leader, so this member campaigns even if a majority seems
    /// down.
    needs_leader: bool,
    /// If this member was notified of its removal from the group, the index and term of the
    /// committed entry that the notification named.
    removed_as_of: Option<(Index, Term)>,
    /// True if the local replica has all items of the group.
    has_full_state: bool,
    /// True if the node is shutting down.
    is_shutting_down: bool,
}

impl Raft {
    /// Restores a member from its stored state. `seed` randomizes its election timeouts.
    ///
    /// A node learns that it has joined a group when it receives a message for that group. It then
    /// creates a member with empty [`membership`](StoredGroup::members), log and hard state.
    pub fn new(me: Member, stored_group: &StoredGroup, now_ms: u64, seed: u64) -> Self {
        let mut raft = Raft {
            me,
            hard_state: stored_group.hard_state,
            is_hard_state_dirty: false,
            log: RaftLog::new(stored_group),
            role: Role::Follower(FollowerState::default()),
            pending_writes: PendingWrites::default(),
            down_nodes: Vec::new(),
            now_ms,
            deadline_ms: None,
            rng: Rng(seed),
            election_attempts: 0,
            needs_leader: false,
            removed_as_of: None,
            has_full_state: stored_group.missing_state.is_none(),
            is_shutting_down: false,
        };
        raft.init_election_timer();
        raft
    }

    /// Returns when [`Raft::tick`] is next due, or `None` if no timer is running. Any other call
    /// may change the deadline.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    /// Advances the clock, and fires the heartbeat or election timer if it is due.
    pub fn tick(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        if self.deadline_ms.is_none_or(|deadline| now_ms < deadline) {
            return;
        }
        match self.role {
            Role::Leader(_) => self.on_heartbeat_timer(actions),
            _ => self.on_election_timeout(actions),
        }
        self.advance(actions);
    }

    /// Handles a Raft message. `from` is the node and store id that the sender reports.
    ///
    /// Messages addressed to this node's previous store (before a disk loss) are harmless, because
    /// the response carries the current store id.
    pub fn on_message(
        &mut self,
        now_ms: u64,
        from: Member,
        message: Message,
        actions: &mut Vec<Action>,
    ) {
        self.now_ms = now_ms;
        let from = self.identify_sender(from);
        if from == self.me {
            // This member addressed the message to its node's previous store.
            return;
        }
        if let Err(violation) = self.check_message(from, &message) {
            return self.reject_message(from, violation, actions);
        }
        let Message { term, body } = message;
        if let MessageBody::RequestVote { last_log, pre_vote, transfer } = body {
            self.on_request_vote(from, term, last_log, (pre_vote, transfer), actions);
            return self.advance(actions);
        }
        let is_granted_pre_vote =
            matches!(body, MessageBody::VoteResponse { pre_vote: true, granted: true });
        if term > self.hard_state.term && !is_granted_pre_vote {
            self.enter_term(term, actions);
        }
        if let MessageBody::Removed { member, as_of } = body {
            self.on_removed(member, as_of);
        } else if term < self.hard_state.term {
            if matches!(body, MessageBody::AppendEntries { .. } | MessageBody::ProbeLeader) {
                // Inform the stale sender of the current term.
                self.send(from, MessageBody::ProbeLeader, actions);
            }
            return self.advance(actions);
        }
        match body {
            MessageBody::AppendEntries { .. } => self.on_append_entries(from, body, actions),
            MessageBody::AppendResponse {
                match_index,
                rejected_index,
                read_round,
                has_full_state,
                compaction_index,
            } => self.on_append_response(
                from,
                (match_index, rejected_index),
                read_round,
                (has_full_state, compaction_index),
            ),
            MessageBody::VoteResponse { pre_vote, granted } => {
                self.on_vote_response(from, pre_vote, granted)
            }
            MessageBody::TimeoutNow => self.start_election(true, actions),
            MessageBody::ProbeLeader => self.on_probe_leader(from, actions),
            MessageBody::RequestVote { .. } | MessageBody::Removed { .. } => {}
        }
        self.advance(actions);
    }

    /// Handles the completion of the [`Action::Persist`] with this id and of all earlier ones.
    pub fn on_persisted(&mut self, now_ms: u64, write_id: u64, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        self.pending_writes.last_persisted_write_id =
            self.pending_writes.last_persisted_write_id.max(write_id);
        self.log.on_persisted(write_id);
        self.release_held_messages(actions);
        self.advance(actions);
    }

    /// Handles the result of [`Action::FetchEntries`]. `entries` is empty if index `from` has been
    /// compacted. If the read failed, skip this call; the leader retries.
    pub fn on_entries(
        &mut self,
        now_ms: u64,
        from: Index,
        entries: Vec<Entry>,
        actions: &mut Vec<Action>,
    ) {
        self.now_ms = now_ms;
        self.on_entries_fetched(from, entries, actions);
        self.advance(actions);
    }

    /// Returns the log index that the next proposal will get. Callers derive the entry's item
    /// version from this index before proposing.
    pub fn next_index(&self) -> Index {
        self.log.last_index_and_term().0 + 1
    }

    /// Returns the index and term of the last log entry.
    pub fn last_log(&self) -> (Index, Term) {
        self.log.last_index_and_term()
    }

    /// Appends a command to the log and returns its index. Returns `None` if this member [cannot
    /// serve](Raft::can_serve) or has too many uncommitted bytes.
    pub fn propose(
        &mut self,
        now_ms: u64,
        command: Command,
        actions: &mut Vec<Action>,
    ) -> Option<Index> {
        self.now_ms = now_ms;
        if !self.can_serve() || self.log.in_memory_bytes() > MAX_UNCOMMITTED_BYTES {
            return None;
        }
        let index = self.append(command);
        self.advance(actions);
        Some(index)
    }

    /// Makes a leader neither persist nor replicate new entries until [`Raft::release_entries`] or
    /// the end of its leadership, so that they form one batch. Earlier entries,
    /// heartbeats and ReadIndex rounds proceed.
    pub fn hold_entries(&mut self) {
        if let Role::Leader(leader_state) = &mut self.role {
            leader_state.is_holding_entries = true;
        }
    }

    /// Returns the total size of the entries that wait for [`Raft::release_entries`].
    pub fn held_bytes(&self) -> usize {
        self.log.unwritten_bytes()
    }

    /// Persists and replicates the entries that were appended since [`Raft::hold_entries`].
    pub fn release_entries(&mut self, now_ms: u64, actions: &mut Vec<Action>) {
        self.now_ms = now_ms;
        if let Role::Leader(leader_state) = &mut self.role {
            leader_state.is_holding_entries = false;
            self.advance(actions);
        }
    }

    /// Starts confirming with a quorum that this member is still the leader (ReadIndex, thesis
    /// §6.4). A response without a log entry, such as a read result or a failed condition, must
    /// wait for that. Returns a round number: leadership is confirmed once [`Action::ReadReady`]
    /// reports that number or a higher one, possibly during this call. Returns `None` if
    /// [`Raft::can_serve`] is false.
    pub fn request_read_index(&mut self, now_ms: u64, actions: &mut Vec<Action>) -> Option<u64> {
        self.now_ms = now_ms;
        if !self.can_serve() {
            return None;
        }
        let read_round = self.request_read_round()?;
        self.advance(actions);
        Some(read_round)
    }

    /// Returns the current leader, or `None` if this member knows of none.
    pub fn leader(&self) -> Option<Member> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate { .. } | Role::Candidate { .. } => None,
            Role::Leader(_) => Some(self.me),
        }
    }

    /// Returns true if this member is the leader, has all items of the group, and accepts proposals
    /// and reads. Serving starts at [`Action::BecameLeader`], and ends at
    /// [`Action::BecameFollower`] or [`Raft::transfer_leadership`].
    pub fn can_serve(&self) -> bool {
        let has_items = self.has_full_state || is_planted(PlantedBug::ServesWithoutFullState);
        matches!(&self.role, Role::Leader(leader_state) if leader_state.can_serve() && has_items)
    }

    /// Returns the latest membership in the log, committed or not.
    pub fn members(&self) -> &Membership {
        &self.log.members().1
    }

    /// Returns whether this member is a witness (log-only voter), or `None` if it is not in the
    /// membership yet.
    pub fn is_witness(&self) -> Option<bool> {
        let members = self.members();
        let is_member = members.all_members().any(|member| member == self.me);
        is_member.then(|| members.is_witness(self.me))
    }

    /// Returns true if this member is the leader and `member` is a caught-up voter that could take
    /// over immediately.
    pub fn can_transfer_to(&self, member: Member) -> bool {
        let Role::Leader(leader_state) = &self.role else {
            return false;
        };
        let progress = leader_state.progress_of(member);
        progress
            .is_some_and(|progress| progress.full_state_index >= leader_state.catch_up_index.max(1))
            && self.members().voters.contains(&member)
            && self.members().outgoing_voters.is_empty()
            && leader_state.transfer.is_none()
    }

    /// Returns the committed index before which the store may compact the log, once it has applied
    /// all entries from [`Action::Apply`]. A follower that needs earlier entries gets a snapshot.
    pub fn compaction_index(&self) -> Index {
        self.log.compaction_index()
    }

    /// Returns the size of the log that is retained for lagging followers, in [`SEGMENT_BYTES`].
    pub fn retained_segments(&self) -> usize {
        self.log.segment_count()
    }

    /// Returns how many segments this member retains at most while it leads.
    pub fn max_retained_segments(&self) -> usize {
        self.log.max_segments
    }

    /// Changes [`Raft::max_retained_segments`], but not below [`MIN_RETAINED_SEGMENTS`].
    pub fn set_max_retained_segments(&mut self, count: usize) {
        self.log.max_segments = count.max(MIN_RETAINED_SEGMENTS);
    }

    /// Returns the current term and vote, which may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns true if this member was notified of its removal and has had no contact with a leader
    /// since.
    pub fn is_removed(&self) -> bool {
        self.removed_as_of.is_some()
    }

    /// Returns the index and term of the last entry known to be committed. A member that leaves the
    /// group must persist this position, to avoid later voting for a candidate that is unaware of
    /// the removal.
    pub fn last_known_committed(&self) -> (Index, Term) {
        let commit_position = self.log.commit_index();
        let commit_position = (commit_position, self.log.term(commit_position).unwrap_or_default());
        commit_position.max(self.removed_as_of.unwrap_or_default())
    }

    /// Sets whether the local replica has all items of the group. A member that lacks items must
    /// not serve requests and is not promoted to voter.
    pub fn set_has_full_state(
        &mut self,
        now_ms: u64,
        has_full_state: bool,
        actions: &mut Vec<Action>,
    ) {
        self.now_ms = now_ms;
        self.has_full_state = has_full_state;
        if let Role::Follower(follower) = &mut self.role {
            follower.schedule_response();
        }
        self.advance(actions);
    }

    /// Marks the node as shutting down, so that it is not chosen for a leadership transfer.
    pub fn begin_shutdown(&mut self) {
        self.is_shutting_down = true;
    }

    /// Returns true if the log contains the committed entry with this index and term, or the commit
    /// index has already reached `index`.
    pub fn has_entry(&self, (index, term): (Index, Term)) -> bool {
        index <= self.log.commit_index() || self.log.term(index) == Some(term)
    }

    /// Moves the log to a snapshot taken at the committed entry `applied`, with the membership at
    /// that entry (thesis §5.1). Returns the write id for [`Raft::on_persisted`], and whether later
    /// entries are retained. Returns `None` and changes nothing if this member is the leader or has
    /// applied later entries.
    pub fn install_snapshot(
        &mut self,
        applied: (Index, Term),
        members: &Membership,
    ) -> Option<(u64, bool)> {
        if matches!(self.role, Role::Leader(_)) || applied.0 < self.log.applied_index() {
            return None;
        }
        self.pending_writes.last_requested_write_id += 1;
        let write_id = self.pending_writes.last_requested_write_id;
        let retains_later_entries = self.log.install_snapshot(applied, members, write_id);
        Some((write_id, retains_later_entries))
    }

    /// Returns true if this member has no running timer, in-flight disk write or held message.
    pub fn is_quiescent(&self) -> bool {
        self.deadline_ms.is_none()
            && !self.log.is_writing()
            && self.pending_writes.held_messages.is_empty()
    }

    /// Returns the member to which a message is attributed. A node that lost its disk is a
    /// different member than before.
    fn identify_sender(&self, from: Member) -> Member {
        let mut members = self.members().all_members();
        let member_on_same_node = members.find(|member| member.node == from.node);
        match member_on_same_node {
            Some(member) if is_planted(PlantedBug::WipedMemberCounts) => member,
            _ => from,
        }
    }

    /// Advances the state machine after any event: counts votes, persists, commits, applies and
    /// sends messages, based only on the current state.
    fn advance(&mut self, actions: &mut Vec<Action>) {
        loop {
            self.tally_votes(actions);
            self.persist(actions);
            self.advance_commit_index();
            self.apply_committed_entries(actions);
            if !self.advance_membership_change() {
                break;
            }
        }
        self.replicate(actions);
        self.send_append_response(actions);
        self.log.assert_invariants();
    }

    /// Requests one disk write for the changed hard state and all new entries.
    fn persist(&mut self, actions: &mut Vec<Action>) {
        let is_holding = matches!(&self.role, Role::Leader(leader) if leader.is_holding_entries);
        if !self.is_hard_state_dirty && (is_holding || !self.log.has_unwritten_entries()) {
            return;
        }
        self.pending_writes.last_requested_write_id += 1;
        let write_id = self.pending_writes.last_requested_write_id;
        let is_hard_state_dirty = std::mem::take(&mut self.is_hard_state_dirty);
        if is_hard_state_dirty {
            self.pending_writes.last_hard_state_write_id = write_id;
        }
        actions.push(Action::Persist {
            write_id,
            hard_state: is_hard_state_dirty.then_some(self.hard_state),
            append: self.log.begin_write(write_id),
        });
        if is_planted(PlantedBug::EntryBeforeSync) {
            self.log.on_persisted(write_id);
        }
        if is_planted(PlantedBug::VoteBeforeSync) {
            self.pending_writes.last_persisted_write_id = write_id;
            self.release_held_messages(actions);
        }
    }

    /// Emits newly committed entries to the runtime.
    fn apply_committed_entries(&mut self, actions: &mut Vec<Action>) {
        let (entries, old_membership) = self.log.take_committed();
        if !entries.is_empty() {
            actions.push(Action::Apply { entries });
        }
        self.start_serving(actions);
        if let Some(old_membership) = old_membership {
            self.notify_removed_members(&old_membership, actions);
        }
    }

    fn send(&self, to: Member, body: MessageBody, actions: &mut Vec<Action>) {
        let term = self.hard_state.term;
        let message = Message { term, body };
        actions.push(Action::Send { to, message });
    }

    /// Sends a message once the current hard state and all earlier writes are durable.
    fn send_after_persist(&mut self, to: Member, body: MessageBody, actions: &mut Vec<Action>) {
        let term = self.hard_state.term;
        let message = Message { term, body };
        let required_write_id = if self.is_hard_state_dirty {
            self.pending_writes.last_requested_write_id + 1
        } else {
            self.pending_writes.last_hard_state_write_id
        };
        self.pending_writes.held_messages.push((required_write_id, to, message));
        self.release_held_messages(actions);
    }

    fn is_hard_state_persisted(&self) -> bool {
        !self.is_hard_state_dirty
            && self.pending_writes.last_hard_state_write_id
                <= self.pending_writes.last_persisted_write_id
    }

    /// Sends the held messages whose disk writes have completed.
    fn release_held_messages(&mut self, actions: &mut Vec<Action>) {
        let last_persisted_write_id = self.pending_writes.last_persisted_write_id;
        let is_releasable = |(required_write_id, _, _): &mut (u64, Member, Message)| {
            *required_write_id <= last_persisted_write_id
        };
        for (_, to, message) in self.pending_writes.held_messages.extract_if(.., is_releasable) {
            actions.push(Action::Send { to, message });
        }
    }
}
