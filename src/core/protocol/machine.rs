//! The node state machine. It handles every request, message and tick without I/O, and the runtime
//! executes its effects.
//!
//! [`Machine::step`] takes one [`Input`] and returns [`Effect`]s.
//!
//! Guarantees: the same inputs and RNG produce the same effects. Every client request gets exactly
//! one response. An acknowledged write is durable on W nodes, and each primary that it did not
//! reach has a hint.
//!
//! The state machine only routes inputs to components. Each component owns its state, receives an
//! `Io` context on every call, and communicates with the others through internal events.
//!
//! | component | responsibility |
//! | --- | --- |
//! | `item` | coordinates single-item requests |
//! | `pages` | scans and change feeds |
//! | `replica` | serves requests from peers |
//! | `repair` | anti-entropy, hinted handoff and other background work |
//! | `strict_tables` | drives the Raft groups |
//! | `cluster` | membership, layouts, catalog changes and modules |

mod admin;
mod job_results;
mod messages;
mod storage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;
use kinfold_cluster::access::limits::{BucketId, Usage};
use kinfold_cluster::detector::LivenessEvent;
use kinfold_cluster::membership::{
    DiskHealth, GossipTiming, MemberStatus, Membership, MembershipEffect, MembershipRecord,
    NodeIdentity,
};
use kinfold_strict::request::RequestKind as StrictRequestKind;

use crate::cluster::ClusterView;
pub use crate::cluster::Tables;
use crate::cluster::lease::HeartbeatLeaseRenewer;
pub use crate::cluster::modules::MODULE_IDLE_TIMEOUT_MS;
use crate::cluster::modules::ModuleTracker;
pub use crate::cluster::publisher::PublishError;
use crate::cluster::publisher::{CatalogPublisher, PublisherContext};
pub use crate::cluster::record::MEMBERSHIP_RECORD;
pub use crate::counters::{Counters, MetricKind};
use crate::effect::{Effect, Input};
pub use crate::io::RandomSource;
use crate::io::{InternalEvent, NodeState};
pub use crate::item::rendering::{merged_content_type, module_siblings};
use crate::item::{Event, ItemCoordinator};
use crate::message::{ItemOperation, Message, MessageId};
use crate::pages::bucket_hashes::BucketHashQueries;
use crate::pages::change_feed::ChangeFeedCoordinator;
use crate::pages::page::ScanCoordinator;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::repair::anti_entropy_rounds::AntiEntropy;
pub use crate::repair::change_log::CLOCK_STEP_DELAY_MS;
use crate::repair::change_log::ChangeLog;
use crate::repair::change_record_expiry::ChangeRecordExpiry;
use crate::repair::corrupt_rows::CorruptRows;
use crate::repair::dropped_tables::DroppedTables;
use crate::repair::expired_items::ExpiredItems;
use crate::repair::hints::HintedHandoff;
use crate::repair::idempotency_expiry::IdempotencyKeyExpiry;
use crate::repair::ingest::{IngestQueue, RowSource};
use crate::repair::misplaced::{self, MisplacedHandoff};
use crate::repair::missed_writes::MissedWrites;
pub use crate::repair::rebuild::TransferProgress;
use crate::repair::rebuild::{Rebuild, RebuildProgress, RebuildStage};
use crate::repair::rebuild_meter::RebuildMeter;
pub use crate::repair::saved_cursors::{CURSORS_RECORD, is_cursors_record};
use crate::repair::saved_cursors::{CursorWriter, Cursors};
use crate::repair::scrub::Scrubber;
pub use crate::repair::tombstone_gc::REQUIRED_GC_VOTES;
use crate::repair::tombstone_gc::TombstoneGc;
use crate::repair::tree_loader::TreeLoader;
pub use crate::repair::{
    DEFAULT_BACKGROUND_PERCENT, DEFAULT_TRANSFER_BYTES_PER_SECOND, RepairSettings,
};
use crate::replica::peer_requests::PeerRequestHandler;
use crate::strict_tables::StrictTables;

/// Interval at which the progress of background work is measured and saved.
const PROGRESS_INTERVAL_MS: u64 = 1_000;

/// Builds the `Io` context that is passed to a component. Borrows only the node state and the
/// cluster view, so that the component can be borrowed mutably too.
macro_rules! io {
    ($machine:ident) => {
        &mut $crate::io::Io::new(&mut $machine.node_state, &$machine.cluster)
    };
}
pub(super) use io;

