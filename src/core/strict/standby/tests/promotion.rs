//! Model-checks concurrent [`Promoter`]s.
//!
//! At every action, a promoter can crash or pause, its response can be lost, and its request can be
//! lost or arrive at any later time. Leases always appear expired, as if clocks were arbitrary. Each
//! source table is one register, which does not model how the source's nodes merge their catalogs.

use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::standby::checkpoint::{Checkpoint, Promotion, TableProgress};
use crate::standby::promotion::{Action, Event, Goal, Outcome, Promoter, ReadOnly};

const AT_MOST_ONE: &str = "at most one site is writable";
const EVENTUALLY_ONE: &str = "recovery leaves a site writable";
const NO_LOSS: &str = "a writable standby has all writes";

/// A planted bug. Each disables one rule, by changing what a promoter observes or causes.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    SourceIgnoresVersion,
    AbortKeepsVersion,
    PromotesDuringAbort,
    AbortsAfterCommit,
    SavesUnconditionally,
    IgnoresUnconfirmedNodes,
    SkipsDrain,
}

#[derive(Clone, Default, PartialEq, Hash, Debug)]
struct SourceTable {
    is_read_only: bool,
    /// Whether all nodes reject writes.
    is_confirmed: bool,
    version: u64,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct Process {
    promoter: Promoter,
    /// The epoch that this process saves, or `None` if the checkpoint has changed since it read it.
    epoch: Option<u64>,
}

#[derive(Clone, Default, PartialEq, Hash, Debug)]
struct State {
    epoch: u64,
    stage: Option<Promotion>,
    source: Vec<SourceTable>,
    is_drained: bool,
    is_forced: bool,
    is_sealed: bool,
    is_standby_writable: bool,
    is_removed: bool,
    running: Vec<Process>,
    /// The requests that have timed out but may still arrive, as copies of their senders.
    delayed: Vec<Process>,
    starts: u8,
    faults: u8,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Start(Goal),
    Execute(usize),
    LoseResponse(usize),
    TimeOut(usize),
    MissSourceNode(usize),
    Crash(usize),
    DeliverLate(usize),
}

#[derive(Clone, Copy, Debug)]
struct PromotionModel {
    tables: u64,
    max_starts: u8,
    /// Limits the faults other than crashes and pauses.
    max_faults: u8,
    bug: Option<Bug>,
}

impl PromotionModel {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn process(&self, goal: Goal) -> Process {
        Process { promoter: Promoter::new(goal, (0..self.tables).collect()), epoch: None }
    }

    fn checkpoint(&self, state: &State) -> Checkpoint {
        let draining = Some(Promotion::Draining((0..self.tables).collect()));
        let promotion = match &state.stage {
            Some(Promotion::Aborting(_)) if self.has(Bug::PromotesDuringAbort) => draining,
            Some(Promotion::Sealed { .. }) if self.has(Bug::AbortsAfterCommit) => draining,
            stage => stage.clone(),
        };
        let copied = TableProgress { has_cut: true, ..TableProgress::default() };
        let tables = (0..self.tables).map(|table| (table, copied.clone())).collect();
        Checkpoint { epoch: state.epoch, promotion, tables, ..Checkpoint::default() }
    }

