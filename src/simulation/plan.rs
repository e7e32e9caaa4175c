//! The plan of a simulator run: how many nodes, how fast, for how long, with which faults.

use super::disk::Durability;
use super::faults::{FaultKind, FaultSet};
use super::{CALM_UPKEEP, NO_UPKEEP, Settings};
use crate::clock::Dice;

/// How many replicas must have acknowledged a write for it to survive the loss
/// of one disk.
pub(super) const SURVIVES_A_DISK: u32 = 2;

/// How fast a cluster and its clients are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tempo {
    /// Gossip five times a second, hundreds of operations a second, a fault every
    /// few dozen milliseconds: much happens in little time.
    Hectic,
    /// Gossip once a second, some operations a second, a fault every few
    /// seconds: as in production, so that detectors and back-offs matter.
    Calm,
}

/// How a run goes.
#[derive(Clone, Copy, Debug)]
pub struct SimulationPlan {
    pub settings: Settings,
    pub tempo: Tempo,
    pub clients: usize,
    /// How long clients and faults are active.
    pub lasts_ms: u64,
    pub faults: FaultSet,
    /// Whether clients send some writes twice, through two nodes, with one key.
    pub sends_again: bool,
    /// Whether clients repeat all writes after many others.
    pub sends_late: bool,
    /// Whether a client lists a table without a pause.
    pub lists: bool,
    /// Whether the values that clients write end.
    pub expires: bool,
    /// Whether a client follows the changes of a table.
    pub follows: bool,
    /// Whether a client makes backups without a pause, the last of which is restored.
    pub backs_up: bool,
    /// Whether the cluster has a strict table, too.
    pub strict: bool,
    /// Whether the events of each item are kept.
    pub story: bool,
}

/// The faults that may destroy what a disk holds.
pub const DESTRUCTIVE: [FaultKind; 8] = [
    FaultKind::Twin,
    FaultKind::Snapshot,
    FaultKind::Founding,
    FaultKind::Wipe,
    FaultKind::LyingDisk,
    FaultKind::OldCopy,
    FaultKind::Corruption,
    FaultKind::Remove,
];
/// The faults after which a Raft member may have lost votes and log entries without detecting it.
/// Strict tables are not linearizable then, so these faults switch that check off.
pub const AMNESIC: [FaultKind; 3] = [FaultKind::LyingDisk, FaultKind::OldCopy, FaultKind::Twin];
/// Faults after which hints alone need not bring every replica up to date: the memory of a process
/// was lost, or a hint could not be written.
pub(super) const HINTS_ARE_LOST_BY: [FaultKind; 16] = [
    FaultKind::Twin,
    FaultKind::WrongName,
    FaultKind::Snapshot,
    FaultKind::Founding,
    FaultKind::TornWrites,
    FaultKind::LyingDisk,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::DiskFull,
    FaultKind::ReadErrors,
    FaultKind::Wipe,
    FaultKind::OldCopy,
    FaultKind::Corruption,
    FaultKind::Join,
    FaultKind::Leave,
    FaultKind::Remove,
];
/// One in this many seeds has faults that destroy data.
const DESTRUCTIVE_SEEDS: u64 = 3;
/// Of this many destructive seeds, one mixes [`AMNESIC`] faults with other destructive ones, and one
/// has a single amnesic kind alone. The rest have none, and so keep the linearizability check while
/// disks are wiped, corrupted, restored from snapshots and removed.
const AMNESIC_CYCLE: u64 = 8;
/// One in this many non-destructive seeds runs without anti-entropy and without faults that lose
/// hints. Random fault sets almost never allow the hinted handoff check.
const HINTS_ONLY_SEEDS: u64 = 12;
/// In one of this many seeds, clients repeat writes after many others.
const LATE_SEEDS: u64 = 4;
/// In one of this many seeds, a client lists a table.
const LISTING_SEEDS: u64 = 3;
/// In one of this many seeds, the values that clients write end.
const EXPIRING_SEEDS: u64 = 3;
/// In one of this many seeds, a client follows a table's changes.
const FOLLOWING_SEEDS: u64 = 3;
/// In two of this many seeds, the cluster has a strict table.
const STRICT_SEEDS: u64 = 5;
/// In one of this many seeds, a node has a wrong secret at times.
const STRANGE_SEEDS: u64 = 4;

