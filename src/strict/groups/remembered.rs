//! How much a node's groups remember of requests, and what they forget early when that is too much.
//!
//! Answers are kept for ten minutes. Many operations with long answers would fill the disk in that
//! time, so a node that has too many sees to it that its groups forget the oldest ones. A request
//! whose answer may be gone is refused from then on instead of being carried out again.
//!
//! A group that is written to forgets with its writes. For any other one its leader sees to it, or its
//! last answers would stay for ever, and go with each copy.

use std::collections::BTreeMap;

use super::super::entry::Answer;
use super::super::judge::REMEMBERED_US;
use super::super::request::Verdict;
use super::group::Group;
use super::serving::FORGET_EVERY_US;
use super::shell::Shell;
use super::{Call, Groups};

/// How many bytes of answers a node keeps. Its store deletes forgotten ones little by little, and
/// may have twice as much: 1 GiB. What was there when the node started is not counted; it is
/// forgotten when it is overdue and its group has a leader.
pub(super) const MAX_BYTES: usize = 512 << 20;
/// What an answer takes beside its value, in bytes.
const OVERHEAD_BYTES: usize = 96;
/// Answers are counted together whose requests were first sent in the same part of time, in
/// microseconds. A group has some 130 parts at most.
const PART_US: u64 = 5_000_000;
/// Answers to younger requests are kept whatever their size, in microseconds: a request that was
/// sent just now must not seem old to a leader whose clock is ahead.
const YOUNG_US: u64 = 10_000_000;
/// A write leaves its group no answers that are older than this, in microseconds.
const OLDEST_US: u64 = REMEMBERED_US + 2 * FORGET_EVERY_US;
/// How often a node looks, in milliseconds.
const LOOK_EVERY_MS: u64 = 1_000;

/// How many bytes of answers a group has: for each part of time, and in all.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    parts: BTreeMap<u64, usize>,
    bytes: usize,
}

impl Remembered {
    /// For a member that starts. It does not know which answers its store has, but how young they can
    /// be: a later write would have had the group forget more.
    pub fn since(forgotten_us: u64) -> Self {
        let youngest_us = forgotten_us.checked_add(OLDEST_US);
        let youngest_us = youngest_us.filter(|_| forgotten_us != 0);
        Remembered { parts: youngest_us.iter().map(|us| (us / PART_US, 0)).collect(), bytes: 0 }
    }

    /// Before which time answers should go, if some have stayed longer than a write would let them.
    /// That is no later than the answers may be, see [`Self::since`], however far ahead the clock is:
    /// requests that were first sent before it are refused.
    fn overdue(&self, time_us: u64) -> Option<u64> {
        let older = |age_us| self.parts.range(..time_us.saturating_sub(age_us) / PART_US);
        older(OLDEST_US).next()?;
        let (last, _) = older(REMEMBERED_US + FORGET_EVERY_US).next_back()?;
        Some((last + 1) * PART_US)
    }

    /// The group remembers one more answer.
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

    /// The group forgot its answers to what was first sent before this time.
    pub fn forget(&mut self, before_us: u64) {
        let rest = self.parts.split_off(&(before_us / PART_US));
        let gone = std::mem::replace(&mut self.parts, rest);
        self.bytes -= gone.values().sum::<usize>();
    }
}

impl Groups {
    /// Sees to it that the oldest answers go, if they are overdue or there are too many.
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
    /// Has the group forget what was first sent before this time.
    fn forget_early(&mut self, shell: &mut Shell, before_us: u64) {
        match self.raft.leader() {
            _ if self.leads => self.forget_before(shell, before_us),
            Some(leader) => shell.call(leader.node, self.id, Call::Forget { before_us }),
            // Whoever leads next sees to it, or asks for it.
            None => {}
        }
    }

    /// Logs that the group forgets what was first sent before this time, if it leads. Answers to
    /// what was sent just now stay.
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
        // A group that was never written to, and one that the member has left.
        for forgotten_us in [0, u64::MAX] {
            assert_eq!(Remembered::since(forgotten_us).overdue(u64::MAX), None);
        }
    }
}
