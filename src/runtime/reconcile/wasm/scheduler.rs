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

use kinfold_cluster::catalog::Digest;

/// Maximum number of concurrent module calls in the slow (low-priority) lane; further slow calls
/// are aborted. Slow calls share the spare CPU time, so allowing more would only delay each one.
pub(super) const MAX_SLOW_CALLS: usize = 4;
/// Maximum number of slow-lane calls per module, so that one module cannot fill the lane.
const MAX_SLOW_CALLS_PER_MODULE: usize = 2;
/// When this many items have exceeded their time slice, all requests for the module move to the
/// low-priority queue. A table may have one or two expensive items, whereas an infinite loop
/// affects every item.
const MAX_SLOW_ITEMS: usize = 4;
/// Maximum number of requests queued behind one module's slow calls. At several seconds per call,
/// clients would time out before a longer queue drained.
pub(super) const MAX_DEFERRED_PER_MODULE: usize = 64;

/// The module digest and item hash of a request.
pub(super) type JobKey = (Digest, u64);

/// Queues module requests in a fast lane and a slow lane until a worker thread is free.
pub(super) struct Scheduler<T> {
    fast_lane: VecDeque<(JobKey, T)>,
    /// The modules that have calls running in the slow (low-priority) lane.
    slow_modules: BTreeMap<Digest, SlowModule<T>>,
    /// The total number of queued requests in both lanes.
    queued_count: usize,
    /// The maximum number of queued requests.
    capacity: usize,
    slow_call_count: usize,
}

struct SlowModule<T> {
    /// The number of this module's calls running at low priority.
    running_calls: usize,
    /// Hashes of the items whose calls have exceeded the time slice since the module entered the
    /// slow lane.
    slow_items: BTreeSet<u64>,
    deferred_jobs: VecDeque<(u64, T)>,
}

impl<T> SlowModule<T> {
    fn new() -> Self {
        SlowModule { running_calls: 0, slow_items: BTreeSet::new(), deferred_jobs: VecDeque::new() }
    }

    /// Returns true if requests for the item with `item_hash` must wait for the module's
    /// long-running calls.
    fn should_defer(&self, item_hash: u64) -> bool {
        self.slow_items.len() >= MAX_SLOW_ITEMS || self.slow_items.contains(&item_hash)
    }
}

/// The scheduler's decision for a call that has exceeded its time slice.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OverrunDecision<T> {
    /// Continue the call in the slow lane. Contains the queued requests that no longer fit and must
    /// be rejected.
    Demote(Vec<T>),
    /// Abort the call, because the slow lane is full.
    Abort,
}

impl<T> Scheduler<T> {
    /// Creates a scheduler that queues at most `capacity` requests.
    pub fn new(capacity: usize) -> Self {
        Scheduler {
            fast_lane: VecDeque::new(),
            slow_modules: BTreeMap::new(),
            queued_count: 0,
            capacity,
            slow_call_count: 0,
        }
    }

    /// Returns the number of queued requests.
    #[cfg(test)]
    pub fn queued_count(&self) -> usize {
        self.queued_count
    }

    /// Returns the number of calls running in the slow lane.
    pub fn slow_call_count(&self) -> usize {
        self.slow_call_count
    }

    /// Enqueues a job. Returns `Err(job)` if the queue is full.
    pub fn push(&mut self, key: JobKey, job: T) -> Result<(), T> {
        if self.queued_count >= self.capacity {
            return Err(job);
        }
        let (digest, item_hash) = key;
        match self.slow_modules.get_mut(&digest) {
            Some(slow_module) if slow_module.should_defer(item_hash) => {
                if slow_module.deferred_jobs.len() >= MAX_DEFERRED_PER_MODULE {
                    return Err(job);
                }
                slow_module.deferred_jobs.push_back((item_hash, job));
            }
            _ => self.fast_lane.push_back((key, job)),
        }
        self.queued_count += 1;
        Ok(())
    }

    /// Requeues an aborted job behind its module's slow calls. Returns `Err(job)` if the module has
    /// no slow call running or the module's queue is full.
    pub fn requeue(&mut self, (digest, item_hash): JobKey, job: T) -> Result<(), T> {
        match self.slow_modules.get_mut(&digest) {
            Some(slow_module) if slow_module.deferred_jobs.len() < MAX_DEFERRED_PER_MODULE => {
                slow_module.slow_items.insert(item_hash);
                slow_module.deferred_jobs.push_back((item_hash, job));
                self.queued_count += 1;
                Ok(())
            }
            _ => Err(job),
        }
    }

