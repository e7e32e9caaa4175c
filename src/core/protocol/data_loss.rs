//! A node's record of the data that no replica has any more, or that may have had no other copy.
//!
//! Guarantees: the record survives restarts and, through its [copies](shared), the loss of the disk. Only
//! an operator's acknowledgement clears it. Its size is bounded, and the log names every lost item. A
//! lost row is deleted only after its record is durable.

pub mod shared;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_cluster::membership::{MemberStatus, Membership};
use serde::{Deserialize, Serialize};

use self::shared::{LossMessage, SharedReports};
use crate::cluster::{ClusterView, primaries, write_quorum};
use crate::effect::{Effect, StoreRequest};
use crate::format;
use crate::io::{Io, Job};
use crate::message::{Message, MessageId};

/// Name of the node's metadata record that holds its [`DataLoss`].
pub const DATA_LOSS_RECORD: &str = "data-loss";
/// Name of the metadata record that holds the node's copies of all reports.
pub const LOSS_REPORTS_RECORD: &str = "loss-reports";
/// The format version that introduced those copies.
const SHARING_FORMAT_VERSION: u32 = 11;
/// Interval between comparisons with the peers while a report is unacknowledged.
const SHARING_INTERVAL_MS: u64 = 2_000;
/// Maximum number of keys in the record: 300 kB with the longest.
pub const MAX_LISTED_ITEMS: usize = 100;
/// Delay after the record could not be written.
const RETRY_DELAY_MS: u64 = 1_000;

/// What a node has lost since an operator last acknowledged it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DataLoss {
    /// Number of items that were deleted because all of their copies were corrupt.
    pub item_count: u64,
    /// The first [`MAX_LISTED_ITEMS`] of them.
    pub items: Vec<ItemKey>,
    /// The tables that may have lost further items, whose keys are unknown.
    pub tables: BTreeSet<TableId>,
    /// Whether any table may be affected, including those that the node no longer knows.
    pub is_extent_unknown: bool,
    /// Those of `tables` whose partitions each still have a replica, which may have missed writes.
    pub possible_tables: BTreeSet<TableId>,
}

impl DataLoss {
    /// Returns whether more than a possible loss is recorded.
    pub fn is_certain(&self) -> bool {
        self.item_count > 0 || self.is_extent_unknown || self.tables != self.possible_tables
    }

    /// Returns whether nothing was lost.
    pub fn is_empty(&self) -> bool {
        *self == DataLoss::default()
    }

    /// Adds another report of the same node, which may overlap this one.
    pub fn include(&mut self, other: &DataLoss) {
        let certain_tables = [&*self, other].map(|loss| &loss.tables - &loss.possible_tables);
        self.tables.extend(&other.tables);
        self.possible_tables = &(&self.tables - &certain_tables[0]) - &certain_tables[1];
        self.is_extent_unknown |= other.is_extent_unknown;

        let new_items = other.items.iter().filter(|key| !self.items.contains(key));
        let new_items: Vec<ItemKey> = new_items.cloned().collect();
        self.item_count = if new_items.len() == other.items.len() {
            self.item_count + other.item_count
        } else {
            other.item_count.max(self.item_count + new_items.len() as u64)
        };
        self.items.extend(new_items);
        self.items.truncate(MAX_LISTED_ITEMS);
    }
}

/// Returns whether a member was removed, or has yet to rebuild what its disk has lost.
pub(crate) fn has_lost_replicas(membership: &Membership, node: NodeId) -> bool {
    let member = membership.member(node);
    member.is_some_and(|member| member.status == MemberStatus::Removed || member.layout_synced == 0)
}

/// Returns the eventual tables in which `node` and other lost replicas of a partition form a write
/// quorum, so that they may have had the only copies of a write. A request can use a lower `w`.
pub(crate) fn tables_at_risk(
    cluster: &ClusterView,
    node: NodeId,
    is_lost: impl Fn(NodeId) -> bool,
) -> Vec<TableId> {
    let Some(ring) = cluster.read_ring() else { return Vec::new() };
    let max_lost_count = |factor| {
        let replica_sets = (0..ring.layout().partitions())
            .map(|partition| primaries(ring, Partition(partition), factor))
            .filter(|replicas| replicas.contains(&node));
        replica_sets.map(|replicas| replicas.iter().filter(|node| is_lost(**node)).count()).max()
    };
    let factors = cluster.replication_factors().iter();
    let lost_counts = BTreeMap::from_iter(factors.map(|factor| (*factor, max_lost_count(*factor))));
    let tables = cluster.eventual_tables().filter(|(table, factor)| {
        cluster.table(*table).is_some_and(|table| lost_counts[factor] >= Some(write_quorum(table)))
    });
    tables.map(|(table, _)| table).collect()
}