/// The protocol state machine of one node.
pub struct Machine {
    pub(super) node_state: NodeState,
    pub(super) cluster: ClusterView,
    pub(super) coordinator: ItemCoordinator,
    pub(super) scans: ScanCoordinator,
    pub(super) bucket_hashes: BucketHashQueries,
    pub(super) change_feed: ChangeFeedCoordinator,
    pub(super) peer_requests: PeerRequestHandler,
    hints: HintedHandoff,
    pub(super) tree_loader: TreeLoader,
    scrubber: Scrubber,
    pub(super) corrupt_rows: CorruptRows,
    dropped_tables: DroppedTables,
    pub(super) anti_entropy: AntiEntropy,
    pub(super) missed_writes: MissedWrites,
    rebuild: Rebuild,
    rebuild_meter: RebuildMeter,
    cursor_writer: CursorWriter,
    next_progress_ms: u64,
    pub(super) ingest: IngestQueue,
    pub(super) misplaced_handoff: MisplacedHandoff,
    pub(super) tombstone_gc: TombstoneGc,
    pub(super) expired_items: ExpiredItems,
    pub(super) change_log: ChangeLog,
    change_record_expiry: ChangeRecordExpiry,
    idempotency_expiry: IdempotencyKeyExpiry,
    modules: ModuleTracker,
    publisher: CatalogPublisher,
    heartbeat_lease: HeartbeatLeaseRenewer,
    strict: StrictTables,
    /// The latest replication report of each member, until the runtime takes it.
    pub(super) replication_reports: BTreeMap<NodeId, bytes::Bytes>,
}

impl Machine {
    /// Creates a node from its persisted membership, or a new node if there is none.
    ///
    /// `incarnation` is the store's incarnation. The runtime must execute the returned effects.
    pub fn new(
        identity: NodeIdentity,
        timing: GossipTiming,
        persisted_membership: Option<MembershipRecord>,
        incarnation: u64,
        now: Now,
        mut rng: RandomSource,
    ) -> (Self, Vec<Effect>) {
        let mut coordinator = ItemCoordinator::default();
        if persisted_membership.is_some() {
            coordinator.key_claims().on_restart(now.monotonic_ms);
        }
        let membership = Membership::new(identity, timing, persisted_membership, rng());
        let me = membership.local_member().node;
        // Start message ids at a random value, so that a late response to a request sent before the
        // restart matches no new request.
        let first_id = rng() >> 1;
        // Randomize the incarnation, so that this process starts new version vector actors and
        // never reuses a dot. The disk may have been restored from a backup, which cannot be
        // detected without contacting peers.
        let incarnation = if is_planted(PlantedBug::IncarnationReused) {
            incarnation
        } else {
            incarnation ^ rng()
        };
        let mut machine = Machine {
            node_state: NodeState::new(me, now, incarnation, first_id, rng),
            cluster: ClusterView::new(membership),
            coordinator,
            scans: ScanCoordinator::default(),
            bucket_hashes: BucketHashQueries::default(),
            change_feed: ChangeFeedCoordinator::default(),
            peer_requests: PeerRequestHandler::new(now.monotonic_ms),
            hints: HintedHandoff::default(),
            tree_loader: TreeLoader::default(),
            scrubber: Scrubber::default(),
            corrupt_rows: CorruptRows::default(),
            dropped_tables: DroppedTables::default(),
            anti_entropy: AntiEntropy::default(),
            missed_writes: MissedWrites::new(now.monotonic_ms),
            rebuild: Rebuild::default(),
            rebuild_meter: RebuildMeter::default(),
            cursor_writer: CursorWriter::default(),
            next_progress_ms: 0,
            ingest: IngestQueue::default(),
            misplaced_handoff: MisplacedHandoff::default(),
            tombstone_gc: TombstoneGc::default(),
            expired_items: ExpiredItems::default(),
            change_log: ChangeLog::default(),
            change_record_expiry: ChangeRecordExpiry::default(),
            idempotency_expiry: IdempotencyKeyExpiry::default(),
            modules: ModuleTracker::default(),
            publisher: CatalogPublisher::default(),
            heartbeat_lease: HeartbeatLeaseRenewer::default(),
            strict: StrictTables::default(),
            replication_reports: BTreeMap::new(),
        };
        machine.node_state.effects.push(Effect::CatalogChanged);
        // Enable the change log before any row is written.
        machine.change_log.tick(io!(machine));
        machine.dropped_tables.on_tables_changed(io!(machine));
        machine.hints.request_counts(io!(machine));
        let revision = machine.cluster.membership.revision();
        io!(machine).persist_membership(revision);
        machine.node_state.data_loss.defer_saving(now.monotonic_ms);
        machine.tick();
        machine.dispatch_internal_events();
        let effects = std::mem::take(&mut machine.node_state.effects);
        (machine, effects)
    }

