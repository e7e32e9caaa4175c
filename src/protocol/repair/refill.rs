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

use super::super::cluster::owners;
use super::super::effect::StoreRequest;
use super::super::exchange::Difference;
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::sabotage::{Variant, broken};
use super::super::trees::{Class, NO_CLASS, Trees};

/// Delay before retrying a failed rebuild of a partition from the same peer.
const RETRY_MS: u64 = 500;

/// The rebuild of one partition and replication factor from one peer.
#[derive(Clone, Copy, Debug)]
struct Task {
    /// Whether a tree comparison or anti-entropy session with the peer is in progress.
    asked: bool,
    not_before_ms: u64,
    /// True if the task syncs a layout, false if it repairs corrupt rows.
    layout: bool,
    /// When the task was created. Sessions that started earlier do not complete it.
    since_ms: u64,
}

impl Task {
    fn new(layout: bool, since_ms: u64) -> Self {
        Task { asked: false, not_before_ms: 0, layout, since_ms }
    }
}

/// Progress of a rebuild from one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub from: NodeId,
    /// Number of completed tasks out of `total`. There is one task per partition and replication
    /// factor.
    pub done: u64,
    pub total: u64,
}

/// A layout for which this node holds all of its assigned data.
pub(crate) struct Filled {
    pub version: u64,
    pub digest: u128,
}

/// This node's outstanding rebuild tasks.
#[derive(Default)]
pub(crate) struct Refill {
    /// The layout version that is being synced, if any.
    version: Option<u64>,
    tasks: BTreeMap<Difference, Task>,
    /// Initial number of tasks for the layout, per peer.
    totals: BTreeMap<NodeId, u64>,
    /// Partitions with corrupt rows that have been synced with every other primary.
    refilled: BTreeSet<Partition>,
    /// Whether the layout's tasks changed since the last call to
    /// [`Rebuild::take_incomplete_partitions`].
    has_changed: bool,
}

impl Refill {
    /// Returns the progress of the layout sync, per source peer.
    pub fn transfers(&self) -> Vec<Transfer> {
        let open = |peer: NodeId| {
            let tasks = self.tasks.iter();
            tasks.filter(|(difference, task)| task.layout && difference.peer == peer).count() as u64
        };
        self.totals
            .iter()
            .map(|(&from, &total)| Transfer { from, done: total.saturating_sub(open(from)), total })
            .collect()
    }

    /// Returns the partitions that are still missing data for the layout. Returns `None` if nothing
    /// changed since the last call, and `Some(None)` if the set is not known.
    pub fn take_lacking(&mut self) -> Option<Option<BTreeSet<Partition>>> {
        let lacking = || {
            let tasks = self.tasks.iter().filter(|(_, task)| task.layout);
            tasks.map(|(difference, _)| difference.partition).collect()
        };
        std::mem::take(&mut self.has_changed).then(|| self.version.map(|_| lacking()))
    }

    /// Handles the result of syncing a Merkle tree with a peer. `started_ms` is when the successful
    /// comparison started, or `None` if it failed.
    pub fn on_compared(&mut self, io: &mut Io<'_>, difference: Difference, begun_ms: Option<u64>) {
        let Some(task) = self.tasks.get_mut(&difference) else {
            return;
        };
        let Some(begun_ms) = begun_ms else {
            task.asked = false;
            task.not_before_ms = io.now.monotonic_ms + RETRY_MS;
            return;
        };
        if begun_ms < task.since_ms {
            task.asked = false;
            return;
        }
        let layout = task.layout;
        self.remove(difference);
        let partition = difference.partition;
        let open =
            |(other, task): (&Difference, &Task)| other.partition == partition && !task.layout;
        if !layout && !self.tasks.iter().any(open) && self.refilled.insert(partition) {
            // Rescan the partition to check whether the corrupt rows were replaced.
            io.errand(Errand::Suspect(partition));
        }
    }

    fn remove(&mut self, difference: Difference) {
        let task = self.tasks.remove(&difference);
        self.has_changed |= task.is_some_and(|task| task.layout);
    }

