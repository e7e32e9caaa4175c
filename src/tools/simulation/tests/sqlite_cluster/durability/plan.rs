//! Draws the cluster and the sequence of actions from a seed, before the run begins.

use kinfold_protocol::machine::RepairSettings;
use kinfold_simulation::faults::FaultKind;
use kinfold_simulation::{FAST_REPAIR, SimSettings};

use crate::random::Random;

/// Number of actions in a run, which then takes about a second.
const ACTION_COUNT: usize = 16;

/// Something that happens to a random node, item or table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Write,
    Wait,
    Kill,
    LosePower,
    Start,
    Inject(FaultKind),
    FlipBits,
    ZeroPages,
    ChangeN,
    Join,
    Decommission,
    FillDisk(Remedy),
}

/// What must work while a disk is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Remedy {
    Join,
    Decommission,
    DropTable,
    Expiry,
    ExpiryWithoutIndex,
}

/// The cluster and the actions of a run.
#[derive(Debug)]
pub struct Plan {
    pub settings: SimSettings,
    pub has_strict_table: bool,
    /// Each action has its own seed, so that the timing of one does not change the others.
    pub actions: Vec<(Action, u64)>,
}

impl Plan {
    pub fn from_seed(seed: u64) -> Self {
        use Remedy::{Decommission, DropTable, Expiry, ExpiryWithoutIndex, Join};
        let random = Random::new(!seed);
        let settings = SimSettings {
            node_count: random.choose(&[1, 2, 2, 3, 3]),
            partitions: random.choose(&[2, 4]),
            loss_percent: 0,
            tick_ms: 50,
            gossip_interval_ms: 500,
            repair: RepairSettings {
                anti_entropy_interval_ms: random.choose(&[1_000, 10_000]),
                ..FAST_REPAIR
            },
            ..SimSettings::default()
        };
        let remedy = random.choose(&[Join, Decommission, DropTable, Expiry, ExpiryWithoutIndex]);
        let has_strict_table = remedy == DropTable || !random.one_in(3);

        // A seed enables about half of these actions, with these relative frequencies.
        let optional_actions = [
            (Action::Kill, 2),
            (Action::LosePower, 2),
            (Action::Inject(FaultKind::TornWrites), 2),
            (Action::Inject(FaultKind::ReadErrors), 2),
            (Action::Inject(FaultKind::DiskFull), 1),
            (Action::FlipBits, 4),
            (Action::ZeroPages, 2),
            (Action::ChangeN, 1),
            (Action::Join, 1),
            (Action::Decommission, 2),
            (Action::FillDisk(remedy), 1),
        ];
        let mut enabled = [Action::Write, Action::Wait, Action::Start].repeat(2);
        for (action, frequency) in optional_actions {
            if random.one_in(2) {
                enabled.extend([action].repeat(frequency));
            }
        }
        let actions = (0..ACTION_COUNT).map(|_| (random.choose(&enabled), random.seed())).collect();
        Plan { settings, has_strict_table, actions }
    }

    /// Returns whether these actions occur in this order, possibly with others in between.
    pub fn includes(&self, sequence: &[Action]) -> bool {
        let mut actions = self.actions.iter();
        sequence.iter().all(|wanted| actions.any(|(action, _)| action == wanted))
    }
}
