//! Wakes clients that are long-polling for a change to a strict-table item.
//!
//! A watcher is woken when the local replica applies a write to its item. A node without a replica
//! gets no notifications, so its watchers poll. A wake-up is only a signal: the item must still be
//! read through its Raft group.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Node, lock};
use crate::protocol::effect::StoreRequest;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::strict::entry::Change;
use crate::protocol::strict::storage::StrictRequest;

/// Fallback poll interval on a node that has a replica of the item, in case a message was lost.
const LOOK: Duration = Duration::from_secs(10);
/// Poll interval on a node without a replica of the item. On average, a change is noticed after
/// half of it.
const LOOK_ELSEWHERE: Duration = Duration::from_secs(1);

/// Registry of the items that clients are watching.
#[derive(Default)]
pub(crate) struct Watchers {
    /// Number of watched items, readable without taking the lock.
    count: AtomicUsize,
    items: Mutex<BTreeMap<ItemKey, Arc<Notify>>>,
}

/// One client's watch on an item, unregistered when dropped.
pub struct Watch<'n> {
    node: &'n Node,
    key: ItemKey,
    changed: Arc<Notify>,
    /// Time after which the client should read the item again even without a notification.
    pub look: Duration,
}

impl Watchers {
    /// Wakes the watchers of the items that this store request modifies.
    pub fn on_store(&self, request: &StoreRequest) {
        let StoreRequest::Strict(StrictRequest::Commit(commit)) = request else {
            return;
        };
        if commit.apply.is_empty() || self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let items = lock(&self.items);
        for entry in &commit.apply {
            for write in entry.command.writes() {
                if write.change != Change::Keep
                    && let Some(changed) = items.get(&write.key)
                {
                    changed.notify_waiters();
                }
            }
        }
    }

    /// Wakes all watchers so that they can respond before the node shuts down.
    pub fn end(&self) {
        lock(&self.items).values().for_each(|changed| changed.notify_waiters());
    }
}

impl Node {
    /// Starts watching an item. Call it before reading the item, so that no change is missed.
    pub fn watch(&self, partition: Partition, key: &ItemKey) -> Watch<'_> {
        let is_here = self.machine.lock().holds_strict(partition);
        let mut items = lock(&self.watchers.items);
        let changed = items.entry(key.clone()).or_default().clone();
        self.watchers.count.store(items.len(), Ordering::Relaxed);
        Watch {
            node: self,
            key: key.clone(),
            changed,
            look: if is_here { LOOK } else { LOOK_ELSEWHERE },
        }
    }
}

impl Watch<'_> {
    /// Returns a future that completes at the item's next change after this call.
    pub fn next(&self) -> impl Future<Output = ()> + use<> {
        let mut changed = Box::pin(self.changed.clone().notified_owned());
        changed.as_mut().enable();
        changed
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let watchers = &self.node.watchers;
        let mut items = lock(&watchers.items);
        // Drop the reference under the lock, so that the last of several concurrent drops removes
        // the entry.
        drop(std::mem::take(&mut self.changed));
        let is_left = |changed: &Arc<Notify>| Arc::strong_count(changed) == 1;
        if items.get(&self.key).is_some_and(is_left) {
            items.remove(&self.key);
        }
        watchers.count.store(items.len(), Ordering::Relaxed);
    }
}
