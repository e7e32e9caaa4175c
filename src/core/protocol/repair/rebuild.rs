//! Rebuild: a node fetches its missing data from other replicas before it reports itself as synced.
//!
//! The same mechanism handles four cases: a new layout assigns the node partitions, its disk was
//! wiped or restored from an old copy, it learned late of a table or of a new replication factor, or
//! it found corrupt rows. For each affected partition and replication factor, the node must complete
//! an anti-entropy session with every other primary, started after the need was detected.
//!
//! Guarantees:
//!
//! - A node counts as fully synced only when those sessions have completed, between equal catalogs.
//! - A synced node also has the uploaded modules that its peers could supply.
//! - Reads wait for a primary that is down only if no complete replica has supplied the data.
//! - A corrupt row is discarded only if no other primary has it.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};
use kinfold_cluster::membership::{MemberStatus, SyncGoal};
use kinfold_cluster::ring::Ring;

use crate::anti_entropy::SyncTarget;
use crate::cluster::modules::ModuleTracker;
use crate::cluster::{ClusterView, primaries};
use crate::effect::StoreRequest;
use crate::io::{InternalEvent, Io, Job};
use crate::trees::{MerkleTrees, ReplicationFactor, UNKNOWN_REPLICATION_FACTOR};

/// Delay before retrying a failed rebuild of a partition from the same peer.
const RETRY_DELAY_MS: u64 = 500;

/// The rebuild of one partition and replication factor from one peer.
#[derive(Clone, Copy, Debug, Default)]
struct RebuildTask {
    /// When the attempt in progress started, if there is one. Only a comparison or session that
    /// started since then completes the task.
    attempt_started_ms: Option<u64>,
    /// Whether the peer had a complete replica when the attempt started.
    is_source_complete: bool,
    not_before_ms: u64,
    /// True if the task fetches data that the partition layout assigns to this node, false if the
    /// task repairs corrupt rows.
    is_layout_sync: bool,
}

/// Progress of a rebuild from one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferProgress {
    pub from: NodeId,
    /// Number of completed tasks out of `total`. There is one task per partition and replication
    /// factor.
    pub done: u64,
    pub total: u64,
}

/// How far the fetching of this node's assigned data has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RebuildStage {
    Fetching,
    /// All data has arrived from at least one source, but other members are down.
    Readable,
    Complete,
}

/// The state of a rebuild.
pub(crate) struct RebuildProgress {
    pub goal: SyncGoal,
    /// The partitions that cannot serve reads yet.
    pub incomplete_partitions: BTreeSet<Partition>,
    pub stage: RebuildStage,
}

/// The fetching of the data that the layout assigns to this node.
struct LayoutSync {
    goal: SyncGoal,
    /// The replication factors for which tasks were planned.
    replication_factors: BTreeSet<ReplicationFactor>,
    /// The trees whose rows this node has from a complete replica, possibly its own.
    supplied_trees: BTreeSet<(Partition, ReplicationFactor)>,
    stage: RebuildStage,
}

/// This node's outstanding rebuild tasks.
#[derive(Default)]
pub(crate) struct Rebuild {
    layout_sync: Option<LayoutSync>,
    tasks: BTreeMap<SyncTarget, RebuildTask>,
    /// Number of rebuild tasks originally planned per source peer, for progress reporting.
    task_totals: BTreeMap<NodeId, u64>,
    /// Partitions whose corrupt rows this node has already tried to repair from every other
    /// primary.
    repair_attempted_partitions: BTreeSet<Partition>,
}

