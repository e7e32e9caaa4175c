//! Model-checks the change feed: explores every interleaving of writes, deletes and tombstone GC of
//! one item, while its primaries change and a reader is idle.
//!
//! Three real `MemoryStore`s hold the item and the change logs. The protocol's own rules
//! ([`CatchUpPoint`] and the anti-entropy sync points) decide where a reader may resume. A node can
//! join with or without old data, leave, or lose its disk. An anti-entropy comparison takes three
//! steps, which interleave with all other actions. Time advances in steps of about half the change
//! retention period.
//!
//! Invariants:
//! - When the primaries are in sync, a reader that resumes on any of them gets the item's current
//!   state or a "cursor too old" error.
//! - A reader that was idle for less than the retention period can resume on the same node, if that
//!   node is still a primary and has kept its disk.
//!
//! The model assumes that writes reach all primaries within one time step and that no message is
//! older. It does not cover multiple partitions, items or files, siblings, or pagination. The
//! simulated consumer covers those.

mod node;

use bytes::Bytes;
use stateright::{Checker, HasDiscoveries, Model as _, Property};

use self::node::{KEPT_MS, Node, PARTITION, Place, TABLE, follow, keep, note};
use crate::model::depth_covering;
use crate::protocol::changes::{Ask, From, LATE_MS, Reached, Seen};
use crate::protocol::context::Context;
use crate::protocol::dot::{Actor, Dot, Epoch};
use crate::protocol::id::NodeId;
use crate::protocol::siblings::{SiblingSet, StateHash, Version};

const NODES: usize = 3;
/// Length of one time step in microseconds. Two steps exceed the change retention period.
const MOMENT_US: u64 = (KEPT_MS / 2 + LATE_MS) * 1_000;
/// Start time of the model, in microseconds since the Unix epoch.
const BEGIN_US: u64 = 100 * MOMENT_US;

/// A planted bug that disables one change feed rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Broken {
    Nothing,
    /// Tombstones are collected without waiting for the change retention period.
    ForgottenAsEver,
    /// A change log that started from transferred items is treated as complete for every reader.
    YoungLogTrusted,
    /// An expired cursor is accepted even though the primaries have changed.
    LayoutIgnored,
    /// The anti-entropy initiator records its log position at the time of the response instead of
    /// the request.
    NotedLate,
}

