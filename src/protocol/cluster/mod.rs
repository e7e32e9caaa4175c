//! What a node knows of its cluster: members, which nodes own what, and the tables.
//!
//! The parts of the machine read it. Only the [machine](super::machine) changes it, when gossip or
//! an operator brings news. Promises: after every change, rings and tables are those of the
//! membership's layouts and catalog.

pub(super) mod lease;
pub(super) mod modules;
pub(super) mod publisher;
pub(super) mod record;
mod testimony;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::catalog::{DEFAULT_MAX_ACTORS, Digest, Table};
use super::id::{ItemKey, NodeId, Partition, TableId};
use super::layout::Layout;
use super::membership::Membership;
use super::ring::Ring;
use super::sabotage::{Variant, broken};
use super::siblings::SiblingSet;
use super::trees::{Class, NO_CLASS};

/// The tables that exist, by name.
pub type Tables = BTreeMap<Arc<str>, Arc<Table>>;

/// The owners of a partition's items of this class.
pub(super) fn owners(ring: &Ring, partition: Partition, class: Class) -> &[NodeId] {
    ring.primaries(partition, class as usize)
}

/// The format version since which nodes give modules the name of an operation, by which a module
/// recognises one that is sent again.
const NAMES_SINCE: u32 = 5;

/// How the tables' numbers of replicas changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reclassed {
    /// Every item is in the class that it was in.
    Not,
    /// There are new tables. Rows of theirs that arrived before them are in the class `NO_CLASS`.
    Grown,
    /// Tables were deleted, or have another number of replicas.
    Changed,
}

/// What this node knows of its cluster.
pub(super) struct Cluster {
    pub membership: Membership,
    /// The ring that reads use: its owners are known to hold their items.
    reading: Option<Arc<Ring>>,
    /// The rings that writes must reach, of the latest layout first: at most `MAX_LAYOUTS`.
    writing: Vec<Arc<Ring>>,
    tables: Arc<Tables>,
    by_id: BTreeMap<TableId, Arc<Table>>,
    /// Tables that were deleted.
    ended: BTreeSet<TableId>,
    /// The classes that tables have.
    classes: BTreeSet<Class>,
    /// While this node's disk is being refilled: the partitions that lack data. None before the
    /// node knows them.
    lacking: Option<BTreeSet<Partition>>,
    /// The modules that count an operation once, however often it is sent.
    counting_once: BTreeSet<Digest>,
}

impl Cluster {
    /// The cluster with the layouts and tables that the membership remembers.
    pub fn new(membership: Membership) -> Self {
        let mut cluster = Cluster {
            membership,
            reading: None,
            writing: Vec::new(),
            tables: Arc::default(),
            by_id: BTreeMap::new(),
            ended: BTreeSet::new(),
            classes: BTreeSet::new(),
            lacking: None,
            counting_once: BTreeSet::new(),
        };
        cluster.on_layout_changed();
        cluster.on_catalog_changed();
        cluster
    }

