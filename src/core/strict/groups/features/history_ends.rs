//! Reports where each history of a group ends, so that one request covers any number of tables.
//!
//! A leader loads the end of a history from its store at the first request of its term, and then
//! follows the entries that it commits.
//!
//! Guarantees: a response covers every record that was committed before the request.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::TableId;

use crate::derived::history::{HistoryEnd, TrimState, row_version};
use crate::derived::{KeyPrefix, hidden_table_id};
use crate::entry::Write;
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::features::history_trim::read_trim_state;
use crate::groups::group::leader_reads::{ClientRead, LeaderRead};
use crate::groups::group_core::GroupCore;
use crate::request::{RangeScan, Response, ScanProjection, Version};
use crate::storage::{StrictStoreReply, StrictStoreRequest};

/// What a leader knows about the ends of its histories: at most one entry per table.
#[derive(Debug, Default)]
pub(crate) struct HistoryEnds(BTreeMap<TableId, CachedEnd>);

#[derive(Debug)]
struct CachedEnd {
    prefix: KeyPrefix,
    version: Version,
    /// False while `version` covers only the records that were committed since loading began.
    is_loaded: bool,
}

fn scan_last_record(table: TableId, prefix: KeyPrefix) -> RangeScan {
    let scan = RangeScan::new(prefix.range(table), 1, 1);
    RangeScan { reverse: true, projection: ScanProjection::Metadata, ..scan }
}

impl HistoryEnds {
    /// Advances the ends past the history records among committed writes.
    pub fn on_committed(&mut self, writes: &[Arc<Write>]) {
        for write in writes {
            // The mapping between a table and its hidden table is its own inverse.
            let table = hidden_table_id(write.key.table());
            let Some(end) = self.0.get_mut(&table) else { continue };
            let version = row_version(&write.key);
            if version > end.version && write.key == end.prefix.history_key(table, version) {
                end.version = version;
            }
        }
    }

    /// Loads the next unknown end from `first_table` on, or responds if there is none. Loading one
    /// at a time leaves the store to the clients.
    pub fn serve(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        first_table: TableId,
    ) {
        let unknown = core.state.derivations.range(first_table..).find_map(|(&table, active)| {
            let prefix = active.derivation.history?.key_prefix;
            if self.0.get(&table).is_none_or(|end| end.prefix != prefix) {
                self.0.insert(table, CachedEnd { prefix, version: Version(0), is_loaded: false });
            }
            (!self.0[&table].is_loaded).then_some((table, prefix))
        });
        if let Some((table, prefix)) = unknown {
            let scan = scan_last_record(table, prefix);
            let job = LeaderRead::Client(pending, ClientRead::HistoryEnd(table, prefix));
            return core.submit_read(ctx, StrictStoreRequest::Scan { group: core.id, scan }, job);
        }

        self.0.retain(|table, _| core.state.derivations.contains_key(table));
        let ends = self.0.iter().filter(|(_, end)| end.version > Version(0));
        let ends = ends.map(|(&table, end)| HistoryEnd {
            table,
            prefix: end.prefix,
            version: end.version,
        });
        let response = Response::HistoryEnds(ends.collect());
        core.respond_when_confirmed(ctx, pending.sender, core.commit_index, response);
    }

    /// Continues a request with a history's last record, or with its trim state if it has none.
    pub fn on_store_reply(
        &mut self,
        core: &mut GroupCore,
        ctx: &mut GroupContext,
        pending: PendingRequest,
        (table, prefix): (TableId, KeyPrefix),
        reply: StrictStoreReply,
    ) {
        let version = if let StrictStoreReply::ScanPage(page) = reply {
            let page = core.merge_committed_writes(&scan_last_record(table, prefix), page);
            let Some((key, _)) = page.items.first() else {
                // Records are trimmed in order, so an empty page means that none is left.
                let job = LeaderRead::Client(pending, ClientRead::HistoryEnd(table, prefix));
                return core.submit_read(ctx, read_trim_state(core, table, prefix), job);
            };
            row_version(key)
        } else {
            let overlay_row = core.overlay.item(&prefix.trim_state_key(table), core.commit_index);
            let row = overlay_row.map_or_else(|| reply.into_item().0, |(_, row)| row);
            row.as_ref().and_then(TrimState::from_row).unwrap_or_default().last_trimmed
        };
        if let Some(end) = self.0.get_mut(&table).filter(|end| end.prefix == prefix) {
            end.version = end.version.max(version);
            end.is_loaded = true;
        }
        self.serve(core, ctx, pending, table);
    }
}
