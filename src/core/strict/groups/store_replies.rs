//! Dispatches store replies to the code that requested them.

use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};

use super::RaftGroups;
use super::context::{GroupContext, Job, PendingRequest};
use super::features::{audit, expiry};
use super::group::leader_reads::LeaderRead;
use super::log_retention;
use super::membership::row_repair;
use super::messages::{MemberReply, SnapshotMessage};
use crate::entry::Index;
use crate::request::{Item, ItemAfterChange, Rejection, Response, Version};
use crate::storage::{StorageError, StorageFailure, StorageResult, StrictStoreReply};
use crate::transactions::intent;

impl Job {
    /// Returns whether this job's result can make a leader give up an item.
    fn checks_for_loss(&self) -> bool {
        matches!(
            self,
            Job::LeaderRead { read: LeaderRead::LostRow(_), .. }
                | Job::ReadRowForPeer { .. }
                | Job::ReadPartialRow { .. }
        )
    }

    /// Returns the group and table if this job reads items for a client, and `None` otherwise.
    fn client_read_target(&self) -> Option<(Partition, TableId)> {
        match self {
            Job::LeaderRead { read: LeaderRead::Client(pending_request, _), .. }
            | Job::StaleRead(pending_request) => {
                Some((pending_request.request.partition, pending_request.request.key.table()))
            }
            Job::ReadTransactionPart { group, table, .. } => Some((*group, *table)),
            _ => None,
        }
    }
}

/// Returns mutable references to all items in a store reply.
fn items_in_reply(reply: &mut StrictStoreReply) -> Vec<&mut Item> {
    match reply {
        StrictStoreReply::Item { item, .. } => item.iter_mut().collect(),
        StrictStoreReply::ScanPage(page) => page.items.iter_mut().map(|(_, item)| item).collect(),
        StrictStoreReply::Changes(Some(batch)) => {
            let changes = batch.changes.iter_mut();
            let items = changes.filter_map(|change| match &mut change.new_state {
                ItemAfterChange::Item(item) => Some(&mut **item),
                _ => None,
            });
            items.collect()
        }
        _ => Vec::new(),
    }
}

impl RaftGroups {
    /// Dispatches a store reply to its job's handler, or starts a repair if an item row is corrupt.
    /// In a forcibly reconfigured Raft group, first raises the returned item versions to the
    /// group's minimum.
    pub(super) fn on_store_reply(&mut self, job_id: u64, mut reply: StorageResult) {
        let Some(job) = self.ctx.jobs.remove(&job_id) else {
            return;
        };
        if let (Some((group, table)), Ok(reply)) = (job.client_read_target(), &mut reply) {
            let min_version = self.ctx.min_version(group, table);
            if min_version > Version(0) {
                let items = items_in_reply(reply).into_iter();
                items.for_each(|item| intent::raise_versions(item, min_version));
            }
        }
        match reply {
            // This is no evidence that the item is lost.
            Ok(StrictStoreReply::Unreachable(reason)) if job.checks_for_loss() => {
                self.on_job_done(job_id, job, Err(StorageError::Corrupt(reason)))
            }
            Ok(StrictStoreReply::Unreadable(reason) | StrictStoreReply::Unreachable(reason)) => {
                self.on_unreadable(job_id, job, reason)
            }
            reply => self.on_job_done(job_id, job, reply),
        }
    }

    /// Dispatches a store reply to the handler of its job.
    fn on_job_done(&mut self, id: u64, job: Job, reply: StorageResult) {
        match job {
            Job::LeaderRead { group, leadership_epoch, read } => {
                self.with_group(group, |group, ctx| {
                    group.on_leader_read(ctx, id, leadership_epoch, read, reply);
                });
            }
            Job::StaleRead(pending) => {
                let response = match reply {
                    Ok(reply) => Response::Item(intent::ignore_intent(reply.into_item().0)),
                    Err(error) => Response::Rejected(error.into()),
                };
                self.ctx.respond(pending.sender, response);
            }
            Job::ReadTransactionPart { group, transaction_id, position, .. } => {
                self.with_group(group, |group, ctx| {
                    group.on_transaction_part_read(ctx, (transaction_id, position), reply);
                });
            }
            Job::ReloadGroups => self.on_groups_reloaded(reply),
            Job::ResetGroup(partition) => self.on_reset_committed(partition, reply),
            Job::SaveBootstrap(messages) => self.on_bootstrap_persisted(messages, reply),
            Job::Commit(partition, batch) => {
                self.with_group(partition, |group, ctx| {
                    group.on_store_commit(ctx, batch, reply);
                });
            }
            Job::ListKeysToDelete(group, step_id) => {
                self.with_group(group, |group, ctx| group.on_keys_to_delete(ctx, step_id, reply));
            }
            Job::ReadSnapshotPage { group, to, rpc_id, is_partial: true } => {
                self.with_group(group, |group, ctx| {
                    group.on_partial_page_read(ctx, (to, rpc_id), reply)
                });
            }
            // Drop the page if the replica was discarded during the read: the receiver would
            // mistake missing items for deleted ones.
            Job::ReadSnapshotPage { group, .. } if !self.has_full_state(group) => {}
            Job::ReadSnapshotPage { group, to, rpc_id: id, .. } => {
                let group_count = self.groups.running.len() + self.groups.dormant.len();
                let group_bytes = self.ctx.store_bytes.checked_div(group_count as u64);
                on_snapshot_page_read(&mut self.ctx, (group, to, id), group_bytes, reply);
            }
            Job::ReadRowForPeer { group, to, is_partial, .. } => {
                let is_partial = is_partial || !self.has_full_state(group);
                row_repair::on_row_read(&mut self.ctx, (group, is_partial), to, reply);
            }
            Job::ReadPartialRow { group, to } => {
                let lacks_row = !matches!(reply, Ok(StrictStoreReply::Item { item: Some(_), .. }));
                row_repair::on_row_read(&mut self.ctx, (group, lacks_row), to, reply);
            }
            Job::FindCorruptRows(partition, step_id) => {
                self.with_group(partition, |group, ctx| {
                    group.on_corruption_scan(ctx, step_id, reply);
                });
            }
            Job::WriteRepairedRow(partition, step_id) => {
                self.with_group(partition, |group, ctx| group.on_row_repaired(ctx, step_id));
            }
            Job::Join(partition) => self.layout.on_joined(partition, reply.is_ok()),
            Job::CollectGarbage => self.ctx.purge_scheduler.on_garbage_collected(reply),
            Job::EstimateSize(group) => log_retention::on_estimate(&mut self.groups, group, reply),
            Job::FindExpired => {
                expiry::on_expiries_read(&mut self.ctx, &mut self.groups, reply);
            }
            Job::Scrub(partition) => {
                for key in self.scrub.on_scrubbed(&mut self.ctx, partition, reply) {
                    self.on_corruption(partition, Some(&key));
                }
            }
            Job::Audit(partition, id) => {
                if let (Some(group), Ok(StrictStoreReply::SnapshotPage(page))) =
                    (self.groups.running.get_mut(&partition), reply)
                {
                    let comparison = group.audit_comparison.as_deref_mut();
                    audit::accept_page(comparison, &group.core, self.ctx.me.node, id, *page);
                }
            }
            // These jobs are not store requests and complete through other events.
            Job::RunOperation { .. } | Job::RunValidator(_) | Job::InternalRequest(..) => {}
            Job::FetchEntries { group, from } => self.on_log_entries_read(group, from, reply),
        }
    }

