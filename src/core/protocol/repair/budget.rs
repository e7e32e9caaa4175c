//! Throttles background work so that client requests take priority.
//!
//! Storing rows from peers, reading rows for peers, scrubbing, hinted handoff and
//! handoff of misplaced rows all draw on one time budget.
//!
//! Guarantees:
//!
//! - Under client load, background work runs in small sequential steps. Each step is followed by a
//!   delay proportional to its cost, so that the work gets its configured percentage of time.
//! - A slow store gets longer delays, up to `MAX_COST_FACTOR` times as long, whatever the cause.
//! - A node without client load is limited only by its transfer rate.
//! - Client load delays a step by at most `MAX_DELAY_MS`, so repair always finishes.
//!
//! The design follows PostgreSQL's cost-based vacuum delay, but measures time instead of counting
//! pages.

use std::collections::VecDeque;

use kinfold_causality::limits::Limit;

use super::transfer_rate::RateLimiter;
use crate::anti_entropy::MAX_BATCH_BYTES;

/// Default percentage of store time for background work under continuous client load. The goal is
/// to raise client p99 latency by at most 20%; the `background` benchmark measures that.
pub const DEFAULT_BACKGROUND_PERCENT: u32 = 20;
/// The default for copying whole replicas. Until that ends, another failure can lose data, so it may
/// about double client p99 latency.
const DEFAULT_REBUILD_PERCENT: u32 = 30;
/// Maximum delay after one step (batch) of background work. At 64 rows per step, an overloaded
/// store still ingests about 300 rows per second.
const MAX_DELAY_MS: u64 = 200;
/// Maximum unused time budget that background work may accumulate. Equals one tick interval,
/// because most background work starts on a tick.
const MAX_CREDIT_US: u64 = 10_000;
/// Window of the moving average of a background task's cost per batch. The latest batch has weight
/// `1 / COST_EWMA_WINDOW`.
const COST_EWMA_WINDOW: u64 = 8;
/// Fixed cost of one step (batch) of background work on an idle store: waking the store, and
/// starting and committing a transaction.
const STEP_OVERHEAD_US: u64 = 100;
/// Approximate store read/write throughput, in value bytes per microsecond.
const BYTES_PER_US: u64 = 100;
/// Caps the time charged for a batch of background work at this multiple of the batch's nominal
/// cost. Any further time is mostly spent waiting for client commits, and charging for that would
/// starve batches of one or two rows.
const MAX_COST_FACTOR: u64 = 4;
/// Window of the moving average of request load. The latest tick has weight `1 / LOAD_EWMA_WINDOW`,
/// so a pause in client traffic shows after 100 to 200 ms.
const LOAD_EWMA_WINDOW: u64 = 16;
/// Approximate value bytes per batch read for a peer under client load: about 70 typical rows, or
/// one millisecond.
const THROTTLED_BATCH_BYTES: usize = 64 << 10;
/// The same for rows in storage order, which are that much cheaper to read.
const THROTTLED_SEQUENTIAL_BYTES: usize = 256 << 10;
/// A batch read for a peer takes at most this share of a second at the transfer rate, so that all
/// waiting requests are served before they time out.
const MIN_BATCHES_PER_SECOND: u64 = 16;
/// Estimated cost of restoring one item from a backup, in microseconds. Covers the commits on three
/// nodes and the delay that those commits cause for clients. Halving this value raised client p99
/// latency by 40%.
const RESTORE_ITEM_COST_US: u64 = 2_000;
/// Items that one request of a restore writes at once on an idle node, which takes about 10 ms.
const RESTORE_ITEMS: usize = 250;
/// The same while clients use the node.
const THROTTLED_RESTORE_ITEMS: usize = 20;
/// The fixed-point value for 100% load, which means that requests arrived during every tick.
const FULL_LOAD: u64 = 1_000;

/// The kinds of background work. Each has its own cost estimate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BackgroundTask {
    /// Storing rows received from peers.
    RowIngest,
    /// Reading rows for a peer.
    PeerRead,
    /// Storing rows while this node copies whole replicas.
    RebuildIngest,
    /// Reading rows for a peer that copies whole replicas.
    RebuildRead,
    /// Reading rows for a low-priority scan, such as a backup.
    BackgroundScan,
    /// Loading Merkle trees, and indexing the rows that they lack.
    TreeLoad,
    /// Verifying rows.
    Scrub,
    /// Deleting the rows of dropped tables.
    TableDrop,
    /// Delivering a batch of hints to its target node.
    HintedHandoff,
    /// Offering a batch of misplaced rows to their primaries.
    MisplacedHandoff,
    /// Removing tombstones or expired items, including the replicas' vote that approves the
    /// removal.
    TombstoneGc,
}

