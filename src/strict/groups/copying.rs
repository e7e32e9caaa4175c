//! Snapshot transfer between members, and deletion of a replica.
//!
//! A member that joins a group, or needs compacted entries, pulls the items and deduplication
//! records from another member in small pages. Meanwhile it follows the log from the index of the
//! first page. Later pages are newer, so some entries are replayed onto items that already reflect
//! them. This is harmless: the replica is consistent once it has applied the log up to the index of
//! the last page.
//!
//! Guarantees: until then the member serves no requests, leads only to transfer leadership, and is
//! not promoted to voter. A page older than the applied entries is never installed, since it could
//! resurrect deleted items. All old rows are deleted before the first page. An interrupted transfer
//! resumes where it stopped.
//!
//! A witness stays at the start of a transfer until it is promoted to a full replica or removed. If
//! it needs compacted entries, it installs the group state without items and follows the log from
//! there.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::entry::{Entry, Index};
use super::super::id::{ItemKey, NodeId};
use super::super::raft;
use super::super::sabotage::{Variant, broken};
use super::super::storage::{Copied, Lack, Mark, Page, State, StrictReply, StrictRequest};
use super::deriving::Deriving;
use super::dropping::Dropping;
use super::group::Group;
use super::messages::Talk;
use super::overlay::Overlay;
use super::shell::{Job, Shell, Work};

/// How many groups of a node receive snapshots concurrently. Enough to transfer many small groups
/// within seconds, without filling the disk queues.
pub(super) const AT_ONCE: usize = 8;
/// The size of a snapshot page: a few milliseconds of disk or network time.
pub(super) const PAGE_BYTES: usize = 256 << 10;
/// How many items of a discarded replica are deleted per store commit.
const KEYS: usize = 500;
/// The size limit of committed entries buffered while waiting for a page. Above it, the entries are
/// applied and the page is requested again.
const HELD_BYTES: usize = 16 << 20;
/// How long a member waits for a snapshot page before trying another source, in milliseconds.
const PATIENCE_MS: u64 = 1_000;
/// The delay before a blocked snapshot transfer tries again, in milliseconds.
const PAUSE_MS: u64 = 50;
/// A member that never learned the membership assumes it was removed after this many milliseconds
/// without a message.
const ORPHANED_MS: u64 = 10_000;

/// The event that a snapshot transfer is waiting for. The random ids filter out stale replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// No request is outstanding; the transfer continues when its timer fires.
    Pause,
    /// A request to the local store is outstanding.
    Store(u64),
    /// A page request to another member is outstanding.
    Page(u64),
}

/// The receiver's state of a snapshot transfer.
#[derive(Debug)]
pub(super) struct Copying {
    /// The data still missing once all in-flight commits complete, or `None` if they complete the
    /// replica.
    lack: Option<Lack>,
    /// True if all old items are deleted and none has been written since.
    is_blank: bool,
    /// True if the store had applied all submitted entries when the remaining keys were requested.
    is_settled: bool,
    /// The member that serves the pages, for as long as it responds.
    source: Option<NodeId>,
    /// The position in the source's deduplication records. Valid only for that source's store.
    answers_after: u128,
    step: Step,
    due_ms: u64,
    /// The number of page requests that have timed out since the last page arrived.
    vain: usize,
    /// The index of the last entry submitted to the store for applying.
    given: Index,
    /// The highest index that may be applied before the next page arrives.
    may_apply: Index,
    held: VecDeque<Arc<Entry>>,
    held_bytes: usize,
    /// Whether the leader designated this member a witness, with the leader's applied index at that
    /// time.
    keeps_log: Option<(Index, bool)>,
    /// How long the member has waited to learn whether it is a witness, since its last request.
    unsure_ms: u64,
    /// True if the member needs only the group state, after which its log restarts.
    lacks_log: bool,
    /// True if the member is a witness with nothing left to transfer.
    rests: bool,
}

impl Copying {
    pub fn new(lack: Lack, given: Index) -> Box<Self> {
        let may_apply = match lack {
            Lack::Entries { .. } => Index::MAX,
            _ => given,
        };
        Box::new(Copying {
            lack: Some(lack),
            is_blank: false,
            is_settled: false,
            source: None,
            answers_after: 0,
            step: Step::Pause,
            due_ms: 0,
            vain: 0,
            given,
            may_apply,
            held: VecDeque::new(),
            held_bytes: 0,
            keeps_log: None,
            unsure_ms: 0,
            lacks_log: false,
            rests: false,
        })
    }