    /// Schedules repair from the other primaries for the corrupt rows found by a full partition
    /// scan. Deletes a row if no other primary has it or this node is not its primary, because a
    /// permanent read error would also block new writes to the item.
    pub fn on_damaged(&mut self, io: &mut Io<'_>, partition: Partition, rows: Vec<ItemKey>) {
        let all_asked = self.refilled.remove(&partition);
        let cluster = io.cluster;
        let is_given_up = |key: &ItemKey| {
            let class = cluster.class_of(key.table());
            let owned = class == NO_CLASS || !cluster.is_stray(partition, class);
            all_asked || !owned
        };
        let (given_up, wanted): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_given_up);
        if !wanted.is_empty() {
            self.refill(io, partition);
        }
        if !given_up.is_empty() && cluster.only_ring().is_some() {
            io.counters.rows_given_up += given_up.len() as u64;
            let request = StoreRequest::ForgetDamaged { partition, keys: given_up };
            io.store(Job::ForgetDamaged, request);
        }
    }

    /// Schedules anti-entropy with every other primary of a partition that has corrupt rows.
    fn refill(&mut self, io: &Io<'_>, partition: Partition) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        for &class in io.cluster.classes() {
            let owners = owners(ring, partition, class);
            if !owners.contains(&io.me) {
                continue;
            }
            for &peer in owners.iter().filter(|node| **node != io.me) {
                let difference = Difference::new(peer, partition, class);
                let task = Task::new(false, io.now.monotonic_ms);
                self.tasks.entry(difference).or_insert(task);
            }
        }
    }

    /// Advances the rebuild. Returns the layout once all of its data has arrived, and `None`
    /// otherwise.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &Trees) -> Option<Filled> {
        if let Some(version) = io.cluster.membership.sync_wanted()
            && self.version != Some(version)
        {
            self.begin(io, version);
        }
        if self.tasks.is_empty() && self.version.is_none() {
            return None;
        }
        self.drop_unowned(io);
        self.drop_dead_sources(io);
        self.ask_sources(io, trees);
        if self.version.is_none() || self.tasks.values().any(|task| task.layout) {
            return None;
        }
        let version = self.version.take()?;
        self.totals.clear();
        self.has_changed = true;
        let layout = io.cluster.ring()?.layout();
        (layout.version() == version).then(|| Filled { version, digest: layout.digest() })
    }

    /// Creates a task for each partition that the layout requires this node to fetch, and each
    /// source peer.
    fn begin(&mut self, io: &Io<'_>, version: u64) {
        let cluster = io.cluster;
        let (Some(newest), Some(reading)) = (cluster.ring(), cluster.reading_ring()) else {
            return;
        };
        if newest.layout().version() != version {
            return;
        }
        let synced = cluster.membership.me().layout_synced;
        let mut rings = cluster.writing_rings().iter();
        let held = rings.find(|ring| ring.layout().version() == synced);
        self.version = Some(version);
        self.has_changed = true;
        self.totals.clear();
        self.tasks.retain(|_, task| !task.layout);
        for partition in (0..newest.layout().partitions()).map(Partition) {
            for &class in cluster.classes() {
                let has = held.is_some_and(|held| owners(held, partition, class).contains(&io.me));
                let has = has || broken(Variant::FilledByWord);
                if has || !owners(newest, partition, class).contains(&io.me) {
                    continue;
                }
                for &peer in owners(reading, partition, class) {
                    if peer == io.me {
                        continue;
                    }
                    let difference = Difference::new(peer, partition, class);
                    let task = Task::new(true, io.now.monotonic_ms);
                    self.tasks.insert(difference, task);
                    *self.totals.entry(peer).or_default() += 1;
                }
            }
        }
    }

    /// Cancels repairs of partitions that this node no longer owns, because the fetched rows would
    /// be misplaced.
    fn drop_unowned(&mut self, io: &Io<'_>) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        let owns = |it: &Difference| owners(ring, it.partition, it.class).contains(&io.me);
        self.tasks.retain(|it, task| task.layout || owns(it));
    }

    /// Cancels tasks whose source was removed, or is down while another source (possibly this node)
    /// has supplied the data: a write acknowledged by W nodes is on more than one of them. It is
    /// not enough that another source is up, because the sources may be down alternately.
    fn drop_dead_sources(&mut self, io: &Io<'_>) {
        let cluster = io.cluster;
        let Some(reading) = cluster.reading_ring() else {
            return;
        };
        let is_dead = |(difference, task): &(&Difference, &Task)| {
            let removed = cluster.membership.is_removed(difference.peer);
            removed || task.layout && !cluster.is_up(difference.peer)
        };
        let dead: Vec<Difference> =
            self.tasks.iter().filter(is_dead).map(|(difference, _)| *difference).collect();
        for difference in dead {
            let sources = owners(reading, difference.partition, difference.class);
            let filled = cluster.membership.is_filled();
            let has_given = |node: NodeId| {
                let other = Difference::new(node, difference.partition, difference.class);
                let is_open = self.tasks.get(&other).is_some_and(|task| task.layout);
                !is_open && !cluster.membership.is_removed(node)
            };
            let another = sources.iter().any(|&node| match node == io.me {
                true => filled,
                false => has_given(node),
            });
            if another || cluster.membership.is_removed(difference.peer) {
                self.remove(difference);
            }
        }
    }

    /// Starts a Merkle tree comparison for every due task whose source is up.
    fn ask_sources(&mut self, io: &mut Io<'_>, trees: &Trees) {
        let now_ms = io.now.monotonic_ms;
        let mut due: BTreeMap<NodeId, Vec<(Partition, Class)>> = BTreeMap::new();
        for (difference, task) in &mut self.tasks {
            let tree = (difference.partition, difference.class);
            let is_due = !task.asked && now_ms >= task.not_before_ms;
            if is_due && trees.is_known(tree.0) && io.cluster.is_up(difference.peer) {
                task.asked = true;
                due.entry(difference.peer).or_default().push(tree);
            }
        }
        for (peer, trees) in due {
            io.errand(Errand::Compare(peer, trees));
        }
    }
}
