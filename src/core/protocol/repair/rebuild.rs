//! Rebuild: a node fetches its missing data from other replicas before it reports itself as synced.
//!
//! The same mechanism handles three cases: a new layout assigns the node partitions, its disk was
//! wiped or restored from an old copy, or it found corrupt rows. For each affected partition and
//! replication factor, the node must complete an anti-entropy session with every live primary,
//! started after the need was detected.
//!
//! Guarantees:
//!
//! - A layout counts as synced only when those sessions have completed.
//! - The node waits for a primary that is down only if no other primary has supplied the data.
//! - A corrupt row is discarded only if no other primary has it.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

use crate::anti_entropy::SyncTarget;
use crate::cluster::primaries;
use crate::effect::StoreRequest;
use crate::io::{InternalEvent, Io, Job};
use crate::trees::{MerkleTrees, ReplicationFactor, UNKNOWN_REPLICATION_FACTOR};

/// Delay before retrying a failed rebuild of a partition from the same peer.
const RETRY_DELAY_MS: u64 = 500;

/// The rebuild of one partition and replication factor from one peer.
#[derive(Clone, Copy, Debug)]
struct RebuildTask {
    /// Whether a tree comparison or anti-entropy session with the peer is in progress.
    in_flight: bool,
    not_before_ms: u64,
    /// True if the task fetches data that the partition layout assigns to this node, false if the
    /// task repairs corrupt rows.
    is_layout_sync: bool,
    /// When the task was created. Only an anti-entropy session started since then completes the
    /// task.
    created_ms: u64,
}

impl RebuildTask {
    fn new(is_layout_sync: bool, created_ms: u64) -> Self {
        RebuildTask { in_flight: false, not_before_ms: 0, is_layout_sync, created_ms }
    }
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

/// A layout for which this node holds all of its assigned data.
pub(crate) struct SyncedLayout {
    pub version: u64,
    pub digest: u128,
}

/// This node's outstanding rebuild tasks.
#[derive(Default)]
pub(crate) struct Rebuild {
    /// Version of the partition layout whose data this node is fetching, if any.
    layout_version: Option<u64>,
    tasks: BTreeMap<SyncTarget, RebuildTask>,
    /// Number of rebuild tasks originally planned per source peer, for progress reporting.
    task_totals: BTreeMap<NodeId, u64>,
    /// Partitions whose corrupt rows this node has already tried to repair from every other
    /// primary.
    repair_attempted_partitions: BTreeSet<Partition>,
    /// Whether the layout's tasks changed since the last call to
    /// [`Rebuild::take_incomplete_partitions`].
    layout_tasks_changed: bool,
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

    /// Returns the partitions assigned to this node whose data has not fully arrived. Returns
    /// `None` if nothing changed since the last call, and `Some(None)` if these partitions are
    /// unknown.
    pub fn take_incomplete_partitions(&mut self) -> Option<Option<BTreeSet<Partition>>> {
        let incomplete_partitions = || {
            let tasks = self.tasks.iter().filter(|(_, task)| task.is_layout_sync);
            tasks.map(|(sync_target, _)| sync_target.partition).collect()
        };
        std::mem::take(&mut self.layout_tasks_changed)
            .then(|| self.layout_version.map(|_| incomplete_partitions()))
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
        let Some(started_ms) = started_ms else {
            task.in_flight = false;
            task.not_before_ms = io.now.monotonic_ms + RETRY_DELAY_MS;
            return;
        };
        if started_ms < task.created_ms {
            task.in_flight = false;
            return;
        }
        let is_layout_sync = task.is_layout_sync;
        self.remove_task(sync_target);
        let partition = sync_target.partition;
        let is_pending_repair = |(other_target, task): (&SyncTarget, &RebuildTask)| {
            other_target.partition == partition && !task.is_layout_sync
        };
        if !is_layout_sync
            && !self.tasks.iter().any(is_pending_repair)
            && self.repair_attempted_partitions.insert(partition)
        {
            // Rescan the partition to check whether the corrupt rows were replaced.
            io.queue_event(InternalEvent::ScrubPartition(partition));
        }
    }

