//! Queue of open-loop requests that are due but are waiting for a free connection.
//!
//! Guarantees: at most [`MAX_BACKLOG`] requests are queued. Requests that overflow the queue, or
//! are still queued at the end, are counted. The longest-idle connection is woken first.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use tokio::sync::Semaphore;

use super::pacing::ArrivalSchedule;

/// Maximum number of open-loop requests waiting for a connection. Further requests are dropped, and
/// the report shows how many.
pub const MAX_BACKLOG: usize = 65_536;
/// Maximum sleep of the pacer (the thread that enqueues scheduled requests), so that it notices a
/// stop request promptly.
const MAX_PACER_SLEEP: Duration = Duration::from_millis(20);

/// FIFO queue of the scheduled send times of requests that are due.
pub struct Backlog {
    due_ns: Mutex<VecDeque<u64>>,
    /// One permit per queued request.
    permits: Semaphore,
}

/// Counts of scheduled and unsent requests in an open-loop run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScheduleStats {
    /// Number of requests scheduled, whether or not they were sent.
    pub scheduled_count: u64,
    /// Number of requests dropped because the backlog was full.
    pub dropped_count: u64,
    /// Number of requests still queued when the run ended.
    pub still_queued_count: u64,
}

impl Backlog {
    /// Creates an empty backlog.
    pub fn new() -> Self {
        Backlog { due_ns: Mutex::default(), permits: Semaphore::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.due_ns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves send times from `due_ns` to the queue. Those that do not fit remain in `due_ns`.
    fn push(&self, due_ns: &mut VecDeque<u64>) {
        let added_count = {
            let mut queue = self.lock();
            let free_slots = MAX_BACKLOG.saturating_sub(queue.len());
            let added_count = free_slots.min(due_ns.len());
            queue.extend(due_ns.drain(..added_count));
            added_count
        };
        self.permits.add_permits(added_count);
    }

    /// Waits for a request and returns its scheduled send time, or `None` once the run has ended.
    pub async fn pop(&self) -> Option<u64> {
        let permit = self.permits.acquire().await.ok()?;
        permit.forget();
        self.lock().pop_front()
    }

    /// Enqueues requests as they become due, from `start_ns` until the deadline that `until_ns`
    /// returns. Requests due before `measure_from_ns` are not counted. Blocks the thread, because
    /// async timers are coarser than the measured latencies.
    pub fn run_pacer(
        &self,
        mut schedule: ArrivalSchedule,
        stopwatch: Stopwatch,
        start_ns: u64,
        measure_from_ns: u64,
        until_ns: &dyn Fn() -> u64,
    ) -> ScheduleStats {
        let mut stats = ScheduleStats::default();
        let mut batch = VecDeque::new();
        let mut next_send_ns = start_ns + schedule.next_send_time_ns();
        loop {
            let until_ns = until_ns();
            let now_ns = stopwatch.elapsed_ns();
            while next_send_ns <= now_ns.min(until_ns) {
                batch.push_back(next_send_ns);
                stats.scheduled_count += u64::from(next_send_ns >= measure_from_ns);
                next_send_ns = start_ns + schedule.next_send_time_ns();
            }
            self.push(&mut batch);
            let dropped_requests = batch.drain(..).filter(|due_ns| *due_ns >= measure_from_ns);
            stats.dropped_count += dropped_requests.count() as u64;
            if now_ns >= until_ns {
                break;
            }
            let wake_ns = next_send_ns.min(until_ns);
            std::thread::sleep(
                MAX_PACER_SLEEP.min(Duration::from_nanos(wake_ns.saturating_sub(now_ns))),
            );
        }
        self.permits.close();
        let mut still_queued = self.lock();
        stats.still_queued_count =
            still_queued.iter().filter(|due_ns| **due_ns >= measure_from_ns).count() as u64;
        still_queued.clear();
        stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pacing::ArrivalProcess;

    /// Without a consumer, the backlog fills up and the remaining requests are counted as dropped.
    #[test]
    fn unsent_requests_are_counted() {
        let backlog = Backlog::new();
        let stopwatch = Stopwatch::start();
        let per_second = 10_000_000.0;
        let schedule = ArrivalSchedule::new(ArrivalProcess::Even, per_second, 1);
        let stats = backlog.run_pacer(schedule, stopwatch, 0, 0, &|| 50_000_000);
        assert_eq!(stats.still_queued_count, MAX_BACKLOG as u64);
        assert_eq!(stats.scheduled_count, stats.still_queued_count + stats.dropped_count);
        // Expect exactly 10 million requests per second for 50 ms, regardless of when the pacer
        // thread was scheduled.
        assert_eq!(stats.scheduled_count, 500_000);
    }

    #[tokio::test]
    async fn requests_are_popped_in_fifo_order_until_closed() {
        let backlog = Backlog::new();
        backlog.push(&mut VecDeque::from([1, 2, 3]));
        assert_eq!(backlog.pop().await, Some(1));
        assert_eq!(backlog.pop().await, Some(2));
        let until_ns = || 0;
        let schedule = ArrivalSchedule::new(ArrivalProcess::Poisson, 1.0, 1);
        let stats = backlog.run_pacer(schedule, Stopwatch::start(), 0, 2, &until_ns);
        assert_eq!((stats.scheduled_count, stats.still_queued_count), (0, 1));
        assert_eq!(backlog.pop().await, None, "the backlog is closed");
    }
}
