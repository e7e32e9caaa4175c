//! Repairs corrupt rows from other replicas.
//!
//! When a read hits a corrupt row, the member fetches the item from another replica and rewrites
//! it, while the request waits. The member then scans all rows of the group, since corruption is
//! rarely isolated.
//!
//! The member keeps its role and its other rows, so two replicas with different corrupt rows can
//! repair each other. A repaired item may be newer than the local applied index. That is safe: the
//! entries in between are replayed onto it, and until then a leader reads them from its overlay.
//!
//! Guarantees: a repair never replaces an item with an older version or resurrects a deleted one. A
//! corrupt row is never treated as absent.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::super::entry::{Change, Command, Index};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::request::{Ask, Item, Refusal};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{Copied, StrictReply, StrictRequest};
use super::Reply;
use super::group::Group;
use super::messages::Talk;
use super::serving::refuse;
use super::shell::{Asker, Job, Served, Shell, Work};

/// How long a member waits for a row before trying another replica, in milliseconds.
const PATIENCE_MS: u64 = 1_000;
/// The delay before retrying a replica that is behind, and between corruption scan batches, in
/// milliseconds. Gives priority to clients.
const PAUSE_MS: u64 = 20;
/// How long requests wait for a repair, in milliseconds. After that they fail, and the member
/// retries less often.
const HOPE_MS: u64 = 3_000;
/// If a row is corrupt again within this many milliseconds of its repair, the underlying page or
/// file is assumed to be corrupt.
const AGAIN_MS: u64 = 10_000;

/// The minimum time between the end of a full corruption scan and the start of the next, in
/// milliseconds.
const LOOK_AGAIN_MS: u64 = 2_000;

/// A replica's response to a request for one row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Row {
    /// The replica cannot read the row, or is behind the requester.
    Unknown,
    Gone,
    Here(Box<Item>),
}

/// The current step of a row repair. The random ids filter out stale replies.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Step {
    Pause,
    Look(u64),
    Ask(u64, ItemKey),
    Write(u64, ItemKey),
}

/// The corrupt rows of one replica, and the state of their repair.
#[derive(Debug)]
pub(super) struct Mending {
    rows: BTreeSet<ItemKey>,
    /// The key after which the corruption scan continues. The outer `None` means that the scan is
    /// complete.
    look: Option<Option<ItemKey>>,
    /// When the last corruption scan batch completed.
    looked_ms: u64,
    /// The recently repaired keys, with the time of each repair.
    mended: BTreeMap<ItemKey, u64>,
    step: Step,
    due_ms: u64,
    /// When the last row was repaired, or else when the repair began.
    since_ms: u64,
    /// The number of fetches since the last successful repair.
    vain: usize,
    /// The requests that hit a corrupt row and are waiting for its repair.
    waiting: Vec<Served>,
    why: String,
}

impl Mending {
    fn new(now_ms: u64) -> Box<Self> {
        Box::new(Mending {
            rows: BTreeSet::new(),
            look: Some(None),
            looked_ms: now_ms,
            mended: BTreeMap::new(),
            step: Step::Pause,
            due_ms: now_ms,
            since_ms: now_ms,
            vain: 0,
            waiting: Vec::new(),
            why: String::new(),
        })
    }

    fn is_over(&self) -> bool {
        self.rows.is_empty() && self.look.is_none() && self.waiting.is_empty()
    }

    /// Forgets old repairs, so that new corruption of those rows is repaired again.
    fn forget_mended(&mut self, now_ms: u64) {
        self.mended.retain(|_, at_ms| now_ms < *at_ms + AGAIN_MS);
    }

    /// Returns when the next step is due, or `None` if the repair is finished or waiting for the
    /// store.
    pub fn due_ms(&self) -> Option<u64> {
        let is_sure = matches!(self.step, Step::Look(_) | Step::Write(..));
        (!is_sure && !self.is_over()).then_some(self.due_ms)
    }

    /// Removes the keys that a committed entry overwrites or deletes from the repair queue.
    pub fn on_committed(&mut self, command: &Command) {
        if broken(Variant::MendedByOlder) {
            return;
        }
        let writes = command.writes().iter();
        let written = writes.filter(|write| !matches!(write.change, Change::Keep));
        let dropped = match command {
            Command::Drop(dropped) => &dropped.keys[..],
            _ => &[],
        };
        for key in written.map(|write| &write.key).chain(dropped) {
            self.rows.remove(key);
            // Cancel the fetch, whose response may predate this entry. It must be ignored even if a
            // read hits the corrupt row again before the store applies the entry.
            if matches!(&self.step, Step::Ask(_, asked) if asked == key) {
                (self.step, self.due_ms) = (Step::Pause, 0);
            }
        }
    }

