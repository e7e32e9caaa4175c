//! Detects process pauses, and identifies requests that were queued in sockets during a pause.
//!
//! A process that is stopped or starved of CPU leaves requests unread. Their clients time out and
//! write through another node. Executing such a request after the process resumes would overwrite
//! those later writes. Each connection therefore asks the kernel, on its first read after a pause,
//! how long the data was queued.
//!
//! Guarantees: a mutating request that was queued for [`PAUSE_THRESHOLD_MS`] is rejected before it
//! has any effect, and a newer request is not. If the kernel does not report the queue time, the
//! first request after a pause is rejected regardless of its age. A VM that is paused together with
//! its clock is not detected.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kinfold_net::Dated;
use tokio::time::MissedTickBehavior;

use crate::clock::Stopwatch;
use crate::protocol::time::STANDSTILL_MS;

/// Maximum interval between the pause detector's heartbeats.
const BEAT: Duration = Duration::from_millis(100);
/// Number of low bits of the packed state that hold the last heartbeat time in milliseconds, enough
/// for centuries. The high bits count pauses.
const TIME_BITS: u32 = 44;

/// Counts process pauses by detecting gaps between heartbeats.
pub struct Pulse {
    began: Stopwatch,
    /// The last heartbeat time and the pause count, packed into one atomic. Each pause is thus
    /// counted once and is visible to every later heartbeat.
    state: AtomicU64,
}

impl Default for Pulse {
    fn default() -> Self {
        Pulse::new()
    }
}

impl Pulse {
    /// Creates a detector with a pause count of zero.
    pub fn new() -> Self {
        Pulse { began: Stopwatch::start(), state: AtomicU64::new(0) }
    }

    /// Records a heartbeat and returns the number of pauses so far.
    fn feel(&self) -> u64 {
        self.beat(self.began.elapsed_ms())
    }

    fn beat(&self, now_ms: u64) -> u64 {
        let next = |state: u64| {
            let (stops, last_ms) = (state >> TIME_BITS, state & ((1 << TIME_BITS) - 1));
            let stops = stops + u64::from(now_ms >= last_ms + STANDSTILL_MS);
            stops << TIME_BITS | now_ms.max(last_ms)
        };
        let mut state = self.state.load(Ordering::Relaxed);
        loop {
            let beaten = next(state);
            match self.state.compare_exchange_weak(
                state,
                beaten,
                Ordering::Relaxed,
                Ordering::Relaxed,
            ) {
                Ok(_) => return beaten >> TIME_BITS,
                Err(other) => state = other,
            }
        }
    }

    /// Records heartbeats and logs each detected pause. Never returns.
    pub(super) async fn go_on(&self) {
        let mut beats = tokio::time::interval(BEAT);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut told = 0;
        loop {
            beats.tick().await;
            let stops = self.feel();
            if stops > told {
                told = stops;
                tracing::warn!(
                    "this process stood still for {STANDSTILL_MS} ms or more: it was stopped, or got \
                     no processor; writes that waited in it are refused"
                );
            }
        }
    }
}

/// Tracks which process pauses one connection has already seen.
pub(super) struct Felt {
    /// The pause count at the connection's last read. `None` before the first read, which is always
    /// checked because the connection may have waited in the listen backlog.
    stops: Option<u64>,
}

impl Felt {
    pub(super) fn new() -> Self {
        Felt { stops: None }
    }

    /// Returns whether the bytes just read were queued in the socket during a process pause.
    pub(super) fn has_waited(&mut self, pulse: &Pulse, stream: &impl Dated) -> bool {
        let stops = Some(pulse.feel());
        if std::mem::replace(&mut self.stops, stops) == stops {
            return false;
        }
        let waited_ms = stream.waited_ms();
        waited_ms.map_or(stops > Some(0), |waited_ms| waited_ms >= STANDSTILL_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Waited(Option<u64>);

    impl Dated for Waited {
        fn waited_ms(&self) -> Option<u64> {
            self.0
        }
    }

    #[test]
    fn a_standstill_is_counted_once_and_by_whoever_looks_first() {
        let pulse = Pulse::new();
        assert_eq!(pulse.beat(STANDSTILL_MS - 1), 0);
        assert_eq!(pulse.beat(2 * STANDSTILL_MS), 1);
        assert_eq!(pulse.beat(2 * STANDSTILL_MS - 5), 1, "another thread is late");
        assert_eq!(pulse.beat(3 * STANDSTILL_MS - 1), 1);
        assert_eq!(pulse.beat(9 * STANDSTILL_MS), 2);
    }

    #[test]
    fn only_what_waited_is_old() {
        let pulse = Pulse::new();
        let mut felt = Felt::new();
        assert!(!felt.has_waited(&pulse, &Waited(Some(3))));
        // The socket queue time is only checked after a pause.
        assert!(!felt.has_waited(&pulse, &Waited(Some(60_000))));
        pulse.state.fetch_add(1 << TIME_BITS, Ordering::Relaxed);
        let mut other = Felt { stops: felt.stops };
        assert!(felt.has_waited(&pulse, &Waited(Some(STANDSTILL_MS))));
        assert!(!felt.has_waited(&pulse, &Waited(Some(STANDSTILL_MS))));
        assert!(!other.has_waited(&pulse, &Waited(Some(5))));
        // A new connection is always checked, because it may have waited in the listen backlog.
        assert!(Felt::new().has_waited(&pulse, &Waited(Some(5_000))));
        assert!(Felt::new().has_waited(&pulse, &Waited(None)));
    }
}