    /// Returns when the transfer's timer fires, or `None` if it is idle or waiting for the store.
    pub fn due_ms(&self) -> Option<u64> {
        let is_sure = matches!(self.step, Step::Store(_));
        (!is_sure && !self.rests).then_some(self.due_ms)
    }

    /// Buffers committed entries, and returns those that may be applied now. A witness has no
    /// items, so it applies all of them.
    pub fn take(&mut self, entries: Vec<Arc<Entry>>, keeps_log: bool) -> Vec<Arc<Entry>> {
        self.held_bytes += entries.iter().map(|it| raft::size_bytes(it)).sum::<usize>();
        self.held.extend(entries);
        if keeps_log {
            return self.release(Index::MAX);
        }
        if self.held_bytes > HELD_BYTES {
            self.is_blank = false;
            return self.release(Index::MAX);
        }
        if self.is_blank && broken(Variant::OlderPageTaken) {
            return self.release(Index::MAX);
        }
        self.release(self.may_apply)
    }

    fn release(&mut self, up_to: Index) -> Vec<Arc<Entry>> {
        let mut released = Vec::new();
        while let Some(entry) = self.held.pop_front_if(|entry| entry.index <= up_to) {
            self.held_bytes -= raft::size_bytes(&entry);
            self.given = entry.index;
            released.push(entry);
        }
        released
    }

    /// Returns true if the next step moves items and so counts towards
    /// [`MAX_CONCURRENT_SNAPSHOTS`]. A group that is waiting for its leader must not hold a slot,
    /// since that leader may be waiting for other transfers.
    fn needs_turn(&self, keeps_log: Option<bool>) -> bool {
        match self.lack {
            _ if keeps_log == Some(true) => false,
            None | Some(Lack::Entries { .. }) => false,
            Some(Lack::Everything) => !self.is_blank || keeps_log.is_some(),
            Some(Lack::Items { .. } | Lack::Answers { .. }) => true,
        }
    }

    /// Returns the data still missing after a page whose continuation cursor is `next`.
    fn next_lack(&mut self, next: Option<Mark>, until: Index) -> Lack {
        match next {
            Some(Mark::Items { after }) => Lack::Items { after, until },
            Some(Mark::Answers { .. }) if broken(Variant::AnswersStayBehind) => {
                Lack::Entries { until }
            }
            Some(Mark::Answers { after }) => {
                self.answers_after = after;
                Lack::Answers { until }
            }
            None | Some(Mark::State) => Lack::Entries { until },
        }
    }

    fn pause(&mut self, shell: &Shell, for_ms: u64) {
        self.step = Step::Pause;
        self.due_ms = shell.now_ms() + for_ms;
    }
}

impl Group {
    /// Returns true if this replica has all items and may serve reads.
    pub fn is_whole(&self) -> bool {
        self.copying.is_none() || broken(Variant::UnfilledServes)
    }

    /// Returns whether this member is a witness, or `None` if that is not known yet.
    pub fn keeps_log(&self) -> Option<bool> {
        let known = self.raft.keeps_log_alone();
        match self.copying.as_ref().and_then(|copying| copying.keeps_log) {
            // A log that lags behind the leader's announcement may describe an earlier membership.
            Some((index, told)) if known.is_none() || self.committed < index => Some(told),
            _ => known,
        }
    }

