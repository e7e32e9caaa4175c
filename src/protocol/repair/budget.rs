//! Throttles background work so that client requests take priority.
//!
//! Storing rows from peers, reading rows for peers, building Merkle trees, hinted handoff and
//! handoff of misplaced rows all draw on one time budget.
//!
//! Guarantees:
//!
//! - Under client load, background work runs in small sequential steps. Each step is followed by a
//!   delay proportional to its cost, so that the work gets its configured percentage of time.
//! - A slow store gets longer delays, up to `MAX_COST_FACTOR` times as long, whatever the cause.
//! - A node without client load is not throttled.
//! - A step starts at least every `MAX_DELAY_MS` under any load, so repair always finishes.
//!
//! The design follows PostgreSQL's cost-based vacuum delay, but measures time instead of counting
//! pages.

use std::collections::VecDeque;

use super::super::exchange::MAX_BATCH_BYTES;

/// Default percentage of store time for background work under continuous client load. The goal is
/// to raise client p99 latency by at most 20%; docs/performance.md has the measurements.
pub const DEFAULT_BACKGROUND_PERCENT: u32 = 20;
/// Maximum delay after one step. At 64 rows per step, an overloaded store still ingests about 300
/// rows per second.
const MAX_REST_MS: u64 = 200;
/// Maximum unused budget that carries over: one tick interval, because most steps start on a tick.
const MAX_CREDIT_US: u64 = 10_000;
/// The latest step has weight 1/N in the moving average of its task's cost.
const COST_MEMORY: u64 = 8;
/// Fixed cost of a step on an idle store: waking the store, and starting and committing a
/// transaction.
const STEP_US: u64 = 100;
/// Approximate store read/write throughput, in value bytes per microsecond.
const BYTES_PER_US: u64 = 100;
/// Caps the charge for a step at this multiple of its nominal cost. A step that takes longer was
/// mostly waiting, usually for client commits, and charging for that would starve steps of one or
/// two rows.
const MOST_TIMES: u64 = 4;
/// The latest tick has weight 1/N in the moving average of the load, so a pause in client traffic
/// shows after 100 to 200 ms.
const PRESSURE_MEMORY: u64 = 16;
/// Approximate value bytes per batch read for a peer under client load: about 70 typical rows, or
/// one millisecond.
const POLITE_BATCH_BYTES: usize = 64 << 10;
/// Cost of restoring one item, in microseconds: commits on three nodes, plus the time that clients
/// wait for them. With half this value, client p99 latency was 1.4 times as high.
const RESTORED_ITEM_US: u64 = 2_000;
/// Fixed-point load value that means requests arrived in every tick interval.
const WHOLE: u64 = 1_000;

/// The kinds of background work. Each has its own cost estimate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Chore {
    /// Storing rows received from peers.
    TakingIn,
    /// Reading rows for a peer.
    Reading,
    /// Reading rows for a low-priority scan, such as a backup.
    Paging,
    /// Computing Merkle leaves from rows.
    TreeBuilder,
    /// Delivering a batch of hints to its target node.
    Hinting,
    /// Offering a batch of misplaced rows to their primaries.
    Sweeping,
    /// Voting on and removing tombstones or expired items.
    Reaper,
}

const KINDS: usize = Chore::Reaper as usize + 1;

/// Nominal cost per item in microseconds, indexed by `BackgroundTask`.
///
/// The ingest cost comes from profiling nodes on one core; the costs of peer reads and misplaced
/// row handoff are estimated from it. Scans, leaves and hints are charged more than their store
/// time, because other nodes also work on them and wait for the writer. With a seventh of the hint
/// cost, client p99 latency was 50% higher. Errors here have a bounded effect: a step is charged
/// its measured time, clamped to between 1 and `MAX_COST_FACTOR` times the nominal cost.
const ITEM_US: [u64; KINDS] = [25, 10, 100, 25, 300, 10, 5];

/// Returns the expected cost of a background step on an otherwise idle store.
fn price_us(chore: Chore, items: usize, bytes: u64) -> u64 {
    let items_us = (items as u64).saturating_mul(ITEM_US[chore as usize]);
    (STEP_US + bytes / BYTES_PER_US).saturating_add(items_us)
}

/// Start and end time of a background step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Took {
    pub begun_ms: u64,
    pub now_ms: u64,
}

