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

use kinfold_base::clock::Stopwatch;
use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_net::ReceiveAge;
use tokio::time::MissedTickBehavior;

/// Maximum interval between the pause detector's heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Number of low bits of the pause detector's atomic state that hold the last heartbeat time in
/// milliseconds, enough for centuries. The high bits count pauses.
const TIMESTAMP_BITS: u32 = 44;

/// Counts process pauses by detecting gaps between heartbeats.
pub struct PauseDetector {
    stopwatch: Stopwatch,
    /// The last heartbeat time and the pause count, packed into one atomic. Each pause is thus
    /// counted once and is visible to every later heartbeat.
    packed_state: AtomicU64,
}

impl Default for PauseDetector {
    fn default() -> Self {
        PauseDetector::new()
    }
}

impl PauseDetector {
    /// Creates a detector with a pause count of zero.
    pub fn new() -> Self {
        PauseDetector { stopwatch: Stopwatch::start(), packed_state: AtomicU64::new(0) }
    }

    /// Records a heartbeat and returns the number of pauses so far.
    fn heartbeat(&self) -> u64 {
        self.heartbeat_at(self.stopwatch.elapsed_ms())
    }

    fn heartbeat_at(&self, now_ms: u64) -> u64 {
        let next_state = |state: u64| {
            let (pause_count, last_heartbeat_ms) =
                (state >> TIMESTAMP_BITS, state & ((1 << TIMESTAMP_BITS) - 1));
            let pause_count =
                pause_count + u64::from(now_ms >= last_heartbeat_ms + PAUSE_THRESHOLD_MS);
            pause_count << TIMESTAMP_BITS | now_ms.max(last_heartbeat_ms)
        };
        let mut state = self.packed_state.load(Ordering::Relaxed);
        loop {
            let updated_state = next_state(state);
            match self.packed_state.compare_exchange_weak(
                state,
                updated_state,
                Ordering::Relaxed,
                Ordering::Relaxed,
            ) {
                Ok(_) => return updated_state >> TIMESTAMP_BITS,
                Err(actual_state) => state = actual_state,
            }
        }
    }

    /// Records heartbeats and logs each detected pause. Never returns.
    pub(super) async fn run(&self) {
        let mut ticker = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut logged_count = 0;
        loop {
            ticker.tick().await;
            let pause_count = self.heartbeat();
            if pause_count > logged_count {
                logged_count = pause_count;
                tracing::warn!(
                    "process was paused for {PAUSE_THRESHOLD_MS} ms or more (stopped, or starved of CPU); rejecting writes that were queued during the pause"
                );
            }
        }
    }
}

/// Tracks which process pauses one connection has already seen.
pub(super) struct PauseTracker {
    /// The number of process pauses detected as of the connection's last read. `None` before the
    /// first read, which forces a check for time spent in the listen backlog.
    pause_count: Option<u64>,
}

impl PauseTracker {
    pub(super) fn new() -> Self {
        PauseTracker { pause_count: None }
    }

    /// Returns whether the bytes just read were queued in the socket during a process pause.
    pub(super) fn was_queued_during_pause(
        &mut self,
        detector: &PauseDetector,
        stream: &impl ReceiveAge,
    ) -> bool {
        let pause_count = Some(detector.heartbeat());
        if std::mem::replace(&mut self.pause_count, pause_count) == pause_count {
            return false;
        }
        let waited_ms = stream.last_receive_age_ms();
        waited_ms.map_or(pause_count > Some(0), |waited_ms| waited_ms >= PAUSE_THRESHOLD_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FakeQueueTime(Option<u64>);

    impl ReceiveAge for FakeQueueTime {
        fn last_receive_age_ms(&self) -> Option<u64> {
            self.0
        }
    }

    #[test]
    fn each_pause_is_counted_once() {
        let detector = PauseDetector::new();
        assert_eq!(detector.heartbeat_at(PAUSE_THRESHOLD_MS - 1), 0);
        assert_eq!(detector.heartbeat_at(2 * PAUSE_THRESHOLD_MS), 1);
        assert_eq!(detector.heartbeat_at(2 * PAUSE_THRESHOLD_MS - 5), 1, "another thread is late");
        assert_eq!(detector.heartbeat_at(3 * PAUSE_THRESHOLD_MS - 1), 1);
        assert_eq!(detector.heartbeat_at(9 * PAUSE_THRESHOLD_MS), 2);
    }

    #[test]
    fn only_data_queued_during_pause_is_stale() {
        let detector = PauseDetector::new();
        let mut tracker = PauseTracker::new();
        assert!(!tracker.was_queued_during_pause(&detector, &FakeQueueTime(Some(3))));
        // The socket queue time is only checked after a pause.
        assert!(!tracker.was_queued_during_pause(&detector, &FakeQueueTime(Some(60_000))));
        detector.packed_state.fetch_add(1 << TIMESTAMP_BITS, Ordering::Relaxed);
        let mut other_tracker = PauseTracker { pause_count: tracker.pause_count };
        assert!(
            tracker.was_queued_during_pause(&detector, &FakeQueueTime(Some(PAUSE_THRESHOLD_MS)))
        );
        assert!(
            !tracker.was_queued_during_pause(&detector, &FakeQueueTime(Some(PAUSE_THRESHOLD_MS)))
        );
        assert!(!other_tracker.was_queued_during_pause(&detector, &FakeQueueTime(Some(5))));
        // The socket queue time of a new connection is always checked, because the connection may
        // have waited in the listen backlog.
        assert!(
            PauseTracker::new().was_queued_during_pause(&detector, &FakeQueueTime(Some(5_000)))
        );
        assert!(PauseTracker::new().was_queued_during_pause(&detector, &FakeQueueTime(None)));
    }
}
