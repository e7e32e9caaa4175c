//! Injects I/O errors and crashes, and damages files.
//!
//! File formats: <https://www.sqlite.org/fileformat2.html>.

use std::path::{Path, PathBuf};

use super::items::Exposure;
use super::world::World;
use crate::{Corruption, Fault};

pub const PAGE_BYTES: usize = 4096;
const WAL_HEADER_BYTES: usize = 32;
const WAL_FRAME_BYTES: usize = 24 + PAGE_BYTES;

/// The first byte of each type of B-tree page.
const INDEX_INTERIOR: u8 = 2;
const TABLE_INTERIOR: u8 = 5;
const INDEX_LEAF: u8 = 10;

#[derive(Clone, Copy, Debug)]
pub enum FaultKind {
    Io(Fault),
    LowSpace,
    Crash,
    Restart,
    DamagedDatabase,
    DamagedWal,
    OutdatedFile,
}

pub const TRANSIENT_FAULTS: [FaultKind; 9] = [
    FaultKind::Io(Fault::ReadError),
    FaultKind::Io(Fault::WriteError),
    FaultKind::Io(Fault::FsyncError),
    FaultKind::Io(Fault::Full),
    FaultKind::Io(Fault::AnyError),
    FaultKind::Io(Fault::Halt),
    FaultKind::LowSpace,
    FaultKind::Crash,
    FaultKind::Restart,
];

/// Returns the length of a WAL without its last transaction, in which damage looks like a torn write.
fn settled_wal_bytes(wal: &[u8]) -> usize {
    let frames =
        wal.get(WAL_HEADER_BYTES..).unwrap_or_default().as_chunks::<WAL_FRAME_BYTES>().0.iter();
    let frames = frames.take_while(|frame| frame[8..16] == wal[16..24]).zip(1..);
    let commits: Vec<usize> =
        frames.filter(|(frame, _)| frame[4..8] != [0; 4]).map(|(_, count)| count).collect();
    // Damage to the end of the transaction before it makes the two look like one.
    commits.iter().nth_back(2).map_or(0, |count| WAL_HEADER_BYTES + count * WAL_FRAME_BYTES)
}

/// Returns the offsets in a page that are likely to be headers, pointers or keys. Most bytes are
/// unused, or text that a checksum covers.
pub fn structural_offsets(page: &[u8]) -> Vec<usize> {
    let is_structural = |offset: &usize| {
        *offset < 8
            || matches!(page[*offset], 1..48) && page[*offset] != b'.' && page[*offset] != b' '
            || page[*offset..].starts_with(b">.")
    };
    (0..PAGE_BYTES).filter(is_structural).collect()
}

impl World {
    pub fn inject(&mut self, kind: FaultKind) {
        self.trace(format!("inject {kind:?}"));
        match kind {
            FaultKind::Io(fault) => {
                let max_calls = self.choose(&[3, 10, 40, 300]);
                let (after_calls, count) =
                    (self.below(max_calls), self.choose(&[1, 1, 1, 4, u64::MAX]));
                self.disk.inject(fault, after_calls as u64, count);
            }
            FaultKind::LowSpace => {
                let max_bytes = self.choose(&[100_000, 12_000_000]);
                let free_bytes = self.below(max_bytes);
                self.disk.set_free_bytes(Some(free_bytes as u64));
                (self.is_space_limited, self.was_space_limited) = (true, true);
            }
            FaultKind::Crash => self.crash(),
            FaultKind::Restart => self.stop(),
            FaultKind::DamagedDatabase => self.damage_database(),
            FaultKind::DamagedWal => self.damage_wal(),
            FaultKind::OutdatedFile => self.copy_or_restore_file(),
        }
    }

    pub fn heal(&mut self) {
        self.trace("heal".into());
        self.disk.heal();
        self.disk.set_free_bytes(None);
        self.is_space_limited = false;
    }

    fn random_file(&mut self, extension: &str) -> Option<(PathBuf, Vec<u8>)> {
        let mut files = self.disk.files();
        files.retain(|(path, size)| {
            path.extension().is_some_and(|found| found == extension) && *size >= PAGE_BYTES as u64
        });
        let (path, _) = (!files.is_empty()).then(|| self.choose(&files))?;
        Some((path.clone(), self.disk.read(&path)))
    }

