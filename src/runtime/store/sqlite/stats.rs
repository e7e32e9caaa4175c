//! Collects the store's statistics: queue depths, commit counters and disk usage.

use std::sync::atomic::Ordering;

use super::SqliteStore;
use super::files::{file, system};
use crate::StoreStats;

impl SqliteStore {
    /// Returns the size of the pages in use, including those that are only in a WAL. A file that cannot
    /// be read counts as empty.
    pub(super) fn measure_used_bytes(&self) -> u64 {
        let used_pages = |index| {
            let path = file::path(&self.data_dir, index);
            let connection = file::open_reader(&path, file::READER_CACHE_KIB).ok()?;
            let sql =
                "SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count";
            connection.query_row(sql, [], |row| row.get::<_, u32>(0)).ok().map(u64::from)
        };
        (0..self.shared.file_count).filter_map(used_pages).sum::<u64>() * file::PAGE_BYTES
    }

    /// Returns the current statistics, including those of the nested store for strict tables.
    pub(super) fn collect_stats(&self) -> StoreStats {
        let shared = &self.shared;
        let mut stats = StoreStats {
            write_queue_depth: self.write_queues.iter().map(|queue| queue.len() as u64).sum(),
            read_queue_depth: (self.client_readers.queued_count()
                + self.background_readers.queued_count()) as u64,
            commits: shared.commit_count.load(Ordering::Relaxed),
            committed_writes: shared.committed_changes.load(Ordering::Relaxed),
            corrupt_rows: shared.corrupt_row_count.load(Ordering::Relaxed),
            corrupt_files: (0..shared.file_count).filter(|file| shared.is_suspect(*file)).count()
                as u64,
            unindexed_rows: shared.unindexed_rows.iter().map(|rows| rows.count() as u64).sum(),
            reusable_bytes: shared
                .free_bytes
                .iter()
                .map(|free_bytes| free_bytes.load(Ordering::Relaxed))
                .sum(),
            wal_bytes: (0..shared.file_count)
                .map(|file_index| file::wal_path(&self.data_dir, file_index))
                // Count a missing WAL file as 0 bytes: the WAL files are removed when the store is
                // closed.
                .map(|wal| std::fs::metadata(wal).map_or(0, |wal| wal.len()))
                .sum(),
            file_bytes: (0..shared.file_count)
                .map(|file_index| file::path(&self.data_dir, file_index))
                .map(|file| std::fs::metadata(file).map_or(0, |file| file.len()))
                .sum(),
            ..StoreStats::default()
        };
        shared.commit_latencies.export(&mut stats);
        if let Ok(disk_stats) = system::disk_space(&self.data_dir) {
            stats.disk_free_bytes = disk_stats.free_bytes;
            stats.disk_size_bytes = disk_stats.size_bytes;
        }
        for (bucket, count) in
            stats.batch_size_histogram.iter_mut().zip(&shared.batch_size_histogram)
        {
            *bucket = count.load(Ordering::Relaxed);
        }
        if let Some(strict_store) = self.strict_store.get() {
            add_stats(&mut stats, &strict_store.collect_stats());
        }
        stats
    }
}

/// Adds the statistics of another store on the same disk. Disk size and free space are not summed.
fn add_stats(stats: &mut StoreStats, other: &StoreStats) {
    let StoreStats {
        write_queue_depth,
        read_queue_depth,
        commits,
        committed_writes,
        batch_size_histogram,
        commit_latency_histogram,
        total_commit_us,
        file_bytes,
        reusable_bytes,
        disk_free_bytes: _,
        disk_size_bytes: _,
        corrupt_rows,
        corrupt_files,
        unindexed_rows,
        wal_bytes,
    } = stats;
    *write_queue_depth += other.write_queue_depth;
    *read_queue_depth += other.read_queue_depth;
    *commits += other.commits;
    *committed_writes += other.committed_writes;
    *total_commit_us += other.total_commit_us;
    *file_bytes += other.file_bytes;
    *reusable_bytes += other.reusable_bytes;
    *corrupt_rows += other.corrupt_rows;
    *corrupt_files += other.corrupt_files;
    *unindexed_rows += other.unindexed_rows;
    *wal_bytes += other.wal_bytes;
    let batch_size_buckets = batch_size_histogram.iter_mut().zip(&other.batch_size_histogram);
    let latency_buckets = commit_latency_histogram.iter_mut().zip(&other.commit_latency_histogram);
    batch_size_buckets
        .chain(latency_buckets)
        .for_each(|(count, other_count)| *count += other_count);
}
