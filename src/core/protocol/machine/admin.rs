//! Accessors for the runtime, and operator commands on the node state machine.
//!
//! Accessors have no side effects. An operator's change is gossiped immediately, and the runtime
//! persists it before responding.

use std::collections::BTreeMap;

use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_cluster::access::SecurityStatus;
use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::membership::admission::{PeerReport, ProcessInstance};
use kinfold_cluster::membership::{BootstrapOptions, LeaveError, MembershipFault, RemoveError};
use kinfold_cluster::ring::Ring;
use kinfold_strict::groups::{GroupMetrics, UnderReplicated};
use kinfold_strict::standby::timeline::Timeline;
use kinfold_strict::storage::StoredNode;

use super::{
    Arc, Counters, Effect, Machine, Membership, MembershipEffect, MembershipRecord, Now,
    RepairSettings, Tables, TransferProgress, io, misplaced,
};
use crate::cluster::{ReadinessError, primaries};
use crate::data_loss::{has_lost_replicas, tables_at_risk};
use crate::format::record::{RecordError, read_membership};
use crate::jobs::JobStatus;
use crate::strict_tables::StrictStatusQuery;
use crate::trees::MerkleTrees;

impl Machine {
    /// Returns all tables, with their modules resolved.
    pub fn tables(&self) -> &Arc<Tables> {
        self.cluster.tables()
    }

    /// Returns the clock reading that the state machine last received from its runtime.
    pub fn now(&self) -> Now {
        self.node_state.now
    }

    /// Returns the cluster time that decides expiry, or 0 until a peer has reported its time.
    pub fn agreed_time_us(&self, now: Now) -> u64 {
        self.node_state.clock.time_us(now)
    }

    /// Returns the cluster time in microseconds since the Unix epoch, or the local wall clock until
    /// a peer has reported its time.
    pub fn cluster_time_us(&self, now: Now) -> u64 {
        match self.agreed_time_us(now) {
            0 => now.wall_us,
            cluster_time_us => cluster_time_us,
        }
    }

    /// Returns the catalog of tables, reconcilers and access keys.
    pub fn catalog(&self) -> &Catalog {
        self.cluster.membership.catalog()
    }

    /// Returns the gossiped state: members, layouts and catalog.
    pub fn membership(&self) -> &Membership {
        &self.cluster.membership
    }

    /// Serializes the record stored under [`MEMBERSHIP_RECORD`](super::MEMBERSHIP_RECORD).
    pub fn encode_membership_record(&self) -> Vec<u8> {
        self.cluster.encode_membership_record()
    }

    /// Decodes a membership record.
    ///
    /// # Errors
    /// See [`read_membership`].
    pub fn decode_membership_record(bytes: &[u8]) -> Result<MembershipRecord, RecordError> {
        read_membership(bytes)
    }

