//! Purges the items of dropped tables.
//!
//! The node that drops a table has every group log the drop. From that entry on, the group rejects
//! requests for the table. The entry lists the first batch of items to delete, and the leader
//! deletes any others in further batches. The table's deduplication records are expired once they
//! are old enough.
//!
//! Guarantees: all members delete the same items at the same log index. The progress is part of the
//! replicated state, so the purge resumes after a leader change or restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::entry::{Command, Dropped, Index};
use super::super::id::{ItemKey, Partition, TableId};
use super::super::judge::REMEMBERED_US;
use super::super::range::KeyRange;
use super::super::request::{Ask, Listed, Listing, Part, Refusal, Response, Verdict};
use super::super::storage::{Ended, Saved, StrictReply, StrictRequest};
use super::Groups;
use super::group::{Group, give};
use super::serving::{FORGET_EVERY_US, refuse};
use super::shell::{Job, Served, Shell};
use super::waits::Ready;

/// The item count and approximate key bytes that one log entry deletes: a millisecond or two of
/// disk time.
const TOGETHER: u32 = 500;
const TOGETHER_BYTES: u32 = 64 << 10;
/// How many groups of a node purge items concurrently.
const AT_ONCE: usize = 8;
/// The interval between purge batches, in milliseconds, which leaves time for client requests.
const PAUSE_MS: u64 = 50;
/// How often a node checks whether the deduplication records of dropped tables can expire, in
/// milliseconds.
const LOOK_MS: u64 = 1_000;

/// A leader's volatile state for purging dropped tables.
#[derive(Debug, Default)]
pub(super) struct Dropping {
    /// The tables whose drop this leader has proposed.
    proposed: BTreeSet<TableId>,
    /// The log index of the last purge batch. The next batch starts once the store has applied it.
    step: Index,
}

impl Dropping {
    /// Resets the state after a leadership change, since pending proposals may never commit.
    pub fn follow(&mut self) {
        self.proposed.clear();
        self.step = 0;
    }
}

/// Tracks the groups of a node that still hold data of dropped tables.
#[derive(Debug, Default)]
pub(super) struct Drops {
    groups: BTreeSet<Partition>,
    /// When the next purge step is due.
    due_ms: u64,
    /// True if the store should run a garbage collection pass.
    cleans: bool,
    is_cleaning: bool,
}

impl Drops {
    /// Finds the unfinished purges in the groups' stored state.
    pub fn new<'s>(groups: impl Iterator<Item = &'s Saved>) -> Self {
        let mut drops = Drops::default();
        for saved in groups {
            if has_rest(&saved.ended, saved.forgotten_us) {
                drops.groups.insert(saved.group);
            }
            // The node may have stopped during garbage collection.
            drops.cleans |= !saved.ended.is_empty();
        }
        drops
    }

    /// Schedules a purge of the group and a garbage collection pass.
    pub fn add(&mut self, group: Partition) {
        self.groups.insert(group);
        (self.cleans, self.due_ms) = (true, 0);
    }

    fn is_due(&self, now_ms: u64) -> bool {
        (!self.groups.is_empty() || self.cleans) && now_ms >= self.due_ms
    }
}

/// Returns true if a group still has items or deduplication records of dropped tables.
fn has_rest(ended: &Ended, forgotten_us: u64) -> bool {
    ended.unfinished().is_some() || !ended.is_empty() && ended.last_us() >= forgotten_us
}

impl Group {
    /// Returns true if a committed or proposed entry drops the table.
    pub(super) fn is_dropped(&self, table: TableId) -> bool {
        self.state.ended.has(table) || self.dropping.proposed.contains(&table)
    }

    /// Handles a request to drop the table of the request's key.
    pub(super) fn drop_table(&mut self, shell: &mut Shell, served: Served) {
        let table = served.request.key.table();
        self.look_for_rest(shell, table, Some(served));
    }

    /// Scans for the next batch of a dropped table's items.
    fn look_for_rest(&mut self, shell: &mut Shell, table: TableId, served: Option<Served>) {
        let read = StrictRequest::List {
            group: self.id,
            listing: Listing {
                range: KeyRange::of_table(table),
                reverse: false,
                limit: TOGETHER,
                max_bytes: TOGETHER_BYTES,
                part: Part::Heads,
                background: served.is_none(),
            },
        };
        let job = Job::Drop { group: self.id, reign: self.reign, table, served };
        let number = shell.store(read, job);
        self.overlay.begin_read(number);
    }

    /// Handles the scanned batch of a dropped table's items by proposing their deletion.
    pub fn on_rest(
        &mut self,
        shell: &mut Shell,
        job: u64,
        (reign, table, served): (u64, TableId, Option<Served>),
        reply: Result<StrictReply, String>,
    ) {
        match (reply, served) {
            (_, served) if reign != self.reign || !self.raft.serves() => {
                if let Some(served) = served {
                    self.take(shell, served);
                }
            }
            (Ok(StrictReply::Listed(found)), served) => self.log_drop(shell, table, served, found),
            (Err(error), Some(served)) => refuse(shell, &served, Refusal::Storage(error)),
            // After a failed background read, the purge is left to the next leader.
            (_, _) => {}
        }
        self.overlay.end_read(job);
        self.carry_out(shell);
    }

