//! The change feed of a Raft group.
//!
//! A group starts tracking a table's changes when the first reader requests them. Every member
//! stores the change records together with the writes, so a cursor is valid on any replica. Changes
//! are ordered by group version.
//!
//! Guarantees: a reader gets each item in its latest committed state, never an older state after a
//! newer one, and misses no change after its cursor. ReadIndex is not needed: a deposed leader
//! knows fewer changes, but only committed ones.

use super::super::entry::{Change, Command};
use super::super::id::TableId;
use super::super::request::{
    Ask, Begin, Changed, Followed, Following, Left, Refusal, Response, Version, size_bytes,
};
use super::super::storage::{StrictReply, StrictRequest};
use super::super::transactions::claim::is_claimed;
use super::group::{Group, give};
use super::serving::refuse;
use super::shell::{Job, Served, Shell};
use super::waits::Ready;

impl Group {
    /// Handles a change feed request.
    pub(super) fn tell_changes(&mut self, shell: &mut Shell, served: Served) {
        let Ask::Follow(following) = &served.request.ask else {
            return;
        };
        let table = served.request.key.table();
        if !self.state.followed.contains_key(&table) {
            return self.begin_notes(shell, served, table);
        }
        let now = self.overlay.version(self.committed);
        let after = match following.begin {
            Begin::Start => None,
            Begin::After(place) if place < now => Some(place),
            Begin::After(place) => return shell.respond(served.asker, nothing_since(place)),
            Begin::Now => return shell.respond(served.asker, nothing_since(now)),
        };
        let read = StrictRequest::Changes {
            group: self.id,
            table,
            after,
            limit: following.limit,
            max_bytes: following.max_bytes,
        };
        let reign = self.reign;
        let number = shell.store(read, Job::Follow { reign, served });
        self.overlay.begin_read(number);
    }

    /// Proposes to track a table's changes, and responds with a cursor at that entry.
    fn begin_notes(&mut self, shell: &mut Shell, served: Served, table: TableId) {
        if let Ask::Follow(following) = &served.request.ask
            && let Begin::After(_) = following.begin
        {
            return refuse(shell, &served, Refusal::ChangesGone);
        }
        let follow = Command::Follow(table);
        let proposed = self.raft.propose(shell.now_ms(), follow, &mut self.deeds);
        let Some(index) = proposed else {
            return self.park(shell, served);
        };
        self.proposed = index;
        let ready = Ready {
            asker: served.asker,
            response: nothing_since(self.overlay.version(index)),
            is_logged: false,
        };
        let mut given = Vec::new();
        self.waits.add(index, 0, ready, &mut given);
        give(shell, given);
    }

    /// Handles the store's reply to a change feed or history read.
    pub fn on_changes(
        &mut self,
        shell: &mut Shell,
        job: u64,
        (reign, served): (u64, Served),
        reply: Result<StrictReply, String>,
    ) {
        match (reply, &served.request.ask) {
            _ if reign != self.reign => self.take(shell, served),
            (Ok(StrictReply::Changes(Some(found))), Ask::Follow(following)) => {
                let table = served.request.key.table();
                let followed = self.with_newest(table, following, found);
                shell.respond(served.asker, Response::Followed(followed));
            }
            (Ok(reply), Ask::History(..)) => self.on_history(shell, &served, reply),
            (Ok(StrictReply::Changes(None)), _) => refuse(shell, &served, Refusal::ChangesGone),
            (Ok(_), _) => {}
            (Err(error), _) => refuse(shell, &served, Refusal::Storage(error)),
        }
        self.overlay.end_read(job);
        self.carry_out(shell);
    }

    /// Extends a batch from the store with committed changes that the store may not have applied
    /// yet.
    fn with_newest(&self, table: TableId, following: &Following, found: Followed) -> Followed {
        let mut told = found;
        // An item that has changed again is reported only at its latest change.
        let is_last = |changed: &Changed| {
            let newest = self.overlay.changed(&changed.key, self.committed);
            newest.is_none_or(|newest| newest <= changed.at)
        };
        // Skip write intents. Resolving an intent produces another change record.
        let is_free = |changed: &Changed| match &changed.left {
            Left::Item(item) => !is_claimed(item),
            Left::Nothing | Left::Ended => true,
        };
        told.changes.retain(|changed| is_last(changed) && is_free(changed));
        if !told.done {
            return told;
        }
        let mut bytes: usize = told.changes.iter().map(Changed::size_bytes).sum();
        for (version, write) in self.overlay.after(told.reached) {
            let newest = self.overlay.changed(&write.key, self.committed);
            let left = self.overlay.item(&write.key, self.committed);
            let Some((_, left)) = left.filter(|_| newest == Some(version)) else {
                continue;
            };
            let has_claim = left.as_ref().is_some_and(is_claimed);
            if write.key.table() != table || write.change == Change::Keep || has_claim {
                continue;
            }
            let is_full = told.changes.len() >= following.limit as usize
                || bytes >= following.max_bytes as usize;
            if is_full && !told.changes.is_empty() {
                told.done = false;
                return told;
            }
            let changed = Changed {
                key: write.key.clone(),
                at: version,
                at_us: write.at_us,
                left: match (left, &write.change) {
                    (Some(item), _) => Left::Item(Box::new(item)),
                    (None, Change::End) => Left::Ended,
                    (None, _) => Left::Nothing,
                },
            };
            bytes += changed.size_bytes();
            told.reached = changed.at;
            told.changes.push(changed);
        }
        told.reached = told.reached.max(self.overlay.version(self.committed));
        told
    }
}

fn nothing_since(reached: Version) -> Response {
    Response::Followed(Followed::nothing_since(reached))
}

impl Changed {
    /// Returns the approximate size of the change in bytes.
    pub fn size_bytes(&self) -> usize {
        match &self.left {
            Left::Item(item) => size_bytes(&self.key, item),
            Left::Nothing | Left::Ended => 100 + self.key.as_bytes().len(),
        }
    }
}
