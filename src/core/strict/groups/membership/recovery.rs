//! Forced reconfiguration of Raft groups that have permanently lost their majority.
//!
//! An operator declares which nodes are lost, and the survivors agree on a new bootstrap decision
//! (see the `bootstrap` module). Groups that still have a quorum are unchanged. Every other group
//! is *reset*: the replica with the most up-to-date log applies all of it and becomes the only
//! voter, with a log that restarts far beyond all known indexes. The other replicas are discarded,
//! and members are added back through ordinary membership changes.
//!
//! Nodes ignore peers with an older bootstrap id, which fences a lost node that returns.
//!
//! Guarantees: everything in the chosen survivor's log is preserved. No version is assigned twice.
//! The versions of all items in a reset group increase, because their latest writes may be lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use serde::{Deserialize, Serialize};

use super::bootstrap::{Bootstrap, BootstrapDecision, BootstrapEnv};
use super::status::{ReplicaReport, is_group_available, replicas_of};
use crate::entry::{Index, Member, Membership, Term};
use crate::evaluate::MAX_VERSION_LEAD_US;
use crate::groups::context::{GroupContext, Job, PendingCommit};
use crate::groups::features::drop_table::PurgeScheduler;
use crate::groups::group::RaftGroup;
use crate::groups::local_groups::LocalGroups;
use crate::groups::membership::layout::PlacementState;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::Version;
use crate::storage::{
    Commit, GroupState, HardState, MissingState, SnapshotUpdate, StorageResult, StoredGroup,
    StrictStoreReply, StrictStoreRequest,
};
use crate::well_formed::are_within_peer_limit;

/// How many log indexes a forcibly reconfigured group skips. Exceeds the number of entries that can
/// be in flight, so a replica's log index shows whether its state predates the reconfiguration.
const RESET_INDEX_GAP: Index = 1 << 20;
/// How many item versions a forced reconfiguration skips, so that versions assigned by the lost
/// members are not reused. The gap exceeds what a group writes in days.
///
/// Matters only if clocks were wrong or a standby was promoted: otherwise the current time plus
/// [`MAX_VERSION_LEAD_US`] already exceeds all item versions.
const RESET_VERSION_GAP: u64 = 1 << 36;
/// The delay before a failed store request is retried, in milliseconds.
const STORE_RETRY_MS: u64 = 1_000;

/// The forced reconfiguration of one Raft group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct GroupReset {
    pub group: Partition,
    /// The Raft group's only member right after the forced reconfiguration.
    pub sole_voter: Member,
    /// The index and term after which the new log starts.
    pub log_start: (Index, Term),
    /// The offset between log indexes and item versions after the reset.
    pub version_offset: u64,
}

impl GroupReset {
    /// Returns true if the log position and the version offset are within bounds.
    pub fn is_well_formed(&self) -> bool {
        are_within_peer_limit(&[self.log_start.0, self.log_start.1, self.version_offset])
    }

    /// Returns the minimum item version after the forced reconfiguration. The versions of all
    /// existing items are raised to this value.
    pub fn min_version(&self) -> Version {
        Version(self.log_start.0 + self.version_offset)
    }

    /// Plans the reset of a group. Returns `None` if the group is still available with the
    /// surviving members.
    fn plan(
        group: Partition,
        primaries: &[NodeId],
        promises: &BTreeMap<Member, Vec<ReplicaReport>>,
    ) -> Option<Self> {
        let replicas = replicas_of(group, promises);
        if is_group_available(&replicas) {
            return None;
        }
        // Without a complete replica, one that has lost a few items is better than a witness.
        let freshness_rank = |(member, report): &&(&Member, &ReplicaReport)| {
            (
                report.has_full_state,
                report.has_full_state || !report.witnesses.contains(member),
                report.last_log,
                // A partial leader has merged the rows of the other survivors.
                !report.has_full_state && report.health.is_some_and(|health| health.is_leader),
            )
        };
        let freshest_replica = if is_planted(PlantedBug::RecoveryFromShorterLog) {
            replicas.iter().min_by_key(freshness_rank)
        } else {
            replicas.iter().max_by_key(freshness_rank)
        };
        // If no replica survives, the group restarts empty.
        let mut primaries = primaries.iter();
        let surviving_primary =
            primaries.find_map(|primary| promises.keys().find(|member| member.node == *primary));
        let sole_voter = freshest_replica.map(|(member, _)| *member).or(surviving_primary);
        let terms = replicas.iter().map(|(_, report)| report.last_log.0);
        let indexes = replicas.iter().map(|(_, report)| report.last_log.1);
        Some(GroupReset {
            group,
            sole_voter: *sole_voter.or(promises.keys().next())?,
            log_start: (indexes.max().unwrap_or(0) + RESET_INDEX_GAP, terms.max().unwrap_or(0) + 1),
            version_offset: 0,
        })
    }
}

