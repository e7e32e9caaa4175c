//! TTL expiry: when a leader considers an item expired, and how a node finds expired items.
//!
//! Expiry is a logged write. When a request encounters an expired item, the leader logs the expiry
//! first. In addition, each node periodically asks its store for expired items, and reads them in
//! the groups that it leads.
//!
//! Guarantees: a lock never expires early for its holder, even if wall clocks jump. Expiry uses the
//! cluster time, but a short TTL must also have elapsed on the leader's monotonic clock. A new
//! leader does not know when that TTL started, so it restarts it.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::id::{ItemKey, Partition};
use super::super::request::{Ask, Attempt, Item, Request, Version};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::Groups;
use super::shell::{Asker, Job, Served};

/// A TTL of up to this many microseconds is treated as a lock or lease, and is also measured on the
/// monotonic clock. A failover extends such an item's lifetime by at most this much.
const SOON_US: u64 = 10 * 60 * 1_000_000;
/// Lease writes within this many milliseconds share one bucket, and may expire late by as much. A
/// leader has at most 2,400 buckets.
const TOGETHER_MS: u64 = 250;
/// The delay before a node checks again for remaining expired items, in milliseconds. Expired items
/// should be deleted within a second.
const PAUSE_MS: u64 = 400;
/// How many expired items a node fetches at a time: a few tens of milliseconds of store reads.
const TOGETHER: usize = 1_000;

/// Records when a leader wrote items with short TTLs, on its monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Steady {
    /// When this member became the leader.
    since_ms: u64,
    marks: VecDeque<Mark>,
}

/// A range of item versions that were written at or shortly before `last_write_ms`.
#[derive(Debug)]
struct Mark {
    first: Version,
    last: Version,
    begun_ms: u64,
    at_ms: u64,
}

impl Steady {
    /// Restarts all leases, because a new leader does not know when they began.
    pub fn lead(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
        self.marks.clear();
    }

    /// Records the write of an item with a TTL. Long TTLs are not tracked.
    pub fn note(&mut self, now_ms: u64, version: Version, (now_us, ends_us): (u64, u64)) {
        if ends_us.saturating_sub(now_us) > SOON_US {
            return;
        }
        let is_old = |mark: &mut Mark| mark.at_ms + SOON_US / 1_000 < now_ms;
        while self.marks.pop_front_if(is_old).is_some() {}
        match self.marks.back_mut() {
            Some(mark) if now_ms < mark.begun_ms + TOGETHER_MS => {
                (mark.last, mark.at_ms) = (version, now_ms);
            }
            _ => self.marks.push_back(Mark {
                first: version,
                last: version,
                begun_ms: now_ms,
                at_ms: now_ms,
            }),
        }
    }

    /// Returns true if the item has expired by the cluster time `now_us` and, for a short TTL, also
    /// by the monotonic clock.
    pub fn is_over(&self, item: &Item, now_ms: u64, now_us: u64) -> bool {
        let Some(ends_us) = item.ends_us.filter(|ends_us| *ends_us <= now_us) else {
            return false;
        };
        let lasts_us = ends_us.saturating_sub(item.written_us);
        if lasts_us > SOON_US || broken(Variant::EndsByWallClock) {
            return true;
        }
        let place = (self.marks).partition_point(|mark| mark.last < item.version);
        let of_item = self.marks.get(place);
        let of_item = of_item.filter(|mark| mark.first <= item.version);
        let since_ms = match of_item {
            Some(mark) => mark.at_ms,
            None if broken(Variant::EndNotCountedAnew) => return true,
            None => self.since_ms,
        };
        now_ms >= since_ms + lasts_us.div_ceil(1_000)
    }
}

/// The state of a node's background search for expired items.
#[derive(Debug)]
pub(super) struct Sweep {
    /// The earliest expiry time, in microseconds since the Unix epoch, or `None` if no item has a
    /// TTL.
    next_us: Option<u64>,
    /// The earliest expiry time among the items written since the last store query began.
    noted_us: Option<u64>,
    is_asked: bool,
    /// The expiry time at which the next store query starts.
    from_us: u64,
    /// The earliest time for the next store query, on the monotonic clock.
    look_ms: u64,
}

