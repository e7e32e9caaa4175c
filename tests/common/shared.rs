//! Lets the tests in a file share one cluster. Each test must use its own tables or keys.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::Cluster;

/// Maximum number of shared clusters kept running while unused; about the number of test files that
/// run concurrently. Even an idle cluster uses CPU.
const MAX_IDLE_CLUSTERS: usize = 3;

/// LRU list that keeps recently used clusters alive, most recent last.
static RECENTLY_USED: Mutex<VecDeque<Arc<Cluster>>> = Mutex::new(VecDeque::new());

/// A lazily started cluster shared by several tests. It stops once it is unused and evicted from
/// the LRU list.
pub struct SharedCluster(Mutex<Weak<Cluster>>);

impl SharedCluster {
    pub const fn new() -> Self {
        SharedCluster(Mutex::new(Weak::new()))
    }

    /// Returns the shared cluster, calling `start` if it is not running.
    pub fn get(&self, start: impl FnOnce() -> Cluster) -> ClusterHandle {
        let mut running_cluster = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = running_cluster.upgrade().unwrap_or_else(|| {
            let cluster = Arc::new(start());
            *running_cluster = Arc::downgrade(&cluster);
            cluster
        });
        let mut recently_used = RECENTLY_USED.lock().unwrap_or_else(PoisonError::into_inner);
        recently_used.retain(|other| !Arc::ptr_eq(other, &cluster));
        recently_used.push_back(cluster.clone());
        let evicted_cluster =
            (recently_used.len() > MAX_IDLE_CLUSTERS).then(|| recently_used.pop_front());
        drop(recently_used);
        drop(evicted_cluster);
        ClusterHandle(cluster)
    }
}

/// A test's reference to a shared cluster, which keeps the cluster running.
pub struct ClusterHandle(Arc<Cluster>);

impl Deref for ClusterHandle {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}
