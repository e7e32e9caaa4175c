//! Compares the bucket hashes that a run saves with the items that the file will contain.
//!
//! The hashes are fetched before the scan, which may therefore read an item that they do not cover.
//! Once that item is deleted and its tombstone purged, the bucket has the saved hash again, and
//! every later run would skip it. Fetching the hashes again after the scan would not help, because
//! the purge can come first.
//!
//! A bucket's hash is the sum of its rows' leaf hashes, so it can be computed from the file. If the
//! two differ, the bucket is marked as divergent, and the next run reads it again.
//!
//! All tables with the same `n` share their buckets. If the run excludes one of them, the hashes
//! cannot match. A hash is then also accepted if two successive runs have fetched it, and the second
//! found nothing to change: each item existed during both scans, and so between them.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::merkle::{bucket_of, key_hash, leaf_hash};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::format::backup_stream::PartitionHashes;
use rusqlite::OptionalExtension;

use crate::BackupError;
use crate::checksums::{ChecksumsByPartition, load_checksums, save_checksums};
use crate::cluster_client::{ClusterInfo, TableInfo};
use crate::cpu_yield::CpuYielder;
use crate::file::BackupFile;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::scanner::TableScanPlan;

/// Returns the metadata key for the number of the latest run that checked the table's buckets.
fn checked_run_metadata_key(table: &str) -> String {
    format!("checked run of {table}")
}

/// Returns whether run `run_number` checked the table's buckets. Releases up to 0.5 did not, so
/// their files may have deleted items that neither the hashes nor a change feed would reveal.
pub fn was_checked(
    file: &BackupFile<'_>,
    table: &str,
    run_number: i64,
) -> Result<bool, BackupError> {
    Ok(file.metadata(&checked_run_metadata_key(table))? == Some(run_number.to_string()))
}

/// The check of a run whose scan is complete.
pub struct BucketCheck<'a> {
    pub cluster: &'a ClusterInfo,
    /// All tables of the cluster, including those that the run excludes.
    pub cluster_tables: &'a [TableInfo],
    pub tables: &'a [TableScanPlan],
    /// The file as of the previous run, or `None` on the first run.
    pub backup_file: Option<&'a BackupFile<'a>>,
    pub staging_file: &'a BackupFile<'a>,
}

/// The items that the file will have in one bucket.
#[derive(Default)]
struct BucketContents {
    /// The low 64 bits of the sum of their leaf hashes.
    hash: u64,
    /// Whether this run adds, replaces or deletes an item.
    is_changed: bool,
}

impl BucketContents {
    fn add(&mut self, key: &ItemKey, state_hash: StateHash) {
        self.hash = self.hash.wrapping_add(leaf_hash(key_hash(key), state_hash) as u64);
    }
}

