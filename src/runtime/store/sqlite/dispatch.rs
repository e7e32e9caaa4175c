//! Routes each store request to the queue of the thread that executes it.
//!
//! Writes, and reads that must be ordered with them, go to the file's writer. Point reads, hint
//! reads and client scans go to the reader threads for clients. Other multi-row reads go to those
//! for background work.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use kinfold_causality::id::Partition;
use kinfold_cluster::membership::lease::{HeartbeatLease, LEASE_RECORD};
use kinfold_protocol::changes::{ChangeLogPosition, ChangeRetention};
use kinfold_protocol::effect::{StoreError, StoreReply, StoreRequest, StoreResult};

use super::files::disk_full_marker;
use super::read_path::reader::{BulkRead, ReadQuery, RowProjection};
use super::strict::writes::StrictWrite;
use super::write_path::write_op::WriteOp;
use super::write_path::writer::OrderedRead;
use super::{Responder, SharedStoreState, SqliteStore, file_for_partition};
use crate::ReplyCallback;
use crate::leaf_index::Task;

/// Collects the per-file results of a write that was sent to every database file.
struct FanOutState {
    pending_file_count: usize,
    /// The reply of each database file's writer.
    results_per_file: Vec<StoreReply>,
    error: Option<StoreError>,
    responder: Option<Responder>,
}

/// Combines the files' replies to [`WriteOp::SetChangeRetention`].
fn combine_retention_replies(shared: &SharedStoreState, replies: Vec<StoreReply>) -> StoreReply {
    let (mut last_read_sequences, mut has_any_backlog) = (Vec::new(), false);
    for reply in replies {
        let StoreReply::RetentionApplied { position, has_backlog } = reply else {
            unreachable!("unexpected reply from the writer: {reply:?}");
        };
        last_read_sequences.extend(position.last_read_sequences);
        has_any_backlog |= has_backlog;
    }
    let log_id = shared.incarnation.load(Ordering::SeqCst);
    let position = ChangeLogPosition { log_id, last_read_sequences };
    StoreReply::RetentionApplied { position, has_backlog: has_any_backlog }
}

impl SqliteStore {
    /// Sends one write to each database file and waits for all of them asynchronously. Responds
    /// with the per-file results combined by `build_reply`, or with an error if any write failed.
    fn write_to_all_files(
        &self,
        write_ops: impl Iterator<Item = WriteOp>,
        callback: ReplyCallback,
        build_reply: fn(&SharedStoreState, Vec<StoreReply>) -> StoreReply,
    ) {
        let file_count = self.write_queues.len();
        let fan_out = Arc::new(Mutex::new(FanOutState {
            pending_file_count: file_count,
            results_per_file: vec![StoreReply::Done; file_count],
            error: None,
            responder: Some(Responder(Some(callback))),
        }));
        for (write_op, file) in write_ops.zip(0..) {
            let (fan_out, shared) = (fan_out.clone(), self.shared.clone());
            let callback = move |result: StoreResult| {
                let mut fan_out = fan_out.lock().unwrap_or_else(PoisonError::into_inner);
                fan_out.pending_file_count -= 1;
                match result {
                    Ok(reply) => fan_out.results_per_file[file as usize] = reply,
                    Err(error) => fan_out.error = Some(error),
                }
                if fan_out.pending_file_count > 0 {
                    return;
                }
                let replies = std::mem::take(&mut fan_out.results_per_file);
                let result = fan_out.error.take().map_or(Ok(replies), Err);
                let responder = fan_out.responder.take();
                drop(fan_out);
                if let Some(responder) = responder {
                    responder.send(result.map(|replies| build_reply(&shared, replies)));
                }
            };
            self.enqueue_write(file, write_op, Box::new(callback));
        }
    }

