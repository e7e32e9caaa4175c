//! Stores the definitions and checkpoints in a system table, which backups do not include.
//!
//! All definitions share one item, so one compare-and-set enforces the rules between replications.
//! Each worker has an item for its checkpoint, and each source table one for its successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_node::strict_client::{SystemRecord, SystemTable};
use kinfold_node::{AdminError, Node};
use kinfold_strict::request::{Condition, Version};
use tokio::time::{Instant, sleep};

use super::definition::{Definitions, Replication, TableEntry, entries};
use super::scheduler::{FIRST_REPORT_TIMEOUT, TICK};
use super::{Error, Replicator, invalid, recovery};

const DEFINITIONS_KEY: &str = "definitions";
/// Timeout of a request. It covers an election, or the bootstrap of the Raft groups.
const TIMEOUT_MS: u64 = 15_000;
/// Timeout of a read that can fall back to the cache, so that the status needs no quorum.
const STATUS_TIMEOUT_MS: u64 = 1_000;
/// Timeout of a read for a table's description, within the time for which a destination waits.
const SUCCESSOR_TIMEOUT_MS: u64 = 3_500;
/// Maximum number of compare-and-set attempts. Many workers may finish their copy at once.
const MAX_CAS_ATTEMPTS: usize = 32;
/// Maximum size of all definitions, which every node reads after each change.
const MAX_DEFINITIONS_BYTES: usize = 4 << 20;

fn record<'a>(node: &'a Node, key: &str) -> SystemRecord<'a> {
    node.strict().record(SystemTable::Replications, key).with_timeout_ms(TIMEOUT_MS)
}

/// Returns an item's version and value, or `None` if it does not exist.
async fn read(node: &Node, key: &str, timeout_ms: u64) -> Result<Option<(u64, Bytes)>, Error> {
    let item = record(node, key).with_timeout_ms(timeout_ms).get().await;
    Ok(item.map_err(Error::Registry)?.map(|item| (item.version.0, item.value)))
}

/// Replaces an item that has `version`, or creates it if `version` is 0. Returns the new version,
/// or `None` if the item has changed.
async fn write(node: &Node, key: &str, version: u64, value: Bytes) -> Result<Option<u64>, Error> {
    let version = (version > 0).then_some(Version(version));
    let result = record(node, key).compare_and_set(version, value).await;
    Ok(result.map_err(Error::Registry)?.map(|version| version.0))
}

fn checkpoint_key(worker_id: u64) -> String {
    format!("checkpoint/{worker_id:016x}")
}

/// Reads a worker's checkpoint; see [`read`].
pub async fn read_checkpoint(node: &Node, worker_id: u64) -> Result<Option<(u64, Bytes)>, Error> {
    read(node, &checkpoint_key(worker_id), TIMEOUT_MS).await
}

/// Writes a worker's checkpoint; see [`write()`].
pub async fn write_checkpoint(
    node: &Node,
    worker_id: u64,
    version: u64,
    value: Bytes,
) -> Result<Option<u64>, Error> {
    write(node, &checkpoint_key(worker_id), version, value).await
}

/// Reads the record of a table's successor; see [`read`].
pub async fn read_successor(node: &Node, table: &str) -> Result<Option<(u64, Bytes)>, Error> {
    read(node, &format!("successor/{table}"), SUCCESSOR_TIMEOUT_MS).await
}

/// Writes the record of a table's successor; see [`write()`].
pub async fn write_successor(
    node: &Node,
    table: &str,
    version: u64,
    value: Bytes,
) -> Result<Option<u64>, Error> {
    write(node, &format!("successor/{table}"), version, value).await
}

fn encode(definitions: &Definitions) -> Bytes {
    serde_json::to_vec(definitions).expect("all map keys are strings").into()
}

/// Deletes the checkpoints of removed workers. A failure only leaves an unused item.
async fn delete_unused_checkpoints(node: &Node, old: &Definitions, new: &Definitions) {
    let [old, new]: [BTreeSet<u64>; 2] =
        [old, new].map(|definitions| entries(definitions).map(|entry| entry.worker_id).collect());
    for worker_id in old.difference(&new) {
        if let Err(error) = record(node, &checkpoint_key(*worker_id)).delete(Condition::None).await
        {
            tracing::debug!(%error, "failed to delete a replication checkpoint");
            return;
        }
    }
}

impl Replicator {
    /// Reads the definitions and their version. Bootstraps the Raft groups if there are none.
    pub async fn load(&self, node: &Node) -> Result<(Arc<Definitions>, u64), Error> {
        self.load_within(node, TIMEOUT_MS).await
    }

