//! Collects the store's statistics: queue depths, commit counters and disk usage.

use std::sync::atomic::Ordering;

use super::SqliteStore;
use super::files::file;
use crate::Figures;

impl SqliteStore {
    /// Returns the current statistics, including those of the nested store for strict tables.
    pub(super) fn measured(&self) -> Figures {
        let shared = &self.shared;
        let mut figures = Figures {
            write_queue_depth: self.changes.iter().map(|queue| queue.len() as u64).sum(),
            read_queue_depth: (self.queries.len() + self.surveys.len()) as u64,
            commits: shared.commits.load(Ordering::Relaxed),
            changes: shared.changes.load(Ordering::Relaxed),
            damaged_rows: shared.damaged.load(Ordering::Relaxed),
            unfiled_rows: shared.unfiled.iter().map(|of| of.count() as u64).sum(),
            room_bytes: shared.room_bytes.iter().map(|room| room.load(Ordering::Relaxed)).sum(),
            log_bytes: (0..shared.files)
                .map(|number| file::log_path(&self.data_dir, number))
                // The WAL files do not exist once the store is closed.
                .map(|log| std::fs::metadata(log).map_or(0, |log| log.len()))
                .sum(),
            file_bytes: (0..shared.files)
                .map(|number| file::path(&self.data_dir, number))
                .map(|file| std::fs::metadata(file).map_or(0, |file| file.len()))
                .sum(),
            ..Figures::default()
        };
        shared.commit_times.tell(&mut figures);
        if let Ok(disk) = rustix::fs::statvfs(&self.data_dir) {
            figures.disk_free_bytes = disk.f_bavail * disk.f_frsize;
            figures.disk_size_bytes = disk.f_blocks * disk.f_frsize;
        }
        for (figure, count) in figures.batch_sizes.iter_mut().zip(&shared.batch_sizes) {
            *figure = count.load(Ordering::Relaxed);
        }
        if let Some(strict) = self.strict.get() {
            add(&mut figures, &strict.measured());
        }
        figures
    }
}

/// Adds the statistics of another store on the same disk. Disk size and free space are not summed.
fn add(figures: &mut Figures, other: &Figures) {
    let Figures {
        write_queue_depth,
        read_queue_depth,
        commits,
        changes,
        batch_sizes,
        commits_by_ms,
        commits_us,
        file_bytes,
        room_bytes,
        disk_free_bytes: _,
        disk_size_bytes: _,
        damaged_rows,
        unfiled_rows,
        log_bytes,
    } = figures;
    *write_queue_depth += other.write_queue_depth;
    *read_queue_depth += other.read_queue_depth;
    *commits += other.commits;
    *changes += other.changes;
    *commits_us += other.commits_us;
    *file_bytes += other.file_bytes;
    *room_bytes += other.room_bytes;
    *damaged_rows += other.damaged_rows;
    *unfiled_rows += other.unfiled_rows;
    *log_bytes += other.log_bytes;
    let sizes = batch_sizes.iter_mut().zip(&other.batch_sizes);
    let times = commits_by_ms.iter_mut().zip(&other.commits_by_ms);
    sizes.chain(times).for_each(|(count, more)| *count += more);
}