    /// Returns the ring of the newest layout, or `None` if no layout is known.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.cluster.ring()
    }

    /// Returns the hash ring that reads use, if any. During rebalancing, reads use the ring of an
    /// earlier layout, whose replicas are complete.
    pub fn read_ring(&self) -> Option<&Arc<Ring>> {
        self.cluster.read_ring()
    }

    /// Returns the rings that writes must reach, newest layout first. A node keeps an item as long
    /// as any of these rings makes the node a primary for the item.
    pub fn write_rings(&self) -> &[Arc<Ring>] {
        self.cluster.write_rings()
    }

    /// Returns whether the local failure detector considers the peer up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.cluster.is_up(node)
    }

    /// Returns `Ok` if this node can serve clients, and otherwise the reason.
    pub fn readiness(&self) -> Result<(), ReadinessError> {
        self.cluster.readiness(self.node_state.now.monotonic_ms)
    }

    /// Returns `Ok` if new client traffic should be routed to this node, and otherwise the reason.
    /// The node may still serve requests that reach it.
    pub fn traffic_readiness(&self) -> Result<(), ReadinessError> {
        self.cluster.traffic_readiness(self.node_state.now.monotonic_ms)?;
        self.cluster.membership.check_quorums_reachable()?;
        if self.strict.has_caught_up() { Ok(()) } else { Err(ReadinessError::StrictReplicasBehind) }
    }

    /// Reports this node's information about the node called `name`; see [`PeerReport`].
    pub fn peer_report(&self, name: &str, process: ProcessInstance) -> PeerReport {
        self.cluster.peer_report(name, process)
    }

    /// Returns whether this node's disk fails reads.
    pub fn has_read_errors(&self) -> bool {
        self.node_state.has_read_errors()
    }

    /// Returns whether the module is ready to run on this node.
    pub fn is_module_loaded(&self, digest: kinfold_cluster::catalog::Digest) -> bool {
        self.modules.is_loaded(digest)
    }

    /// Estimates the number of hints stored for `node`.
    pub fn hint_count(&self, node: NodeId) -> u64 {
        self.hints.hint_count_for(node)
    }

    /// Returns the number of local items for which this node is not a primary, including items
    /// stored for hinted handoff.
    pub fn misplaced_item_count(&self) -> u64 {
        misplaced::count_misplaced_items(&self.cluster, self.trees())
    }

    /// Returns the number of partitions that have too few live and fully synced replicas.
    pub fn under_replicated_partition_count(&self) -> u64 {
        self.cluster.under_replicated_partition_count()
    }

    /// Returns the progress of data transfers to this node, per peer.
    pub fn transfers(&self) -> Vec<TransferProgress> {
        self.rebuild.transfers()
    }

    /// Returns the bytes that a rebuild has copied to this node and has yet to copy, or `None` if no
    /// rebuild is in progress.
    pub fn rebuild_status(&self) -> Option<JobStatus> {
        let mut status = self.rebuild_meter.status().cloned()?;
        if self.node_state.is_disk_full() {
            status.remaining_seconds = None;
            status.last_error = Some("the disk is full".to_owned());
        }
        Some(status)
    }

    /// Returns the node's Merkle trees.
    pub fn trees(&self) -> &MerkleTrees {
        &self.tree_loader.trees
    }

    /// Returns whether no background work that could modify rows is in progress.
    pub fn is_repair_idle(&self) -> bool {
        self.anti_entropy.is_idle()
            && self.ingest.is_idle()
            && self.peer_requests.len() == 0
            && self.misplaced_handoff.is_idle()
            && self.corrupt_rows.is_idle()
    }

    /// Returns a snapshot of the node's counters and gauges.
    pub fn counters(&self) -> Counters {
        let (expiry_backlog, oldest_expiry_us) = self.expired_items.backlog();
        let lag_us = oldest_expiry_us.map_or(0, |oldest_expiry_us| {
            self.cluster_time_us(self.node_state.now).saturating_sub(oldest_expiry_us)
        });
        let now_ms = self.node_state.now.monotonic_ms;
        let comparison_age_ms = now_ms.saturating_sub(self.node_state.counters.last_compared_ms);
        // A node raises the alert for its own losses, and for those of members that cannot.
        let mut loss = self.node_state.data_loss.loss().clone();
        for (node, other) in self.node_state.data_loss.shared_losses() {
            if node == self.node_state.me || !self.cluster.membership.is_up(node) {
                loss.include(other);
            }
        }
        Counters {
            expiry_backlog: expiry_backlog as u64,
            failing_repairs: self.anti_entropy.failing_partition_count().into(),
            partitions_without_trees: self.trees().unbuilt_count() as u64,
            has_data_loss: u64::from(loss.is_certain()),
            has_possible_data_loss: u64::from(!loss.is_empty() && !loss.is_certain()),
            disk_health: self.node_state.disk_health() as u64,
            expiry_lag_s: lag_us / 1_000_000,
            hints_held: self.hints.total_hint_count(),
            hints_waiting_s: self.hints.backlog_age_ms(self.node_state.now) / 1_000,
            anti_entropy_age_s: if self.has_replica_peers() {
                comparison_age_ms / 1_000
            } else {
                0
            },
            requests_in_flight: self.coordinator.len() as u64,
            strict_rows_differing: self.strict.mismatched_row_count(),
            groups_without_leader: self.strict.leaderless_group_count(),
            ..self.node_state.counters
        }
    }

    /// Returns whether this node is a primary of any partition that also has another primary.
    fn has_replica_peers(&self) -> bool {
        let (Some(ring), me) = (self.cluster.ring(), self.cluster.membership.local_member().node)
        else {
            return false;
        };
        let replication_factors = self.cluster.replication_factors();
        let mut partitions = (0..ring.layout().partitions()).map(Partition);
        partitions.any(|partition| {
            let mut replica_sets = replication_factors
                .iter()
                .map(|replication_factor| primaries(ring, partition, *replication_factor));
            replica_sets.any(|primaries| primaries.len() > 1 && primaries.contains(&me))
        })
    }

    /// Returns the number of client, forwarded and operator requests that await a response.
    pub fn pending_request_count(&self) -> usize {
        let strict_request_count = self.strict.pending_count();
        self.publisher.len()
            + self.scans.len()
            + self.coordinator.pending_count()
            + strict_request_count
    }

    /// Returns the settings for anti-entropy and other background repair.
    pub fn repair_settings(&self) -> RepairSettings {
        self.node_state.repair_settings
    }

    /// Updates the repair settings without interrupting work in progress.
    pub fn set_repair_settings(&mut self, repair_settings: RepairSettings) {
        self.node_state.repair_settings = repair_settings;
        self.node_state.budget.set_percent(repair_settings.background_percent);
        self.node_state.budget.set_transfer_rate(repair_settings.transfer_bytes_per_second);
    }

    /// Restricts tombstone GC in the given tables to tombstones that every primary had before the
    /// given cluster time, in microseconds. Replaces all earlier holds.
    pub fn set_tombstone_holds(&mut self, holds: BTreeMap<TableId, u64>) {
        self.tombstone_gc.set_holds(holds);
    }

    /// Returns how many items a restore may write at once.
    pub fn restore_chunk_items(&self) -> usize {
        self.node_state.budget.restore_chunk_items()
    }

    /// Returns the throttling delay after restoring this many items, in milliseconds.
    pub fn restore_delay_ms(&self, item_count: usize) -> u64 {
        self.node_state.budget.restore_delay_ms(item_count)
    }

    /// Sets the authentication status that this node gossips.
    pub fn set_security_status(&mut self, status: SecurityStatus) {
        self.cluster.membership.set_security_status(status);
    }

    /// Prevents this node from participating in the cluster because of `fault`. Must be called
    /// before the first [`Machine::step`].
    pub fn exclude_from_cluster(&mut self, fault: MembershipFault) {
        self.cluster.membership.deny_admission(fault);
    }

    /// Applies `options`. Must be called before the first [`Machine::step`].
    pub fn set_bootstrap_options(&mut self, options: BootstrapOptions) {
        self.cluster.membership.set_bootstrap_options(options);
    }

    /// Resumes background work from the stored [`CURSORS_RECORD`](super::CURSORS_RECORD). Must be
    /// called before [`Machine::load_raft_state`].
    pub fn load_cursors(&mut self, record: &[u8]) {
        let cursors = self.cursor_writer.load(record);
        let pulls = &mut self.anti_entropy.pulls;
        pulls.restore(cursors.pulls);
        self.anti_entropy.file_pulls.restore(io!(self), pulls, cursors.file_pulls);
        self.strict.resume_checks(cursors.strict_checks);
    }

    /// Loads the persisted Raft state. Must be called before the first [`Machine::step`].
    pub fn load_raft_state(&mut self, stored_state: StoredNode) -> Vec<Effect> {
        self.strict.load(io!(self), stored_state);
        self.dispatch_internal_events();
        std::mem::take(&mut self.node_state.effects)
    }

    /// Returns whether this node has detected that its persisted Raft state was rolled back, for
    /// example by restoring an old copy of the disk.
    pub fn is_raft_state_rolled_back(&self) -> bool {
        self.strict.is_outdated()
    }

    /// Returns whether the Raft groups can accept requests, even if no strict table exists.
    pub fn has_strict_groups(&self) -> bool {
        self.strict.has_groups()
    }

    /// Returns whether the layout assigns this node a replica of the partition's Raft group.
    pub fn is_strict_replica(&self, partition: Partition) -> bool {
        self.cluster.ring().is_some_and(|ring| {
            let replicas = ring.layout().replicas() as usize;
            let primaries = ring.primaries(partition, replicas);
            primaries.contains(&self.cluster.membership.local_member().node)
        })
    }

    /// Starts a cluster-wide status query of the Raft groups. Poll
    /// [`Machine::strict_status_result`] for the result.
    pub fn start_strict_status_query(&mut self, now: Now) -> (StrictStatusQuery, Vec<Effect>) {
        self.node_state.now = now;
        let query = self.strict.start_status_query(io!(self));
        self.dispatch_internal_events();
        (query, std::mem::take(&mut self.node_state.effects))
    }

    /// Returns the under-replicated partitions that a status query found, or `None` while the query
    /// is still running.
    pub fn strict_status_result(&self, query_id: u64) -> Option<&[UnderReplicated]> {
        self.strict.status_result(query_id)
    }

    /// Starts a forced reconfiguration of the Raft groups that have no quorum without `lost_nodes`.
    /// Passing `None` cancels the reconfiguration.
    pub fn force_raft_recovery(
        &mut self,
        now: Now,
        lost_nodes: Option<Vec<NodeId>>,
    ) -> Vec<Effect> {
        self.node_state.now = now;
        self.strict.force_reconfiguration(io!(self), lost_nodes);
        self.dispatch_internal_events();
        std::mem::take(&mut self.node_state.effects)
    }

    /// Returns the timeline of the Raft groups, or `None` before their bootstrap.
    pub fn timeline(&self) -> Option<Timeline> {
        self.strict.timeline()
    }

    /// Returns the partitions that were forcibly reconfigured, or `None` while recovery is in
    /// progress.
    pub fn recovered_partitions(&self) -> Option<Vec<Partition>> {
        self.strict.recovered_partitions()
    }

    /// Returns the gauges of this node's Raft groups.
    pub fn strict_metrics(&self) -> GroupMetrics {
        self.strict.metrics()
    }

    /// Returns the partition's Raft leader, or `None` if it is unknown.
    pub fn strict_leader(&self, partition: Partition) -> Option<NodeId> {
        self.strict.leader(partition)
    }

    /// Starts transferring Raft leadership to other nodes before shutdown.
    pub fn transfer_leadership(&mut self, now: Now) -> Vec<Effect> {
        self.node_state.now = now;
        self.strict.transfer_leadership(io!(self));
        self.dispatch_internal_events();
        std::mem::take(&mut self.node_state.effects)
    }

    /// Returns the ids of the oldest and newest running transaction coordinators, or `None` if none
    /// is running. Ids increase, and a coordinator runs until it has resolved its write intents.
    pub fn running_coordinator_ids(&self) -> Option<std::ops::RangeInclusive<u64>> {
        self.strict.running_coordinator_ids()
    }

    /// Returns whether no Raft group still needs this node as its leader.
    pub fn has_transferred_leadership(&self) -> bool {
        self.strict.may_stop()
    }

    /// Starts draining: rejects all further forwarded requests.
    pub fn start_draining(&mut self) {
        self.node_state.is_draining = true;
    }

    /// Applies and gossips an operator's catalog change. The runtime must persist the change before
    /// responding to the operator.
    pub fn change_catalog<T>(
        &mut self,
        now: Now,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> (T, Vec<Effect>) {
        self.update_membership(now, |membership| membership.change_catalog(change))
    }

    /// Starts decommissioning this node. The runtime must persist the change before responding.
    pub fn leave_cluster(&mut self, now: Now) -> (Result<(), LeaveError>, Vec<Effect>) {
        self.update_membership(now, Membership::leave)
    }

    /// Stops decommissioning this node. The runtime must persist the change before responding.
    pub fn cancel_leave(&mut self, now: Now) -> (Result<(), LeaveError>, Vec<Effect>) {
        self.update_membership(now, Membership::cancel_leave)
    }

    /// Removes a dead member. The runtime must persist the change before responding.
    pub fn remove_member(
        &mut self,
        now: Now,
        node: NodeId,
    ) -> (Result<(), RemoveError>, Vec<Effect>) {
        let membership = &self.cluster.membership;
        let is_lost = |other| other == node || has_lost_replicas(membership, other);
        let tables = tables_at_risk(&self.cluster, node, is_lost);
        let is_new = !membership.is_removed(node);
        let (result, mut effects) = self.update_membership(now, |members| members.remove(node));
        if result.is_ok() && is_new {
            io!(self).report_possible_loss(tables);
            effects.append(&mut self.node_state.effects);
        }
        (result, effects)
    }

    fn update_membership<T>(
        &mut self,
        now: Now,
        change: impl FnOnce(&mut Membership) -> (T, Vec<MembershipEffect>),
    ) -> (T, Vec<Effect>) {
        self.node_state.now = now;
        let (result, gossip_effects) = change(&mut self.cluster.membership);
        self.execute_gossip_effects(gossip_effects);
        self.dispatch_internal_events();
        (result, std::mem::take(&mut self.node_state.effects))
    }
}