    /// Handles a snapshot or row repair message from another member.
    pub fn on_talk(&mut self, shell: &mut Shell, from: NodeId, talk: Talk) {
        self.used_ms = shell.now_ms();
        match talk {
            Talk::Behind { applied, keeps_log } => {
                if !self.raft.has(applied) {
                    self.lose_items(shell);
                    if let Some(copying) = &mut self.copying {
                        copying.keeps_log = Some((applied.0, keeps_log));
                        // A state-only page may be in flight, and must not be mistaken for a
                        // complete snapshot.
                        copying.lacks_log |= keeps_log;
                    }
                    self.go_on_copying(shell);
                }
            }
            Talk::Ask { number, from: mark, applied } => {
                let is_member = self.nodes().any(|node| node == from);
                let is_new = self.stored.0 >= applied || broken(Variant::OlderPageTaken);
                if self.copying.is_none() && is_member && is_new {
                    let page =
                        StrictRequest::Page { group: self.id, from: mark, max_bytes: PAGE_BYTES };
                    let group = self.id;
                    let to = from;
                    shell.store(page, Job::Page { group, to, number });
                }
            }
            Talk::Page { number, page } => {
                if let Some(page) = self.take_audited(from, number, *page) {
                    self.on_page(shell, number, page);
                }
            }
            Talk::AskRow { number, key, applied } => {
                if self.nodes().any(|node| node == from) {
                    self.on_asked_for_row(shell, (from, number), key, applied);
                }
            }
            Talk::Row { number, row } => self.on_row(shell, number, row),
        }
        self.carry_out(shell);
    }

    /// Marks the local replica as unusable, and restarts the snapshot transfer from the beginning.
    fn lose_items(&mut self, shell: &mut Shell) {
        let is_new = |copying: &Copying| matches!(copying.lack, Some(Lack::Everything));
        if self.copying.as_deref().is_some_and(is_new) {
            return;
        }
        self.end_mending(shell);
        let mut copying = Copying::new(Lack::Everything, self.committed);
        if let Some(before) = self.copying.take() {
            copying.given = before.given;
            copying.held = before.held;
            copying.held_bytes = before.held_bytes;
        }
        self.copying = Some(copying);
        let now_ms = shell.now_ms();
        self.raft.set_whole(now_ms, false, &mut self.deeds);
        // Persist that the replica is incomplete before deleting any row.
        self.commit_copied(
            shell,
            Copied { lack: Some(Lack::Everything), ..Copied::default() },
            None,
        );
    }

    /// Advances the snapshot transfer, if there is one and its next step is due.
    pub fn go_on_copying(&mut self, shell: &mut Shell) {
        if self.raft.is_dismissed() {
            self.lose_items(shell);
        }
        let is_over = self.has_copied(shell);
        let keeps_log = self.keeps_log();
        let has_part = |copying: &Copying| copying.lack != Some(Lack::Everything);
        if keeps_log == Some(true) && self.copying.as_deref().is_some_and(has_part) {
            self.lose_items(shell);
        }
        let Some(copying) = &mut self.copying else {
            return;
        };
        let has_all = keeps_log == Some(true) && copying.is_blank && !copying.lacks_log && !is_over;
        if has_all && copying.step == Step::Pause {
            copying.rests = true;
            shell.copying.remove(&self.id);
            return;
        }
        if std::mem::take(&mut copying.rests) {
            copying.pause(shell, 0);
        }
        if copying.due_ms().is_none_or(|due_ms| shell.now_ms() < due_ms) {
            return;
        }
        if let Step::Page(_) = copying.step {
            // The source timed out, so release the transfer slot to a waiting group.
            copying.vain += 1;
            copying.source = None;
            shell.copying.remove(&self.id);
            return copying.pause(shell, 2 * PAUSE_MS);
        }
        if !copying.needs_turn(keeps_log.filter(|_| !is_over)) {
            shell.copying.remove(&self.id);
        } else if !shell.begins_copy(self.id) {
            return copying.pause(shell, PAUSE_MS);
        }
        self.take_copying_step(shell, keeps_log, is_over);
    }