impl Default for Sweep {
    /// Starts with a sweep due immediately, since no expiry times are known after startup.
    fn default() -> Self {
        Sweep { next_us: Some(0), noted_us: None, is_asked: false, from_us: 0, look_ms: 0 }
    }
}

impl Sweep {
    /// Records the expiry time of a newly stored item.
    pub fn note(&mut self, ends_us: u64) {
        let earliest = |known: Option<u64>| Some(known.map_or(ends_us, |known| known.min(ends_us)));
        self.next_us = earliest(self.next_us);
        self.noted_us = earliest(self.noted_us);
    }

    /// Returns true if the store should be queried for expired items now.
    fn is_due(&self, now_ms: u64, now_us: u64) -> bool {
        let is_time = self.next_us.is_some_and(|next_us| next_us <= now_us);
        is_time && !self.is_asked && now_ms >= self.look_ms
    }

    /// Schedules the next query from the store's result, which is sorted by expiry time.
    fn found(&mut self, now_ms: u64, now_us: u64, ends: &[(u64, Partition, ItemKey)]) {
        self.is_asked = false;
        let due = ends.partition_point(|(ends_us, ..)| *ends_us <= now_us);
        if let (true, Some((last_us, ..))) = (due == TOGETHER, ends.last()) {
            // The batch is full, so more may follow. If a whole batch shares one expiry time, skip
            // ahead; a later pass finds the rest.
            let is_stuck = *last_us == self.from_us;
            self.from_us = last_us + u64::from(is_stuck);
            return;
        }
        let is_first = self.from_us == 0;
        self.from_us = 0;
        if due > 0 || !is_first {
            self.look_ms = now_ms + PAUSE_MS;
            return;
        }
        let next_us = ends.first().map(|(ends_us, ..)| *ends_us);
        self.next_us = next_us.into_iter().chain(self.noted_us).min();
    }
}

impl Groups {
    /// Queries the store for expired items, if any are expected.
    pub(super) fn sweep(&mut self) {
        let (now_ms, now_us) = (self.shell.now_ms(), self.shell.time_us);
        let sweep = &mut self.shell.sweep;
        if self.shell.founding == 0 || !sweep.is_due(now_ms, now_us) {
            return;
        }
        (sweep.is_asked, sweep.noted_us) = (true, None);
        let ends = StrictRequest::Ends { from_us: sweep.from_us, limit: TOGETHER };
        self.shell.store(ends, Job::Ends);
    }

    /// Reads each expired item that the store has reported, which makes its leader delete it.
    pub(super) fn on_ends(&mut self, reply: Result<StrictReply, String>) {
        let (now_ms, now_us) = (self.shell.now_ms(), self.shell.time_us);
        let ends = match reply {
            Ok(StrictReply::Ends(ends)) => ends,
            // The store logs its own errors.
            _ => {
                self.shell.sweep.is_asked = false;
                self.shell.sweep.look_ms = now_ms + PAUSE_MS;
                return;
            }
        };
        self.shell.sweep.found(now_ms, now_us, &ends);
        let down = self.shell.down.clone();
        for (_, partition, key) in ends.into_iter().filter(|(ends_us, ..)| *ends_us <= now_us) {
            let is_led_elsewhere = self.group(partition).is_none_or(|group| {
                let leader = group.raft.leader().map(|leader| leader.node);
                !group.leads && leader.is_some_and(|leader| !down.contains(&leader))
            });
            if !is_led_elsewhere {
                let read = self.unasked(partition, key);
                self.serve(read);
            }
        }
    }

    /// Creates a read request that has no client.
    fn unasked(&self, partition: Partition, key: ItemKey) -> Served {
        let request = Request { partition, key, ask: Ask::Get, attempt: Attempt::UNNAMED };
        Served {
            // RPC id 0 is reserved for internal reads; client requests have higher ids.
            asker: Asker { node: self.shell.me.node, question: 0 },
            request: Arc::new(request),
            deadline_ms: self.shell.now_ms() + PAUSE_MS,
            _room: None,
        }
    }
}
