//! The contents of one file: what is cached, what is durable, and the changes between the two.
//!
//! A write is atomic per sector, and never harms bytes outside its range (SQLite's *powersafe
//! overwrite*). Ranges that were never written read as zeros.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use kinfold_base::clock::SeededRng;

/// The unit in which a power loss tears writes.
pub const SECTOR_BYTES: usize = 512;

/// The size of a page in the cache, and of a file system block.
pub const PAGE_BYTES: usize = 4096;

/// Silent damage to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// Inverts the bit with this index, modulo 8, in the byte at the offset.
    FlipBit(u8),
    /// Zeroes the aligned 4 KiB page that contains the offset.
    ZeroPage,
}

impl Corruption {
    /// Damages `bytes`, which start at `start` in the file, if the damage at `offset` overlaps them.
    fn apply(self, offset: usize, start: usize, bytes: &mut [u8]) {
        match self {
            Corruption::FlipBit(bit) => {
                if let Some(byte) = offset.checked_sub(start).and_then(|index| bytes.get_mut(index))
                {
                    *byte ^= 1 << (bit % 8);
                }
            }
            Corruption::ZeroPage => {
                let page = offset - offset % PAGE_BYTES;
                let [from, to] =
                    [page, page + PAGE_BYTES].map(|at| at.saturating_sub(start).min(bytes.len()));
                bytes[from..to].fill(0);
            }
        }
    }
}

/// An unsynced change.
enum Change {
    Write {
        offset: usize,
        bytes: Vec<u8>,
    },
    /// A write whose data was lost, but which still extends the file to this size.
    Grow(usize),
    Truncate(usize),
}

impl Change {
    fn apply(&self, contents: &mut Vec<u8>) {
        match *self {
            Change::Write { offset, ref bytes } => write(contents, offset, bytes),
            Change::Grow(size) => grow(contents, size),
            Change::Truncate(size) => {
                contents.truncate(size);
                grow(contents, size);
            }
        }
    }

    /// Applies some sectors of a write, with or without the new file size. Other changes are atomic.
    fn apply_torn(&self, contents: &mut Vec<u8>, rng: &mut SeededRng) {
        let Change::Write { offset, ref bytes } = *self else {
            return self.apply(contents);
        };
        let end = offset + bytes.len();
        let sectors = offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        let first_torn_sector = sectors.start + below(rng, sectors.len());
        let is_reordered = below(rng, 2) == 0;
        for sector in sectors {
            if sector < first_torn_sector || (is_reordered && below(rng, 2) == 0) {
                let from = offset.max(sector * SECTOR_BYTES);
                let to = end.min((sector + 1) * SECTOR_BYTES);
                write(contents, from, &bytes[from - offset..to - offset]);
            }
        }
        if below(rng, 2) == 0 {
            grow(contents, end);
        }
    }
}

/// A regular file.
pub struct Inode {
    /// The file's number in order of creation, which is the same in every run.
    pub id: usize,
    /// The real file. It stays open, because closing it would release the process's POSIX locks.
    cache: File,
    size: usize,
    durable: Vec<u8>,
    dirty: Vec<Change>,
    /// Whether the cache holds writes that are neither durable nor dirty.
    has_lost_writes: bool,
}

impl Inode {
    /// Starts to track the file at `path`, creating it if needed. Existing contents are durable.
    pub fn new(id: usize, path: &Path) -> io::Result<Self> {
        let cache = open_cache(path)?;
        let size = cache.metadata()?.len() as usize;
        let mut durable = vec![0; size];
        cache.read_exact_at(&mut durable, 0)?;
        Ok(Inode { id, cache, size, durable, dirty: Vec::new(), has_lost_writes: false })
    }

    pub fn size(&self) -> usize {
        self.size
    }

