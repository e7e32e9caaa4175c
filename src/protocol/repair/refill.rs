//! Refilling: a node fetches the data that it should hold and lacks, before it tells others that it
//! has it.
//!
//! There are three cases with one method: a new layout gives the node partitions, its disk was
//! wiped or restored from an old copy, or it found damaged rows. For each partition and class
//! concerned, the node needs a complete session with every live owner that began after the need was
//! known. Promises: a layout counts as synced only when that is done; the node waits for an owner
//! that is down only where no other one has filled it; it gives up a damaged row only when none of the
//! other owners has it.

use std::collections::{BTreeMap, BTreeSet};

use super::super::cluster::owners;
use super::super::effect::StoreRequest;
use super::super::exchange::Difference;
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::sabotage::{Variant, broken};
use super::super::trees::{Class, NO_CLASS, Trees};

/// How long the node leaves a peer alone about a partition that it could not fill from that peer.
const RETRY_MS: u64 = 500;

/// One partition and class that the node fills from one peer.
#[derive(Clone, Copy, Debug)]
struct Task {
    /// Whether the peer was asked, so that its answer or the session is awaited.
    asked: bool,
    not_before_ms: u64,
    /// Whether a layout waits for this task; otherwise rows are damaged.
    layout: bool,
    /// A session that began before this does not count.
    since_ms: u64,
}

impl Task {
    fn new(layout: bool, since_ms: u64) -> Self {
        Task { asked: false, not_before_ms: 0, layout, since_ms }
    }
}

/// How far the filling from one peer has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub from: NodeId,
    /// How many partitions and classes are filled, and how many there are in all.
    pub done: u64,
    pub total: u64,
}

/// A layout whose data this node holds completely.
pub(crate) struct Filled {
    pub version: u64,
    pub digest: u128,
}

/// What is still to be filled.
#[derive(Default)]
pub(crate) struct Refill {
    /// The version of the layout for which the node is being filled, if any.
    version: Option<u64>,
    tasks: BTreeMap<Difference, Task>,
    /// How many tasks the layout began with, by peer.
    totals: BTreeMap<NodeId, u64>,
    /// Partitions with damaged rows about which every other owner has been asked.
    refilled: BTreeSet<Partition>,
    /// Whether the tasks for the layout changed since [`Refill::take_lacking`].
    has_changed: bool,
}

impl Refill {
    /// How far the refill for a layout has come, by peer.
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

    /// The partitions that lack data for the layout, if that changed since the last call; none
    /// inside if it is not known yet.
    pub fn take_lacking(&mut self) -> Option<Option<BTreeSet<Partition>>> {
        let lacking = || {
            let tasks = self.tasks.iter().filter(|(_, task)| task.layout);
            tasks.map(|(difference, _)| difference.partition).collect()
        };
        std::mem::take(&mut self.has_changed).then(|| self.version.map(|_| lacking()))
    }

    /// A peer agrees about a partition, by a comparison that began at this time; none: they could
    /// not be made to agree.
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
            // The next derivation shows whether the damaged rows were replaced.
            io.errand(Errand::Suspect(partition));
        }
    }

    fn remove(&mut self, difference: Difference) {
        let task = self.tasks.remove(&difference);
        self.has_changed |= task.is_some_and(|task| task.layout);
    }

    /// These rows cannot be read, and their whole partition was checked. They are filled from the
    /// other owners. A row that none of them has, or that this node does not own, is given up: an
    /// error for ever would keep even new writes from it.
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

    /// Rows of this partition are damaged: compares it with every live owner.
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

    /// Time passed. Returns a layout once its data is complete.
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

    /// Finds out which partitions a layout needs filled, and from which peers.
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

    /// Stops mending partitions that this node owns no more: their rows would come as strays.
    fn drop_unowned(&mut self, io: &Io<'_>) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        let owns = |it: &Difference| owners(ring, it.partition, it.class).contains(&io.me);
        self.tasks.retain(|it, task| task.layout || owns(it));
    }

    /// Gives up a source that is down once another one has given its rows, or this node is one itself:
    /// a write that W nodes acknowledged lies on more than one. That another one is alive is not enough:
    /// they may be down in turns. Also gives up a source that was removed.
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

    /// Compares the tasks' partitions with every live source.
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