impl BackgroundTask {
    /// Returns whether the rows that this task reads count towards the transfer rate.
    fn sends_rows(self) -> bool {
        matches!(
            self,
            BackgroundTask::PeerRead
                | BackgroundTask::RebuildRead
                | BackgroundTask::MisplacedHandoff
        )
    }
}

const TASK_KIND_COUNT: usize = BackgroundTask::TombstoneGc as usize + 1;

/// Nominal cost per item in microseconds, indexed by `BackgroundTask`.
///
/// The ingest cost was profiled on one core. The costs of peer reads and misplaced row handoff are
/// derived from the ingest cost. A rebuild only appends rows, which is cheaper than merging them.
///
/// Scans, Merkle leaves and hints are charged more than their store time, because other nodes also
/// process them and wait for the writer. With a seventh of the hint cost, client p99 latency was
/// 50% higher.
///
/// The values need not be exact: a batch is charged its measured time, clamped to between 1 and
/// `MAX_COST_FACTOR` times the nominal cost.
const ITEM_COST_US: [u64; TASK_KIND_COUNT] = [25, 10, 10, 10, 100, 25, 25, 25, 300, 10, 5];

/// Returns the expected cost of a background step on an otherwise idle store.
fn nominal_cost_us(task: BackgroundTask, item_count: usize, bytes: u64) -> u64 {
    let items_cost_us = (item_count as u64).saturating_mul(ITEM_COST_US[task as usize]);
    (STEP_OVERHEAD_US + bytes / BYTES_PER_US).saturating_add(items_cost_us)
}

/// Start and end time of one step (batch) of background work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepTiming {
    pub started_ms: u64,
    pub now_ms: u64,
}

/// A node's time budget for background work.
#[derive(Debug)]
pub(crate) struct BackgroundBudget {
    /// Whether a client or coordinator request arrived since the last tick.
    saw_request: bool,
    /// Whether a client request arrived since the last tick, not counting writes that restore a
    /// backup.
    saw_client_request: bool,
    /// Moving average of the fraction of ticks in which a client request arrived, not counting
    /// backup restores. `FULL_LOAD` means 100%.
    client_load: u64,
    /// Moving average of the fraction of ticks with any request, scaled to `FULL_LOAD`.
    request_load: u64,
    /// Percentage of time for background work under continuous client load.
    background_percent: u64,
    /// The same for the steps of a rebuild.
    rebuild_percent: u64,
    /// Whether this node is copying whole replicas of eventual tables.
    pub is_pulling: bool,
    /// Earliest monotonic time at which the next step (batch) of background work may start.
    next_step_at_us: u64,
    /// Estimated cost of one step (batch) of background work, indexed by `BackgroundTask`.
    estimated_cost_us: [u64; TASK_KIND_COUNT],
    /// FIFO queue of the background tasks that wait for their turn, without duplicates.
    wait_queue: VecDeque<BackgroundTask>,
    /// Whether each task has called `may_start_step` since the last tick.
    polled_since_tick: [bool; TASK_KIND_COUNT],
    /// Number of store files, each of which has its own share of background work.
    pub file_count: u32,
    /// Limits the rows that this node sends to peers.
    pub sent: RateLimiter,
    /// Limits the rows that this node fetches from peers.
    pub received: RateLimiter,
}

impl Default for BackgroundBudget {
    fn default() -> Self {
        BackgroundBudget {
            saw_request: false,
            saw_client_request: false,
            client_load: 0,
            request_load: 0,
            background_percent: DEFAULT_BACKGROUND_PERCENT.into(),
            rebuild_percent: DEFAULT_REBUILD_PERCENT.into(),
            is_pulling: false,
            next_step_at_us: 0,
            estimated_cost_us: [STEP_OVERHEAD_US; TASK_KIND_COUNT],
            wait_queue: VecDeque::new(),
            polled_since_tick: [false; TASK_KIND_COUNT],
            file_count: 1,
            sent: RateLimiter::default(),
            received: RateLimiter::default(),
        }
    }
}

