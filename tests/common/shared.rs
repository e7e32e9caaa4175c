//! Lets the tests in a file share one cluster. Each test must use its own tables or keys.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::Cluster;

/// Maximum number of shared clusters kept running while unused; about the number of test files that
/// run concurrently. Even an idle cluster uses CPU.
const MAX_IDLE: usize = 3;

/// LRU list that keeps recently used clusters alive, most recent last.
static USED_LAST: Mutex<VecDeque<Arc<Cluster>>> = Mutex::new(VecDeque::new());

/// A lazily started cluster shared by several tests. It stops once it is unused and evicted from
/// the LRU list.
pub struct SharedCluster(Mutex<Weak<Cluster>>);

impl SharedCluster {
    pub const fn new() -> Self {
        SharedCluster(Mutex::new(Weak::new()))
    }

    /// Returns the shared cluster, calling `start` if it is not running.
    pub fn get(&self, start: impl FnOnce() -> Cluster) -> Shared {
        let mut running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = running.upgrade().unwrap_or_else(|| {
            let cluster = Arc::new(start());
            *running = Arc::downgrade(&cluster);
            cluster
        });
        let mut used_last = USED_LAST.lock().unwrap_or_else(PoisonError::into_inner);
        used_last.retain(|other| !Arc::ptr_eq(other, &cluster));
        used_last.push_back(cluster.clone());
        let ended = (used_last.len() > MAX_IDLE).then(|| used_last.pop_front());
        drop(used_last);
        drop(ended);
        Shared(cluster)
    }
}

/// A test's reference to a shared cluster, which keeps the cluster running.
pub struct Shared(Arc<Cluster>);

impl Deref for Shared {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}
