//! Tracks the newest history record of each Raft group, without sending requests.
//!
//! A tail sees only the entries that local replicas commit while it exists, and none that a snapshot
//! replaces. Its versions are committed, but other replicas may know later ones.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use kinfold_causality::id::{Partition, TableId};
use kinfold_strict::derived::history::{HistoryEnd, row_version};
use kinfold_strict::derived::{KeyPrefix, hidden_table_id};
use kinfold_strict::entry::{Change, Entry};
use kinfold_strict::request::Version;
use tokio::sync::Notify;

use crate::{Feeds, lock};

/// The groups in which one subscriber has not yet handled the newest record of a history.
pub struct HistoryTail {
    table: TableId,
    prefix: KeyPrefix,
    pending: Mutex<BTreeMap<Partition, Version>>,
    observed: Notify,
}

impl HistoryTail {
    /// Returns the version of each group's newest record, unless it has been handled.
    pub fn pending(&self) -> BTreeMap<Partition, Version> {
        lock(&self.pending).clone()
    }

    /// Waits until [`Self::pending`] is not empty, and returns it.
    pub async fn wait_for_pending(&self) -> BTreeMap<Partition, Version> {
        loop {
            let observed = self.observed.notified();
            let pending = self.pending();
            if !pending.is_empty() {
                return pending;
            }
            observed.await;
        }
    }

    /// Notes that a group has committed records up to `version`.
    pub fn observe(&self, group: Partition, version: Version) {
        let mut pending = lock(&self.pending);
        let newest = pending.entry(group).or_default();
        *newest = version.max(*newest);
        self.observed.notify_waiters();
    }

    /// Forgets the groups whose newest record satisfies `is_handled`.
    pub fn acknowledge(&self, is_handled: impl Fn(Partition, Version) -> bool) {
        lock(&self.pending).retain(|group, version| !is_handled(*group, *version));
    }
}

/// The tails of a node, by the hidden table of their records and by subscriber.
#[derive(Default)]
pub(crate) struct HistoryTails(Mutex<BTreeMap<(TableId, u64), Weak<HistoryTail>>>);

impl HistoryTails {
    /// Passes the history records of committed entries to their tails.
    pub fn on_committed(&self, group: Partition, entries: &[Arc<Entry>]) {
        let tails = lock(&self.0);
        let writes = entries.iter().flat_map(|entry| entry.command.writes());
        for write in writes.filter(|write| matches!(write.change, Change::Put { .. })) {
            let tails = tails.range((write.key.table(), 0)..=(write.key.table(), u64::MAX));
            for tail in tails.filter_map(|(_, tail)| tail.upgrade()) {
                let version = row_version(&write.key);
                if write.key == tail.prefix.history_key(tail.table, version) {
                    tail.observe(group, version);
                }
            }
        }
    }
}

impl Feeds {
    /// Returns whether any tail is in use.
    pub fn has_history_tails(&self) -> bool {
        lock(&self.history_tails.0).values().any(|tail| tail.strong_count() > 0)
    }

    /// Passes the ends that a group's leader has reported to their tails.
    pub fn observe_history_ends(&self, group: Partition, ends: &[HistoryEnd]) {
        for end in ends {
            let (tails, table) = (lock(&self.history_tails.0), hidden_table_id(end.table));
            (tails.range((table, 0)..=(table, u64::MAX)))
                .filter_map(|(_, tail)| tail.upgrade())
                .filter(|tail| tail.prefix == end.prefix)
                .for_each(|tail| tail.observe(group, end.version));
        }
    }

    /// Returns the tail of a table's history for a subscriber. It exists until its last user drops it.
    pub fn history_tail(
        &self,
        table: TableId,
        prefix: KeyPrefix,
        subscriber: u64,
    ) -> Arc<HistoryTail> {
        let (mut tails, key) = (lock(&self.history_tails.0), (hidden_table_id(table), subscriber));
        if let Some(tail) =
            tails.get(&key).and_then(Weak::upgrade).filter(|tail| tail.prefix == prefix)
        {
            return tail;
        }
        let tail = Arc::new(HistoryTail {
            table,
            prefix,
            pending: Mutex::default(),
            observed: Notify::new(),
        });
        tails.retain(|_, tail| tail.strong_count() > 0);
        tails.insert(key, Arc::downgrade(&tail));
        tail
    }
}
