//! Tracks which data this node still has to fetch, as its catalog changes.
//!
//! Rows are transferred by replication factor, so a transfer covers only the tables that both sides
//! know. The catalog spreads by gossip, and can reach either side at any time. Therefore:
//!
//! - A transfer from a peer starts only after a gossip round has shown equal catalogs.
//! - A table that may have been written before this node knew it is *late*. It must be fetched,
//!   even if the node was synced. So must a table whose replication factor changes.
//! - A node is *fully* synced only after it has compared catalogs with every member, and has synced
//!   with every source. If some are down, it may serve reads but reports *pending transfers*.
//!
//! Pending transfers are part of the member entry. Peers therefore see them, and they are persisted
//! atomically with the catalog that caused them.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{NodeId, TableId};

use super::member::PENDING_TRANSFERS;
use super::{Member, Membership};
use crate::catalog::{Catalog, VersionedCounts};
use crate::planted_bugs::{PlantedBug, is_planted};

/// How a catalog change reached this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatalogSource {
    /// The change is being made now, on this node or by a peer that publishes it.
    Operator,
    /// The change may be of any age.
    Gossip,
}

/// Identifies the data that this node must fetch. A transfer is valid only while this is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncGoal {
    /// The version and digest of the newest layout.
    pub layout_id: (u64, u128),
    read_version: u64,
    resync_count: u64,
}

/// The in-memory state that decides what this node must fetch, and from whom it may.
#[derive(Debug, Default)]
pub(super) struct DataSync {
    /// The replica counts of each eventual table in the catalog.
    replica_counts: BTreeMap<TableId, VersionedCounts>,
    /// Whether any of them is changing.
    is_n_changing: bool,
    /// The tables to fetch, each with the number of leading primaries whose replicas are complete:
    /// the previous replication factor, or 0 if only this node is known to lack items.
    late_tables: BTreeMap<TableId, u32>,
    /// The peers that had this node's catalog in a gossip round, and have not failed since.
    confirmed_peers: BTreeSet<NodeId>,
    /// Earlier gossip rounds confirm no peer, because they compared an outdated catalog.
    first_valid_round: u64,
    /// Number of times since startup that earlier transfers turned out to be insufficient.
    resync_count: u64,
}

impl DataSync {
    /// Creates the state of a node that starts with `catalog`.
    pub(super) fn new(catalog: &Catalog) -> Self {
        let replica_counts = catalog.replica_counts();
        let is_n_changing = replica_counts.values().any(|(counts, _)| counts.is_changing());
        DataSync { replica_counts, is_n_changing, ..DataSync::default() }
    }

    /// Records that `peer` had this node's catalog in the given gossip round.
    pub(super) fn confirm(&mut self, peer: NodeId, round: u64) {
        if round >= self.first_valid_round {
            self.confirmed_peers.insert(peer);
        }
    }

    /// Requires a new catalog comparison with `peer`.
    pub(super) fn unconfirm(&mut self, peer: NodeId) {
        self.confirmed_peers.remove(&peer);
    }

    /// Records that every table has been fetched from at least one source.
    pub(super) fn on_tables_fetched(&mut self) {
        self.late_tables.clear();
    }
}

impl Membership {
    /// Returns what a transfer to this node must cover, or `None` until it is in a cluster.
    pub fn sync_goal(&self) -> Option<SyncGoal> {
        Some(SyncGoal {
            layout_id: self.layout_history.newest()?.id,
            read_version: self.layout_history.read_version(),
            resync_count: self.data_sync.resync_count,
        })
    }

    /// Returns the tables that this node has yet to fetch. For each, only the given number of
    /// leading primaries are known to have complete replicas.
    pub fn late_tables(&self) -> &BTreeMap<TableId, u32> {
        &self.data_sync.late_tables
    }

    /// Returns whether `peer` is known to have the same tables as this node.
    pub fn is_catalog_confirmed_by(&self, peer: NodeId) -> bool {
        self.data_sync.confirmed_peers.contains(&peer)
            || is_planted(PlantedBug::RebuildIgnoresLateTables)
    }