/// Keeps a node's [`DataLoss`] in [`DATA_LOSS_RECORD`].
#[derive(Default)]
pub(crate) struct DataLossLog {
    loss: DataLoss,
    shared: SharedReports,
    /// Whether `loss` has changed since its last write began.
    has_unsaved_changes: bool,
    /// The same for `shared`.
    has_unsaved_reports: bool,
    writes_in_progress: u8,
    not_before_ms: u64,
    next_comparison_ms: u64,
}

impl DataLossLog {
    /// Writes nothing before the next tick, so that a loss in the machine's first tick does not replace
    /// the record that has yet to be loaded.
    pub fn defer_saving(&mut self, now_ms: u64) {
        self.not_before_ms = now_ms + 1;
    }

    /// Decodes the record at startup. An unreadable record still shows that something was lost.
    pub fn load(&mut self, record: &[u8]) {
        let unknown_loss = DataLoss { is_extent_unknown: true, ..DataLoss::default() };
        let mut loss = format::decode(record, format::OLDEST_PEER).unwrap_or(unknown_loss);
        // A node without peers finishes its rebuild in the first tick, and reports its tables.
        loss.possible_tables.retain(|table| !self.loss.tables.contains(table));
        loss.tables.append(&mut self.loss.tables);
        self.loss = loss;
    }

    /// Decodes the copies of the reports at startup. If they are unreadable, the peers supply them.
    pub fn load_reports(&mut self, record: &[u8]) {
        self.shared = format::decode(record, SHARING_FORMAT_VERSION).unwrap_or_default();
    }

    /// Returns the unacknowledged losses of all nodes and their earlier disks.
    pub fn shared_losses(&self) -> impl Iterator<Item = (NodeId, &DataLoss)> {
        self.shared.losses()
    }

    /// Returns the unacknowledged loss that this node has found on this disk.
    pub fn loss(&self) -> &DataLoss {
        &self.loss
    }

    /// Returns whether that is durable.
    pub fn is_saved(&self) -> bool {
        !self.has_unsaved_changes && self.writes_in_progress == 0
    }
}

