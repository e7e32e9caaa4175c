//! Resource limits for module calls.
//!
//! Every limit has a documented default. Consistency between the limits is checked by config
//! validation, not here.

use serde::{Deserialize, Serialize};

/// Resource limits for each module call and for the worker pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SandboxLimits {
    /// Fuel limit per call, at about one unit per instruction. This is the primary limit, because
    /// it is deterministic across hosts. At 1,000 units per byte, which a module that parses JSON can
    /// need, merging two 1 MB values takes 2 billion; the default is twice that. An infinite loop
    /// therefore runs for several seconds, which is why merges have dedicated threads.
    pub fuel: u64,
    /// Maximum linear memory per call. It must hold a merge's inputs and output: several values of
    /// up to 1 MiB, plus their parsed forms.
    pub memory_bytes: usize,
    /// Wall-clock timeout per module call. A backstop for delays that fuel does not measure, such
    /// as swapping or slow memory copies, so the timeout far exceeds the time needed to exhaust the
    /// fuel.
    pub deadline_ms: u64,
    /// The number of worker threads, at most [`MAX_WORKERS`]. 0 means one per core.
    pub workers: usize,
    /// Maximum number of queued requests; further requests get `Overloaded`. At 20 µs per merge,
    /// the default is 20 ms of queueing. If every merge used all its fuel, the wait would far
    /// exceed any request timeout.
    pub queue: usize,
}

/// Maximum number of worker threads. More would not help, because a merge takes microseconds.
pub const MAX_WORKERS: usize = 16;

impl Default for SandboxLimits {
    fn default() -> Self {
        SandboxLimits {
            fuel: 4_000_000_000,
            memory_bytes: 16 << 20,
            deadline_ms: 30_000,
            workers: 0,
            queue: 1024,
        }
    }
}

impl SandboxLimits {
    /// Returns the effective number of worker threads on this host.
    pub fn worker_count(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        match self.workers {
            0 => cores().clamp(1, MAX_WORKERS),
            count => count.min(MAX_WORKERS),
        }
    }
}
