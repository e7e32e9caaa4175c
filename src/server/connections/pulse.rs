//! Notices when this process stood still, and which requests waited in its sockets meanwhile.
//!
//! A process that is stopped, or gets no processor, leaves requests unread. Their clients give up,
//! and write through another node. If such a request were carried out when the process goes on, it
//! would overwrite those later writes. So each connection notices what it reads after a standstill,
//! and asks the system how long that waited. Promises: a request that changes something and waited
//! for [`STANDSTILL_MS`] is refused before anything is done; a request that came since is not.
//! Where the system does not tell, the first request after a standstill is refused, however young.
//! Not promised: anything where a machine is paused together with its clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kinfold_net::Dated;
use tokio::time::MissedTickBehavior;

use crate::clock::Stopwatch;
use crate::protocol::time::STANDSTILL_MS;

/// The longest time between two beats.
const BEAT: Duration = Duration::from_millis(100);
/// How many bits hold the time of the last beat, in milliseconds: enough for centuries. The bits
/// above count standstills.
const TIME_BITS: u32 = 44;

/// Counts the standstills of this process.
pub struct Pulse {
    began: Stopwatch,
    /// The last beat and the number of standstills, in one number. So each standstill is counted
    /// once, and every connection that feels the pulse after it knows of it.
    state: AtomicU64,
}

impl Default for Pulse {
    fn default() -> Self {
        Pulse::new()
    }
}

impl Pulse {
    /// The pulse of a process that has had no standstill.
    pub fn new() -> Self {
        Pulse { began: Stopwatch::start(), state: AtomicU64::new(0) }
    }

    /// Beats, and returns how many standstills there were.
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

    /// Beats forever, and logs standstills.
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

/// What one connection knows of the pulse.
pub(super) struct Felt {
    /// The number of standstills at the connection's last read. None before that: a new connection
    /// may have waited to be accepted.
    stops: Option<u64>,
}

impl Felt {
    pub(super) fn new() -> Self {
        Felt { stops: None }
    }

    /// Whether the bytes that were just read waited while the process stood still.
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
        // Without a standstill the system is not asked.
        assert!(!felt.has_waited(&pulse, &Waited(Some(60_000))));
        pulse.state.fetch_add(1 << TIME_BITS, Ordering::Relaxed);
        let mut other = Felt { stops: felt.stops };
        assert!(felt.has_waited(&pulse, &Waited(Some(STANDSTILL_MS))));
        assert!(!felt.has_waited(&pulse, &Waited(Some(STANDSTILL_MS))));
        assert!(!other.has_waited(&pulse, &Waited(Some(5))));
        // A new connection waited in the listener's backlog.
        assert!(Felt::new().has_waited(&pulse, &Waited(Some(5_000))));
        assert!(Felt::new().has_waited(&pulse, &Waited(None)));
    }
}