    /// Dequeues the next fast-lane request, or returns `None` if there is none.
    pub fn pop(&mut self) -> Option<(JobKey, T)> {
        let next_job = self.fast_lane.pop_front()?;
        self.queued_count -= 1;
        Some(next_job)
    }

    /// Demotes or aborts a call that has exceeded its time slice. Demotion also moves queued
    /// requests for the same item, or for the entire module, to the slow lane.
    pub fn on_time_slice_overrun(&mut self, (digest, item_hash): JobKey) -> OverrunDecision<T> {
        let slow_module = self.slow_modules.get(&digest);
        let module_calls = slow_module.map_or(0, |slow_module| slow_module.running_calls);
        if self.slow_call_count >= MAX_SLOW_CALLS || module_calls >= MAX_SLOW_CALLS_PER_MODULE {
            return OverrunDecision::Abort;
        }
        self.slow_call_count += 1;
        let slow_module = self.slow_modules.entry(digest).or_insert_with(SlowModule::new);
        slow_module.running_calls += 1;
        slow_module.slow_items.insert(item_hash);
        let mut overflow_jobs = Vec::new();
        for ((job_digest, item_hash), job) in std::mem::take(&mut self.fast_lane) {
            if job_digest != digest || !slow_module.should_defer(item_hash) {
                self.fast_lane.push_back(((job_digest, item_hash), job));
            } else if slow_module.deferred_jobs.len() < MAX_DEFERRED_PER_MODULE {
                slow_module.deferred_jobs.push_back((item_hash, job));
            } else {
                self.queued_count -= 1;
                overflow_jobs.push(job);
            }
        }
        OverrunDecision::Demote(overflow_jobs)
    }

    /// Records that a slow-lane call has finished. Returns the thread's next request, or `None` if
    /// the thread should exit.
    pub fn next_slow_job(
        &mut self,
        digest: Digest,
        within_time_slice: bool,
    ) -> Option<(JobKey, T)> {
        let slow_module = self
            .slow_modules
            .get_mut(&digest)
            .expect("a module with a running slow call has an entry");
        if !within_time_slice
            && slow_module.running_calls == 1
            && let Some((item_hash, job)) = slow_module.deferred_jobs.pop_front()
        {
            self.queued_count -= 1;
            return Some(((digest, item_hash), job));
        }
        slow_module.running_calls -= 1;
        self.slow_call_count -= 1;
        if slow_module.running_calls == 0
            && let Some(slow_module) = self.slow_modules.remove(&digest)
        {
            // Move the deferred requests to the front of the normal-priority queue, because they
            // have waited longest.
            for (item_hash, job) in slow_module.deferred_jobs.into_iter().rev() {
                self.fast_lane.push_front(((digest, item_hash), job));
            }
        }
        None
    }