    fn execute(&self, state: &mut State, process: &mut Process, reaches_all_nodes: bool) -> Event {
        match process.promoter.action().clone() {
            Action::Load | Action::Save(_) if state.is_removed => return Event::Failed,
            Action::Load => {
                process.epoch = Some(state.epoch + 1);
                return Event::Loaded { checkpoint: self.checkpoint(state), now_us: u64::MAX };
            }
            Action::Save(stage) => {
                let Some(epoch) = process.epoch else { return Event::Conflict };
                state.is_forced |= stage == Some(Promotion::Committed { is_forced: true });
                (state.epoch, state.stage) = (epoch, stage);
                if !self.has(Bug::SavesUnconditionally) {
                    state.running.iter_mut().for_each(|other| other.epoch = None);
                    state
                        .delayed
                        .retain(|other| !matches!(other.promoter.action(), Action::Save(_)));
                }
            }
            Action::CheckSource => {
                let is_writable = |table: &u64| !state.source[*table as usize].is_read_only;
                return Event::WritableTables((0..self.tables).filter(is_writable).collect());
            }
            Action::GetReadOnly(table) => {
                let table = &state.source[table as usize];
                let is_set = table.is_read_only || self.has(Bug::AbortKeepsVersion);
                return Event::Setting(ReadOnly { is_set, version: Some(table.version) });
            }
            Action::SetReadOnly(table, ReadOnly { is_set, version }) => {
                let table = &mut state.source[table as usize];
                if version != Some(table.version) && !self.has(Bug::SourceIgnoresVersion) {
                    return Event::Conflict;
                }
                table.version += u64::from(table.is_read_only != is_set);
                table.is_read_only = is_set;
                table.is_confirmed = is_set && (table.is_confirmed || reaches_all_nodes);
                state.is_drained &= is_set;
                if is_set && !reaches_all_nodes && !self.has(Bug::IgnoresUnconfirmedNodes) {
                    return Event::Unconfirmed;
                }
            }
            Action::Drain if self.has(Bug::SkipsDrain) => {}
            Action::Drain if state.source.iter().any(|table| !table.is_read_only) => {
                return Event::Failed;
            }
            Action::Drain => state.is_drained = state.source.iter().all(|table| table.is_confirmed),
            Action::Seal => state.is_sealed = true,
            Action::MakeWritable => state.is_standby_writable = true,
            Action::RemoveTables => state.is_removed = true,
            Action::CatchUp | Action::Finish(_) => {}
        }
        Event::Done
    }

    /// Runs one promoter to completion. The response to the action `lost`, if any, is lost once.
    fn run(&self, state: &mut State, goal: Goal, mut lost: Option<Action>) -> Outcome {
        let mut process = self.process(goal);
        for _ in 0..100 {
            if let Action::Finish(outcome) = process.promoter.action() {
                return *outcome;
            }
            let event = self.execute(state, &mut process, true);
            let is_lost = lost.take_if(|action| action == process.promoter.action()).is_some();
            process.promoter.handle(if is_lost { Event::Failed } else { event });
        }
        panic!("the promoter does not finish: {process:?}")
    }