    /// Removes and returns the requests waiting for this single key, or all waiting requests for
    /// `None`.
    fn release(&mut self, key: Option<&ItemKey>) -> Vec<Served> {
        let is_for = |served: &mut Served| {
            key.is_none_or(|key| only_item(served).is_some_and(|only| only == key))
        };
        self.waiting.extract_if(.., is_for).collect()
    }

    fn pause(&mut self, shell: &Shell, for_ms: u64) {
        self.step = Step::Pause;
        self.due_ms = shell.now_ms() + for_ms;
    }
}

/// Returns the key that a request accesses, or `None` if it reads many items.
fn only_item(served: &Served) -> Option<&ItemKey> {
    let is_about_many =
        matches!(served.request.ask, Ask::List(_) | Ask::Follow(_) | Ask::History(..));
    (!is_about_many).then_some(&served.request.key)
}

impl Group {
    /// Starts or extends a repair after a corrupt row was detected. `key` identifies the row, if
    /// known.
    pub fn on_damage(&mut self, shell: &mut Shell, key: Option<&ItemKey>) {
        let has_others = self.nodes().any(|node| node != shell.me.node);
        if self.copying.is_some() || !has_others {
            // A snapshot is replacing all rows anyway, or there is no other replica.
            return;
        }
        let now_ms = shell.now_ms();
        let mending = self.mending.get_or_insert_with(|| Mending::new(now_ms));
        let was_over = mending.is_over();
        mending.forget_mended(now_ms);
        if mending.look.is_none() && now_ms >= mending.looked_ms + LOOK_AGAIN_MS {
            mending.look = Some(None);
        }
        let is_new = |key: &&ItemKey| !mending.mended.contains_key(*key);
        mending.rows.extend(key.filter(is_new).cloned());
        if was_over && !mending.is_over() {
            mending.since_ms = now_ms;
        }
        self.go_on_mending(shell);
    }

    /// Returns true if a repair of this key, or of any row for `None`, is pending and has not
    /// stalled.
    pub fn awaits(&self, shell: &Shell, key: Option<&ItemKey>) -> bool {
        let Some(mending) = &self.mending else {
            return false;
        };
        let is_awaited = match key {
            Some(key) => mending.rows.contains(key),
            None => !mending.rows.is_empty() || mending.look.is_some(),
        };
        is_awaited && shell.now_ms() < mending.since_ms + HOPE_MS
    }

    /// Handles a client request that hit a corrupt row: queues it until the repair, or rejects it.
    pub fn on_unreadable(&mut self, shell: &mut Shell, served: Served, why: String) {
        let key = only_item(&served).cloned();
        self.on_damage(shell, key.as_ref());
        let is_awaited = self.awaits(shell, key.as_ref());
        if let Some(mending) = self.mending.as_mut().filter(|_| is_awaited) {
            mending.why = why;
            return mending.waiting.push(served);
        }
        refuse(shell, &served, Refusal::Storage(why));
        let now_ms = shell.now_ms();
        let is_hopeless = self.mending.as_ref().is_some_and(|mending| match &key {
            Some(key) => mending.mended.contains_key(key),
            None => mending.look.is_none(),
        });
        if is_hopeless && self.lame_ms.is_none_or(|at_ms| now_ms >= at_ms + AGAIN_MS) {
            // Transfer leadership to a replica that can read the row. The corrupt file is replaced
            // when this node restarts.
            self.lame_ms = Some(now_ms);
            self.raft.hand_over(now_ms, None, &mut self.deeds);
        }
    }

    /// Runs the next step of the row repair if it is due.
    pub fn go_on_mending(&mut self, shell: &mut Shell) {
        let now_ms = shell.now_ms();
        let has_trouble = self.has_trouble();
        let vain = self.mending.as_ref().map_or(0, |mending| mending.vain);
        let source = self.source(shell, vain);
        let Some(mending) = &mut self.mending else {
            return;
        };
        if mending.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        let is_hopeless = source.is_none() || now_ms >= mending.since_ms + HOPE_MS;
        if is_hopeless && !mending.rows.is_empty() {
            let why = mending.why.clone();
            for served in mending.release(None) {
                refuse(shell, &served, Refusal::Storage(why.clone()));
            }
        }
        let number = (shell.dice)();
        let group = self.id;
        match (mending.rows.first().cloned(), mending.look.clone(), source) {
            _ if has_trouble => mending.pause(shell, PATIENCE_MS),
            (Some(key), _, Some(source)) => {
                mending.vain += 1;
                mending.step = Step::Ask(number, key.clone());
                mending.due_ms = now_ms + PATIENCE_MS;
                let applied = self.committed;
                let ask = Talk::AskRow { number, key, applied };
                shell.talk(source, group, ask);
            }
            (Some(_), _, None) => mending.pause(shell, PATIENCE_MS),
            (None, Some(after), _) => {
                mending.step = Step::Look(number);
                let look = StrictRequest::Damaged { group, after };
                shell.store(look, Job::Damaged(group, number));
            }
            (None, None, _) => {
                for served in mending.release(None) {
                    self.take(shell, served);
                }
            }
        }
    }

