//! The [planted bugs](kinfold_causality::planted_bugs) of this crate.

use kinfold_causality::planted_bugs::Bug;
pub(crate) use kinfold_causality::planted_bugs::is_planted;

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// A node adds its config file's tables to the catalog before it joins.
    ConfigAppliedBeforeJoin,
    /// The driver executes ordered effects after it has unlocked the state machine.
    EffectsOutOfOrder,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}
