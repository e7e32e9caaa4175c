//! Startup readiness: decides when a rollout may stop the next node.
//!
//! A node repeats status checks until it has been a caught-up voter in each group that the layout
//! assigns to it. Lag that develops later does not affect readiness.
//!
//! The node does not wait for a group that cannot make progress, because an ordered restart starts
//! the missing members only once this node is ready. When such a group has a leader again, the node
//! waits until it has caught up.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition};

use super::status::GroupStatus;

/// The pause between status checks, in milliseconds. Short compared with a readiness probe's period.
const CHECK_INTERVAL_MS: u64 = 500;
/// How long a node waits for a group that needs unreachable members, in milliseconds. Long enough
/// to connect to the peers that are running.
const MISSING_MEMBERS_GRACE_MS: u64 = 3_000;
/// How long a node waits for a group that may have a quorum but has no known leader, in
/// milliseconds. Long enough for many elections.
const LEADERLESS_GRACE_MS: u64 = 30_000;

/// Tracks the groups in which this node has yet to catch up since it started.
#[derive(Debug, Default)]
pub(crate) struct StartupReadiness {
    phase: Phase,
    is_ready: bool,
    /// The groups that no longer affect readiness.
    finished_groups: BTreeSet<Partition>,
    /// The groups in which this node is a voter, and for which it has stopped waiting once. They
    /// get no second grace period, so that readiness does not flap while a cluster restarts.
    exempt_groups: BTreeSet<Partition>,
    /// The assigned groups in which this node has not caught up yet. For a group that cannot make
    /// progress, the value holds the cause and the time at which it began.
    pending_groups: BTreeMap<Partition, Option<(Blocker, u64)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    NotStarted,
    Checking,
    Paused {
        until_ms: u64,
    },
    Finished,
}

/// The reason why a group cannot bring this node up to date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Blocker {
    MissingMembers,
    NoKnownLeader,
}

impl Blocker {
    /// Returns what blocks the group, or `None` if node `me` can expect to catch up.
    fn of(group: &GroupStatus<'_>, me: NodeId, has_all_reports: bool) -> Option<Blocker> {
        let is_voter = |node: NodeId| group.voters().iter().any(|voter| voter.node == node);
        // A leader promotes all new members to voters together, so a new member that is down also
        // blocks this node's promotion.
        let is_promotion_blocked = !group.has_voting_replica(me)
            && group.primaries.iter().any(|node| !is_voter(*node) && !group.has_reported(*node));
        if group.is_available() && !is_promotion_blocked {
            return (!group.may_have_leader()).then_some(Blocker::NoKnownLeader);
        }
        Some(if has_all_reports { Blocker::MissingMembers } else { Blocker::NoKnownLeader })
    }

    fn grace_ms(self) -> u64 {
        match self {
            Blocker::MissingMembers => MISSING_MEMBERS_GRACE_MS,
            Blocker::NoKnownLeader => LEADERLESS_GRACE_MS,
        }
    }
}

impl StartupReadiness {
    /// Returns true if the last check found no group to wait for.
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Returns true if the next status check should start.
    pub fn is_check_due(&self, now_ms: u64) -> bool {
        match self.phase {
            Phase::NotStarted => true,
            Phase::Paused { until_ms } => now_ms >= until_ms,
            Phase::Checking | Phase::Finished => false,
        }
    }

    /// Returns true if this node has yet to catch up in the group.
    pub fn is_waiting_for(&self, group: Partition) -> bool {
        self.pending_groups.contains_key(&group)
    }

    /// Makes the result of the next status check count towards readiness.
    pub fn begin_check(&mut self) {
        self.phase = Phase::Checking;
    }

    /// Updates readiness from a completed status check. `has_all_reports` is false if the reports of
    /// a live peer are missing, so that a group may have a quorum that the check did not see.
    pub(super) fn on_status(
        &mut self,
        me: NodeId,
        now_ms: u64,
        groups: &[GroupStatus<'_>],
        has_all_reports: bool,
    ) {
        if self.phase != Phase::Checking {
            return;
        }
        let previous_blockers = std::mem::take(&mut self.pending_groups);
        self.is_ready = true;
        for group in groups {
            if !group.primaries.contains(&me) || self.finished_groups.contains(&group.partition) {
                continue;
            }
            let blocked = Blocker::of(group, me, has_all_reports).map(|blocker| {
                let previous = previous_blockers.get(&group.partition).copied().flatten();
                previous.filter(|(cause, _)| *cause == blocker).unwrap_or((blocker, now_ms))
            });
            let is_exempt = blocked.is_some_and(|(blocker, since_ms)| {
                now_ms >= since_ms + blocker.grace_ms()
                    || self.exempt_groups.contains(&group.partition)
            });
            if is_exempt && group.has_voting_replica(me) {
                self.exempt_groups.insert(group.partition);
            }
            // After a restart, only a leader knows whether the last entries were committed.
            let is_caught_up = group.is_available()
                && group.has_healthy_replica(me)
                && (group.may_have_leader() || group.has_newest_log(me));
            if is_caught_up {
                self.finished_groups.insert(group.partition);
            } else {
                self.pending_groups.insert(group.partition, blocked);
                self.is_ready &= is_exempt;
            }
        }
        self.phase = if self.pending_groups.is_empty() {
            Phase::Finished
        } else {
            Phase::Paused { until_ms: now_ms + CHECK_INTERVAL_MS }
        };
    }
}
