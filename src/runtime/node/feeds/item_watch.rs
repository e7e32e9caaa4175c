//! Wakes clients that are long-polling for a change to a strict-table item.
//!
//! A watcher is woken when the local replica commits a write to its item. A node without a replica
//! gets no notifications, so its watchers poll. A wake-up is only a signal: the item must still be
//! read through its Raft group.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_strict::entry::{Change, Entry};
use tokio::sync::Notify;

use crate::{Feeds, lock};

/// Fallback poll interval on a node that has a replica of the item, in case a message was lost.
const LOCAL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Poll interval on a node without a replica of the watched item. The average notification delay is
/// half this interval.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Registry of the items that clients are watching.
#[derive(Default)]
pub(crate) struct ItemWatchers {
    /// Number of watched items, readable without taking the lock.
    item_count: AtomicUsize,
    items: Mutex<BTreeMap<ItemKey, Arc<Notify>>>,
}

/// One client's watch on an item, unregistered when dropped.
pub struct ItemWatch<'n> {
    watchers: &'n ItemWatchers,
    key: ItemKey,
    notifier: Arc<Notify>,
    /// Time after which the client should read the item again even without a notification.
    pub poll_interval: Duration,
}

impl ItemWatchers {
    /// Wakes the watchers of the items that these committed entries modify.
    pub fn on_committed(&self, entries: &[Arc<Entry>]) {
        if self.item_count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let items = lock(&self.items);
        for entry in entries {
            for write in entry.command.writes() {
                if write.change != Change::Keep
                    && let Some(notifier) = items.get(&write.key)
                {
                    notifier.notify_waiters();
                }
            }
        }
    }

    /// Wakes all watchers so that they can respond before the node shuts down.
    pub fn wake_all(&self) {
        lock(&self.items).values().for_each(|notifier| notifier.notify_waiters());
    }
}

impl Feeds {
    /// Starts watching an item. Call it before reading the item, so that no change is missed.
    pub fn watch(&self, partition: Partition, key: &ItemKey) -> ItemWatch<'_> {
        let has_local_replica = self.cluster.machine().is_strict_replica(partition);
        let mut items = lock(&self.item_watchers.items);
        let notifier = items.entry(key.clone()).or_default().clone();
        self.item_watchers.item_count.store(items.len(), Ordering::Relaxed);
        ItemWatch {
            watchers: &self.item_watchers,
            key: key.clone(),
            notifier,
            poll_interval: if has_local_replica {
                LOCAL_POLL_INTERVAL
            } else {
                REMOTE_POLL_INTERVAL
            },
        }
    }
}

impl ItemWatch<'_> {
    /// Returns a future that completes at the item's next change after this call.
    pub fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let mut notifier = Box::pin(self.notifier.clone().notified_owned());
        notifier.as_mut().enable();
        notifier
    }
}

impl Drop for ItemWatch<'_> {
    fn drop(&mut self) {
        let watchers = self.watchers;
        let mut items = lock(&watchers.items);
        // Drop the notifier reference while holding the lock, so that the last watcher to leave
        // reliably removes the item's entry.
        drop(std::mem::take(&mut self.notifier));
        let is_unwatched = |notifier: &Arc<Notify>| Arc::strong_count(notifier) == 1;
        if items.get(&self.key).is_some_and(is_unwatched) {
            items.remove(&self.key);
        }
        watchers.item_count.store(items.len(), Ordering::Relaxed);
    }
}