    /// Removes and returns all waiting requests.
    pub fn drain(&mut self) -> Vec<T> {
        self.queued_count = 0;
        let fast_lane = std::mem::take(&mut self.fast_lane).into_iter();
        let mut jobs: Vec<T> = fast_lane.map(|(_, job)| job).collect();
        for slow_module in self.slow_modules.values_mut() {
            jobs.extend(slow_module.deferred_jobs.drain(..).map(|(_, job)| job));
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
    fn expect_demoted(scheduler: &mut Scheduler<usize>, key: JobKey) -> Vec<usize> {
        match scheduler.on_time_slice_overrun(key) {
            OverrunDecision::Demote(overflow_jobs) => overflow_jobs,
            OverrunDecision::Abort => panic!("expected a demotion, but the call was aborted"),
        }
    }

    #[test]
    fn slow_item_delays_only_its_own_requests() {
        let (fast_module, slow_module) = (digest("good"), digest("bad"));
        let mut scheduler = Scheduler::new(10);
        for job in 0..2 {
            scheduler.push((slow_module, 7), job).expect("queued");
            scheduler.push((fast_module, 7), 10 + job).expect("queued");
        }
        scheduler.push((slow_module, 8), 20).expect("queued");
        assert_eq!(scheduler.pop(), Some(((slow_module, 7), 0)));
        assert_eq!(expect_demoted(&mut scheduler, (slow_module, 7)), [] as [usize; 0]);
        scheduler.push((slow_module, 7), 2).expect("queued");
        scheduler.push((slow_module, 9), 21).expect("queued");
        let fast_lane: Vec<usize> =
            std::iter::from_fn(|| scheduler.pop()).map(|(_, job)| job).collect();
        assert_eq!(fast_lane, [10, 11, 20, 21], "requests for the slow item are deferred");
        assert_eq!((scheduler.queued_count(), scheduler.slow_call_count()), (2, 1));
        let next_job = scheduler.next_slow_job(slow_module, false);
        assert_eq!(next_job, Some(((slow_module, 7), 1)), "one after the other");
        // The last call finished within its time slice, so the item returns to the fast lane.
        assert_eq!(scheduler.next_slow_job(slow_module, true), None);
        assert_eq!(scheduler.slow_call_count(), 0);
        assert_eq!(scheduler.pop(), Some(((slow_module, 7), 2)));
        assert_eq!(scheduler.queued_count(), 0);
    }

    #[test]
    fn module_with_many_slow_items_is_demoted_entirely() {
        let slow_module = digest("bad");
        let mut scheduler = Scheduler::new(100);
        assert!(expect_demoted(&mut scheduler, (slow_module, 0)).is_empty());
        assert!(expect_demoted(&mut scheduler, (slow_module, 1)).is_empty());
        for item_hash in 2..MAX_SLOW_ITEMS as u64 {
            // The per-module limit on slow calls is reached, so this call is aborted and requeued.
            assert_eq!(
                scheduler.on_time_slice_overrun((slow_module, item_hash)),
                OverrunDecision::Abort
            );
            scheduler.requeue((slow_module, item_hash), item_hash as usize).expect("it waits");
        }
        scheduler.push((slow_module, 99), 99).expect("queued");
        assert_eq!(scheduler.pop(), None, "all of its requests are held");
        assert_eq!(
            scheduler.next_slow_job(slow_module, false),
            None,
            "the other slow call is still running"
        );
        assert_eq!(scheduler.next_slow_job(slow_module, false), Some(((slow_module, 2), 2)));
        assert_eq!(
            scheduler.next_slow_job(slow_module, true),
            None,
            "the module returns to the fast lane"
        );
        assert_eq!(scheduler.pop(), Some(((slow_module, 3), 3)));
        assert_eq!(scheduler.pop(), Some(((slow_module, 99), 99)));
        assert_eq!(
            scheduler.requeue((slow_module, 3), 3),
            Err(3),
            "there is no slow call to queue behind"
        );
    }

    #[test]
    fn slow_lane_and_queues_are_bounded() {
        let mut scheduler = Scheduler::new(1000);
        for module in 0..MAX_SLOW_CALLS {
            assert!(expect_demoted(&mut scheduler, (digest(&module.to_string()), 0)).is_empty());
        }
        assert_eq!(
            scheduler.on_time_slice_overrun((digest("one more"), 0)),
            OverrunDecision::Abort
        );

        let slow_module = digest("0");
        for job in 0..MAX_DEFERRED_PER_MODULE {
            scheduler.push((slow_module, 0), job).expect("queued");
        }
        assert_eq!(scheduler.push((slow_module, 0), 7), Err(7));

        // Check that demoting a call to low priority evicts queued requests in excess of the
        // per-module queue limit.
        let mut scheduler = Scheduler::new(MAX_DEFERRED_PER_MODULE + 3);
        for job in 0..MAX_DEFERRED_PER_MODULE + 3 {
            scheduler.push((slow_module, 0), job).expect("queued");
        }
        assert_eq!(scheduler.push((digest("other"), 0), 7), Err(7));
        scheduler.pop();
        let overflow_jobs = expect_demoted(&mut scheduler, (slow_module, 0));
        assert_eq!(overflow_jobs, [MAX_DEFERRED_PER_MODULE + 1, MAX_DEFERRED_PER_MODULE + 2]);
        assert_eq!(scheduler.queued_count(), MAX_DEFERRED_PER_MODULE);
        assert_eq!(scheduler.drain().len(), MAX_DEFERRED_PER_MODULE);
        assert_eq!(scheduler.queued_count(), 0);
    }
}
