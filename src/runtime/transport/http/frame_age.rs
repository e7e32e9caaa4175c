//! Estimates how long frames were in transit on a connection, without synchronized clocks.
//!
//! Both sides start a timer at the handshake: the acceptor when it responds, the dialer when it
//! reads the response. The dialer attaches its timer value to frames that carry a client timeout,
//! and the acceptor subtracts that from its own timer. The difference is the transit time plus the
//! latency of the handshake response, so a frame's age is never underestimated, apart from clock
//! drift. This detects frames that sat in socket buffers during a network partition or a process
//! pause.
//!
//! Clocks drift by a few seconds a day. The dialer sends a timestamp at least every
//! [`TIMESTAMP_INTERVAL_MS`], even when idle, so that drift is not mistaken for age. The estimate
//! is not valid if a host is suspended together with its clock.

/// Maximum interval between timestamps on a connection. At [`MAX_DRIFT_PPM`], clocks drift by at
/// most 15 ms in this time.
pub(super) const TIMESTAMP_INTERVAL_MS: u64 = 30_000;

/// Maximum relative clock drift, in parts per million: several times the drift of a poor quartz
/// oscillator.
const MAX_DRIFT_PPM: i64 = 500;

/// Minimum interval between drift adjustments, long enough for the drift to amount to whole
/// microseconds.
const DRIFT_ADJUST_INTERVAL_MS: u64 = 1_000;

/// Estimates the transit time of inbound frames by tracking the offset between the local timer and
/// the sender's.
#[derive(Debug, Default)]
pub(super) struct FrameAgeEstimator {
    /// Lower bound on how far the local timer is ahead of the sender's, in microseconds.
    min_offset_us: i64,
    /// Local time at which the clock offset estimate was last adjusted for drift.
    drift_adjusted_at_ms: u64,
}

impl FrameAgeEstimator {
    /// Returns the age in milliseconds of a frame sent at `sent_ms` (sender's timer) and read at
    /// `now_ms` (local timer).
    pub fn age_ms(&mut self, sent_ms: u32, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.drift_adjusted_at_ms);
        if elapsed_ms >= DRIFT_ADJUST_INTERVAL_MS {
            let elapsed_ms = i64::try_from(elapsed_ms).unwrap_or(i64::MAX / MAX_DRIFT_PPM);
            self.min_offset_us += elapsed_ms * MAX_DRIFT_PPM / 1_000;
            self.drift_adjusted_at_ms = now_ms;
        }
        // Use wrapping subtraction, because the 32-bit millisecond timestamps wrap around after
        // about 50 days.
        let offset_ms = (now_ms as u32).wrapping_sub(sent_ms).cast_signed();
        let offset_us = i64::from(offset_ms) * 1_000;
        self.min_offset_us = self.min_offset_us.min(offset_us);
        ((offset_us - self.min_offset_us) / 1_000).unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_age_reflects_transit_delay() {
        let mut estimator = FrameAgeEstimator::default();
        // Expect an estimated age of 5 ms: 2 ms of transit time per frame, plus the 3 ms latency of
        // the handshake response.
        assert_eq!(estimator.age_ms(100, 105), 5);
        assert_eq!(estimator.age_ms(200, 205), 5);
        assert!((11_990..=12_003).contains(&estimator.age_ms(300, 12_303)));
        assert!(estimator.age_ms(12_400, 12_405) <= 5);
    }

    #[test]
    fn delay_of_first_frame_is_detected() {
        assert!((8_980..=8_990).contains(&FrameAgeEstimator::default().age_ms(10, 9_000)));
    }

    #[test]
    fn clock_drift_does_not_skew_frame_age() {
        for drift_ppm in [-200_i64, 0, 200] {
            let mut estimator = FrameAgeEstimator::default();
            let mut now_ms = 0;
            // Run for two months, so that the 32-bit millisecond timer wraps around.
            while now_ms < 60 * 24 * 3_600_000 {
                now_ms += TIMESTAMP_INTERVAL_MS;
                let sent_ms = now_ms as i64 + now_ms as i64 * drift_ppm / 1_000_000;
                let age_ms = estimator.age_ms(sent_ms as u32, now_ms + 1);
                assert!(age_ms <= 20, "{age_ms} ms at {now_ms}, {drift_ppm} ppm");
            }
            let sent_ms = now_ms as i64 + now_ms as i64 * drift_ppm / 1_000_000;
            let age_ms = estimator.age_ms(sent_ms as u32, now_ms + 5_000);
            assert!((4_950..=5_020).contains(&age_ms), "{age_ms} ms");
        }
    }
}
