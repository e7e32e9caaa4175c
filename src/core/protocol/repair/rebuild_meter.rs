//! Measures the bytes that a rebuild has copied to this node, and estimates the remaining time.

use crate::jobs::{JobProgress, JobStatus, REBUILD_JOB};

/// The speed is measured over one to two such windows, so that the estimate follows a change of the
/// rate limit or of the client load.
const SPEED_WINDOW_MS: u64 = 20_000;

/// The bytes that the node had received at some time.
#[derive(Clone, Copy, Default)]
struct Sample {
    at_ms: u64,
    bytes: u64,
}

/// The progress of the current rebuild, for both table types.
#[derive(Default)]
pub(crate) struct RebuildMeter {
    /// The bytes received before this rebuild.
    earlier_bytes: u64,
    /// The starts of the previous and the current window.
    windows: [Sample; 2],
    /// When bytes last arrived.
    last_progress: Sample,
    status: Option<JobStatus>,
}

impl RebuildMeter {
    /// Updates the status from the bytes stored since startup. `remaining_bytes` returns `None` once
    /// nothing is left to copy.
    pub fn update(
        &mut self,
        now_ms: u64,
        received_bytes: u64,
        remaining_bytes: impl FnOnce() -> Option<u64>,
    ) {
        let (sample, done) =
            (Sample { at_ms: now_ms, bytes: received_bytes }, received_bytes - self.earlier_bytes);
        let Some(remaining_bytes) = (done > 0).then(remaining_bytes).flatten() else {
            *self = RebuildMeter {
                earlier_bytes: received_bytes,
                windows: [sample; 2],
                last_progress: sample,
                status: None,
            };
            return;
        };
        if received_bytes > self.last_progress.bytes {
            self.last_progress = sample;
        }
        if now_ms >= self.windows[1].at_ms + SPEED_WINDOW_MS {
            self.windows = [self.windows[1], sample];
        }

        let start = self.windows[0];
        let remaining_ms = (u128::from(remaining_bytes) * u128::from(now_ms - start.at_ms))
            .checked_div((received_bytes - start.bytes).into());
        self.status = Some(JobStatus {
            name: REBUILD_JOB.to_owned(),
            subject: "replicas".to_owned(),
            progress: Some(JobProgress { done, total: done.saturating_add(remaining_bytes) }),
            remaining_seconds: remaining_ms.and_then(|ms| ms.div_ceil(1_000).try_into().ok()),
            stalled_seconds: (now_ms - self.last_progress.at_ms) / 1_000,
            ..JobStatus::default()
        });
    }

    /// Returns the status, or `None` if no rows are being copied.
    pub fn status(&self) -> Option<&JobStatus> {
        self.status.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_follows_the_recent_speed_and_a_stall_is_reported() {
        let (mut meter, mut now_ms, mut bytes) = (RebuildMeter::default(), 0, 0);
        let mut run_for_a_minute = |bytes_per_second: u64, remaining_bytes: Option<u64>| {
            for _ in 0..60 {
                (now_ms, bytes) = (now_ms + 1_000, bytes + bytes_per_second);
                meter.update(now_ms, bytes, || remaining_bytes);
            }
            let status = meter.status()?;
            Some((status.progress?.done, status.remaining_seconds, status.stalled_seconds))
        };
        assert_eq!(run_for_a_minute(10, Some(1_000)), Some((600, Some(100), 0)));
        assert_eq!(run_for_a_minute(100, Some(1_000)), Some((6_600, Some(10), 0)));
        assert_eq!(run_for_a_minute(0, Some(1_000)), Some((6_600, None, 60)));
        assert_eq!(run_for_a_minute(0, None), None);
        assert_eq!(run_for_a_minute(1, Some(5)), Some((60, Some(5), 0)));
    }
}