    /// Returns the peers that may hold data of a table that this node does not know.
    pub fn unconfirmed_peers(&self) -> impl Iterator<Item = &Member> {
        self.peers().filter(|peer| {
            self.is_required_member(peer) && !self.is_catalog_confirmed_by(peer.node)
        })
    }

    /// Returns whether `node` is up and has no data left to fetch for the read layout.
    pub fn is_up_and_fully_synced(&self, node: NodeId) -> bool {
        self.is_up_and_synced(node) && !self.member(node).is_some_and(Member::has_pending_transfers)
    }

    /// Requires a new catalog comparison with the peers that are down.
    pub(super) fn unconfirm_failed_peers(&mut self) {
        self.data_sync.confirmed_peers.retain(|peer| self.detector.is_up(*peer));
    }

    /// Finds the tables that must be fetched after a catalog change, and requests their transfer.
    pub(super) fn find_late_tables(&mut self, source: CatalogSource) {
        // A table that no member knew at the last comparison is new, and its writes reach this node.
        let may_have_data =
            source == CatalogSource::Gossip && self.unconfirmed_peers().next().is_some();
        let DataSync { replica_counts, late_tables, is_n_changing, .. } = &mut self.data_sync;
        let old_counts = std::mem::replace(replica_counts, self.catalog.replica_counts());
        *is_n_changing = replica_counts.values().any(|(counts, _)| counts.is_changing());
        if self.cluster.is_none() || is_planted(PlantedBug::RebuildIgnoresLateTables) {
            return;
        }
        late_tables.retain(|table, _| replica_counts.contains_key(table));
        let (mut needs_resync, mut has_new_stage) = (false, false);
        for (&table, new @ (counts, version)) in replica_counts.iter() {
            let old = old_counts.get(&table);
            if old == Some(new) {
                continue;
            }
            has_new_stage |= counts.is_changing();
            needs_resync |=
                counts.is_copying() || old.is_some_and(|(old, _)| old.stored() != counts.stored());
            let complete_count = match old {
                Some((old, old_version)) if old.stored() < counts.read() => {
                    // If the change was staged, only this node has missed or forgotten the copying.
                    let have_peers_copied = version > old_version && !counts.is_copying();
                    if have_peers_copied { 0 } else { old.read() }
                }
                None if may_have_data => 0,
                _ => continue,
            };
            let known_count = late_tables.entry(table).or_insert(complete_count);
            *known_count = complete_count.min(*known_count);
            needs_resync = true;
        }
        if needs_resync {
            self.require_resync();
        } else if has_new_stage {
            self.unconfirm_all_peers();
        }
    }

    /// Returns whether some table's replication factor is being changed.
    pub fn is_n_changing(&self) -> bool {
        self.data_sync.is_n_changing
    }

    /// Starts the stages of the changes of `n` that were just made to the catalog.
    pub(super) fn stage_changes_of_n(&mut self) {
        self.catalog.stage_changes_of_n(&self.data_sync.replica_counts);
    }

    /// Advances the changes of `n` if every member has reached their current stage and has synced.
    /// The response that confirms a peer's catalog also brings that peer's pending transfers.
    pub(super) fn advance_changes_of_n(&mut self) {
        if self.is_n_changing()
            && self.unconfirmed_peers().next().is_none()
            && self.have_all_synced_newest_layout()
        {
            self.catalog.advance_changes_of_n();
            self.on_catalog_updated(CatalogSource::Operator);
        }
    }

    fn unconfirm_all_peers(&mut self) {
        self.data_sync.confirmed_peers.clear();
        self.data_sync.first_valid_round = self.gossip.peek_next_round();
    }

    /// Invalidates all transfers so far, so that this node syncs with all of its sources again.
    pub(super) fn require_resync(&mut self) {
        self.data_sync.resync_count += 1;
        self.unconfirm_all_peers();
        let local_member = self.local_member_mut();
        if local_member.synced_fingerprint != PENDING_TRANSFERS {
            local_member.synced_fingerprint = PENDING_TRANSFERS;
            local_member.heartbeat += 1;
            self.on_layout_progress();
        }
    }
}
