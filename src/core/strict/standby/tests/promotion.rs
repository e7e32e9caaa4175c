//! Model-checks concurrent [`Promoter`]s of one or two standbys.
//!
//! At every action, a promoter can crash or pause, its response can be lost, and its request can be
//! lost or arrive at any later time. Leases always appear expired, as if clocks were arbitrary. Each
//! source table is one register, which does not model how the source's nodes merge their catalogs.

use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::standby::checkpoint::{Checkpoint, Promotion, TableProgress};
use crate::standby::promotion::{Action, Event, Goal, Outcome, Promoter, ReadOnly};
use crate::standby::successor::{SuccessorRecord, combined_version};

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
    SuccessorIgnored,
    AbortIgnoresSuccessor,
    AbortKeepsSuccessor,
}

#[derive(Clone, Default, PartialEq, Hash, Debug)]
struct SourceTable {
    is_read_only: bool,
    /// Whether all nodes reject writes.
    is_confirmed: bool,
    version: u64,
    successor: SuccessorRecord,
    successor_version: u64,
}

enum Rejection {
    OtherSuccessor,
    OtherVersion,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct Process {
    promoter: Promoter,
    site: usize,
    /// The versions of the successor and the setting, if the request has stalled between the two.
    stalled: Option<(u64, u64)>,
    /// The epoch that this process saves, or `None` if the checkpoint has changed since it read it.
    epoch: Option<u64>,
}

#[derive(Clone, Default, PartialEq, Hash, Debug)]
struct Standby {
    epoch: u64,
    stage: Option<Promotion>,
    is_drained: bool,
    is_forced: bool,
    is_sealed: bool,
    is_writable: bool,
    is_removed: bool,
}

#[derive(Clone, Default, PartialEq, Hash, Debug)]
struct State {
    source: Vec<SourceTable>,
    standbys: Vec<Standby>,
    running: Vec<Process>,
    /// The requests that have timed out but may still arrive, as copies of their senders.
    delayed: Vec<Process>,
    starts: u8,
    faults: u8,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Start(usize, Goal),
    Execute(usize),
    LoseResponse(usize),
    TimeOut(usize),
    MissSourceNode(usize),
    StallAtSource(usize),
    Crash(usize),
    DeliverLate(usize),
}

#[derive(Clone, Copy, Debug)]
struct PromotionModel {
    tables: u64,
    standbys: usize,
    max_starts: u8,
    /// Limits the faults other than crashes and pauses.
    max_faults: u8,
    bug: Option<Bug>,
}

impl PromotionModel {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn process(&self, site: usize, goal: Goal) -> Process {
        Process {
            promoter: Promoter::new(goal, (0..self.tables).collect()),
            site,
            stalled: None,
            epoch: None,
        }
    }

    fn checkpoint(&self, standby: &Standby) -> Checkpoint {
        let draining = Some(Promotion::Draining((0..self.tables).collect()));
        let promotion = match &standby.stage {
            Some(Promotion::Aborting(_)) if self.has(Bug::PromotesDuringAbort) => draining,
            Some(Promotion::Sealed { .. }) if self.has(Bug::AbortsAfterCommit) => draining,
            stage => stage.clone(),
        };
        let copied = TableProgress { has_cut: true, ..TableProgress::default() };
        let tables = (0..self.tables).map(|table| (table, copied.clone())).collect();
        Checkpoint { epoch: standby.epoch, promotion, tables, ..Checkpoint::default() }
    }

    /// The first half of a change at the source. Returns the versions that the second depends on.
    fn acquire(
        &self,
        table: &mut SourceTable,
        site: usize,
        change: ReadOnly,
    ) -> Result<(u64, u64), Rejection> {
        if self.has(Bug::SuccessorIgnored)
            || self.has(Bug::AbortIgnoresSuccessor) && !change.is_successor
        {
            table.successor.cluster = None;
        }
        let successor = table
            .successor
            .acquire(&site.to_string(), table.version)
            .or(Err(Rejection::OtherSuccessor))?;
        let version = combined_version(table.successor_version, table.version);
        if change.version != Some(version) && !self.has(Bug::SourceIgnoresVersion) {
            return Err(Rejection::OtherVersion);
        }
        table.successor = successor;
        table.successor_version += 1;
        Ok((table.successor_version, table.version))
    }

