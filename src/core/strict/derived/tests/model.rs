//! Model checks outbox delivery under message loss, duplication, reordering and leader changes.
//!
//! Two items in one group alternate between two values, whose index entries belong to two other
//! groups. Consensus is assumed, so each group is a single state. The delivery pass and the
//! watermark check are the production code.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::planted_bugs;
use stateright::{Checker, Model, Property};

use crate::derived::outbox::{DeliveryPass, OutboxRecord, unapplied_records};
use crate::planted_bugs::PlantedBug;
use crate::request::Version;

/// The model's bounds on writes and on faults (leader changes and timeouts).
const MAX_WRITES: u64 = 3;
const MAX_FAULTS: u8 = 2;

/// An outbox record in the model: sequence number, destination group, item, and true for an insert
/// or false for a delete.
type IndexUpdate = (u64, usize, u8, bool);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    /// Each item's indexed value (0 or 1), or `None` if the item is absent. The value is also the
    /// number of the Raft group that stores the item's index entry.
    items: [Option<usize>; 2],
    write_count: u64,
    fault_count: u8,
    outbox: BTreeSet<IndexUpdate>,
    /// The leader's current pass over the outbox of index updates, and the sequence number of the
    /// last record read.
    delivery_pass: Option<(DeliveryPass, u64)>,
    in_flight_update: Option<IndexUpdate>,
    /// Every index update ever sent. Each may be delivered at any time, any number of times.
    sent_updates: BTreeSet<IndexUpdate>,
    /// For each destination group, the sequence number of the last applied update and the items in
    /// its index.
    index_groups: [(u64, BTreeSet<u8>); 2],
}

#[derive(Clone, PartialEq, Debug)]
enum Action {
    Write(u8, Option<usize>),
    /// The leader reads the next outbox page, which holds one record.
    ReadPage,
    Deliver(IndexUpdate),
    Acknowledge,
    Timeout,
    ChangeLeader,
}

fn outbox_record((sequence, _, item, is_insert): IndexUpdate) -> OutboxRecord {
    OutboxRecord {
        sequence: Version(sequence),
        entry_key: ItemKey::new(TableId(1), &[1 + item], None),
        value: is_insert.then(Bytes::new),
    }
}

impl State {
    fn write(&mut self, item: u8, value: Option<usize>) {
        self.write_count += 1;
        let old_value = std::mem::replace(&mut self.items[usize::from(item)], value);
        let sequence = 2 * self.write_count;
        self.outbox.extend(old_value.map(|index_group| (sequence, index_group, item, false)));
        self.outbox.extend(value.map(|index_group| (sequence + 1, index_group, item, true)));
    }

    fn read_outbox_page(&mut self) {
        let (mut pass, last_read_sequence) = self.delivery_pass.take().unwrap_or_default();
        let Some(next_update) =
            self.outbox.iter().find(|update| update.0 > last_read_sequence).copied()
        else {
            return;
        };
        let batches: BTreeMap<_, _> = pass
            .batch_by_destination([(Partition(next_update.1 as u32), outbox_record(next_update))]);
        self.in_flight_update = (!batches.is_empty()).then_some(next_update);
        self.sent_updates.extend(self.in_flight_update);
        self.delivery_pass = Some((pass, next_update.0));
    }

    fn deliver(&mut self, update: IndexUpdate) {
        let (sequence, index_group, item, is_insert) = update;
        let (watermark, entries) = &mut self.index_groups[index_group];
        if !unapplied_records(Version(*watermark), &[outbox_record(update)]).is_empty() {
            *watermark = sequence;
            if is_insert {
                entries.insert(item)
            } else {
                entries.remove(&item)
            };
        }
    }

    fn finish_delivery(&mut self, is_acknowledged: bool) {
        let (Some(update), Some((pass, _))) =
            (self.in_flight_update.take(), &mut self.delivery_pass)
        else {
            return;
        };
        pass.on_response(Partition(update.1 as u32), is_acknowledged);
        let acked_sequences = pass.finish_page().unwrap_or_default();
        self.outbox.retain(|update| !acked_sequences.contains(&Version(update.0)));
        if is_acknowledged {
            self.deliver(update);
        }
    }

    fn is_index_consistent(&self) -> bool {
        (0..2).all(|group| {
            let items = (0..2).filter(|item| self.items[usize::from(*item)] == Some(group));
            items.eq(self.index_groups[group].1.iter().copied())
        })
    }
}

struct OutboxModel(Option<PlantedBug>);

impl Model for OutboxModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for item in (0..2).filter(|_| state.write_count < MAX_WRITES) {
            let values = [None, Some(0), Some(1)].into_iter();
            let new_values = values.filter(|value| *value != state.items[usize::from(item)]);
            actions.extend(new_values.map(|value| Action::Write(item, value)));
        }
        actions.extend(state.sent_updates.iter().copied().map(Action::Deliver));
        actions.push(state.in_flight_update.map_or(Action::ReadPage, |_| Action::Acknowledge));
        if state.fault_count < MAX_FAULTS && state.in_flight_update.is_some() {
            actions.extend([Action::Timeout, Action::ChangeLeader]);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next_state = state.clone();
        next_state.fault_count +=
            u8::from(matches!(action, Action::Timeout | Action::ChangeLeader));
        let mut apply_action = || match action {
            Action::Write(item, value) => next_state.write(item, value),
            Action::ReadPage => next_state.read_outbox_page(),
            Action::Deliver(update) => next_state.deliver(update),
            Action::Acknowledge => next_state.finish_delivery(true),
            Action::Timeout => next_state.finish_delivery(false),
            Action::ChangeLeader => {
                (next_state.delivery_pass, next_state.in_flight_update) = (None, None)
            }
        };
        match self.0 {
            Some(bug) => planted_bugs::with_bug(bug, apply_action),
            None => apply_action(),
        }
        Some(next_state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("an empty outbox means an exact index", |_, state: &State| {
                !state.outbox.is_empty() || state.is_index_consistent()
            }),
            Property::sometimes("the outbox drains after all faults", |_, state: &State| {
                state.outbox.is_empty()
                    && state.write_count == MAX_WRITES
                    && state.fault_count == MAX_FAULTS
            }),
        ]
    }
}

#[test]
#[ignore = "full tier"]
fn index_converges_despite_outbox_faults() {
    let checker = OutboxModel(None).checker().spawn_dfs().join();
    checker.assert_properties();
    println!("{} states", checker.unique_state_count());
    for bug in [
        PlantedBug::StaleIndexUpdateApplied,
        PlantedBug::IndexUpdatesReordered,
        PlantedBug::OutboxRecordRemovedEarly,
    ] {
        let checker = OutboxModel(Some(bug)).checker().spawn_dfs().join();
        let counterexample = checker.discovery("an empty outbox means an exact index");
        assert!(counterexample.is_some(), "{bug:?} was not detected");
    }
}
