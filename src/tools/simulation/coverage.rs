//! Records which invariant checks a simulation run evaluated, and which failures it waived as
//! documented limitations (exemptions).
//!
//! Most checks apply only to some configurations, and some faults disable them. A check is recorded
//! only when it actually compares values, so a count of zero means that the check could not have
//! failed.

use std::collections::BTreeMap;

use crate::limits::LIMITS;

/// A property that the simulator verifies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Check {
    /// All primaries of an item hold the same state after the faults end.
    Convergence,
    /// Replicas converge by hinted handoff, with anti-entropy off and before the final reads.
    HintedHandoff,
    /// An acknowledged write that was not superseded is in the final state.
    Durability,
    /// A wiped node has its rows back when it reports that it is synced.
    Rebuild,
    /// After a crash, the Merkle trees that a store recovers equal a full scan of its rows.
    RecoveredTrees,
    /// When the status is healthy, all tables accept writes and all items are fully replicated.
    HealthyStatus,
    /// A superseded write is not in the final state.
    Superseded,
    /// A set contains every acknowledged element, and none that no client added.
    Sets,
    /// A counter is within the bounds of its acknowledged and indeterminate operations.
    Counters,
    /// No dot (unique write id) is assigned to two different writes.
    UniqueDots,
    /// Reads of converged replicas write nothing.
    ReadOnlyReads,
    /// No write starts after its client's timeout.
    WriteDeadline,
    /// A strict-quorum read with `r + w > n` sees every earlier acknowledged write.
    QuorumReads,
    /// A read does not report "never written" for an item that all primaries acknowledged.
    AbsentReads,
    /// A scan page contains every item in its range exactly once.
    Lists,
    /// No value expires before its TTL.
    TtlNotEarly,
    /// An expired value does not reappear as a sibling of a later write.
    TtlNoResurrection,
    /// Expired values are eventually removed from every store.
    TtlRemoval,
    /// A change feed reader's copy equals the table.
    ChangeFeed,
    /// A change feed reader resumes at its cursor when the node that it reads from dies.
    ChangeFeedFailover,
    /// A healed cluster serves every item of the strict table.
    StrictAvailability,
    /// The history of each item of the strict table is linearizable.
    Linearizability,
    /// In the bank transfer workload, every read-only transaction sees account balances that sum to
    /// the expected total.
    Transactions,
    /// Replicas of a Raft group that applied the same entries hold the same items.
    StrictReplicas,
}

impl Check {
    /// Every check, in the order of reports.
    pub const ALL: [Check; 24] = [
        Check::Convergence,
        Check::HintedHandoff,
        Check::Durability,
        Check::Rebuild,
        Check::RecoveredTrees,
        Check::HealthyStatus,
        Check::Superseded,
        Check::Sets,
        Check::Counters,
        Check::UniqueDots,
        Check::ReadOnlyReads,
        Check::WriteDeadline,
        Check::QuorumReads,
        Check::AbsentReads,
        Check::Lists,
        Check::TtlNotEarly,
        Check::TtlNoResurrection,
        Check::TtlRemoval,
        Check::ChangeFeed,
        Check::ChangeFeedFailover,
        Check::StrictAvailability,
        Check::Linearizability,
        Check::Transactions,
        Check::StrictReplicas,
    ];

    /// Returns the name used in the text and JSON reports.
    pub fn name(self) -> &'static str {
        match self {
            Check::Convergence => "convergence",
            Check::HintedHandoff => "hinted-handoff",
            Check::Durability => "durability",
            Check::Rebuild => "rebuild",
            Check::RecoveredTrees => "recovered-trees",
            Check::HealthyStatus => "healthy-status",
            Check::Superseded => "superseded",
            Check::Sets => "sets",
            Check::Counters => "counters",
            Check::UniqueDots => "unique-dots",
            Check::ReadOnlyReads => "read-only-reads",
            Check::WriteDeadline => "write-deadline",
            Check::QuorumReads => "quorum-reads",
            Check::AbsentReads => "absent-reads",
            Check::Lists => "lists",
            Check::TtlNotEarly => "ttl-not-early",
            Check::TtlNoResurrection => "ttl-no-resurrection",
            Check::TtlRemoval => "ttl-removal",
            Check::ChangeFeed => "change-feed",
            Check::ChangeFeedFailover => "change-feed-failover",
            Check::StrictAvailability => "strict-availability",
            Check::Linearizability => "linearizability",
            Check::Transactions => "transactions",
            Check::StrictReplicas => "strict-replicas",
        }
    }
}