/// Returns whether the target's node, which may be this one, has a complete replica of the tree. One
/// such source suffices for reads, because a quorum write is stored on several replicas.
fn is_complete_source(cluster: &ClusterView, source: SyncTarget) -> bool {
    let membership = &cluster.membership;
    let (Some(ring), Some(member)) = (cluster.read_ring(), membership.member(source.peer)) else {
        return false;
    };
    let filled_count = cluster.filled_primary_count(source.replication_factor);
    let mut primaries = ring.primaries(source.partition, filled_count).iter();
    let Some(rank) = primaries.position(|node| *node == source.peer) else {
        return false;
    };
    let mut complete_counts = membership
        .late_tables()
        .iter()
        .filter(|(table, _)| cluster.replication_factor_of(**table) == source.replication_factor)
        .map(|(_, complete_count)| *complete_count as usize);
    if source.peer == membership.local_member().node {
        return membership.is_synced_for_reads() && complete_counts.all(|count| rank < count);
    }
    // A primary of the read layout is joining only if its disk was wiped.
    let is_wiped =
        member.status == MemberStatus::Joining && !is_planted(PlantedBug::RebuildTrustsEmptySource);
    // A count of 0 means that this node did not know the table, which says nothing about the peer.
    !is_wiped && complete_counts.all(|count| count == 0 || rank < count)
}

impl Rebuild {
    /// Returns, for each source peer, the progress of fetching the partitions assigned to this
    /// node.
    pub fn transfers(&self) -> Vec<TransferProgress> {
        let pending_count = |peer: NodeId| {
            let tasks = self.tasks.iter();
            tasks
                .filter(|(sync_target, task)| task.is_layout_sync && sync_target.peer == peer)
                .count() as u64
        };
        self.task_totals
            .iter()
            .map(|(&from, &total)| TransferProgress {
                from,
                done: total.saturating_sub(pending_count(from)),
                total,
            })
            .collect()
    }

    /// Handles the result of syncing a Merkle tree with a peer. `started_ms` is when the successful
    /// comparison started, or `None` if it failed.
    pub fn on_tree_sync_finished(
        &mut self,
        io: &mut Io<'_>,
        sync_target: SyncTarget,
        started_ms: Option<u64>,
    ) {
        let Some(task) = self.tasks.get_mut(&sync_target) else {
            return;
        };
        let attempt_started_ms = task.attempt_started_ms.take();
        let Some(started_ms) = started_ms else {
            task.not_before_ms = io.now.monotonic_ms + RETRY_DELAY_MS;
            return;
        };
        if attempt_started_ms.is_none_or(|attempt_started_ms| started_ms < attempt_started_ms) {
            return;
        }
        let RebuildTask { is_layout_sync, is_source_complete, .. } = *task;
        self.tasks.remove(&sync_target);
        let partition = sync_target.partition;
        if let Some(layout_sync) =
            self.layout_sync.as_mut().filter(|_| is_layout_sync && is_source_complete)
        {
            layout_sync.supplied_trees.insert((partition, sync_target.replication_factor));
        }
        let is_pending_repair = |(other_target, task): (&SyncTarget, &RebuildTask)| {
            other_target.partition == partition && !task.is_layout_sync
        };
        if !is_layout_sync
            && !self.tasks.iter().any(is_pending_repair)
            && self.repair_attempted_partitions.insert(partition)
        {
            // Load the trees again to check whether the corrupt rows were replaced.
            io.queue_event(InternalEvent::ReloadTrees(partition));
        }
    }

    /// Schedules the repair of corrupt rows from the other primaries. A corrupt row is deleted
    /// instead if no other primary has a copy or if this node is not a primary for the item.
    /// Keeping such a row would block all writes to the item.
    pub fn on_corrupt_rows(
        &mut self,
        io: &mut Io<'_>,
        partition: Partition,
        corrupt_keys: Vec<ItemKey>,
    ) {
        let all_peers_tried = self.repair_attempted_partitions.remove(&partition);
        let cluster = io.cluster;
        let is_unrecoverable = |key: &ItemKey| {
            let replication_factor = cluster.replication_factor_of(key.table());
            let is_owned = replication_factor == UNKNOWN_REPLICATION_FACTOR
                || !cluster.is_misplaced(partition, replication_factor);
            all_peers_tried || !is_owned
        };
        let (unrecoverable_keys, repairable_keys): (Vec<_>, Vec<_>) =
            corrupt_keys.into_iter().partition(is_unrecoverable);
        if !repairable_keys.is_empty() {
            self.schedule_repair(io, partition);
        }
        if !unrecoverable_keys.is_empty() && cluster.stable_ring().is_some() {
            io.counters.rows_unrecoverable += unrecoverable_keys.len() as u64;
            let request = StoreRequest::DeleteCorruptRows { partition, keys: unrecoverable_keys };
            io.store(Job::DeleteCorruptRows(partition), request);
        }
    }

