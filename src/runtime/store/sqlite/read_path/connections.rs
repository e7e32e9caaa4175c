//! The read connections to one database file, which the reader threads share.
//!
//! Guarantees: a connection is opened only when all others are in use. If that fails, for example
//! because the process has no descriptors left, the read waits for an existing connection.

use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Condvar, Mutex, MutexGuard};

use kinfold_base::shared_file::SharedFile;

use crate::sqlite::OpenError;
use crate::sqlite::files::file::{self, Database};

/// A pool of read connections that grows on demand.
pub struct ConnectionPool {
    path: PathBuf,
    max_connections: usize,
    state: Mutex<PoolState>,
    connection_returned: Condvar,
    /// Identifies the store's file, in case another one takes its path.
    descriptor: SharedFile,
}

struct PoolState {
    /// The most recently used connection, whose cache is the warmest, is last.
    idle: Vec<Database>,
    open_count: usize,
}

impl ConnectionPool {
    /// Opens the first connection.
    pub fn open(path: PathBuf, max_connections: usize) -> Result<Self, OpenError> {
        let connection = file::open_reader(&path, file::READER_CACHE_KIB)?;
        Ok(ConnectionPool {
            path,
            max_connections,
            descriptor: connection.descriptor().clone(),
            state: Mutex::new(PoolState { idle: vec![connection], open_count: 1 }),
            connection_returned: Condvar::new(),
        })
    }

    fn lock_state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().expect("no code panics under this lock")
    }

    /// Takes a connection, waiting if necessary. Take those of several files in the files' order, so
    /// that threads cannot deadlock.
    pub fn take(&self) -> Database {
        let mut state = self.lock_state();
        if state.idle.is_empty() && state.open_count < self.max_connections {
            state.open_count += 1;
            drop(state);
            if let Some(connection) = self.open_another() {
                return connection;
            }
            state = self.lock_state();
            state.open_count -= 1;
        }
        let state = self.connection_returned.wait_while(state, |state| state.idle.is_empty());
        state.expect("no code panics under this lock").idle.pop().expect("a connection is idle")
    }

    fn open_another(&self) -> Option<Database> {
        let descriptor = SharedFile::descriptors(&self.path).ok()?;
        if descriptor.as_raw_fd() != self.descriptor.as_raw_fd() {
            return None;
        }
        let result = file::open_reader(&self.path, file::READER_CACHE_KIB);
        result.inspect_err(|error| tracing::debug!(%error, "cannot open another reader")).ok()
    }

    /// Returns a connection, which must have no open transaction, to the pool.
    pub fn put_back(&self, connection: Database) {
        self.lock_state().idle.push(connection);
        self.connection_returned.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_has_replaced_the_database_is_not_opened() {
        let dir = tempfile::tempdir().expect("a directory");
        let [path, other_path] = [0, 1].map(|file| file::path(dir.path(), file));
        let _writer = file::open_writer(&path, None).expect("opens");
        let pool = ConnectionPool::open(path.clone(), 2).expect("opens");
        assert!(pool.open_another().is_some());
        drop(file::open_writer(&other_path, None).expect("opens"));
        std::fs::rename(other_path, path).expect("renames");
        assert!(pool.open_another().is_none());
    }
}
