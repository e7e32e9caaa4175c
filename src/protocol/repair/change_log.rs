//! Manages the change log of tables that have a change feed; see [`changes`](crate::changes).
//!
//! The store logs each change together with its row. This module configures which tables are logged
//! and their retention periods. It also records sync points: the log positions of this node and
//! another replica at a time when their Merkle trees matched.
//!
//! Guarantees: the store receives a table's retention setting before any request for that table's
//! changes. If no table has a change feed, the store gets only one request.

use std::collections::BTreeMap;

use super::super::changes::{Agreed, Question, Reached, Retention, Stretch};
use super::super::effect::{StoreReply, StoreRequest, Stored};
use super::super::id::{NodeId, Partition, TableId};
use super::super::io::{Io, Job};
use super::super::message::MessageId;
use super::super::trees::Class;

/// Interval at which the store prunes old changes. Frequent small batches avoid blocking writes for
/// long.
const INTERVAL_MS: u64 = 1_000;
/// Number of periods into which the retention time is divided. The store keeps peers' log positions
/// per period.
const PERIODS: u64 = 16;
/// Maximum number of cached sync points. An evicted sync point is simply written to the store
/// again.
const MAX_NOTED: usize = 1 << 18;

/// Returns the cluster time, or the local wall clock while the cluster time is unknown.
pub(crate) fn now_us(io: &Io<'_>) -> u64 {
    match io.shared_us() {
        0 => io.now.wall_us,
        now_us => now_us,
    }
}

/// Tracks the change log retention settings and sync points that were sent to the store.
#[derive(Default)]
pub(crate) struct ChangeLog {
    /// Retention per table in microseconds, as last sent to the store. `None` before the first
    /// request and after a failure.
    told: Option<Vec<(TableId, u64)>>,
    is_asked: bool,
    due_ms: u64,
    /// The last recorded (peer, local) log positions, by peer log id, partition and replication
    /// factor.
    noted: BTreeMap<(u64, Partition, Class), (u64, u64)>,
    /// Number of changes per table since this node started.
    changes: BTreeMap<TableId, u64>,
}

impl ChangeLog {
    /// Reapplies the retention settings immediately after a catalog change.
    pub fn on_tables(&mut self, io: &mut Io<'_>) {
        self.due_ms = 0;
        self.tick(io);
    }

    /// Periodically sends the tables' retention settings to the store, which prunes old changes.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if io.now.monotonic_ms < self.due_ms {
            return;
        }
        self.due_ms = io.now.monotonic_ms + INTERVAL_MS;
        let tables = io.cluster.tables().values();
        let kept = tables.filter_map(|table| {
            let for_ms = table.definition.changes?;
            Some((table.id, for_ms.saturating_mul(1_000)))
        });
        let wanted: Vec<(TableId, u64)> = kept.collect();
        let is_new = self.told.as_ref() != Some(&wanted);
        if !is_new && (wanted.is_empty() || self.is_asked) {
            return;
        }
        self.is_asked = true;
        self.told = Some(wanted.clone());
        let request = StoreRequest::KeepChanges(Retention {
            now_us: now_us(io),
            begins: is_new && !wanted.is_empty(),
            tables: wanted,
        });
        io.store(Job::Keep, request);
    }

    /// Handles the store's reply to a retention request. Returns the current log position, or
    /// `None` if the request failed.
    pub fn on_kept(&mut self, reply: Stored) -> Option<Reached> {
        self.is_asked = false;
        match reply {
            Ok(StoreReply::Kept(reached)) => Some(reached),
            Ok(other) => unreachable!("a store that keeps changes says how many, not {other:?}"),
            Err(_) => {
                // Resend the retention settings on the next tick.
                self.told = None;
                None
            }
        }
    }

    /// Persists the pairs of log positions at which a peer's Merkle trees matched the local ones,
    /// skipping unchanged pairs.
    pub fn on_agreed(&mut self, io: &mut Io<'_>, log: u64, mut agreed: Vec<Agreed>) {
        let longest_us = self.told.iter().flatten().map(|(_, for_us)| *for_us).max();
        let Some(longest_us) = longest_us else {
            return;
        };
        if self.noted.len() > MAX_NOTED {
            self.noted.clear();
        }
        agreed.retain(|agreed| {
            let of = (log, agreed.partition, agreed.class);
            let now = (agreed.theirs, agreed.mine);
            self.noted.insert(of, now) != Some(now)
        });
        if !agreed.is_empty() {
            let request = StoreRequest::NoteAgreed {
                log,
                period: now_us(io) / (longest_us / PERIODS),
                agreed,
            };
            io.store(Job::Agreed, request);
        }
    }

    /// Clears the sync point cache after a failed store write, so that the next tree comparison
    /// retries it.
    pub fn on_unnoted(&mut self) {
        self.noted.clear();
    }

    /// Increments the table's change counter.
    pub fn on_change(&mut self, table: TableId) {
        *self.changes.entry(table).or_default() += 1;
    }

    /// Responds to a poll with the table's change counter. The sender detects changes by comparing
    /// consecutive responses.
    pub fn on_peek(&self, io: &mut Io<'_>, asker: (NodeId, MessageId), table: TableId) {
        let changes = self.changes.get(&table).copied().unwrap_or_default();
        let answer = Ok(Stretch {
            rows: Vec::new(),
            reached: Reached { log: io.incarnation, after: vec![changes] },
            done: true,
        });
        io.answer::<Question>(asker, answer);
    }
}
