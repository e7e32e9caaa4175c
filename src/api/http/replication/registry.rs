//! Stores the definitions and checkpoints in a hidden strict table, which backups do not include.
//!
//! All definitions share one item, so one compare-and-set enforces the rules between replications.
//! Each worker has an item for its checkpoint.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_node::Node;
use kinfold_protocol::replication_reports::REPLICATION_FORMAT_VERSION;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, RequestKind, Response, Version, WriteOutcome,
};

use super::definition::{Definitions, entries};
use super::{Replicator, invalid};
use crate::problem::{ErrorCode, Problem};

/// The name of the hidden table, which is not a valid name for a user's table.
const TABLE_NAME: &str = "/replications";
const DEFINITIONS_KEY: &str = "definitions";
/// Timeout of a request. It covers an election, or the bootstrap of the Raft groups.
const TIMEOUT_MS: u64 = 15_000;
/// Timeout of a read that can fall back to the cache, so that the status needs no quorum.
const STATUS_TIMEOUT_MS: u64 = 1_000;
/// Maximum number of compare-and-set attempts. Many workers may finish their copy at once.
const MAX_CAS_ATTEMPTS: usize = 32;
/// Maximum size of all definitions, which every node reads after each change.
const MAX_DEFINITIONS_BYTES: usize = 4 << 20;

async fn execute(
    node: &Node,
    key: &str,
    kind: RequestKind,
    timeout_ms: u64,
) -> Result<Response, Problem> {
    let request = StrictItemRequest {
        partition: node.partition(TABLE_NAME, key.as_bytes()),
        key: ItemKey::new(TableId::from_name(TABLE_NAME, 1), key.as_bytes(), None),
        kind,
        attempt: None,
        timeout_ms,
    };
    match node.execute_strict(request).await {
        Response::Rejected(rejection) => {
            Err(Problem::from(rejection).with_prefix("failed to access the replication state: "))
        }
        response => Ok(response),
    }
}

/// Returns an item's version and value, or `None` if it does not exist.
async fn read(node: &Node, key: &str, timeout_ms: u64) -> Result<Option<(u64, Bytes)>, Problem> {
    Ok(match execute(node, key, RequestKind::Get, timeout_ms).await? {
        Response::Item(Some(item)) => Some((item.version.0, item.value)),
        _ => None,
    })
}

/// Replaces an item that has `version`, or creates it if `version` is 0. Returns the new version,
/// or `None` if the item has changed.
async fn write(node: &Node, key: &str, version: u64, value: Bytes) -> Result<Option<u64>, Problem> {
    let condition = match version {
        0 => Condition::Absent,
        _ => Condition::VersionIn(vec![Version(version)]),
    };
    let content_type = "application/octet-stream".into();
    let put = RequestKind::Put { value, content_type, expiry: ExpiryPolicy::Never, condition };
    Ok(match execute(node, key, put, TIMEOUT_MS).await? {
        Response::Written { outcome: WriteOutcome::Done { version }, .. } => Some(version.0),
        _ => None,
    })
}

fn checkpoint_key(worker_id: u64) -> String {
    format!("checkpoint/{worker_id:016x}")
}

/// Reads a worker's checkpoint; see [`read`].
pub async fn read_checkpoint(node: &Node, worker_id: u64) -> Result<Option<(u64, Bytes)>, Problem> {
    read(node, &checkpoint_key(worker_id), TIMEOUT_MS).await
}

/// Writes a worker's checkpoint; see [`write()`].
pub async fn write_checkpoint(
    node: &Node,
    worker_id: u64,
    version: u64,
    value: Bytes,
) -> Result<Option<u64>, Problem> {
    write(node, &checkpoint_key(worker_id), version, value).await
}

/// Deletes the checkpoints of removed workers. A failure only leaves an unused item.
async fn delete_unused_checkpoints(node: &Node, old: &Definitions, new: &Definitions) {
    let [old, new]: [BTreeSet<u64>; 2] =
        [old, new].map(|definitions| entries(definitions).map(|entry| entry.worker_id).collect());
    for worker_id in old.difference(&new) {
        let delete = RequestKind::Delete { condition: Condition::None };
        if let Err(problem) = execute(node, &checkpoint_key(*worker_id), delete, TIMEOUT_MS).await {
            tracing::debug!(error = problem.detail(), "failed to delete a replication checkpoint");
            return;
        }
    }
}

impl Replicator {
    /// Reads the definitions and their version. Bootstraps the Raft groups if there are none.
    pub(super) async fn load(&self, node: &Node) -> Result<(Arc<Definitions>, u64), Problem> {
        self.load_within(node, TIMEOUT_MS).await
    }

    async fn load_within(
        &self,
        node: &Node,
        timeout_ms: u64,
    ) -> Result<(Arc<Definitions>, u64), Problem> {
        let cached_version = self.cache().version;
        let item = read(node, DEFINITIONS_KEY, timeout_ms).await?;
        let (version, bytes) = item.unwrap_or((0, Bytes::from_static(b"{}")));
        let definitions: Arc<Definitions> = serde_json::from_slice(&bytes).map_err(|error| {
            let detail = format!("failed to decode the stored replications: {error}");
            Problem::new(ErrorCode::StorageFailed, detail)
        })?;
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
    pub(super) fn may_have_definitions(&self, node: &Node) -> bool {
        let is_known = {
            let cache = self.cache();
            cache.is_outdated || cache.version > 0
        };
        let has_format = node.catalog().min_format_version() >= REPLICATION_FORMAT_VERSION;
        is_known || has_format && node.has_strict_groups()
    }

    /// Returns the current definitions, or the cached ones if their Raft group is unavailable.
    pub(super) async fn definitions(&self, node: &Node) -> Result<Arc<Definitions>, Problem> {
        node.readiness().map_err(|reason| Problem::new(ErrorCode::NotReady, reason))?;
        if !self.may_have_definitions(node) {
            return Ok(Arc::default());
        }
        let is_cached = self.cache().definitions.is_some();
        match self.load_within(node, if is_cached { STATUS_TIMEOUT_MS } else { TIMEOUT_MS }).await {
            Ok((definitions, _)) => Ok(definitions),
            Err(problem) => self.cache().definitions.clone().ok_or(problem),
        }
    }

    /// Applies `edit` atomically, and returns the new definitions. Writes only if they changed.
    pub(super) async fn update(
        &self,
        node: &Node,
        edit: impl Fn(&mut Definitions) -> Result<(), Problem>,
    ) -> Result<Arc<Definitions>, Problem> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            let (old, old_version) = self.load(node).await?;
            let mut new = old.clone();
            edit(Arc::make_mut(&mut new))?;
            if new == old {
                return Ok(new);
            }
            let bytes = serde_json::to_vec(&new).expect("all map keys are strings");
            if bytes.len() > MAX_DEFINITIONS_BYTES {
                return Err(invalid("the replications are too large to store; remove one first"));
            }
            if let Some(version) = write(node, DEFINITIONS_KEY, old_version, bytes.into()).await? {
                self.update_cache(old_version, &new, version);
                delete_unused_checkpoints(node, &old, &new).await;
                return Ok(new);
            }
        }
        let detail = "the replications are being changed concurrently; retry the request";
        Err(Problem::new(ErrorCode::Overloaded, detail))
    }
}