/// A documented limitation of the database that excuses a failed invariant check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Exemption {
    /// A retry was executed again because all primaries that knew its idempotency key were
    /// replaced.
    RetryAtNewPrimaries,
    /// A replica kept the timestamp of a late attempt, because the others had truncated the actor of
    /// the first attempt, and so had the same state hash.
    RetryTimestampTruncated,
    /// A change feed reader saw a write that was later lost with its only replica.
    FeedSawLostWrite,
    /// A change feed reader skipped a change whose sequence number was reused, because a node
    /// restarted on a rolled-back disk with a clock that was behind.
    FeedSequenceReused,
    /// A superseded or expired value returned, after `max_actors` other actors had written the item.
    ActorTruncated,
    /// With anti-entropy off, a replica lacked a proposal whose coordinator never stored it.
    ProposalWithoutHints,
    /// With anti-entropy off, a replica missed the removal of an expired item.
    ExpiryWithoutHints,
    /// A read missed a write that too few replicas had kept, because a disk lost data.
    ReadAfterDataLoss,
    /// The strict table's history was not checked, because a Raft member may have lost state unnoticed.
    RaftStateLost,
    /// The strict table did not have to accept writes, because several clocks were wrong.
    ClocksWrong,
}

impl Exemption {
    /// Returns the name used in the text and JSON reports.
    pub fn name(self) -> &'static str {
        match self {
            Exemption::RetryAtNewPrimaries => "retry-at-new-primaries",
            Exemption::RetryTimestampTruncated => "retry-timestamp-truncated",
            Exemption::FeedSawLostWrite => "feed-saw-lost-write",
            Exemption::FeedSequenceReused => "feed-sequence-reused",
            Exemption::ActorTruncated => "actor-truncated",
            Exemption::ProposalWithoutHints => "proposal-without-hints",
            Exemption::ExpiryWithoutHints => "expiry-without-hints",
            Exemption::ReadAfterDataLoss => "read-after-data-loss",
            Exemption::RaftStateLost => "raft-state-lost",
            Exemption::ClocksWrong => "clocks-wrong",
        }
    }
}

/// Counts, across simulation runs, how often each invariant check was evaluated and each documented
/// limitation excused a failure.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage {
    checks: BTreeMap<Check, u64>,
    exemptions: BTreeMap<Exemption, u64>,
    /// How often each of the [`LIMITS`] was reached.
    limit_counts: [u64; LIMITS.len()],
}

impl Coverage {
    /// Records that the current run evaluated a check. Repeated calls count once.
    pub(super) fn record(&mut self, check: Check) {
        self.checks.insert(check, 1);
    }

    /// Records that the current run waived a failed check because of this documented limitation.
    /// Repeated calls count once.
    pub(super) fn record_exemption(&mut self, exemption: Exemption) {
        self.exemptions.insert(exemption, 1);
    }

    /// Records how often the run that has just ended on this thread reached each internal limit.
    pub(super) fn record_limits(&mut self) {
        self.limit_counts = LIMITS.map(|(limit, ..)| limit.reached_count());
    }

    /// Returns the name of every internal limit, and how often it was reached.
    pub fn limits(&self) -> impl Iterator<Item = (&'static str, u64)> {
        LIMITS.into_iter().map(|(_, name, _)| name).zip(self.limit_counts)
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: &Coverage) {
        for (count, other_count) in self.limit_counts.iter_mut().zip(other.limit_counts) {
            *count += other_count;
        }
        for (check, runs) in &other.checks {
            *self.checks.entry(*check).or_default() += runs;
        }
        for (exemption, runs) in &other.exemptions {
            *self.exemptions.entry(*exemption).or_default() += runs;
        }
    }

    /// Returns the number of runs that evaluated a check.
    pub fn run_count(&self, check: Check) -> u64 {
        self.checks.get(&check).copied().unwrap_or_default()
    }

    /// Returns the name and run count of every check, including those that never ran.
    pub fn checks(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let checks = Check::ALL.into_iter();
        checks.map(|check| (check.name(), self.run_count(check)))
    }

    /// Returns the name of each documented limitation that excused a failed check, with the number
    /// of runs affected.
    pub fn exemptions(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let exemptions = self.exemptions.iter();
        exemptions.map(|(exemption, runs)| (exemption.name(), *runs))
    }

    /// Returns the names of the checks that no run evaluated.
    pub fn unevaluated_checks(&self) -> Vec<&'static str> {
        let unevaluated_counts = self.checks().filter(|(_, runs)| *runs == 0);
        unevaluated_counts.map(|(name, _)| name).collect()
    }
}

/// Formats counts as `name 3, other 0`, or as `none` if there are no counts.
pub fn format_counts(counts: impl Iterator<Item = (&'static str, u64)>) -> String {
    let counts: Vec<String> = counts.map(|(name, count)| format!("{name} {count}")).collect();
    if counts.is_empty() {
        return "none".to_owned();
    }
    counts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_runs_and_names_checks_that_never_ran() {
        let mut run_coverage = Coverage::default();
        run_coverage.record(Check::Lists);
        run_coverage.record(Check::Lists);
        let mut total_coverage = Coverage::default();
        total_coverage.merge(&run_coverage);
        total_coverage.merge(&run_coverage);
        assert_eq!(total_coverage.run_count(Check::Lists), 2);
        let unevaluated_names = total_coverage.unevaluated_checks();
        assert_eq!(unevaluated_names.len(), Check::ALL.len() - 1);
        assert!(
            unevaluated_names.contains(&"linearizability") && !unevaluated_names.contains(&"lists")
        );
    }
}