    /// Schedules anti-entropy with every other primary of a partition that has corrupt rows.
    fn schedule_repair(&mut self, io: &Io<'_>, partition: Partition) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        for &replication_factor in io.cluster.replication_factors() {
            let primaries = primaries(ring, partition, replication_factor);
            if !primaries.contains(&io.me) {
                continue;
            }
            for &peer in primaries.iter().filter(|node| **node != io.me) {
                let sync_target = SyncTarget::new(peer, partition, replication_factor);
                self.tasks.entry(sync_target).or_default();
            }
        }
    }

    /// Advances the fetching of this node's missing data. Returns any progress to report.
    ///
    /// No fetch starts while a handoff `is_deleting_rows`, because the Merkle trees still have those
    /// rows, and this node may need them again.
    pub fn tick(
        &mut self,
        io: &mut Io<'_>,
        trees: &MerkleTrees,
        modules: &ModuleTracker,
        is_deleting_rows: bool,
    ) -> Option<RebuildProgress> {
        let cluster = io.cluster;
        let is_outdated = |layout_sync: &LayoutSync| {
            Some(layout_sync.goal) != cluster.membership.sync_goal()
                || layout_sync.replication_factors != *cluster.replication_factors()
                    && !is_planted(PlantedBug::RebuildIgnoresLateTables)
        };
        if self.layout_sync.as_ref().is_some_and(is_outdated) {
            self.end_layout_sync();
        }
        if self.layout_sync.is_none()
            && !is_deleting_rows
            && cluster.membership.version_to_sync().is_some()
        {
            self.layout_sync = self.plan_layout_sync(io);
        }
        self.drop_obsolete_tasks(io);
        self.start_comparisons(io, trees);
        self.update_progress(cluster, modules)
    }

    fn end_layout_sync(&mut self) {
        self.layout_sync = None;
        self.task_totals.clear();
        self.tasks.retain(|_, task| !task.is_layout_sync);
    }

    /// Creates a task for each tree that this node must fetch, and each source peer. Returns `None`
    /// if no layout is known.
    fn plan_layout_sync(&mut self, io: &Io<'_>) -> Option<LayoutSync> {
        let cluster = io.cluster;
        let (newest_ring, read_ring) = (cluster.ring()?, cluster.read_ring()?);
        let local_member = cluster.membership.local_member();
        let synced_ring = cluster
            .write_rings()
            .iter()
            .find(|ring| ring.layout().version() == local_member.layout_synced)
            .filter(|_| !local_member.has_pending_transfers());
        let mut supplied_trees = BTreeSet::new();
        for partition in (0..newest_ring.layout().partitions()).map(Partition) {
            for &replication_factor in cluster.replication_factors() {
                let is_primary =
                    |ring: &Ring| primaries(ring, partition, replication_factor).contains(&io.me);
                let must_fetch = match synced_ring {
                    Some(synced_ring) => is_primary(newest_ring) && !is_primary(synced_ring),
                    // Include the partitions that are moving away, because they still serve reads.
                    None => is_primary(newest_ring) || is_primary(read_ring),
                };
                if !must_fetch || is_planted(PlantedBug::RebuildSkipped) {
                    continue;
                }
                for &peer in primaries(read_ring, partition, replication_factor) {
                    let sync_target = SyncTarget::new(peer, partition, replication_factor);
                    if peer != io.me {
                        let task = RebuildTask { is_layout_sync: true, ..RebuildTask::default() };
                        self.tasks.insert(sync_target, task);
                        *self.task_totals.entry(peer).or_default() += 1;
                    } else if is_complete_source(cluster, sync_target) {
                        supplied_trees.insert((partition, replication_factor));
                    }
                }
            }
        }
        Some(LayoutSync {
            goal: cluster.membership.sync_goal()?,
            replication_factors: cluster.replication_factors().clone(),
            supplied_trees,
            stage: RebuildStage::Fetching,
        })
    }

    /// Cancels the tasks whose source was removed from the cluster. Also cancels repairs of
    /// partitions that this node no longer owns, because the fetched rows would be misplaced.
    fn drop_obsolete_tasks(&mut self, io: &Io<'_>) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        let owns_partition = |sync_target: &SyncTarget| {
            primaries(ring, sync_target.partition, sync_target.replication_factor).contains(&io.me)
        };
        self.tasks.retain(|sync_target, task| {
            !io.cluster.membership.is_removed(sync_target.peer)
                && (task.is_layout_sync || owns_partition(sync_target))
        });
    }

    /// Starts a Merkle tree comparison for every due task whose source is available.
    fn start_comparisons(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        let (cluster, now_ms) = (io.cluster, io.now.monotonic_ms);
        let mut due_trees_by_peer: BTreeMap<NodeId, Vec<(Partition, ReplicationFactor)>> =
            BTreeMap::new();
        for (&sync_target, task) in &mut self.tasks {
            let SyncTarget { peer, partition, replication_factor } = sync_target;
            let is_due = task.attempt_started_ms.is_none() && now_ms >= task.not_before_ms;
            if is_due
                && cluster.is_up(peer)
                && trees.is_built(partition)
                && (!task.is_layout_sync || cluster.membership.is_catalog_confirmed_by(peer))
            {
                task.attempt_started_ms = Some(now_ms);
                task.is_source_complete = is_complete_source(cluster, sync_target);
                due_trees_by_peer.entry(peer).or_default().push((partition, replication_factor));
            }
        }
        for (peer, trees) in due_trees_by_peer {
            io.queue_event(InternalEvent::CompareTrees(peer, trees));
        }
    }

    /// Computes the progress from the remaining tasks. Returns `None` if no data is being fetched,
    /// or if the node was already readable and is not fully synced yet.
    fn update_progress(
        &mut self,
        cluster: &ClusterView,
        modules: &ModuleTracker,
    ) -> Option<RebuildProgress> {
        let layout_sync = self.layout_sync.as_mut()?;
        let pending_targets =
            || self.tasks.iter().filter(|(_, task)| task.is_layout_sync).map(|(target, _)| target);
        let unconfirmed_peers = || cluster.membership.unconfirmed_peers();
        let has_modules =
            || !modules.awaits_modules(cluster) || is_planted(PlantedBug::RebuildSkipsModules);
        let is_complete = pending_targets().next().is_none()
            && unconfirmed_peers().next().is_none()
            && has_modules()
            || layout_sync.stage == RebuildStage::Readable
                && is_planted(PlantedBug::RebuildForgetsDownSource);
        if is_complete {
            let (goal, stage) = (layout_sync.goal, RebuildStage::Complete);
            self.end_layout_sync();
            return Some(RebuildProgress { goal, incomplete_partitions: BTreeSet::new(), stage });
        }
        if layout_sync.stage == RebuildStage::Readable {
            return None;
        }

        let blocks_reads = |target: &&SyncTarget| {
            cluster.is_up(target.peer)
                || !layout_sync
                    .supplied_trees
                    .contains(&(target.partition, target.replication_factor))
        };
        let incomplete_partitions: BTreeSet<Partition> =
            pending_targets().filter(blocks_reads).map(|target| target.partition).collect();
        if incomplete_partitions.is_empty()
            && !unconfirmed_peers().any(|peer| cluster.is_up(peer.node))
            && has_modules()
        {
            layout_sync.stage = RebuildStage::Readable;
        }
        Some(RebuildProgress {
            goal: layout_sync.goal,
            incomplete_partitions,
            stage: layout_sync.stage,
        })
    }
}