impl BackgroundBudget {
    /// Sets the percentage of time for all background work, or the defaults. Panics unless it is 1 to 100.
    pub fn set_percent(&mut self, percent: Option<u32>) {
        assert!(matches!(percent, None | Some(1..=100)), "background percentage must be 1 to 100");
        self.background_percent = percent.unwrap_or(DEFAULT_BACKGROUND_PERCENT).into();
        self.rebuild_percent = percent.unwrap_or(DEFAULT_REBUILD_PERCENT).into();
    }

    /// Sets the limit on transfers in each direction. 0 removes it.
    pub fn set_transfer_rate(&mut self, bytes_per_second: u64) {
        self.sent.set_rate(bytes_per_second);
        self.received.set_rate(bytes_per_second);
    }

    /// Charges rows that were received and are stored outside the budget's steps. Under client load,
    /// the next fetch waits as long as it would after such a step.
    pub fn charge_received_rows(&mut self, row_count: usize, bytes: u64, now_ms: u64) {
        let cost_us = nominal_cost_us(BackgroundTask::RowIngest, row_count, bytes);
        let delay_us = self.cost_with_delay_us(BackgroundTask::RebuildIngest, cost_us) - cost_us;
        self.received.charge_at_least(bytes, delay_us.min(MAX_DELAY_MS * 1_000), now_ms);
    }

    /// Records a request from a client, or from another node on behalf of a client.
    pub fn on_request(&mut self) {
        self.saw_request = true;
    }

    /// Records client load: a client request, or a replica read on behalf of one. Not called for
    /// backup restores.
    pub fn on_client_request(&mut self) {
        self.saw_request = true;
        self.saw_client_request = true;
    }

    /// Returns how many items a restore writes at once, so that they share messages and commits.
    pub fn restore_chunk_items(&self) -> usize {
        if self.client_load > 0 { THROTTLED_RESTORE_ITEMS } else { RESTORE_ITEMS }
    }

    /// Returns how many milliseconds the runtime should sleep after restoring `items` items.
    /// Returns 0 if no other client uses this node.
    pub fn restore_delay_ms(&self, items: usize) -> u64 {
        let work_us = RESTORE_ITEM_COST_US * items as u64;
        work_us * (100 - self.background_percent) / self.background_percent * self.client_load
            / FULL_LOAD
            / 1_000
    }

    /// Updates the load averages and dequeues tasks that stopped polling. Called every few
    /// milliseconds.
    pub fn on_tick(&mut self) {
        let load_sample = |had_request: bool| if had_request { FULL_LOAD } else { 0 };
        let request_sample = load_sample(std::mem::take(&mut self.saw_request));
        let client_sample = load_sample(std::mem::take(&mut self.saw_client_request));
        self.client_load =
            (self.client_load * (LOAD_EWMA_WINDOW - 1) + client_sample) / LOAD_EWMA_WINDOW;
        let polled_since_tick = std::mem::take(&mut self.polled_since_tick);
        self.wait_queue.retain(|task| polled_since_tick[*task as usize]);
        // The division rounds down, so that the load can decay to zero.
        self.request_load =
            (self.request_load * (LOAD_EWMA_WINDOW - 1) + request_sample) / LOAD_EWMA_WINDOW;
    }

    /// Returns whether there is recent client load, in which case background work is throttled.
    pub fn is_under_load(&self) -> bool {
        self.request_load > 0
    }

    /// Returns `throttled_size` under client load and `idle_size` otherwise.
    pub fn step_size(&self, idle_size: usize, throttled_size: usize) -> usize {
        if self.is_under_load() { throttled_size } else { idle_size }
    }

    /// Returns the approximate limit on value bytes per batch read for a peer.
    pub fn batch_bytes(&self) -> usize {
        self.limit_batch_bytes(THROTTLED_BATCH_BYTES)
    }

    /// Like [`BackgroundBudget::batch_bytes`], for rows in storage order.
    pub fn sequential_batch_bytes(&self) -> usize {
        self.limit_batch_bytes(THROTTLED_SEQUENTIAL_BYTES)
    }

