//! A node's record of the data that no replica has any more.
//!
//! Guarantees: the record survives restarts, and only an operator's acknowledgement clears it. Its
//! size is bounded, and the log names every lost item.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, TableId};
use serde::{Deserialize, Serialize};

use crate::effect::{Effect, StoreRequest};
use crate::format;
use crate::io::{Io, Job};

/// Name of the node's metadata record that holds its [`DataLoss`].
pub const DATA_LOSS_RECORD: &str = "data-loss";
/// The format version of that record.
const FORMAT_VERSION: u32 = 8;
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
}

impl DataLoss {
    /// Returns whether nothing was lost.
    pub fn is_empty(&self) -> bool {
        *self == DataLoss::default()
    }
}

/// Keeps a node's [`DataLoss`] in [`DATA_LOSS_RECORD`].
#[derive(Default)]
pub(crate) struct DataLossLog {
    loss: DataLoss,
    has_unsaved_changes: bool,
    is_writing: bool,
    not_before_ms: u64,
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
        let mut loss = format::decode(record, FORMAT_VERSION).unwrap_or(unknown_loss);
        // A node without peers finishes its rebuild in the first tick, and reports its tables.
        loss.tables.append(&mut self.loss.tables);
        self.loss = loss;
    }

    /// Returns the unacknowledged loss.
    pub fn loss(&self) -> &DataLoss {
        &self.loss
    }

    /// Returns whether that is durable.
    pub fn is_saved(&self) -> bool {
        !self.has_unsaved_changes && !self.is_writing
    }
}

impl Io<'_> {
    /// Records that an item is about to be deleted because all of its copies are corrupt.
    pub(crate) fn report_lost_item(&mut self, key: ItemKey) {
        let item = format!("{key:?} of table {}", self.table_name(key.table()));
        self.report_loss(format!("every copy of the item {item} is corrupt"), |loss| {
            // A restart can repeat the report.
            if !loss.items.contains(&key) {
                loss.item_count += 1;
                loss.items.push(key);
                loss.items.truncate(MAX_LISTED_ITEMS);
            }
        });
    }

    /// Records that these tables may have lost items whose keys are unknown.
    pub(crate) fn report_lost_tables(&mut self, tables: impl Iterator<Item = TableId>) {
        let tables: Vec<TableId> = tables.collect();
        if !tables.is_empty() {
            let names: Vec<String> = tables.iter().map(|table| self.table_name(*table)).collect();
            let names = names.join(", ");
            let text = format!("a lost replica of {names} may have had the only copy of a write");
            self.report_loss(text, |loss| loss.tables.extend(tables));
        }
    }

    /// Records that the node has lost items together with its catalog.
    pub(crate) fn report_unknown_loss(&mut self) {
        let text = "the store has lost items and its list of tables".to_owned();
        self.report_loss(text, |loss| loss.is_extent_unknown = true);
    }

    /// Clears the record, and returns its contents.
    pub(crate) fn acknowledge_data_loss(&mut self) -> DataLoss {
        let loss = std::mem::take(&mut self.data_loss.loss);
        self.data_loss.has_unsaved_changes |= !loss.is_empty();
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
        let text = format!("data loss: {cause}; see `kinfold cluster status`");
        self.effects.push(Effect::ReportFault { text });
    }

    /// Writes the record if it has changed.
    pub(crate) fn save_data_loss(&mut self) {
        let now_ms = self.now.monotonic_ms;
        let log = &mut self.data_loss;
        if log.has_unsaved_changes && !log.is_writing && now_ms >= log.not_before_ms {
            (log.has_unsaved_changes, log.is_writing) = (false, true);
            let bytes =
                format::encode(&log.loss, FORMAT_VERSION).expect("no field is newer").into();
            self.store(Job::SaveDataLoss, StoreRequest::PutMeta { name: DATA_LOSS_RECORD, bytes });
        }
    }

    /// Handles the end of that write.
    pub(crate) fn on_data_loss_written(&mut self, is_durable: bool) {
        self.data_loss.is_writing = false;
        if !is_durable {
            self.data_loss.has_unsaved_changes = true;
            self.data_loss.not_before_ms = self.now.monotonic_ms + RETRY_DELAY_MS;
        }
    }
}
