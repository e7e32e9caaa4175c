//! The services that a replication worker uses: the source, its checkpoint and status reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::definition::{Replication, TableEntry, entries};
use super::description::{FORMAT_VERSION, TableDescription};
use super::source::{Source, SourceConfig, SourceError, SourceTable};
use super::status::{MAX_CLOCK_SKEW_US, Progress};
use super::{Error, Replicator, WorkerError, registry};

/// Lag up to which a worker throttles its requests. Beyond it, catching up has priority.
const MAX_THROTTLED_LAG_US: u64 = 2_000_000;

/// A table that a worker replicates. It has the same name in both clusters.
#[derive(Clone, PartialEq)]
pub struct ReplicatedTable {
    pub local: Arc<Table>,
    /// See [`TableEntry::id`].
    pub id: u64,
    pub source_partitions: u32,
    /// See [`TableEntry::source_added_us`].
    pub source_added_us: u64,
    /// Identifies the table at the source, whichever module it has there.
    pub remote: SourceTable,
}

/// Everything that a worker depends on. The worker restarts when this changes.
#[derive(Clone, PartialEq)]
pub struct WorkerSpec {
    /// See [`TableEntry::worker_id`].
    pub id: u64,
    pub is_paused: bool,
    pub tables: Vec<ReplicatedTable>,
    pub name: String,
    source: Result<SourceConfig, &'static str>,
}

impl WorkerSpec {
    /// Describes the worker for `entries`. Returns `None` if there are none, or if this node lacks
    /// one of the tables.
    pub fn new(
        replicator: &Replicator,
        node: &Node,
        name: &str,
        replication: &Replication,
        entries: &[&TableEntry],
    ) -> Option<Self> {
        let Replication { source_cluster, .. } = replication;
        let tables = entries.iter().map(|entry| {
            Some(ReplicatedTable {
                local: entry.local_table(node)?,
                id: entry.id,
                source_partitions: replication.source_partitions,
                source_added_us: entry.source_added_us,
                remote: SourceTable {
                    name: entry.name.clone(),
                    identity: Some(format!(
                        "{FORMAT_VERSION} {source_cluster} {}",
                        entry.source_generation
                    )),
                },
            })
        });
        let id = entries.first()?.worker_id;
        // The id is random, which spreads the workers over the source's URLs.
        let source = replicator.source_config(replication, id as usize);
        Some(WorkerSpec {
            id,
            is_paused: replication.paused || entries.iter().all(|entry| entry.failure.is_some()),
            tables: tables.collect::<Option<_>>()?,
            name: name.to_owned(),
            source,
        })
    }
}

impl Replicator {
    /// Returns how to reach a replication's source, or why this node cannot.
    pub(super) fn source_config(
        &self,
        replication: &Replication,
        first_url: usize,
    ) -> Result<SourceConfig, &'static str> {
        let key = replication.key.as_ref().map(|key| {
            self.secrets.as_ref().and_then(|secrets| key.decrypt(&secrets.get())).ok_or(
                "this node's cluster secret cannot decrypt the source key; add the replication \
                 again with the key",
            )
        });
        Ok(SourceConfig {
            urls: replication.from.clone(),
            key: key.transpose()?,
            ca: replication.ca.clone(),
            first_url,
        })
    }
}

/// A stored checkpoint, encoded with postcard.
#[derive(Serialize, Deserialize)]
pub enum StoredCheckpoint {
    V1 {
        /// [`Progress::applied_until_us`] by table, which bounds the lag after all nodes restart.
        applied_until_us: BTreeMap<u64, u64>,
        state: Option<Bytes>,
    },
}

/// The context of the worker for one eventual table, or for all strict tables of a replication.
#[derive(Clone)]
pub struct Worker {
    pub node: Arc<Node>,
    /// The replication's name.
    pub name: String,
    /// The source, or the reason that this node cannot use it. A forced promotion works even then.
    source: Result<Arc<dyn Source>, String>,
    /// The replicated tables. Never empty.
    pub tables: Vec<ReplicatedTable>,
    pub replicator: Arc<Replicator>,
    id: u64,
    /// The version and state of the checkpoint as this worker last loaded or saved it.
    checkpoint: Arc<tokio::sync::Mutex<(u64, Option<Bytes>)>>,
}

impl Worker {
    /// Creates a worker's context. Does no I/O.
    pub fn new(replicator: &Arc<Replicator>, node: &Arc<Node>, spec: WorkerSpec) -> Self {
        let source = spec.source.map_err(str::to_owned).and_then(&replicator.connector);
        Worker {
            node: node.clone(),
            name: spec.name,
            source,
            tables: spec.tables,
            replicator: replicator.clone(),
            id: spec.id,
            checkpoint: Arc::default(),
        }
    }

    /// Returns the destination's cluster time.
    pub fn now_us(&self) -> u64 {
        self.node.cluster.cluster_time_us()
    }

    /// Returns the destination's cluster id.
    pub fn cluster_id(&self) -> Result<String, Error> {
        Ok(self.node.replication.cluster_id()?.to_string())
    }

    /// Returns a table's entry in the cached definitions.
    pub fn entry(&self, table: &ReplicatedTable) -> Option<TableEntry> {
        entries(&self.replicator.cached_definitions().0).find(|entry| entry.id == table.id).cloned()
    }