/// A node's time budget for background work.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Whether a client or coordinator request arrived since the last tick.
    asked: bool,
    /// Whether a request other than a restore write arrived since the last tick.
    served: bool,
    /// Moving average of the fraction of ticks with a non-restore request, scaled to `FULL_LOAD`.
    serving: u64,
    /// Moving average of the fraction of ticks with any request, scaled to `FULL_LOAD`.
    pressure: u64,
    /// Percentage of time for background work under continuous client load.
    percent: u64,
    /// Earliest monotonic time at which the next step may start.
    free_us: u64,
    /// Estimated cost of one step, per task kind.
    cost_us: [u64; KINDS],
    /// FIFO queue of the tasks that wait to run a step, without duplicates.
    line: VecDeque<Chore>,
    /// Whether each task has called `may_start_step` since the last tick.
    asks: [bool; KINDS],
}

impl Default for Budget {
    fn default() -> Self {
        Budget {
            asked: false,
            served: false,
            serving: 0,
            pressure: 0,
            percent: DEFAULT_BACKGROUND_PERCENT.into(),
            free_us: 0,
            cost_us: [STEP_US; KINDS],
            line: VecDeque::new(),
            asks: [false; KINDS],
        }
    }
}

impl Budget {
    /// Sets the percentage of time for background work. Panics unless it is 1 to 100.
    pub fn set_percent(&mut self, percent: u32) {
        assert!((1..=100).contains(&percent), "work that never ends");
        self.percent = percent.into();
    }

    /// Records a request from a client, or from another node on behalf of a client.
    pub fn on_request(&mut self) {
        self.asked = true;
    }

    /// Records a client request other than a restore, or a peer's read on behalf of such a request.
    pub fn on_client(&mut self) {
        self.asked = true;
        self.served = true;
    }

    /// Returns how many milliseconds the runtime should sleep after restoring `items` items.
    /// Returns 0 if no other client uses this node.
    pub fn rest_after_restoring_ms(&self, items: usize) -> u64 {
        let work_us = RESTORED_ITEM_US * items as u64;
        work_us * (100 - self.percent) / self.percent * self.serving / WHOLE / 1_000
    }

    /// Updates the load averages and dequeues tasks that stopped polling. Called every few
    /// milliseconds.
    pub fn on_tick(&mut self) {
        let share = |was: bool| if was { WHOLE } else { 0 };
        let latest = share(std::mem::take(&mut self.asked));
        let served = share(std::mem::take(&mut self.served));
        self.serving = (self.serving * (PRESSURE_MEMORY - 1) + served) / PRESSURE_MEMORY;
        let asks = std::mem::take(&mut self.asks);
        self.line.retain(|chore| asks[*chore as usize]);
        // The division rounds down, so that the load can decay to zero.
        self.pressure = (self.pressure * (PRESSURE_MEMORY - 1) + latest) / PRESSURE_MEMORY;
    }

    /// Returns whether there is recent client load, in which case background work is throttled.
    pub fn is_pressed(&self) -> bool {
        self.pressure > 0
    }

    /// Returns `throttled_size` under client load and `idle_size` otherwise.
    pub fn step_size(&self, alone: usize, pressed: usize) -> usize {
        if self.is_pressed() { pressed } else { alone }
    }

    /// Returns the approximate limit on value bytes per batch read for a peer.
    pub fn batch_bytes(&self) -> usize {
        self.step_size(MAX_BATCH_BYTES, POLITE_BATCH_BYTES)
    }

    /// Returns whether `task` may start a step now. Tasks that must wait are served in FIFO order,
    /// provided that they poll on every tick.
    pub fn may_begin(&mut self, chore: Chore, now_ms: u64) -> bool {
        if !self.is_pressed() {
            return true;
        }
        self.asks[chore as usize] = true;
        let is_time = now_ms.saturating_mul(1_000) >= self.free_us;
        let first = self.line.front().copied();
        if is_time && first.is_none_or(|first| first == chore) {
            self.line.pop_front();
            return true;
        }
        if !self.line.contains(&chore) {
            self.line.push_back(chore);
        }
        false
    }

