//! Lets the tests in a file share one cluster. Each test must use its own tables or keys.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use super::Cluster;

/// How long an unused cluster waits for the next test of its file. Even an idle cluster uses CPU.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A lazily started cluster shared by several tests. It stops when it has been unused for a while.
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
        ClusterHandle(cluster)
    }
}

/// A reference that keeps a shared cluster running. A test must hold one until it ends.
pub struct ClusterHandle(Arc<Cluster>);

impl Deref for ClusterHandle {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl Drop for ClusterHandle {
    fn drop(&mut self) {
        let cluster = self.0.clone();
        thread::spawn(move || {
            thread::sleep(IDLE_TIMEOUT);
            drop(cluster);
        });
        super::logs::fail_on(self.0.unexpected_errors());
    }
}
