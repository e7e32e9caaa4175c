//! The names of a disk's files and directories, and which of them are durable.
//!
//! As on a journaling file system, directory changes are atomic and become durable in order. Only
//! an fsync of a directory forces its changes to disk; an fsync of a file does not persist its name.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use kinfold_base::clock::SeededRng;

use super::inode::{Inode, below};

pub type SharedInode = Rc<RefCell<Inode>>;

/// What a path names.
#[derive(Clone)]
pub enum Entry {
    Directory,
    File(SharedInode),
}

/// A change of one or two directories.
pub enum Operation {
    Create(PathBuf, Entry),
    Remove(PathBuf),
    Rename { from: PathBuf, to: PathBuf },
}

impl Operation {
    fn apply(&self, entries: &mut BTreeMap<PathBuf, Entry>) {
        match self {
            Operation::Create(path, entry) => drop(entries.insert(path.clone(), entry.clone())),
            Operation::Remove(path) => drop(entries.remove(path)),
            Operation::Rename { from, to } => {
                let moved: Vec<_> =
                    entries.extract_if(.., |path, _| path.starts_with(from)).collect();
                for (path, entry) in moved {
                    let suffix = path.iter().skip(from.iter().count());
                    entries.insert(to.iter().chain(suffix).collect(), entry);
                }
            }
        }
    }

    fn changes(&self, dir: &Path) -> bool {
        match self {
            Operation::Create(path, _) | Operation::Remove(path) => path.parent() == Some(dir),
            Operation::Rename { from, to } => {
                // Renaming `dir` counts too, because its earlier changes have its old name.
                from.parent() == Some(dir) || to.parent() == Some(dir) || dir.starts_with(to)
            }
        }
    }
}

/// All entries below a disk's root.
#[derive(Default)]
pub struct Namespace {
    current: BTreeMap<PathBuf, Entry>,
    durable: BTreeMap<PathBuf, Entry>,
    /// The operations that lead from `durable` to `current`.
    journal: Vec<Operation>,
}

impl Namespace {
    /// Returns the regular file at `path`, if any.
    pub fn file(&self, path: &Path) -> Option<&SharedInode> {
        match self.current.get(path)? {
            Entry::File(inode) => Some(inode),
            Entry::Directory => None,
        }
    }

    /// Returns the regular files, ordered by path.
    pub fn files(&self) -> impl Iterator<Item = (&PathBuf, &SharedInode)> {
        self.current.iter().filter_map(|(path, entry)| match entry {
            Entry::File(inode) => Some((path, inode)),
            Entry::Directory => None,
        })
    }

    /// Records an operation that was made on the real directory.
    pub fn record(&mut self, operation: Operation) {
        operation.apply(&mut self.current);
        self.journal.push(operation);
    }

    /// Commits the journal up to the last change of `dir`.
    pub fn sync(&mut self, dir: &Path) {
        if let Some(last) = self.journal.iter().rposition(|operation| operation.changes(dir)) {
            self.commit(last + 1);
        }
    }

    /// Keeps a prefix of the journal, and rebuilds the real directory `root` from what is durable.
    pub fn lose_power(&mut self, root: &Path, rng: &mut SeededRng) -> io::Result<()> {
        self.commit(below(rng, self.journal.len() + 1));
        self.journal.clear();
        self.current = self.durable.clone();

        let permissions = fs::metadata(root)?.permissions();
        fs::remove_dir_all(root)?;
        fs::create_dir(root)?;
        fs::set_permissions(root, permissions)?;
        for (path, entry) in &self.current {
            if let Entry::Directory = entry {
                fs::create_dir(path)?;
            }
        }

        // Names may be random, so they must not decide the order of the draws.
        let mut files: Vec<_> = self.files().collect();
        files.sort_by_key(|(_, inode)| inode.borrow().id);
        files.iter().try_for_each(|(path, inode)| inode.borrow_mut().lose_power(path, rng))
    }

    fn commit(&mut self, count: usize) {
        for operation in self.journal.drain(..count) {
            operation.apply(&mut self.durable);
        }
    }
}
