//! Submits random requests, and checks their replies.

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::membership::lease::{HeartbeatLease, LEASE_RECORD};
use kinfold_protocol::changes::{ChangeLogRead, ChangeLogStart, ChangeRetention};
use kinfold_protocol::effect::{BucketSet, StoreError, StoreReply, StoreRequest, StoreResult};
use kinfold_protocol::replica::Mutation;
use kinfold_protocol::scan::{KeyRange, StoreScan};
use kinfold_strict::request::RangeScan;
use kinfold_strict::storage::{SnapshotCursor, StrictStoreReply, StrictStoreRequest};

use super::items::{Exposure, PARTITIONS, TABLE};
use super::world::World;

const HINT_TARGET: NodeId = NodeId(2);
/// A page size that fits all items of a run.
const ALL_ROWS: usize = 500;

/// What the reply to a request means.
#[derive(Debug)]
pub enum Purpose {
    Write {
        item: usize,
        position: usize,
    },
    /// A read of these items, each with the position of the oldest write that it may return.
    Read(Vec<(usize, usize)>),
    Lease(u64),
    Bootstrap,
    Commit {
        group: usize,
        appended: usize,
        applied: usize,
    },
    /// Background work, which may fail only because of a fault.
    Maintenance,
}

/// Turns the replies by which a strict store reports corruption into errors.
pub fn corruption_as_error(reply: StoreReply) -> StoreResult {
    match reply {
        StoreReply::Strict(
            StrictStoreReply::Unreadable(text) | StrictStoreReply::Unreachable(text),
        ) => Err(StoreError::Corrupt(text)),
        reply => Ok(reply),
    }
}

impl World {
    /// Submits a random request, and lets the store make some progress.
    pub fn act(&mut self) {
        let number = self.below(self.items.len());
        match self.below(20) {
            0..10 => {
                let size_bytes = 1 + self.below(self.max_value_bytes);
                self.write(number, Some(size_bytes));
            }
            10..12 => self.write(number, None),
            12..15 => self.read(number),
            15 => self.scan(number),
            16 => self.renew_lease(),
            17 => self.commit_log(number % self.logs.len()),
            _ => self.maintain(number),
        }
        let (steps, may_wait) = (self.choose(&[0, 1, 3, 10, 20]), self.below(8) == 0);
        (0..steps).all(|_| self.step(may_wait));
    }

    /// Writes a value of about this size, or deletes the item.
    pub fn write(&mut self, number: usize, size_bytes: Option<usize>) {
        let position = self.items[number].push_write(size_bytes);
        if self.items[number].is_strict {
            return self.propose(number, position);
        }
        self.expose_write(number);
        let hints = if self.below(8) == 0 { vec![HINT_TARGET] } else { Vec::new() };
        let item = &self.items[number];
        let (partition, key) = (item.partition, item.key.clone());
        let request = if size_bytes.is_some() {
            let mutation = Mutation::Repair {
                set: item.sibling_set(position),
                limits: ContextLimits::new(20),
            };
            StoreRequest::Update { partition, key, mutation, hints }
        } else {
            let items = vec![(key, item.sibling_set((position - 1).max(1)).hash())];
            StoreRequest::DeleteRows { partition, items, hints: true }
        };
        self.submit(Purpose::Write { item: number, position }, request);
    }

    fn read(&mut self, number: usize) {
        let item = &self.items[number];
        if self.is_bootstrapped || !item.is_strict {
            self.submit(Purpose::Read(vec![(number, item.acknowledged)]), item.read_request());
        }
    }

    /// Scans the table and the partition of an item.
    fn scan(&mut self, number: usize) {
        let partition = self.items[number].partition;
        let is_strict = self.items[number].is_strict && self.is_bootstrapped;
        let request = if is_strict {
            let scan = RangeScan::new(KeyRange::default(), ALL_ROWS as u32, u32::MAX);
            StoreRequest::Strict(StrictStoreRequest::Scan { group: partition, scan })
        } else {
            let scan = StoreScan {
                range: KeyRange::default(),
                buckets: None,
                reverse: self.below(2) == 0,
                max_rows: ALL_ROWS,
                max_live_rows: ALL_ROWS,
                max_bytes: usize::MAX,
                stop_at_corruption: true,
                hashes_only: false,
                high_priority: self.below(2) == 0,
            };
            StoreRequest::Scan { partition, scan }
        };
        let items = self.items.iter().enumerate();
        let items =
            items.filter(|(_, item)| (item.partition, item.is_strict) == (partition, is_strict));
        self.submit(
            Purpose::Read(items.map(|(number, item)| (number, item.acknowledged)).collect()),
            request,
        );
    }