    fn set_read_only(
        &self,
        table: &mut SourceTable,
        process: &Process,
        change: ReadOnly,
    ) -> Result<(), Rejection> {
        let (successor_version, version) =
            process.stalled.map_or_else(|| self.acquire(table, process.site, change), Ok)?;
        if version != table.version {
            return Err(Rejection::OtherVersion);
        }
        table.version += u64::from(table.is_read_only != change.is_set);
        table.is_read_only = change.is_set;
        let releases = !change.is_successor && !self.has(Bug::AbortKeepsSuccessor);
        if releases && successor_version == table.successor_version {
            table.successor = SuccessorRecord { cluster: None, setting_version: table.version };
            table.successor_version += 1;
        }
        Ok(())
    }

    fn execute(&self, state: &mut State, process: &mut Process, reaches_all_nodes: bool) -> Event {
        let (site, standby) = (process.site, &mut state.standbys[process.site]);
        match process.promoter.action().clone() {
            Action::Load | Action::Save(_) if standby.is_removed => return Event::Failed,
            Action::Load => {
                process.epoch = Some(standby.epoch + 1);
                return Event::Loaded { checkpoint: self.checkpoint(standby), now_us: u64::MAX };
            }
            Action::Save(stage) => {
                let Some(epoch) = process.epoch else { return Event::Conflict };
                standby.is_forced |= stage == Some(Promotion::Committed { is_forced: true });
                (standby.epoch, standby.stage) = (epoch, stage);
                if !self.has(Bug::SavesUnconditionally) {
                    let others = state.running.iter_mut().filter(|other| other.site == site);
                    others.for_each(|other| other.epoch = None);
                    state.delayed.retain(|other| {
                        other.site != site || !matches!(other.promoter.action(), Action::Save(_))
                    });
                }
            }
            Action::GetReadOnly(table) => {
                let table = &state.source[table as usize];
                let is_blocked = matches!(&standby.stage, Some(Promotion::Draining(tables)) if !tables.is_empty());
                return Event::Setting(ReadOnly {
                    is_set: table.is_read_only || is_blocked && self.has(Bug::AbortKeepsVersion),
                    is_successor: table.successor.cluster == Some(site.to_string()),
                    version: Some(combined_version(table.successor_version, table.version)),
                });
            }
            Action::SetReadOnly(table, change @ ReadOnly { is_set, is_successor, .. }) => {
                let table = &mut state.source[table as usize];
                match self.set_read_only(table, process, change) {
                    Err(Rejection::OtherSuccessor) => return Event::Denied,
                    Err(Rejection::OtherVersion) => return Event::Conflict,
                    Ok(()) => {}
                }
                table.is_confirmed = is_set && (table.is_confirmed || reaches_all_nodes);
                state.standbys.iter_mut().for_each(|standby| standby.is_drained &= is_set);
                if is_successor && !reaches_all_nodes && !self.has(Bug::IgnoresUnconfirmedNodes) {
                    return Event::Unconfirmed;
                }
            }
            Action::Drain if self.has(Bug::SkipsDrain) => {}
            Action::Drain if state.source.iter().any(|table| !table.is_read_only) => {
                return Event::Failed;
            }
            Action::Drain => {
                standby.is_drained = state.source.iter().all(|table| table.is_confirmed)
            }
            Action::Seal => standby.is_sealed = true,
            Action::MakeWritable => standby.is_writable = true,
            Action::RemoveTables => standby.is_removed = true,
            Action::CheckSource | Action::CatchUp | Action::Finish(_) => {}
        }
        Event::Done
    }

