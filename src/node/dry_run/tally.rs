//! Compares the merge results of a candidate module and the current module, and aggregates them.
//!
//! Guarantees: every tested item is counted under exactly one outcome. Memory for examples is
//! bounded: at most [`MAX_REQUESTED_EXAMPLES`] per outcome, with truncated values.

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

/// Default number of examples kept per outcome, small enough for a person to read.
pub const MAX_EXAMPLES: usize = 10;
/// Maximum number of examples per outcome that a client may request. Those beyond
/// [`DEFAULT_EXAMPLE_COUNT`] omit siblings, so each takes at most about 10 KiB.
pub const MAX_LISTED: usize = 1_000;
/// Maximum number of items for which the candidate's printed output is kept, at a few KiB each.
pub const MAX_WORDS: usize = 100;
/// Maximum number of bytes of a value included in a dry run report.
pub const MAX_SHOWN_BYTES: usize = 4 << 10;
/// Maximum number of siblings included in an example.
pub const MAX_SHOWN_SIBLINGS: usize = 16;
/// Maximum number of distinct failure reasons counted separately. The rest share one counter.
pub const MAX_REASONS: usize = 32;

/// A truncated value and its full length.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shown {
    pub bytes: Bytes,
    pub size_bytes: u64,
}

impl Shown {
    fn of(bytes: &Bytes) -> Self {
        let shown = &bytes[..bytes.len().min(MAX_SHOWN_BYTES)];
        Shown {
            // Copy the prefix, because a slice would keep the entire scan page in memory.
            bytes: Bytes::copy_from_slice(shown),
            size_bytes: bytes.len() as u64,
        }
    }
}

/// One sibling of an example item, with its value truncated.
#[derive(Clone, Debug)]
pub struct ShownSibling {
    pub dot: Dot,
    pub written_at_us: u64,
    pub content_type: Arc<str>,
    /// The sibling's truncated value, or `None` for a tombstone.
    pub value: Option<Shown>,
}

/// The result that a client would get from reading an item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Seen {
    Value {
        value: Bytes,
        content_type: Arc<str>,
    },
    Deleted,
    /// The siblings are returned unmerged, because the table has no module.
    Siblings,
    /// The siblings are returned unmerged, because the module declined to resolve them.
    Unresolved,
    /// The siblings are returned unmerged, because the module failed for this reason.
    Failed(String),
}

impl Seen {
    fn is_folded(&self) -> bool {
        matches!(self, Seen::Value { .. } | Seen::Deleted)
    }
}

/// A [`ReadResult`] with its value truncated for the report.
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

/// The outcome of comparing the candidate and the current module on one item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// Both modules give the client the same result.
    Same,
    /// The candidate gives the client a different result.
    Different,
    /// The candidate module failed to merge the siblings.
    Failed,
    /// The candidate module declined to resolve the siblings.
    Unresolved,
    /// The candidate module fails on a stored state even without a conflict.
    Unreadable,
}

impl Verdict {
    /// Returns the outcome's name in the JSON report.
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

/// An item on which the candidate module failed or differed, included in the report.
#[derive(Clone, Debug)]
pub struct Example {
    pub verdict: Verdict,
    pub key: ItemKey,
    /// The replica from which the item was read.
    pub replica: NodeId,
    /// The item's total number of siblings.
    pub siblings: u64,
    /// Previews of up to [`MAX_PREVIEW_SIBLINGS`] of the item's siblings.
    pub shown: Vec<ShownSibling>,
    pub present: ShownResult,
    pub candidate: ShownResult,
}

/// The number of failures with one reason, and their highest fuel consumption.
#[derive(Clone, Copy, Debug, Default)]
pub struct Failures {
    pub count: u64,
    pub fuel_max: u64,
}

/// The fuel and time consumed by each call of a module.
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

    /// Returns the number of module calls measured.
    pub fn count(&self) -> u64 {
        self.fuel.len() as u64
    }

    /// Returns the percentiles of fuel consumed per call.
    pub fn fuel(&self) -> Spread {
        Spread::of(self.fuel.clone())
    }

    /// Returns the percentiles of call duration, in microseconds.
    pub fn time_us(&self) -> Spread {
        Spread::of(self.time_us.clone())
    }
}

/// The aggregated counts, costs and examples of a dry run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Number of tested items that have several siblings.
    pub sibling_sets: u64,
    pub states: u64,
    /// Number of tested items that consist only of tombstones, for which no module runs.
    pub deleted: u64,
    pub same: u64,
    pub different: u64,
    /// Number of items in `different` that the candidate merges and that clients currently get as
    /// siblings.
    pub newly_folded: u64,
    pub failed: u64,
    pub unresolved: u64,
    pub unreadable: u64,
    /// Number of items that currently merge successfully but would not with the candidate.
    pub lost: u64,
    /// The candidate module's failures, grouped by reason.
    pub failures: BTreeMap<String, Failures>,
    /// Number of items that the current module failed or declined to merge.
    pub present_failed: u64,
    pub present: Costs,
    pub candidate: Costs,
    pub examples: Vec<Example>,
    /// The debug output that the candidate module printed, by item.
    pub words: Vec<(ItemKey, String)>,
}

/// Runs a table's current module and a candidate module on the same items.
pub(super) struct Pair {
    pub trial: Trial,
    pub present: Arc<Table>,
    pub candidate: Arc<Table>,
    /// Whether to test values without a conflict too. A module first sees such a value when a
    /// conflict occurs, and may then fail where the current module would succeed.
    pub tries_values: bool,
    /// Maximum number of examples kept per outcome.
    pub examples: usize,
}

/// Converts a module's response to the result that a client would see.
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

/// A read result and the cost of the module call, if there was one.
type Look = (Seen, Option<GuestCost>);

impl Pair {
    /// Computes the result of reading the item with this table definition.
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

    /// Runs the merge function on a single sibling, to check that it could handle that sibling in a
    /// conflict.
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

    /// Returns the failure and fuel used if the candidate cannot merge a single sibling. Returns
    /// `None` on success or if the check does not apply.
    fn refused_alone(
        &self,
        key: &ItemKey,
        siblings: &[GuestSibling],
        tally: &mut Tally,
    ) -> Option<(Seen, u64)> {
        let candidate = self.candidate.module.as_ref()?.digest;
        if !self.candidate.is_data_type() {
            // A plain value that the current module also rejects is not a regression.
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

    /// Runs both modules on one item and records the outcome. Blocks.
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
            // Rendering is not enough: the candidate must also merge this state, or the item breaks
            // at its first conflict.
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
                // Omit the siblings of further examples, to bound the report's size.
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
    /// Determines an item's outcome and updates the counters.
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

    /// Returns the number of currently merged items whose value would change.
    pub fn changed(&self) -> u64 {
        self.different - self.newly_folded
    }

    /// Returns whether any currently readable item would fail or change.
    pub fn harms(&self) -> bool {
        self.lost + self.changed() > 0
    }

    /// Returns the total number of items tested.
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
