//! The `[sandbox]` section: what a single call of a module may use, and how many calls may run at
//! once.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Fault, fault, units};

/// The `[sandbox]` section.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct SandboxConfig {
    /// How much fuel one call may burn, about one unit for each WebAssembly instruction. This limit
    /// decides, since it is the same on every machine.
    pub fuel: u64,
    /// The largest linear memory of a call, in bytes.
    #[serde(
        rename = "memory",
        deserialize_with = "units::size",
        serialize_with = "units::as_size"
    )]
    pub memory_bytes: u64,
    /// How long a call may take by the clock, as a backstop behind the fuel.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub deadline: Duration,
    /// How many threads run calls; 0 is one for each core.
    pub workers: u32,
    /// How many calls may wait for a thread before more are refused.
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

impl SandboxConfig {
    pub(super) fn check(&self) -> Result<(), Fault> {
        let at_least = |key: &str, value: u64, least: u64| {
            (value >= least)
                .then_some(())
                .ok_or_else(|| fault(&["sandbox", key], format!("must be at least {least}")))
        };
        at_least("fuel", self.fuel, 1)?;
        // One page of WebAssembly memory, which every guest needs.
        at_least("memory", self.memory_bytes, 1 << 16)?;
        at_least("queue", u64::from(self.queue), 1)?;
        if self.deadline < Duration::from_millis(1) {
            return Err(fault(&["sandbox", "deadline"], "under 1ms, in which no module ends"));
        }
        Ok(())
    }
}