    /// Runs one promoter to completion. The response to the action `lost`, if any, is lost once.
    fn run(&self, state: &mut State, site: usize, goal: Goal, mut lost: Option<Action>) -> Outcome {
        let mut process = self.process(site, goal);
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
        loop {
            for site in 0..self.standbys {
                self.run(&mut state, site, Goal::Recover, None);
            }
            let Some(mut sender) = state.delayed.pop() else { break };
            self.execute(&mut state, &mut sender, true);
        }
        let is_primary =
            |table: &SourceTable| !table.is_read_only && table.successor.cluster.is_none();
        state.standbys.iter().any(|standby| standby.is_writable && standby.is_removed)
            || state.standbys.iter().all(|standby| standby.stage.is_none())
                && state.source.iter().all(is_primary)
    }
}

impl Model for PromotionModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            source: vec![SourceTable::default(); self.tables as usize],
            standbys: vec![Standby::default(); self.standbys],
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.starts < self.max_starts && state.running.len() < 2 {
            // The standbys are symmetric, so the first promoter always runs on the first one.
            for site in 0..self.standbys.min(usize::from(state.starts) + 1) {
                steps.extend(
                    [Goal::Planned, Goal::Forced, Goal::Recover]
                        .map(|goal| Step::Start(site, goal)),
                );
            }
        }
        for index in 0..state.running.len() {
            steps.extend([Step::Execute(index), Step::Crash(index)]);
            if state.faults < self.max_faults {
                steps.extend(
                    [Step::LoseResponse, Step::TimeOut, Step::MissSourceNode, Step::StallAtSource]
                        .map(|step| step(index)),
                );
            }
        }
        steps.extend((0..state.delayed.len()).map(Step::DeliverLate));
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut state = state.clone();
        match step {
            Step::Start(site, goal) => {
                state.starts += 1;
                state.running.push(self.process(site, goal));
            }
            Step::Crash(index) => drop(state.running.remove(index)),
            Step::DeliverLate(index) => {
                let mut sender = state.delayed.remove(index);
                self.execute(&mut state, &mut sender, true);
            }
            Step::Execute(index)
            | Step::LoseResponse(index)
            | Step::TimeOut(index)
            | Step::StallAtSource(index)
            | Step::MissSourceNode(index) => {
                let mut process = state.running.remove(index);
                state.faults += u8::from(step != Step::Execute(index));
                let event = match (step, process.promoter.action()) {
                    (Step::Execute(_), _) => self.execute(&mut state, &mut process, true),
                    (Step::MissSourceNode(_), Action::SetReadOnly(..)) => {
                        self.execute(&mut state, &mut process, false)
                    }
                    (Step::StallAtSource(_), Action::SetReadOnly(table, change)) => {
                        let table = &mut state.source[*table as usize];
                        let stalled = Some(self.acquire(table, process.site, *change).ok()?);
                        state.delayed.push(Process { stalled, ..process.clone() });
                        Event::Failed
                    }
                    (Step::MissSourceNode(_) | Step::StallAtSource(_), _) => return None,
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
                let promoted = state
                    .standbys
                    .iter()
                    .filter(|standby| standby.is_writable && !standby.is_forced);
                promoted.count() <= usize::from(state.source.iter().all(|table| table.is_confirmed))
            }),
            Property::<Self>::always(NO_LOSS, |_, state| {
                let mut promoted = state.standbys.iter().filter(|standby| standby.is_writable);
                promoted
                    .all(|standby| standby.is_sealed && (standby.is_drained || standby.is_forced))
            }),
            Property::<Self>::always(EVENTUALLY_ONE, |model, state| {
                !state.running.is_empty() || model.recovers(state.clone())
            }),
            Property::<Self>::sometimes("a promotion succeeds after an abort", |_, state| {
                let standby = &state.standbys[0];
                standby.is_removed && !standby.is_forced && state.source[0].version > 1
            }),
        ]
    }
}

const SMALL: PromotionModel =
    PromotionModel { tables: 1, standbys: 1, max_starts: 2, max_faults: 2, bug: None };
const TWO_STANDBYS: PromotionModel = PromotionModel { standbys: 2, max_faults: 1, ..SMALL };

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
fn two_standbys_leave_one_writable_site() {
    check(TWO_STANDBYS);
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
        (Bug::SuccessorIgnored, AT_MOST_ONE),
        (Bug::AbortIgnoresSuccessor, AT_MOST_ONE),
        (Bug::AbortKeepsSuccessor, EVENTUALLY_ONE),
    ] {
        let needs_rival = matches!(bug, Bug::SuccessorIgnored | Bug::AbortIgnoresSuccessor);
        let model = if needs_rival { TWO_STANDBYS } else { SMALL };
        let checker = PromotionModel { bug: Some(bug), ..model }.checker();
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
        assert_eq!(SMALL.run(&mut SMALL.init_states()[0], 0, goal, Some(commit)), outcome);
    }
}

#[test]
fn abort_keeps_a_table_read_only_that_was_so_before() {
    let model = PromotionModel { tables: 2, ..SMALL };
    let state = &mut model.init_states()[0];
    state.source[0].is_read_only = true;
    assert_eq!(model.run(state, 0, Goal::Planned, Some(Action::Drain)), Outcome::Aborted);
    assert!(state.source[0].is_read_only && !state.source[1].is_read_only);
    assert!(state.source.iter().all(|table| table.successor.cluster.is_none()));
}
