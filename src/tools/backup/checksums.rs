//! Records the cluster's partition checksums at the start of a backup run. The next run compares
//! them to find changes, once [`bucket_check`](crate::bucket_check) has compared them with the file.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use kinfold_protocol::format::backup_stream::PartitionHashes;
use serde_json::json;

use crate::cluster_client::{ClusterClient, ClusterInfo, SegmentRequest};
use crate::file::BackupFile;
use crate::run::SCAN_SEGMENTS;
use crate::scanner::TableScanPlan;
use crate::{BackupError, host};

/// Partition checksums, keyed by replication factor and partition.
pub type ChecksumsByPartition = BTreeMap<(u32, u32), PartitionHashes>;

/// Fetches the checksums of all partitions into the staging file. Must be called before the table
/// scan, so that the next backup run detects changes made during the scan. A resumed run keeps its
/// original checksums.
pub fn fetch_checksums(
    tables: &[TableScanPlan],
    cluster: &ClusterInfo,
    cluster_clients: &[ClusterClient],
    staging_file: &BackupFile<'_>,
) -> Result<(), BackupError> {
    let tables = tables.iter().filter(|table| table.saves_checksums(cluster));
    let table_by_replica_count: BTreeMap<u32, &TableScanPlan> =
        tables.clone().map(|table| (table.info.definition.n, table)).collect();
    let segment_count = cluster.partitions.min(SCAN_SEGMENTS);
    let all_checksums = Mutex::new(ChecksumsByPartition::new());
    for (&replica_count, table) in &table_by_replica_count {
        let next_segment = AtomicU32::new(0);
        // Ask each client in turn until all of a segment's checksums are fetched: only a
        // partition's primaries have its checksums, and each client prefers a different node.
        let fetch_segments = |first_client_index: usize| -> Result<(), BackupError> {
            loop {
                let segment = next_segment.fetch_add(1, Ordering::Relaxed);
                if segment >= segment_count {
                    return Ok(());
                }
                let first_partition_of =
                    |segment: u32| segment * cluster.partitions / segment_count;
                let request = SegmentRequest {
                    table: &table.info.name,
                    segment: (segment + 1, segment_count),
                    read_quorum: table.read_quorum,
                    hashes_only: false,
                    skips_unreadable: false,
                    buckets: None,
                };
                let mut segment_checksums = BTreeMap::new();
                for attempt in 0..cluster_clients.len() {
                    let cluster_client =
                        &cluster_clients[(first_client_index + attempt) % cluster_clients.len()];
                    for checksums in cluster_client.partition_checksums(&request)? {
                        segment_checksums
                            .entry((replica_count, checksums.partition))
                            .or_insert(checksums);
                    }
                    if segment_checksums.len() as u32
                        == first_partition_of(segment + 1) - first_partition_of(segment)
                    {
                        break;
                    }
                }
                all_checksums
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .extend(segment_checksums);
            }
        };
        let ((), results) = host::with_workers(cluster_clients, fetch_segments, || ());
        results.into_iter().collect::<Result<(), _>>()?;
    }
    let all_checksums = all_checksums.into_inner().unwrap_or_else(PoisonError::into_inner);
    staging_file.execute("BEGIN")?;
    save_checksums(staging_file, &all_checksums)?;
    let table_ids = tables.filter_map(|table| Some((&table.info.name, table.id?.0)));
    let table_ids: BTreeMap<_, _> = table_ids.collect();
    staging_file.set_metadata("sums_of", &json!(table_ids).to_string())?;
    staging_file.execute("COMMIT")
}

/// Stores partition checksums in the staging file, replacing those of the same partitions.
pub fn save_checksums(
    staging_file: &BackupFile<'_>,
    all_checksums: &ChecksumsByPartition,
) -> Result<(), BackupError> {
    for ((replica_count, partition), checksums) in all_checksums {
        let result = staging_file.connection.execute(
            "INSERT OR REPLACE INTO sums (copies, partition, sums) VALUES (?1, ?2, ?3)",
            (replica_count, partition, checksums.to_bytes()),
        );
        staging_file.with_path_context(result)?;
    }
    Ok(())
}

/// Loads the partition checksums stored in a backup or staging file.
pub fn load_checksums(file: &BackupFile<'_>) -> Result<ChecksumsByPartition, BackupError> {
    let query = || -> rusqlite::Result<ChecksumsByPartition> {
        let mut checksums = file.connection.prepare("SELECT copies, partition, sums FROM sums")?;
        let mut rows = checksums.query([])?;
        let mut all_checksums = ChecksumsByPartition::new();
        while let Some(row) = rows.next()? {
            if let Some(checksums) = PartitionHashes::from_bytes(row.get_ref(2)?.as_blob()?) {
                all_checksums.insert((row.get(0)?, row.get(1)?), checksums);
            }
        }
        Ok(all_checksums)
    };
    file.with_path_context(query())
}