    fn remove_task(&mut self, sync_target: SyncTarget) {
        let task = self.tasks.remove(&sync_target);
        self.layout_tasks_changed |= task.is_some_and(|task| task.is_layout_sync);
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
            io.store(Job::DeleteCorruptRows, request);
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
                let task = RebuildTask::new(false, io.now.monotonic_ms);
                self.tasks.entry(sync_target).or_insert(task);
            }
        }
    }

    /// Advances the fetching of this node's missing data. Returns the partition layout once all
    /// data that the layout assigns to this node has arrived, and `None` until then.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) -> Option<SyncedLayout> {
        if let Some(version) = io.cluster.membership.version_to_sync()
            && self.layout_version != Some(version)
        {
            self.plan_layout_tasks(io, version);
        }
        if self.tasks.is_empty() && self.layout_version.is_none() {
            return None;
        }
        self.drop_unowned_tasks(io);
        self.drop_dead_sources(io);
        self.start_comparisons(io, trees);
        if self.layout_version.is_none() || self.tasks.values().any(|task| task.is_layout_sync) {
            return None;
        }
        let version = self.layout_version.take()?;
        self.task_totals.clear();
        self.layout_tasks_changed = true;
        let layout = io.cluster.ring()?.layout();
        (layout.version() == version).then(|| SyncedLayout { version, digest: layout.digest() })
    }

    /// Creates a task for each partition that the layout requires this node to fetch, and each
    /// source peer.
    fn plan_layout_tasks(&mut self, io: &Io<'_>, layout_version: u64) {
        let cluster = io.cluster;
        let (Some(newest_ring), Some(read_ring)) = (cluster.ring(), cluster.read_ring()) else {
            return;
        };
        if newest_ring.layout().version() != layout_version {
            return;
        }
        let synced_version = cluster.membership.local_member().layout_synced;
        let mut rings = cluster.write_rings().iter();
        let synced_ring = rings.find(|ring| ring.layout().version() == synced_version);
        self.layout_version = Some(layout_version);
        self.layout_tasks_changed = true;
        self.task_totals.clear();
        self.tasks.retain(|_, task| !task.is_layout_sync);
        for partition in (0..newest_ring.layout().partitions()).map(Partition) {
            for &replication_factor in cluster.replication_factors() {
                let has_data = synced_ring.is_some_and(|synced_ring| {
                    primaries(synced_ring, partition, replication_factor).contains(&io.me)
                });
                let has_data = has_data || is_planted(PlantedBug::RebuildSkipped);
                if has_data
                    || !primaries(newest_ring, partition, replication_factor).contains(&io.me)
                {
                    continue;
                }
                for &peer in primaries(read_ring, partition, replication_factor) {
                    if peer == io.me {
                        continue;
                    }
                    let sync_target = SyncTarget::new(peer, partition, replication_factor);
                    let task = RebuildTask::new(true, io.now.monotonic_ms);
                    self.tasks.insert(sync_target, task);
                    *self.task_totals.entry(peer).or_default() += 1;
                }
            }
        }
    }

    /// Cancels repairs of partitions that this node no longer owns, because the fetched rows would
    /// be misplaced.
    fn drop_unowned_tasks(&mut self, io: &Io<'_>) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        let owns_partition = |sync_target: &SyncTarget| {
            primaries(ring, sync_target.partition, sync_target.replication_factor).contains(&io.me)
        };
        self.tasks.retain(|sync_target, task| task.is_layout_sync || owns_partition(sync_target));
    }

    /// Cancels the rebuild tasks of source nodes that were removed from the cluster.
    ///
    /// Also cancels the task of a source that is down, if another source (possibly this node) has
    /// supplied the data. One source suffices because a quorum write is stored on several replicas.
    /// That source must have finished its transfer, since a source that is merely up could still
    /// fail.
    fn drop_dead_sources(&mut self, io: &Io<'_>) {
        let cluster = io.cluster;
        let Some(read_ring) = cluster.read_ring() else {
            return;
        };
        let is_source_dead = |(sync_target, task): &(&SyncTarget, &RebuildTask)| {
            let is_source_removed = cluster.membership.is_removed(sync_target.peer);
            is_source_removed || task.is_layout_sync && !cluster.is_up(sync_target.peer)
        };
        let dead_targets: Vec<SyncTarget> =
            self.tasks.iter().filter(is_source_dead).map(|(sync_target, _)| *sync_target).collect();
        for sync_target in dead_targets {
            let sources =
                primaries(read_ring, sync_target.partition, sync_target.replication_factor);
            let is_synced = cluster.membership.is_synced_for_reads();
            let has_transferred = |node: NodeId| {
                let other_target =
                    SyncTarget::new(node, sync_target.partition, sync_target.replication_factor);
                let is_pending =
                    self.tasks.get(&other_target).is_some_and(|task| task.is_layout_sync);
                !is_pending && !cluster.membership.is_removed(node)
            };
            let has_other_source = sources
                .iter()
                .any(|&node| if node == io.me { is_synced } else { has_transferred(node) });
            if has_other_source || cluster.membership.is_removed(sync_target.peer) {
                self.remove_task(sync_target);
            }
        }
    }

    /// Starts a Merkle tree comparison for every due task whose source is up.
    fn start_comparisons(&mut self, io: &mut Io<'_>, trees: &MerkleTrees) {
        let now_ms = io.now.monotonic_ms;
        let mut due_trees_by_peer: BTreeMap<NodeId, Vec<(Partition, ReplicationFactor)>> =
            BTreeMap::new();
        for (sync_target, task) in &mut self.tasks {
            let tree = (sync_target.partition, sync_target.replication_factor);
            let is_due = !task.in_flight && now_ms >= task.not_before_ms;
            if is_due && trees.is_built(tree.0) && io.cluster.is_up(sync_target.peer) {
                task.in_flight = true;
                due_trees_by_peer.entry(sync_target.peer).or_default().push(tree);
            }
        }
        for (peer, trees) in due_trees_by_peer {
            io.queue_event(InternalEvent::CompareTrees(peer, trees));
        }
    }
}
