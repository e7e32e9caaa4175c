//! Schedules module requests so that expensive merges and infinite loops do not block other
//! requests.
//!
//! A typical merge takes microseconds, a large one about a second, and an infinite loop several
//! seconds. With a single queue, a few such calls would stall every table. The scheduler is
//! therefore a two-level feedback queue (as in Corbató's CTSS, 1962).
//!
//! Every call starts in the **fast lane**. A call that exceeds its time slice is demoted, with its
//! thread, to the **slow lane**, where it runs at low priority; a new thread replaces it. Later
//! requests for the same item queue behind the slow call, and other items are unaffected. Once a
//! module is slow for [`MAX_SLOW_ITEMS`] items, all its requests queue in the slow lane. The module
//! returns to the fast lane when one of them finishes within its time slice.
//!
//! Guarantees: a slow module occupies the fast lane for only one time slice for each of a few
//! items. The slow lane runs at most [`MAX_SLOW_CALLS`] calls, and [`MAX_SLOW_CALLS_PER_MODULE`]
//! per module. Queues are bounded in total and per module, and requests that do not fit are
//! returned to the caller. The scheduler is a plain data structure without threads, clocks or
//! locks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::protocol::catalog::Digest;

/// Maximum number of concurrent calls in the slow lane; further slow calls are aborted. They share
/// the spare CPU time, so allowing more would only delay all of them.
pub(super) const MAX_SLOW_CALLS: usize = 4;
/// Maximum number of slow-lane calls per module, so that one module cannot fill the lane.
const MAX_SLOW_CALLS_OF_ONE: usize = 2;
/// The number of slow items at which all of a module's requests move to the slow lane. A table may
/// have one or two expensive items, whereas an infinite loop affects all of them.
const MAX_SLOW_ITEMS: usize = 4;
/// Maximum number of requests queued behind one module's slow calls. At several seconds per call,
/// even this many outlast their clients' timeouts.
pub(super) const MAX_HELD_PER_MODULE: usize = 64;

/// The module digest and item hash of a request.
pub(super) type About = (Digest, u64);

/// Queues module requests in a fast lane and a slow lane until a worker thread is free.
pub(super) struct Lanes<T> {
    quick: VecDeque<(About, T)>,
    /// The modules that have calls in the slow lane.
    slow: BTreeMap<Digest, Slow<T>>,
    /// The total number of queued requests in both lanes.
    waiting: usize,
    /// The maximum number of queued requests.
    limit: usize,
    slow_calls: usize,
}

struct Slow<T> {
    /// The number of this module's calls running in the slow lane.
    calls: usize,
    /// Hashes of the items whose calls have exceeded the time slice since the module entered the
    /// slow lane.
    items: BTreeSet<u64>,
    held: VecDeque<(u64, T)>,
}

impl<T> Slow<T> {
    fn new() -> Self {
        Slow { calls: 0, items: BTreeSet::new(), held: VecDeque::new() }
    }

    /// Returns true if requests for `item` must queue behind the module's slow calls.
    fn holds(&self, item: u64) -> bool {
        self.items.len() >= MAX_SLOW_ITEMS || self.items.contains(&item)
    }
}

/// The scheduler's decision for a call that has exceeded its time slice.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Overrun<T> {
    /// Continue the call in the slow lane. Contains the queued requests that no longer fit and must
    /// be rejected.
    GoesOn(Vec<T>),
    /// Abort the call, because the slow lane is full.
    Ends,
}

impl<T> Lanes<T> {
    /// Creates a scheduler that queues at most `capacity` requests.
    pub fn new(limit: usize) -> Self {
        Lanes { quick: VecDeque::new(), slow: BTreeMap::new(), waiting: 0, limit, slow_calls: 0 }
    }

    /// Returns the number of queued requests.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the number of calls running in the slow lane.
    pub fn slow_calls(&self) -> usize {
        self.slow_calls
    }

