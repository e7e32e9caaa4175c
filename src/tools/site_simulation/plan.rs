//! The sites and the operator's steps of one run.

use std::cell::RefCell;

use kinfold_base::clock::SeededRng;

/// Number of steps per seed: enough to combine procedures, and few enough to read the trace.
const STEPS_PER_SEED: usize = 4;

/// Everything that determines a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(crate) seed: u64,
    /// The number of nodes of each site. The first site starts as the primary.
    pub(crate) site_sizes: Vec<usize>,
    pub(crate) steps: Vec<Step>,
}

/// One procedure, and where and when the operator performs it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub procedure: Procedure,
    /// The site, counted from the current primary. A promotion uses the next site instead of 0.
    pub site: usize,
    pub phase: Phase,
}

/// The state of replication when a procedure starts.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Phase {
    Following,
    /// A standby has just been added.
    InitialCopy,
    /// The site's links are cut.
    Outage,
}

/// Something that the operator does, or has to deal with.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Procedure {
    PlannedPromotion,
    InterruptedPromotion,
    ConcurrentPromotions,
    ForcedPromotion,
    FailBack,
    Recover,
    Rollback,
    StaggeredRollback,
    RollbackOfPromotion,
    CloneSite,
    DropTable,
    RestoreStrictTable,
    RestoreEventualTable,
    ChangeSettings,
    RaiseRetention,
    ExceedRetention,
    Pause,
    CutLink,
    Crash,
    ClockAhead,
    ClockBehind,
}

/// All procedures, with their names in reports.
const PROCEDURES: &[(Procedure, &str)] = &[
    (Procedure::PlannedPromotion, "planned-promotion"),
    (Procedure::InterruptedPromotion, "interrupted-promotion"),
    (Procedure::ConcurrentPromotions, "concurrent-promotions"),
    (Procedure::ForcedPromotion, "forced-promotion"),
    (Procedure::FailBack, "fail-back"),
    (Procedure::Recover, "recover"),
    (Procedure::Rollback, "rollback"),
    (Procedure::StaggeredRollback, "staggered-rollback"),
    (Procedure::RollbackOfPromotion, "rollback-of-promotion"),
    (Procedure::CloneSite, "clone"),
    (Procedure::DropTable, "drop-table"),
    (Procedure::RestoreStrictTable, "restore-strict-table"),
    (Procedure::RestoreEventualTable, "restore-eventual-table"),
    (Procedure::ChangeSettings, "change-settings"),
    (Procedure::RaiseRetention, "raise-retention"),
    (Procedure::ExceedRetention, "exceed-retention"),
    (Procedure::Pause, "pause"),
    (Procedure::CutLink, "cut-link"),
    (Procedure::Crash, "crash"),
    (Procedure::ClockAhead, "clock-ahead"),
    (Procedure::ClockBehind, "clock-behind"),
];

impl Procedure {
    /// Returns the name in reports.
    pub fn name(self) -> &'static str {
        PROCEDURES.iter().find(|(procedure, _)| *procedure == self).expect("all are listed").1
    }
}

impl Plan {
    /// Derives a plan for two or three sites from a seed.
    pub fn from_seed(seed: u64, site_count: usize) -> Self {
        // The run itself draws from `seed`, and must not repeat these numbers.
        let random = Random::new(!seed);
        let site_sizes = (0..site_count).map(|_| random.pick(&[1, 1, 3, 3, 3, 5])).collect();
        let phases = [Phase::Following, Phase::Following, Phase::InitialCopy, Phase::Outage];
        let steps = (0..STEPS_PER_SEED).map(|_| Step {
            procedure: random.pick(PROCEDURES).0,
            site: random.below(site_count),
            phase: random.pick(&phases),
        });
        Plan { seed, site_sizes, steps: steps.collect() }
    }
}

/// Seeded random choices, which the futures of one thread can share.
pub(crate) struct Random(RefCell<SeededRng>);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(RefCell::new(SeededRng::from_seed(seed)))
    }

    pub fn next_u64(&self) -> u64 {
        self.0.borrow_mut().next_u64()
    }

    pub fn below(&self, bound: usize) -> usize {
        (self.next_u64() % bound as u64) as usize
    }

    pub fn one_in(&self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }
}
