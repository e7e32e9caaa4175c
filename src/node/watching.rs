//! Clients that wait for an item of a strict table to change.
//!
//! Promises: whoever waits is woken when this node hears that the item changed; a node without
//! copies of the item hears nothing, so its clients have to look themselves. This is only a hint:
//! what the item is, its group says.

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

/// How long a client waits at most before it looks again, at a node that has a copy: in case a
/// message was lost.
const LOOK: Duration = Duration::from_secs(10);
/// The same at a node that has none. A client waits for the change about half as long.
const LOOK_ELSEWHERE: Duration = Duration::from_secs(1);

/// The items for which clients wait.
#[derive(Default)]
pub(crate) struct Watchers {
    /// How many items there are, for a look without the lock.
    count: AtomicUsize,
    items: Mutex<BTreeMap<ItemKey, Arc<Notify>>>,
}

/// One client that waits.
pub struct Watch<'n> {
    node: &'n Node,
    key: ItemKey,
    changed: Arc<Notify>,
    /// After how long it should look again.
    pub look: Duration,
}

impl Watchers {
    /// Wakes those whose items this request to the store changes.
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

    /// Wakes all, since the node is about to stop.
    pub fn end(&self) {
        lock(&self.items).values().for_each(|changed| changed.notify_waiters());
    }
}

impl Node {
    /// Begins to wait for changes of an item. Call this before you read it.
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
    /// Ends at the next change after this call.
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
        // It lets go under the lock, so that of two that end at once the second one sees that
        // nobody is left.
        drop(std::mem::take(&mut self.changed));
        let is_left = |changed: &Arc<Notify>| Arc::strong_count(changed) == 1;
        if items.get(&self.key).is_some_and(is_left) {
            items.remove(&self.key);
        }
        watchers.count.store(items.len(), Ordering::Relaxed);
    }
}