    /// Enqueues a request. Returns it as the error if its queue is full.
    pub fn push(&mut self, about: About, job: T) -> Result<(), T> {
        if self.waiting >= self.limit {
            return Err(job);
        }
        let (digest, item) = about;
        match self.slow.get_mut(&digest) {
            Some(slow) if slow.holds(item) => {
                if slow.held.len() >= MAX_HELD_PER_MODULE {
                    return Err(job);
                }
                slow.held.push_back((item, job));
            }
            _ => self.quick.push_back((about, job)),
        }
        self.waiting += 1;
        Ok(())
    }

    /// Requeues an aborted request behind its module's slow calls. Returns it as the error if the
    /// module has none or its queue is full.
    pub fn push_again(&mut self, (digest, item): About, job: T) -> Result<(), T> {
        match self.slow.get_mut(&digest) {
            Some(slow) if slow.held.len() < MAX_HELD_PER_MODULE => {
                slow.items.insert(item);
                slow.held.push_back((item, job));
                self.waiting += 1;
                Ok(())
            }
            _ => Err(job),
        }
    }

    /// Dequeues the next fast-lane request, or returns `None` if there is none.
    pub fn pop(&mut self) -> Option<(About, T)> {
        let next = self.quick.pop_front()?;
        self.waiting -= 1;
        Some(next)
    }

    /// Demotes or aborts a call that has exceeded its time slice. Demotion also moves queued
    /// requests for the same item, or for the entire module, to the slow lane.
    pub fn overran(&mut self, (digest, item): About) -> Overrun<T> {
        let slow = self.slow.get(&digest);
        let of_one = slow.map_or(0, |slow| slow.calls);
        if self.slow_calls >= MAX_SLOW_CALLS || of_one >= MAX_SLOW_CALLS_OF_ONE {
            return Overrun::Ends;
        }
        self.slow_calls += 1;
        let slow = self.slow.entry(digest).or_insert_with(Slow::new);
        slow.calls += 1;
        slow.items.insert(item);
        let mut excess = Vec::new();
        for ((other, item), job) in std::mem::take(&mut self.quick) {
            if other != digest || !slow.holds(item) {
                self.quick.push_back(((other, item), job));
            } else if slow.held.len() < MAX_HELD_PER_MODULE {
                slow.held.push_back((item, job));
            } else {
                self.waiting -= 1;
                excess.push(job);
            }
        }
        Overrun::GoesOn(excess)
    }

    /// Records that a slow-lane call has finished. Returns the thread's next request, or `None` if
    /// the thread should exit.
    pub fn next_slow(&mut self, digest: Digest, within: bool) -> Option<(About, T)> {
        let slow = self
            .slow
            .get_mut(&digest)
            .expect("a thread of the slow lane counts among its module's calls");
        if !within
            && slow.calls == 1
            && let Some((item, job)) = slow.held.pop_front()
        {
            self.waiting -= 1;
            return Some(((digest, item), job));
        }
        slow.calls -= 1;
        self.slow_calls -= 1;
        if slow.calls == 0
            && let Some(slow) = self.slow.remove(&digest)
        {
            // Deferred requests have waited longest, so they go to the front of the fast lane.
            for (item, job) in slow.held.into_iter().rev() {
                self.quick.push_front(((digest, item), job));
            }
        }
        None
    }

