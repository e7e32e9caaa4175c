//! The state machine that promotes a replication's standby tables.
//!
//! The driver executes [`Promoter::action`] and passes the result to [`Promoter::handle`], until
//! the action is [`Action::Finish`]. Each stage is stored in the checkpoint before it has an effect.
//! After a crash, another promoter aborts the promotion, or completes it if it was committed.
//!
//! Guarantees: a planned promotion never leaves a table writable at both sites, and after recovery
//! leaves it writable at one. This does not depend on clocks, or on how late a request arrives:
//!
//! 1. To change `read_only` at the source, a promoter reads the setting's version, saves the
//!    checkpoint, and then sends a request that is conditional on that version. A promoter that was
//!    replaced cannot save, so it cannot use a later version.
//! 2. An abort raises that version, which invalidates all earlier requests.
//! 3. A planned promotion starts only after an earlier abort has finished.
//! 4. The source accepts changes only from its [`successor`](super::successor).

use std::collections::BTreeSet;

use super::checkpoint::{Checkpoint, Promotion};

/// What a promoter is started for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Goal {
    /// Stop the source's writes, and promote once the standby has all of them.
    Planned,
    /// Promote at the last cut, without the source.
    Forced,
    /// Abort or complete a promotion whose promoter has stopped.
    Recover,
}

/// A source table's `read_only` setting, or a change to it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReadOnly {
    pub is_set: bool,
    /// Whether the source records this standby as the table's successor.
    pub is_successor: bool,
    /// The version that the setting has, or must have for the change to apply. `None` if the
    /// source runs release 0.4, which applies every change.
    pub version: Option<u64>,
}

/// What the driver must do next. Tables are identified by their standby id.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Action {
    /// Read the checkpoint.
    Load,
    /// Store a stage by compare-and-swap. The first save after a load starts the next epoch.
    Save(Option<Promotion>),
    /// Check the permission to change each source table.
    CheckSource,
    /// Apply any backlog while clients can still write.
    CatchUp,
    /// Read a source table's setting.
    GetReadOnly(u64),
    /// Change a source table's setting.
    SetReadOnly(u64, ReadOnly),
    /// Reach a cut with all of the source's writes. Fails if a source table is writable.
    Drain,
    /// Apply the rest of the redo logs, and make the Raft groups reject further batches.
    Seal,
    /// Clear the `standby` and `read_only` settings of the local tables.
    MakeWritable,
    /// Delete the redo logs, and remove the tables from the replication.
    RemoveTables,
    Finish(Outcome),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub enum Event {
    /// The result of [`Action::Load`].
    Loaded { checkpoint: Checkpoint, now_us: u64 },
    /// The result of [`Action::GetReadOnly`].
    Setting(ReadOnly),
    /// Any other action has succeeded.
    Done,
    /// The source has set `read_only`, but some of its nodes may still accept writes.
    Unconfirmed,
    /// The checkpoint or the setting has another version. The driver must limit how often it
    /// reports this or `Unconfirmed`, because both can cause a retry.
    Conflict,
    /// The source table is gone or has another successor, or the key has lost its rights. A retry
    /// would fail as well.
    Denied,
    /// The action has failed. It may have taken effect, or may still do so.
    Failed,
}

/// How a promoter has ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Outcome {
    /// The tables are writable, and have left the replication.
    Promoted { is_forced: bool },
    /// No promotion remains, and the source has its original settings.
    Aborted,
    /// This promoter has changed no table.
    NotStarted,
    /// Another promoter is active, and must finish first.
    Busy,
    /// This table has no consistent cut yet.
    StillCopying(u64),
    /// This promoter will never commit, but the source may still be read-only.
    Interrupted,
    /// The promotion may have committed.
    Incomplete,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Phase {
    Starting,
    /// Finishing the abort of another promoter, before a planned promotion.
    AbortingEarlier,
    Draining,
    Aborting,
    Completing {
        is_forced: bool,
    },
}