impl BootstrapDecision {
    /// Returns the next bootstrap decision for the surviving members, or `None` if no group needs a
    /// reset.
    pub(super) fn plan_recovery(
        &self,
        env: &BootstrapEnv,
        promises: &BTreeMap<Member, Vec<ReplicaReport>>,
        primaries: &[(Partition, Vec<NodeId>)],
    ) -> Option<BootstrapDecision> {
        let primaries = primaries.iter();
        let new_resets = primaries
            .filter_map(|(group, primaries)| GroupReset::plan(*group, primaries, promises));
        // In a cloned cluster, do not restart a group empty, because a node that has yet to join
        // may hold its data.
        let was_reset = |group: Partition| self.resets.iter().any(|reset| reset.group == group);
        let new_resets = new_resets.filter(|reset| {
            let has_replica = !replicas_of(reset.group, promises).is_empty();
            !self.is_clone || has_replica || was_reset(reset.group)
        });
        let mut new_resets: Vec<GroupReset> = new_resets.collect();
        let highest_log_start = new_resets.iter().map(|reset| reset.log_start.0).max()?;
        let version_offset = if is_planted(PlantedBug::RecoveryReusesVersions) {
            self.version_offset - RESET_INDEX_GAP
        } else {
            let highest_offset = self.version_offset.max(env.highest_version_offset);
            (env.now_us + MAX_VERSION_LEAD_US)
                .max(highest_offset + highest_log_start + RESET_VERSION_GAP)
        };
        let members: Vec<Member> = promises.keys().copied().collect();
        let position = |reset: &GroupReset| members.binary_search(&reset.sole_voter).ok();
        let position =
            |reset: &GroupReset| position(reset).and_then(|position| u16::try_from(position).ok());
        let mut groups: Vec<_> = (new_resets.iter())
            .map(|reset| (reset.group, position(reset).into_iter().collect()))
            .collect();
        groups.sort_unstable();
        new_resets.iter_mut().for_each(|reset| reset.version_offset = version_offset);
        let is_not_superseded =
            |reset: &&GroupReset| new_resets.iter().all(|other| other.group != reset.group);
        let mut reset: Vec<GroupReset> =
            self.resets.iter().filter(is_not_superseded).cloned().collect();
        reset.extend(new_resets);
        reset.sort_unstable();
        Some(BootstrapDecision {
            id: env.proposal_id,
            previous_id: self.id,
            cluster: self.cluster,
            is_clone: self.is_clone,
            version_offset,
            members,
            groups,
            resets: reset,
        })
    }
}

/// A group reset that has been decided but not yet persisted on this node.
#[derive(Debug)]
struct PendingReset {
    stored_group: StoredGroup,
    reset: GroupReset,
    /// True once the store has applied the whole old log.
    is_old_log_applied: bool,
    /// When to submit the next store commit, or `None` while one is in flight.
    due_ms: Option<u64>,
}

impl PendingReset {
    /// Returns this node's stored state of the group after the reset.
    fn state_after_reset(&self, me: Member) -> StoredGroup {
        let PendingReset { stored_group, reset, .. } = self;
        if reset.sole_voter != me {
            return StoredGroup {
                hard_state: stored_group.hard_state,
                applied: stored_group.applied,
                first_index: stored_group.applied.0 + 1,
                ..RaftGroup::initial_state(stored_group.group, Membership::default(), 0)
            };
        }
        let mut state = stored_group.state();
        for entry in &stored_group.unapplied_entries {
            state.apply(entry, stored_group.missing_state.as_ref());
        }
        let members = Membership { voters: vec![me], ..Membership::default() };
        StoredGroup {
            dropped_tables: state.dropped_tables,
            derivations: state.derivations,
            hard_state: HardState {
                term: stored_group.hard_state.term.max(reset.log_start.1),
                voted_for: None,
            },
            dedup_horizon_us: state.dedup_horizon_us,
            applied: reset.log_start,
            first_index: reset.log_start.0 + 1,
            ..RaftGroup::initial_state(stored_group.group, members, reset.version_offset)
        }
    }

