//! Compares what a candidate and the present module make of an item, and adds up the results.
//!
//! Promises: every item that was tried is counted under exactly one verdict; the examples are
//! bounded ([`MAX_LISTED`] of a kind, and the beginnings of values), whatever a table holds.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::catalog::{Digest, Table};
use crate::protocol::dot::Dot;
use crate::protocol::effect::{GuestCost, GuestReply, GuestRequest, GuestSibling};
use crate::protocol::id::{ItemKey, NodeId};
use crate::protocol::machine::{folded_type, guest_siblings};
use crate::protocol::message::Response;
use crate::protocol::siblings::SiblingSet;
use crate::protocol::told;
use crate::reconcile::trial::Trial;

/// How many examples of each kind are kept unless the client asks for more: as many as a person
/// reads.
pub const MAX_EXAMPLES: usize = 10;
/// How many examples a client can ask for, to list what fails. Those beyond [`MAX_EXAMPLES`] have
/// no siblings, so that each takes some 10 KiB at most.
pub const MAX_LISTED: usize = 1_000;
/// For how many items the candidate's output is kept: some KiB each at most.
pub const MAX_WORDS: usize = 100;
/// How much of a value is kept to be shown, in bytes.
pub const MAX_SHOWN_BYTES: usize = 4 << 10;
/// How many siblings of an example are kept.
pub const MAX_SHOWN_SIBLINGS: usize = 16;
/// How many different reasons for failures are counted apart; the rest are counted as one.
pub const MAX_REASONS: usize = 32;

/// The beginning of some bytes, and their full length.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shown {
    pub bytes: Bytes,
    pub size_bytes: u64,
}

impl Shown {
    fn of(bytes: &Bytes) -> Self {
        let shown = &bytes[..bytes.len().min(MAX_SHOWN_BYTES)];
        Shown {
            // The bytes are copied: a slice would keep the whole page in memory.
            bytes: Bytes::copy_from_slice(shown),
            size_bytes: bytes.len() as u64,
        }
    }
}

/// One sibling of an example.
#[derive(Clone, Debug)]
pub struct ShownSibling {
    pub dot: Dot,
    pub written_at_us: u64,
    pub content_type: Arc<str>,
    /// None for a tombstone.
    pub value: Option<Shown>,
}

/// What a client would get for an item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Seen {
    Value {
        value: Bytes,
        content_type: Arc<str>,
    },
    Deleted,
    /// The siblings, because there is no module.
    Siblings,
    /// The siblings, because the module declines.
    Unresolved,
    /// The siblings, because the module failed, with the reason.
    Failed(String),
}

impl Seen {
    fn is_folded(&self) -> bool {
        matches!(self, Seen::Value { .. } | Seen::Deleted)
    }
}

/// A [`Seen`] that is cut to be shown.
#[derive(Clone, Debug)]
pub enum ShownResult {
    Value { value: Shown, content_type: Arc<str> },
    Deleted,
    Siblings,
    Unresolved,
    Failed(String),
}

impl From<&Seen> for ShownResult {
    fn from(seen: &Seen) -> Self {
        match seen {
            Seen::Value { value, content_type } => {
                ShownResult::Value { value: Shown::of(value), content_type: content_type.clone() }
            }
            Seen::Deleted => ShownResult::Deleted,
            Seen::Siblings => ShownResult::Siblings,
            Seen::Unresolved => ShownResult::Unresolved,
            Seen::Failed(reason) => ShownResult::Failed(reason.clone()),
        }
    }
}

/// The result for one item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// A client gets the same from both modules.
    Same,
    /// A client gets something else from the candidate.
    Different,
    /// The candidate failed.
    Failed,
    /// The candidate declines.
    Unresolved,
    /// The candidate cannot read a stored state, even alone.
    Unreadable,
}

impl Verdict {
    /// The verdict's name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Same => "same",
            Verdict::Different => "different",
            Verdict::Failed => "failed",
            Verdict::Unresolved => "unresolved",
            Verdict::Unreadable => "unreadable",
        }
    }
}

/// An item that is worth showing.
#[derive(Clone, Debug)]
pub struct Example {
    pub verdict: Verdict,
    pub key: ItemKey,
    /// The replica that it was read from.
    pub replica: NodeId,
    /// How many siblings it has.
    pub siblings: u64,
    /// The first of its siblings.
    pub shown: Vec<ShownSibling>,
    pub present: ShownResult,
    pub candidate: ShownResult,
}

