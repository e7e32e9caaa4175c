//! How much of a node's time goes to work for which no client waits.
//!
//! Storing rows from peers, reading rows for peers, deriving leaves, delivering hints and handing
//! over strays all spend one allowance of time. Promises: while the node serves clients, it begins
//! such work in small steps, one after the other, and rests after each step in proportion to its
//! cost, so that such work gets its percentage of the time; a store that is slow, because of
//! clients or otherwise, is left alone for longer, up to `MOST_TIMES` as long; a node that no
//! client uses does not rest at all; however busy a node is, it begins a step every `MAX_REST_MS`
//! at the latest, so that repair always comes to an end.
//!
//! The idea is that of the cost-based vacuum delay in PostgreSQL, with measured time instead of
//! counted pages.

use std::collections::VecDeque;

use super::super::exchange::MAX_BATCH_BYTES;

/// The default share of the store's time that such work gets while clients send requests without a
/// pause. The aim is that it makes the clients' 99th percentile at most a fifth longer;
/// docs/performance.md says how far that is reached.
pub const DEFAULT_BACKGROUND_PERCENT: u32 = 20;
/// The longest rest for one step. With 64 rows a step, an overloaded store still takes in some
/// three hundred rows a second.
const MAX_REST_MS: u64 = 200;
/// How much unused time the node may use later: that between two ticks, when most steps begin.
const MAX_CREDIT_US: u64 = 10_000;
/// The last step of a kind has a weight of one in this many in the estimate of the kind's cost.
const COST_MEMORY: u64 = 8;
/// What a step costs an otherwise idle store, apart from its items: the store wakes up, and a
/// transaction begins and ends.
const STEP_US: u64 = 100;
/// About how many bytes of values a store reads or writes in a microsecond.
const BYTES_PER_US: u64 = 100;
/// A step that took longer than this many times its cost spent most of the time waiting, mostly for
/// clients' commits. That is no work that needs a rest, and resting for it would starve steps of a
/// row or two.
const MOST_TIMES: u64 = 4;
/// The last tick has a weight of one in this many in the pressure, so that a pause of clients shows
/// after a tenth of a second or two.
const PRESSURE_MEMORY: u64 = 16;
/// About how many bytes of values the node reads for a peer at once while it serves clients: some
/// seventy ordinary rows, which take a millisecond.
const POLITE_BATCH_BYTES: usize = 64 << 10;
/// What one item of a restore costs in microseconds: commits on three nodes, and the time that
/// clients wait for them. With half of it, the clients' p99 was 1.4 times as long.
const RESTORED_ITEM_US: u64 = 2_000;
/// The full pressure: clients sent requests between any two ticks.
const WHOLE: u64 = 1_000;

/// Kinds of work, each with a cost of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Chore {
    /// Rows that peers sent are stored.
    TakingIn,
    /// Rows are read for a peer.
    Reading,
    /// Rows are read for a page that no client waits for, such as a backup's.
    Paging,
    /// Leaves are derived from rows.
    TreeBuilder,
    /// A batch of hints goes to its target.
    Hinting,
    /// A batch of strays is offered to its owners.
    Sweeping,
    /// The owners vote about tombstones.
    Reaper,
}

const KINDS: usize = Chore::Reaper as usize + 1;

/// What one item costs in microseconds, by kind. The cost of storing a row comes from profiles of
/// whole nodes on one core; the costs of reading and sweeping are estimates from those. A page, a
/// leaf and a hint cost more than the store's time: other nodes work on them, too, and wait for the
/// writer. With a seventh of a hint's price, the clients' p99 was half as long again. Errors in
/// these numbers have bounded effects: the time of a step counts from one to `MOST_TIMES` the
/// price.
const ITEM_US: [u64; KINDS] = [25, 10, 100, 25, 300, 10, 5];

/// What a step of this kind costs an otherwise idle store.
fn price_us(chore: Chore, items: usize, bytes: u64) -> u64 {
    let items_us = (items as u64).saturating_mul(ITEM_US[chore as usize]);
    (STEP_US + bytes / BYTES_PER_US).saturating_add(items_us)
}

/// When a step began and ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Took {
    pub begun_ms: u64,
    pub now_ms: u64,
}

