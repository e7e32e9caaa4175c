//! Wakes clients that are long-polling for a change to a strict-table item.
//!
//! A watcher is woken when the local replica commits a write to its item. A node without a replica
//! gets no notifications, so its watchers poll. A wake-up is only a signal: the item must still be
//! read through its Raft group. Its watchers share that read.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_strict::entry::{Change, Entry};
use kinfold_strict::request::Response;
use tokio::sync::{Notify, OnceCell};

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
    items: Mutex<BTreeMap<ItemKey, Arc<WatchedItem>>>,
}

#[derive(Default)]
struct WatchedItem {
    changed: Arc<Notify>,
    /// The read that watchers can still join, because it has not started.
    next_read: Mutex<Weak<OnceCell<Response>>>,
    /// Locked while a read runs.
    turn: tokio::sync::Mutex<()>,
}

/// One client's watch on an item, unregistered when dropped.
pub struct ItemWatch<'n> {
    watchers: &'n ItemWatchers,
    key: ItemKey,
    item: Arc<WatchedItem>,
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
                    && let Some(item) = items.get(&write.key)
                {
                    item.changed.notify_waiters();
                }
            }
        }
    }

    /// Wakes all watchers so that they can respond before the node shuts down.
    pub fn wake_all(&self) {
        lock(&self.items).values().for_each(|item| item.changed.notify_waiters());
    }
}

impl Feeds {
    /// Starts watching an item. Call it before reading the item, so that no change is missed.
    pub fn watch(&self, partition: Partition, key: &ItemKey) -> ItemWatch<'_> {
        let has_local_replica = self.cluster.machine().is_strict_replica(partition);
        let mut items = lock(&self.item_watchers.items);
        let item = items.entry(key.clone()).or_default().clone();
        self.item_watchers.item_count.store(items.len(), Ordering::Relaxed);
        ItemWatch {
            watchers: &self.item_watchers,
            key: key.clone(),
            item,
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
        let mut notifier = Box::pin(self.item.changed.clone().notified_owned());
        notifier.as_mut().enable();
        notifier
    }

    /// Returns the result of a read that starts after this call: `read`, or that of another watcher.
    pub async fn share_read(&self, read: impl Future<Output = Response>) -> Response {
        let shared = {
            let mut next_read = lock(&self.item.next_read);
            let shared = next_read.upgrade().unwrap_or_default();
            *next_read = Arc::downgrade(&shared);
            shared
        };
        let run = || async {
            let _turn = self.item.turn.lock().await;
            *lock(&self.item.next_read) = Weak::new();
            read.await
        };
        shared.get_or_init(run).await.clone()
    }
}

impl Drop for ItemWatch<'_> {
    fn drop(&mut self) {
        let watchers = self.watchers;
        let mut items = lock(&watchers.items);
        // Drop the reference while holding the lock, so that the last watcher to leave
        // reliably removes the item's entry.
        drop(std::mem::take(&mut self.item));
        let is_unwatched = |item: &Arc<WatchedItem>| Arc::strong_count(item) == 1;
        if items.get(&self.key).is_some_and(is_unwatched) {
            items.remove(&self.key);
        }
        watchers.item_count.store(items.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use kinfold_causality::id::TableId;
    use kinfold_strict::request::Rejection;

    use super::*;

    #[tokio::test]
    async fn watchers_share_a_read_but_not_one_that_has_started() {
        let (watchers, item, reads) =
            (ItemWatchers::default(), Arc::<WatchedItem>::default(), Cell::new(0));
        let watch = async || {
            let (key, poll_interval) = (ItemKey::new(TableId(1), b"k", None), Duration::ZERO);
            let read = async {
                reads.set(reads.get() + 1);
                let response = Response::Rejected(Rejection::NotReady(reads.get().to_string()));
                tokio::task::yield_now().await;
                response
            };
            ItemWatch { watchers: &watchers, key, item: item.clone(), poll_interval }
                .share_read(read)
                .await
        };
        let results = tokio::join!(biased; watch(), watch(), watch());
        let read = |number: &str| Response::Rejected(Rejection::NotReady(number.to_owned()));
        assert_eq!(results, (read("1"), read("2"), read("2")));
    }
}
