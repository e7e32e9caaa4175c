//! Stores rows received from peers, either fetched by a local anti-entropy session or pushed by a
//! peer.
//!
//! Guarantees:
//!
//! - Rows are stored in arrival order: in small batches as the [`budget`](super::budget) allows
//!   under client load, and all at once otherwise.
//! - The source of a row is notified when the row is durable.
//! - The queue is bounded: at most `MAX_SESSIONS` sessions and `MAX_PENDING_REQUESTS` peer requests
//!   each contribute the rows of one message.

use std::collections::VecDeque;

use super::super::effect::{StoreRequest, Stored};
use super::super::exchange::bytes_of_row;
use super::super::id::{ItemKey, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::replica::Mutation;
use super::super::siblings::SiblingSet;
use super::budget::{Chore, Took};
use super::rounds::SessionId;

/// Rows stored per batch under client load. One such commit delays client commits by 1 to 2 ms.
const ROWS_AT_ONCE: usize = 64;
/// Rows stored per batch if none has a value. Such rows are expiry tombstones, which arrive in
/// batches of hundreds.
const EMPTY_ROWS_AT_ONCE: usize = 256;
/// Soft limit on value bytes stored per batch. The last row may exceed it.
const BYTES_AT_ONCE: u64 = 64 << 10;

/// The anti-entropy session or peer request that submitted a row for storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bringer {
    Session(SessionId),
    /// A peer request that pushed rows, identified by its local request id.
    Question(u64),
}

#[derive(Debug)]
struct Brought {
    by: Bringer,
    partition: Partition,
    key: ItemKey,
    set: SiblingSet,
    since_ms: u64,
}

/// Rows received from peers that are queued or being written to the store.
#[derive(Default)]
pub(crate) struct Intake {
    waiting: VecDeque<Brought>,
    storing: usize,
    /// When the current batch was submitted to the store. The next field is when its first row was
    /// received.
    begun_ms: u64,
    came_ms: u64,
    /// Number of rows in the current batch.
    given: usize,
    given_bytes: u64,
}

impl Intake {
    /// Returns whether no rows are queued or being written.
    pub fn is_at_rest(&self) -> bool {
        self.waiting.is_empty() && self.storing == 0
    }

    /// Returns whether a row of `partition` received at or before `cutoff_ms` may not be stored
    /// yet.
    pub fn has_since(&self, partition: Partition, came_by_ms: u64) -> bool {
        let waits = |row: &Brought| row.partition == partition && row.since_ms <= came_by_ms;
        self.waiting.iter().any(waits) || (self.storing > 0 && self.came_ms <= came_by_ms)
    }

    /// Discards the queued rows of a source that no longer needs them stored.
    pub fn forget(&mut self, by: Bringer) {
        self.waiting.retain(|row| row.by != by);
    }

    /// Queues rows received from a peer for storage.
    pub fn take_in(
        &mut self,
        io: &mut Io<'_>,
        by: Bringer,
        partition: Partition,
        rows: Vec<(ItemKey, SiblingSet)>,
    ) {
        io.counters.rows_received += rows.len() as u64;
        let since_ms = io.now.monotonic_ms;
        let brought =
            rows.into_iter().map(|(key, set)| Brought { by, partition, key, set, since_ms });
        self.waiting.extend(brought);
        self.tick(io);
    }

    /// Submits queued rows to the store if the background budget allows it.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let pressed = io.budget.is_pressed();
        let Some(first) = self.waiting.front() else {
            return;
        };
        if pressed && self.storing > 0 || !io.budget.may_begin(Chore::TakingIn, now_ms) {
            return;
        }
        io.budget.begin(Chore::TakingIn, now_ms);
        if self.storing == 0 {
            self.begun_ms = now_ms;
            self.came_ms = first.since_ms;
            self.given = 0;
            self.given_bytes = 0;
        }
        let mut next = self.waiting.iter().take(EMPTY_ROWS_AT_ONCE);
        let (mut rows_left, mut bytes_left) = match pressed {
            false => (usize::MAX, u64::MAX),
            true if next.any(|row| row.set.has_versions()) => (ROWS_AT_ONCE, BYTES_AT_ONCE),
            true => (EMPTY_ROWS_AT_ONCE, BYTES_AT_ONCE),
        };
        while rows_left > 0
            && bytes_left > 0
            && let Some(row) = self.waiting.pop_front()
        {
            let bytes = bytes_of_row(&row.key, &row.set);
            rows_left -= 1;
            bytes_left = bytes_left.saturating_sub(bytes);
            self.storing += 1;
            self.given += 1;
            self.given_bytes += bytes;
            mend(io, row);
        }
    }

    /// Handles the result of writing one row, and forwards it to the row's source.
    pub fn on_stored(&mut self, io: &mut Io<'_>, by: Bringer, reply: Stored) {
        debug_assert!(self.storing > 0, "every row is told of once");
        self.storing = self.storing.saturating_sub(1);
        if self.storing == 0 {
            let took = Took { begun_ms: self.begun_ms, now_ms: io.now.monotonic_ms };
            let (given, bytes) = (self.given, self.given_bytes);
            io.budget.on_done(Chore::TakingIn, given, bytes, took);
        }
        io.errand(Errand::TakenIn(by, reply));
        self.tick(io);
    }
}