    /// Removes and returns all waiting requests.
    pub fn drain(&mut self) -> Vec<T> {
        self.waiting = 0;
        let quick = std::mem::take(&mut self.quick).into_iter();
        let mut jobs: Vec<T> = quick.map(|(_, job)| job).collect();
        for slow in self.slow.values_mut() {
            jobs.extend(slow.held.drain(..).map(|(_, job)| job));
        }
        jobs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(name: &str) -> Digest {
        Digest::of(name.as_bytes())
    }

    /// Asserts that an overrunning call is demoted, and returns the requests that were evicted.
    #[track_caller]
    fn goes_on(lanes: &mut Lanes<usize>, about: About) -> Vec<usize> {
        match lanes.overran(about) {
            Overrun::GoesOn(excess) => excess,
            Overrun::Ends => panic!("it has to end"),
        }
    }

    #[test]
    fn a_heavy_item_waits_behind_itself_and_no_other_does() {
        let (good, bad) = (digest("good"), digest("bad"));
        let mut lanes = Lanes::new(10);
        for job in 0..2 {
            lanes.push((bad, 7), job).expect("room");
            lanes.push((good, 7), 10 + job).expect("room");
        }
        lanes.push((bad, 8), 20).expect("room");
        assert_eq!(lanes.pop(), Some(((bad, 7), 0)));
        assert_eq!(goes_on(&mut lanes, (bad, 7)), [] as [usize; 0]);
        lanes.push((bad, 7), 2).expect("room");
        lanes.push((bad, 9), 21).expect("room");
        let quick: Vec<usize> = std::iter::from_fn(|| lanes.pop()).map(|(_, job)| job).collect();
        assert_eq!(quick, [10, 11, 20, 21], "those of the heavy item are held");
        assert_eq!((lanes.waiting(), lanes.slow_calls()), (2, 1));
        let next = lanes.next_slow(bad, false);
        assert_eq!(next, Some(((bad, 7), 1)), "one after the other");
        // The last call finished within its time slice, so the item returns to the fast lane.
        assert_eq!(lanes.next_slow(bad, true), None);
        assert_eq!(lanes.slow_calls(), 0);
        assert_eq!(lanes.pop(), Some(((bad, 7), 2)));
        assert_eq!(lanes.waiting(), 0);
    }

    #[test]
    fn a_module_that_is_slow_for_many_items_waits_as_a_whole() {
        let bad = digest("bad");
        let mut lanes = Lanes::new(100);
        assert!(goes_on(&mut lanes, (bad, 0)).is_empty());
        assert!(goes_on(&mut lanes, (bad, 1)).is_empty());
        for item in 2..MAX_SLOW_ITEMS as u64 {
            // The per-module limit on slow calls is reached, so this call is aborted and requeued.
            assert_eq!(lanes.overran((bad, item)), Overrun::Ends);
            lanes.push_again((bad, item), item as usize).expect("it waits");
        }
        lanes.push((bad, 99), 99).expect("room");
        assert_eq!(lanes.pop(), None, "all of its requests are held");
        assert_eq!(lanes.next_slow(bad, false), None, "the other one goes on");
        assert_eq!(lanes.next_slow(bad, false), Some(((bad, 2), 2)));
        assert_eq!(lanes.next_slow(bad, true), None, "it is let back");
        assert_eq!(lanes.pop(), Some(((bad, 3), 3)));
        assert_eq!(lanes.pop(), Some(((bad, 99), 99)));
        assert_eq!(lanes.push_again((bad, 3), 3), Err(3), "nobody would take it");
    }

    #[test]
    fn the_slow_lane_and_what_waits_are_bounded() {
        let mut lanes = Lanes::new(1000);
        for module in 0..MAX_SLOW_CALLS {
            assert!(goes_on(&mut lanes, (digest(&module.to_string()), 0)).is_empty());
        }
        assert_eq!(lanes.overran((digest("one more"), 0)), Overrun::Ends);

        let slow = digest("0");
        for job in 0..MAX_HELD_PER_MODULE {
            lanes.push((slow, 0), job).expect("room");
        }
        assert_eq!(lanes.push((slow, 0), 7), Err(7));

        // Demotion also enforces the per-module bound on requests already queued in the fast lane.
        let mut lanes = Lanes::new(MAX_HELD_PER_MODULE + 3);
        for job in 0..MAX_HELD_PER_MODULE + 3 {
            lanes.push((slow, 0), job).expect("room");
        }
        assert_eq!(lanes.push((digest("other"), 0), 7), Err(7));
        lanes.pop();
        let excess = goes_on(&mut lanes, (slow, 0));
        assert_eq!(excess, [MAX_HELD_PER_MODULE + 1, MAX_HELD_PER_MODULE + 2]);
        assert_eq!(lanes.waiting(), MAX_HELD_PER_MODULE);
        assert_eq!(lanes.drain().len(), MAX_HELD_PER_MODULE);
        assert_eq!(lanes.waiting(), 0);
    }
}