/// How often a reason was given, and the most fuel that it took.
#[derive(Clone, Copy, Debug, Default)]
pub struct Failures {
    pub count: u64,
    pub fuel_max: u64,
}

/// What a module's calls took, over all items.
#[derive(Clone, Debug, Default)]
pub struct Costs {
    fuel: Vec<u64>,
    time_us: Vec<u64>,
}

/// The median, the 99th percentile and the maximum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Spread {
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
}

impl Spread {
    fn of(mut figures: Vec<u64>) -> Self {
        figures.sort_unstable();
        let Some(last) = figures.len().checked_sub(1) else {
            return Spread::default();
        };
        let at = |percent: usize| figures[(last * percent).div_ceil(100)];
        Spread { p50: at(50), p99: at(99), max: figures[last] }
    }
}

impl Costs {
    fn add(&mut self, cost: GuestCost) {
        self.fuel.push(cost.fuel);
        self.time_us.push(cost.time_us);
    }

    /// How many calls were measured.
    pub fn count(&self) -> u64 {
        self.fuel.len() as u64
    }

    /// The fuel that the calls took.
    pub fn fuel(&self) -> Spread {
        Spread::of(self.fuel.clone())
    }

    /// The time that the calls took.
    pub fn time_us(&self) -> Spread {
        Spread::of(self.time_us.clone())
    }
}

/// The sums of a dry run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Items with several siblings; and items with one state, in tables of data types.
    pub sibling_sets: u64,
    pub states: u64,
    /// How many of those are only tombstones, which no module folds.
    pub deleted: u64,
    pub same: u64,
    pub different: u64,
    /// How many of the different ones clients get as siblings at present.
    pub newly_folded: u64,
    pub failed: u64,
    pub unresolved: u64,
    pub unreadable: u64,
    /// For how many of the failed, unresolved and unreadable ones clients get a value at present.
    pub lost: u64,
    /// Why the candidate failed, or could not take a state.
    pub failures: BTreeMap<String, Failures>,
    /// How often the present module failed or declined.
    pub present_failed: u64,
    pub present: Costs,
    pub candidate: Costs,
    pub examples: Vec<Example>,
    /// What the candidate printed, by item.
    pub words: Vec<(ItemKey, String)>,
}

/// A table as it is, and as it would be with the candidate.
pub(super) struct Pair {
    pub trial: Trial,
    pub present: Arc<Table>,
    pub candidate: Arc<Table>,
    /// Whether lone values are tried, too. A module first reads those at their first conflict: if
    /// it refuses one then, clients lose a value that the present module would have folded.
    pub tries_values: bool,
    /// How many examples of each kind are kept.
    pub examples: usize,
}

/// What a client sees of a module's reply.
fn seen(siblings: &[GuestSibling], reply: GuestReply) -> Seen {
    match reply {
        GuestReply::Done { value: None, .. } => Seen::Deleted,
        GuestReply::Done { view: Some(view), .. } => {
            Seen::Value { value: view.body, content_type: view.content_type }
        }
        GuestReply::Done { value: Some(value), .. } => {
            Seen::Value { content_type: folded_type(siblings, &value), value }
        }
        GuestReply::Unresolved => Seen::Unresolved,
        GuestReply::Failed(reason)
        | GuestReply::Refused(reason)
        | GuestReply::BadOperation { why: reason, .. }
        | GuestReply::Quarantined(reason) => Seen::Failed(reason),
        GuestReply::Missing => Seen::Failed("the module is not here".to_owned()),
        GuestReply::Overloaded => Seen::Failed("too many instances run at once".to_owned()),
    }
}

/// What a client sees, and what the module took for it, if it was called.
type Look = (Seen, Option<GuestCost>);

impl Pair {
    /// What a client of this table gets.
    fn look(&self, table: &Table, key: &ItemKey, set: &SiblingSet) -> Look {
        let mut ran = None;
        let response = told(table, key, set.clone(), |request| {
            let (reply, cost) = self.trial.run(request);
            ran = Some((seen(&request.siblings, reply.clone()), Some(cost)));
            reply
        });
        ran.unwrap_or_else(|| {
            let seen = match response {
                Response::Value(told) => {
                    Seen::Value { value: told.value, content_type: told.content_type }
                }
                Response::Absent { .. } => Seen::Deleted,
                _ => Seen::Siblings,
            };
            (seen, None)
        })
    }