    fn limit_batch_bytes(&self, throttled_bytes: usize) -> usize {
        let max_bytes = self.step_size(MAX_BATCH_BYTES, throttled_bytes) as u64;
        let max_bytes = max_bytes.min(self.sent.bytes_per_second() / MIN_BATCHES_PER_SECOND);
        Limit::TransferBytes.or(max_bytes as usize)
    }

    /// Returns whether `task` may start a batch of background work now. Waiting tasks are served in
    /// FIFO order, but must call this method on every tick to stay queued.
    pub fn may_start_step(&mut self, task: BackgroundTask, now_ms: u64) -> bool {
        if task.sends_rows() && now_ms < self.sent.ready_at_ms() {
            return false;
        }
        if !self.is_under_load() {
            return true;
        }
        self.polled_since_tick[task as usize] = true;
        let is_due = now_ms.saturating_mul(1_000) >= self.next_step_at_us;
        let first_waiter = self.wait_queue.front().copied();
        if is_due && first_waiter.is_none_or(|first_waiter| first_waiter == task) {
            self.wait_queue.pop_front();
            return true;
        }
        if !self.wait_queue.contains(&task) {
            self.wait_queue.push_back(task);
        }
        false
    }

    /// Charges the budget the estimated cost of a step (batch) of background work that starts now.
    pub fn start_step(&mut self, task: BackgroundTask, now_ms: u64) {
        let now_us = now_ms.saturating_mul(1_000);
        let delay_us = self.cost_with_delay_us(task, self.estimated_cost_us[task as usize]);
        let earliest_start_us = now_us.saturating_sub(MAX_CREDIT_US);
        self.next_step_at_us = self
            .next_step_at_us
            .max(earliest_start_us)
            .saturating_add(delay_us)
            .min(now_us.saturating_add(MAX_DELAY_MS * 1_000));
    }

    /// Corrects the time budget and the cost estimate with the actual cost of a finished batch of
    /// background work. Without client load, batches overlap and their durations are not meaningful,
    /// so only their bytes count.
    pub fn finish_step(
        &mut self,
        task: BackgroundTask,
        item_count: usize,
        bytes: u64,
        timing: StepTiming,
    ) {
        if task.sends_rows() {
            self.sent.charge(bytes, timing.now_ms);
        }
        if !self.is_under_load() {
            return;
        }
        let nominal_cost_us = nominal_cost_us(task, item_count, bytes);
        let max_cost_us = nominal_cost_us.saturating_mul(MAX_COST_FACTOR);
        let elapsed_us = timing.now_ms.saturating_sub(timing.started_ms) * 1_000;
        // Reads for peers are spread over the files, and run in parallel.
        let is_read = matches!(task, BackgroundTask::PeerRead | BackgroundTask::RebuildRead);
        let parallelism = if is_read { self.file_count } else { 1 };
        let cost_us = elapsed_us.clamp(nominal_cost_us, max_cost_us) / u64::from(parallelism);
        let estimated_us = self.estimated_cost_us[task as usize];
        let latest_next_step_us = (timing.now_ms + MAX_DELAY_MS).saturating_mul(1_000);
        self.next_step_at_us = (self.next_step_at_us + self.cost_with_delay_us(task, cost_us))
            .saturating_sub(self.cost_with_delay_us(task, estimated_us))
            .min(latest_next_step_us);
        self.estimated_cost_us[task as usize] =
            (estimated_us * (COST_EWMA_WINDOW - 1)).saturating_add(cost_us) / COST_EWMA_WINDOW;
    }