    /// Processes one input and returns its effects.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.handle_input(now, input);
        self.flush_batched_reads();
        std::mem::take(&mut self.node_state.effects)
    }

    /// Processes a batch of inputs in order, and appends their effects to `effects`.
    pub fn step_all(
        &mut self,
        now: Now,
        inputs: impl IntoIterator<Item = Input>,
        effects: &mut Vec<Effect>,
    ) {
        std::mem::swap(&mut self.node_state.effects, effects);
        for input in inputs {
            self.handle_input(now, input);
        }
        self.flush_batched_reads();
        std::mem::swap(&mut self.node_state.effects, effects);
    }

    /// Starts one ReadIndex round for all strict reads in the input batch.
    fn flush_batched_reads(&mut self) {
        if self.strict.has_batched_reads() {
            self.strict.flush_batch(io!(self));
        }
    }

    fn handle_input(&mut self, now: Now, input: Input) {
        debug_assert!(
            now.monotonic_ms >= self.node_state.now.monotonic_ms,
            "monotonic time went back"
        );
        let was_paused = now.was_paused_since(self.node_state.now);
        self.node_state.now = now;
        if was_paused {
            self.coordinator.on_process_pause(io!(self));
            self.missed_writes.suspect(now.monotonic_ms);
        }
        match input {
            Input::Client { request, item } => {
                match item.operation {
                    ItemOperation::Restore { .. } => self.node_state.budget.on_request(),
                    _ => self.node_state.budget.on_client_request(),
                }
                self.coordinator.on_client_request(io!(self), request, item);
            }
            Input::Peer { from, message } => self.on_message(from, message),
            Input::Undelivered { to, message, overloaded } => {
                self.on_undelivered(to, &message, overloaded)
            }
            Input::Disconnected { peer } => self.on_disconnected(peer),
            Input::StoreResult { job, reply } => self.on_store_result(job, reply),
            Input::ModuleResult { job, reply, cost } => self.on_module_response(job, reply, cost),
            Input::DeduplicatingModules { digests } => {
                self.cluster.add_deduplicating_modules(digests)
            }
            Input::ModulesLoaded { digests } => {
                self.modules.on_loaded(digests);
                self.with_publisher(CatalogPublisher::on_modules_loaded);
                self.fetch_modules();
            }
            Input::Tick => self.tick(),
            Input::PublishCatalogChange { request, change, timeout_ms } => {
                self.with_publisher(|publisher, ctx| {
                    publisher.on_publish(ctx, request, change, timeout_ms);
                })
            }
            Input::ModuleSaveFailed { digest } => self.modules.on_save_failed(digest),
            Input::LocalUsage { usage } => self.broadcast_usage(&usage),
            Input::ScanPage { request, params } => {
                if !params.low_priority {
                    self.node_state.budget.on_client_request();
                }
                self.scans.on_request(io!(self), request, params);
            }
            Input::BucketHashes { request, params } => {
                let trees = &self.tree_loader.trees;
                self.bucket_hashes.on_request(io!(self), trees, request, &params);
            }
            Input::Changes { request, params } => {
                self.node_state.budget.on_client_request();
                self.change_feed.on_request(io!(self), request, params);
            }
            Input::Strict { request, item } => {
                match item.kind {
                    StrictRequestKind::Restore { .. } => self.node_state.budget.on_request(),
                    _ => self.node_state.budget.on_client_request(),
                }
                self.strict.on_client_request(io!(self), request, *item);
            }
        }
        self.dispatch_internal_events();
    }

    /// Sends this node's rate limit usage to all live members.
    fn broadcast_usage(&mut self, usage: &[(BucketId, Usage)]) {
        let me = self.node_state.me;
        let members = self.cluster.membership.members();
        let live_peers: Vec<NodeId> = members
            .map(|member| member.node)
            .filter(|node| *node != me && self.cluster.is_up(*node))
            .collect();
        for node in live_peers {
            let id = MessageId(self.node_state.next_id());
            let usage = usage.to_vec();
            io!(self).send(node, Message::RateLimitUsage { id, usage });
        }
    }

    /// Sets the cluster's time from the latest samples of the members' clocks.
    fn update_cluster_clock(&mut self) {
        let clock_offset_us = self.cluster.membership.median_clock_offset_us(self.node_state.now);
        self.node_state.clock.set_offset(clock_offset_us);
    }

    /// Runs the periodic work of all components.
    fn tick(&mut self) {
        let Now { monotonic_ms: now_ms, wall_us } = self.node_state.now;
        let rng = &mut self.node_state.rng;
        let gossip_effects = self.cluster.membership.tick(now_ms, wall_us, rng);
        self.execute_gossip_effects(gossip_effects);
        self.update_cluster_clock();
        self.handle_liveness_changes();
        if let Some(lease) = self.heartbeat_lease.tick(io!(self)) {
            self.cluster.membership.on_lease_stored(lease);
        }
        if !self.cluster.membership.can_participate() {
            // This node is excluded from the cluster, so skip all other work.
            return;
        }
        for node in self.cluster.membership.detector_mut().due_probes(now_ms) {
            let id = MessageId(self.node_state.next_id());
            io!(self).send(node, Message::Probe { id });
        }
        if self.hints.tick(io!(self)) {
            self.fetch_modules();
            let needed_modules = self.publisher.needed_modules();
            self.modules.evict_idle(io!(self), needed_modules);
        }
        self.node_state.budget.on_tick();
        self.tree_loader.tick(io!(self));
        self.scrubber.tick(io!(self), &self.tree_loader.trees);
        self.corrupt_rows.tick(io!(self));
        io!(self).save_data_loss();
        io!(self).share_loss_reports();
        self.dropped_tables.tick(io!(self));
        self.ingest.tick(io!(self));
        self.peer_requests.tick(io!(self));
        self.anti_entropy.tick(io!(self), &self.tree_loader.trees);
        self.cluster.membership.set_failing_repairs(self.anti_entropy.failing_partition_count());
        self.cluster.membership.set_disk_health(self.node_state.disk_health());
        self.cluster.membership.set_has_hints(self.hints.total_hint_count() > 0);
        self.missed_writes.tick(io!(self), &self.tree_loader.trees);
        self.advance_rebuild();
        let (hints, cluster) = (&self.hints, &self.cluster);
        // Hints make no progress if either disk is full, and a handoff is what frees space.
        let has_pending_hints = || {
            cluster.membership.local_member().disk == DiskHealth::Fine
                && cluster.membership.members().any(|member| {
                    hints.hint_count_for(member.node) > 0
                        && cluster.is_up(member.node)
                        && member.disk != DiskHealth::Full
                })
        };
        self.misplaced_handoff.tick(io!(self), &self.tree_loader.trees, has_pending_hints);
        self.tombstone_gc.tick(io!(self));
        self.expired_items.tick(io!(self), &self.tombstone_gc);
        self.scans.tick(io!(self));
        self.bucket_hashes.tick(io!(self));
        self.change_feed.tick(io!(self));
        self.change_log.tick(io!(self));
        self.change_record_expiry.tick(io!(self), &self.strict);
        self.idempotency_expiry.tick(io!(self));
        self.with_publisher(CatalogPublisher::tick);
        self.try_finish_decommission();
        self.strict.tick(io!(self));
        self.coordinator.tick(io!(self));
        if now_ms >= self.next_progress_ms {
            self.next_progress_ms = now_ms + PROGRESS_INTERVAL_MS;
            self.record_progress(now_ms);
        }
    }

    /// Updates the status of a rebuild, and saves the positions of background work.
    fn record_progress(&mut self, now_ms: u64) {
        let (pulls, strict) = (&mut self.anti_entropy.pulls, &mut self.strict);
        pulls.remove_obsolete(&self.cluster);
        let stored_bytes = self.ingest.stored_bytes + strict.snapshot_bytes_received();
        self.rebuild_meter.update(now_ms, stored_bytes, || {
            let eventual_bytes = pulls.remaining_bytes(&self.tree_loader.trees);
            let parts = eventual_bytes.into_iter().chain(strict.remaining_snapshot_bytes());
            parts.reduce(u64::saturating_add)
        });
        let cursors = Cursors {
            pulls: pulls.to_saved(),
            strict_checks: strict.check_cursors(),
            file_pulls: self.anti_entropy.file_pulls.to_saved(),
        };
        self.cursor_writer.save(io!(self), cursors);
    }

    /// Dispatches queued internal events until none remain.
    fn dispatch_internal_events(&mut self) {
        while let Some(event) = self.node_state.next_internal_event() {
            self.dispatch_internal_event(event);
        }
    }

    fn dispatch_internal_event(&mut self, event: InternalEvent) {
        let trees = &self.tree_loader.trees;
        match event {
            InternalEvent::Unsendable(id) => self.on_request_lost(id, true),
            InternalEvent::Loopback(Message::CatalogTurn { id, message }) => {
                let me = self.node_state.me;
                self.with_publisher(|publisher, ctx| {
                    publisher.on_turn_message(ctx, me, id, message)
                });
            }
            InternalEvent::Loopback(Message::CatalogAck { id }) => {
                let me = self.node_state.me;
                self.with_publisher(|publisher, ctx| publisher.on_ack(ctx, me, id));
            }
            InternalEvent::Loopback(message) => self.on_rpc_message(self.node_state.me, message),
            InternalEvent::Resume(request_id) => {
                self.coordinator.on_event(io!(self), request_id, Event::LockAcquired)
            }
            InternalEvent::ReadAfterOperations(read) => {
                self.coordinator.read_after_operations(io!(self), *read)
            }
            InternalEvent::PeerTimedOut(node) => {
                let now_ms = self.node_state.now.monotonic_ms;
                self.cluster.membership.on_timeout(node, now_ms);
            }
            InternalEvent::HintsStored(targets) => self.hints.on_hints_stored(io!(self), &targets),
            InternalEvent::ReloadTrees(partition) => self.tree_loader.trees.reload(partition),
            InternalEvent::CorruptRowsFound(partition, rows) => {
                self.corrupt_rows.on_found(partition, rows);
            }
            InternalEvent::IndexBlocked(partition) => {
                for (table, _) in self.cluster.eventual_tables() {
                    self.expired_items.note_expiry((partition, table), 0);
                    self.tombstone_gc.note_tombstone((partition, table), 0);
                }
            }
            InternalEvent::IngestRows(source, partition, rows) => {
                self.ingest.enqueue(io!(self), source, partition, rows);
            }
            InternalEvent::IngestPartitions(source, rows) => {
                self.ingest.enqueue_partitions(io!(self), source, rows);
            }
            InternalEvent::CancelIngest(source) => self.ingest.discard_from(source),
            InternalEvent::RowsIngested(RowSource::Session(id), row_count, error) => {
                self.anti_entropy.on_rows_ingested(
                    io!(self),
                    trees,
                    id,
                    row_count,
                    error.is_none(),
                );
            }
            InternalEvent::RowsIngested(RowSource::FilePull(id), row_count, error) => {
                let file_pulls = &mut self.anti_entropy.file_pulls;
                file_pulls.on_rows_ingested(io!(self), id, row_count, error.is_none());
            }
            InternalEvent::RowsIngested(RowSource::PeerRequest(request_id), row_count, error) => {
                self.peer_requests.on_rows_ingested(io!(self), request_id, row_count, error);
            }
            InternalEvent::CompareTrees(peer, tree_ids) => {
                self.anti_entropy.send_roots(io!(self), trees, peer, &tree_ids, true);
            }
            InternalEvent::TreeSyncFinished(target, started_ms) => {
                self.missed_writes.on_tree_sync_finished(target, started_ms);
                self.rebuild.on_tree_sync_finished(io!(self), target, started_ms);
            }
            InternalEvent::RecordSyncPoints(peer_log_id, sync_points) => {
                self.change_log.record_sync_points(io!(self), peer_log_id, sync_points)
            }
        }
    }

    /// Executes the effects of the membership protocol.
    fn execute_gossip_effects(&mut self, gossip_effects: Vec<MembershipEffect>) {
        for gossip_effect in gossip_effects {
            match gossip_effect {
                MembershipEffect::Send { to, address, message } => self
                    .node_state
                    .effects
                    .push(Effect::Send { to, address, message: message.into() }),
                MembershipEffect::SendToAddress { address, message } => {
                    let message = message.into();
                    self.node_state.effects.push(Effect::SendToSeed { address, message });
                }
                MembershipEffect::Persist { revision } => io!(self).persist_membership(revision),
                MembershipEffect::LayoutChanged => {
                    self.cluster.on_layout_changed();
                    self.misplaced_handoff.on_layout_changed();
                }
                MembershipEffect::CatalogChanged => self.on_catalog_changed(),
                MembershipEffect::MembersChanged => {
                    self.node_state.effects.push(Effect::MembersChanged)
                }
                MembershipEffect::RenewIncarnation => {
                    // Pick a new incarnation: gossip shows that this node has lost state, so
                    // continuing its stored write counters could reuse dots.
                    let incarnation = (self.node_state.rng)();
                    self.node_state.incarnation = incarnation;
                    let renew_effect = Effect::RenewIncarnation { incarnation };
                    self.node_state.effects.push(renew_effect);
                    self.strict.on_incarnation_renewed(io!(self));
                }
                MembershipEffect::Fault(fault) => {
                    self.node_state.effects.push(Effect::ReportFault { text: fault.to_string() })
                }
            }
        }
    }

    fn on_catalog_changed(&mut self) {
        self.cluster.on_catalog_changed();
        let cluster = &self.cluster;
        self.tree_loader.trees.on_tables_changed(|table| cluster.replication_factor_of(table));
        self.dropped_tables.on_tables_changed(io!(self));
        self.change_log.on_tables_changed(io!(self));
        self.strict.on_tables_changed(io!(self));
        self.node_state.effects.push(Effect::CatalogChanged);
        self.fetch_modules();
    }

    fn fetch_modules(&mut self) {
        let offered_modules = self.publisher.offered_modules();
        self.modules.fetch_missing(io!(self), offered_modules);
    }

    /// Calls the catalog publisher, and then executes the resulting gossip effects.
    fn with_publisher(
        &mut self,
        call_publisher: impl FnOnce(&mut CatalogPublisher, &mut PublisherContext<'_>),
    ) {
        let mut gossip_effects = Vec::new();
        let mut ctx = PublisherContext {
            node_state: &mut self.node_state,
            cluster: &mut self.cluster,
            modules: &self.modules,
            membership_effects: &mut gossip_effects,
        };
        call_publisher(&mut self.publisher, &mut ctx);
        self.execute_gossip_effects(gossip_effects);
    }

    /// Notifies hinted handoff of recovered peers, and the Raft groups of failed ones.
    fn handle_liveness_changes(&mut self) {
        for event in self.cluster.membership.detector_mut().take_events() {
            match event {
                LivenessEvent::CameUp(node) => self.hints.on_node_up(node),
                LivenessEvent::WentDown(node) => self.strict.on_peer_down(io!(self), node),
            }
        }
    }

    /// Advances the transfer of partition data to this node, and gossips the layout version once
    /// the transfer is complete.
    fn advance_rebuild(&mut self) {
        let is_deleting_rows =
            self.misplaced_handoff.is_deleting_rows() || self.hints.is_deleting_rows();
        let Some(RebuildProgress { goal, incomplete_partitions, stage }) =
            self.rebuild.tick(io!(self), &self.tree_loader.trees, &self.modules, is_deleting_rows)
        else {
            return;
        };
        self.cluster.set_incomplete_partitions(goal, incomplete_partitions);
        let (version, digest) = goal.layout_id;
        let gossip_effects = match stage {
            RebuildStage::Fetching => return,
            RebuildStage::Readable => self.cluster.membership.on_readable(version, digest),
            RebuildStage::Complete => self.cluster.membership.on_synced(version, digest),
        };
        self.execute_gossip_effects(gossip_effects);
    }

    /// Leaves the cluster if this node is decommissioning and has handed off all its data. An
    /// operator must first acknowledge any data loss, because only this node has the record of it.
    fn try_finish_decommission(&mut self) {
        let membership = &self.cluster.membership;
        if membership.local_member().status != MemberStatus::Leaving {
            return;
        }
        let all_hints_delivered = membership.members().all(|member| {
            member.status == MemberStatus::Removed || self.hints.hint_count_for(member.node) == 0
        });
        let trees = &self.tree_loader.trees;
        let is_empty = all_hints_delivered
            && trees.all_built()
            && misplaced::count_misplaced_items(&self.cluster, trees) == 0;
        // A full or failing disk may be unable to delete the rows that it has handed off.
        let is_copied = || {
            membership.local_member().disk != DiskHealth::Fine
                && self.misplaced_handoff.has_confirmed_all(&self.cluster, trees)
        };
        let is_drained = (is_empty || is_copied())
            && self.strict.may_leave()
            && self.node_state.data_loss.loss().is_empty();
        let gossip_effects = self.cluster.membership.try_finish_leaving(is_drained);
        self.execute_gossip_effects(gossip_effects);
    }
}