    /// Folds one version alone, as its first conflict would have it folded with others.
    fn fold_alone(&self, digest: Digest, key: &ItemKey, siblings: &[GuestSibling]) -> Look {
        let request = GuestRequest {
            digest,
            table: self.present.name.clone(),
            key: key.clone(),
            siblings: siblings.to_vec(),
            operation: None,
            check: false,
            render: true,
            max_output_bytes: self.candidate.definition.max_value_bytes,
            others: Arc::default(),
            is_stand_in: false,
        };
        let (reply, cost) = self.trial.refold(&request);
        let folded = match reply {
            GuestReply::Done { value: None, .. } => {
                Seen::Failed("folds this state alone into a deletion".to_owned())
            }
            GuestReply::Unresolved => Seen::Failed("declines to fold this state alone".to_owned()),
            reply => seen(siblings, reply),
        };
        (folded, Some(cost))
    }

    /// Why the candidate cannot fold a lone version, if lone versions are tried.
    fn refused_alone(
        &self,
        key: &ItemKey,
        siblings: &[GuestSibling],
        tally: &mut Tally,
    ) -> Option<(Seen, u64)> {
        let candidate = self.candidate.module.as_ref()?.digest;
        if !self.candidate.is_data_type() {
            // If the present module refuses the version, too, nothing is lost.
            let present = self.present.module.as_ref()?.digest;
            let is_loss =
                self.tries_values && self.fold_alone(present, key, siblings).0.is_folded();
            is_loss.then_some(())?;
        }
        let (folded, cost) = self.fold_alone(candidate, key, siblings);
        let cost = cost.unwrap_or_default();
        tally.candidate.add(cost);
        (!folded.is_folded()).then_some((folded, cost.fuel))
    }

    /// Runs both modules on one item, and counts the result. Blocks.
    pub fn try_item(&self, key: &ItemKey, set: &SiblingSet, replica: NodeId, tally: &mut Tally) {
        let is_single = set.len() == 1;
        match is_single {
            true => tally.states += 1,
            false => tally.sibling_sets += 1,
        }
        if set.is_absent() {
            tally.deleted += 1;
            tally.same += 1;
            return;
        }
        let (present, cost) = self.look(&self.present, key, set);
        cost.into_iter().for_each(|cost| tally.present.add(cost));
        if matches!(present, Seen::Failed(_) | Seen::Unresolved) {
            tally.present_failed += 1;
        }
        drop(self.trial.take_words());
        let (mut candidate, cost) = self.look(&self.candidate, key, set);
        cost.into_iter().for_each(|cost| tally.candidate.add(cost));
        let mut fuel = cost.unwrap_or_default().fuel;
        if is_single && candidate.is_folded() {
            // The candidate must also be able to fold what it renders, or clients lose the item at
            // its first conflict.
            let refused = self.refused_alone(key, &guest_siblings(set), tally);
            if let Some((reason, burnt)) = refused {
                (candidate, fuel) = (reason, burnt);
            }
        }
        let words = self.trial.take_words();
        if !words.is_empty() && tally.words.len() < MAX_WORDS {
            tally.words.push((key.clone(), words));
        }
        let verdict = tally.judge(is_single, &present, &candidate, fuel);
        let examples = tally.examples.iter();
        let told = examples.filter(|one| one.verdict == verdict).count();
        if verdict != Verdict::Same && told < self.examples {
            let shown = if told < MAX_EXAMPLES {
                show(set)
            } else {
                // Long lists hold only names and reasons.
                Vec::new()
            };
            tally.examples.push(Example {
                verdict,
                key: key.clone(),
                replica,
                siblings: set.len() as u64,
                shown,
                present: ShownResult::from(&present),
                candidate: ShownResult::from(&candidate),
            });
        }
    }
}

fn show(set: &SiblingSet) -> Vec<ShownSibling> {
    set.siblings()
        .take(MAX_SHOWN_SIBLINGS)
        .map(|(dot, version)| ShownSibling {
            dot,
            written_at_us: version.written_at_us,
            content_type: version.content_type.clone(),
            value: version.value.as_ref().map(Shown::of),
        })
        .collect()
}