impl Io<'_> {
    /// Records that an item is about to be deleted because all of its copies are corrupt.
    pub(crate) fn report_lost_item(&mut self, key: ItemKey) {
        let item = format!("{key:?} of table {}", self.table_name(key.table()));
        self.report_loss(format!("data loss: every copy of the item {item} is corrupt"), |loss| {
            // A restart can repeat the report.
            if !loss.items.contains(&key) {
                loss.item_count += 1;
                loss.items.push(key);
                loss.items.truncate(MAX_LISTED_ITEMS);
            }
        });
    }

    /// Records that these tables have lost every replica of some items, whose keys are unknown.
    pub(crate) fn report_lost_tables(&mut self, tables: impl Iterator<Item = TableId>) {
        self.report_tables(tables.collect(), "data loss: no complete replica is left of", false);
    }

    /// Records that these [tables](tables_at_risk) may have lost their latest writes.
    pub(crate) fn report_possible_loss(&mut self, tables: Vec<TableId>) {
        let text = "possible data loss: lost replicas may have had the only copies of a write to";
        self.report_tables(tables, text, true);
    }

    fn report_tables(&mut self, tables: Vec<TableId>, text: &str, is_only_possible: bool) {
        if !tables.is_empty() {
            let names: Vec<String> = tables.iter().map(|table| self.table_name(*table)).collect();
            self.report_loss(format!("{text} {}", names.join(", ")), |loss| {
                for table in tables {
                    let is_new = loss.tables.insert(table);
                    if !is_only_possible {
                        loss.possible_tables.remove(&table);
                    } else if is_new {
                        loss.possible_tables.insert(table);
                    }
                }
            });
        }
    }

    /// Records that the node has lost items together with its catalog.
    pub(crate) fn report_unknown_loss(&mut self) {
        let text = "data loss: the store has lost items and its list of tables".to_owned();
        self.report_loss(text, |loss| loss.is_extent_unknown = true);
    }

    /// Clears the record and the copies of all reports, and returns the record's contents.
    pub(crate) fn acknowledge_data_loss(&mut self) -> DataLoss {
        let loss = std::mem::take(&mut self.data_loss.loss);
        self.data_loss.has_unsaved_changes |= !loss.is_empty();
        self.data_loss.has_unsaved_reports |= self.data_loss.shared.acknowledge();
        self.save_data_loss();
        loss
    }

    /// Returns a table's name for the log, or its id if the table is unknown.
    pub(crate) fn table_name(&self, table: TableId) -> String {
        self.cluster
            .table(table)
            .map_or_else(|| table.0.to_string(), |table| table.name.to_string())
    }

    fn report_loss(&mut self, cause: String, update: impl FnOnce(&mut DataLoss)) {
        update(&mut self.data_loss.loss);
        self.data_loss.has_unsaved_changes = true;
        self.save_data_loss();
        let text = format!("{cause}; see `kinfold cluster status`");
        self.effects.push(Effect::ReportFault { text });
    }

    /// Writes the records that have changed.
    pub(crate) fn save_data_loss(&mut self) {
        let (me, now) = (self.me, self.now);
        let log = &mut self.data_loss;
        if now.monotonic_ms < log.not_before_ms {
            return;
        }
        if log.shared.set_own(me, now.wall_us, &log.loss) {
            (log.has_unsaved_reports, log.next_comparison_ms) = (true, 0);
        }
        if log.writes_in_progress > 0 {
            return;
        }
        let loss = std::mem::take(&mut log.has_unsaved_changes)
            .then(|| (DATA_LOSS_RECORD, format::encode(&log.loss, format::OLDEST_PEER)));
        let reports = std::mem::take(&mut log.has_unsaved_reports)
            .then(|| (LOSS_REPORTS_RECORD, format::encode(&log.shared, SHARING_FORMAT_VERSION)));
        for (name, bytes) in loss.into_iter().chain(reports) {
            self.data_loss.writes_in_progress += 1;
            let bytes = bytes.expect("no field is newer").into();
            self.store(Job::SaveDataLoss, StoreRequest::PutMeta { name, bytes });
        }
    }

    /// Handles the end of such a write.
    pub(crate) fn on_data_loss_written(&mut self, is_durable: bool) {
        let not_before_ms = self.now.monotonic_ms + RETRY_DELAY_MS;
        let log = &mut self.data_loss;
        log.writes_in_progress -= 1;
        if !is_durable {
            (log.has_unsaved_changes, log.has_unsaved_reports) = (true, true);
            log.not_before_ms = not_before_ms;
        }
    }

    /// Starts a comparison with every live member, if one is due.
    pub(crate) fn share_loss_reports(&mut self) {
        let (now_ms, membership) = (self.now.monotonic_ms, &self.cluster.membership);
        let is_due = now_ms >= self.data_loss.next_comparison_ms
            && self.data_loss.shared_losses().next().is_some()
            && membership.catalog().min_format_version() >= SHARING_FORMAT_VERSION;
        if is_due {
            self.data_loss.next_comparison_ms = now_ms + SHARING_INTERVAL_MS;
            let peers = membership.members().map(|member| member.node);
            for peer in Vec::from_iter(peers.filter(|it| *it != self.me && membership.is_up(*it))) {
                self.send_loss_message(peer, self.data_loss.shared.versions(false));
            }
        }
    }

    /// Handles a peer's part of a comparison.
    pub(crate) fn on_loss_message(&mut self, from: NodeId, message: LossMessage) {
        let (me, now_us) = (self.me, self.now.wall_us);
        let log = &mut self.data_loss;
        // An acknowledgement must not clear a loss that the node's report lacks so far.
        log.has_unsaved_reports |= log.shared.set_own(me, now_us, &log.loss);
        match message {
            LossMessage::Versions { versions, is_reply } => {
                for answer in log.shared.compare(&versions, is_reply) {
                    self.send_loss_message(from, answer);
                }
            }
            LossMessage::Report(id, report) => {
                log.has_unsaved_reports |= log.shared.merge(id, *report);
                if log.shared.take_own_acknowledgement() {
                    (log.loss, log.has_unsaved_changes) = (DataLoss::default(), true);
                }
                self.save_data_loss();
            }
        }
    }

    fn send_loss_message(&mut self, to: NodeId, message: LossMessage) {
        let id = MessageId(self.next_id());
        self.send(to, Message::LossReports { id, message });
    }
}
