//! Paces the scrub, in which the store reads its files sequentially to find corrupt and lost rows.
//!
//! The store keeps each file's position, so a restart does not start the scrub over. The files take
//! turns. A *round* ends when each has completed a pass, and all Merkle trees are then loaded again.
//!
//! Guarantees: a small store is scrubbed every [`INTERVALS_PER_ROUND`] anti-entropy intervals. A
//! larger one takes longer at the same rate, but at most [`MAX_ROUND_MS`] unless the background
//! budget slows it down.

use std::collections::VecDeque;

use kinfold_causality::limits::Limit;

use super::budget::{BackgroundTask, StepTiming};
use crate::effect::{ScrubProgress, ScrubReport, StoreRequest, StoreResult};
use crate::io::{Io, Job};
use crate::trees::MerkleTrees;

/// Minimum number of anti-entropy intervals between the starts of two rounds.
const INTERVALS_PER_ROUND: u64 = 10;
/// The row bytes that the scrub reads in that time: 56 kB/s with the default interval.
const BYTES_PER_ROUND: u64 = 32 << 20;
/// The scrub reads faster if a round would otherwise take longer than this: 2 MB/s for a terabyte.
const MAX_ROUND_MS: u64 = 6 * 24 * 3_600_000;
/// The bytes charged per row besides its contents: its key, and its share of the page.
const ROW_OVERHEAD_BYTES: u64 = 64;
/// Rows per step. A step blocks writes to the file for a fraction of a millisecond.
const STEP_ROWS: usize = 64;
/// The unused time for which the scrub may catch up. Steps start on ticks, so they are always late.
const MAX_LAG_MS: u64 = 100;
/// Delay after a store error.
const RETRY_DELAY_MS: u64 = 1_000;

/// Schedules the store requests of the scrub.
#[derive(Default)]
pub(crate) struct Scrubber {
    /// Number of files in the store, or 0 before its first reply.
    file_count: u32,
    /// The files that have not finished the current round, in the order of their next steps.
    unfinished_files: VecDeque<u32>,
    /// The file and start time of the step in flight.
    step: Option<(u32, u64)>,
    /// When the latest round started, or `None` before the first.
    round_started_ms: Option<u64>,
    /// The time from which the last step's pause counts.
    paused_since_ms: u64,
    /// The bytes that the last step read.
    step_bytes: u64,
    /// The estimated size of the store.
    store_bytes: u64,
}

