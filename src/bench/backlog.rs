//! The requests of an open loop that are due and wait for a free connection.
//!
//! Promises: at most [`MAX_WAITING`] wait; requests that find no room, and those that still wait at
//! the end, are counted; the connection that has been idle for longest is woken first.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;

use super::pacing::Schedule;
use crate::clock::Stopwatch;

/// How many requests may wait for a connection. With more, the time that they wait would say no
/// more than the number of those that found no room.
pub const MAX_WAITING: usize = 65_536;
/// The longest sleep of the pacer, so that it notices when it should stop.
const MAX_NAP: Duration = Duration::from_millis(20);

/// Due times, oldest first.
pub struct Backlog {
    due_ns: Mutex<VecDeque<u64>>,
    /// One permit for each due time.
    waiting: Semaphore,
}

/// The number of due requests, and of those that were not sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Due {
    /// How many were due, sent or not.
    pub requests: u64,
    /// How many found the backlog full.
    pub crowded_out: u64,
    /// How many still waited at the end.
    pub left: u64,
}

impl Backlog {
    /// An empty one.
    pub fn new() -> Self {
        Backlog { due_ns: Mutex::default(), waiting: Semaphore::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.due_ns.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds these due times; those that find no room are left in `due_ns`.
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

    /// Waits for the oldest due time; none when the run is over.
    pub async fn take(&self) -> Option<u64> {
        let permit = self.waiting.acquire().await.ok()?;
        permit.forget();
        self.lock().pop_front()
    }

    /// Adds due times as they come, from `begun_ns` until `until_ns` says that the run is over.
    /// Requests that are due before `from_ns` are not counted. This blocks its thread, since a
    /// runtime's timers are less precise than the measured times.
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

    /// With no connection to take requests, all of them are counted, and as many wait as there is
    /// room for.
    #[test]
    fn what_is_not_sent_is_counted() {
        let backlog = Backlog::new();
        let watch = Stopwatch::start();
        let per_second = 10_000_000.0;
        let schedule = Schedule::new(Arrivals::Even, per_second, 1);
        let due = backlog.fill(schedule, watch, 0, 0, &|| 50_000_000);
        assert_eq!(due.left, MAX_WAITING as u64);
        assert_eq!(due.requests, due.left + due.crowded_out);
        // The number follows the schedule, however late the thread ran.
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
