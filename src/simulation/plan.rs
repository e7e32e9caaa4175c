//! Parameters of a simulation run: cluster size, workload, duration and faults.

use super::disk::Durability;
use super::faults::{FaultKind, FaultSet};
use super::{CALM_UPKEEP, NO_UPKEEP, Settings};
use crate::clock::Dice;

/// Number of acknowledgements that a write needs to survive the loss of one disk.
pub(super) const SURVIVES_A_DISK: u32 = 2;

/// Rate of gossip, client operations and faults in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tempo {
    /// Stress timing: five gossip rounds and hundreds of operations per second, and a fault every
    /// few dozen milliseconds.
    Hectic,
    /// Production-like timing, which exercises failure detection and backoff: one gossip round and
    /// a few operations per second, and a fault every few seconds.
    Calm,
}

/// The cluster settings, workload and faults of a simulation run.
#[derive(Clone, Copy, Debug)]
pub struct SimulationPlan {
    pub settings: Settings,
    pub tempo: Tempo,
    pub clients: usize,
    /// Simulated time during which clients and faults are active.
    pub lasts_ms: u64,
    pub faults: FaultSet,
    /// Whether clients send some writes through two nodes with the same idempotency key.
    pub sends_again: bool,
    /// Whether clients retry every write after many other writes.
    pub sends_late: bool,
    /// Whether a client scans a table continuously.
    pub lists: bool,
    /// Whether clients write values with a TTL.
    pub expires: bool,
    /// Whether a client consumes a table's change feed.
    pub follows: bool,
    /// Whether a client takes backups continuously and restores the last one.
    pub backs_up: bool,
    /// Whether the cluster also has a strict table.
    pub strict: bool,
    /// Whether to record a per-item event trace.
    pub story: bool,
}

/// Faults that can destroy data on a disk.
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
/// Faults after which hinted handoff alone may not repair every replica, because in-memory state or
/// a hint can be lost.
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
/// Of this many seeds with data loss, one combines [`SILENT_ROLLBACK_FAULTS`] with other data loss
/// faults, and one has a single silent rollback fault. The rest have none, so they still check
/// linearizability while disks are wiped, corrupted, restored from snapshots and removed.
const AMNESIC_CYCLE: u64 = 8;
/// One in this many non-destructive seeds runs without anti-entropy and without faults that lose
/// hints. Random fault sets almost never allow the hinted handoff check.
const HINTS_ONLY_SEEDS: u64 = 12;
/// One in this many seeds retries writes after a long delay.
const LATE_SEEDS: u64 = 4;
/// One in this many seeds runs table scans.
const LISTING_SEEDS: u64 = 3;
/// One in this many seeds writes values with a TTL.
const EXPIRING_SEEDS: u64 = 3;
/// One in this many seeds runs a change feed consumer.
const FOLLOWING_SEEDS: u64 = 3;
/// Two in this many seeds have a strict table.
const STRICT_SEEDS: u64 = 5;
/// One in this many seeds injects a wrong cluster secret.
const STRANGE_SEEDS: u64 = 4;

impl SimulationPlan {
    /// Creates a fault-free plan with the defaults for `tempo`.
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

    /// Makes clients send some writes twice. Disables version 0.1 nodes, which do not deduplicate.
    pub fn sending_again(mut self) -> Self {
        self.sends_again = true;
        self.settings.mixes_releases = false;
        self
    }

    /// Makes clients retry every write after many other writes.
    pub fn sending_late(mut self) -> Self {
        self.sends_late = true;
        self.sending_again()
    }

    /// Adds a scanning client and uses only two partitions, so that each has many items. Disables
    /// version 0.1 nodes, which do not support scans.
    pub fn listing(mut self) -> Self {
        self.lists = true;
        self.settings.partitions = 2;
        self.settings.mixes_releases = false;
        self
    }

    /// Gives writes random TTLs and allows only one wrong clock. Disables version 0.1 nodes, which
    /// ignore TTLs.
    pub fn expiring(mut self) -> Self {
        self.expires = true;
        self.settings.wrong_clocks = 1;
        self.settings.mixes_releases = false;
        self
    }

    /// Adds a change feed consumer. Disables version 0.1 nodes, which have no change log.
    pub fn following(mut self) -> Self {
        self.follows = true;
        self.settings.follows = true;
        self.settings.mixes_releases = false;
        self
    }

    /// Adds a strict table. Disables version 0.1 nodes, which do not support strict tables.
    pub fn with_strict(mut self) -> Self {
        self.strict = true;
        self.settings.mixes_releases = false;
        self
    }

    /// Derives the cluster size, workload and fault kinds from a seed. Enabling a random half of
    /// the faults finds bugs that enabling all would mask (swarm testing, Groce et al., ISSTA
    /// 2012).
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
            // Node 0 has the wrong clock, and no peer could correct it if it bootstrapped a cluster
            // alone.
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
            // Rolling a disk back past a tombstone GC resurrects deleted items if no reachable peer
            // can detect the rollback. `docs/guarantees.md` documents this limit.
            self.settings.upkeep.reap_after_ms = NO_UPKEEP.reap_after_ms;
        }
        self
    }

    /// Returns true if the plan's faults can make a disk lose acknowledged writes.
    pub fn destroys(&self) -> bool {
        let loses = self.settings.durability == Durability::Os;
        self.faults.has_any(&DESTRUCTIVE) || (loses && self.faults.has(FaultKind::PowerLoss))
    }

    /// Returns true if, under the plan's faults, strict-quorum reads must observe a write that `w`
    /// nodes acknowledged. Wipes are tolerated, because a wiped node does not count towards quorums
    /// until it is rebuilt.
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
