//! Writes strict items as the only member of a Raft group does: appends an entry, then applies it.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{NodeId, Partition};
use kinfold_protocol::effect::StoreRequest;
use kinfold_strict::entry::{Change, Command, DedupRecord, Entry, Member, Membership, Write};
use kinfold_strict::request::{StrictRequestId, Version, WriteOutcome};
use kinfold_strict::storage::{Commit, HardState, StoredNode, StrictStoreRequest};

use super::items::{Item, PARTITIONS};
use super::workload::Purpose;
use super::world::World;

/// The log of one group. An entry that was not stored is appended again.
#[derive(Clone, Default)]
pub struct RaftLog {
    /// Each entry, with the number of its item and the position of its write.
    entries: Vec<(Arc<Entry>, usize, usize)>,
    appended: usize,
    applied: usize,
    /// Whether a commit is in flight.
    pub is_busy: bool,
}

fn entry(index: u64, item: &Item, position: usize) -> Arc<Entry> {
    let change = item.values[position].clone().map_or(Change::Delete, |value| Change::Put {
        value,
        content_type: "text/plain".into(),
        expires_at_us: index.is_multiple_of(2).then_some(index),
        state: None,
    });
    let dedup_record = DedupRecord {
        request_id: StrictRequestId(u128::from(index).to_be_bytes()),
        digest: index,
        sent_us: index,
        outcome: WriteOutcome::Done { version: Version(index) },
    };
    let write = Write { key: item.key.clone(), change, written_at_us: index, dedup_record };
    Arc::new(Entry { term: 1, index, command: Command::Write(Arc::new(write)) })
}

impl World {
    /// Adds a write to the log of its item's group.
    pub fn propose(&mut self, number: usize, position: usize) {
        let item = &self.items[number];
        let entries = &mut self.logs[item.partition.0 as usize].entries;
        entries.push((entry(entries.len() as u64 + 1, item, position), number, position));
        self.commit_log(item.partition.0 as usize);
    }

    /// Submits a commit that appends a group's new entries, and applies the stored ones.
    pub fn commit_log(&mut self, group: usize) {
        let log = &mut self.logs[group];
        if log.is_busy || log.applied == log.entries.len() {
            return;
        }
        if !self.is_bootstrapped {
            return self.bootstrap();
        }
        log.is_busy = true;
        let (applied, appended) = (log.appended, log.entries.len());
        let entries =
            |from, to| log.entries[from..to].iter().map(|(entry, ..)| entry.clone()).collect();
        let commit = Commit {
            group: Partition(group as u32),
            sequence: 0,
            depends_on_previous: false,
            snapshot_update: None,
            hard_state: (applied == 0).then_some(HardState { term: 1, voted_for: None }),
            entries_to_append: entries(applied, appended),
            entries_to_apply: entries(log.applied, applied),
            can_defer_sync: applied == appended,
            may_use_reserve: false,
            compact_before: log.applied as u64,
        };
        for &(_, number, _) in &log.entries[log.applied..applied].to_vec() {
            self.expose_write(number);
        }
        self.submit(
            Purpose::Commit { group, appended, applied },
            StoreRequest::Strict(StrictStoreRequest::Commit(commit)),
        );
    }

    /// Submits the request that creates the strict store and its groups.
    pub fn bootstrap(&mut self) {
        let voters = [Member { node: NodeId(1), store_id: 1 }].into();
        let members = Membership { voters, ..Membership::default() };
        let request = StrictStoreRequest::SaveBootstrap {
            bootstrap_record: Bytes::from_static(b"bootstrap"),
            groups: (0..PARTITIONS).map(|group| (Partition(group), members.clone())).collect(),
            version_offset: 0,
        };
        self.submit(Purpose::Bootstrap, StoreRequest::Strict(request));
    }

    /// Records how far a group's log is stored and applied.
    pub fn on_log_stored(&mut self, group: usize, appended: usize, applied: usize) {
        let log = &mut self.logs[group];
        for (_, number, position) in log.entries[..applied].iter().skip(log.applied) {
            self.items[*number].acknowledged = *position;
        }
        (log.appended, log.applied) = (appended, applied);
    }

    /// Continues from the recovered logs. They must be complete, unless a loss is reported.
    pub fn resume_logs(&mut self, stored: &StoredNode, is_loss_reported: bool) {
        let has_groups = stored.groups.len() == self.logs.len();
        assert!(has_groups || !self.is_bootstrapped || is_loss_reported, "a Raft group is lost");
        self.is_bootstrapped = has_groups;
        for group in 0..self.logs.len() {
            let stored = stored.groups.iter().find(|stored| stored.group.0 as usize == group);
            let applied = stored.map_or(0, |stored| stored.applied.0 as usize);
            let unapplied = stored.map_or(&[][..], |stored| &stored.unapplied_entries);
            let (log, appended) = (&mut self.logs[group], applied + unapplied.len());
            assert!(
                appended >= log.appended && applied >= log.applied || is_loss_reported,
                "group {group} has lost commits: {appended} of {} entries, {applied} of {} applied",
                log.appended,
                log.applied
            );
            let written = log.entries[applied..appended].iter().map(|(entry, ..)| &**entry);
            assert!(written.eq(unapplied), "the log of group {group} has changed");
            log.is_busy = false;
            self.on_log_stored(group, appended, applied);
        }
    }
}