impl SimulationPlan {
    /// The plan for this tempo, without faults.
    pub fn new(tempo: Tempo, nodes: usize) -> Self {
        let settings = match tempo {
            Tempo::Hectic => Settings { nodes, ..Settings::default() },
            Tempo::Calm => Settings {
                nodes,
                loss: 0,
                duplication: 0,
                tick_ms: 50,
                gossip_interval_ms: 1_000,
                upkeep: CALM_UPKEEP,
                ..Settings::default()
            },
        };
        let lasts_ms = match tempo {
            Tempo::Hectic => 6_000,
            Tempo::Calm => 600_000,
        };
        SimulationPlan {
            settings,
            tempo,
            clients: 4,
            lasts_ms,
            faults: FaultSet::NONE,
            sends_again: false,
            sends_late: false,
            lists: false,
            expires: false,
            follows: false,
            backs_up: false,
            strict: false,
            story: false,
        }
    }

    /// Clients send some writes twice. Nodes of 0.1 would count them as two writes.
    pub fn sending_again(mut self) -> Self {
        self.sends_again = true;
        self.settings.mixes_releases = false;
        self
    }

    /// Clients repeat all writes after many others.
    pub fn sending_late(mut self) -> Self {
        self.sends_late = true;
        self.sending_again()
    }

    /// A client lists a table, which has many items in each of few partitions. Nodes of 0.1 could
    /// not answer it.
    pub fn listing(mut self) -> Self {
        self.lists = true;
        self.settings.partitions = 2;
        self.settings.mixes_releases = false;
        self
    }

    /// The values that clients write end, soon, late or never, and one clock may be wrong. Nodes of
    /// 0.1 would ignore the ends.
    pub fn expiring(mut self) -> Self {
        self.expires = true;
        self.settings.wrong_clocks = 1;
        self.settings.mixes_releases = false;
        self
    }

    /// A client follows the changes of a table. Nodes of 0.1 keep none.
    pub fn following(mut self) -> Self {
        self.follows = true;
        self.settings.follows = true;
        self.settings.mixes_releases = false;
        self
    }

    /// The cluster has a strict table, too. Nodes of 0.1 cannot take part.
    pub fn with_strict(mut self) -> Self {
        self.strict = true;
        self.settings.mixes_releases = false;
        self
    }

    /// The plan that a seed determines: how many nodes, and which kinds of faults. Half of the
    /// kinds at a time find what all of them together would hide (swarm testing, Groce et al.,
    /// ISSTA 2012).
    pub fn of_seed(seed: u64, tempo: Tempo) -> Self {
        let mut dice = Dice::from_seed(seed ^ 0x706c_616e_706c_616e);
        let mut plan = SimulationPlan::new(tempo, 3 + (dice.next_u64() % 4) as usize);
        if seed.is_multiple_of(LATE_SEEDS) {
            plan = plan.sending_late();
        } else if seed.is_multiple_of(2) {
            plan = plan.sending_again();
        }
        if seed.is_multiple_of(LISTING_SEEDS) {
            plan = plan.listing();
        }
        if seed % EXPIRING_SEEDS == 1 {
            plan = plan.expiring();
        }
        if seed % FOLLOWING_SEEDS == 2 {
            plan = plan.following();
        }
        if matches!(seed % STRICT_SEEDS, 2 | 4) {
            plan = plan.with_strict();
        }
        let destroys = dice.next_u64().is_multiple_of(DESTRUCTIVE_SEEDS);
        if seed % STRANGE_SEEDS == 2 {
            plan.faults = plan.faults.with(FaultKind::WrongSecret);
        }
        for kind in FaultKind::ALL {
            if kind == FaultKind::WrongSecret {
                continue;
            }
            let chosen = dice.next_u64().is_multiple_of(2);
            let allowed = destroys || !DESTRUCTIVE.contains(&kind);
            if chosen && allowed {
                plan.faults = plan.faults.with(kind);
            }
        }
        if plan.expires {
            // The first node has the wrong clock, and nobody corrects it in a cluster of its own.
            plan.faults = plan.faults.without(FaultKind::Founding);
        }
        if destroys && dice.next_u64().is_multiple_of(2) {
            plan.settings.durability = Durability::Os;
        }
        let drawn = plan.faults;
        let without = |kinds: &[FaultKind]| kinds.iter().copied().fold(drawn, FaultSet::without);
        let class = dice.next_u64();
        let faults = if destroys {
            let amnesic = AMNESIC[dice.next_u64() as usize % AMNESIC.len()];
            match class % AMNESIC_CYCLE {
                0 => drawn.with(amnesic),
                1 => without(&DESTRUCTIVE).with(amnesic),
                _ => without(&AMNESIC),
            }
        } else if class.is_multiple_of(HINTS_ONLY_SEEDS) {
            plan.settings.upkeep = NO_UPKEEP;
            without(&HINTS_ARE_LOST_BY)
        } else {
            drawn
        };
        plan.with_faults(faults)
    }