    /// Passes log entries read from the store to Raft. A failed read is ignored, because the leader
    /// requests the entries again.
    fn on_log_entries_read(&mut self, group: Partition, first_index: Index, reply: StorageResult) {
        if let Ok(StrictStoreReply::Entries(entries)) = reply {
            self.with_group(group, |group, ctx| {
                group.with_raft(ctx, |raft, now_ms, actions| {
                    raft.on_entries(now_ms, first_index, entries, actions);
                });
            });
        }
    }

    /// Handles a job that has hit locally corrupt data.
    fn on_unreadable(&mut self, job_id: u64, job: Job, reason: String) {
        let reply = match job {
            Job::StaleRead(pending) => {
                return self.on_unreadable_stale_read(job_id, &pending, reason);
            }
            Job::ReadRowForPeer { group, key, to, is_partial } => {
                let reply = Ok(StrictStoreReply::Unreadable(reason));
                row_repair::on_row_read(&mut self.ctx, (group, is_partial), to, reply);
                return self.on_corruption(group, Some(&key));
            }
            Job::ReadSnapshotPage { group, .. } => return self.on_corruption(group, None),
            Job::ReadPartialRow { .. } => Ok(StrictStoreReply::Unreadable(reason)),
            // Treat corrupt log entries as compacted, so that the follower gets a snapshot.
            Job::FetchEntries { .. } => Ok(StrictStoreReply::Entries(Vec::new())),
            // The group starts the row repair, unless the rows are about to be deleted.
            Job::LeaderRead { ref read, .. } if !matches!(read, LeaderRead::DroppedTable(..)) => {
                Ok(StrictStoreReply::Unreadable(reason))
            }
            // Other jobs fail. A single-group transaction is then retried with one request per
            // item, and those requests start the repair.
            _ => Err(StorageError::Corrupt(reason)),
        };
        self.on_job_done(job_id, job, reply);
    }

    fn has_full_state(&self, group: Partition) -> bool {
        self.groups.running.get(&group).is_some_and(|group| group.has_full_state())
    }

    /// Handles a stale read of a corrupt row. The sender is asked to retry if a repair is
    /// expected or overlapped the read, and gets an error otherwise.
    fn on_unreadable_stale_read(&mut self, job_id: u64, pending: &PendingRequest, reason: String) {
        let (partition, key) = (pending.request.partition, &pending.request.key);
        self.on_corruption(partition, Some(key));
        let group = self.groups.running.get(&partition);
        let reply = if group.is_some_and(|group| group.should_retry_read(&self.ctx, job_id, key)) {
            MemberReply::NotLeader { leader: None, may_have_applied: false }
        } else {
            MemberReply::Response(Response::Rejected(Rejection::Storage(StorageFailure::Other(
                reason,
            ))))
        };
        self.ctx.reply(pending.sender, reply);
    }

    fn on_corruption(&mut self, partition: Partition, key: Option<&ItemKey>) {
        self.with_group(partition, |group, ctx| {
            group.on_corruption(ctx, key);
            group.execute_actions(ctx);
        });
    }
}

/// Sends a page read from the store to the member that requested it.
fn on_snapshot_page_read(
    ctx: &mut GroupContext,
    (group, to, rpc_id): (Partition, NodeId, u64),
    group_bytes: Option<u64>,
    reply: StorageResult,
) {
    match reply {
        Ok(StrictStoreReply::SnapshotPage(page)) => {
            let response =
                SnapshotMessage::PageResponse { rpc_id, page, group_bytes, is_partial: false };
            ctx.send_snapshot_message(to, group, response)
        }
        Ok(_) => {}
        // Only log the error: the requester times out and tries another replica.
        Err(error) => ctx.log_store_fault(
            &format!("failed to read a snapshot page of partition {} for node {to}", group.0),
            &error,
        ),
    }
}