impl BucketCheck<'_> {
    /// Marks the staged bucket hashes that may not describe the file as divergent.
    pub fn run(&self, previous_checksums: &ChecksumsByPartition) -> Result<(), BackupError> {
        let mut checksums = load_checksums(self.staging_file)?;
        self.staging_file.execute("BEGIN")?;
        if !is_planted(PlantedBug::BackupHashesUnverified) {
            let replication_factors = BTreeSet::from_iter(checksums.keys().map(|(n, _)| *n));
            for n in replication_factors {
                self.check_replication_factor(n, &mut checksums, previous_checksums)?;
            }
        }
        save_checksums(self.staging_file, &checksums)?;
        let run_number = self.staging_file.metadata("backup")?.unwrap_or_default();
        for table in self.tables {
            let key = checked_run_metadata_key(&table.info.name);
            self.staging_file.set_metadata(&key, &run_number)?;
        }
        self.staging_file.execute("COMMIT")
    }

    /// Checks the buckets that the tables with `n` replicas share.
    fn check_replication_factor(
        &self,
        n: u32,
        checksums: &mut ChecksumsByPartition,
        previous_checksums: &ChecksumsByPartition,
    ) -> Result<(), BackupError> {
        let shares_buckets =
            |table: &TableInfo| table.definition.n == n && !table.definition.is_strict();
        let tables: Vec<(&TableScanPlan, TableId)> = self
            .tables
            .iter()
            .filter(|table| shares_buckets(&table.info) && table.saves_checksums(self.cluster))
            .filter_map(|table| Some((table, table.id?)))
            .collect();
        let excludes_tables =
            self.cluster_tables.iter().filter(|table| shares_buckets(table)).count() > tables.len();
        let has_full_scan = tables.iter().any(|(table, _)| table.full_scan);

        for (partition_id, hashes) in checksums.range_mut((n, 0)..=(n, u32::MAX)) {
            // The buckets that no table has read keep their items, and the hash that described them.
            let previous = previous_checksums.get(partition_id);
            let scanned_buckets = match previous {
                Some(previous) if !has_full_scan => hashes.changed_since(previous),
                _ => (0..hashes.width).collect(),
            };
            if scanned_buckets.is_empty() {
                continue;
            }
            let mut buckets: BTreeMap<u32, BucketContents> =
                scanned_buckets.into_iter().map(|bucket| (bucket, Default::default())).collect();
            for (table, id) in &tables {
                self.add_items((&table.info.name, *id), hashes, &mut buckets)?;
            }

            let previous =
                previous.filter(|previous| excludes_tables && previous.width == hashes.width);
            buckets.retain(|bucket, contents| {
                let hash = hashes.bucket_hash(*bucket);
                let is_stable = !contents.is_changed
                    && previous.is_some_and(|previous| previous.bucket_hash(*bucket) == hash);
                contents.hash != hash && !is_stable
            });
            hashes.mark_divergent(buckets.into_keys());
        }
        Ok(())
    }

    /// Adds to `buckets` the items that one table will have in them once the run has committed.
    fn add_items(
        &self,
        (table, table_id): (&str, TableId),
        hashes: &PartitionHashes,
        buckets: &mut BTreeMap<u32, BucketContents>,
    ) -> Result<(), BackupError> {
        let mut yielder = CpuYielder::start();
        // The staging file lists only the keys that the backup file lacks.
        for file in self.backup_file.into_iter().chain([self.staging_file]) {
            for_each_key(file, table, hashes.partition, |key, row_id| {
                yielder.yield_if_due();
                let (_, partition_key, sort_key) = key.parts();
                let key = ItemKey::new(table_id, &partition_key, sort_key.as_deref());
                let Some(contents) = buckets.get_mut(&bucket_of(&key, hashes.width)) else {
                    return Ok(());
                };
                if let Some(staged_hash) = stored_state_hash(self.staging_file, row_id)? {
                    contents.is_changed = true;
                    contents.add(&key, staged_hash);
                } else if is_deletion_staged(self.staging_file, row_id)? {
                    contents.is_changed = true;
                } else if let Some(state_hash) = stored_state_hash(file, row_id)? {
                    contents.add(&key, state_hash);
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Calls `visit` with the key and row id of each item that a file lists for one partition of a
/// table. Skips undecodable keys, as a scan does.
fn for_each_key(
    file: &BackupFile<'_>,
    table: &str,
    partition: u32,
    mut visit: impl FnMut(ItemKey, i64) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let sql = "SELECT item_key, id FROM places WHERE table_name = ?1 AND place = ?2";
    let mut statement = file.with_path_context(file.connection.prepare_cached(sql))?;
    let rows = statement.query_map((table, partition), |row| {
        Ok((ItemKey::decode(row.get_ref(0)?.as_blob()?), row.get(1)?))
    });
    for row in file.with_path_context(rows)? {
        if let (Some(key), row_id) = file.with_path_context(row)? {
            visit(key, row_id)?;
        }
    }
    Ok(())
}

/// Returns the state hash of an item, or `None` if the file has no such row.
fn stored_state_hash(file: &BackupFile<'_>, row_id: i64) -> Result<Option<StateHash>, BackupError> {
    let statement = file.connection.prepare_cached("SELECT state FROM stored WHERE id = ?1");
    let state_hash = file.with_path_context(statement)?.query_row([row_id], |row| {
        Ok(StateHash(row.get_ref(0)?.as_blob()?.try_into().unwrap_or_default()))
    });
    file.with_path_context(state_hash.optional())
}

fn is_deletion_staged(staging_file: &BackupFile<'_>, row_id: i64) -> Result<bool, BackupError> {
    let statement = staging_file.connection.prepare_cached("SELECT 1 FROM gone WHERE id = ?1");
    staging_file.with_path_context(statement.and_then(|mut statement| statement.exists([row_id])))
}
