//! Rebuild: a node fetches its missing data from other replicas before it reports itself as synced.
//!
//! The same mechanism handles three cases: a new layout assigns the node partitions, its disk was
//! wiped or restored from an old copy, or it learned late of a table or of a new replication factor.
//! For each affected partition and replication factor, the node must complete an anti-entropy session
//! with every other primary, started after the need was detected.
//!
//! Guarantees:
//!
//! - A node counts as fully synced only when those sessions have completed, between equal catalogs.
//! - A synced node also has the uploaded modules that its peers could supply.
//! - Reads wait for a primary that is down only if no complete replica has supplied the data.
//! - A table is reported as [lost](crate::data_loss) if every replica of a partition was lost, and
//!   as possibly lost if `w` of them were lost before this node had synced with them.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_cluster::membership::{MemberStatus, Membership, SyncGoal};
use kinfold_cluster::planted_bugs::PlantedBug as ClusterBug;
use kinfold_cluster::ring::Ring;

use crate::anti_entropy::SyncTarget;
use crate::cluster::modules::ModuleTracker;
use crate::cluster::{ClusterView, primaries};
use crate::data_loss::{has_lost_replicas, tables_at_risk};
use crate::io::{InternalEvent, Io};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::trees::{MerkleTrees, ReplicationFactor};

/// Delay before retrying a failed rebuild of a partition from the same peer.
const RETRY_DELAY_MS: u64 = 500;
/// The same while this node's disk is full, because each attempt fetches rows that it cannot store.
const FULL_DISK_RETRY_DELAY_MS: u64 = 5_000;

/// The rebuild of one partition and replication factor from one peer.
#[derive(Clone, Copy, Debug, Default)]
struct RebuildTask {
    /// When the attempt in progress started, if there is one. Only a comparison or session that
    /// started since then completes the task.
    attempt_started_ms: Option<u64>,
    /// Whether the peer had a complete replica when the attempt started.
    is_source_complete: bool,
    /// Whether the peer itself was recovering lost items then.
    has_source_lost_items: bool,
    not_before_ms: u64,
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
    /// The trees for which tasks were planned, or would have been if they had another replica.
    needed_trees: BTreeSet<(Partition, ReplicationFactor)>,
    /// The trees whose rows this node has from a complete replica, possibly its own.
    supplied_trees: BTreeSet<(Partition, ReplicationFactor)>,
    /// Those of the supplied trees whose source had not lost items itself.
    intact_trees: BTreeSet<(Partition, ReplicationFactor)>,
    stage: RebuildStage,
}

impl LayoutSync {
    /// Reports the tables of the trees that no complete replica has supplied, because this node has lost
    /// its own or all others were removed. Call it once fetching has ended.
    fn report_lost_tables(&mut self, io: &mut Io<'_>) {
        let (cluster, needed_trees) = (io.cluster, std::mem::take(&mut self.needed_trees));
        let (membership, Some(ring)) = (&cluster.membership, cluster.read_ring()) else {
            return;
        };
        let has_lost_data = membership.local_member().layout_synced == 0;
        let mut lost_factors = BTreeSet::new();
        for tree @ (partition, factor) in needed_trees {
            let replicas = primaries(ring, partition, factor);
            let is_own_replica_lost = has_lost_data && replicas.contains(&io.me);
            let are_all_removed = replicas.iter().all(|node| membership.is_removed(*node));
            if (is_own_replica_lost || are_all_removed) && !self.intact_trees.contains(&tree) {
                lost_factors.insert(factor);
            }
        }

        let tables = cluster.eventual_tables().filter(|(_, factor)| lost_factors.contains(factor));
        io.report_lost_tables(tables.map(|(table, _)| table));
    }
}

/// The nodes whose replicas were lost together with this node's own.
#[derive(Default)]
struct JointLoss {
    nodes: BTreeSet<NodeId>,
    /// Each member's join incarnation when the rebuild began. A new disk changes it.
    join_incarnations: BTreeMap<NodeId, u64>,
    reported_tables: BTreeSet<TableId>,
}

impl JointLoss {
    fn update(&mut self, membership: &Membership) {
        for member in membership.members() {
            let first =
                self.join_incarnations.entry(member.node).or_insert(member.join_incarnation);
            if *first != member.join_incarnation || has_lost_replicas(membership, member.node) {
                self.nodes.insert(member.node);
            }
        }
    }

    fn report(&mut self, io: &mut Io<'_>) {
        let mut tables = tables_at_risk(io.cluster, io.me, |node| self.nodes.contains(&node));
        tables.retain(|table| self.reported_tables.insert(*table));
        io.report_possible_loss(tables);
    }
}

