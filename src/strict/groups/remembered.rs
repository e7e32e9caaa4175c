//! Expiry and size limit of the deduplication tables.
//!
//! Deduplication records are retained for ten minutes. Many operations with large results could
//! fill the disk in that time, so a node over its limit has its groups expire the oldest records
//! early. A request whose record may have expired is rejected rather than executed again.
//!
//! An active group expires records as part of its writes. In an idle group the leader does so on a
//! timer; otherwise the last records would remain indefinitely and be part of every snapshot.

use std::collections::BTreeMap;

use super::super::entry::Answer;
use super::super::judge::REMEMBERED_US;
use super::super::request::Verdict;
use super::group::Group;
use super::serving::FORGET_EVERY_US;
use super::shell::Shell;
use super::{Call, Groups};

/// The size limit of a node's deduplication records. The store deletes expired ones gradually and
/// may hold twice as much, 1 GiB. Records from before startup are not counted; they expire once
/// overdue, when their group has a leader.
pub(super) const MAX_BYTES: usize = 512 << 20;
/// The size of a deduplication record excluding its value, in bytes.
const OVERHEAD_BYTES: usize = 96;
/// The width of the time buckets in which records are counted, in microseconds. A group has at most
/// about 130 buckets.
const PART_US: u64 = 5_000_000;
/// Records younger than this many microseconds are retained regardless of size, so that a leader
/// with a fast clock does not reject a fresh request as too old.
const YOUNG_US: u64 = 10_000_000;
/// The maximum age of a group's deduplication records right after a write, in microseconds.
const OLDEST_US: u64 = REMEMBERED_US + 2 * FORGET_EVERY_US;
/// How often a node checks its deduplication tables, in milliseconds.
const LOOK_EVERY_MS: u64 = 1_000;

/// The size of a group's deduplication records, per time bucket and in total.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    parts: BTreeMap<u64, usize>,
    bytes: usize,
}

impl Remembered {
    /// Creates the accounting at startup. The stored records are unknown, but the horizon bounds
    /// their timestamps, because a later write would have advanced it.
    pub fn since(forgotten_us: u64) -> Self {
        let youngest_us = forgotten_us.checked_add(OLDEST_US);
        let youngest_us = youngest_us.filter(|_| forgotten_us != 0);
        Remembered { parts: youngest_us.iter().map(|us| (us / PART_US, 0)).collect(), bytes: 0 }
    }

    /// Returns a new deduplication horizon if some records are overdue, or else `None`. Requests
    /// older than the horizon are rejected, so it never passes the newest possible record (see
    /// [`Self::from_horizon`]), even if the clock is far ahead.
    fn overdue(&self, time_us: u64) -> Option<u64> {
        let older = |age_us| self.parts.range(..time_us.saturating_sub(age_us) / PART_US);
        older(OLDEST_US).next()?;
        let (last, _) = older(REMEMBERED_US + FORGET_EVERY_US).next_back()?;
        Some((last + 1) * PART_US)
    }

    /// Accounts for a new deduplication record.
    pub fn add(&mut self, answer: &Answer) {
        let value = match &answer.verdict {
            Verdict::Operated { value, .. } => value.len(),
            Verdict::NotOperated { why, .. } => why.len(),
            _ => 0,
        };
        let bytes = OVERHEAD_BYTES + value;
        *self.parts.entry(answer.sent_us / PART_US).or_default() += bytes;
        self.bytes += bytes;
    }

    /// Removes the buckets of requests first sent before this time.
    pub fn forget(&mut self, before_us: u64) {
        let rest = self.parts.split_off(&(before_us / PART_US));
        let gone = std::mem::replace(&mut self.parts, rest);
        self.bytes -= gone.values().sum::<usize>();
    }
}

impl Groups {
    /// Expires the oldest deduplication records if they are overdue or exceed the node's size
    /// limit.
    pub(super) fn bound_answers(&mut self) {
        let now_ms = self.shell.now_ms();
        if now_ms < self.look_at_answers_ms {
            return;
        }
        self.look_at_answers_ms = now_ms + LOOK_EVERY_MS;
        for group in self.groups.values_mut().filter(|group| group.leads) {
            if let Some(before_us) = group.remembered.overdue(self.shell.time_us) {
                group.forget_before(&mut self.shell, before_us);
            }
        }
        let of_groups = self.groups.values().map(|group| group.remembered.bytes);
        let mut bytes: usize = of_groups.sum();
        if bytes <= self.max_answer_bytes {
            return;
        }
        let mut parts: BTreeMap<u64, usize> = BTreeMap::new();
        for (part, bytes) in (self.groups.values()).flat_map(|group| &group.remembered.parts) {
            *parts.entry(*part).or_default() += bytes;
        }
        let mut before_us = 0;
        for (part, of_part) in parts {
            if bytes > self.max_answer_bytes {
                before_us = (part + 1).saturating_mul(PART_US);
                bytes -= of_part;
            }
        }
        for group in self.groups.values_mut() {
            let first = group.remembered.parts.first_key_value();
            if first.is_some_and(|(part, _)| part * PART_US < before_us) {
                group.forget_early(&mut self.shell, before_us);
            }
        }
    }
}

impl Group {
    /// Asks the group's leader to expire the records of requests first sent before this time.
    fn forget_early(&mut self, shell: &mut Shell, before_us: u64) {
        match self.raft.leader() {
            _ if self.leads => self.forget_before(shell, before_us),
            Some(leader) => shell.call(leader.node, self.id, Call::Forget { before_us }),
            // Without a leader, the expiry is left to a later check.
            None => {}
        }
    }

    /// Proposes to expire the records of requests first sent before this time, if this member is
    /// the leader. Records younger than [`MIN_RETENTION_US`] are retained.
    pub fn forget_before(&mut self, shell: &mut Shell, before_us: u64) {
        let before_us = before_us.min(shell.time_us.saturating_sub(YOUNG_US));
        if self.leads && before_us > self.forgetting_us {
            self.forget(shell.now_ms(), before_us);
            self.carry_out(shell);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_far_ahead_has_no_more_forgotten_than_there_may_be() {
        let forgotten_us = 1_000 * PART_US;
        let youngest_us = forgotten_us + OLDEST_US;
        let remembered = Remembered::since(forgotten_us);
        assert_eq!(remembered.overdue(youngest_us + REMEMBERED_US), None);
        assert_eq!(remembered.overdue(u64::MAX), Some(youngest_us + PART_US));
        // These horizons belong to a group that was never written to and a group that the member
        // has left.
        for forgotten_us in [0, u64::MAX] {
            assert_eq!(Remembered::since(forgotten_us).overdue(u64::MAX), None);
        }
    }
}
