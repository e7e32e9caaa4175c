//! Model checks outbox delivery under message loss, duplication, reordering and leader changes.
//!
//! Two items in one group alternate between two values, whose index entries belong to two other
//! groups. Consensus is assumed, so each group is a single state. The delivery pass and the
//! watermark check are the production code.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use stateright::{Checker, Model, Property};

use super::super::outbox::{Letter, Pass, news};
use crate::id::{ItemKey, Partition, TableId};
use crate::request::Version;
use crate::sabotage::{self, Variant};

/// The model's bounds on writes and on faults (leader changes and timeouts).
const WRITES: u64 = 3;
const FAULTS: u8 = 2;

/// An outbox record in the model: sequence number, destination group, item, and true for an insert
/// or false for a delete.
type Sent = (u64, usize, u8, bool);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    /// The value of each item, which is also the group that holds its index entry.
    items: [Option<usize>; 2],
    writes: u64,
    faults: u8,
    outbox: BTreeSet<Sent>,
    /// The leader's delivery pass, and the sequence number of the last record that it has read.
    pass: Option<(Pass, u64)>,
    awaited: Option<Sent>,
    /// Every update ever sent. Each may be delivered at any time, any number of times.
    network: BTreeSet<Sent>,
    /// The watermark and the indexed items of each destination group.
    groups: [(u64, BTreeSet<u8>); 2],
}

#[derive(Clone, PartialEq, Debug)]
enum Action {
    Write(u8, Option<usize>),
    /// The leader reads the next outbox page, which holds one record.
    Read,
    Arrive(Sent),
    Answer,
    Silence,
    Depose,
}

fn letter((number, _, item, comes): Sent) -> Letter {
    Letter {
        number: Version(number),
        entry: ItemKey::new(TableId(1), &[1 + item], None),
        value: comes.then(Bytes::new),
    }
}

impl State {
    fn write(&mut self, item: u8, value: Option<usize>) {
        self.writes += 1;
        let old = std::mem::replace(&mut self.items[usize::from(item)], value);
        let number = 2 * self.writes;
        self.outbox.extend(old.map(|to| (number, to, item, false)));
        self.outbox.extend(value.map(|to| (number + 1, to, item, true)));
    }

    fn read(&mut self) {
        let (mut pass, after) = self.pass.take().unwrap_or_default();
        let Some(next) = self.outbox.iter().find(|sent| sent.0 > after).copied() else {
            return;
        };
        let post: BTreeMap<_, _> = pass.send([(Partition(next.1 as u32), letter(next))]);
        self.awaited = (!post.is_empty()).then_some(next);
        self.network.extend(self.awaited);
        self.pass = Some((pass, next.0));
    }

    fn arrive(&mut self, sent: Sent) {
        let (number, to, item, comes) = sent;
        let (mark, entries) = &mut self.groups[to];
        if !news(Version(*mark), &[letter(sent)]).is_empty() {
            *mark = number;
            match comes {
                true => entries.insert(item),
                false => entries.remove(&item),
            };
        }
    }

    fn answer(&mut self, has_taken: bool) {
        let (Some(sent), Some((pass, _))) = (self.awaited.take(), &mut self.pass) else {
            return;
        };
        pass.on_answer(Partition(sent.1 as u32), has_taken);
        let arrived = pass.end_page().unwrap_or_default();
        self.outbox.retain(|sent| !arrived.contains(&Version(sent.0)));
        if has_taken {
            self.arrive(sent);
        }
    }

    fn is_exact(&self) -> bool {
        (0..2).all(|group| {
            let items = (0..2).filter(|item| self.items[usize::from(*item)] == Some(group));
            items.eq(self.groups[group].1.iter().copied())
        })
    }
}

struct Post(Option<Variant>);

impl Model for Post {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for item in (0..2).filter(|_| state.writes < WRITES) {
            let values = [None, Some(0), Some(1)].into_iter();
            let others = values.filter(|value| *value != state.items[usize::from(item)]);
            actions.extend(others.map(|value| Action::Write(item, value)));
        }
        actions.extend(state.network.iter().copied().map(Action::Arrive));
        actions.push(state.awaited.map_or(Action::Read, |_| Action::Answer));
        if state.faults < FAULTS && state.awaited.is_some() {
            actions.extend([Action::Silence, Action::Depose]);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        next.faults += u8::from(matches!(action, Action::Silence | Action::Depose));
        let mut act = || match action {
            Action::Write(item, value) => next.write(item, value),
            Action::Read => next.read(),
            Action::Arrive(sent) => next.arrive(sent),
            Action::Answer => next.answer(true),
            Action::Silence => next.answer(false),
            Action::Depose => (next.pass, next.awaited) = (None, None),
        };
        match self.0 {
            Some(variant) => sabotage::with(variant, act),
            None => act(),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("an empty outbox means an exact index", |_, state: &State| {
                !state.outbox.is_empty() || state.is_exact()
            }),
            Property::sometimes("all arrives after all faults", |_, state: &State| {
                state.outbox.is_empty() && state.writes == WRITES && state.faults == FAULTS
            }),
        ]
    }
}

#[test]
#[ignore = "full tier"]
fn an_index_becomes_exact_whatever_happens_to_its_letters() {
    let checked = Post(None).checker().spawn_dfs().join();
    checked.assert_properties();
    println!("{} states", checked.unique_state_count());
    for variant in
        [Variant::LettersTakenAgain, Variant::LetterOvertakes, Variant::LetterRemovedEarly]
    {
        let checked = Post(Some(variant)).checker().spawn_dfs().join();
        let found = checked.discovery("an empty outbox means an exact index");
        assert!(found.is_some(), "{variant:?} goes unnoticed");
    }
}
