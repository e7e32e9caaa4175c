//! How a member gets back items whose rows it cannot read.
//!
//! When a read meets a damaged row, the member asks another one for the item, and writes it anew. The
//! request that met it waits for that. Then the member looks through all rows of the group, as damage
//! seldom comes alone.
//!
//! It goes on as a member meanwhile, and loses nothing: two members whose disks are both damaged give
//! each other what they lack. That is possible since an item may be newer here than the entries that
//! are applied. The entries in between come to it again, and until they have, a leader has them in
//! its overlay.
//!
//! Promises: an item is never replaced by an older one, or brought back after its deletion; what
//! cannot be read is never taken for absent.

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

/// How long a member waits for an item before it asks another member, in milliseconds.
const PATIENCE_MS: u64 = 1_000;
/// The pause before it asks again when the other one is not as far as this one, and between looks for
/// further damage, in milliseconds: clients go first.
const PAUSE_MS: u64 = 20;
/// How long requests wait for an item, in milliseconds. Afterwards clients get an error, and the member
/// asks less often.
const HOPE_MS: u64 = 3_000;
/// A row that cannot be read although it was written anew within this time, in milliseconds, lies on a
/// page or in a file that is damaged itself.
const AGAIN_MS: u64 = 10_000;

/// How long after it has looked through all rows a member does that again if it meets damage, in
/// milliseconds.
const LOOK_AGAIN_MS: u64 = 2_000;

/// What a member says of an item that another one asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Row {
    /// It cannot say that, or its state is older than the other one's.
    Unknown,
    Gone,
    Here(Box<Item>),
}

/// What a member waits for, with a random number, so that nothing else counts.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Step {
    Pause,
    Look(u64),
    Ask(u64, ItemKey),
    Write(u64, ItemKey),
}

/// Rows that cannot be read, and what is done about them.
#[derive(Debug)]
pub(super) struct Mending {
    rows: BTreeSet<ItemKey>,
    /// The member looks for more of them after this key; none when it is through.
    look: Option<Option<ItemKey>>,
    /// When it was through.
    looked_ms: u64,
    /// What was written anew, and when.
    mended: BTreeMap<ItemKey, u64>,
    step: Step,
    due_ms: u64,
    /// When the last row was mended, or the member began.
    since_ms: u64,
    /// How often others were asked in vain since then.
    vain: usize,
    /// Requests that met damage, and the last damage.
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

    /// What was mended a while ago may be damaged anew.
    fn forget_mended(&mut self, now_ms: u64) {
        self.mended.retain(|_, at_ms| now_ms < *at_ms + AGAIN_MS);
    }

    /// When it has to go on.
    pub fn due_ms(&self) -> Option<u64> {
        let is_sure = matches!(self.step, Step::Look(_) | Step::Write(..));
        (!is_sure && !self.is_over()).then_some(self.due_ms)
    }

    /// The store gets this entry, and with it a sound row, or none, for each item that it changes.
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
            // The answer may be older than this entry. It must not count even if a read meets the
            // damage once more, before the store has applied the entry.
            if matches!(&self.step, Step::Ask(_, asked) if asked == key) {
                (self.step, self.due_ms) = (Step::Pause, 0);
            }
        }
    }

    /// Those who wait for this item alone, or all.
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

/// The item that a request is about; none if it is about several.
fn only_item(served: &Served) -> Option<&ItemKey> {
    let is_about_many =
        matches!(served.request.ask, Ask::List(_) | Ask::Follow(_) | Ask::History(..));
    (!is_about_many).then_some(&served.request.key)
}

impl Group {
    /// A row of the group cannot be read: this one, if it is known.
    pub fn on_damage(&mut self, shell: &mut Shell, key: Option<&ItemKey>) {
        let has_others = self.nodes().any(|node| node != shell.me.node);
        if self.copying.is_some() || !has_others {
            // Either all rows are replaced anyway, or nobody else has them.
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

    /// Whether there is hope that this item can be read soon, or all of them.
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

    /// The leader met damage when it read for a client.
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
            // Another member can still read it. The file is replaced when this node starts again.
            self.lame_ms = Some(now_ms);
            self.raft.hand_over(now_ms, None, &mut self.deeds);
        }
    }

    /// Goes on with damaged rows, if this member waits for nothing else.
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

    /// The store has looked for rows that cannot be read.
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
            // The next read that meets damage has it look again.
            _ => None,
        };
        self.go_on_mending(shell);
        self.carry_out(shell);
    }

    /// Another member says what it has in place of a damaged row.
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

    /// The store has written the row anew, or could not.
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

    /// Another member asks for an item that it cannot read, and has applied this entry.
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

    /// All rows are replaced by a copy. No answer about a single one may come between: the copy would
    /// not take it away again if the item is deleted by then.
    pub fn end_mending(&mut self, shell: &mut Shell) {
        self.give_back_damaged(shell, None);
        self.mending = None;
    }

    /// Whoever waits for an item asks the next leader.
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

/// The store has read an item for another member; none if that says nothing.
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
