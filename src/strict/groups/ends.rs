//! Items that end: when a leader calls one ended, and how a node finds them.
//!
//! An item's end is a write, on the condition that its time is over. Whoever reads or writes the
//! item has its leader log the end first. For the others, each node asks its store now and then for
//! what has ended, and reads it in the groups that it leads.
//!
//! Promises: a lock is never ended before its time has passed for its holder, whatever clocks do.
//! Ends go by the cluster's time; what ends soon after it was written must also have lasted that
//! long by the leader's steady clock. A new leader does not know when that began, and counts anew.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::id::{ItemKey, Partition};
use super::super::request::{Ask, Attempt, Item, Request, Version};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::Groups;
use super::shell::{Asker, Job, Served};

/// What ends within this time after it was written is a lock or a lease, and counted by the steady
/// clock, too, in microseconds. A failover makes such items live longer by this much at most.
const SOON_US: u64 = 10 * 60 * 1_000_000;
/// How many writes share a mark: those within this time, in milliseconds. Their items may end late
/// by as much. A leader has 2,400 marks at most.
const TOGETHER_MS: u64 = 250;
/// The pause before a node looks again for ended items that are still there, in milliseconds: they
/// are to be gone within a second.
const PAUSE_MS: u64 = 400;
/// How many ended items a node looks for at a time: as many reads as a store does in some
/// hundredths of a second.
const TOGETHER: usize = 1_000;

/// When a leader wrote the items that end soon, by its steady clock.
#[derive(Debug, Default)]
pub(super) struct Steady {
    /// Since when this member leads.
    since_ms: u64,
    marks: VecDeque<Mark>,
}

/// The items with versions from `first` to `last` were written at this time, or shortly before.
#[derive(Debug)]
struct Mark {
    first: Version,
    last: Version,
    begun_ms: u64,
    at_ms: u64,
}

impl Steady {
    /// This member begins to lead.
    pub fn lead(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
        self.marks.clear();
    }

    /// The leader writes an item with this end.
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

    /// Whether the item's time is over: `now_us` is the cluster's time.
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

/// How a node finds what has ended.
#[derive(Debug)]
pub(super) struct Sweep {
    /// When the next item ends, in microseconds since the Unix epoch; none if nothing ends.
    next_us: Option<u64>,
    /// The next end among those that were written since the store was asked.
    noted_us: Option<u64>,
    is_asked: bool,
    /// The node looks for ends from this one on.
    from_us: u64,
    /// When it may look again, by its steady clock.
    look_ms: u64,
}

impl Default for Sweep {
    /// A node that has just started knows nothing, and looks.
    fn default() -> Self {
        Sweep { next_us: Some(0), noted_us: None, is_asked: false, from_us: 0, look_ms: 0 }
    }
}

impl Sweep {
    /// The store has an item with this end now.
    pub fn note(&mut self, ends_us: u64) {
        let earliest = |known: Option<u64>| Some(known.map_or(ends_us, |known| known.min(ends_us)));
        self.next_us = earliest(self.next_us);
        self.noted_us = earliest(self.noted_us);
    }

    /// Whether it is time to ask the store.
    fn is_due(&self, now_ms: u64, now_us: u64) -> bool {
        let is_time = self.next_us.is_some_and(|next_us| next_us <= now_us);
        is_time && !self.is_asked && now_ms >= self.look_ms
    }

    /// The store has these ends, in their order.
    fn found(&mut self, now_ms: u64, now_us: u64, ends: &[(u64, Partition, ItemKey)]) {
        self.is_asked = false;
        let due = ends.partition_point(|(ends_us, ..)| *ends_us <= now_us);
        if let (true, Some((last_us, ..))) = (due == TOGETHER, ends.last()) {
            // There may be more. Of more that end at the same moment, the rest has its turn when
            // these are gone.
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
    /// Looks for ended items, if there should be some.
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

    /// The store said what ends next. A leader that reads an ended item has it removed.
    pub(super) fn on_ends(&mut self, reply: Result<StrictReply, String>) {
        let (now_ms, now_us) = (self.shell.now_ms(), self.shell.time_us);
        let ends = match reply {
            Ok(StrictReply::Ends(ends)) => ends,
            // The store says by itself what is wrong with it.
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

    /// A read that no client waits for.
    fn unasked(&self, partition: Partition, key: ItemKey) -> Served {
        let request = Request { partition, key, ask: Ask::Get, attempt: Attempt::UNNAMED };
        Served {
            // Questions of clients have higher numbers.
            asker: Asker { node: self.shell.me.node, question: 0 },
            request: Arc::new(request),
            deadline_ms: self.shell.now_ms() + PAUSE_MS,
            _room: None,
        }
    }
}
