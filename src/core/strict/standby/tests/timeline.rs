//! Model-checks [`Anchor`]s against one Raft group that is written, trimmed and rolled back.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

use crate::request::Version;
use crate::standby::timeline::Anchor;

const CONVERGES: &str = "a standby that has caught up has exactly the source's writes";
/// Number of log entries in a run, including those that are rolled back.
const MAX_ENTRIES: u64 = 5;

/// A planted bug: one part of the check that the source omits.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    EndIgnored,
    RecordIgnored,
    TimestampIgnored,
    ScanNotCovered,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct State {
    /// The timestamp of each log entry's history record, or `None` for an entry without one.
    log: Vec<Option<u64>>,
    trimmed: u64,
    now: u64,
    was_rolled_back: bool,
    position: u64,
    anchor: Anchor,
    received: BTreeSet<u64>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Append { has_record: bool },
    Trim,
    RollBack,
    Pull,
    Scan,
}

struct TimelineModel(Option<Bug>);

impl State {
    fn end(&self) -> u64 {
        self.log.len() as u64
    }

    fn writes(&self) -> BTreeSet<u64> {
        self.log.iter().flatten().copied().collect()
    }
}

impl TimelineModel {
    /// Returns the source's anchor, and whether its record is trimmed.
    fn anchor_at(&self, state: &State, until: u64) -> (Anchor, bool) {
        let records = (1..=until).zip(&state.log).filter(|(_, time)| time.is_some());
        let (position, time) = records.last().unwrap_or((0, &None));
        let is_trimmed = position <= state.trimmed || self.0 == Some(Bug::TimestampIgnored);
        (Anchor::new(Version(until), Version(position), time.unwrap_or(0)), is_trimmed)
    }

    fn accepts(&self, state: &State) -> bool {
        let until = state.anchor.until.0;
        if until > state.end() {
            return self.0 == Some(Bug::EndIgnored);
        }
        let (current, is_trimmed) = self.anchor_at(state, until);
        self.0 == Some(Bug::RecordIgnored) || state.anchor.matches(current, is_trimmed)
    }
}

impl Model for TimelineModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            log: Vec::new(),
            trimmed: 0,
            now: 0,
            was_rolled_back: false,
            position: 0,
            anchor: Anchor::new(Version(0), Version(0), 0),
            received: BTreeSet::new(),
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.now < MAX_ENTRIES {
            steps.extend([true, false].map(|has_record| Step::Append { has_record }));
        }
        steps.push(Step::RollBack);
        // The standby sends a request within the retention period, so it precedes a trim.
        if self.accepts(state) {
            steps.extend([Step::Pull, Step::Scan, Step::Trim]);
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        match step {
            Step::Append { has_record } => {
                state.now += 1;
                state.log.push(has_record.then_some(state.now));
            }
            Step::Trim => state.trimmed = state.position.min(state.end()),
            Step::RollBack => {
                state.log.pop()?;
                (state.trimmed, state.was_rolled_back) = (0, true);
            }
            Step::Pull => {
                let entry = *state.log.get(state.position as usize)?;
                state.position += 1;
                if let Some(time) = entry {
                    state.anchor.add_record(Version(state.position), time);
                    state.received.insert(time);
                }
                state.anchor.advance(Version(state.position));
            }
            Step::Scan => {
                state.received.extend(state.writes());
                if self.0 != Some(Bug::ScanNotCovered) {
                    state.anchor = self.anchor_at(&state, state.end()).0;
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(CONVERGES, |model, state| {
                !model.accepts(state)
                    || state.position < state.end()
                    || state.received == state.writes()
            }),
            Property::<Self>::always("only a rollback stops a standby", |model, state| {
                state.was_rolled_back || model.accepts(state)
            }),
        ]
    }
}

#[test]
fn standby_converges_or_is_rejected() {
    TimelineModel(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn model_finds_planted_bugs() {
    for bug in [Bug::EndIgnored, Bug::RecordIgnored, Bug::TimestampIgnored, Bug::ScanNotCovered] {
        let checker = TimelineModel(Some(bug)).checker().spawn_bfs().join();
        assert!(checker.discovery(CONVERGES).is_some(), "{bug:?}");
    }
}