    /// Executes the next step of the snapshot transfer. A removed member deletes its rows and then
    /// leaves.
    fn take_copying_step(&mut self, shell: &mut Shell, keeps_log: Option<bool>, is_over: bool) {
        let Some(copying) = &mut self.copying else {
            return;
        };
        match copying.lack {
            None => {}
            Some(Lack::Everything) if !copying.is_blank => {
                let number = (shell.dice)();
                copying.step = Step::Store(number);
                copying.is_settled = self.stored.0 >= copying.given;
                let group = self.id;
                let limit = if broken(Variant::OldItemsStay) { 0 } else { KEYS };
                shell.store(StrictRequest::Keys { group, limit }, Job::Keys(group, number));
            }
            Some(Lack::Everything) if is_over => self.leave(shell),
            // The leader will shortly announce whether this member is a witness, unless the member
            // has discarded that entry. In that case, request the group state after a timeout.
            Some(Lack::Everything) if keeps_log.is_none() => {
                copying.unsure_ms = (copying.unsure_ms + PAUSE_MS) % PATIENCE_MS;
                match copying.unsure_ms == 0 && self.raft.leader().is_some() {
                    true => self.ask_for_page(shell),
                    false => copying.pause(shell, PAUSE_MS),
                }
            }
            Some(Lack::Entries { until }) => {
                if self.stored.0 >= until {
                    copying.lack = None;
                    self.commit_copied(shell, Copied::default(), None);
                } else {
                    copying.pause(shell, PAUSE_MS);
                }
            }
            Some(_) => self.ask_for_page(shell),
        }
    }

    /// Returns true if this member was removed, or never learned the membership and has lost
    /// contact with the group.
    fn has_copied(&self, shell: &Shell) -> bool {
        let knows_nobody = self.raft.members().voters.is_empty() && self.raft.leader().is_none();
        let is_orphaned = knows_nobody && shell.now_ms() > self.used_ms + ORPHANED_MS;
        self.raft.is_dismissed() || is_orphaned
    }

    /// Leaves the group, keeping only the state needed to vote safely if this node rejoins.
    fn leave(&mut self, shell: &mut Shell) {
        let forgets = broken(Variant::LeaverForgets);
        let state = State {
            applied: if forgets { self.stored } else { self.raft.reached().max(self.stored) },
            forgotten_us: u64::MAX,
            ..State::default()
        };
        self.leaves = true;
        self.commit_copied(
            shell,
            Copied {
                state: Some((state, false)),
                lack: Some(Lack::Everything),
                ..Copied::default()
            },
            None,
        );
    }

    /// Picks the live replica to fetch from: first the leader, then each other member in turn.
    /// Returns `None` if all are down.
    pub(super) fn source(&self, shell: &Shell, vain: usize) -> Option<NodeId> {
        let is_fit = |node: &NodeId| *node != shell.me.node && !shell.down.contains(node);
        let leader = self.raft.leader().map(|leader| leader.node);
        let mut all: Vec<NodeId> = leader.into_iter().chain(self.nodes()).collect();
        all.retain(is_fit);
        let count = all.len().max(1);
        all.get(vain % count).copied()
    }

    fn ask_for_page(&mut self, shell: &mut Shell) {
        let vain = self.copying.as_ref().map_or(0, |copying| copying.vain);
        let source = self.source(shell, vain);
        let keeps_log = self.keeps_log() != Some(false);
        let Some(copying) = &mut self.copying else {
            return;
        };
        copying.lacks_log = keeps_log;
        if copying.source.is_none_or(|node| shell.down.contains(&node)) {
            (copying.source, copying.answers_after) = (source, 0);
        }
        let Some(source) = copying.source else {
            shell.copying.remove(&self.id);
            return copying.pause(shell, PATIENCE_MS);
        };
        let from = match &copying.lack {
            Some(Lack::Items { after, .. }) => Mark::Items { after: after.clone() },
            Some(Lack::Answers { .. }) => Mark::Answers { after: copying.answers_after },
            _ if keeps_log => Mark::State,
            _ => Mark::Items { after: None },
        };
        let number = (shell.dice)();
        copying.step = Step::Page(number);
        copying.due_ms = shell.now_ms() + PATIENCE_MS;
        let ask = Talk::Ask { number, from, applied: copying.given };
        shell.talk(source, self.id, ask);
    }

    /// Deletes the next batch of old items that the store has listed, or continues the transfer if
    /// none remain.
    pub fn on_keys(&mut self, shell: &mut Shell, step: u64, reply: Result<StrictReply, String>) {
        let copying = self.copying.as_mut();
        let Some(copying) = copying.filter(|copying| copying.step == Step::Store(step)) else {
            return;
        };
        copying.pause(shell, 0);
        match reply {
            Ok(StrictReply::Keys(keys)) if keys.is_empty() => {
                copying.is_blank = copying.is_settled;
                if !copying.is_blank {
                    copying.pause(shell, PAUSE_MS);
                }
                self.go_on_copying(shell);
            }
            Ok(StrictReply::Keys(keys)) => self.let_go(shell, keys),
            _ => copying.pause(shell, PATIENCE_MS),
        }
        self.carry_out(shell);
    }