/// The allowance of one node.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Whether a request of a client or of a coordinator arrived since the last tick.
    asked: bool,
    /// The same, without the writes of restores.
    served: bool,
    /// The share of the last ticks before which a request other than a restore's arrived, in parts
    /// of `WHOLE`.
    serving: u64,
    /// The share of the last ticks before which any request arrived, in parts of `WHOLE`.
    pressure: u64,
    /// The share of time for such work while clients send requests without a pause.
    percent: u64,
    /// When the next step may begin.
    free_us: u64,
    /// The estimated cost of a step of each kind.
    cost_us: [u64; KINDS],
    /// The kinds that wait for their turn, each once.
    line: VecDeque<Chore>,
    /// The kinds that have asked since the last tick.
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
    /// Sets the share of time, from 1 to 100.
    pub fn set_percent(&mut self, percent: u32) {
        assert!((1..=100).contains(&percent), "work that never ends");
        self.percent = percent.into();
    }

    /// A client sent a request, or another node did for a client.
    pub fn on_request(&mut self) {
        self.asked = true;
    }

    /// A client sent a request other than a restore, or another node reads for such a request.
    pub fn on_client(&mut self) {
        self.asked = true;
        self.served = true;
    }

    /// How long the shell rests after it restored this many items, in milliseconds: not at all
    /// while no other client uses this node.
    pub fn rest_after_restoring_ms(&self, items: usize) -> u64 {
        let work_us = RESTORED_ITEM_US * items as u64;
        work_us * (100 - self.percent) / self.percent * self.serving / WHOLE / 1_000
    }

    /// Time passed, some milliseconds since the last call.
    pub fn on_tick(&mut self) {
        let share = |was: bool| if was { WHOLE } else { 0 };
        let latest = share(std::mem::take(&mut self.asked));
        let served = share(std::mem::take(&mut self.served));
        self.serving = (self.serving * (PRESSURE_MEMORY - 1) + served) / PRESSURE_MEMORY;
        let asks = std::mem::take(&mut self.asks);
        self.line.retain(|chore| asks[*chore as usize]);
        // This is rounded down, so that the pressure can reach zero.
        self.pressure = (self.pressure * (PRESSURE_MEMORY - 1) + latest) / PRESSURE_MEMORY;
    }

    /// Whether clients use this node, so that work comes in small steps.
    pub fn is_pressed(&self) -> bool {
        self.pressure > 0
    }

    /// Chooses the size of a step: `pressed` while clients use this node, otherwise `alone`.
    pub fn step_size(&self, alone: usize, pressed: usize) -> usize {
        if self.is_pressed() { pressed } else { alone }
    }

    /// About how many bytes of values the node reads for a peer at once.
    pub fn batch_bytes(&self) -> usize {
        self.step_size(MAX_BATCH_BYTES, POLITE_BATCH_BYTES)
    }

    /// Whether a step of this kind may begin. A kind that has to wait gets its turn before kinds
    /// that ask later, as long as it asks at every tick.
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

    /// A step begins, and is charged the estimated cost of its kind.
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

    /// A step is done, with this many items and bytes. It is charged what it cost beyond the
    /// estimate, or gets back the rest. This counts only while steps run one after the other: the
    /// durations of steps that run at the same time say little about any of them.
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

    /// This much work, and the rest that belongs to it.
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

    /// The budget of a node to which clients send requests without a pause.
    fn pressed(percent: u32) -> Budget {
        let mut budget = Budget::default();
        budget.set_percent(percent);
        for _ in 0..200 {
            budget.on_request();
            budget.on_tick();
        }
        budget
    }

    /// How many steps begin one after the other within ten seconds of requests, if each is about
    /// `rows` rows and takes `took_ms`.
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
        // A step of 5 ms and a rest of 20: 400 in ten seconds.
        let begun = steps(20, 100, 5);
        assert!((380..=440).contains(&begun), "{begun}");
        // A store that takes twice as long gets half as many steps.
        let slow = steps(20, 100, 10);
        assert!((190..=220).contains(&slow), "{slow}");
        // With half of the time, and with all of it.
        let half = steps(50, 100, 5);
        assert!((950..=1_050).contains(&half), "{half}");
        let all = steps(100, 100, 5);
        assert!((1_900..=2_000).contains(&all), "{all}");
    }

    #[test]
    fn time_spent_waiting_is_not_charged() {
        // Two rows cost 150 us. That they took 10 ms is due to clients; charged as work, there
        // would be only one step in 50 ms.
        let begun = steps(20, 2, 10);
        assert!(begun >= 900, "{begun}");
        // Many rows are work even if they took no measurable time.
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
        // 20 ms of work are a fifth of the time.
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
            // The first kind always asks first; the last kind stops asking after a while.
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
