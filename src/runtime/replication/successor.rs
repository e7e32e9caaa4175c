//! Stores a source table's [`SuccessorRecord`], around a promotion's change of `read_only`.

use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::catalog::settings::READ_ONLY_SETTING;
use kinfold_node::Node;
use kinfold_strict::standby::promotion::ReadOnly;
use kinfold_strict::standby::successor::{AcquireError, SuccessorRecord, combined_version};

use super::description::{OTHER_VERSION, mismatch};
use super::{Error, registry};

/// The cluster id that is recorded for a standby of release 0.4, which sends none.
pub const UNKNOWN_CLUSTER: &str = "unknown";

/// A promotion's request to change a source table.
#[derive(Clone, Debug)]
pub struct Change {
    /// The id of the standby's cluster.
    pub cluster: String,
    pub setting: ReadOnly,
}

/// A table's record as it was read.
pub(crate) struct Successor {
    table: String,
    generation: u64,
    version: u64,
    pub record: SuccessorRecord,
}

/// The rest of a [`Change`], which follows the change of the catalog.
#[must_use]
pub struct Prepared(Option<Successor>);

fn setting_version(catalog: &Catalog, table: &str) -> u64 {
    catalog.setting_version(table, READ_ONLY_SETTING).unwrap_or(0)
}

fn outdated() -> Error {
    mismatch(OTHER_VERSION, "read_only was changed concurrently; retry the request")
}

impl Successor {
    /// Reads the record. Returns `None` unless the table is strict.
    pub async fn load(node: &Node, table: &str) -> Result<Option<Self>, Error> {
        let catalog = node.catalog();
        if !catalog.table(table).is_some_and(|table| table.is_strict()) {
            return Ok(None);
        }
        let (table, generation) = (table.to_owned(), catalog.generation(table));
        let Some((version, bytes)) = registry::read_successor(node, &table).await? else {
            return Ok(Some(Successor {
                table,
                generation,
                version: 0,
                record: Default::default(),
            }));
        };
        let stored: (u64, SuccessorRecord) =
            serde_json::from_slice(&bytes).map_err(Error::Corrupt)?;
        let record = if stored.0 < generation { SuccessorRecord::default() } else { stored.1 };
        Ok(Some(Successor { table, generation, version, record }))
    }

    /// Returns the version on which a [`Change`] is conditional.
    pub fn combined_version(&self, catalog: &Catalog) -> u64 {
        combined_version(self.version, setting_version(catalog, &self.table))
    }

    async fn replace(self, node: &Node, record: SuccessorRecord) -> Result<Self, Error> {
        let bytes = serde_json::to_vec(&(self.generation, &record)).expect("a record is JSON");
        let version = registry::write_successor(node, &self.table, self.version, bytes.into());
        Ok(Successor { version: version.await?.ok_or_else(outdated)?, record, ..self })
    }
}

/// Makes the requester the table's successor. Rejects a delayed request, and one from a second
/// standby. The caller must hold the lock for table changes, change `read_only` next, and then call
/// [`Prepared::finish`].
pub async fn prepare(node: &Node, table: &str, change: &Change) -> Result<Prepared, Error> {
    let Some(current) = Successor::load(node, table).await? else {
        return if change.setting.version.is_some() { Err(outdated()) } else { Ok(Prepared(None)) };
    };
    let catalog = node.catalog();
    let version = setting_version(&catalog, table);
    let record = current.record.acquire(&change.cluster, version).map_err(|error| match error {
        AcquireError::HeldBy(cluster) => Error::Conflict(format!(
            "the standby in cluster {cluster} has taken over {table}, or is doing so; replicate from that cluster"
        )),
        AcquireError::StaleCatalog => outdated(),
    })?;
    if change.setting.version.is_some_and(|version| version != current.combined_version(&catalog)) {
        return Err(outdated());
    }
    let acquired = current.replace(node, record).await?;
    // An abort may have passed through another node during the write.
    if setting_version(&node.catalog(), table) != version {
        return Err(outdated());
    }
    Ok(Prepared((!change.setting.is_successor).then_some(acquired)))
}

impl Prepared {
    /// Removes the successor if the change was part of an abort.
    pub async fn finish(self, node: &Node) -> Result<(), Error> {
        let Some(held) = self.0 else { return Ok(()) };
        let setting_version = setting_version(&node.catalog(), &held.table);
        held.replace(node, SuccessorRecord { cluster: None, setting_version }).await.map(drop)
    }
}

/// Removes any successor of a table that has become the primary again.
pub async fn clear(node: &Node, table: &str) -> Result<(), Error> {
    let current = Successor::load(node, table).await?;
    Prepared(current.filter(|current| current.record.cluster.is_some())).finish(node).await
}