    /// Returns whether a site is writable after recovery, even if delayed requests then arrive.
    fn recovers(&self, mut state: State) -> bool {
        self.run(&mut state, Goal::Recover, None);
        while let Some(mut sender) = state.delayed.pop() {
            self.execute(&mut state, &mut sender, true);
            self.run(&mut state, Goal::Recover, None);
        }
        state.is_standby_writable && state.is_removed
            || state.stage.is_none() && state.source.iter().all(|table| !table.is_read_only)
    }
}

impl Model for PromotionModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            source: vec![SourceTable::default(); self.tables as usize],
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.starts < self.max_starts && state.running.len() < 2 {
            steps.extend([Goal::Planned, Goal::Forced, Goal::Recover].map(Step::Start));
        }
        for index in 0..state.running.len() {
            steps.extend([Step::Execute(index), Step::Crash(index)]);
            if state.faults < self.max_faults {
                steps.extend(
                    [Step::LoseResponse, Step::TimeOut, Step::MissSourceNode]
                        .map(|step| step(index)),
                );
            }
        }
        steps.extend((0..state.delayed.len()).map(Step::DeliverLate));
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        match step {
            Step::Start(goal) => {
                state.starts += 1;
                state.running.push(self.process(goal));
            }
            Step::Crash(index) => drop(state.running.remove(index)),
            Step::DeliverLate(index) => {
                let mut sender = state.delayed.remove(index);
                self.execute(&mut state, &mut sender, true);
            }
            Step::Execute(index)
            | Step::LoseResponse(index)
            | Step::TimeOut(index)
            | Step::MissSourceNode(index) => {
                let mut process = state.running.remove(index);
                state.faults += u8::from(step != Step::Execute(index));
                let event = match (step, process.promoter.action()) {
                    (Step::Execute(_), _) => self.execute(&mut state, &mut process, true),
                    (Step::MissSourceNode(_), Action::SetReadOnly(..)) => {
                        self.execute(&mut state, &mut process, false)
                    }
                    (Step::MissSourceNode(_), _) => return None,
                    // A read has no effect, whenever it arrives.
                    (
                        _,
                        Action::Load
                        | Action::CheckSource
                        | Action::CatchUp
                        | Action::GetReadOnly(_)
                        | Action::Drain,
                    ) => Event::Failed,
                    (Step::TimeOut(_), _) => {
                        state.delayed.push(process.clone());
                        Event::Failed
                    }
                    _ => {
                        self.execute(&mut state, &mut process, true);
                        Event::Failed
                    }
                };
                process.promoter.handle(event);
                if !matches!(process.promoter.action(), Action::Finish(_)) {
                    state.running.insert(index, process);
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(AT_MOST_ONE, |_, state| {
                !state.is_standby_writable
                    || state.is_forced
                    || state.source.iter().all(|table| table.is_confirmed)
            }),
            Property::<Self>::always(NO_LOSS, |_, state| {
                !state.is_standby_writable
                    || state.is_sealed && (state.is_drained || state.is_forced)
            }),
            Property::<Self>::always(EVENTUALLY_ONE, |model, state| {
                !state.running.is_empty() || model.recovers(state.clone())
            }),
            Property::<Self>::sometimes("a promotion succeeds after an abort", |_, state| {
                state.is_removed && !state.is_forced && state.source[0].version > 1
            }),
        ]
    }
}

const SMALL: PromotionModel = PromotionModel { tables: 1, max_starts: 2, max_faults: 2, bug: None };

fn check(model: PromotionModel) {
    let checker = model.checker().spawn_bfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn two_promoters_leave_one_writable_site() {
    check(SMALL);
}

#[test]
#[ignore = "long tier"]
fn three_promoters_of_two_tables_leave_one_writable_site() {
    check(PromotionModel { tables: 2, max_starts: 3, ..SMALL });
}

#[test]
fn model_finds_planted_bugs() {
    for (bug, property) in [
        (Bug::SourceIgnoresVersion, AT_MOST_ONE),
        (Bug::SourceIgnoresVersion, EVENTUALLY_ONE),
        (Bug::AbortKeepsVersion, EVENTUALLY_ONE),
        (Bug::PromotesDuringAbort, AT_MOST_ONE),
        (Bug::AbortsAfterCommit, AT_MOST_ONE),
        (Bug::SavesUnconditionally, AT_MOST_ONE),
        (Bug::IgnoresUnconfirmedNodes, AT_MOST_ONE),
        (Bug::SkipsDrain, NO_LOSS),
    ] {
        let checker = PromotionModel { bug: Some(bug), max_faults: 1, ..SMALL }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyOf([property].into()));
        assert!(checker.spawn_bfs().join().discovery(property).is_some(), "{bug:?}: {property}");
    }
}

#[test]
fn commit_without_a_response_is_not_reported_as_a_failure() {
    for (goal, outcome) in [
        (Goal::Planned, Outcome::Promoted { is_forced: false }),
        (Goal::Forced, Outcome::Incomplete),
    ] {
        let commit = Action::Save(Some(Promotion::Committed { is_forced: goal == Goal::Forced }));
        assert_eq!(SMALL.run(&mut SMALL.init_states()[0], goal, Some(commit)), outcome);
    }
}

#[test]
fn abort_keeps_a_table_read_only_that_was_so_before() {
    let model = PromotionModel { tables: 2, ..SMALL };
    let state = &mut model.init_states()[0];
    state.source[0].is_read_only = true;
    assert_eq!(model.run(state, Goal::Planned, Some(Action::Drain)), Outcome::Aborted);
    assert!(state.source[0].is_read_only && !state.source[1].is_read_only);
}