    fn renew_lease(&mut self) {
        self.now_us += 1_000;
        let lease =
            HeartbeatLease { incarnation: 1, heartbeat: self.now_us, alive_us: self.now_us };
        let request = StoreRequest::PutMeta { name: LEASE_RECORD, bytes: lease.to_bytes().into() };
        self.submit(Purpose::Lease(lease.heartbeat), request);
    }

    fn maintain(&mut self, number: usize) {
        let (partition, max_rows) = (self.items[number].partition, 1 + self.below(40));
        let request = if self.items[number].is_strict && self.is_bootstrapped {
            let (group, max_bytes) = (partition, 1_000 * max_rows);
            StoreRequest::Strict(self.choose(&[
                StrictStoreRequest::CollectGarbage,
                StrictStoreRequest::FindCorruptRows { group, after: None },
                StrictStoreRequest::NextExpiries { from_us: 0, limit: max_rows },
                StrictStoreRequest::ReadEntries { group, from: max_rows as u64, max_bytes },
                StrictStoreRequest::ReadSnapshotPage {
                    group,
                    from: SnapshotCursor::Items { after: None },
                    max_bytes,
                },
                StrictStoreRequest::ReadSnapshotPage {
                    group,
                    from: SnapshotCursor::DedupRecords { after: 0 },
                    max_bytes,
                },
            ]))
        } else {
            self.eventual_maintenance(partition, max_rows)
        };
        self.submit(Purpose::Maintenance, request);
    }

    fn eventual_maintenance(&mut self, partition: Partition, max_rows: usize) -> StoreRequest {
        match self.below(12) {
            0..4 => StoreRequest::LoadTree { partition, from: TABLE, max_rows },
            4..7 => StoreRequest::Scrub { file: partition.0 % self.file_count(), max_rows },
            7 => StoreRequest::ScanLeaves { partition, after: None, table: None, limit: max_rows },
            8 => StoreRequest::ReadHints { target: HINT_TARGET, limit: max_rows },
            9 => {
                let buckets =
                    BucketSet { partition, tables: [TABLE].into(), width: 16, buckets: vec![0, 1] };
                StoreRequest::ReadBucketLeaves { buckets, after: None, limit: max_rows }
            }
            10 => StoreRequest::SetChangeRetention(ChangeRetention {
                now_us: self.now_us,
                retention_us_by_table: vec![(TABLE, 5_000_000)],
                advances_sequence: false,
            }),
            _ => {
                let params = ChangeLogRead {
                    table: TABLE,
                    partitions: (0..PARTITIONS).map(Partition).collect(),
                    start: ChangeLogStart::Now,
                    subscribed_at_us: self.now_us,
                    is_within_retention: true,
                    limit: max_rows as u32,
                };
                StoreRequest::ReadChanges { params, replication_factor: 1, max_bytes: usize::MAX }
            }
        }
    }

    pub fn file_count(&self) -> u32 {
        self.options.file_count.expect("the count is drawn")
    }

    pub fn on_reply(&mut self, purpose: Purpose, reply: StoreResult) {
        let reply = reply.and_then(corruption_as_error);
        self.trace(format!("reply to {purpose:?}: {:?}", reply.as_ref().map(drop)));
        if let Purpose::Commit { group, .. } = purpose {
            self.logs[group].is_busy = false;
        }
        match (purpose, reply) {
            (_, Err(error)) => self.check_error(&error),
            (Purpose::Write { .. }, Ok(StoreReply::RowsDeleted(rows))) if rows.is_empty() => {}
            (Purpose::Write { item, position }, _) => {
                self.items[item].acknowledged = position;
                if !self.is_stopping && self.below(4) == 0 {
                    self.read(item);
                }
            }
            (Purpose::Read(_), Ok(StoreReply::ScanBatch(batch))) if !batch.done => {
                assert!(self.is_damaged, "a scan of intact rows ends early");
            }
            (Purpose::Read(items), Ok(reply)) => {
                for (number, oldest) in items {
                    let item = &self.items[number];
                    let position = item.position_of(&item.value_in(&reply));
                    assert!(
                        position >= oldest || item.exposure > Exposure::None,
                        "a read of {} misses write {oldest}, and returns write {position}",
                        item.name
                    );
                }
            }
            (Purpose::Lease(heartbeat), _) => self.stored_heartbeat = heartbeat,
            (Purpose::Bootstrap, _) => self.is_bootstrapped = true,
            (Purpose::Commit { group, appended, applied }, _) => {
                self.on_log_stored(group, appended, applied)
            }
            (Purpose::Maintenance, _) => {}
        }
    }
}
