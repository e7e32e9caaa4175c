//! The local member of one Raft group: executes the actions of the Raft state machine.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::super::entry::{Command, Entry, Index, Member, Members, Term};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::raft::{self, Deed, Raft};
use super::super::request::Version;
use super::super::storage::{Ended, Followings, Lack, Saved, State, StrictRequest};
use super::Reply;
use super::audit::Comparison;
use super::claims::Claims;
use super::commits::Commits;
use super::copying::Copying;
use super::deriving::Deriving;
use super::dropping::Dropping;
use super::ends::Steady;
use super::mending::Mending;
use super::messages::Talk;
use super::operating::Matter;
use super::overlay::Overlay;
use super::polls::{Count, Voucher};
use super::post::Post;
use super::remembered::Remembered;
use super::shell::{Job, Served, Shell, Work};
use super::together::Gathering;
use super::waits::{Ready, Waits};

/// A group used within this many milliseconds holds an election as soon as its leader seems down.
/// Other groups wait for a request.
const RECENT_MS: u64 = 5 * 60 * 1_000;

#[derive(Debug)]
pub(super) struct Group {
    pub id: Partition,
    pub raft: Raft,
    pub overlay: Overlay,
    pub waits: Waits,
    /// Requests that wait for a leader, or for backpressure to ease.
    pub parked: Vec<Served>,
    /// The leadership epoch, incremented on every leadership change. Identifies asynchronous work
    /// that was started before the change.
    pub reign: u64,
    /// The index of the last committed entry.
    pub committed: Index,
    /// The index of the last entry that this member proposed as leader.
    pub proposed: Index,
    /// True if this member is the leader. Stays true during a leadership transfer, when it cannot
    /// serve.
    pub leads: bool,
    /// The replicated state as of the last committed entry.
    pub state: State,
    /// Like [`State::forgotten_us`], but including the entries that this leader has proposed.
    pub forgetting_us: u64,
    pub remembered: Remembered,
    pub used_ms: u64,
    /// When a request last timed out while waiting for a leader.
    pub vain_ms: Option<u64>,
    /// The follower acknowledgement that lets this leader use batched ReadIndex.
    pub voucher: Option<Voucher>,
    /// The last term of this member that is included in the node's term change counter.
    term: Term,
    pub steady: Steady,
    /// The items with an operation running in a module, each with its queued operations.
    pub operating: BTreeMap<ItemKey, VecDeque<Matter>>,
    /// The deadline that is registered for this group in the shared timer set.
    deadline_ms: Option<u64>,
    pub deeds: Vec<Deed>,
    /// The store changes accumulated during the current step.
    pub work: Option<Box<Work>>,
    pub commits: Commits,
    /// The index and term of the last entry that the store has applied.
    pub stored: (Index, Term),
    /// The incoming snapshot transfer, or `None` if this replica has full state.
    pub copying: Option<Box<Copying>>,
    /// The state of repairing corrupt rows, if any were found.
    pub mending: Option<Box<Mending>>,
    /// The page comparison in progress, if the replica audit is checking this group.
    pub comparison: Option<Box<Comparison>>,
    /// When this member last transferred leadership because of a row that it cannot repair.
    pub lame_ms: Option<u64>,
    /// True if this member is leaving the group and must send no more messages.
    pub leaves: bool,
    pub claims: Claims,
    /// The single-group transactions whose items are being read, by the job id of their first read.
    pub gathering: BTreeMap<u64, Gathering>,
    pub dropping: Dropping,
    pub deriving: Deriving,
    pub post: Post,
}

