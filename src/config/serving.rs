//! The `[serving]` section: the threads that serve clients and peers.
//!
//! Promises: the defaults are right for a machine whose processors are the bottleneck.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Fault, fault, units};
use crate::api::IDLE_TIMEOUT;

/// The most threads that may serve.
pub const MAX_SERVING_THREADS: u32 = 64;
/// The longest `stop_delay`: supervisors kill a process that takes longer to stop.
pub const MAX_STOP_DELAY: Duration = Duration::from_secs(300);

/// The shortest and the longest `idle_timeout`: a client must have time to send its request, and a
/// client that has silently gone should be noticed within hours.
const IDLE_TIMEOUTS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(3600)];

/// The `[serving]` section.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServingConfig {
    /// How many threads serve clients and peers; 0 is one for every two cores. Work that one thread
    /// does alone need not be handed over, so with fewer threads each request costs less, and with
    /// more the node handles more requests.
    pub threads: u32,
    /// Whether a thread that wakes up may interrupt another one that is working.
    pub scheduling: Scheduling,
    /// How long a node that was told to stop goes on serving, while `/readyz` says that it stops:
    /// load balancers need some time to notice that.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub stop_delay: Duration,
    /// How long a connection without a request stays open, and how long a client may take over the
    /// head of a request: longer than a load balancer keeps its idle connections.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub idle_timeout: Duration,
}

impl Default for ServingConfig {
    fn default() -> Self {
        ServingConfig {
            threads: 0,
            scheduling: Scheduling::default(),
            stop_delay: Duration::ZERO,
            idle_timeout: IDLE_TIMEOUT,
        }
    }
}

/// How the system schedules a node's threads, including those of the store and the modules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheduling {
    /// A thread that wakes up interrupts no other: Linux's `SCHED_BATCH`, see sched(7). It waits
    /// until the running thread waits or has used its slice, some milliseconds at most. More
    /// requests come in until then, and are handled together.
    #[default]
    Batch,
    /// Scheduled like any other program.
    Normal,
}

impl ServingConfig {
    pub(super) fn check(&self) -> Result<(), Fault> {
        let wrong = |key: &str, reason: String| Err(fault(&["serving", key], reason));
        if self.threads > MAX_SERVING_THREADS {
            return wrong("threads", format!("must be at most {MAX_SERVING_THREADS}"));
        }
        let text = humantime::format_duration;
        if self.stop_delay > MAX_STOP_DELAY {
            let most = text(MAX_STOP_DELAY);
            return wrong("stop_delay", format!("must be at most {most}"));
        }
        let [shortest, longest] = IDLE_TIMEOUTS;
        if !(shortest..=longest).contains(&self.idle_timeout) {
            let (shortest, longest) = (text(shortest), text(longest));
            let reason = format!("must be from {shortest} to {longest}");
            return wrong("idle_timeout", reason);
        }
        Ok(())
    }

    /// How many threads serve on this machine.
    pub fn thread_count(&self) -> usize {
        if self.threads > 0 {
            return self.threads as usize;
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        (cores / 2).clamp(1, MAX_SERVING_THREADS as usize)
    }
}