/// Merges a peer's full row into the local row, or replaces the local row if it is corrupt.
fn mend(io: &mut Io<'_>, row: Brought) {
    let mutation = Mutation::Mend { set: row.set, max_actors: io.cluster.max_actors(&row.key) };
    let request = StoreRequest::Update {
        partition: row.partition,
        key: row.key,
        mutation,
        hints: Vec::new(),
    };
    io.store(Job::Mend(row.by), request);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::context::Context;
    use crate::dot::{Actor, Dot, Epoch};
    use crate::effect::StoreError;
    use crate::id::NodeId;
    use crate::io::alone::Alone;
    use crate::siblings::Version;

    const ROWS: usize = 3 * ROWS_AT_ONCE;
    const PEER: Bringer = Bringer::Question(1);

    fn rows(value_bytes: usize) -> Vec<(ItemKey, SiblingSet)> {
        let row = |number: usize| {
            let key = format!("brought{number}");
            let node = NodeId::of("b");
            let epoch = Epoch(7);
            let dot = Dot { actor: Actor { node, epoch }, counter: number as u64 + 1 };
            let version = Version {
                value: Some(Bytes::from(vec![0; value_bytes])),
                content_type: "a/b".into(),
                written_at_us: 1,
                stands_for: None,
                expires: None,
            };
            let table = crate::id::TableId(1);
            let set = SiblingSet::delta(&Context::new(), dot, version);
            (ItemKey::new(table, key.as_bytes(), None), set)
        };
        (0..ROWS).map(row).collect()
    }

    /// Completes all pending store requests with a disk-full error, and returns their number.
    fn store_all(alone: &mut Alone, intake: &mut Intake) -> usize {
        let given = alone.stored();
        for (job, _) in &given {
            let Job::Mend(by) = job else {
                panic!("{job:?}");
            };
            intake.on_stored(&mut alone.io(), *by, Err(StoreError::Full));
        }
        given.len()
    }

    #[test]
    fn without_clients_rows_are_stored_as_they_come() {
        let (mut alone, mut intake) = (Alone::new(), Intake::default());
        intake.take_in(&mut alone.io(), PEER, Partition(1), rows(10));
        assert!(!intake.is_at_rest());
        assert_eq!(store_all(&mut alone, &mut intake), ROWS);
        assert!(intake.is_at_rest());
        let told = alone.errands();
        let is_told = |errand: &Errand| matches!(errand, Errand::TakenIn(PEER, Err(_)));
        assert_eq!(
            told.iter().filter(|errand| is_told(errand)).count(),
            ROWS,
            "the peer learns of every row"
        );
    }

    #[test]
    fn beside_clients_rows_are_stored_a_few_at_a_time_and_all_of_them() {
        let (mut alone, mut intake) = (Alone::new(), Intake::default());
        alone.press();
        alone.desk.budget.set_percent(5);
        intake.take_in(&mut alone.io(), PEER, Partition(1), rows(10));
        let began_ms = alone.desk.now.monotonic_ms;
        let mut steps = Vec::new();
        while !intake.is_at_rest() {
            assert!(alone.desk.now.monotonic_ms < began_ms + 10_000, "it never ends");
            alone.desk.budget.on_request();
            alone.wait(5);
            intake.tick(&mut alone.io());
            let stored = store_all(&mut alone, &mut intake);
            steps.extend((stored > 0).then_some(stored));
        }
        assert_eq!(steps, [ROWS_AT_ONCE; 3]);
        // The three batches would take 15 ms unthrottled; the first two are each followed by a
        // delay.
        let took_ms = alone.desk.now.monotonic_ms - began_ms;
        assert!(took_ms >= 100, "{took_ms}");
    }

    #[test]
    fn beside_clients_rows_without_values_come_more_at_a_time() {
        let (mut alone, mut intake) = (Alone::new(), Intake::default());
        alone.press();
        let empty = |number: usize| {
            let (key, set) = rows(10).swap_remove(number % ROWS);
            let name = format!("{key:?}{number}");
            let key = ItemKey::new(key.table(), name.as_bytes(), None);
            (key, set.without_versions())
        };
        let all = (0..2 * EMPTY_ROWS_AT_ONCE).map(empty).collect();
        intake.take_in(&mut alone.io(), PEER, Partition(1), all);
        assert_eq!(alone.stored().len(), EMPTY_ROWS_AT_ONCE);
    }

    #[test]
    fn beside_clients_large_rows_come_fewer_at_a_time() {
        let (mut alone, mut intake) = (Alone::new(), Intake::default());
        alone.press();
        let large = rows(BYTES_AT_ONCE as usize / 4);
        intake.take_in(&mut alone.io(), PEER, Partition(1), large);
        assert_eq!(alone.stored().len(), 4);
    }

    #[test]
    fn what_waits_too_long_keeps_a_partition_from_being_reaped() {
        let (mut alone, mut intake) = (Alone::new(), Intake::default());
        alone.press();
        let came_ms = alone.desk.now.monotonic_ms;
        intake.take_in(&mut alone.io(), PEER, Partition(1), rows(10));
        assert!(intake.has_since(Partition(1), came_ms));
        assert!(!intake.has_since(Partition(1), came_ms - 1));
        // Writes in flight block every partition, because only queued rows are tracked by
        // partition.
        assert!(intake.has_since(Partition(2), came_ms));
        intake.storing = 0;
        assert!(intake.has_since(Partition(1), came_ms));
        assert!(!intake.has_since(Partition(2), came_ms));
    }

    #[test]
    fn what_a_session_brought_is_forgotten_with_it() {
        let (mut alone, mut intake) = (Alone::new(), Intake::default());
        alone.press();
        let (over, other) = (Bringer::Session(SessionId(1)), Bringer::Session(SessionId(2)));
        intake.take_in(&mut alone.io(), other, Partition(1), rows(10));
        intake.take_in(&mut alone.io(), over, Partition(1), rows(10));
        intake.forget(over);
        assert_eq!(intake.waiting.len(), ROWS - ROWS_AT_ONCE);
        assert!(intake.waiting.iter().all(|row| row.by == other));
    }
}