    /// Charges the budget the estimated cost of a step that starts now.
    pub fn begin(&mut self, chore: Chore, now_ms: u64) {
        let now_us = now_ms.saturating_mul(1_000);
        let rest_us = self.with_rest(self.cost_us[chore as usize]);
        let credit_from_us = now_us.saturating_sub(MAX_CREDIT_US);
        self.free_us = self
            .free_us
            .max(credit_from_us)
            .saturating_add(rest_us)
            .min(now_us.saturating_add(MAX_REST_MS * 1_000));
    }

    /// Charges or refunds the difference between a finished step's actual and estimated cost, and
    /// updates the estimate. Does nothing without client load: steps then run concurrently, so
    /// their durations are not meaningful.
    pub fn on_done(&mut self, chore: Chore, items: usize, bytes: u64, took: Took) {
        if !self.is_pressed() {
            return;
        }
        let price_us = price_us(chore, items, bytes);
        let most_us = price_us.saturating_mul(MOST_TIMES);
        let took_us = took.now_ms.saturating_sub(took.begun_ms) * 1_000;
        let cost_us = took_us.clamp(price_us, most_us);
        let thought_us = self.cost_us[chore as usize];
        let most_free_us = (took.now_ms + MAX_REST_MS).saturating_mul(1_000);
        self.free_us = (self.free_us + self.with_rest(cost_us))
            .saturating_sub(self.with_rest(thought_us))
            .min(most_free_us);
        self.cost_us[chore as usize] =
            (thought_us * (COST_MEMORY - 1)).saturating_add(cost_us) / COST_MEMORY;
    }