    /// Reads one replication.
    pub async fn load_replication(&self, node: &Node, name: &str) -> Result<Replication, Error> {
        node.readiness.check().map_err(|reason| Error::NotReady(reason.to_string()))?;
        if !self.may_have_definitions(node).await {
            return Err(Error::NoSuchReplication);
        }
        self.load(node).await?.0.get(name).cloned().ok_or(Error::NoSuchReplication)
    }

    async fn load_within(
        &self,
        node: &Node,
        timeout_ms: u64,
    ) -> Result<(Arc<Definitions>, u64), Error> {
        let (cached, cached_version) = self.cached_definitions();
        let mut item = read(node, DEFINITIONS_KEY, timeout_ms).await?;
        // The item is never deleted, but `cluster recover` may have lost all of its replicas.
        if item.is_none() && !cached.is_empty() {
            write(node, DEFINITIONS_KEY, 0, encode(&cached)).await?;
            item = read(node, DEFINITIONS_KEY, timeout_ms).await?;
        }
        let (version, bytes) = item.unwrap_or((0, Bytes::from_static(b"{}")));
        let mut definitions: Arc<Definitions> =
            serde_json::from_slice(&bytes).map_err(Error::Corrupt)?;
        recovery::adapt(node, Arc::make_mut(&mut definitions));
        self.update_cache(cached_version, &definitions, version);
        Ok((definitions, version))
    }

    /// Caches definitions, unless a concurrent request has cached newer ones since `old_version`.
    /// The version may decrease after `cluster recover`.
    fn update_cache(&self, old_version: u64, definitions: &Arc<Definitions>, version: u64) {
        let mut cache = self.cache();
        if cache.version == old_version || cache.version < version {
            (cache.definitions, cache.version) = (Some(definitions.clone()), version);
            cache.is_outdated = false;
        }
    }

    /// Returns false if the cluster cannot have replications. A read would then needlessly
    /// bootstrap the Raft groups.
    pub(super) async fn may_have_definitions(&self, node: &Node) -> bool {
        let listening_since = *self.cache().listening_since.get_or_insert_with(Instant::now);
        loop {
            let is_known = {
                let cache = self.cache();
                cache.is_outdated || cache.version > 0
            };
            if is_known || node.cluster.has_strict_groups() {
                return true;
            }
            // A rebuilt node has no Raft groups yet, but a peer reports any definitions soon.
            if listening_since.elapsed() >= FIRST_REPORT_TIMEOUT
                || node.cluster.serving_members().values().all(|name| &**name == node.name())
            {
                return false;
            }
            sleep(TICK).await;
        }
    }

    /// Returns the current definitions, or the cached ones if their Raft group is unavailable.
    pub async fn definitions(&self, node: &Node) -> Result<Arc<Definitions>, Error> {
        node.readiness.check().map_err(|reason| Error::NotReady(reason.to_string()))?;
        if !self.may_have_definitions(node).await {
            return Ok(Arc::default());
        }
        let is_cached = self.cache().definitions.is_some();
        match self.load_within(node, if is_cached { STATUS_TIMEOUT_MS } else { TIMEOUT_MS }).await {
            Ok((definitions, _)) => Ok(definitions),
            Err(error) => self.cache().definitions.clone().ok_or(error),
        }
    }

    /// Applies `edit` to the tables with these ids.
    pub(super) async fn edit_entries(
        &self,
        node: &Node,
        ids: &[u64],
        edit: &(dyn Fn(&mut TableEntry) + Sync),
    ) -> Result<Arc<Definitions>, Error> {
        let update = self.update(node, |definitions| {
            let entries = definitions.values_mut().flat_map(|replication| &mut replication.tables);
            entries.filter(|entry| ids.contains(&entry.id)).for_each(edit);
            Ok(())
        });
        update.await
    }

    /// Applies `edit` atomically, and returns the new definitions. Writes only if they changed.
    pub async fn update<E: From<Error>>(
        &self,
        node: &Node,
        edit: impl Fn(&mut Definitions) -> Result<(), E>,
    ) -> Result<Arc<Definitions>, E> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let (old, old_version) = self.load(node).await?;
            let mut new = old.clone();
            edit(Arc::make_mut(&mut new))?;
            recovery::adapt(node, Arc::make_mut(&mut new));
            if new == old {
                return Ok(new);
            }
            let bytes = encode(&new);
            if bytes.len() > MAX_DEFINITIONS_BYTES {
                let detail = "the replications are too large to store; remove one first";
                return Err(invalid(detail).into());
            }
            if let Some(version) = write(node, DEFINITIONS_KEY, old_version, bytes).await? {
                self.update_cache(old_version, &new, version);
                delete_unused_checkpoints(node, &old, &new).await;
                return Ok(new);
            }
        }
        let detail = "the replications are being changed concurrently; retry the request";
        Err(Error::Admin(AdminError::Busy(detail)).into())
    }
}