    /// Proposes an entry that drops the table and deletes the scanned items.
    fn log_drop(
        &mut self,
        shell: &mut Shell,
        table: TableId,
        served: Option<Served>,
        found: Listed,
    ) {
        let mut keys: BTreeSet<ItemKey> = found.items.into_iter().map(|(key, _)| key).collect();
        // Include writes that the store has not applied yet. No write to the table can follow this
        // entry.
        let newer = self.overlay.items(&KeyRange::of_table(table), Index::MAX);
        let is_last = found.reached.is_none() && newer.len() <= TOGETHER as usize;
        if is_last {
            let newer = newer.into_iter().filter(|(_, (_, left))| left.is_some());
            keys.extend(newer.map(|(key, _)| key));
        }
        let dropped =
            Dropped { table, at_us: shell.time_us, keys: keys.into_iter().collect(), is_last };
        let command = Command::Drop(Arc::new(dropped));
        let proposed = self.raft.propose(shell.now_ms(), command, &mut self.deeds);
        let Some(index) = proposed else {
            self.dropping.step = 0;
            if let Some(served) = served {
                self.park(shell, served);
            }
            return;
        };
        self.proposed = index;
        self.dropping.proposed.insert(table);
        self.dropping.step = index;
        let Some(served) = served else {
            return;
        };
        let version = self.overlay.version(index);
        let ready = Ready {
            asker: served.asker,
            response: Response::Written { verdict: Verdict::Done { version }, present: None },
            is_logged: true,
        };
        let mut given = Vec::new();
        self.waits.add(index, 0, ready, &mut given);
        give(shell, given);
    }

    /// Returns true if the request accesses a dropped table and must be rejected.
    pub(super) fn is_too_late(&self, served: &Served) -> bool {
        let request = &served.request;
        match &request.ask {
            Ask::Drop => false,
            Ask::Transact(transaction) => {
                let mut parts = transaction.parts.iter();
                parts.any(|part| self.is_dropped(part.key.table()))
            }
            _ => self.is_dropped(request.key.table()),
        }
    }

    /// Runs the next purge step if this member is the leader. Returns whether it is deleting items,
    /// or `None` if the purge is complete.
    fn go_on_dropping(&mut self, shell: &mut Shell) -> Option<bool> {
        let ended = &self.state.ended;
        if !has_rest(ended, self.state.forgotten_us) {
            return None;
        }
        let (rest, last_us) = (ended.unfinished(), ended.last_us());
        let forget_us = (shell.time_us).saturating_sub(REMEMBERED_US + FORGET_EVERY_US);
        let forgets = forget_us > last_us && last_us >= self.forgetting_us;
        if rest.is_none() && !forgets {
            return Some(false);
        }
        if !self.leads || !self.raft.serves() {
            if self.raft.leader().is_none() {
                self.elect(shell);
                self.carry_out(shell);
            }
            return Some(false);
        }
        if forgets {
            self.forget(shell.now_ms(), forget_us);
        }
        let is_ready = self.dropping.step <= self.stored.0 && !self.overlay.is_full();
        if let (Some(table), true) = (rest, is_ready) {
            self.dropping.step = Index::MAX;
            self.look_for_rest(shell, table, None);
        }
        self.carry_out(shell);
        Some(rest.is_some())
    }
}

impl Groups {
    /// Advances the purges of dropped tables and the store's garbage collection, if due.
    pub(super) fn go_on_dropping(&mut self) {
        let now_ms = self.shell.now_ms();
        if self.shell.founding == 0 || !self.shell.drops.is_due(now_ms) {
            return;
        }
        let groups: Vec<Partition> = self.shell.drops.groups.iter().copied().collect();
        let mut busy = 0;
        for partition in groups {
            if busy >= AT_ONCE {
                break;
            }
            let mut left = None;
            self.with(partition, |group, shell| left = group.go_on_dropping(shell));
            match left {
                Some(is_busy) => busy += usize::from(is_busy),
                None => {
                    self.shell.drops.groups.remove(&partition);
                    self.shell.drops.cleans = true;
                }
            }
        }
        let drops = &mut self.shell.drops;
        drops.due_ms = now_ms + if busy > 0 || drops.cleans { PAUSE_MS } else { LOOK_MS };
        if drops.cleans && !drops.is_cleaning {
            (drops.cleans, drops.is_cleaning) = (false, true);
            self.shell.store(StrictRequest::Clean, Job::Clean);
        }
    }

    /// Handles the result of a garbage collection pass, and schedules another unless it finished.
    pub(super) fn on_cleaned(&mut self, reply: Result<StrictReply, String>) {
        let drops = &mut self.shell.drops;
        drops.is_cleaning = false;
        drops.cleans |= !matches!(reply, Ok(StrictReply::Done));
    }
}
