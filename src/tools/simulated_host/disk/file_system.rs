//! The system calls of one disk. Each checks for a fault, makes the real call if it is given one,
//! and updates the model.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use kinfold_base::clock::SeededRng;

use super::Crash;
use super::faults::{Call, Faults};
use super::inode::{Inode, PAGE_BYTES, SECTOR_BYTES, below};
use super::namespace::{Entry, Namespace, Operation, SharedInode};

/// The smallest reported size of a disk. The store derives its reserve from the size.
const MIN_DISK_BYTES: u64 = 64 << 20;

/// The reported size and free space of a disk without a limit, far above any reserve.
const AMPLE_BYTES: u64 = 1 << 40;

/// What a descriptor refers to.
enum OpenFile {
    Directory(PathBuf),
    File { inode: SharedInode, is_append: bool },
}

/// A disk's size and free space.
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

/// The state of one disk.
pub struct FileSystem {
    pub faults: Faults,
    pub namespace: Namespace,
    pub cache_miss_percent: u64,
    /// The unreadable pages, by file id and page number.
    pub bad_pages: BTreeSet<(usize, usize)>,
    root: PathBuf,
    rng: SeededRng,
    descriptors: BTreeMap<RawFd, OpenFile>,
    inode_count: usize,
    /// The limit on the total size of all named files.
    capacity_bytes: Option<u64>,
}

impl FileSystem {
    pub fn new(root: PathBuf, seed: u64) -> Self {
        FileSystem {
            faults: Faults::default(),
            namespace: Namespace::default(),
            cache_miss_percent: 0,
            bad_pages: BTreeSet::new(),
            root,
            rng: SeededRng::from_seed(seed),
            descriptors: BTreeMap::new(),
            inode_count: 0,
            capacity_bytes: None,
        }
    }

    pub fn contains(&self, path: &Path) -> bool {
        let suffix = path.as_os_str().as_bytes().strip_prefix(self.root.as_os_str().as_bytes());
        matches!(suffix, Some([] | [b'/', ..]))
    }

    pub fn is_open(&self, fd: RawFd) -> bool {
        self.descriptors.contains_key(&fd)
    }

    pub fn has_open_files(&self) -> bool {
        !self.descriptors.is_empty()
    }