impl Tally {
    /// Counts one item under its verdict.
    fn judge(&mut self, is_single: bool, present: &Seen, candidate: &Seen, fuel: u64) -> Verdict {
        self.lost += u64::from(present.is_folded() && !candidate.is_folded());
        match candidate {
            Seen::Failed(reason) => {
                self.count_failure(reason, fuel);
                if is_single {
                    self.unreadable += 1;
                    return Verdict::Unreadable;
                }
                self.failed += 1;
                Verdict::Failed
            }
            Seen::Siblings if candidate == present => {
                self.same += 1;
                Verdict::Same
            }
            Seen::Unresolved | Seen::Siblings => {
                self.unresolved += 1;
                Verdict::Unresolved
            }
            folded if folded == present => {
                self.same += 1;
                Verdict::Same
            }
            _ => {
                self.different += 1;
                self.newly_folded += u64::from(!present.is_folded());
                Verdict::Different
            }
        }
    }

    fn count_failure(&mut self, reason: &str, fuel: u64) {
        let is_known = self.failures.contains_key(reason);
        let reason =
            if is_known || self.failures.len() < MAX_REASONS { reason } else { "other reasons" };
        let failures = self.failures.entry(reason.to_owned()).or_default();
        failures.count += 1;
        failures.fuel_max = failures.fuel_max.max(fuel);
    }

    /// For how many items clients get a value at present, and would get another one.
    pub fn changed(&self) -> u64 {
        self.different - self.newly_folded
    }

    /// Whether an item that works at present would fail or change.
    pub fn harms(&self) -> bool {
        self.lost + self.changed() > 0
    }

    /// How many items were tried.
    pub fn tried(&self) -> u64 {
        self.sibling_sets + self.states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(bytes: &'static [u8]) -> Seen {
        Seen::Value { value: Bytes::from_static(bytes), content_type: "text/plain".into() }
    }

    #[test]
    fn every_item_has_one_verdict() {
        let failed = || Seen::Failed("ran out of fuel (limit 5)".to_owned());
        let mut tally = Tally::default();
        for (is_single, present, candidate, verdict) in [
            (false, value(b"a"), value(b"a"), Verdict::Same),
            (false, Seen::Deleted, Seen::Deleted, Verdict::Same),
            (false, value(b"a"), value(b"b"), Verdict::Different),
            (false, value(b"a"), Seen::Deleted, Verdict::Different),
            (false, Seen::Siblings, value(b"a"), Verdict::Different),
            (false, failed(), value(b"a"), Verdict::Different),
            (false, failed(), failed(), Verdict::Failed),
            (false, value(b"a"), Seen::Unresolved, Verdict::Unresolved),
            (true, value(b"a"), failed(), Verdict::Unreadable),
            (true, value(b"a"), value(b"a"), Verdict::Same),
        ] {
            let told = tally.judge(is_single, &present, &candidate, 7);
            assert_eq!(told, verdict, "{present:?} {candidate:?}");
        }
        assert_eq!((tally.same, tally.different), (3, 4));
        assert_eq!(tally.newly_folded, 2);
        assert_eq!((tally.failed, tally.unreadable, tally.unresolved), (1, 1, 1));
        let failures = tally.failures["ran out of fuel (limit 5)"];
        assert_eq!((failures.count, failures.fuel_max), (2, 7));
    }

    #[test]
    fn reasons_are_bounded() {
        let mut tally = Tally::default();
        for number in 0..MAX_REASONS as u64 + 5 {
            tally.count_failure(&format!("reason {number}"), number);
        }
        assert_eq!(tally.failures.len(), MAX_REASONS + 1);
        assert_eq!(tally.failures["other reasons"].count, 5);
    }

    #[test]
    fn a_spread_is_of_what_was_measured() {
        assert_eq!(Spread::of(Vec::new()), Spread::default());
        let one = Spread::of(vec![7]);
        assert_eq!((one.p50, one.p99, one.max), (7, 7, 7));
        let many = Spread::of((1..=1000).rev().collect());
        assert_eq!((many.p50, many.p99, many.max), (501, 991, 1000));
    }
}