    fn let_go(&mut self, shell: &mut Shell, keys: Vec<ItemKey>) {
        let copied = Copied { gone: keys, lack: Some(Lack::Everything), ..Copied::default() };
        self.commit_copied(shell, copied, None);
    }

    fn on_page(&mut self, shell: &mut Shell, number: u64, page: Page) {
        let Some(copying) = &mut self.copying else {
            return;
        };
        if copying.step != Step::Page(number) {
            return;
        }
        copying.pause(shell, PAUSE_MS);
        let (applied, _) = page.state.applied;
        if applied < copying.given && !broken(Variant::OlderPageTaken) {
            return;
        }
        let is_first = matches!(copying.lack, Some(Lack::Everything));
        let followed = page.state.followed.clone();
        let mut state = None;
        let mut saved = None;
        if is_first {
            let skipped = self.raft.skip_to(page.state.applied, &page.state.members);
            let Some((number, keeps)) = skipped.filter(|_| copying.is_blank) else {
                return;
            };
            copying.held.retain(|entry| entry.index > applied);
            copying.held_bytes = copying.held.iter().map(|it| raft::size_bytes(it)).sum();
            copying.given = applied;
            self.committed = self.committed.max(applied);
            self.state = page.state.clone();
            self.forgetting_us = page.state.forgotten_us;
            self.dropping = Dropping::default();
            self.deriving = Deriving::default();
            shell.drops.add(self.id);
            self.overlay = Overlay::new(page.state.offset);
            saved = Some(number);
            state = Some((page.state, keeps));
        }
        if copying.lacks_log {
            copying.lacks_log = false;
            let copied = Copied { state, lack: copying.lack.clone(), ..Copied::default() };
            return self.commit_copied(shell, copied, saved);
        }
        let seen = match &copying.lack {
            Some(Lack::Items { until, .. } | Lack::Answers { until }) => *until,
            _ => 0,
        };
        let until = seen.max(page.until);
        copying.vain = 0;
        copying.lack = Some(copying.next_lack(page.next, until));
        // Hold back later entries, because the applied state must not be newer than the next page.
        copying.may_apply = match copying.lack {
            Some(Lack::Entries { .. }) => Index::MAX,
            _ => applied.max(copying.given),
        };
        let released = copying.release(copying.may_apply);
        (page.answers.iter()).for_each(|answer| self.remembered.add(answer));
        let copied = Copied {
            state,
            gone: Vec::new(),
            items: page.items,
            answers: page.answers,
            notes: page.notes,
            followed,
            lack: copying.lack.clone(),
        };
        self.commit_copied(shell, copied, saved);
        self.hand_to_store(released);
    }

    /// Queues a store commit for a snapshot update, ordered after all earlier changes.
    fn commit_copied(&mut self, shell: &mut Shell, copied: Copied, saved: Option<u64>) {
        self.submit(shell);
        let step = (shell.dice)();
        if let Some(copying) = &mut self.copying {
            copying.step = Step::Store(step);
        }
        let mut work = Work::new(self.id);
        work.step = step;
        work.commit.copied = Some(Box::new(copied));
        work.commit.may_wait = false;
        work.saved = saved;
        self.work = Some(work);
    }

    /// Continues or completes the transfer after the store has committed a snapshot update.
    pub fn on_copied(&mut self, shell: &mut Shell, step: u64) {
        let copying = self.copying.as_mut();
        let Some(copying) = copying.filter(|copying| copying.step == Step::Store(step)) else {
            return;
        };
        copying.pause(shell, 0);
        if self.leaves {
            shell.copying.remove(&self.id);
            shell.left.push(self.id);
        } else if copying.lack.is_none() {
            shell.copying.remove(&self.id);
            let held = copying.release(Index::MAX);
            self.copying = None;
            self.hand_to_store(held);
            let now_ms = shell.now_ms();
            self.raft.set_whole(now_ms, true, &mut self.deeds);
            if self.raft.serves() {
                self.lead(shell);
            }
        } else {
            self.go_on_copying(shell);
        }
    }
}
