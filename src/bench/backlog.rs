//! Queue of open-loop requests that are due but are waiting for a free connection.
//!
//! Guarantees: at most [`MAX_BACKLOG`] requests are queued. Requests that overflow the queue, or
//! are still queued at the end, are counted. The longest-idle connection is woken first.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;

use super::pacing::Schedule;
use crate::clock::Stopwatch;

/// Maximum number of queued requests. Beyond this, the count of dropped requests shows overload as
/// well as queueing delay would.
pub const MAX_WAITING: usize = 65_536;
/// Maximum time that the pacer sleeps, so that it notices a stop request promptly.
const MAX_NAP: Duration = Duration::from_millis(20);

/// FIFO queue of the scheduled send times of requests that are due.
pub struct Backlog {
    due_ns: Mutex<VecDeque<u64>>,
    /// One permit per queued request.
    waiting: Semaphore,
}

/// Counts of scheduled and unsent requests in an open-loop run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Due {
    /// Number of requests scheduled, whether or not they were sent.
    pub requests: u64,
    /// Number of requests dropped because the backlog was full.
    pub crowded_out: u64,
    /// Number of requests still queued when the run ended.
    pub left: u64,
}

impl Backlog {
    /// Creates an empty backlog.
    pub fn new() -> Self {
        Backlog { due_ns: Mutex::default(), waiting: Semaphore::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.due_ns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves send times from `due_ns` to the queue. Those that do not fit remain in `due_ns`.
    fn push(&self, due_ns: &mut VecDeque<u64>) {
        let added = {
            let mut waiting = self.lock();
            let room = MAX_WAITING.saturating_sub(waiting.len());
            let added = room.min(due_ns.len());
            waiting.extend(due_ns.drain(..added));
            added
        };
        self.waiting.add_permits(added);
    }

    /// Waits for a request and returns its scheduled send time, or `None` once the run has ended.
    pub async fn take(&self) -> Option<u64> {
        let permit = self.waiting.acquire().await.ok()?;
        permit.forget();
        self.lock().pop_front()
    }

    /// Enqueues requests as they become due, from `start_ns` until the deadline that `until_ns`
    /// returns. Requests due before `measure_from_ns` are not counted. Blocks the thread, because
    /// async timers are coarser than the measured latencies.
    pub fn fill(
        &self,
        mut schedule: Schedule,
        watch: Stopwatch,
        begun_ns: u64,
        from_ns: u64,
        until_ns: &dyn Fn() -> u64,
    ) -> Due {
        let mut due = Due::default();
        let mut batch = VecDeque::new();
        let mut next_ns = begun_ns + schedule.next_ns();
        loop {
            let until_ns = until_ns();
            let now_ns = watch.elapsed_ns();
            while next_ns <= now_ns.min(until_ns) {
                batch.push_back(next_ns);
                due.requests += u64::from(next_ns >= from_ns);
                next_ns = begun_ns + schedule.next_ns();
            }
            self.push(&mut batch);
            let counted = batch.drain(..).filter(|due_ns| *due_ns >= from_ns);
            due.crowded_out += counted.count() as u64;
            if now_ns >= until_ns {
                break;
            }
            let wake_ns = next_ns.min(until_ns);
            std::thread::sleep(MAX_NAP.min(Duration::from_nanos(wake_ns.saturating_sub(now_ns))));
        }
        self.waiting.close();
        let mut left = self.lock();
        due.left = left.iter().filter(|due_ns| **due_ns >= from_ns).count() as u64;
        left.clear();
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::pacing::Arrivals;

    /// Without a consumer, the backlog fills up and the remaining requests are counted as dropped.
    #[test]
    fn what_is_not_sent_is_counted() {
        let backlog = Backlog::new();
        let watch = Stopwatch::start();
        let per_second = 10_000_000.0;
        let schedule = Schedule::new(Arrivals::Even, per_second, 1);
        let due = backlog.fill(schedule, watch, 0, 0, &|| 50_000_000);
        assert_eq!(due.left, MAX_WAITING as u64);
        assert_eq!(due.requests, due.left + due.crowded_out);
        // The count depends only on the schedule, not on when the pacer thread ran.
        assert_eq!(due.requests, 500_000);
    }

    #[tokio::test]
    async fn what_waits_is_taken_oldest_first_until_the_end() {
        let backlog = Backlog::new();
        backlog.push(&mut VecDeque::from([1, 2, 3]));
        assert_eq!(backlog.take().await, Some(1));
        assert_eq!(backlog.take().await, Some(2));
        let until_ns = || 0;
        let schedule = Schedule::new(Arrivals::Poisson, 1.0, 1);
        let due = backlog.fill(schedule, Stopwatch::start(), 0, 2, &until_ns);
        assert_eq!((due.requests, due.left), (0, 1));
        assert_eq!(backlog.take().await, None, "it is over");
    }
}
