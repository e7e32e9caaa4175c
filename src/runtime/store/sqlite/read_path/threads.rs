//! The threads that execute queued reads.
//!
//! A disk reaches its throughput only with many reads in flight, and each needs a thread. A pool
//! therefore starts another thread whenever a query would have to wait, up to a limit.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use kinfold_protocol::effect::StoreError;

use super::reader::{QueryExecutor, ReadQuery};
use crate::sqlite::queue::{PushError, Queue};
use crate::sqlite::scheduling::{Thread, end_step};

/// Maximum number of concurrent reads for clients: the queue depth that saturates an SSD.
pub const MAX_CLIENT_THREADS: usize = 64;
/// Maximum number of concurrent reads for background work: one for each of the snapshots that a node
/// receives at once. They have their own threads, so that they never delay a client's read.
pub const MAX_BACKGROUND_THREADS: usize = 8;

/// A queue of reads, and the threads that serve it.
pub struct ReaderPool {
    name: &'static str,
    max_threads: usize,
    queue: Arc<Queue<ReadQuery>>,
    /// `None` once the pool is closed.
    workers: Mutex<Option<Workers>>,
}

struct Workers {
    executor: Arc<QueryExecutor>,
    threads: Vec<Thread<()>>,
}

impl ReaderPool {
    /// Creates a pool without threads. Call [`ReaderPool::add_thread`] before submitting a query.
    pub fn new(
        name: &'static str,
        max_threads: usize,
        max_queued: usize,
        executor: Arc<QueryExecutor>,
    ) -> Self {
        ReaderPool {
            name,
            max_threads,
            queue: Arc::new(Queue::new(max_queued, usize::MAX)),
            workers: Mutex::new(Some(Workers { executor, threads: Vec::new() })),
        }
    }

    fn lock_workers(&self) -> MutexGuard<'_, Option<Workers>> {
        self.workers.lock().expect("no code panics under this lock")
    }

    /// Starts another thread, unless the pool is closed or at its limit.
    pub fn add_thread(&self) -> io::Result<()> {
        let mut workers = self.lock_workers();
        let Some(Workers { executor, threads }) =
            workers.as_mut().filter(|workers| workers.threads.len() < self.max_threads)
        else {
            return Ok(());
        };
        let (queue, executor) = (self.queue.clone(), executor.clone());
        let name = format!("{}-{}", self.name, threads.len());
        threads.push(Thread::spawn(name, || async move {
            // Take one query at a time, so that none waits for the disk read of another.
            let mut queries = VecDeque::with_capacity(1);
            while queue.pop_batch(None, 1, &mut queries).await {
                end_step().await;
                queries.drain(..).for_each(|query| executor.execute(query));
            }
        })?);
        Ok(())
    }

    /// Queues a query, or fails it if the queue is full or closed.
    pub fn submit(&self, query: ReadQuery) {
        match self.queue.push(query, 0) {
            Ok(()) if self.queue.lacks_consumers() => {
                if let Err(error) = self.add_thread() {
                    tracing::debug!(%error, "cannot start another reader thread");
                }
            }
            Ok(()) => {}
            Err(PushError::Full(query)) => query.fail(StoreError::Overloaded),
            Err(PushError::Closed(query)) => query.fail(StoreError::Closed),
        }
    }

    /// Returns the number of queries that no thread has started.
    pub fn queued_count(&self) -> usize {
        self.queue.len()
    }

    /// Rejects further queries, and returns the threads, which exit once the queue is empty.
    pub fn close(&self) -> Vec<Thread<()>> {
        self.queue.close();
        self.lock_workers().take().map(|workers| workers.threads).unwrap_or_default()
    }
}
