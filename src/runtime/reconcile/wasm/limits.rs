//! Resource limits for module calls.
//!
//! Every limit has a documented default. Consistency between the limits is checked by config
//! validation, not here.

use serde::{Deserialize, Serialize};

/// The largest input of a *small* call, which gets the base limits. [`ScaledLimits`] grow in
/// proportion above it: by default, 61,000 units of fuel and 256 bytes of memory per input byte.
/// That fits JavaScript modules, and values that consist of very small elements.
pub const SMALL_INPUT_BYTES: usize = 64 << 10;
/// The most memory that a 32-bit module can address.
const MAX_MEMORY_BYTES: u64 = 4 << 30;

/// Which limits grow with a call's input. A limit that an operator has set does not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScaledLimits {
    pub fuel: bool,
    pub memory: bool,
    pub deadline: bool,
}

/// The resource limits of one call.
#[derive(Clone, Copy)]
pub(super) struct CallLimits {
    pub fuel: u64,
    pub deadline_ms: u64,
    pub memory_bytes: usize,
    pub output_bytes: u64,
}

/// Resource limits for each module call and for the worker pool.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SandboxLimits {
    /// Fuel limit per call, at about one unit per instruction. This is the primary limit, because
    /// it is deterministic across hosts. An infinite loop runs for several seconds, which is why
    /// merges have dedicated threads.
    pub fuel: u64,
    /// Maximum linear memory per call. It must hold a merge's inputs and output, and their parsed
    /// forms.
    pub memory_bytes: usize,
    /// Wall-clock timeout per module call. A backstop for delays that fuel does not measure, such
    /// as swapping or slow memory copies, so the timeout far exceeds the time needed to exhaust the
    /// fuel.
    pub deadline_ms: u64,
    pub scaled: ScaledLimits,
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
            scaled: ScaledLimits { fuel: true, memory: true, deadline: true },
            workers: 0,
            queue: 1024,
        }
    }
}

impl SandboxLimits {
    /// Returns the limits of a call whose arguments have `input_bytes` in total.
    pub(super) fn for_call(&self, input_bytes: usize, output_bytes: u64) -> CallLimits {
        let scale = |base: u64, is_scaled: bool| {
            let scaled = base.saturating_mul(input_bytes as u64) / SMALL_INPUT_BYTES as u64;
            if is_scaled { base.max(scaled) } else { base }
        };
        let memory_bytes =
            scale(self.memory_bytes as u64, self.scaled.memory).min(MAX_MEMORY_BYTES);
        CallLimits {
            fuel: scale(self.fuel, self.scaled.fuel),
            deadline_ms: scale(self.deadline_ms, self.scaled.deadline),
            memory_bytes: usize::try_from(memory_bytes).unwrap_or(usize::MAX),
            output_bytes,
        }
    }

    /// Returns the effective number of worker threads on this host.
    pub fn worker_count(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        match self.workers {
            0 => cores().clamp(1, MAX_WORKERS),
            count => count.min(MAX_WORKERS),
        }
    }
}