    /// The ring of the latest layout: where items should lie.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.writing.first()
    }

    /// Returns false if the layout is known and has no such partition. Ring lookups panic for those.
    pub fn has_partition(&self, partition: Partition) -> bool {
        self.ring().is_none_or(|ring| partition.0 < ring.layout().partitions())
    }

    /// The ring that reads use.
    pub fn reading_ring(&self) -> Option<&Arc<Ring>> {
        self.reading.as_ref()
    }

    /// The rings that writes must reach, of the latest layout first.
    pub fn writing_rings(&self) -> &[Arc<Ring>] {
        &self.writing
    }

    /// The ring, if no change of layout is under way.
    pub fn only_ring(&self) -> Option<&Arc<Ring>> {
        match &self.writing[..] {
            [ring] => Some(ring),
            _ => None,
        }
    }

    /// The tables that exist, resolved.
    pub fn tables(&self) -> &Arc<Tables> {
        &self.tables
    }

    /// The table with this id.
    pub fn table(&self, id: TableId) -> Option<&Arc<Table>> {
        self.by_id.get(&id)
    }

    /// Whether the table was deleted. A table that this node does not know yet was not.
    pub fn is_ended(&self, id: TableId) -> bool {
        self.ended.contains(&id)
    }

    /// Whether the item has ended by this time, so that clients do not get it.
    pub fn has_ended(&self, key: &ItemKey, set: &SiblingSet, now_us: u64) -> bool {
        match self.table(key.table()) {
            Some(table) => table.has_ended(set, now_us),
            None => set.has_ended(now_us),
        }
    }

    /// These modules count an operation once, however often it is sent.
    pub fn count_once(&mut self, modules: Vec<Digest>) {
        self.counting_once.extend(modules);
    }

    /// Whether an operation on this table counts once, whichever nodes carry it out. The table's
    /// module ensures that on every node.
    pub fn counts_once(&self, table: &Table) -> bool {
        let module = table.module.as_ref();
        module.is_some_and(|module| self.counting_once.contains(&module.digest))
            && self.membership.all_speak(NAMES_SINCE)
    }

    /// How many actors the contexts of this item keep. A table that this node does not know yet is
    /// taken to have the default.
    pub fn max_actors(&self, key: &ItemKey) -> usize {
        self.table(key.table()).map_or(DEFAULT_MAX_ACTORS, |table| table.definition.max_actors)
            as usize
    }

    /// The classes that tables have.
    pub fn classes(&self) -> &BTreeSet<Class> {
        &self.classes
    }

    /// The class of an item, by its table.
    pub fn class_of(&self, table: TableId) -> Class {
        self.table(table).map_or(NO_CLASS, |table| class(table))
    }

    /// Whether this node believes that a peer is up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.membership.is_up(node)
    }

    /// Whether a peer leaves this node's probes unanswered, or is down in this node's opinion.
    pub fn is_silent(&self, node: NodeId, now_ms: u64) -> bool {
        self.membership.is_silent(node, now_ms)
    }

    /// Whether this node owns no items of this partition and class in any layout that writes must
    /// reach.
    pub fn is_stray(&self, partition: Partition, class: Class) -> bool {
        let me = self.membership.me().node;
        let owned = |ring: &Arc<Ring>| owners(ring, partition, class).contains(&me);
        class != NO_CLASS && !self.writing.iter().any(owned)
    }

    /// Whether this node's copy of the partition counts for reads. While its disk is being
    /// refilled, a missing row may not have been copied yet.
    pub fn is_filled(&self, partition: Partition) -> bool {
        if !self.has_partition(partition) {
            return false;
        }
        if self.membership.is_filled() || broken(Variant::UnfilledCounts) {
            return true;
        }
        let me = self.membership.me().node;
        let owns = |ring: &Arc<Ring>| {
            let mut classes = self.classes.iter();
            classes.any(|&class| owners(ring, partition, class).contains(&me))
        };
        let has_it = |lacking: &BTreeSet<Partition>| !lacking.contains(&partition);
        !self.reading.as_ref().is_some_and(owns) || self.lacking.as_ref().is_some_and(has_it)
    }

    /// Whether this node can serve clients, or why not.
    pub fn readiness(&self, now_ms: u64) -> Result<(), String> {
        self.membership.is_ready(now_ms).map_err(|why| why.to_string())?;
        match self.writing.is_empty() {
            true => Err("no layout is known yet".to_owned()),
            false => Ok(()),
        }
    }

    /// Takes over which partitions the refill still lacks.
    pub fn set_lacking(&mut self, lacking: Option<BTreeSet<Partition>>) {
        self.lacking = lacking;
    }

    /// Takes over the membership's layouts.
    pub fn on_layout_changed(&mut self) {
        let known = std::mem::take(&mut self.writing);
        // Building a ring takes a while, and most rings exist already.
        let ring_of = |layout: &Layout| {
            let same = |ring: &&Arc<Ring>| **ring.layout() == *layout;
            match known.iter().find(same) {
                Some(ring) => ring.clone(),
                None => Arc::new(Ring::new(Arc::new(layout.clone()))),
            }
        };
        self.writing = self.membership.writing().map(ring_of).collect();
        let reading = self.membership.reading().map(Layout::version);
        let mut rings = self.writing.iter();
        self.reading = rings.find(|ring| Some(ring.layout().version()) == reading).cloned();
    }

    /// Takes over the membership's tables.
    pub fn on_catalog_changed(&mut self) -> Reclassed {
        let tables = self.membership.catalog().resolve();
        let by_id: BTreeMap<TableId, Arc<Table>> =
            tables.values().map(|table| (table.id, table.clone())).collect();
        let keeps_class = |(id, before): (&TableId, &Arc<Table>)| {
            by_id.get(id).is_some_and(|now| class(now) == class(before))
        };
        let reclassed = match self.by_id.iter().all(keeps_class) {
            false => Reclassed::Changed,
            true if by_id.len() > self.by_id.len() => Reclassed::Grown,
            true => Reclassed::Not,
        };
        // Strict items have no copies that are joined, and so no class.
        let eventual = by_id.values().filter(|table| !table.definition.is_strict());
        self.classes = eventual.map(|table| class(table)).collect();
        self.by_id = by_id;
        self.ended = self.membership.catalog().ended_tables().collect();
        self.tables = Arc::new(tables);
        reclassed
    }
}

/// The class of a table's items.
fn class(table: &Table) -> Class {
    table.definition.n.min(u32::from(Class::MAX)) as Class
}