    /// Starts a [round](super::files::generations) if one is due. If it fails, the next lease starts
    /// another.
    fn stamp_files_if_due(&self, now_us: u64) {
        if self.write_queues.len() > 1
            && let Some(stamp) = self.shared.generation_rounds.start(now_us)
        {
            let shared = self.shared.clone();
            let on_stored = move |reply: StoreResult| {
                if reply.is_ok() {
                    shared.generation_rounds.finish(stamp);
                }
            };
            let write_ops = self.write_queues.iter().map(|_| WriteOp::SetStamp(stamp));
            self.write_to_all_files(write_ops, Box::new(on_stored), |_, _| StoreReply::Done);
        }
    }

    /// Queues a request for the thread that executes it.
    pub(super) fn dispatch(&self, request: StoreRequest, callback: ReplyCallback) {
        let file_count = self.write_queues.len();
        match request {
            StoreRequest::Strict(request) => self.strict_store.submit(request, callback),
            StoreRequest::Read { partition, key } => self.enqueue_read(ReadQuery::Read {
                partition,
                key,
                projection: RowProjection::Full,
                responder: Responder(Some(callback)),
            }),
            StoreRequest::ReadStateHash { partition, key } => self.enqueue_read(ReadQuery::Read {
                partition,
                key,
                projection: RowProjection::StateHash,
                responder: Responder(Some(callback)),
            }),
            StoreRequest::ReadForDedup { partition, key, keys, hash_only } => {
                self.enqueue_read(ReadQuery::Read {
                    partition,
                    key,
                    projection: RowProjection::ForIdempotentWrite { keys, hash_only },
                    responder: Responder(Some(callback)),
                })
            }
            StoreRequest::Update { partition, key, mutation, hints } => {
                let write_op = WriteOp::Update { partition, key, mutation, hints };
                self.enqueue_write(file_for_partition(partition, file_count), write_op, callback);
            }
            StoreRequest::UpdateMany { partition, rows } => {
                let write_op = WriteOp::UpdateMany { partition, rows };
                self.enqueue_write(file_for_partition(partition, file_count), write_op, callback);
            }
            StoreRequest::AddHints { partition, key, hints } => {
                let write_op = WriteOp::AddHints { partition, key, hints };
                self.enqueue_write(file_for_partition(partition, file_count), write_op, callback);
            }
            StoreRequest::ReadHints { target, limit } => {
                let responder = Responder(Some(callback));
                self.enqueue_read(ReadQuery::Hints { target, limit, responder });
            }
            StoreRequest::DropHints { hints } => self.drop_hints(hints, callback),
            StoreRequest::CountHints => {
                let responder = Responder(Some(callback));
                self.enqueue_read(ReadQuery::CountHints { responder });
            }
            StoreRequest::PutMeta { name, bytes } => {
                if name == LEASE_RECORD
                    && let Some(lease) = HeartbeatLease::from_bytes(&bytes)
                {
                    self.stamp_files_if_due(lease.alive_us);
                }
                let callback = disk_full_marker::track_disk_full(&self.data_dir, name, callback);
                // Always fsync metadata if the node has strict tables. With stale metadata after a
                // power loss, the node would appear restored from a backup and would discard its
                // strict-table data.
                let force_fsync = self.strict_store.get().is_some();
                self.enqueue_write(0, WriteOp::PutMeta { name, bytes, force_fsync }, callback);
            }
            StoreRequest::ScanLeaves { partition, after, table, limit } => {
                let ordered_read = OrderedRead::ScanLeaves { partition, after, table, limit };
                self.enqueue_ordered_read(partition, ordered_read, callback);
            }
            StoreRequest::CountPartitionHints { partition } => {
                self.enqueue_ordered_read(
                    partition,
                    OrderedRead::CountPartitionHints(partition),
                    callback,
                );
            }
            StoreRequest::LoadTree { partition, from, max_rows } => {
                let task = Task::LoadTree { partition, from, max_rows };
                self.enqueue_ordered_read(partition, OrderedRead::LeafIndex(task), callback);
            }
            StoreRequest::Scrub { file, max_rows } => {
                let task = Task::Scrub { max_rows, file_count: file_count as u32 };
                // The partition with the file's number is in that file.
                self.enqueue_ordered_read(Partition(file), OrderedRead::LeafIndex(task), callback);
            }
            StoreRequest::ReadBucketLeaves { buckets, after, limit } => {
                let partition = buckets.partition;
                self.enqueue_bulk_read(
                    partition,
                    BulkRead::BucketLeaves { buckets, after, limit },
                    callback,
                );
            }
            StoreRequest::ReadChildHashes(buckets) => {
                self.enqueue_bulk_read(buckets.partition, BulkRead::ChildHashes(buckets), callback)
            }
            StoreRequest::ReadLeaves { partition, keys } => {
                self.enqueue_bulk_read(partition, BulkRead::Leaves(keys), callback)
            }
            StoreRequest::ReadDueRows(query) => {
                self.enqueue_bulk_read(query.partition, BulkRead::DueRows(query), callback)
            }
            StoreRequest::ReadMany { partition, keys, max_bytes } => {
                self.enqueue_bulk_read(partition, BulkRead::ReadMany { keys, max_bytes }, callback)
            }
            StoreRequest::Scan { partition, scan } => {
                self.enqueue_bulk_read(partition, BulkRead::Scan(scan), callback);
            }
            StoreRequest::ScanFile(scan) if scan.precedes_deletion => self.enqueue_ordered_read(
                scan.first_partition(),
                OrderedRead::ScanFile(scan),
                callback,
            ),
            StoreRequest::ScanFile(scan) => {
                self.enqueue_bulk_read(scan.first_partition(), BulkRead::File(scan), callback)
            }
            StoreRequest::ReadChanges { params: request, replication_factor, max_bytes } => self
                .enqueue_read(ReadQuery::Changes {
                    request,
                    replication_factor,
                    max_bytes,
                    responder: Responder(Some(callback)),
                }),
            StoreRequest::SetChangeRetention(retention) => {
                let writes =
                    (0..file_count).map(|_| WriteOp::SetChangeRetention(retention.clone()));
                self.write_to_all_files(writes, callback, combine_retention_replies);
            }
            StoreRequest::ExpireChangeRecords { now_us, retention_us_by_table } => {
                let Some(strict_store) = self.strict_store.get() else {
                    return callback(Ok(StoreReply::Count(0)));
                };
                let retention =
                    ChangeRetention { now_us, retention_us_by_table, advances_sequence: false };
                let write_op = WriteOp::Strict(StrictWrite::ExpireChangeRecords(retention));
                strict_store.enqueue_write(0, write_op, callback);
            }
            StoreRequest::RecordSyncPoints { peer_log_id, period_index, sync_points } => {
                let writes = (0..file_count as u32).map(|file| {
                    let sync_point = sync_points.iter().copied();
                    let file_sync_points = sync_point.filter(|sync_point| {
                        file_for_partition(sync_point.partition, file_count) == file
                    });
                    WriteOp::RecordSyncPoints {
                        peer_log_id,
                        period: period_index,
                        sync_points: file_sync_points.collect(),
                    }
                });
                self.write_to_all_files(writes, callback, |_, _| StoreReply::Done);
            }
            StoreRequest::ExpireIdempotencyKeys { starts_period: rotate } => {
                let writes = (0..file_count).map(|_| WriteOp::ExpireEvictedKeys { rotate });
                self.write_to_all_files(writes, callback, |_, replies| {
                    let has_more = |reply: &&StoreReply| matches!(reply, StoreReply::Count(1..));
                    StoreReply::Count(replies.iter().filter(has_more).count() as u64)
                });
            }
            StoreRequest::DeleteCorruptRows { partition, keys } => {
                let write_op = WriteOp::PurgeCorruptRows { partition, keys };
                self.enqueue_write(file_for_partition(partition, file_count), write_op, callback);
            }
            StoreRequest::DeleteRows { partition, items, hints } => {
                let write_op = WriteOp::PurgeRows { partition, items, hints };
                self.enqueue_write(file_for_partition(partition, file_count), write_op, callback);
            }
        }
    }
}
