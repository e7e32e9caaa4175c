//! Erases the bytes that removed values leave in the backup file.
//!
//! SQLite's `secure_delete` overwrites deleted rows and free pages. It misses the old copies of rows
//! that have moved between pages, which stay in the unallocated region of a B-tree page
//! (<https://sqlite.org/fileformat2.html#b_tree_pages>). This module overwrites those regions.
//! `VACUUM` would do that too, but it needs twice the space, and defeats incremental uploads.
//!
//! Guarantees: after a successful run, the file has no value that is not in one of its rows. Only
//! bytes that SQLite ignores are overwritten, so an interruption does no harm.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rusqlite::{Connection, OptionalExtension};

use crate::BackupError;
use crate::file::{BackupFile, set_metadata};

/// Metadata key for the latest run after which the file had no remains of removed values.
const ERASED_RUN_KEY: &str = "erased after run";
/// Size of the database header, which precedes the B-tree header on the first page.
const DATABASE_HEADER_BYTES: usize = 100;

/// What must be done to the file after a run has committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Erasure {
    /// The run removed no value.
    Nothing,
    /// The run removed values.
    UnallocatedRegions,
    /// An earlier release has written to the file, or an erasure was interrupted.
    WholeFile,
}

/// Decides on the erasure for a run, within the run's transaction.
pub fn plan(
    connection: &Connection,
    schema: &str,
    run_number: i64,
    has_removed_values: bool,
) -> rusqlite::Result<Erasure> {
    let sql = format!("SELECT CAST(value AS INTEGER) FROM {schema}.notes WHERE name = ?1");
    let erased_run = connection.query_row(&sql, [ERASED_RUN_KEY], |row| row.get(0)).optional()?;
    if erased_run.unwrap_or(0) != run_number - 1 {
        Ok(Erasure::WholeFile)
    } else if has_removed_values {
        Ok(Erasure::UnallocatedRegions)
    } else {
        set_metadata(connection, schema, ERASED_RUN_KEY, &run_number.to_string())?;
        Ok(Erasure::Nothing)
    }
}

/// Performs the erasure of a committed run.
pub fn run(path: &Path, run_number: i64, erasure: Erasure) -> Result<(), BackupError> {
    if erasure == Erasure::Nothing {
        return Ok(());
    }
    let file_error = |source| BackupError::File { path: path.to_owned(), source };
    // Opened first, so that it is closed last: closing it releases SQLite's POSIX locks.
    let pages = OpenOptions::new().read(true).write(true).open(path).map_err(file_error)?;
    let file = BackupFile::open(path, true)?;
    file.use_scan_cache()?;
    if erasure == Erasure::WholeFile {
        file.execute("VACUUM")?;
    }
    file.execute("BEGIN IMMEDIATE")?;
    let sql = "SELECT pgoffset, pgsize FROM dbstat WHERE pagetype IN ('leaf', 'internal')";
    let mut statement = file.with_path_context(file.connection.prepare(sql))?;
    let locations =
        statement.query_map([], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, u32>(1)?)));
    let mut page = Vec::new();
    for location in file.with_path_context(locations)? {
        let (offset, size) = file.with_path_context(location)?;
        page.resize(size as usize, 0);
        zero_unallocated_region(&pages, offset.cast_unsigned(), &mut page).map_err(file_error)?;
    }
    pages.sync_data().map_err(file_error)?;
    file.set_metadata(ERASED_RUN_KEY, &run_number.to_string())?;
    file.execute("COMMIT")
}

fn zero_unallocated_region(pages: &File, offset: u64, page: &mut [u8]) -> io::Result<()> {
    pages.read_exact_at(page, offset)?;
    let region = unallocated_region(page, if offset == 0 { DATABASE_HEADER_BYTES } else { 0 });
    let start = offset + region.start as u64;
    match page.get_mut(region) {
        Some(bytes) if bytes.iter().any(|byte| *byte != 0) => {
            bytes.fill(0);
            pages.write_all_at(bytes, start)
        }
        _ => Ok(()),
    }
}

/// Returns the bytes between a B-tree page's cell pointers and its cells.
fn unallocated_region(page: &[u8], header: usize) -> Range<usize> {
    let field =
        |at: usize| usize::from(u16::from_be_bytes([page[header + at], page[header + at + 1]]));
    let is_leaf = page[header] & 0x08 != 0;
    let (cell_count, content_start) = (field(3), field(5));
    let pointers_end = header + if is_leaf { 8 } else { 12 } + 2 * cell_count;
    pointers_end..if content_start == 0 { 1 << 16 } else { content_start }
}