impl Scrubber {
    /// Starts the next step if it is due and the background budget allows.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        let now_ms = io.now.monotonic_ms;
        let round_ms =
            io.repair_settings.anti_entropy_interval_ms.saturating_mul(INTERVALS_PER_ROUND);
        let round_ms = round_ms.min(MAX_ROUND_MS);
        let resume_ms = self.paused_since_ms + self.pause_ms(round_ms);
        if self.step.is_some() || now_ms < resume_ms {
            return;
        }
        if self.unfinished_files.is_empty() {
            // The store cannot scrub until it has recovered the trees.
            let is_due = |started_ms| now_ms >= started_ms + round_ms;
            if !self.round_started_ms.map_or(trees.all_built(), is_due) {
                return;
            }
            self.round_started_ms = Some(now_ms);
            self.unfinished_files = (0..self.file_count.max(1)).collect();
        }
        if io.budget.may_start_step(BackgroundTask::Scrub, now_ms)
            && let Some(file) = self.unfinished_files.pop_front()
        {
            io.budget.start_step(BackgroundTask::Scrub, now_ms);
            self.step = Some((file, now_ms));
            self.paused_since_ms = resume_ms.max(now_ms.saturating_sub(MAX_LAG_MS));
            let max_rows = Limit::LeafScanRows.or(STEP_ROWS);
            io.store(Job::Scrub, StoreRequest::Scrub { file, max_rows });
        }
    }

    /// Returns the time that the last step's bytes take at the scrub's rate.
    fn pause_ms(&self, round_ms: u64) -> u64 {
        let time_at = |bytes: u64, ms: u64| self.step_bytes.saturating_mul(ms) / bytes.max(1);
        time_at(BYTES_PER_ROUND, round_ms).min(time_at(self.store_bytes, MAX_ROUND_MS))
    }

    /// Handles the result of a step, and schedules the load of any trees that it affects.
    pub fn on_reply(
        &mut self,
        io: &mut Io<'_>,
        trees: &mut MerkleTrees,
        reply: StoreResult<ScrubReport>,
    ) {
        let Some((file, started_ms)) = self.step.take() else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        let rows_read = reply.as_ref().map_or(0, |report| report.rows_read);
        io.budget.finish_step(
            BackgroundTask::Scrub,
            rows_read,
            0,
            StepTiming { started_ms, now_ms },
        );
        let Ok(report) = reply else {
            self.unfinished_files.push_back(file);
            (self.paused_since_ms, self.step_bytes) = (now_ms + RETRY_DELAY_MS, 0);
            return;
        };

        if self.file_count == 0 {
            self.file_count = report.file_count;
            io.budget.file_count = report.file_count;
            self.unfinished_files.extend(1..report.file_count);
        }
        io.counters.rows_scrubbed += rows_read as u64;
        self.step_bytes = report.bytes_read + rows_read as u64 * ROW_OVERHEAD_BYTES;
        self.store_bytes = report.file_bytes.saturating_mul(report.file_count.into());

        report.damaged_partitions.into_iter().for_each(|partition| trees.reload(partition));
        match report.progress {
            ScrubProgress::Running => self.unfinished_files.push_back(file),
            ScrubProgress::PassComplete => {}
            ScrubProgress::IndexRebuilding => {
                for partition in trees.partitions().filter(|p| p.0 % report.file_count == file) {
                    io.counters.trees_corrected += u64::from(trees.is_built(partition));
                    trees.unload(partition);
                }
            }
        }
        if self.unfinished_files.is_empty() {
            io.counters.scrub_passes += 1;
            trees.partitions().for_each(|partition| trees.reload(partition));
        }
        self.tick(io, trees);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::tests::test_node::TestNode;

    /// Scrubs a store of two files for `duration_ms`, with rows of about 1 kB. Returns the bytes read
    /// from each file.
    fn scrubbed_bytes(store_bytes: u64, duration_ms: u64) -> [u64; 2] {
        let (mut node, mut scrubber) = (TestNode::new(), Scrubber::default());
        let (mut trees, mut bytes) = (MerkleTrees::with_one_partition(), [0; 2]);
        let (step_bytes, file_bytes) = (1_024 * STEP_ROWS as u64, store_bytes / 2);
        while node.node_state.now.monotonic_ms < duration_ms {
            scrubber.tick(&mut node.io(), &trees);
            while let Some((_, StoreRequest::Scrub { file, .. })) = node.take_store_requests().pop()
            {
                bytes[file as usize] += step_bytes;
                let is_last = bytes[file as usize].is_multiple_of(file_bytes);
                let report = ScrubReport {
                    progress: if is_last {
                        ScrubProgress::PassComplete
                    } else {
                        ScrubProgress::Running
                    },
                    file_count: 2,
                    file_bytes,
                    rows_read: STEP_ROWS,
                    bytes_read: step_bytes - ROW_OVERHEAD_BYTES * STEP_ROWS as u64,
                    damaged_partitions: Default::default(),
                };
                scrubber.on_reply(&mut node.io(), &mut trees, Ok(report));
            }
            node.advance_time(10);
        }
        bytes
    }

    #[test]
    fn small_store_is_scrubbed_once_per_round() {
        assert_eq!(scrubbed_bytes(2 << 20, 1_500_000), [3 << 20; 2]);
    }

    #[test]
    fn rate_is_constant_until_a_round_would_take_a_week() {
        let ten_minutes_ms = 600_000;
        let [first_file, second_file] = scrubbed_bytes(4 << 30, ten_minutes_ms);
        assert!(first_file.abs_diff(BYTES_PER_ROUND / 2) < 1 << 18, "{first_file}");
        assert!(first_file.abs_diff(second_file) < 1 << 18, "the files take turns");

        let terabyte = 1 << 40;
        let bytes: u64 = scrubbed_bytes(terabyte, ten_minutes_ms).iter().sum();
        let round_hours = terabyte / bytes / 6;
        assert!((5 * 24..7 * 24).contains(&round_hours), "{round_hours} hours");
    }
}
