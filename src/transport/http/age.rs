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
pub(super) const STAMP_EVERY_MS: u64 = 30_000;

/// Maximum relative clock drift, in parts per million: several times the drift of a poor quartz
/// oscillator.
const DRIFT_PPM: i64 = 500;

/// Minimum interval between drift adjustments, long enough for the drift to amount to whole
/// microseconds.
const ALLOW_EVERY_MS: u64 = 1_000;

/// Estimates the transit time of inbound frames by tracking the offset between the local timer and
/// the sender's.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// Lower bound on how far the local timer is ahead of the sender's, in microseconds.
    ahead_us: i64,
    /// Local time of the last drift adjustment.
    allowed_ms: u64,
}

impl Ages {
    /// Returns the age in milliseconds of a frame sent at `sent_ms` (sender's timer) and read at
    /// `now_ms` (local timer).
    pub fn age_ms(&mut self, sent_ms: u32, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.allowed_ms);
        if elapsed_ms >= ALLOW_EVERY_MS {
            let elapsed_ms = i64::try_from(elapsed_ms).unwrap_or(i64::MAX / DRIFT_PPM);
            self.ahead_us += elapsed_ms * DRIFT_PPM / 1_000;
            self.allowed_ms = now_ms;
        }
        // The 32-bit timers of both sides wrap around together when a connection stays open for
        // weeks.
        let apart_ms = (now_ms as u32).wrapping_sub(sent_ms).cast_signed();
        let apart_us = i64::from(apart_ms) * 1_000;
        self.ahead_us = self.ahead_us.min(apart_us);
        ((apart_us - self.ahead_us) / 1_000).unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waited_shows_its_age_and_what_did_not_is_young() {
        let mut ages = Ages::default();
        // The handshake response took 3 ms, and each frame takes 2 ms.
        assert_eq!(ages.age_ms(100, 105), 5);
        assert_eq!(ages.age_ms(200, 205), 5);
        assert!((11_990..=12_003).contains(&ages.age_ms(300, 12_303)));
        assert!(ages.age_ms(12_400, 12_405) <= 5);
    }

    #[test]
    fn the_first_frame_may_be_the_late_one() {
        assert!((8_980..=8_990).contains(&Ages::default().age_ms(10, 9_000)));
    }

    #[test]
    fn clocks_that_drift_make_no_frame_old_or_young() {
        for drift_ppm in [-200_i64, 0, 200] {
            let mut ages = Ages::default();
            let mut now_ms = 0;
            // Run for two months, so that the 32-bit millisecond timer wraps around.
            while now_ms < 60 * 24 * 3_600_000 {
                now_ms += STAMP_EVERY_MS;
                let sent_ms = now_ms as i64 + now_ms as i64 * drift_ppm / 1_000_000;
                let age_ms = ages.age_ms(sent_ms as u32, now_ms + 1);
                assert!(age_ms <= 20, "{age_ms} ms at {now_ms}, {drift_ppm} ppm");
            }
            let sent_ms = now_ms as i64 + now_ms as i64 * drift_ppm / 1_000_000;
            let age_ms = ages.age_ms(sent_ms as u32, now_ms + 5_000);
            assert!((4_950..=5_020).contains(&age_ms), "{age_ms} ms");
        }
    }
}
