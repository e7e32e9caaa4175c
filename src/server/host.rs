//! What a server needs from its machine, and what a simulation therefore replaces.
//!
//! Sockets, threads and entropy are used throughout the lower crates, so a simulation replaces those
//! for its whole thread: see `kinfold_net::simulated` and [`kinfold_base::simulated`].

use std::sync::Arc;

use kinfold_base::clock::{Clock, SystemClock};
use kinfold_base::logging;
use kinfold_store::sqlite::{OpenError, SqliteStore, StoreOptions};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The machine and the process in which a server runs.
pub trait Host: Send + Sync {
    /// Returns the clock.
    fn clock(&self) -> Arc<dyn Clock>;

    /// Opens the node's store. Blocks until it has recovered.
    fn open_store(&self, options: StoreOptions) -> Result<Arc<SqliteStore>, OpenError>;

    /// Prints `message` and ends the process. In a simulation the call returns, but nothing that the
    /// process does afterwards has an effect.
    fn exit(&self, code: i32, message: &str);
}

/// The real machine.
#[derive(Default)]
pub(super) struct SystemHost {
    clock: Arc<SystemClock>,
}

impl Host for SystemHost {
    fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    fn open_store(&self, options: StoreOptions) -> Result<Arc<SqliteStore>, OpenError> {
        SqliteStore::open(options)
    }

    fn exit(&self, code: i32, message: &str) {
        logging::print_to_stderr(message);
        std::process::exit(code);
    }
}

/// Runs `work` on a blocking thread of the current runtime.
pub(super) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    kinfold_node::host::spawn_blocking(&Handle::current(), work)
}