impl Group {
    pub fn new(shell: &mut Shell, saved: &Saved) -> Self {
        let dice = (shell.dice)();
        let mut raft = Raft::new(shell.me, saved, shell.now_ms(), dice);
        if shell.stops {
            raft.retire();
        }
        Group {
            id: saved.group,
            raft,
            overlay: Overlay::new(saved.offset),
            waits: Waits::default(),
            parked: Vec::new(),
            // Start at a fresh epoch, because reads for an earlier instance of this group may still
            // complete.
            reign: shell.last_job(),
            committed: saved.applied.0,
            proposed: 0,
            leads: false,
            state: saved.state(),
            forgetting_us: saved.forgotten_us,
            remembered: Remembered::since(saved.forgotten_us),
            used_ms: shell.now_ms(),
            vain_ms: None,
            voucher: None,
            term: saved.vote.term,
            steady: Steady::default(),
            operating: BTreeMap::new(),
            deadline_ms: None,
            deeds: Vec::new(),
            work: None,
            commits: Commits::after(shell.last_job()),
            stored: saved.applied,
            copying: (saved.lack.clone()).map(|lack| Copying::new(lack, saved.applied.0)),
            mending: None,
            comparison: None,
            lame_ms: None,
            leaves: false,
            claims: Claims::default(),
            gathering: BTreeMap::new(),
            dropping: Dropping::default(),
            deriving: Deriving::default(),
            post: Post::default(),
        }
    }

    /// Returns the stored state of a newly created group with an empty log.
    pub fn founded(group: Partition, members: Members, offset: u64) -> Saved {
        Saved {
            group,
            vote: Default::default(),
            offset,
            forgotten_us: 0,
            applied: (0, 0),
            tail: Vec::new(),
            first: 1,
            lack: members.voters.is_empty().then_some(Lack::Everything),
            members,
            followed: Followings::new(),
            ended: Ended::default(),
            adopted: Default::default(),
        }
    }

    /// Returns the item version of the next proposed write.
    pub fn next_version(&self) -> Version {
        self.overlay.version(self.raft.next_index())
    }

    /// Runs `callback` on the Raft state machine, and executes the resulting actions.
    pub fn call<T>(
        &mut self,
        shell: &mut Shell,
        what: impl FnOnce(&mut Raft, u64, &mut Vec<Deed>) -> T,
    ) -> T {
        let result = what(&mut self.raft, shell.now_ms(), &mut self.deeds);
        self.carry_out(shell);
        result
    }

    /// Executes all pending Raft actions, including any that they trigger, and submits the store
    /// changes as one commit.
    pub fn carry_out(&mut self, shell: &mut Shell) {
        while !self.deeds.is_empty() || self.waits.wants_round() {
            // Newly triggered actions run in the next iteration. The vector's allocation is not
            // reused: by this group's next step it has left the CPU cache, unlike freshly freed
            // memory.
            for deed in std::mem::take(&mut self.deeds) {
                self.carry_out_one(shell, deed);
            }
            if self.waits.wants_round() {
                let number = self.raft.confirm(shell.now_ms(), &mut self.deeds);
                self.waits.begin(number);
            }
        }
        let term = self.raft.vote().term;
        if term != self.term {
            self.term = term;
            shell.terms.on_entered();
        }
        self.submit(shell);
        self.note_deadline(shell);
    }

    fn carry_out_one(&mut self, shell: &mut Shell, deed: Deed) {
        match deed {
            Deed::Save { number, vote, append } => {
                if !self.work.as_ref().is_none_or(|work| work.takes(&append)) {
                    self.submit(shell);
                }
                let work = self.work.get_or_insert_with(|| Work::new(self.id));
                work.commit.vote = vote.or(work.commit.vote);
                work.commit.append.extend(append);
                work.commit.may_wait = false;
                work.saved = Some(number);
            }
            Deed::Send { to, message } => shell.send_raft(to.node, self.id, message),
            Deed::Apply { entries } => self.apply(shell, entries),
            Deed::Lead { .. } => self.lead(shell),
            Deed::Follow { leader } => self.follow(shell, leader),
            Deed::Confirmed { round, .. } => {
                let mut given = Vec::new();
                self.waits.on_confirmed(round, &mut given);
                give(shell, given);
            }
            Deed::Fetch { from } => {
                let group = self.id;
                let request = StrictRequest::Entries { group, from, max_bytes: raft::FETCH_BYTES };
                shell.store(request, Job::Entries { group, from });
            }
            // A leader without full state cannot send a snapshot. Transfer leadership without
            // waiting for the term's first commit, which may depend on the lagging follower.
            Deed::Behind { .. } if self.copying.is_some() => {
                self.raft.hand_over(shell.now_ms(), None, &mut self.deeds);
            }
            Deed::Behind { member } => {
                let applied = self.stored;
                let keeps_log = self.raft.members().keeps_log_alone(member);
                let behind = Talk::Behind { applied, keeps_log };
                shell.talk(member.node, self.id, behind);
            }
        }
    }

