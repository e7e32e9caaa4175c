//! How a member gets a group's items from another member, and how it lets go of them.
//!
//! Who joins a group, or lacks entries that the others' logs do not have any more, copies the items
//! and the remembered answers in short pages. Meanwhile it takes the log from the entry at which the
//! first page was read. Later pages are newer than that, so afterwards it applies some entries to
//! items that have them already. That does no harm: once it has applied the entry at which the last
//! page was read, all is as it was there.
//!
//! Promises: until then the member serves nobody, leads only to hand over, and gets no vote if it has
//! none. A page is never older than what was applied before it, as it would bring back what was
//! deleted since. What was there before the first page goes before it. A copy that was interrupted
//! goes on where it was.
//!
//! A member that keeps the log alone stands at the beginning of a copy, and goes on only if the group
//! wants it to have the items, or nothing more of it. If the others' logs do not reach back to its own,
//! it takes over the group's state without the items, and the log from there.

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

/// How many groups a node copies at once: enough that many small ones are there within seconds, and
/// few enough that their pages do not fill the disks' queues.
pub(super) const AT_ONCE: usize = 8;
/// How many bytes of items a page has: some milliseconds of a disk or a network.
pub(super) const PAGE_BYTES: usize = 256 << 10;
/// How many items are let go at a time.
const KEYS: usize = 500;
/// How many bytes of entries may wait for a page. If there are more, they are applied, and the page
/// is asked for anew.
const HELD_BYTES: usize = 16 << 20;
/// How long a member waits for a page before it asks another member, in milliseconds.
const PATIENCE_MS: u64 = 1_000;
/// The pause before it tries again when it cannot go on, in milliseconds.
const PAUSE_MS: u64 = 50;
/// For how long a node that was never told who belongs to a group waits to hear of it again, in
/// milliseconds. Afterwards the group has gone on without it.
const ORPHANED_MS: u64 = 10_000;

/// What a member waits for, with a random number, so that nothing else counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Nothing: it can go on when it is time.
    Pause,
    /// Its own store.
    Store(u64),
    /// Another member's page.
    Page(u64),
}

/// A copy that is being made.
#[derive(Debug)]
pub(super) struct Copying {
    /// What the items lack when all commits under way are done; none if that completes them.
    lack: Option<Lack>,
    /// Whether all old items are gone, and none came since.
    is_blank: bool,
    /// Whether the store had applied all that it got when it was asked what is left.
    is_settled: bool,
    /// The member that is asked for pages for as long as it answers.
    source: Option<NodeId>,
    /// Where the answers of that member go on: each store counts them in its own way.
    answers_after: u128,
    step: Step,
    due_ms: u64,
    /// How many members were asked in vain since the last page.
    vain: usize,
    /// The last entry that the store got.
    given: Index,
    /// Entries up to this one may go to the store.
    may_apply: Index,
    held: VecDeque<Arc<Entry>>,
    held_bytes: usize,
    /// What the leader said at this entry: whether this member shall have the log alone.
    keeps_log: Option<(Index, bool)>,
    /// For how long it has paused without knowing that, since it last asked.
    unsure_ms: u64,
    /// Whether its log has to begin anew after the state of another member.
    lacks_log: bool,
    /// Whether it has all that it shall have.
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

    /// When it has to go on.
    pub fn due_ms(&self) -> Option<u64> {
        let is_sure = matches!(self.step, Step::Store(_));
        (!is_sure && !self.rests).then_some(self.due_ms)
    }

    /// Takes committed entries, and returns those that the store gets now: all, if it has no items that
    /// they could change.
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

    /// Whether the next step moves items, which only [`AT_ONCE`] groups of a node do at a time. A group
    /// that waits for its leader must not count: that leader may itself wait until the copies of other
    /// groups are done.
    fn needs_turn(&self, keeps_log: Option<bool>) -> bool {
        match self.lack {
            _ if keeps_log == Some(true) => false,
            None | Some(Lack::Entries { .. }) => false,
            Some(Lack::Everything) => !self.is_blank || keeps_log.is_some(),
            Some(Lack::Items { .. } | Lack::Answers { .. }) => true,
        }
    }

    /// What is lacking after a page before this one.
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
    /// Whether this member has all items and may show them.
    pub fn is_whole(&self) -> bool {
        self.copying.is_none() || broken(Variant::UnfilledServes)
    }

    /// Whether this member shall have the log alone; none if nobody said that yet.
    pub fn keeps_log(&self) -> Option<bool> {
        let known = self.raft.keeps_log_alone();
        match self.copying.as_ref().and_then(|copying| copying.keeps_log) {
            // What an older log says may be of an earlier time in the group.
            Some((index, told)) if known.is_none() || self.committed < index => Some(told),
            _ => known,
        }
    }

    /// Another member says something about copies.
    pub fn on_talk(&mut self, shell: &mut Shell, from: NodeId, talk: Talk) {
        self.used_ms = shell.now_ms();
        match talk {
            Talk::Behind { applied, keeps_log } => {
                if !self.raft.has(applied) {
                    self.lose_items(shell);
                    if let Some(copying) = &mut self.copying {
                        copying.keeps_log = Some((applied.0, keeps_log));
                        // A page without items may be on its way, and must not pass for all of them.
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

    /// What this member has is of no use any more.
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
        // The store must know before anything goes.
        self.commit_copied(
            shell,
            Copied { lack: Some(Lack::Everything), ..Copied::default() },
            None,
        );
    }

    /// Goes on with a copy that is being made, if it waits for nothing else.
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
            // The member that was asked is silent, so groups that wait for their turn go first.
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

    /// Does what the copy needs next. `is_over`: the group has gone on without this member.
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
            // The leader is about to say whether this member shall have the items, unless the member
            // has let go of the entry that says so. Then it asks for the group's state after a while.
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

    /// Whether the group has gone on without this member.
    fn has_copied(&self, shell: &Shell) -> bool {
        let knows_nobody = self.raft.members().voters.is_empty() && self.raft.leader().is_none();
        let is_orphaned = knows_nobody && shell.now_ms() > self.used_ms + ORPHANED_MS;
        self.raft.is_dismissed() || is_orphaned
    }

    /// Lets go of the group. Only what matters to later votes stays, in case it comes back.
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

    /// The member to copy from: the leader, or else each other one in turn.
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

    /// The store has listed items that have to go.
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
        // What was applied before the next page was read may not be newer than that.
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

    /// Has the store take over what was copied, after all that it got before.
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

    /// The store has taken over what was copied.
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
