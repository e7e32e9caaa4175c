//! The nodes of one simulated cluster, and the phase of the run, as shared by all activities.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::cluster::Cluster;

/// The phases of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    /// Clients send requests, and faults occur.
    Load,
    /// Clients finish their requests, and faults are healed.
    Healing,
    /// Every node is ready, and the activities run their final checks.
    Settled,
}

/// A handle to the hosts that form one cluster.
#[derive(Clone)]
pub struct Site {
    pub cluster: Cluster,
    /// Whether this run injects faults.
    pub has_faults: bool,
    node_locks: Rc<RefCell<BTreeMap<usize, Arc<Mutex<()>>>>>,
    phase: watch::Sender<Phase>,
}

impl Site {
    /// Creates a site without nodes, in [`Phase::Load`].
    pub fn new(cluster: Cluster, has_faults: bool) -> Self {
        let phase = watch::Sender::new(Phase::Load);
        Site { cluster, has_faults, node_locks: Rc::default(), phase }
    }

    /// Creates another site without nodes, which shares this one's phase.
    pub fn new_peer(&self) -> Self {
        Site { node_locks: Rc::default(), ..self.clone() }
    }

    /// Exposes a started host to clients and faults.
    pub fn add_node(&self, node: usize) {
        self.node_locks.borrow_mut().insert(node, Arc::default());
    }

    /// Hides a host from clients.
    pub fn remove_node(&self, node: usize) {
        self.node_locks.borrow_mut().remove(&node);
    }

    /// Returns all nodes, including those that are down. The list can grow during a run.
    pub fn nodes(&self) -> Vec<usize> {
        self.node_locks.borrow().keys().copied().collect()
    }

    /// Returns a random node, which may be down.
    pub fn any_node(&self) -> usize {
        self.choose(&self.nodes())
    }

    /// Waits for the exclusive right to stop and start a node. The holder must leave it running.
    pub async fn lock_node(&self, node: usize) -> OwnedMutexGuard<()> {
        let lock = self.node_locks.borrow()[&node].clone();
        lock.lock_owned().await
    }

    /// Advances the run to `phase`.
    pub fn enter(&self, phase: Phase) {
        self.cluster.trace(format_args!("phase: {phase:?}"));
        self.phase.send_replace(phase);
    }

    /// Returns false once the load and the faults should end.
    pub fn is_active(&self) -> bool {
        *self.phase.borrow() == Phase::Load
    }

    /// Waits until all faults are healed and every node is ready. The caller must not hold a
    /// [node lock](Self::lock_node).
    pub async fn settled(&self) {
        let mut phases = self.phase.subscribe();
        phases.wait_for(|phase| *phase == Phase::Settled).await.expect("the site owns a sender");
    }

    /// Returns a random element of `options`.
    pub fn choose<T: Clone>(&self, options: &[T]) -> T {
        options[self.cluster.random(options.len() as u64) as usize].clone()
    }

    /// Returns true with a probability of 1/`n`.
    pub fn one_in(&self, n: u64) -> bool {
        self.cluster.random(n) == 0
    }

    /// Sleeps for a random virtual time of 1 to `max_ms` milliseconds.
    pub async fn sleep_up_to_ms(&self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(1 + self.cluster.random(max_ms))).await;
    }
}
