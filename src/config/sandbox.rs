//! The `[sandbox]` config section: resource limits for each WASM module call, and call concurrency.

use std::time::Duration;

use kinfold_reconcile::wasm::{SandboxLimits, ScaledLimits};
use serde::{Deserialize, Serialize};

use super::{Config, InvalidSetting, invalid_setting, units};

/// The `[sandbox]` section of the config.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct SandboxConfig {
    /// Fuel limit per call, about one unit per WebAssembly instruction. This is the primary limit,
    /// because it is deterministic across machines. Unless set, it grows with inputs above 64 KiB.
    pub fuel: u64,
    /// Maximum linear memory per call, in bytes. Unless set, it grows with inputs above 64 KiB.
    #[serde(
        rename = "memory",
        deserialize_with = "units::size",
        serialize_with = "units::as_size"
    )]
    pub memory_bytes: u64,
    /// Wall-clock limit per call, as a backstop for the fuel limit.
    /// Unless set, it grows with inputs above 64 KiB.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub deadline: Duration,
    /// Number of worker threads that run module calls; 0 means one per core. Inputs above 64 KiB have
    /// as many threads again, and their own queue.
    pub workers: u32,
    /// Maximum number of calls waiting for a worker. Further calls are rejected.
    pub queue: u32,
}

impl Default for SandboxConfig {
    fn default() -> Self {
        SandboxConfig {
            fuel: 4_000_000_000,
            memory_bytes: 16 << 20,
            deadline: Duration::from_secs(30),
            workers: 0,
            queue: 1024,
        }
    }
}

impl Config {
    /// Returns the limits for a sandbox. Those that the file does not set grow with a call's input.
    pub fn sandbox_limits(&self) -> SandboxLimits {
        SandboxLimits {
            fuel: self.sandbox.fuel,
            memory_bytes: self.sandbox.memory_bytes as usize,
            deadline_ms: self.sandbox.deadline.as_millis() as u64,
            scaled: ScaledLimits {
                fuel: !self.is_set("sandbox.fuel"),
                memory: !self.is_set("sandbox.memory"),
                deadline: !self.is_set("sandbox.deadline"),
            },
            workers: self.sandbox.workers as usize,
            queue: self.sandbox.queue as usize,
        }
    }
}

impl SandboxConfig {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let at_least = |key: &str, value: u64, minimum: u64| {
            (value >= minimum).then_some(()).ok_or_else(|| {
                invalid_setting(&["sandbox", key], format!("must be at least {minimum}"))
            })
        };
        at_least("fuel", self.fuel, 1)?;
        // Every module needs at least one 64 KiB WebAssembly page.
        at_least("memory", self.memory_bytes, 1 << 16)?;
        at_least("queue", u64::from(self.queue), 1)?;
        if self.deadline < Duration::from_millis(1) {
            return Err(invalid_setting(&["sandbox", "deadline"], "must be at least 1ms"));
        }
        Ok(())
    }
}
