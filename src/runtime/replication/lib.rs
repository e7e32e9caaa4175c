//! Replication between clusters. The destination pulls tables from a [`source::Source`].
//!
//! - [`setup`] validates a new replication, and `destination` creates its tables.
//! - `registry` stores the [`definition`]s and the checkpoints in a system table.
//! - `scheduler` assigns each `worker` to a live node, where `supervisor` runs it as a job.
//! - `active` replicates one eventual table, and [`standby`] all strict tables of a replication.
//! - [`description`] identifies a table at the source, and [`successor`] records who took it over.
//! - `comparison` tracks how the sites differ, and [`settings`] copies settings.
//! - `recovery` stops what a recovery or a clone has invalidated, and [`resync`] copies it again.
//! - `status` derives states and lag from the progress that nodes broadcast.
//!
//! Guarantees: definitions and checkpoints are linearizable. Two nodes may briefly run the same
//! worker, but only one of them can replace a given checkpoint.

mod active;
mod comparison;
pub mod definition;
pub mod description;
mod destination;
mod error;
pub mod memory_source;
mod recovery;
mod registry;
pub mod resync;
mod scheduler;
pub mod settings;
pub mod setup;
pub mod source;
mod source_key;
pub mod standby;
mod status;
pub mod successor;
mod supervisor;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use kinfold_base::clock::SeededRng;
use kinfold_base::secret::SharedSecrets;
use kinfold_causality::id::NodeId;
use kinfold_jobs::Runner;
use kinfold_node::Node;
use tokio::time::Instant;

use self::definition::Definitions;
use self::error::invalid;
pub use self::error::{Error, WorkerError};
use self::source::Connector;
use self::status::Progress;
pub use self::status::ReplicationStatus;

/// Timeout of a change to the catalog, as in the API.
const CHANGE_TIMEOUT_MS: u64 = 10_000;

/// One node's share of the replications into its cluster.
pub struct Replicator {
    node: Weak<Node>,
    /// The cluster secrets, which encrypt the source keys.
    secrets: Option<SharedSecrets>,
    connector: Connector,
    cache: Mutex<Cache>,
    rng: Mutex<SeededRng>,
}

/// A node's in-memory view of the replications.
#[derive(Default)]
struct Cache {
    /// The definitions as last read, or `None` before the first read.
    definitions: Option<Arc<Definitions>>,
    /// The item version of `definitions`, or 0 if none were ever stored.
    version: u64,
    /// Whether a peer has reported a newer version.
    is_outdated: bool,
    /// When this node was first ready to receive reports.
    listening_since: Option<Instant>,
    /// The ids of this node's workers.
    local_workers: BTreeSet<u64>,
    /// The version of the definitions that those workers use.
    local_version: u64,
    /// The version of the definitions that each member's workers use.
    scheduled_versions: BTreeMap<NodeId, u64>,
    /// The progress of each replicated table, by the id of its entry.
    progress: BTreeMap<u64, Progress>,
}

impl Replicator {
    /// Creates a replicator that serves requests, but runs no workers until it is started.
    pub fn new(
        node: &Arc<Node>,
        secrets: Option<SharedSecrets>,
        connector: Connector,
    ) -> Arc<Self> {
        Replicator::with_seed(node, secrets, connector, SeededRng::from_system().next_u64())
    }

    /// Like [`Self::new`], but with reproducible ids. Each process needs another seed.
    pub fn with_seed(
        node: &Arc<Node>,
        secrets: Option<SharedSecrets>,
        connector: Connector,
        seed: u64,
    ) -> Arc<Self> {
        Arc::new(Replicator {
            node: Arc::downgrade(node),
            secrets,
            connector,
            cache: Mutex::default(),
            rng: Mutex::new(SeededRng::from_seed(seed)),
        })
    }

    /// Starts this node's replication jobs.
    pub fn start(self: &Arc<Self>, node: &Arc<Node>, runner: &mut Runner) {
        runner.add(supervisor::Workers { replicator: self.clone(), node: node.clone() });
        runner.add(scheduler::Maintenance { replicator: self.clone(), node: node.clone() });
    }

    fn new_id(&self) -> u64 {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner).next_u64()
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the definitions as last read, and their version.
    fn cached_definitions(&self) -> (Arc<Definitions>, u64) {
        let cache = self.cache();
        (cache.definitions.clone().unwrap_or_default(), cache.version)
    }
}