/// This node's outstanding rebuild tasks.
#[derive(Default)]
pub(crate) struct Rebuild {
    /// Set from the loss of this node's replicas until they have synced with all others.
    joint_loss: Option<JointLoss>,
    layout_sync: Option<LayoutSync>,
    tasks: BTreeMap<SyncTarget, RebuildTask>,
    /// Number of rebuild tasks originally planned per source peer, for progress reporting.
    task_totals: BTreeMap<NodeId, u64>,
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
    // A count of 0 means that this node lacks items, which says nothing about the peer.
    !is_wiped && complete_counts.all(|count| count == 0 || rank < count)
}

/// Returns whether a peer started with a salvaged or outdated store, and is not rebuilt yet.
fn has_lost_items(cluster: &ClusterView, peer: NodeId) -> bool {
    let member = cluster.membership.member(peer);
    member.is_some_and(|member| member.layout_synced == 0 && member.synced_fingerprint == 0)
}

impl Rebuild {
    /// Returns, for each source peer, the progress of fetching the partitions assigned to this
    /// node.
    pub fn transfers(&self) -> Vec<TransferProgress> {
        let pending_count =
            |peer: NodeId| self.tasks.keys().filter(|target| target.peer == peer).count() as u64;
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
            let delay_ms =
                if io.is_disk_full() { FULL_DISK_RETRY_DELAY_MS } else { RETRY_DELAY_MS };
            task.not_before_ms = io.now.monotonic_ms + delay_ms;
            return;
        };
        if attempt_started_ms.is_none_or(|attempt_started_ms| started_ms < attempt_started_ms) {
            return;
        }
        if let Some(layout_sync) = self.layout_sync.as_mut().filter(|_| task.is_source_complete) {
            layout_sync.supplied_trees.insert(sync_target.tree());
            if !task.has_source_lost_items && !has_lost_items(io.cluster, sync_target.peer) {
                layout_sync.intact_trees.insert(sync_target.tree());
            }
        }
        self.tasks.remove(&sync_target);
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
                    && !is_planted(ClusterBug::RebuildIgnoresLateTables)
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
        self.tasks.retain(|sync_target, _| !cluster.membership.is_removed(sync_target.peer));
        let has_lost_own_replicas = || {
            has_lost_replicas(&cluster.membership, io.me)
                && cluster.read_ring().is_some_and(|ring| ring.layout().nodes().contains(&io.me))
        };
        if self.joint_loss.is_some() || self.layout_sync.is_some() && has_lost_own_replicas() {
            self.joint_loss.get_or_insert_default().update(&cluster.membership);
        }
        self.start_comparisons(io, trees);
        self.update_progress(io, modules)
    }

    fn end_layout_sync(&mut self) {
        self.layout_sync = None;
        self.task_totals.clear();
        self.tasks.clear();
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
        let (mut needed_trees, mut supplied_trees) = (BTreeSet::new(), BTreeSet::new());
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
                needed_trees.insert((partition, replication_factor));
                for &peer in primaries(read_ring, partition, replication_factor) {
                    let sync_target = SyncTarget::new(peer, partition, replication_factor);
                    if peer != io.me {
                        self.tasks.insert(sync_target, RebuildTask::default());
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
            needed_trees,
            intact_trees: supplied_trees.clone(),
            supplied_trees,
            stage: RebuildStage::Fetching,
        })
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
                && (trees.is_built(partition) || trees.is_blocked(partition))
                && cluster.membership.is_catalog_confirmed_by(peer)
            {
                task.attempt_started_ms = Some(now_ms);
                task.is_source_complete = is_complete_source(cluster, sync_target);
                task.has_source_lost_items = has_lost_items(cluster, peer);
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
        io: &mut Io<'_>,
        modules: &ModuleTracker,
    ) -> Option<RebuildProgress> {
        let (cluster, layout_sync) = (io.cluster, self.layout_sync.as_mut()?);
        let pending_targets = || self.tasks.keys();
        let unconfirmed_peers = || cluster.membership.unconfirmed_peers();
        let has_modules =
            || !modules.awaits_modules(cluster) || is_planted(PlantedBug::RebuildSkipsModules);
        let is_complete = pending_targets().next().is_none()
            && unconfirmed_peers().next().is_none()
            && has_modules()
            || layout_sync.stage == RebuildStage::Readable
                && is_planted(PlantedBug::RebuildForgetsDownSource);
        if is_complete {
            layout_sync.report_lost_tables(io);
            self.joint_loss.take().iter_mut().for_each(|loss| loss.report(io));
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
            layout_sync.report_lost_tables(io);
            self.joint_loss.iter_mut().for_each(|loss| loss.report(io));
            layout_sync.stage = RebuildStage::Readable;
        }
        Some(RebuildProgress {
            goal: layout_sync.goal,
            incomplete_partitions,
            stage: layout_sync.stage,
        })
    }
}