/// An anti-entropy comparison in progress between two primaries.
#[derive(Clone, PartialEq, Hash, Debug)]
struct Comparison {
    from: usize,
    to: usize,
    state: StateHash,
    /// Log id and sequence number of the initiator when it sent the request.
    asked: (u64, u64),
    answered: Option<(u64, u64)>,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct Reader {
    node: usize,
    log: u64,
    after: u64,
    seen: (u64, u64),
    /// Hash of the latest item state that the reader received, or `None` if the item was absent.
    copy: Option<StateHash>,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct State {
    nodes: Vec<Node>,
    comparison: Option<Comparison>,
    /// `None` once the reader's cursor has been rejected as too old.
    reader: Option<Reader>,
    /// Number of the model's writes performed so far.
    written: usize,
    written_us: u64,
    now_us: u64,
    layout: u64,
    /// Remaining budget of membership changes.
    moves: u32,
    comparisons: u32,
}

#[derive(Clone, PartialEq, Debug)]
enum Action {
    Write(usize),
    /// Copies the item from one node to another, as replication, anti-entropy, a rebuild or a
    /// handoff would.
    Give(usize, usize),
    Join(usize),
    Filled(usize),
    Leave(usize),
    LoseDisk(usize),
    /// A non-primary deletes its row once all primaries have it.
    Sweep(usize),
    /// All primaries purge the tombstone.
    Reap,
    Compare(usize, usize),
    Answer,
    Note,
    Read(usize),
    Pass,
}

#[derive(Clone, Debug)]
struct Model {
    /// The writes to perform: `true` for a delete, `false` for a put.
    writes: &'static [bool],
    moves: u32,
    comparisons: u32,
    moments: u64,
    broken: Broken,
}

impl Model {
    /// Returns the item's state after the given number of sequential writes.
    fn item(&self, written: usize) -> SiblingSet {
        let mut set = SiblingSet::new();
        for (place, deletes) in self.writes[..written].iter().enumerate() {
            let dot = Dot {
                actor: Actor { node: NodeId(9), epoch: Epoch(1) },
                counter: place as u64 + 1,
            };
            let value = (!deletes).then(|| Bytes::from_static(b"value"));
            let version = Version::new(value, "".into(), BEGIN_US + place as u64);
            let seen: Context = set.context().clone();
            set.sync(&SiblingSet::delta(&seen, dot, version));
        }
        set
    }

    fn is(&self, broken: Broken) -> bool {
        self.broken == broken
    }

    /// Polls the change feed on `node` and returns the new reader state, or `None` if the cursor is
    /// too old.
    fn read(&self, state: &State, reader: &Reader, node: usize) -> Option<Reader> {
        let now = Seen { at_us: state.now_us, layout: state.layout };
        let seen = Seen { at_us: reader.seen.0, layout: reader.seen.1 };
        let is_recent = match seen.is_recent(now, KEPT_MS) {
            None if self.is(Broken::LayoutIgnored) => false,
            is_recent => is_recent?,
        };
        let ask_for = Ask {
            table: TABLE,
            partitions: [PARTITION].into_iter().collect(),
            from: From::After(Reached { log: reader.log, after: vec![reader.after] }),
            since_us: BEGIN_US,
            is_recent: is_recent || self.is(Broken::YoungLogTrusted),
            limit: 10,
        };
        let found = follow(&state.nodes[node].store(), ask_for)?;
        let mut reader = reader.clone();
        for row in found.rows {
            reader.copy = (!row.set.is_absent()).then_some(row.state);
        }
        reader.node = node;
        (reader.log, reader.after) = (found.reached.log, found.reached.of(PARTITION));
        reader.seen = (now.at_us, now.layout);
        Some(reader)
    }

    /// Returns true if all primaries, and all other nodes that have the item, hold the same state.
    fn are_alike(&self, state: &State) -> bool {
        let owners = state.owners();
        let mut owners = owners.map(|node| state.nodes[node].stored.state());
        let first = owners.next();
        owners.all(|state| Some(state) == first) && {
            let mut all = state.nodes.iter();
            all.all(|node| node.stored.set.is_none() || Some(node.stored.state()) == first)
        }
    }

    /// Returns true if the conditions for tombstone GC are met.
    fn may_reap(&self, state: &State) -> bool {
        let old_us = match self.is(Broken::ForgottenAsEver) {
            true => 0,
            false => (KEPT_MS + LATE_MS) * 1_000,
        };
        let is_stray = |node: &Node| node.place != Place::Owner && node.stored.set.is_some();
        let is_filling = |node: &Node| matches!(node.place, Place::Joining | Place::Refilling);
        let mut owners = state.owners();
        owners.all(|node| {
            let set = state.nodes[node].stored.set.as_ref();
            set.is_some_and(SiblingSet::is_absent)
        }) && self.are_alike(state)
            && !state.nodes.iter().any(|node| is_stray(node) || is_filling(node))
            && state.now_us >= state.written_us + old_us
    }
}

impl State {
    fn owners(&self) -> impl Iterator<Item = usize> + '_ {
        let all = self.nodes.iter().enumerate();
        let owners = all.filter(|(_, node)| node.place == Place::Owner);
        owners.map(|(node, _)| node)
    }

    /// Returns true if the other primaries together have every write, so that losing `node` loses
    /// no data.
    fn can_do_without(&self, node: usize) -> bool {
        let sets = |nodes: &mut dyn Iterator<Item = usize>| {
            let mut joined = SiblingSet::new();
            for set in nodes.filter_map(|node| self.nodes[node].stored.set.as_ref()) {
                joined.sync(set);
            }
            joined
        };
        let mut others = self.owners().filter(|owner| *owner != node).peekable();
        others.peek().is_some() && sets(&mut others) == sets(&mut (0..NODES))
    }
}

impl stateright::Model for Model {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let place = |node| {
            if node < 2 { Place::Owner } else { Place::Elsewhere }
        };
        let nodes = (0..NODES).map(|node| Node::new(node, 0, BEGIN_US, place(node)));
        let nodes: Vec<Node> = nodes.collect();
        let (log, after) = nodes[0].stored.reached();
        vec![State {
            nodes,
            comparison: None,
            reader: Some(Reader { node: 0, log, after, seen: (BEGIN_US, 1), copy: None }),
            written: 0,
            written_us: 0,
            now_us: BEGIN_US,
            layout: 1,
            moves: self.moves,
            comparisons: self.comparisons,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let owners: Vec<usize> = state.owners().collect();
        if state.written < self.writes.len() {
            actions.extend(owners.iter().copied().map(Action::Write));
        }
        for (from, one) in state.nodes.iter().enumerate() {
            let takers = state.nodes.iter().enumerate();
            for (to, other) in takers.filter(|(_, other)| other.place != Place::Elsewhere) {
                if one.stored.set.is_some() && one.stored.state() != other.stored.state() {
                    actions.push(Action::Give(from, to));
                }
            }
            let moves = state.moves > 0;
            match one.place {
                Place::Elsewhere if moves => actions.push(Action::Join(from)),
                Place::Owner if moves && state.can_do_without(from) => {
                    actions.extend([Action::Leave(from), Action::LoseDisk(from)]);
                }
                Place::Joining | Place::Refilling => actions.push(Action::Filled(from)),
                Place::Elsewhere | Place::Owner => {}
            }
            if one.place == Place::Elsewhere && one.stored.set.is_some() {
                actions.push(Action::Sweep(from));
            }
        }
        if self.may_reap(state) {
            actions.push(Action::Reap);
        }
        match &state.comparison {
            Some(comparison) if comparison.answered.is_none() => actions.push(Action::Answer),
            Some(_) => actions.push(Action::Note),
            None if state.comparisons > 0 => {
                for from in &owners {
                    let others = owners.iter().filter(|to| *to != from);
                    actions.extend(others.map(|to| Action::Compare(*from, *to)));
                }
            }
            None => {}
        }
        if state.reader.is_some() {
            actions.extend(owners.iter().copied().map(Action::Read));
        }
        let is_quiet = state.comparison.is_none() && self.are_alike(state);
        if state.now_us < BEGIN_US + self.moments * MOMENT_US && is_quiet {
            actions.push(Action::Pass);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Write(node) => {
                state.written += 1;
                state.written_us = state.now_us;
                state.nodes[node].take(self.item(state.written));
            }
            Action::Give(from, to) => {
                let set = state.nodes[from].stored.set.clone()?;
                state.nodes[to].take(set);
            }
            Action::Join(node) => {
                state.moves -= 1;
                state.nodes[node].place = Place::Joining;
            }
            Action::Filled(node) => {
                let stored = state.nodes[node].stored.clone();
                let has_all = |owner: usize| state.nodes[owner].stored.state() == stored.state();
                if !state.owners().all(has_all) {
                    return None;
                }
                state.layout += u64::from(state.nodes[node].place == Place::Joining);
                state.nodes[node].place = Place::Owner;
            }
            Action::Leave(node) => {
                state.moves -= 1;
                state.layout += 1;
                state.nodes[node].place = Place::Elsewhere;
            }
            Action::LoseDisk(node) => {
                state.moves -= 1;
                let disks = state.nodes[node].disks + 1;
                state.nodes[node] = Node::new(node, disks, state.now_us, Place::Refilling);
                state.comparison.take_if(|comparison| comparison.from == node);
            }
            Action::Sweep(node) => {
                let held = state.nodes[node].stored.state();
                if !state.owners().all(|owner| state.nodes[owner].stored.state() == held) {
                    return None;
                }
                state.nodes[node].forget();
            }
            Action::Reap => {
                let owners: Vec<usize> = state.owners().collect();
                owners.iter().for_each(|owner| state.nodes[*owner].forget());
            }
            Action::Compare(from, to) => {
                let asks = &state.nodes[from].stored;
                state.comparisons -= 1;
                state.comparison = Some(Comparison {
                    from,
                    to,
                    state: asks.state(),
                    asked: asks.reached(),
                    answered: None,
                });
            }
            Action::Answer => {
                let comparison = state.comparison.as_mut()?;
                let node = &mut state.nodes[comparison.to];
                if node.stored.state() == comparison.state && node.place == Place::Owner {
                    let mine = node.stored.reached();
                    comparison.answered = Some(mine);
                    note(node, mine, comparison.asked);
                } else {
                    state.comparison = None;
                }
            }
            Action::Note => {
                let comparison = state.comparison.take()?;
                let node = &mut state.nodes[comparison.from];
                let mine = match self.is(Broken::NotedLate) {
                    true => node.stored.reached(),
                    false => comparison.asked,
                };
                note(node, mine, comparison.answered?);
            }
            Action::Read(node) => {
                state.reader = self.read(last, last.reader.as_ref()?, node);
            }
            Action::Pass => {
                state.now_us += MOMENT_US;
                let now_us = state.now_us;
                for node in &mut state.nodes {
                    node.change(|store| keep(store, now_us));
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(TOLD, |model: &Model, state: &State| {
                let Some(reader) = state.reader.as_ref().filter(|_| model.are_alike(state)) else {
                    return true;
                };
                state.owners().all(|owner| {
                    let set = state.nodes[owner].stored.set.as_ref();
                    let there = set.filter(|set| !set.is_absent()).map(SiblingSet::hash);
                    let read = model.read(state, reader, owner);
                    read.is_none_or(|reader| reader.copy == there)
                })
            }),
            Property::always(GOES_ON, |model: &Model, state: &State| {
                let Some(reader) = &state.reader else {
                    return true;
                };
                let node = &state.nodes[reader.node];
                let is_there = node.place == Place::Owner && node.stored.log.log == reader.log;
                let slept_us = state.now_us - reader.seen.0;
                !is_there
                    || slept_us > KEPT_MS * 1_000
                    || model.read(state, reader, reader.node).is_some()
            }),
            Property::sometimes(ELSEWHERE, |model: &Model, state: &State| {
                let reader = state.reader.as_ref();
                reader.is_some_and(|reader| {
                    let others = state.owners().filter(|owner| *owner != reader.node);
                    let mut read = others.filter_map(|owner| model.read(state, reader, owner));
                    state.written == model.writes.len() && read.any(|read| read.copy.is_some())
                })
            }),
        ]
    }
}

const TOLD: &str = "a reader who reads on has the item as it is";
const GOES_ON: &str = "a reader who was not away for long goes on";
const ELSEWHERE: &str = "a reader goes on at another owner";

/// Covers tombstone GC with one membership change.
const DELETED: Model =
    Model { writes: &[false, true], moves: 1, comparisons: 1, moments: 2, broken: Broken::Nothing };

/// Covers two membership changes, so that a reader must resume on a node that has only transferred
/// items.
const MOVED: Model = Model { moves: 2, comparisons: 0, ..DELETED };

/// Covers writes interleaved with anti-entropy comparisons.
const COMPARED: Model = Model {
    writes: &[false, true, false],
    moves: 0,
    comparisons: 2,
    moments: 0,
    broken: Broken::Nothing,
};

fn walk(model: Model) -> impl Checker<Model> {
    let checker = model.checker();
    let checker = checker.finish_when(HasDiscoveries::AnyFailures);
    checker.spawn_bfs().join()
}

fn check(models: &[Model]) {
    for model in models {
        let checker = walk(model.clone());
        println!(
            "{} states, at most {} steps from the beginning",
            checker.unique_state_count(),
            checker.max_depth() - 1
        );
        for (name, path) in checker.discoveries() {
            assert_eq!(name, ELSEWHERE, "{:#?}", path.into_actions());
        }
        assert!(checker.is_done() && checker.discovery(ELSEWHERE).is_some());
    }
}

#[test]
#[ignore = "full tier"]
fn readers_go_on_across_changes_of_layout() {
    check(&[DELETED, COMPARED]);
}

#[test]
#[ignore = "long tier: takes minutes"]
fn readers_go_on_across_more_changes_of_layout_at_length() {
    let longer = Model { moments: 3, ..MOVED };
    check(&[MOVED, longer]);
}

#[test]
#[ignore = "full tier"]
fn rules_for_readers_are_needed() {
    let broken = [
        (DELETED, Broken::ForgottenAsEver),
        (MOVED, Broken::YoungLogTrusted),
        (MOVED, Broken::LayoutIgnored),
        (COMPARED, Broken::NotedLate),
    ];
    for (model, broken) in broken {
        let checker = walk(Model { broken, ..model });
        let found = checker.discovery(TOLD);
        let path = found.unwrap_or_else(|| panic!("{broken:?} went unseen"));
        let actions = path.into_actions().len();
        println!("{broken:?}: after {actions} actions");
        let control = model.checker().target_max_depth(depth_covering(actions));
        let found = control.spawn_bfs().join().discovery(TOLD);
        assert!(found.is_none(), "the model fails without {broken:?} too");
    }
}
