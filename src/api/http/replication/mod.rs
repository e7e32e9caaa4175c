//! Replication between clusters. The destination pulls tables over the source's HTTP API.
//!
//! - `endpoints` and `handlers` serve `/v1/replications`. `request` and `setup` validate a new
//!   replication, and `destination` creates its tables.
//! - `registry` stores the `definition`s and the checkpoints in a hidden strict table.
//! - `scheduler` assigns each `worker` to a live node, where `supervisor` checks and restarts it.
//! - `active` replicates one eventual table, and `standby` all strict tables of a replication.
//! - `source` is the HTTP client, and `description` identifies a table at the source.
//! - `status` derives states and lag from the progress that nodes broadcast.
//!
//! Guarantees: definitions and checkpoints are linearizable. Two nodes may briefly run the same
//! worker, but only one of them can replace a given checkpoint.

mod active;
mod definition;
pub(crate) mod description;
mod destination;
mod endpoints;
mod handlers;
mod registry;
mod request;
mod scheduler;
mod setup;
mod source;
mod source_key;
mod standby;
mod status;
mod supervisor;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use kinfold_base::secret::SharedSecrets;
use kinfold_causality::id::NodeId;
use kinfold_node::Node;

use self::definition::Definitions;
use self::status::Progress;
use crate::problem::{ErrorCode, Problem};

/// One node's share of the replications into its cluster.
pub struct Replicator {
    node: Weak<Node>,
    /// The cluster secrets, which encrypt the source keys.
    secrets: Option<SharedSecrets>,
    cache: Mutex<Cache>,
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
    /// The version of the definitions that each member's workers use.
    scheduled_versions: BTreeMap<NodeId, u64>,
    /// The progress of each replicated table, by the id of its entry.
    progress: BTreeMap<u64, Progress>,
}

impl Replicator {
    /// Creates a replicator that serves requests, but runs no workers until it is started.
    pub fn new(node: &Arc<Node>, secrets: Option<SharedSecrets>) -> Arc<Self> {
        Arc::new(Replicator { node: Arc::downgrade(node), secrets, cache: Mutex::default() })
    }

    /// Starts the background tasks, which run until the node shuts down.
    pub fn start(self: &Arc<Self>) {
        tokio::spawn(scheduler::run_workers(self.clone()));
        tokio::spawn(scheduler::run_maintenance(self.clone()));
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

/// Creates a 422 `invalid_replication` error.
fn invalid(detail: impl Display) -> Problem {
    Problem::new(ErrorCode::InvalidReplication, detail)
}
