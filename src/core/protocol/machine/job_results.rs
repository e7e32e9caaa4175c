//! Routes store and module results to the node's components.
//!
//! Invariant: the Merkle trees are updated with each row change before any component sees it.

use kinfold_causality::id::{Partition, TableId};

use super::{Machine, io};
use crate::effect::{
    DueKind, DueTimes, JobId, LeafChange, ModuleCost, ModuleResponse, StoreError, StoreReply,
    StoreResult,
};
use crate::io::Job;
use crate::item::Event;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{MutationOutcome, peers};

impl Machine {
    pub(super) fn on_store_result(&mut self, job: JobId, reply: StoreResult) {
        let Some(job) = self.node_state.take_job(job) else {
            debug_assert!(false, "duplicate or unknown job result");
            return;
        };
        match &reply {
            Ok(StoreReply::Updated(_, Some(change))) => self.on_leaf_change(change),
            Ok(StoreReply::RowsDeleted(changes))
                if !is_planted(PlantedBug::TreesKeepRemovedRows) =>
            {
                for change in changes {
                    self.on_leaf_change(change);
                }
            }
            Ok(StoreReply::UpdatedMany(changes, first_error)) => {
                changes.iter().for_each(|change| self.on_leaf_change(change));
                first_error.iter().for_each(|error| self.on_store_error(error));
            }
            Ok(_) => {}
            Err(error) => self.on_store_error(error),
        }
        match job {
            Job::CoordinatorRead(request_id) => {
                let event = Event::LocalRead(reply.map(StoreReply::into_payload));
                self.coordinator.on_event(io!(self), request_id, event);
            }
            Job::LoadRow(group) => {
                let event = Event::RowLoaded(reply.map(StoreReply::into_payload));
                self.coordinator.on_event(io!(self), group, event);
            }
            Job::CoordinatorWrite(request_id) => {
                let event = Event::LocalWrite(reply.map(StoreReply::into_payload));
                self.coordinator.on_event(io!(self), request_id, event);
            }
            Job::CoordinatorModuleCall(_)
            | Job::ScanMerge(..)
            | Job::ChangeFeedMerge(..)
            | Job::StrictModuleCall(_) => {
                debug_assert!(false, "store result for a module job")
            }
            Job::CoordinatorHint(target) => {
                if reply.is_ok() {
                    self.hints.on_hints_stored(io!(self), &[target]);
                }
            }
            Job::PeerRead { from, id, partition, key, claim_report, known } => peers::on_row_read(
                io!(self),
                (from, id),
                (partition, &key),
                claim_report,
                known.as_deref(),
                reply.map(StoreReply::into_payload),
            ),
            Job::PeerWrite { from, id, partition, hint_for, claimed_keys } => {
                let reply = reply.map(StoreReply::into_payload);
                let is_stored = reply.as_ref().is_ok_and(MutationOutcome::is_stored);
                self.coordinator.key_claims().end_write(&claimed_keys, is_stored);
                peers::on_write_finished(io!(self), (from, id), partition, hint_for, reply)
            }
            // Ignore a failure: anti-entropy repairs the row later.
            Job::LocalReadRepair => {}
            Job::CorruptRow => self.corrupt_rows.on_store_reply(io!(self), reply),
            Job::SaveDataLoss => io!(self).on_data_loss_written(reply.is_ok()),
            Job::DeleteDroppedRows => self.dropped_tables.on_deleted(io!(self), reply.is_ok()),
            Job::FindDroppedRows => {
                self.dropped_tables.on_leaves(io!(self), reply.map(StoreReply::into_payload))
            }
            Job::LoadTree => {
                let reply = reply.map(StoreReply::into_payload);
                if let Some((partition, tree)) = self.tree_loader.on_reply(io!(self), reply) {
                    // The first sweep finds the actual times.
                    let due_times = DueTimes {
                        expires_at_us: tree.has_expiring_rows.then_some(0),
                        deleted_at_us: tree.has_tombstones.then_some(0),
                    };
                    self.note_due_times(partition, tree.table, due_times);
                }
            }
            Job::Scrub => {
                let reply = reply.map(StoreReply::into_payload);
                self.scrubber.on_reply(io!(self), &mut self.tree_loader.trees, reply)
            }
            Job::ReadDueRows(DueKind::Expiry) => {
                self.expired_items.on_due_rows(io!(self), &self.tombstone_gc, reply)
            }
            Job::ReadDueRows(DueKind::Tombstone) => self.tombstone_gc.on_due_rows(io!(self), reply),
            Job::Session(id) => {
                let trees = &self.tree_loader.trees;
                self.anti_entropy.on_store_reply(
                    io!(self),
                    trees,
                    id,
                    reply.map(StoreReply::into_payload),
                );
            }
            Job::IngestRows(batch_id) => {
                if let Ok(StoreReply::UpdatedMany(changes, _)) = &reply {
                    self.ingest.count_changed_rows(batch_id, changes.len());
                }
                let error = reply.map_or_else(Some, StoreReply::into_payload);
                self.ingest.on_stored(io!(self), batch_id, error)
            }
            Job::SaveCursors => self.cursor_writer.on_written(),
            Job::ServePeerRequest(id) => self.peer_requests.on_store_reply(io!(self), id, reply),
            Job::ExpiryBatch(batch_id) => self.expired_items.on_rows(io!(self), batch_id, reply),
            Job::MisplacedHandoff(step_id) => {
                self.misplaced_handoff.on_store_reply(io!(self), step_id, reply)
            }
            Job::MisplacedFilePass => self.misplaced_handoff.on_pass_reply(io!(self), reply),
            Job::HintBatch(target) => {
                self.hints.on_batch_loaded(io!(self), target, reply.map(StoreReply::into_payload))
            }
            Job::HintDrop => self.hints.on_hints_deleted(io!(self)),
            Job::HintCount => self.hints.on_counts_loaded(reply),
            Job::Lease => self.heartbeat_lease.on_write_finished(reply.is_ok()),
            Job::PersistMembership { revision } if reply.is_ok() => {
                let now_ms = self.node_state.now.monotonic_ms;
                let gossip_effects = self.cluster.membership.on_persisted(revision, now_ms);
                self.execute_gossip_effects(gossip_effects);
                self.with_publisher(|publisher, ctx| publisher.on_durable(ctx, revision));
            }
            Job::PersistMembership { revision } if matches!(reply, Err(StoreError::Full)) => {
                let gossip_effects = self.cluster.membership.on_persist_rejected(revision);
                self.execute_gossip_effects(gossip_effects);
            }
            Job::SetChangeRetention => {
                if let Some(position) =
                    self.change_log.on_retention_applied(reply.map(StoreReply::into_payload))
                {
                    self.tree_loader.trees.set_log_position(position);
                }
            }
            Job::ExpireChangeRecords => self.change_record_expiry.on_records_expired(&reply),
            Job::Strict(job) => self.strict.on_stored(io!(self), job, reply),
            Job::ExpireIdempotencyKeys => {
                self.idempotency_expiry.on_keys_expired(io!(self), &reply)
            }
            Job::RecordSyncPoints if reply.is_err() => self.change_log.on_sync_point_write_failed(),
            Job::PersistOrigin | Job::PersistMembership { .. } | Job::RecordSyncPoints => {}
        }
    }