    /// Builds the next store commit of a forced reconfiguration. The first commit applies the
    /// remaining log entries, and the second installs the new group state.
    fn next_commit(&self, me: Member) -> Commit {
        let mut commit = PendingCommit::new(self.stored_group.group).commit;
        commit.can_defer_sync = false;
        if !self.is_old_log_applied {
            let unapplied_entries = self.stored_group.unapplied_entries.iter().cloned();
            commit.entries_to_apply = unapplied_entries.map(Arc::new).collect();
            return commit;
        }
        let new_state = self.state_after_reset(me);
        let state = GroupState {
            // A discarded replica also expires all its deduplication records.
            dedup_horizon_us: match new_state.missing_state {
                Some(_) => u64::MAX,
                None => new_state.dedup_horizon_us,
            },
            members: new_state.members,
            version_offset: new_state.version_offset,
            applied: new_state.applied,
            // Changes may have been lost, so change feed readers must start over with a full scan.
            tracked_tables: new_state.tracked_tables,
            dropped_tables: new_state.dropped_tables,
            derivations: new_state.derivations,
        };
        commit.hard_state = Some(new_state.hard_state);
        commit.snapshot_update = Some(Box::new(SnapshotUpdate {
            state: Some((state, false)),
            missing_state: new_state.missing_state,
            ..SnapshotUpdate::default()
        }));
        commit
    }
}

/// Removes the groups that need a forced reconfiguration before they can start from
/// `stored_groups`, and returns them in two maps. The first holds the groups that `decision`
/// reconfigures but whose stored state is older. The second holds the groups on a disk cloned from
/// another cluster, for which no reconfiguration has been decided yet.
fn extract_outdated_groups(
    me: Member,
    decision: Option<&BootstrapDecision>,
    stored_groups: &mut BTreeMap<Partition, StoredGroup>,
) -> (BTreeMap<Partition, PendingReset>, BTreeMap<Partition, StoredGroup>) {
    let reset = decision.map_or(&[][..], |decision| &decision.resets);
    let outdated_groups = reset.iter().filter_map(|reset| {
        let predates_reset = |stored_group: &&StoredGroup| {
            let is_member = !stored_group.members.voters.is_empty();
            stored_group.applied.0 < reset.log_start.0 && (is_member || reset.sole_voter == me)
        };
        stored_groups.get(&reset.group).filter(predates_reset)?;
        let stored_group = stored_groups.remove(&reset.group)?;
        let pending_reset = PendingReset {
            // A replica that is being discarded need not apply its log.
            is_old_log_applied: stored_group.unapplied_entries.is_empty() || reset.sole_voter != me,
            stored_group,
            reset: reset.clone(),
            due_ms: Some(0),
        };
        Some((reset.group, pending_reset))
    });
    let pending_resets = outdated_groups.collect();
    let is_clone = |group: &Partition, stored_group: &mut StoredGroup| {
        let was_reset = reset.iter().any(|reset| reset.group == *group);
        !was_reset && !stored_group.members.voters.is_empty()
    };
    let cloned_groups = if decision.is_some_and(|decision| decision.is_clone) {
        stored_groups.extract_if(.., is_clone).collect()
    } else {
        BTreeMap::new()
    };
    (pending_resets, cloned_groups)
}

/// A node's progress in executing forced reconfigurations.
#[derive(Debug)]
pub(crate) struct Recovery {
    /// Groups whose forced reconfiguration is not yet persisted.
    pending_resets: BTreeMap<Partition, PendingReset>,
    /// Groups cloned from another cluster's disk. They stay inactive until a forced
    /// reconfiguration.
    cloned_groups: BTreeMap<Partition, StoredGroup>,
    /// When to retry reloading the groups from the store. `None` unless a reload is pending.
    reload_due_ms: Option<u64>,
    /// The forced reconfigurations that preceded the latest recovery request.
    earlier_resets: Vec<GroupReset>,
}

impl Recovery {
    /// Creates the state, and moves the groups that await a reset out of `stored_groups`.
    pub fn new(
        me: Member,
        decision: Option<&BootstrapDecision>,
        stored_groups: &mut BTreeMap<Partition, StoredGroup>,
    ) -> Self {
        let (pending_resets, cloned_groups) = extract_outdated_groups(me, decision, stored_groups);
        Recovery { pending_resets, cloned_groups, reload_due_ms: None, earlier_resets: Vec::new() }
    }

    /// Records the resets that precede a new recovery request.
    pub fn begin(&mut self, decision: Option<&BootstrapDecision>) {
        self.earlier_resets = decision.map_or_else(Vec::new, |decision| decision.resets.clone());
    }

    /// Returns the partitions that were reset since [`Self::begin`].
    pub fn newly_reset(&self, decision: Option<&BootstrapDecision>) -> Vec<Partition> {
        let resets = decision.into_iter().flat_map(|decision| &decision.resets);
        let new_resets = resets.filter(|reset| !self.earlier_resets.contains(reset));
        new_resets.map(|reset| reset.group).collect()
    }

    /// Returns the groups that were cloned from another cluster and still need a reset.
    pub fn cloned_groups(&self) -> impl Iterator<Item = &StoredGroup> {
        self.cloned_groups.values()
    }

    /// Returns true while this node is reloading its groups from the store.
    pub fn is_reloading(&self) -> bool {
        self.reload_due_ms.is_some()
    }

