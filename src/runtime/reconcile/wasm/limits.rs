//! Resource limits for module calls.
//!
//! Every limit has a documented default. Consistency between the limits is checked by config
//! validation, not here.

use serde::{Deserialize, Serialize};

use super::host_memory::host_memory_bytes;

/// The largest input of a *small* call, which gets the base limits. [`ScaledLimits`] grow in
/// proportion above it: by default, 61,000 units of fuel and 256 bytes of memory per input byte.
/// That fits JavaScript modules, and values that consist of very small elements.
pub const SMALL_INPUT_BYTES: usize = 64 << 10;
/// The most memory that a 32-bit module can address.
const MAX_MEMORY_BYTES: u64 = 4 << 30;
/// The default memory limit of a small call.
pub(super) const BASE_MEMORY_BYTES: usize = 16 << 20;

/// Returns the most memory that any call gets: a quarter of the host's. The host may copy as much again
/// as the call's output, and needs the rest for other calls and for serving.
pub(super) fn max_call_memory_bytes() -> usize {
    (host_memory_bytes() / 4).min(usize::try_from(MAX_MEMORY_BYTES).unwrap_or(usize::MAX))
}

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
            memory_bytes: BASE_MEMORY_BYTES,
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

    /// Adjusts a call's memory limit to what its module has declared, and to `max_bytes`.
    pub(super) fn for_module(
        &self,
        call: CallLimits,
        declared_bytes: u64,
        max_bytes: usize,
    ) -> CallLimits {
        let mut memory_bytes = call.memory_bytes as u128;
        if self.scaled.memory && declared_bytes > self.memory_bytes as u64 {
            memory_bytes = memory_bytes * u128::from(declared_bytes) / self.memory_bytes as u128;
        }
        CallLimits { memory_bytes: memory_bytes.min(max_bytes as u128) as usize, ..call }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_memory_scales_up_to_the_limits_of_operator_and_host() {
        let default = SandboxLimits::default();
        let scaled = ScaledLimits { memory: false, ..default.scaled };
        let configured = SandboxLimits { memory_bytes: 32 << 20, scaled, ..default.clone() };
        for (limits, input_kib, declared_mib, expected_mib) in [
            (&default, 1, 0, 16),
            (&default, 1, 1, 16),
            (&default, 1, 100, 100),
            (&default, 128, 100, 200),
            (&default, 16_384, 0, 512),
            (&default, 1, u64::MAX >> 20, 512),
            (&configured, 128, 100, 32),
        ] {
            let call = limits.for_call(input_kib << 10, 0);
            let call = limits.for_module(call, declared_mib << 20, 512 << 20);
            assert_eq!(call.memory_bytes >> 20, expected_mib, "{input_kib} {declared_mib}");
        }
    }
}