    /// Returns the time over which to spread requests: `period`, or zero if the table is behind.
    pub fn throttle_period(&self, table: &ReplicatedTable, period: Duration) -> Duration {
        let lag_us = self.now_us().abs_diff(self.progress(table).applied_until_us);
        if lag_us < MAX_THROTTLED_LAG_US { period } else { Duration::ZERO }
    }

    /// Returns a copy whose checkpoint reads do not affect this worker's saves.
    pub fn detached(&self) -> Worker {
        Worker { checkpoint: Arc::default(), ..self.clone() }
    }

    /// Fails with `Fenced` if another worker has saved a checkpoint since this one loaded or saved.
    pub async fn check_not_fenced(&self) -> Result<(), WorkerError> {
        let checkpoint = self.checkpoint.lock().await;
        match registry::read_checkpoint(&self.node, self.id).await? {
            Some((version, _)) if version == checkpoint.0 => Ok(()),
            _ => Err(WorkerError::Fenced),
        }
    }

    /// Reads the checkpoint. Returns `None` if none was saved.
    pub async fn load_checkpoint(&self) -> Result<Option<Bytes>, WorkerError> {
        let mut checkpoint = self.checkpoint.lock().await;
        let Some((version, bytes)) = registry::read_checkpoint(&self.node, self.id).await? else {
            *checkpoint = (0, None);
            return Ok(None);
        };
        let StoredCheckpoint::V1 { applied_until_us, state } = postcard::from_bytes(&bytes)
            .map_err(|error| {
                WorkerError::Retry(format!("failed to decode the checkpoint: {error}"))
            })?;
        let now_us = self.now_us();
        for (id, stored_us) in applied_until_us {
            let mut cache = self.replicator.cache();
            let progress = cache.progress.entry(id).or_default();
            if progress.applied_until_us == 0 && stored_us <= now_us + MAX_CLOCK_SKEW_US {
                progress.applied_until_us = stored_us;
            }
            progress.advanced_at.get_or_insert_with(Instant::now);
        }
        *checkpoint = (version, state.clone());
        Ok(state)
    }

    /// Returns whether this worker last loaded or saved this state.
    pub async fn has_checkpoint(&self, state: &Bytes) -> bool {
        self.checkpoint.lock().await.1.as_ref() == Some(state)
    }

    /// Saves the checkpoint. Fails with `Fenced` if another worker has saved one since this worker's
    /// last load or save.
    pub async fn save_checkpoint(&self, state: Bytes) -> Result<(), WorkerError> {
        let (mut checkpoint, state) = (self.checkpoint.lock().await, Some(state));
        *checkpoint = (self.write_checkpoint(checkpoint.0, state.clone()).await?, state);
        Ok(())
    }

    async fn write_checkpoint(
        &self,
        version: u64,
        state: Option<Bytes>,
    ) -> Result<u64, WorkerError> {
        let tables = self.tables.iter();
        let applied_until_us =
            tables.map(|table| (table.id, self.progress(table).applied_until_us)).collect();
        let bytes = postcard::to_vec(&StoredCheckpoint::V1 { applied_until_us, state });
        let bytes = bytes.expect("a checkpoint encodes into memory").into();
        registry::write_checkpoint(&self.node, self.id, version, bytes)
            .await?
            .ok_or(WorkerError::Fenced)
    }

    /// Returns the reported progress of a table.
    pub fn progress(&self, table: &ReplicatedTable) -> Progress {
        self.replicator.cache().progress.get(&table.id).cloned().unwrap_or_default()
    }

    /// Changes the reported progress of a table, in memory.
    pub fn report(&self, table: &str, edit: impl FnOnce(&mut Progress)) {
        let now_us = self.now_us();
        if let Some(table) = self.tables.iter().find(|other| *other.local.name == *table) {
            let mut cache = self.replicator.cache();
            let progress = cache.progress.entry(table.id).or_default();
            edit(progress);
            progress.advanced_at.get_or_insert_with(Instant::now);
            progress.updated_us = now_us.max(progress.updated_us + 1);
        }
    }

    /// Reports that the table's initial copy is in progress.
    pub fn report_copying(&self, table: &str) {
        self.report(table, |progress| progress.is_copying = Some(true));
    }

    /// Reports that all source changes before `applied_until_us`, a [`Self::now_us`], are applied.
    pub fn report_following(&self, table: &str, applied_until_us: u64) {
        let now_us = self.now_us();
        self.report(table, |progress| {
            progress.is_copying = Some(false);
            progress.advance(applied_until_us, now_us);
        });
    }

    /// Returns the source's description of a table.
    pub async fn describe(&self, table: &ReplicatedTable) -> Result<TableDescription, WorkerError> {
        Ok(self.source()?.describe(&table.remote).await?)
    }

    /// Removes the worker's tables from the replication, and deletes the checkpoint. Idempotent.
    pub async fn remove_tables(&self) -> Result<(), WorkerError> {
        let is_removed = |entry: &TableEntry| {
            self.tables.iter().any(|table| table.id == entry.id)
                || entry.worker_id == self.id && entry.is_dropped(&self.node)
        };
        let update = self.replicator.update(&self.node, |definitions| {
            if let Some(replication) = definitions.get_mut(&self.name) {
                replication.tables.retain(|entry| !is_removed(entry));
            }
            Ok::<(), Error>(())
        });
        update.await?;
        Ok(())
    }

    /// Returns the source, unless this node cannot use its URLs or credentials.
    pub fn source(&self) -> Result<&dyn Source, SourceError> {
        self.source.as_deref().map_err(|reason| SourceError::Unreachable(reason.clone()))
    }
}