    /// Returns true while this node is reloading its groups or persisting resets.
    pub fn is_resetting(&self) -> bool {
        self.reload_due_ms.is_some() || !self.pending_resets.is_empty()
    }

    /// Stops all groups and reloads them from the store, after a new bootstrap decision.
    pub fn reload_groups(&mut self, ctx: &mut GroupContext, groups: &mut LocalGroups) {
        *groups = LocalGroups::default();
        ctx.reset();
        self.reload_due_ms = Some(u64::MAX);
        ctx.submit_to_store(StrictStoreRequest::LoadNode, Job::ReloadGroups);
    }

    /// Installs the groups that the store has reloaded. Returns false if the reload failed.
    pub fn on_groups_reloaded(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut LocalGroups,
        layout: &mut PlacementState,
        bootstrap: &Bootstrap,
        reply: StorageResult,
    ) -> bool {
        let stored_node = match reply {
            Ok(StrictStoreReply::StoredNode(stored_node)) => stored_node,
            Ok(_) => return false,
            Err(error) => {
                ctx.report_store_error(&error);
                self.reload_due_ms = Some(ctx.now_ms() + STORE_RETRY_MS);
                return false;
            }
        };
        self.reload_due_ms = None;
        let stored_groups = stored_node.groups.into_iter();
        groups.dormant =
            stored_groups.map(|stored_group| (stored_group.group, stored_group)).collect();
        let decision = bootstrap.decision();
        (self.pending_resets, self.cloned_groups) =
            extract_outdated_groups(ctx.me, decision, &mut groups.dormant);
        ctx.purge_scheduler = PurgeScheduler::new(groups.dormant.values());
        layout.reset(&mut groups.dormant);
        let local_resets = self.pending_resets.values();
        let local_resets =
            local_resets.filter(|pending_reset| pending_reset.reset.sole_voter == ctx.me);
        let count = local_resets.count();
        if count > 0 {
            ctx.log_fault(format!(
                "{count} partitions of strict tables were recovered from this node's data, \
                 without their previous members: their last writes may be missing"
            ));
        }
        true
    }

    /// Submits the store commits of pending resets, and retries a failed reload, when due.
    pub fn advance_resets(&mut self, ctx: &mut GroupContext, groups: &mut LocalGroups) {
        let now_ms = ctx.now_ms();
        if self.reload_due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.reload_groups(ctx, groups);
        }
        let me = ctx.me;
        for (group, pending_reset) in &mut self.pending_resets {
            if pending_reset.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                let commit = StrictStoreRequest::Commit(pending_reset.next_commit(me));
                ctx.submit_to_store(commit, Job::ResetGroup(*group));
            }
        }
    }

    /// Handles the completion or failure of a reset's store commit.
    pub fn on_reset_committed(
        &mut self,
        ctx: &mut GroupContext,
        groups: &mut LocalGroups,
        layout: &mut PlacementState,
        bootstrap: &mut Bootstrap,
        group: Partition,
        reply: StorageResult,
    ) {
        let Some(pending_reset) = self.pending_resets.get_mut(&group) else {
            return;
        };
        let now_ms = ctx.now.monotonic_ms;
        if let Err(error) = reply {
            pending_reset.due_ms = Some(now_ms + STORE_RETRY_MS);
            return ctx.report_store_error(&error);
        }
        if !std::mem::replace(&mut pending_reset.is_old_log_applied, true) {
            pending_reset.due_ms = Some(now_ms);
            return self.advance_resets(ctx, groups);
        }
        let new_state = pending_reset.state_after_reset(ctx.me);
        self.pending_resets.remove(&group);
        match new_state.missing_state {
            Some(MissingState::Everything) => layout.mark_inactive(new_state),
            _ => {
                ctx.purge_scheduler.schedule_purge(group);
                groups.dormant.insert(group, new_state);
            }
        }
        ctx.needs_membership_check = true;
        if self.pending_resets.is_empty() {
            // Start another Paxos round immediately, so that the node that began the recovery
            // learns whether any group still lacks a quorum.
            bootstrap.expedite_round(now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_replica_is_preferred_to_a_witness() {
        let [salvaged, witness] = [1, 2].map(|id| Member { node: NodeId(id), store_id: id });
        let report = |last_index| {
            vec![ReplicaReport {
                group: Partition(0),
                last_log: (1, last_index),
                voters: vec![salvaged, witness],
                outgoing_voters: Vec::new(),
                witnesses: vec![witness],
                has_full_state: false,
                health: None,
            }]
        };
        let promises = [(salvaged, report(5)), (witness, report(6))].into();
        let reset =
            GroupReset::plan(Partition(0), &[], &promises).expect("the group is unavailable");
        assert_eq!(reset.sole_voter, salvaged);
    }
}