    fn on_store_error(&mut self, error: &StoreError) {
        self.node_state.counters.store_failures += 1;
        if *error == StoreError::Full {
            self.node_state.disk_full_at_ms = Some(self.node_state.now.monotonic_ms);
        }
    }

    fn on_leaf_change(&mut self, change: &LeafChange) {
        let table = change.key.table();
        self.node_state.large_rows.on_row_changed(&change.key);
        self.node_state.unmerged_items.remove(&change.key);
        self.coordinator.on_row_changed(&change.key);
        self.notify_subscribers(&change.key);
        self.tree_loader.trees.on_change(change, self.cluster.replication_factor_of(table));
        self.note_due_times(change.partition, table, change.due_times);
        if change.new_hash.is_some() {
            self.dropped_tables.on_row_stored(table);
            self.misplaced_handoff.on_row_stored(change.partition, table);
        }
        if change.replaced_corrupt_row {
            self.node_state.counters.trees_corrected += 1;
            self.hints.on_row_repaired();
        }
        if change.log_entry.is_some() {
            self.change_log.on_change(table);
        }
    }

    fn note_due_times(&mut self, partition: Partition, table: TableId, due_times: DueTimes) {
        if let Some(at_us) = due_times.expires_at_us {
            self.expired_items.note_expiry((partition, table), at_us);
        }
        if let Some(at_us) = due_times.deleted_at_us {
            self.tombstone_gc.note_tombstone((partition, table), at_us);
        }
    }

    pub(super) fn on_module_response(
        &mut self,
        job: JobId,
        reply: ModuleResponse,
        cost: ModuleCost,
    ) {
        match self.node_state.take_job(job) {
            Some(Job::CoordinatorModuleCall(request_id)) => {
                self.coordinator.on_event(io!(self), request_id, Event::Module(reply, cost))
            }
            Some(Job::ScanMerge(id, index)) => {
                self.scans.on_module_response(io!(self), id, index, reply);
            }
            Some(Job::ChangeFeedMerge(id, index)) => {
                self.change_feed.on_module_response(io!(self), id, index, reply);
            }
            Some(Job::StrictModuleCall(job)) => {
                self.strict.on_module_response(io!(self), job, reply)
            }
            _ => debug_assert!(false, "module result for a non-module job"),
        }
    }
}
