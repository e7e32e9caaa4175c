//! Stores rows that peers send, in exchange sessions of this node or by a peer's `Give`.
//!
//! Promises: rows are stored in the order in which they came; while the node serves clients, a few
//! at a time, as [`budget`](super::budget) allows, otherwise all at once; the part that passed a
//! row on learns when it is durable. The number of waiting rows is bounded: at most `MAX_SESSIONS`
//! sessions and `MAX_ANSWERING` questions pass on rows, each those of one message.

use std::collections::VecDeque;

use super::super::effect::{StoreRequest, Stored};
use super::super::exchange::bytes_of_row;
use super::super::id::{ItemKey, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::replica::Mutation;
use super::super::siblings::SiblingSet;
use super::budget::{Chore, Took};
use super::rounds::SessionId;

/// How many rows are stored at once while the node serves clients: one commit of these makes
/// clients' commits wait for a millisecond or two.
const ROWS_AT_ONCE: usize = 64;
/// How many rows are stored at once when none has a value. These are what is left of expired items,
/// which come in batches of hundreds.
const EMPTY_ROWS_AT_ONCE: usize = 256;
/// About how many bytes of values are stored at once. The last row may exceed it.
const BYTES_AT_ONCE: u64 = 64 << 10;

/// The part that passed on a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bringer {
    Session(SessionId),
    /// The answer to a question of a peer, by its number.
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

/// The rows that wait, and those that are being stored.
#[derive(Default)]
pub(crate) struct Intake {
    waiting: VecDeque<Brought>,
    storing: usize,
    /// When the store began with its present rows, and when the first of them arrived.
    begun_ms: u64,
    came_ms: u64,
    /// How many rows the store got at once, and how many bytes they have.
    given: usize,
    given_bytes: u64,
}

impl Intake {
    /// Whether nothing waits or is being stored.
    pub fn is_at_rest(&self) -> bool {
        self.waiting.is_empty() && self.storing == 0
    }

    /// Whether a row of this partition that arrived at this time or before is not stored yet.
    pub fn has_since(&self, partition: Partition, came_by_ms: u64) -> bool {
        let waits = |row: &Brought| row.partition == partition && row.since_ms <= came_by_ms;
        self.waiting.iter().any(waits) || (self.storing > 0 && self.came_ms <= came_by_ms)
    }

    /// Drops the waiting rows from this source, which does not need them any more.
    pub fn forget(&mut self, by: Bringer) {
        self.waiting.retain(|row| row.by != by);
    }

    /// Takes in rows that a peer sent.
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

    /// Stores waiting rows, if the budget allows it.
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

    /// The store has stored one of the rows, or says why it did not.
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

/// Joins a whole row of a peer into this node's row, or replaces a damaged one.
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

    /// The store carries out everything that it was given.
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
        // It takes 15 ms without rests; the node rested after two of three steps.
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
        // The partitions of waiting rows are known, those of rows that are being stored are not.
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