    /// Applies committed entries to the in-memory state, queues them for the store, and releases
    /// the responses that waited for them.
    fn apply(&mut self, shell: &mut Shell, entries: Vec<Arc<Entry>>) {
        let Some(last) = entries.last() else {
            return;
        };
        self.committed = last.index;
        for entry in &entries {
            if let Some(comparison) = &mut self.comparison {
                comparison.note(entry);
            }
            if let Some(mending) = &mut self.mending {
                mending.on_committed(&entry.command);
            }
            self.state.apply(entry, None);
            // The rest updates only volatile state: caches and scheduled work.
            match &entry.command {
                Command::Write(_) | Command::Together(_) => {
                    shell.written_ms = Some(shell.now_ms());
                    for write in entry.command.writes() {
                        (write.remembered().iter()).for_each(|answer| self.remembered.add(answer));
                    }
                    self.note_letters(shell, entry.command.writes());
                    self.overlay.grow(entry.index, entry.command.raises());
                }
                Command::Forget { before_us } => {
                    self.forgetting_us = self.forgetting_us.max(*before_us);
                    self.remembered.forget(*before_us);
                }
                Command::Members(_) => shell.compare_members = true,
                Command::Raise { offset } => self.overlay.raise(entry.index, *offset),
                Command::Drop(dropped) => {
                    shell.wished.remove(&dropped.table);
                    shell.drops.add(self.id);
                }
                Command::Begin | Command::Follow(_) | Command::Adopt(_) => {}
            }
        }
        self.overlay.commit(&entries);
        let keeps_log = self.copying.is_some() && self.keeps_log() == Some(true);
        let ready = match &mut self.copying {
            Some(copying) => copying.take(entries, keeps_log),
            None => entries,
        };
        self.hand_to_store(ready);
        let mut given = Vec::new();
        self.waits.on_committed(self.committed, &mut given);
        give(shell, given);
        self.go_on(shell);
    }

    /// Adds committed entries to the pending store commit.
    pub fn hand_to_store(&mut self, entries: Vec<Arc<Entry>>) {
        if !entries.is_empty() {
            let work = self.work.get_or_insert_with(|| Work::new(self.id));
            work.commit.apply.extend(entries);
        }
    }

    pub fn lead(&mut self, shell: &mut Shell) {
        shell.compare_members = true;
        if !self.is_whole() {
            // Without full state, this leader can only catch up another member and transfer
            // leadership.
            return self.raft.hand_over(shell.now_ms(), None, &mut self.deeds);
        }
        self.reign += 1;
        self.voucher = None;
        self.dropping.follow();
        self.post = Post::default();
        // Only a group that derives rows can have outbox records.
        if !self.state.adopted.is_empty() {
            self.post.on_letters(shell.now_ms());
        }
        // A member without full state may transfer leadership back to a node that is shutting down.
        let is_back = shell.stops && !self.leads;
        if self.leads {
            // The leadership transfer was aborted, so resume the pending ReadIndex rounds.
            self.waits.renew();
        } else {
            self.leads = true;
            self.forgetting_us = self.state.forgotten_us;
            self.overlay.lead();
            self.steady.lead(shell.now_ms());
        }
        self.serve_parked(shell);
        if is_back {
            self.raft.hand_over(shell.now_ms(), None, &mut self.deeds);
        }
    }

