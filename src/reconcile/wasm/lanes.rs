//! Decides which request runs next, so that heavy folds and modules with endless loops do not hold
//! up the others.
//!
//! A fold takes microseconds, a fold of large values perhaps a second, and a module in an endless
//! loop some seconds. With a few threads and one queue, a few such calls would make every table
//! wait. So there are two lanes. Every call begins in the **quick lane**. A call that outlasts its
//! quantum is moved to the **slow lane** together with its thread. There the system gives it the
//! processor time that is left over, and a new thread takes its place. While an item has a call in
//! the slow lane, other requests about it wait there, too, behind that call; requests about other
//! items go on. A module that is slow for [`MAX_SLOW_ITEMS`] at once is itself slow, and all of its
//! requests wait there. When one of them ends within its quantum, the module returns to the quick
//! lane. (Multilevel feedback, as schedulers have done it since Corbató's CTSS, 1962.)
//!
//! Promises: a module occupies the quick lane for one quantum for each of a few items, and never
//! queues in it while it is slow; at most [`MAX_SLOW_CALLS`] calls are in the slow lane, and
//! [`MAX_SLOW_CALLS_OF_ONE`] of one module; the number of waiting requests is bounded in all and
//! for each module; no request is lost, since those that do not fit are handed back. This module
//! only decides: it has no thread, no clock and no lock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::protocol::catalog::Digest;

/// How many calls may be in the slow lane at once; a further one is cut short. They share the
/// processor time that is left over, so with more of them all would only end later.
pub(super) const MAX_SLOW_CALLS: usize = 4;
/// How many of them may be of one module, so that other modules have room there, too.
const MAX_SLOW_CALLS_OF_ONE: usize = 2;
/// For how many items a module may be slow at once before all its items wait: a table may have a
/// heavy item or two, while an endless loop affects every item.
const MAX_SLOW_ITEMS: usize = 4;
/// How many requests of one module may wait behind its slow call. At some seconds a call even these
/// are answered long after their clients have gone.
pub(super) const MAX_HELD_PER_MODULE: usize = 64;

/// What a request is about: a module, and the hash of an item.
pub(super) type About = (Digest, u64);

/// The requests that wait for a thread, by lane.
pub(super) struct Lanes<T> {
    quick: VecDeque<(About, T)>,
    /// The modules that have calls in the slow lane.
    slow: BTreeMap<Digest, Slow<T>>,
    /// How many requests wait, in all.
    waiting: usize,
    /// How many requests may wait.
    limit: usize,
    slow_calls: usize,
}

struct Slow<T> {
    /// How many calls the module has in the slow lane.
    calls: usize,
    /// The items whose calls have outlasted their quantum, since the first one did.
    items: BTreeSet<u64>,
    held: VecDeque<(u64, T)>,
}

impl<T> Slow<T> {
    fn new() -> Self {
        Slow { calls: 0, items: BTreeSet::new(), held: VecDeque::new() }
    }

    /// Whether requests about this item wait behind the slow calls.
    fn holds(&self, item: u64) -> bool {
        self.items.len() >= MAX_SLOW_ITEMS || self.items.contains(&item)
    }
}

/// The decision about a call that has outlasted its quantum.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Overrun<T> {
    /// The call goes on in the slow lane. It has no room for these waiting requests.
    GoesOn(Vec<T>),
    /// The call ends: there are as many slow calls as allowed.
    Ends,
}

impl<T> Lanes<T> {
    /// Lanes in which at most `limit` requests wait.
    pub fn new(limit: usize) -> Self {
        Lanes { quick: VecDeque::new(), slow: BTreeMap::new(), waiting: 0, limit, slow_calls: 0 }
    }

    /// How many requests wait.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// How many calls are in the slow lane.
    pub fn slow_calls(&self) -> usize {
        self.slow_calls
    }

    /// Accepts a request, or hands it back when there is no room for it.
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

    /// Accepts a request whose call had to end to make room, if its module has a slow call behind
    /// which it can wait.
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

    /// The next request for a thread of the quick lane.
    pub fn pop(&mut self) -> Option<(About, T)> {
        let next = self.quick.pop_front()?;
        self.waiting -= 1;
        Some(next)
    }

    /// Decides about a call that has outlasted its quantum. If it goes on in the slow lane, other
    /// requests about its item move there, too, or all requests of its module.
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

    /// Called when a thread of the slow lane has ended a call of this module; `within` says whether
    /// it kept its quantum. Returns the thread's next request; none if the thread is to end.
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
            // These go to the front, since they have waited longest.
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

    /// The requests that are handed back when a call goes on.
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
        // That call was quick, so the item returns to the quick lane.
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
            // There is no room for more calls of one module: this one waits behind the others.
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

        // These requests waited in the quick lane when their item turned out to be slow.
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
