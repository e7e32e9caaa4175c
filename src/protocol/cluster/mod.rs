//! The node's view of the cluster: members, partition placement and tables.
//!
//! Components read this view. Only the [state machine](super::machine) updates it, in response to
//! gossip or operator commands. Invariant: the rings and tables always match the membership's
//! layouts and catalog.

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

/// The cluster's tables, by name.
pub type Tables = BTreeMap<Arc<str>, Arc<Table>>;

/// Returns a partition's primaries for tables with the replication factor `class`.
pub(super) fn owners(ring: &Ring, partition: Partition, class: Class) -> &[NodeId] {
    ring.primaries(partition, class as usize)
}

/// The first format version in which nodes pass operation ids to modules for deduplication.
const NAMES_SINCE: u32 = 5;

/// The effect of a catalog change on the tables' replication factors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reclassed {
    /// No table's replication factor changed.
    Not,
    /// Tables were added. Any of their rows that arrived earlier were hashed under `NO_CLASS`.
    Grown,
    /// A table was dropped, or its replication factor changed.
    Changed,
}

/// This node's view of cluster membership, rings and tables.
pub(super) struct Cluster {
    pub membership: Membership,
    /// The ring that reads use. Its primaries are known to have all their data.
    reading: Option<Arc<Ring>>,
    /// The rings that writes must reach, newest layout first; at most `MAX_LAYOUTS`.
    writing: Vec<Arc<Ring>>,
    tables: Arc<Tables>,
    by_id: BTreeMap<TableId, Arc<Table>>,
    ended: BTreeSet<TableId>,
    /// The distinct replication factors of eventual tables.
    classes: BTreeSet<Class>,
    /// During a rebuild, the partitions that still miss data; `None` until they are known.
    lacking: Option<BTreeSet<Partition>>,
    /// Modules that deduplicate retried operations themselves.
    counting_once: BTreeSet<Digest>,
}

impl Cluster {
    /// Builds the view from the membership's layouts and catalog.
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

    /// Returns the ring of the newest layout, or `None` if no layout is known.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.writing.first()
    }

    /// Returns false if the layout is known and has no such partition. Ring lookups panic for those.
    pub fn has_partition(&self, partition: Partition) -> bool {
        self.ring().is_none_or(|ring| partition.0 < ring.layout().partitions())
    }

    /// Returns the ring that reads use, or `None` if no layout is known.
    pub fn reading_ring(&self) -> Option<&Arc<Ring>> {
        self.reading.as_ref()
    }

    /// Returns the rings that writes must reach, newest layout first.
    pub fn writing_rings(&self) -> &[Arc<Ring>] {
        &self.writing
    }

    /// Returns the ring, or `None` if no layout is known or a layout change is in progress.
    pub fn only_ring(&self) -> Option<&Arc<Ring>> {
        match &self.writing[..] {
            [ring] => Some(ring),
            _ => None,
        }
    }

    /// Returns all tables, with their modules resolved.
    pub fn tables(&self) -> &Arc<Tables> {
        &self.tables
    }

    /// Returns the table with this id, or `None` if it is unknown or dropped.
    pub fn table(&self, id: TableId) -> Option<&Arc<Table>> {
        self.by_id.get(&id)
    }

    /// Returns whether the table was dropped. False for a table that this node does not know yet.
    pub fn is_ended(&self, id: TableId) -> bool {
        self.ended.contains(&id)
    }

    /// Returns whether the item has expired at `now_us`.
    pub fn has_ended(&self, key: &ItemKey, set: &SiblingSet, now_us: u64) -> bool {
        match self.table(key.table()) {
            Some(table) => table.has_ended(set, now_us),
            None => set.has_ended(now_us),
        }
    }

    /// Registers modules that deduplicate retried operations themselves.
    pub fn count_once(&mut self, modules: Vec<Digest>) {
        self.counting_once.extend(modules);
    }

    /// Returns whether the table's module deduplicates operations, even if several nodes apply
    /// them. False unless all members support operation ids.
    pub fn counts_once(&self, table: &Table) -> bool {
        let module = table.module.as_ref();
        module.is_some_and(|module| self.counting_once.contains(&module.digest))
            && self.membership.all_speak(NAMES_SINCE)
    }

    /// Returns the limit on actors in the item's causal context, or the default if its table is
    /// unknown.
    pub fn max_actors(&self, key: &ItemKey) -> usize {
        self.table(key.table()).map_or(DEFAULT_MAX_ACTORS, |table| table.definition.max_actors)
            as usize
    }

    /// Returns the distinct replication factors of eventual tables.
    pub fn classes(&self) -> &BTreeSet<Class> {
        &self.classes
    }

    /// Returns the table's replication factor, or `NO_CLASS` if the table is unknown.
    pub fn class_of(&self, table: TableId) -> Class {
        self.table(table).map_or(NO_CLASS, |table| class(table))
    }

    /// Returns whether the local failure detector considers the peer up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.membership.is_up(node)
    }

    /// Returns whether the peer has unanswered probes or is considered down.
    pub fn is_silent(&self, node: NodeId, now_ms: u64) -> bool {
        self.membership.is_silent(node, now_ms)
    }

    /// Returns whether this node is not a primary of the partition in any active layout, for the
    /// replication factor `class`.
    pub fn is_stray(&self, partition: Partition, class: Class) -> bool {
        let me = self.membership.me().node;
        let owned = |ring: &Arc<Ring>| owners(ring, partition, class).contains(&me);
        class != NO_CLASS && !self.writing.iter().any(owned)
    }

    /// Returns whether the local replica of the partition may count towards read quorums. False
    /// while it is being rebuilt, since a missing row may not have been transferred yet.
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

    /// Returns `Ok` if this node can serve clients, and otherwise the reason.
    pub fn readiness(&self, now_ms: u64) -> Result<(), String> {
        self.membership.is_ready(now_ms).map_err(|why| why.to_string())?;
        match self.writing.is_empty() {
            true => Err("no layout is known yet".to_owned()),
            false => Ok(()),
        }
    }

    /// Records which partitions the rebuild has not finished.
    pub fn set_lacking(&mut self, lacking: Option<BTreeSet<Partition>>) {
        self.lacking = lacking;
    }

    /// Recomputes the read and write rings from the membership's layouts.
    pub fn on_layout_changed(&mut self) {
        let known = std::mem::take(&mut self.writing);
        // Reuse existing rings, since building one is expensive.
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

    /// Reloads the tables from the catalog, and returns how their replication factors changed.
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
        // Strict tables are replicated by Raft and take no part in anti-entropy.
        let eventual = by_id.values().filter(|table| !table.definition.is_strict());
        self.classes = eventual.map(|table| class(table)).collect();
        self.by_id = by_id;
        self.ended = self.membership.catalog().ended_tables().collect();
        self.tables = Arc::new(tables);
        reclassed
    }
}

/// Returns the table's replication factor N, which selects its Merkle trees.
fn class(table: &Table) -> Class {
    table.definition.n.min(u32::from(Class::MAX)) as Class
}