    /// Handles the loss of leadership or a change of leader. Pending requests are redirected, and
    /// their senders retry on the new leader.
    fn follow(&mut self, shell: &mut Shell, leader: Option<Member>) {
        self.reign += 1;
        self.leads = false;
        self.dropping.follow();
        // The new leader may overwrite the uncommitted proposals with a shorter log.
        self.proposed = self.committed;
        self.deriving.proposed.clear();
        self.post = Post::default();
        self.overlay.follow(self.committed);
        self.parked.extend(self.claims.end());
        let leader = leader.map(|leader| leader.node);
        for ready in self.waits.end() {
            let reply = Reply::Elsewhere { leader, may_be_done: ready.is_logged };
            shell.reply(ready.asker, reply);
        }
        self.give_back_damaged(shell, leader);
        if leader.is_some() {
            // The new leader has just sent a message, so redirect to it even if the failure
            // detector suspects it.
            for served in std::mem::take(&mut self.parked) {
                let reply = Reply::Elsewhere { leader, may_be_done: false };
                shell.reply(served.asker, reply);
            }
        }
    }

    /// Runs all of the group's timers after its registered deadline has passed.
    pub fn on_deadline(&mut self, shell: &mut Shell, due_ms: u64) {
        self.deadline_ms = self.deadline_ms.filter(|noted_ms| *noted_ms != due_ms);
        self.commit_again(shell);
        self.give_up(shell);
        self.attend_claims(shell);
        self.attend_post(shell);
        self.go_on_copying(shell);
        self.go_on_mending(shell);
        self.call(shell, |raft, now_ms, deeds| raft.tick(now_ms, deeds));
    }

    /// Registers the group's earliest deadline. An earlier registration is kept, because a
    /// premature wakeup is cheap.
    fn note_deadline(&mut self, shell: &mut Shell) {
        let retry_ms = self.commits.retry_ms;
        let copying = self.copying.as_ref();
        let copy_ms = copying.and_then(|copying| copying.due_ms());
        let mend_ms = self.mending.as_ref().and_then(|mending| mending.due_ms());
        let agreement_ms = self.raft.next_deadline_ms();
        let wanted =
            [agreement_ms, retry_ms, copy_ms, mend_ms, self.claims.due_ms(), self.post.due_ms()];
        let Some(wanted_ms) = wanted.into_iter().flatten().min() else {
            return;
        };
        if self.deadline_ms.is_none_or(|noted_ms| wanted_ms < noted_ms) {
            if let Some(noted_ms) = self.deadline_ms {
                shell.deadlines.remove(&(noted_ms, self.id));
            }
            shell.deadlines.insert((wanted_ms, self.id));
            self.deadline_ms = Some(wanted_ms);
        }
    }

    /// Handles a Raft message. `term_changes` is the term change counter of the sender's node.
    pub fn on_message(
        &mut self,
        shell: &mut Shell,
        from: Member,
        message: raft::Message,
        terms: Count,
    ) {
        if self.leaves {
            return;
        }
        self.used_ms = shell.now_ms();
        let followed = message.followed_term();
        self.raft.on_message(shell.now_ms(), from, message, &mut self.deeds);
        if followed == Some(self.raft.vote().term) && terms != 0 {
            self.take_voucher(shell, from, terms);
        }
        self.go_on_copying(shell);
        self.carry_out(shell);
    }

    /// Returns the nodes of all members.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.raft.members().all().map(|member| member.node)
    }

    /// Reports a suspected node to Raft. An idle group ignores the failure of its leader until it
    /// is used.
    pub fn on_suspected(&mut self, shell: &mut Shell, node: NodeId) {
        let leads = self.raft.leader().is_some_and(|leader| leader.node == node);
        let is_used = shell.now_ms() < self.used_ms + RECENT_MS;
        if !leads || is_used || !self.parked.is_empty() {
            self.call(shell, |raft, now_ms, deeds| {
                raft.suspect(now_ms, node, deeds);
            });
        }
    }
}

/// Sends responses that have been released from the response queue.
pub(super) fn give(shell: &mut Shell, given: Vec<Ready>) {
    for ready in given {
        shell.respond(ready.asker, ready.response);
    }
}
