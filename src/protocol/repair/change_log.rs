//! Keeps which items changed, for tables that ask for it; see [`changes`](crate::changes).
//!
//! The store writes each change down with its row. This part tells it which tables' changes to keep
//! and for how long, and notes how far the logs of other owners had come when trees were the same.
//!
//! Promises: the store learns of a table's setting before it is asked for the table's changes;
//! where no table keeps changes, the store is asked only once.

use std::collections::BTreeMap;

use super::super::changes::{Agreed, Question, Reached, Retention, Stretch};
use super::super::effect::{StoreReply, StoreRequest, Stored};
use super::super::id::{NodeId, Partition, TableId};
use super::super::io::{Io, Job};
use super::super::message::MessageId;
use super::super::trees::Class;

/// How often the store forgets old changes: a few at a time, so that no write waits long for it.
const INTERVAL_MS: u64 = 1_000;
/// The time for which changes are kept has this many periods. The store keeps places of another log
/// for each period.
const PERIODS: u64 = 16;
/// How many places of other logs this part remembers. It notes a forgotten one once more.
const MAX_NOTED: usize = 1 << 18;

/// The members' shared time, or this node's own while that is unknown.
pub(crate) fn now_us(io: &Io<'_>) -> u64 {
    match io.shared_us() {
        0 => io.now.wall_us,
        now_us => now_us,
    }
}

/// What this part has the store keep.
#[derive(Default)]
pub(crate) struct ChangeLog {
    /// The tables of which the store was told, and for how many microseconds it keeps their
    /// changes; none before it was asked.
    told: Option<Vec<(TableId, u64)>>,
    is_asked: bool,
    due_ms: u64,
    /// The last place that was noted, by the other log.
    noted: BTreeMap<(u64, Partition, Class), (u64, u64)>,
    /// How many changes each table had since this node started.
    changes: BTreeMap<TableId, u64>,
}

impl ChangeLog {
    /// The tables may have changed.
    pub fn on_tables(&mut self, io: &mut Io<'_>) {
        self.due_ms = 0;
        self.tick(io);
    }

    /// Has the store keep what the tables' settings say, and forget old changes.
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

    /// The store has done so, and answers how far its log has come.
    pub fn on_kept(&mut self, reply: Stored) -> Option<Reached> {
        self.is_asked = false;
        match reply {
            Ok(StoreReply::Kept(reached)) => Some(reached),
            Ok(other) => unreachable!("a store that keeps changes says how many, not {other:?}"),
            Err(_) => {
                // The next tick asks it again.
                self.told = None;
                None
            }
        }
    }

    /// Another owner's trees were the same as this node's.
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

    /// The store did not note how far other logs had come. The next comparison asks it again.
    pub fn on_unnoted(&mut self) {
        self.noted.clear();
    }

    /// An item of this table changed.
    pub fn on_change(&mut self, table: TableId) {
        *self.changes.entry(table).or_default() += 1;
    }

    /// A node asks whether a table has changed. It has if this answer differs from the last one.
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