    /// Handles a batch of results from the corruption scan.
    pub fn on_damaged(&mut self, shell: &mut Shell, step: u64, reply: Result<StrictReply, String>) {
        let mending = self.mending.as_mut();
        let Some(mending) = mending.filter(|mending| mending.step == Step::Look(step)) else {
            return;
        };
        mending.pause(shell, PAUSE_MS);
        mending.looked_ms = shell.now_ms();
        mending.look = match reply {
            Ok(StrictReply::Damaged { keys, reached }) => {
                let new = keys.into_iter().filter(|key| !mending.mended.contains_key(key));
                mending.rows.extend(new);
                reached.map(Some)
            }
            // Abandon the scan. The next read of a corrupt row restarts it.
            _ => None,
        };
        self.go_on_mending(shell);
        self.carry_out(shell);
    }

    /// Overwrites a corrupt row with the version fetched from another replica.
    pub fn on_row(&mut self, shell: &mut Shell, number: u64, row: Row) {
        let Some(mending) = &mut self.mending else {
            return;
        };
        let Step::Ask(asked, key) = &mending.step else {
            return;
        };
        if *asked != number {
            return;
        }
        let key = key.clone();
        let mut copied = Copied::default();
        match row {
            Row::Here(item) => copied.items.push((key.clone(), *item)),
            Row::Gone => copied.gone.push(key.clone()),
            Row::Unknown => return mending.pause(shell, PAUSE_MS),
        }
        let step = (shell.dice)();
        mending.step = Step::Write(step, key);
        self.submit(shell);
        let mut work = Work::new(self.id);
        work.commit.copied = Some(Box::new(copied));
        work.commit.may_wait = false;
        shell.store(StrictRequest::Commit(work.commit), Job::Mended(self.id, step));
    }

    /// Handles the completion or failure of a repair write, and retries the requests that waited
    /// for it.
    pub fn on_mended(&mut self, shell: &mut Shell, step: u64) {
        let Some(mending) = &mut self.mending else {
            return;
        };
        let key = match &mending.step {
            Step::Write(written, key) if *written == step => key.clone(),
            _ => return,
        };
        mending.pause(shell, 0);
        (mending.since_ms, mending.vain) = (shell.now_ms(), 0);
        mending.rows.remove(&key);
        let released = mending.release(Some(&key));
        mending.mended.insert(key, mending.since_ms);
        for served in released {
            self.take(shell, served);
        }
        self.go_on_mending(shell);
        self.carry_out(shell);
    }

    /// Serves a row to a replica that is repairing it, provided that this replica has reached index
    /// `applied`.
    pub fn on_asked_for_row(
        &mut self,
        shell: &mut Shell,
        (from, number): (NodeId, u64),
        key: ItemKey,
        applied: Index,
    ) {
        let is_new = self.stored.0 >= applied || broken(Variant::MendedByOlder);
        if self.copying.is_some() || !is_new {
            let row = Row::Unknown;
            return shell.talk(from, self.id, Talk::Row { number, row });
        }
        let group = self.id;
        let read = StrictRequest::Read { group, key: key.clone(), name: None };
        let to = Asker { node: from, question: number };
        shell.store(read, Job::Row { group, key, to });
    }

    /// Cancels the repair because a snapshot is replacing all rows. A late repair could resurrect
    /// an item that the snapshot no longer contains.
    pub fn end_mending(&mut self, shell: &mut Shell) {
        self.give_back_damaged(shell, None);
        self.mending = None;
    }

    /// Redirects the requests that are waiting for a repair to the next leader.
    pub fn give_back_damaged(&mut self, shell: &mut Shell, leader: Option<NodeId>) {
        let Some(mending) = &mut self.mending else {
            return;
        };
        for served in mending.release(None) {
            let reply = Reply::Elsewhere { leader, may_be_done: false };
            shell.reply(served.asker, reply);
        }
    }
}

/// Sends the result of a row read to the repairing replica. `reply` is `None` if the result is
/// unusable.
pub(super) fn on_row_read(
    shell: &mut Shell,
    group: Partition,
    to: Asker,
    reply: Option<StrictReply>,
) {
    let row = match reply {
        Some(StrictReply::Item { item: None, .. }) => Row::Gone,
        Some(StrictReply::Item { item: Some(item), .. }) => Row::Here(Box::new(item)),
        _ => Row::Unknown,
    };
    let number = to.question;
    shell.talk(to.node, group, Talk::Row { number, row });
}