    pub fn open(
        &mut self,
        path: &Path,
        flags: i32,
        real: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<usize> {
        let id = self.namespace.file(path).map(|inode| inode.borrow().id);
        let call = match id {
            None if flags & libc::O_CREAT != 0 => Call::ChangeDirectory,
            Some(_) if flags & libc::O_TRUNC != 0 => Call::Truncate,
            _ => Call::Open,
        };
        self.faults.check(call, id.as_slice())?;
        let fd = real()?;

        let file = if id.is_none() && path.is_dir() {
            OpenFile::Directory(path.to_owned())
        } else {
            let inode = self.get_or_create(path).expect("the file can be opened a second time");
            if call == Call::Truncate {
                inode.borrow_mut().record_truncation(0);
            }
            OpenFile::File { inode, is_append: flags & libc::O_APPEND != 0 }
        };
        self.descriptors.insert(fd as RawFd, file);
        Ok(fd)
    }

    pub fn close(&mut self, fd: RawFd) {
        self.descriptors.remove(&fd);
    }

    /// Returns the error of a read, if any.
    pub fn check_read(&mut self, fd: RawFd, offset: usize, length: usize) -> io::Result<()> {
        let id = self.id(fd);
        self.faults.check(Call::Read, &[id, offset, length])?;
        let pages = (id, offset / PAGE_BYTES)..(id, (offset + length).div_ceil(PAGE_BYTES));
        if !self.faults.is_suspended && self.bad_pages.range(pages).next().is_some() {
            return Err(self.faults.fail(libc::EIO));
        }
        Ok(())
    }

    pub fn add_bad_page(&mut self, path: &Path, offset: usize) {
        let id = self.namespace.file(path).expect("the file exists").borrow().id;
        self.bad_pages.insert((id, offset / PAGE_BYTES));
    }

    /// Returns `EAGAIN` if a read that must not block misses the cache.
    pub fn check_cached(&mut self) -> io::Result<()> {
        if !self.faults.is_suspended && self.rng.next_u64() % 100 < self.cache_miss_percent {
            return Err(io::Error::from_raw_os_error(libc::EAGAIN));
        }
        Ok(())
    }

    /// Writes `bytes`. A write that fails midway returns the error at once, where the kernel would
    /// return a short count and fail the caller's next call.
    pub fn write(
        &mut self,
        fd: RawFd,
        offset: usize,
        bytes: &[u8],
        real: impl FnOnce(&[u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let OpenFile::File { inode, is_append } = &self.descriptors[&fd] else {
            return real(bytes);
        };
        let size = inode.borrow().size();
        let offset = if *is_append { size } else { offset };
        let mut end = offset + bytes.len();

        let mut result = self.faults.check(Call::Write, &[inode.borrow().id, offset, end]);
        if result.is_err() {
            let is_partial = !self.faults.is_halted && end > offset && below(&mut self.rng, 2) == 0;
            end = if is_partial { offset + below(&mut self.rng, bytes.len()) } else { offset };
            end -= end % SECTOR_BYTES;
        }
        if end > size && !self.faults.is_suspended {
            let max_size = size + self.free_bytes() as usize;
            if end > max_size {
                end = max_size;
                result = result.and_then(|()| Err(self.faults.fail(libc::ENOSPC)));
            }
        }

        let count = real(&bytes[..end.saturating_sub(offset)])?;
        inode.borrow_mut().record_write(offset, &bytes[..count]);
        let (id, pages) = (inode.borrow().id, offset.div_ceil(PAGE_BYTES)..end / PAGE_BYTES);
        self.bad_pages.retain(|(file, page)| *file != id || !pages.contains(page));
        result.map(|()| count)
    }

    pub fn truncate(
        &mut self,
        fd: RawFd,
        size: usize,
        real: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<usize> {
        self.faults.check(Call::Truncate, &[self.id(fd), size])?;
        real()?;
        if let OpenFile::File { inode, .. } = &self.descriptors[&fd] {
            inode.borrow_mut().record_truncation(size);
        }
        Ok(0)
    }

    /// Writes back dirty data. This can fail like an fsync, but makes nothing durable.
    pub fn write_back(&mut self, fd: RawFd) -> io::Result<usize> {
        let result = self.faults.check(Call::Fsync, &[self.id(fd)]);
        if result.is_err()
            && !self.faults.is_halted
            && let OpenFile::File { inode, .. } = &self.descriptors[&fd]
        {
            inode.borrow_mut().fail_writeback(&mut self.rng);
        }
        result.map(|()| 0)
    }

    pub fn sync(&mut self, fd: RawFd) -> io::Result<usize> {
        self.write_back(fd)?;
        match &self.descriptors[&fd] {
            OpenFile::Directory(path) => self.namespace.sync(path),
            OpenFile::File { inode, .. } => inode.borrow_mut().sync(),
        }
        Ok(0)
    }

    /// Applies the advice of `posix_fadvise` to the whole file.
    pub fn advise(&mut self, fd: RawFd, advice: i32) -> io::Result<usize> {
        self.faults.check(Call::Advise, &[self.id(fd), advice as usize])?;
        if advice == libc::POSIX_FADV_DONTNEED
            && let OpenFile::File { inode, .. } = &self.descriptors[&fd]
        {
            inode.borrow_mut().evict()?;
        }
        Ok(0)
    }

    pub fn change_directory(
        &mut self,
        operation: Operation,
        real: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<usize> {
        if let Operation::Rename { from, to } = &operation
            && self.contains(from) != self.contains(to)
        {
            return Err(io::Error::from_raw_os_error(libc::EXDEV));
        }
        self.faults.check(Call::ChangeDirectory, &[])?;
        real()?;
        self.namespace.record(operation);
        Ok(0)
    }

    pub fn space(&mut self) -> io::Result<Space> {
        self.faults.check(Call::Statistics, &[])?;
        let total_bytes = self.capacity_bytes.unwrap_or(AMPLE_BYTES).max(MIN_DISK_BYTES);
        Ok(Space { total_bytes, free_bytes: self.free_bytes() })
    }

    pub fn set_free_bytes(&mut self, free_bytes: Option<u64>) {
        self.capacity_bytes = free_bytes.map(|bytes| self.used_bytes() + bytes.min(AMPLE_BYTES));
    }

    pub fn restart(&mut self, crash: Crash) -> io::Result<()> {
        assert!(!self.has_open_files(), "a file is still open: drop the store before the restart");
        self.faults.is_halted = false;
        match crash {
            Crash::Process => Ok(()),
            Crash::PowerLoss => self.namespace.lose_power(&self.root, &mut self.rng),
        }
    }

    /// Sets a file's contents, or deletes the file if `contents` is `None`.
    pub fn replace(&mut self, path: &Path, contents: Option<&[u8]>) -> io::Result<()> {
        assert!(self.contains(path), "{path:?} is not on this disk");
        if let Some(contents) = contents {
            self.get_or_create(path)?.borrow_mut().replace(contents.to_vec())?;
        } else if self.namespace.file(path).is_some() {
            std::fs::remove_file(path)?;
            self.namespace.record(Operation::Remove(path.to_owned()));
        }
        Ok(())
    }

    fn get_or_create(&mut self, path: &Path) -> io::Result<SharedInode> {
        if let Some(inode) = self.namespace.file(path) {
            return Ok(inode.clone());
        }
        self.inode_count += 1;
        let inode = Rc::new(RefCell::new(Inode::new(self.inode_count, path)?));
        self.namespace.record(Operation::Create(path.to_owned(), Entry::File(inode.clone())));
        Ok(inode)
    }

    /// Returns the number that identifies a file in the trace, or 0 for a directory.
    fn id(&self, fd: RawFd) -> usize {
        match &self.descriptors[&fd] {
            OpenFile::Directory(_) => 0,
            OpenFile::File { inode, .. } => inode.borrow().id,
        }
    }

    fn used_bytes(&self) -> u64 {
        self.namespace.files().map(|(_, inode)| inode.borrow().size() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.capacity_bytes.map_or(AMPLE_BYTES, |bytes| bytes.saturating_sub(self.used_bytes()))
    }
}
