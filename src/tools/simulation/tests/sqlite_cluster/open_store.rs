//! A SQLite store in a simulated process, from its opening until the process ends.
//!
//! The process crashes at the instant at which its disk halts. Later replies are discarded.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, mpsc};

use kinfold_protocol::effect::{JobId, StoreRequest, StoreResult};
use kinfold_simulated_host::{Disk, Process};
use kinfold_store::Store;
use kinfold_store::sqlite::{OpenError, SqliteStore, StoreOptions};

thread_local! {
    /// The disk of the store that is running. Callbacks must be `Send`, so they cannot capture it.
    static CURRENT_DISK: RefCell<std::rc::Weak<Disk>> = RefCell::default();
}

fn current_disk() -> Rc<Disk> {
    CURRENT_DISK.with_borrow(|disk| disk.upgrade()).expect("a store is running")
}

/// An open store. Dropping it kills its process.
pub struct OpenStore {
    disk: Rc<Disk>,
    process: Process,
    /// `None` only while it is opened or dropped.
    store: Option<Arc<SqliteStore>>,
    reply_sender: mpsc::Sender<(JobId, StoreResult)>,
    replies: mpsc::Receiver<(JobId, StoreResult)>,
}

impl OpenStore {
    /// Opens a store whose process exits after a failed commit, as the server does.
    pub fn open(seed: u64, disk: Rc<Disk>, mut options: StoreOptions) -> Result<Self, OpenError> {
        options.on_failed_commit = Some(Arc::new(|_| current_disk().halt()));
        let (reply_sender, replies) = mpsc::channel();
        let mut opened =
            OpenStore { disk, process: Process::new(seed), store: None, reply_sender, replies };
        opened.store = Some(opened.enter(|| SqliteStore::open(options))?);
        Ok(opened)
    }

    fn enter<T>(&self, run: impl FnOnce() -> T) -> T {
        CURRENT_DISK.set(Rc::downgrade(&self.disk));
        let _entered = self.process.enter();
        run()
    }

    /// Calls into the store or its threads.
    pub fn with<T>(&self, run: impl FnOnce(&SqliteStore, &Process) -> T) -> T {
        self.enter(|| run(self.store.as_ref().expect("the store is open"), &self.process))
    }

    /// Queues a request and returns `None`, or returns the reply of an inline read.
    pub fn submit(&self, job: JobId, request: StoreRequest) -> Option<StoreResult> {
        let sender = self.reply_sender.clone();
        let callback = move |reply| {
            if !current_disk().is_halted() {
                sender.send((job, reply)).expect("the receiver outlives the store");
            }
        };
        let reply = self.with(|store, _| store.try_read_inline(&request));
        if reply.is_none() {
            self.with(|store, _| store.submit(request, Box::new(callback)));
        }
        reply.filter(|_| !self.disk.is_halted())
    }

    /// Returns the replies since the last call.
    pub fn take_replies(&self) -> Vec<(JobId, StoreResult)> {
        self.replies.try_iter().collect()
    }
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        self.disk.halt();
        let store = self.store.take();
        self.enter(|| {
            self.process.kill();
            drop(store);
        });
    }
}