    pub fn cached_bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.size];
        self.cache.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Records a write that was made to the real file.
    pub fn record_write(&mut self, offset: usize, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.size = self.size.max(offset + bytes.len());
            self.dirty.push(Change::Write { offset, bytes: bytes.to_vec() });
        }
    }

    /// Records that the real file was truncated or extended.
    pub fn record_truncation(&mut self, size: usize) {
        self.size = size;
        self.dirty.push(Change::Truncate(size));
    }

    pub fn sync(&mut self) {
        for change in self.dirty.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Marks some dirty writes as clean without writing them, as a failed writeback does.
    pub fn fail_writeback(&mut self, rng: &mut SeededRng) {
        let loses_all = below(rng, 3) == 0;
        for change in &mut self.dirty {
            if let Change::Write { offset, bytes } = change
                && (loses_all || below(rng, 2) == 0)
            {
                *change = Change::Grow(*offset + bytes.len());
                self.has_lost_writes = true;
            }
        }
    }

    /// Drops clean data from the cache, which reveals the writes that a failed writeback lost.
    pub fn evict(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.has_lost_writes) {
            return Ok(());
        }
        let mut contents = self.durable.clone();
        self.dirty.iter().for_each(|change| change.apply(&mut contents));
        self.cache.write_all_at(&contents, 0)
    }

    /// Keeps none, all, a prefix or a subset of the dirty changes, and recreates the file at `path`.
    pub fn lose_power(&mut self, path: &Path, rng: &mut SeededRng) -> io::Result<()> {
        let metadata = self.cache.metadata()?;
        assert_eq!(metadata.len(), self.size as u64, "a write to {path:?} was not intercepted");

        let mut contents = std::mem::take(&mut self.durable);
        match below(rng, 4) {
            _ if self.dirty.is_empty() => {}
            0 => {}
            1 => self.dirty.iter().for_each(|change| change.apply(&mut contents)),
            2 => {
                let count = below(rng, self.dirty.len());
                self.dirty[..count].iter().for_each(|change| change.apply(&mut contents));
                self.dirty[count].apply_torn(&mut contents, rng);
            }
            _ => {
                for change in &self.dirty {
                    match below(rng, 4) {
                        0 => {}
                        1 => change.apply_torn(&mut contents, rng),
                        _ => change.apply(&mut contents),
                    }
                }
            }
        }

        self.cache = open_cache(path)?;
        self.cache.set_permissions(metadata.permissions())?;
        self.replace(contents)
    }

    /// Sets both the cached and the durable contents.
    pub fn replace(&mut self, contents: Vec<u8>) -> io::Result<()> {
        self.size = contents.len();
        self.durable = contents;
        self.dirty.clear();
        self.has_lost_writes = false;
        self.cache.write_all_at(&self.durable, 0)?;
        self.cache.set_len(self.size as u64)
    }

    /// Damages every version of the data at `offset`, so that only a later write repairs it.
    pub fn corrupt(&mut self, offset: usize, corruption: Corruption) -> io::Result<()> {
        if offset >= self.size {
            return Ok(());
        }
        corruption.apply(offset, 0, &mut self.durable);
        for change in &mut self.dirty {
            if let Change::Write { offset: start, bytes } = change {
                corruption.apply(offset, *start, bytes);
            }
        }
        let mut cached = self.cached_bytes()?;
        corruption.apply(offset, 0, &mut cached);
        self.cache.write_all_at(&cached, 0)
    }
}

/// Draws a number in `0..bound`.
pub fn below(rng: &mut SeededRng, bound: usize) -> usize {
    (rng.next_u64() % bound as u64) as usize
}

fn open_cache(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

fn write(contents: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    grow(contents, offset + bytes.len());
    contents[offset..offset + bytes.len()].copy_from_slice(bytes);
}

fn grow(contents: &mut Vec<u8>, size: usize) {
    if size > contents.len() {
        // In an unoptimized build, `Vec::resize` writes one byte at a time.
        contents.extend_from_slice(&vec![0; size - contents.len()]);
    }
}
