//! Imports the items of an abandoned single-node cluster into the cluster that the node has joined.
//!
//! The old store is kept in a subdirectory. The node writes each value as a client would, to the
//! item's replicas with the table's quorum. Tables that the new cluster has never had are created
//! first.
//!
//! Guarantees: no value is dropped silently. A value that conflicts with an existing one becomes
//! its sibling. Values without a compatible table stay in the old store, and a warning is logged.
//! An interrupted import restarts at the next startup.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::admission::LEFT;
use crate::clock::Dice;
use crate::node::Node;
use crate::protocol::catalog::{Catalog, Table};
use crate::protocol::context::Context;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::machine::{MEMBERSHIP_RECORD, Machine};
use crate::protocol::message::{Ask, ItemRequest, Refusal, Response};
use crate::protocol::once::Once;
use crate::store::Store;
use crate::store::sqlite::{Options, SqliteStore};

/// Prefix added to the directory name of an abandoned store once its import has finished.
const DONE: &str = "done-";
/// Timeout for writing one imported value, in milliseconds.
const TIMEOUT_MS: u64 = 10_000;
/// Delay before retrying when the node is not ready or a quorum is unavailable.
const AGAIN: Duration = Duration::from_secs(1);

/// Imports every abandoned store found in `data_dir`.
pub async fn all(node: Arc<Node>, data_dir: PathBuf) {
    let entries = std::fs::read_dir(&data_dir).into_iter().flatten().flatten();
    let is_left = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with(LEFT))
    };
    let left: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_left).collect();
    for path in left {
        if let Err(error) = one(&node, &path).await {
            tracing::error!(
                path = %path.display(), %error,
                "what this node took in a cluster of its own was not brought along; it is tried \
                 again at the next start"
            );
        }
    }
}

/// A table of the abandoned cluster, and the compatible table of the current cluster if there is
/// one.
struct Moved {
    was: Arc<Table>,
    is: Option<Arc<Table>>,
}

fn tables(then: &Catalog, now: &crate::node::Tables) -> Vec<Moved> {
    let counterpart = |was: &Arc<Table>| {
        let is = now.get(&was.name).cloned();
        is.filter(|is| {
            let kind = |table: &Table| {
                let definition = &table.definition;
                let reconciler = definition.reconciler.clone();
                (definition.sort_keys, reconciler, definition.consistency)
            };
            kind(was) == kind(is)
        })
    };
    let then = then.resolve().into_values();
    then.map(|was| Moved { is: counterpart(&was), was }).collect()
}

async fn one(node: &Arc<Node>, path: &Path) -> anyhow::Result<()> {
    while node.readiness().is_err() {
        tokio::time::sleep(AGAIN).await;
    }
    let options = Options::new(path, Dice::from_system().next_u64());
    let store = tokio::task::spawn_blocking(move || SqliteStore::open(options)).await??;
    let record = store.meta(MEMBERSHIP_RECORD)?.context("it has no records")?;
    let memory = Machine::read_record(&record)?;
    let partitions = memory.layouts.last().map_or(0, |layout| layout.partitions());
    node.bring_along(&memory.catalog);
    let tables = tables(&memory.catalog, &node.tables());
    let (mut brought, mut stay) = (0_u64, 0_u64);
    for partition in (0..partitions).map(Partition) {
        let from = store.clone();
        let rows = tokio::task::spawn_blocking(move || from.scan(partition)).await??;
        for (key, row) in rows {
            let values = row.set.siblings().filter(|(_, version)| !version.is_tombstone());
            let moved = tables.iter().find(|moved| moved.was.id == key.table());
            for (_, version) in values {
                let Some(value) = version.value.clone() else {
                    continue;
                };
                let ask = Ask::Put {
                    client: Context::new(),
                    value,
                    content_type: version.content_type.clone(),
                    representation: false,
                };
                let table = moved.and_then(|moved| moved.is.as_deref());
                match table {
                    Some(table) if write(node, table, &key, &ask).await => brought += 1,
                    _ => stay += 1,
                }
            }
        }
    }
    tokio::task::spawn_blocking(move || store.close()).await?;
    let name = path.file_name().and_then(|name| name.to_str());
    let done = path.with_file_name(format!("{DONE}{}", name.unwrap_or_default()));
    std::fs::rename(path, &done)?;
    if stay > 0 {
        tracing::warn!(
            values = stay, path = %done.display(),
            "values stay where they are: this cluster has deleted their tables or made them \
             differently, or refuses the values"
        );
    }
    tracing::info!(
        values = brought, path = %done.display(),
        "what this node took in a cluster of its own is here; the folder may be deleted"
    );
    Ok(())
}

/// Writes one value, retrying transient failures. Returns false if the write is rejected
/// permanently.
async fn write(node: &Arc<Node>, table: &Table, key: &ItemKey, ask: &Ask) -> bool {
    let (_, partition_key, sort_key) = key.parts();
    let definition = &table.definition;
    // Use the value as the idempotency key, so that retries of a write that may have been stored
    // are deduplicated.
    let name: &[u8] = match ask {
        Ask::Put { value, .. } => value,
        _ => b"",
    };
    let once = Some(Once::new(key, name, &[name]));
    loop {
        let response = node
            .item(ItemRequest {
                table: table.id,
                partition: node.partition(&table.name, &partition_key),
                key: ItemKey::new(table.id, &partition_key, sort_key.as_deref()),
                ask: ask.clone(),
                r: definition.r.resolve(definition.n).unwrap_or(1),
                w: definition.w.resolve(definition.n).unwrap_or(1),
                strict: definition.strict,
                timeout_ms: TIMEOUT_MS,
                once,
                ends_us: None,
            })
            .await;
        match response {
            Response::Refused(
                Refusal::QuorumUnmet { .. } | Refusal::Overloaded | Refusal::NotReady(_),
            ) => tokio::time::sleep(AGAIN).await,
            Response::Refused(refusal) => {
                tracing::warn!(table = %table.name, ?key, %refusal, "a value stays where it is");
                return false;
            }
            _ => return true,
        }
    }
}