    /// Returns `work_us` plus the throttling delay that it incurs at the current load.
    fn cost_with_delay_us(&self, task: BackgroundTask, work_us: u64) -> u64 {
        let percent = match task {
            BackgroundTask::RebuildIngest | BackgroundTask::RebuildRead => self.rebuild_percent,
            _ => self.background_percent,
        };
        let delay_us = work_us.saturating_mul(100 - percent) / percent;
        work_us.saturating_add(delay_us * self.request_load / FULL_LOAD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timing_ending_at(now_ms: u64, duration_ms: u64) -> StepTiming {
        StepTiming { started_ms: now_ms - duration_ms, now_ms }
    }

    /// Returns the budget of a node under continuous client load.
    fn budget_under_load(percent: u32) -> BackgroundBudget {
        let mut budget = BackgroundBudget::default();
        budget.set_percent(Some(percent));
        for _ in 0..200 {
            budget.on_request();
            budget.on_tick();
        }
        budget
    }

    /// Counts the sequential steps that start during ten seconds of client load, if each handles
    /// `rows` rows and takes `step_duration_ms`.
    fn count_steps(percent: u32, rows: usize, step_duration_ms: u64) -> u64 {
        let mut budget = budget_under_load(percent);
        let mut steps_started = 0;
        let mut step_started_ms = None;
        for now_ms in 100_000..110_000 {
            if now_ms % 10 == 0 {
                budget.on_request();
                budget.on_tick();
            }
            if let Some(started_ms) = step_started_ms
                && now_ms >= started_ms + step_duration_ms
            {
                let timing = StepTiming { started_ms, now_ms };
                budget.finish_step(BackgroundTask::RowIngest, rows, 0, timing);
                step_started_ms = None;
            }
            if step_started_ms.is_none() && budget.may_start_step(BackgroundTask::RowIngest, now_ms)
            {
                budget.start_step(BackgroundTask::RowIngest, now_ms);
                step_started_ms = Some(now_ms);
                steps_started += 1;
            }
        }
        steps_started
    }

    #[test]
    fn background_work_gets_configured_percentage_under_load() {
        // With a 20% budget, each 5 ms batch is followed by a 20 ms delay, which gives 400 batches
        // in ten seconds.
        let steps_started = count_steps(20, 100, 5);
        assert!((380..=440).contains(&steps_started), "{steps_started}");
        // Doubling the batch duration to 10 ms halves the number of background batches.
        let slow_store_steps = count_steps(20, 100, 10);
        assert!((190..=220).contains(&slow_store_steps), "{slow_store_steps}");
        // Time budgets of 50% and 100% allow proportionally more background batches than 20% does.
        let half_budget_steps = count_steps(50, 100, 5);
        assert!((950..=1_050).contains(&half_budget_steps), "{half_budget_steps}");
        let full_budget_steps = count_steps(100, 100, 5);
        assert!((1_900..=2_000).contains(&full_budget_steps), "{full_budget_steps}");
    }

    #[test]
    fn rebuild_gets_a_larger_share_unless_a_percentage_is_set() {
        use BackgroundTask::{RebuildIngest, RebuildRead, Scrub};
        let mut budget = budget_under_load(20);
        let mut shares = |percent| {
            budget.set_percent(percent);
            [RebuildIngest, RebuildRead, Scrub]
                .map(|task| 100_000 / budget.cost_with_delay_us(task, 1_000))
        };
        assert_eq!(shares(None), [30, 30, 20]);
        assert_eq!(shares(Some(20)), [20; 3]);
    }

    #[test]
    fn time_spent_waiting_is_not_charged() {
        // Each batch of 2 rows takes 10 ms, of which only 150 us is work and the rest is waiting
        // for clients. Charging the full 10 ms would allow only one batch per 50 ms.
        let steps_started = count_steps(20, 2, 10);
        assert!(steps_started >= 900, "{steps_started}");
        // A large batch is charged its nominal cost even if it took no measurable time.
        let zero_duration_step_count = count_steps(20, 400, 0);
        assert!(zero_duration_step_count <= 220, "{zero_duration_step_count}");
    }

    #[test]
    fn step_cost_includes_bytes() {
        let mut budget = budget_under_load(20);
        budget.start_step(BackgroundTask::PeerRead, 60_000);
        let read_timing = timing_ending_at(60_010, 10);
        budget.finish_step(BackgroundTask::PeerRead, 1, 1 << 20, read_timing);
        assert!(!budget.may_start_step(BackgroundTask::PeerRead, 60_030));
        assert!(budget.may_start_step(BackgroundTask::PeerRead, 60_060));
    }

    #[test]
    fn background_work_progresses_on_slow_store() {
        let steps_started = {
            let mut budget = budget_under_load(1);
            let mut steps_started = 0;
            for now_ms in 100_000..110_000 {
                budget.on_request();
                if budget.may_start_step(BackgroundTask::RowIngest, now_ms) {
                    budget.start_step(BackgroundTask::RowIngest, now_ms);
                    let slow_timing = timing_ending_at(now_ms, 60_000);
                    budget.finish_step(BackgroundTask::RowIngest, 1_000_000, 1 << 40, slow_timing);
                    steps_started += 1;
                }
            }
            steps_started
        };
        assert!(steps_started >= 10_000 / (MAX_DELAY_MS + 1), "{steps_started}");
    }

    #[test]
    fn throttling_stops_when_client_load_stops() {
        let mut budget = budget_under_load(20);
        budget.start_step(BackgroundTask::HintedHandoff, 1_000);
        budget.finish_step(BackgroundTask::HintedHandoff, 1_000, 0, timing_ending_at(1_000, 100));
        assert!(!budget.may_start_step(BackgroundTask::HintedHandoff, 1_000));
        for _ in 0..100 {
            budget.on_tick();
        }
        assert!(!budget.is_under_load());
        assert!(budget.may_start_step(BackgroundTask::HintedHandoff, 1_000));
        assert_eq!(budget.step_size(512, 64), 512);
    }

    #[test]
    fn restore_is_throttled_only_by_other_clients() {
        let mut budget = budget_under_load(20);
        assert_eq!((budget.restore_delay_ms(100), budget.restore_chunk_items()), (0, 250));
        for _ in 0..200 {
            budget.on_client_request();
            budget.on_tick();
        }
        assert_eq!(budget.restore_chunk_items(), 20);
        // With a 20% budget, 20 ms of work incurs an 80 ms delay.
        let delay_ms = budget.restore_delay_ms(10);
        assert!((78..=80).contains(&delay_ms), "{delay_ms}");
    }

    #[test]
    fn light_load_causes_little_throttling() {
        let mut budget = BackgroundBudget::default();
        // Simulate one request per second.
        for tick in 0..1_000 {
            if tick % 100 == 0 {
                budget.on_request();
            }
            budget.on_tick();
        }
        for _ in 0..8 {
            budget.start_step(BackgroundTask::TreeLoad, 10_000);
            budget.finish_step(BackgroundTask::TreeLoad, 256, 0, timing_ending_at(10_000, 1));
        }
        assert!(budget.may_start_step(BackgroundTask::TreeLoad, 10_010), "{budget:?}");
    }

    #[test]
    fn cost_estimates_are_per_task() {
        let mut budget = budget_under_load(20);
        for now_ms in 1..100 {
            budget.finish_step(
                BackgroundTask::MisplacedHandoff,
                100_000,
                0,
                timing_ending_at(now_ms * 10_000, 1_000),
            );
            budget.finish_step(
                BackgroundTask::TreeLoad,
                1,
                0,
                timing_ending_at(now_ms * 10_000, 1),
            );
        }
        budget.start_step(BackgroundTask::TreeLoad, 2_000_000);
        assert!(budget.may_start_step(BackgroundTask::MisplacedHandoff, 2_000_010), "{budget:?}");
        budget.start_step(BackgroundTask::MisplacedHandoff, 2_000_010);
        assert!(!budget.may_start_step(BackgroundTask::TreeLoad, 2_000_100), "{budget:?}");
    }

    #[test]
    fn no_task_starves_another() {
        let mut budget = budget_under_load(20);
        let mut steps_per_task = [0; TASK_KIND_COUNT];
        for tick in 0..1_000 {
            let now_ms = 100_000 + tick * 10;
            budget.on_request();
            budget.on_tick();
            // The first task always polls first; the last task stops polling after 100 ticks.
            for task in
                [BackgroundTask::TreeLoad, BackgroundTask::RowIngest, BackgroundTask::TombstoneGc]
            {
                let stopped_polling = task == BackgroundTask::TombstoneGc && tick > 100;
                if !stopped_polling && budget.may_start_step(task, now_ms) {
                    budget.start_step(task, now_ms);
                    budget.finish_step(task, 10_000, 0, timing_ending_at(now_ms, 100));
                    steps_per_task[task as usize] += 1;
                }
            }
        }
        let [ingest_steps, merkle_steps] = [BackgroundTask::RowIngest, BackgroundTask::TreeLoad]
            .map(|task| steps_per_task[task as usize]);
        assert!(ingest_steps >= 20 && merkle_steps >= 20, "{steps_per_task:?}");
        assert!(merkle_steps <= ingest_steps + 2, "{steps_per_task:?}");
    }
}