/// One attempt to reach a [`Goal`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Promoter {
    goal: Goal,
    tables: BTreeSet<u64>,
    phase: Phase,
    action: Action,
    /// The action that waits for the current [`Action::Save`].
    after_save: Option<Action>,
    /// The epoch of this promoter's planned promotion.
    epoch: u64,
    /// The source tables that an abort must make writable.
    blocked: BTreeSet<u64>,
    /// Whether this or an unfinished earlier promotion may have sent a change to the source.
    may_be_successor: bool,
    may_have_committed: bool,
}

impl Promoter {
    /// Creates a promoter for the tables with these standby ids.
    pub fn new(goal: Goal, tables: BTreeSet<u64>) -> Self {
        Promoter {
            goal,
            tables,
            phase: Phase::Starting,
            action: Action::Load,
            after_save: None,
            epoch: 0,
            blocked: BTreeSet::new(),
            may_be_successor: false,
            may_have_committed: false,
        }
    }

    /// Returns the action to execute.
    pub fn action(&self) -> &Action {
        &self.action
    }

    /// Handles the result of the current action.
    pub fn handle(&mut self, event: Event) {
        let is_draining = self.phase == Phase::Draining;
        self.action = match (self.action.clone(), event) {
            (Action::Load, Event::Loaded { checkpoint, now_us }) => {
                self.on_loaded(&checkpoint, now_us)
            }
            (Action::Save(stage), Event::Done) => self.on_saved(stage),
            // The worker may be saving its progress at the same time.
            (Action::Save(_), Event::Conflict) if self.phase == Phase::Starting => Action::Load,

            (Action::CheckSource, Event::Done) => Action::CatchUp,
            (Action::CatchUp, Event::Done) => self.next_table(None),
            (Action::GetReadOnly(table), Event::Setting(current)) => {
                self.on_setting(table, current)
            }
            (Action::SetReadOnly(table, change), Event::Done)
                if change.is_successor == is_draining =>
            {
                self.next_table(Some(table))
            }
            (Action::SetReadOnly(table, _), Event::Done | Event::Unconfirmed | Event::Conflict) => {
                Action::GetReadOnly(table)
            }
            (Action::GetReadOnly(table) | Action::SetReadOnly(table, _), Event::Denied)
                if !is_draining =>
            {
                self.next_table(Some(table))
            }
            (Action::Drain, Event::Done) => self.commit(Promotion::Committed { is_forced: false }),

            (Action::Seal, Event::Done) => {
                self.commit(Promotion::Sealed { is_forced: self.is_forced() })
            }
            (Action::MakeWritable, Event::Done) => Action::RemoveTables,
            (Action::RemoveTables, Event::Done) => {
                Action::Finish(Outcome::Promoted { is_forced: self.is_forced() })
            }

            (_, Event::Conflict | Event::Denied | Event::Failed) => self.on_failure(),
            (action, event) => panic!("{event:?} is not a result of {action:?}"),
        };
    }

    fn is_forced(&self) -> bool {
        self.phase == Phase::Completing { is_forced: true }
    }

    fn on_loaded(&mut self, checkpoint: &Checkpoint, now_us: u64) -> Action {
        if self.phase == Phase::Aborting && checkpoint.epoch != self.epoch {
            return self.on_failure();
        }
        let is_active = checkpoint.has_active_promotion(now_us);
        let must_abort = self.goal == Goal::Recover || self.phase == Phase::Aborting;
        self.blocked = checkpoint.blocked_tables();
        self.may_be_successor |= self.phase == Phase::Starting && checkpoint.promotion.is_some();
        match &checkpoint.promotion {
            Some(_) if self.goal == Goal::Recover && is_active => Action::Finish(Outcome::Busy),
            Some(stage) if checkpoint.is_promoted() => self.commit(stage.clone()),
            None if must_abort => Action::Finish(Outcome::Aborted),
            Some(_) if must_abort => {
                self.phase = Phase::Aborting;
                self.next_table(None)
            }
            Some(Promotion::Aborting(_)) if self.goal == Goal::Planned => {
                self.phase = Phase::AbortingEarlier;
                if is_active { Action::Finish(Outcome::Busy) } else { self.next_table(None) }
            }
            _ => self.start(checkpoint),
        }
    }