    /// Replaces the plan's faults. Switches anti-entropy on if they lose hints, and tombstone
    /// collection off if they roll disks back.
    pub fn with_faults(mut self, faults: FaultSet) -> Self {
        self.faults = faults;
        if self.settings.upkeep == NO_UPKEEP && faults.has_any(&HINTS_ARE_LOST_BY) {
            let usual = SimulationPlan::new(self.tempo, self.settings.nodes);
            self.settings.upkeep = usual.settings.upkeep;
        }
        if faults.has_any(&[FaultKind::OldCopy, FaultKind::LyingDisk, FaultKind::Snapshot]) {
            // A disk that is restored to a state before a reap brings back what was reaped, if its
            // node cannot reach a member that knows of it; docs/guarantees.md says so.
            self.settings.upkeep.reap_after_ms = NO_UPKEEP.reap_after_ms;
        }
        self
    }

    /// Whether a disk may lose acknowledged writes.
    pub fn destroys(&self) -> bool {
        let loses = self.settings.durability == Durability::Os;
        self.faults.has_any(&DESTRUCTIVE) || (loses && self.faults.has(FaultKind::PowerLoss))
    }

    /// Whether the promises of strict quorums hold under these faults for a write that this many
    /// nodes acknowledged. A node whose disk was wiped does not count before it is filled again.
    pub fn promises_reads(&self, w: u32) -> bool {
        let others = [
            FaultKind::LyingDisk,
            FaultKind::OldCopy,
            FaultKind::Corruption,
            FaultKind::Remove,
            FaultKind::Join,
            FaultKind::Leave,
            FaultKind::Twin,
            FaultKind::Founding,
        ];
        let emptied = [FaultKind::Wipe, FaultKind::Snapshot];
        let wipes = self.faults.has_any(&emptied)
            && self.settings.durability == Durability::Synced
            && !self.faults.has_any(&others)
            && w >= SURVIVES_A_DISK;
        wipes || (!self.destroys() && !self.faults.has(FaultKind::Join))
    }

    pub(super) fn pace_ms(&self) -> u64 {
        match self.tempo {
            Tempo::Hectic => 60,
            Tempo::Calm => 2_000,
        }
    }

    pub(super) fn gap_ms(&self, dice: u64) -> u64 {
        match self.tempo {
            Tempo::Hectic => (dice % 32).saturating_sub(16),
            Tempo::Calm => 50 + dice % 600,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_destructive_strict_seeds_keep_the_linearizability_check() {
        let plans = (0..5_000).map(|seed| SimulationPlan::of_seed(seed, Tempo::Hectic));
        let plans: Vec<_> = plans.filter(|it| it.strict && it.destroys()).collect();
        let count = |kinds: &[FaultKind]| {
            let plans = plans.iter();
            plans.filter(|it| it.faults.has_any(kinds)).count()
        };
        let (amnesic, all) = (count(&AMNESIC), plans.len());
        assert!(amnesic * 10 < all * 3, "{amnesic} of {all} are unchecked");
        for kind in AMNESIC {
            assert!(count(&[kind]) * 20 > all, "{kind:?} is too rare");
        }
    }
}