    /// Chooses where and how to damage one of the whole pages in `bytes`.
    fn random_damage(&mut self, bytes: &[u8]) -> (usize, Corruption) {
        // Prefer pages with items, because most pages of a small file are the roots of empty tables.
        let starts = [(); 5].map(|()| PAGE_BYTES * self.below(bytes.len() / PAGE_BYTES));
        let start = starts
            .into_iter()
            .find(|start| *start > 0 && bytes[*start..][..PAGE_BYTES].contains(&b'<'))
            .unwrap_or(starts[0]);
        let offset = match self.below(6) {
            0..2 => return (start, Corruption::ZeroPage),
            2 => self.below(PAGE_BYTES),
            _ => self.choose(&structural_offsets(&bytes[start..][..PAGE_BYTES])),
        };
        (start + offset, Corruption::FlipBit(self.below(8) as u8))
    }

    /// Damages a database or a WAL, and records which items that exposes.
    pub fn damage(&mut self, path: &Path, (offset, corruption): (usize, Corruption)) {
        let bytes = self.disk.read(path);
        let page = &bytes[offset - offset % PAGE_BYTES..][..PAGE_BYTES];
        self.trace(format!(
            "{corruption:?} at {} of page {} (type {}) in {}",
            offset % PAGE_BYTES,
            1 + offset / PAGE_BYTES,
            page[0],
            path.display()
        ));
        self.disk.corrupt(path, offset as u64, corruption);
        self.is_damaged = true;
        self.has_flipped_bit |= matches!(corruption, Corruption::FlipBit(_));
        let text = String::from_utf8_lossy(page);
        let is_wal = path.extension().is_some_and(|extension| extension != "db");
        self.has_damaged_schema = !is_wal && offset < PAGE_BYTES
            || text.contains("CREATE ")
            || text.contains("SQLite format");
        // SQLite reaches rows only through the schema and the interior pages.
        let affects_all = is_wal || self.has_damaged_schema || page[0] == TABLE_INTERIOR;
        self.expose(path, |name| match page[0] {
            _ if affects_all => Exposure::Lost,
            INDEX_INTERIOR => Exposure::Hidden,
            INDEX_LEAF if text.contains('<') => Exposure::Hidden,
            _ if text.contains(name) => Exposure::Lost,
            _ => Exposure::None,
        });
    }

    fn damage_database(&mut self) {
        // Otherwise, the WAL or a cache usually has an intact copy of the page.
        if self.below(3) > 0 {
            self.stop();
        }
        let Some((path, bytes)) = self.random_file("db") else { return };
        let damage = self.random_damage(&bytes);
        self.damage(&path, damage);
    }

    fn damage_wal(&mut self) {
        let Some((path, bytes)) = self.random_file("db-wal") else { return };
        if let length @ PAGE_BYTES.. = settled_wal_bytes(&bytes) {
            let damage = self.random_damage(&bytes[..length]);
            self.damage(&path, damage);
            if self.below(2) == 0 {
                self.crash();
            }
        }
    }

    /// Copies one of several database files after a clean shutdown, or puts such a copy back.
    fn copy_or_restore_file(&mut self) {
        let was_running = self.server.is_some() && !self.has_io_failed();
        self.heal();
        self.stop();
        if !was_running || self.file_count() == 1 {
            return;
        }
        if let Some((path, bytes)) = self.old_copy.take() {
            self.trace(format!("restore {}", path.display()));
            self.disk.replace(&path, Some(&bytes));
            self.disk.replace(&path.with_extension("db-wal"), None);
            self.is_damaged = true;
            self.expose(&path, |_| Exposure::Lost);
        } else {
            self.old_copy = self
                .random_file("db")
                .filter(|(path, _)| path.parent() == Some(&self.options.data_dir));
        }
    }

    /// Raises the exposure of the items in a database to what `exposure_of` returns for their names.
    fn expose(&mut self, path: &Path, exposure_of: impl Fn(&str) -> Exposure) {
        let (file_count, is_strict) =
            (self.file_count(), path.parent() != Some(&self.options.data_dir));
        for item in self.items.iter_mut().filter(|item| item.is_strict == is_strict) {
            if is_strict
                || path
                    .with_extension("")
                    .ends_with(format!("items-{:02}", item.partition.0 % file_count))
            {
                item.exposure = item.exposure.max(exposure_of(&item.name));
                item.has_damaged_entry = item.exposure == Exposure::Hidden;
            }
        }
    }

    /// Records that a write may go to a page with a flipped bit, which SQLite need not notice.
    pub fn expose_write(&mut self, number: usize) {
        if self.has_flipped_bit {
            self.items[number].exposure = Exposure::Lost;
        }
    }
}