    /// Stores the first stage, which stops the worker and any other promoter.
    fn start(&mut self, checkpoint: &Checkpoint) -> Action {
        if let Some(table) = self.tables.iter().find(|table| !checkpoint.is_copied(**table)) {
            return Action::Finish(Outcome::StillCopying(*table));
        }
        if self.goal == Goal::Forced {
            return self.commit(Promotion::Committed { is_forced: true });
        }
        self.epoch = checkpoint.epoch + 1;
        self.save(Some(Promotion::Draining(self.blocked.clone())), Action::CheckSource)
    }

    fn save(&mut self, stage: Option<Promotion>, next: Action) -> Action {
        self.after_save = Some(next);
        Action::Save(stage)
    }

    /// Stores a stage from which the promotion cannot be aborted.
    fn commit(&mut self, stage: Promotion) -> Action {
        self.may_have_committed = true;
        let is_sealed = matches!(stage, Promotion::Sealed { .. });
        self.save(Some(stage), if is_sealed { Action::MakeWritable } else { Action::Seal })
    }

    fn on_saved(&mut self, stage: Option<Promotion>) -> Action {
        self.phase = match stage {
            None => Phase::Starting,
            Some(Promotion::Draining(_)) => Phase::Draining,
            Some(Promotion::Aborting(_)) => self.phase,
            Some(Promotion::Committed { is_forced } | Promotion::Sealed { is_forced }) => {
                Phase::Completing { is_forced }
            }
        };
        self.after_save.take().expect("every save has a next action")
    }

    /// Continues with the source table after `previous`, or ends the phase if none is left.
    fn next_table(&mut self, previous: Option<u64>) -> Action {
        let needs_source = self.phase == Phase::Draining || self.may_be_successor;
        let next = self.tables.iter().find(|table| needs_source && Some(**table) > previous);
        match (next, self.phase) {
            (Some(table), _) => Action::GetReadOnly(*table),
            (None, Phase::Draining) => Action::Drain,
            (None, Phase::AbortingEarlier) => self.save(None, Action::Load),
            (None, _) => self.save(None, Action::Finish(Outcome::Aborted)),
        }
    }

    fn on_setting(&mut self, table: u64, current: ReadOnly) -> Action {
        let change = |is_set, is_successor| {
            Action::SetReadOnly(table, ReadOnly { is_set, is_successor, ..current })
        };
        if self.phase == Phase::Draining {
            if !current.is_set {
                self.blocked.insert(table);
            }
            self.may_be_successor = true;
            return self.save(Some(Promotion::Draining(self.blocked.clone())), change(true, true));
        }
        let next = match (self.blocked.contains(&table), current.version) {
            // Only a change raises the setting's version, so a writable table first becomes read-only.
            (true, Some(_)) if !current.is_set => change(true, true),
            (true, _) => change(false, false),
            (false, Some(_)) => change(current.is_set, false),
            (false, None) => return self.next_table(Some(table)),
        };
        self.save(Some(Promotion::Aborting(self.blocked.clone())), next)
    }

    fn on_failure(&mut self) -> Action {
        self.after_save = None;
        match self.phase {
            // Only the checkpoint shows whether a commit without a response was stored.
            Phase::Draining => {
                self.phase = Phase::Aborting;
                Action::Load
            }
            _ if self.may_have_committed => Action::Finish(Outcome::Incomplete),
            Phase::Starting => Action::Finish(Outcome::NotStarted),
            _ => Action::Finish(Outcome::Interrupted),
        }
    }
}
