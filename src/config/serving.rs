//! The `[serving]` config section: threads and timeouts for client and peer connections.
//!
//! The defaults are tuned for a CPU-bound machine.

use std::time::Duration;

use kinfold_api::IDLE_TIMEOUT;
use kinfold_causality::duration;
use serde::{Deserialize, Serialize};

use super::{InvalidSetting, invalid_setting, units};

/// Maximum value of `serving.threads`.
pub const MAX_SERVING_THREADS: u32 = 64;
/// Maximum `stop_delay`. Process supervisors kill a process that takes longer to stop.
pub const MAX_STOP_DELAY: Duration = Duration::from_secs(300);

/// Minimum and maximum `idle_timeout`. A client needs time to send its request, and dead
/// connections should not linger for hours.
const IDLE_TIMEOUT_BOUNDS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(3600)];

/// The `[serving]` section of the config.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServingConfig {
    /// Number of threads that serve clients and peers; 0 means one per two cores. Fewer threads use
    /// less CPU per request because there are fewer handoffs; more threads raise peak throughput.
    pub threads: u32,
    /// The OS scheduling policy, which decides whether a waking thread preempts a running one.
    pub scheduling: Scheduling,
    /// How long a node keeps serving after a shutdown signal while `/readyz` already fails, so that
    /// load balancers have time to notice.
    #[serde(deserialize_with = "units::duration", serialize_with = "units::as_text")]
    pub stop_delay: Duration,
    /// Timeout for idle connections and for reading request headers. Should be longer than the load
    /// balancer's idle timeout.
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

/// The OS scheduling policy for a node's threads, including store and module threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheduling {
    /// Linux's `SCHED_BATCH`, see sched(7): a waking thread does not preempt the running one. It
    /// waits a few milliseconds at most, and requests that arrive meanwhile are handled as a batch.
    #[default]
    Batch,
    /// The default OS scheduling policy.
    Normal,
}

impl ServingConfig {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        let invalid = |key: &str, reason: String| Err(invalid_setting(&["serving", key], reason));
        if self.threads > MAX_SERVING_THREADS {
            return invalid("threads", format!("must be at most {MAX_SERVING_THREADS}"));
        }
        if self.stop_delay > MAX_STOP_DELAY {
            let maximum = duration::format(MAX_STOP_DELAY);
            return invalid("stop_delay", format!("must be at most {maximum}"));
        }
        let [shortest, longest] = IDLE_TIMEOUT_BOUNDS;
        if !(shortest..=longest).contains(&self.idle_timeout) {
            let (shortest, longest) = (duration::format(shortest), duration::format(longest));
            let reason = format!("must be from {shortest} to {longest}");
            return invalid("idle_timeout", reason);
        }
        Ok(())
    }

    /// Returns the configured thread count, or half the number of cores if it is 0.
    pub fn thread_count(&self) -> usize {
        if self.threads > 0 {
            return self.threads as usize;
        }
        (kinfold_base::cores::core_count() / 2).clamp(1, MAX_SERVING_THREADS as usize)
    }
}