    /// Returns `work_us` plus the throttling delay that it incurs at the current load.
    fn with_rest(&self, work_us: u64) -> u64 {
        let rest_us = work_us.saturating_mul(100 - self.percent) / self.percent;
        work_us.saturating_add(rest_us * self.pressure / WHOLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn took(now_ms: u64, ms: u64) -> Took {
        Took { begun_ms: now_ms - ms, now_ms }
    }

    /// Returns the budget of a node under continuous client load.
    fn pressed(percent: u32) -> Budget {
        let mut budget = Budget::default();
        budget.set_percent(percent);
        for _ in 0..200 {
            budget.on_request();
            budget.on_tick();
        }
        budget
    }

    /// Counts the sequential steps that start during ten seconds of client load, if each handles
    /// `rows` rows and takes `step_duration_ms`.
    fn steps(percent: u32, rows: usize, took_ms: u64) -> u64 {
        let mut budget = pressed(percent);
        let mut begun = 0;
        let mut under_way_since = None;
        for now_ms in 100_000..110_000 {
            if now_ms % 10 == 0 {
                budget.on_request();
                budget.on_tick();
            }
            if let Some(begun_ms) = under_way_since
                && now_ms >= begun_ms + took_ms
            {
                let took = Took { begun_ms, now_ms };
                budget.on_done(Chore::TakingIn, rows, 0, took);
                under_way_since = None;
            }
            if under_way_since.is_none() && budget.may_begin(Chore::TakingIn, now_ms) {
                budget.begin(Chore::TakingIn, now_ms);
                under_way_since = Some(now_ms);
                begun += 1;
            }
        }
        begun
    }

    #[test]
    fn clients_that_ask_all_the_time_leave_a_share_of_time() {
        // A 5 ms step plus a 20 ms delay gives 400 steps in ten seconds.
        let begun = steps(20, 100, 5);
        assert!((380..=440).contains(&begun), "{begun}");
        // A store that takes twice as long gets half as many steps.
        let slow = steps(20, 100, 10);
        assert!((190..=220).contains(&slow), "{slow}");
        // Budgets of 50% and 100% allow proportionally more steps.
        let half = steps(50, 100, 5);
        assert!((950..=1_050).contains(&half), "{half}");
        let all = steps(100, 100, 5);
        assert!((1_900..=2_000).contains(&all), "{all}");
    }

    #[test]
    fn time_spent_waiting_is_not_charged() {
        // Two rows cost 150 us; the rest of the 10 ms is contention with clients. Charging all of
        // it would allow only one step per 50 ms.
        let begun = steps(20, 2, 10);
        assert!(begun >= 900, "{begun}");
        // A large batch is charged its nominal cost even if it took no measurable time.
        let quick = steps(20, 400, 0);
        assert!(quick <= 220, "{quick}");
    }

    #[test]
    fn bytes_are_work() {
        let mut budget = pressed(20);
        budget.begin(Chore::Reading, 60_000);
        let megabyte = took(60_010, 10);
        budget.on_done(Chore::Reading, 1, 1 << 20, megabyte);
        assert!(!budget.may_begin(Chore::Reading, 60_030));
        assert!(budget.may_begin(Chore::Reading, 60_060));
    }

    #[test]
    fn work_comes_to_its_end_however_slow_the_store_is() {
        let begun = {
            let mut budget = pressed(1);
            let mut begun = 0;
            for now_ms in 100_000..110_000 {
                budget.on_request();
                if budget.may_begin(Chore::TakingIn, now_ms) {
                    budget.begin(Chore::TakingIn, now_ms);
                    let long = took(now_ms, 60_000);
                    budget.on_done(Chore::TakingIn, 1_000_000, 1 << 40, long);
                    begun += 1;
                }
            }
            begun
        };
        assert!(begun >= 10_000 / (MAX_REST_MS + 1), "{begun}");
    }

    #[test]
    fn nobody_rests_for_clients_that_are_gone() {
        let mut budget = pressed(20);
        budget.begin(Chore::Hinting, 1_000);
        budget.on_done(Chore::Hinting, 1_000, 0, took(1_000, 100));
        assert!(!budget.may_begin(Chore::Hinting, 1_000));
        for _ in 0..100 {
            budget.on_tick();
        }
        assert!(!budget.is_pressed());
        assert!(budget.may_begin(Chore::Hinting, 1_000));
        assert_eq!(budget.step_size(512, 64), 512);
    }

    #[test]
    fn a_restore_rests_for_clients_and_not_for_itself() {
        let mut budget = pressed(20);
        assert_eq!(budget.rest_after_restoring_ms(100), 0);
        for _ in 0..200 {
            budget.on_client();
            budget.on_tick();
        }
        // With a 20% budget, 20 ms of work incurs an 80 ms delay.
        let rest_ms = budget.rest_after_restoring_ms(10);
        assert!((78..=80).contains(&rest_ms), "{rest_ms}");
    }

    #[test]
    fn few_requests_hold_up_little() {
        let mut budget = Budget::default();
        // One request a second.
        for tick in 0..1_000 {
            if tick % 100 == 0 {
                budget.on_request();
            }
            budget.on_tick();
        }
        for _ in 0..8 {
            budget.begin(Chore::TreeBuilder, 10_000);
            budget.on_done(Chore::TreeBuilder, 256, 0, took(10_000, 1));
        }
        assert!(budget.may_begin(Chore::TreeBuilder, 10_010), "{budget:?}");
    }

    #[test]
    fn kinds_do_not_pay_for_one_another() {
        let mut budget = pressed(20);
        for now_ms in 1..100 {
            budget.on_done(Chore::Sweeping, 100_000, 0, took(now_ms * 10_000, 1_000));
            budget.on_done(Chore::TreeBuilder, 1, 0, took(now_ms * 10_000, 1));
        }
        budget.begin(Chore::TreeBuilder, 2_000_000);
        assert!(budget.may_begin(Chore::Sweeping, 2_000_010), "{budget:?}");
        budget.begin(Chore::Sweeping, 2_000_010);
        assert!(!budget.may_begin(Chore::TreeBuilder, 2_000_100), "{budget:?}");
    }

    #[test]
    fn no_kind_keeps_another_from_its_turn() {
        let mut budget = pressed(20);
        let mut turns = [0; KINDS];
        for tick in 0..1_000 {
            let now_ms = 100_000 + tick * 10;
            budget.on_request();
            budget.on_tick();
            // The first task always polls first; the last task stops polling after 100 ticks.
            for chore in [Chore::TreeBuilder, Chore::TakingIn, Chore::Reaper] {
                let gone = chore == Chore::Reaper && tick > 100;
                if !gone && budget.may_begin(chore, now_ms) {
                    budget.begin(chore, now_ms);
                    budget.on_done(chore, 10_000, 0, took(now_ms, 100));
                    turns[chore as usize] += 1;
                }
            }
        }
        let [taking_in, deriving] =
            [Chore::TakingIn, Chore::TreeBuilder].map(|chore| turns[chore as usize]);
        assert!(taking_in >= 20 && deriving >= 20, "{turns:?}");
        assert!(deriving <= taking_in + 2, "{turns:?}");
    }
}
