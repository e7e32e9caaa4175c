//! Parameters of a simulation run: cluster size, workload, duration and faults.

use kinfold_base::clock::SeededRng;
use kinfold_causality::limits::Limits;

use crate::disk::Durability;
use crate::faults::{FaultKind, FaultSet};
use crate::limits::random_limits;
use crate::random::Choose;
use crate::setup::Setup;
use crate::{NO_REPAIR, NORMAL_REPAIR, SimSettings};

/// Number of replicas that must acknowledge a write for the write to survive the loss of one disk.
pub(super) const MIN_DURABLE_ACKS: u32 = 2;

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
    pub settings: SimSettings,
    pub limits: Limits,
    pub tempo: Tempo,
    /// Whether an operator follows the manual's procedures. Replaces the faults and the workload.
    pub has_operator: bool,
    pub client_count: usize,
    /// Simulated time during which clients and faults are active.
    pub duration_ms: u64,
    pub faults: FaultSet,
    /// Whether clients send some writes through two nodes with the same idempotency key.
    pub duplicate_writes: bool,
    /// Whether clients retry every write after many other writes.
    pub late_retries: bool,
    /// Whether a client scans a table continuously.
    pub runs_scans: bool,
    /// Whether clients write values with a TTL.
    pub uses_ttl: bool,
    /// Whether a client consumes a table's change feed.
    pub reads_change_feed: bool,
    /// Whether a client takes backups continuously and restores the last one.
    pub runs_backups: bool,
    /// Whether the cluster also has a strict table.
    pub has_strict_table: bool,
    /// Whether to record a per-item event trace.
    pub records_trace: bool,
}

/// Faults that can destroy data on a disk.
pub const DATA_LOSS_FAULTS: [FaultKind; 8] = [
    FaultKind::ClonedNode,
    FaultKind::SnapshotRollback,
    FaultKind::IsolatedBootstrap,
    FaultKind::Wipe,
    FaultKind::LyingDisk,
    FaultKind::DiskRollback,
    FaultKind::Corruption,
    FaultKind::Remove,
];
/// Faults that can make a Raft member lose votes and log entries undetected. Runs with these faults
/// skip the linearizability check.
pub const SILENT_ROLLBACK_FAULTS: [FaultKind; 3] =
    [FaultKind::LyingDisk, FaultKind::DiskRollback, FaultKind::ClonedNode];
/// Faults after which hinted handoff alone may not repair every replica, because in-memory state or
/// a hint can be lost.
pub(super) const HINT_LOSS_FAULTS: [FaultKind; 16] = [
    FaultKind::ClonedNode,
    FaultKind::WrongName,
    FaultKind::SnapshotRollback,
    FaultKind::IsolatedBootstrap,
    FaultKind::TornWrites,
    FaultKind::LyingDisk,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::DiskFull,
    FaultKind::ReadErrors,
    FaultKind::Wipe,
    FaultKind::DiskRollback,
    FaultKind::Corruption,
    FaultKind::Join,
    FaultKind::Leave,
    FaultKind::Remove,
];
/// One in this many simulation runs has faults that destroy data.
const DATA_LOSS_ONE_IN: u64 = 3;
/// Out of this many simulation runs with data loss, two include one of the
/// [`SILENT_ROLLBACK_FAULTS`]: one run with other data loss faults and one without. Kept rare
/// because those faults disable the linearizability check.
const SILENT_ROLLBACK_CYCLE: u64 = 8;
/// One in this many simulation runs without data loss tests hinted handoff in isolation, by
/// disabling anti-entropy and all faults that lose hints.
const HINTS_ONLY_ONE_IN: u64 = 12;
/// One in this many simulation runs retries writes after a long delay.
const LATE_RETRY_ONE_IN: u64 = 4;
/// One in this many simulation runs includes table scans.
const SCAN_ONE_IN: u64 = 3;
/// One in this many simulation runs writes values with a TTL.
const TTL_ONE_IN: u64 = 3;
/// One in this many simulation runs has a change feed consumer.
const CHANGE_FEED_ONE_IN: u64 = 3;
/// Two out of this many simulation runs have a strict (Raft-based) table.
const STRICT_TABLE_TWO_IN: u64 = 5;
/// One in this many simulation runs gives a node the wrong cluster secret.
const WRONG_SECRET_ONE_IN: u64 = 4;

impl SimulationPlan {
    /// Creates a fault-free plan with the defaults for `tempo`.
    pub fn new(tempo: Tempo, node_count: usize) -> Self {
        let settings = match tempo {
            Tempo::Hectic => SimSettings { node_count, ..SimSettings::default() },
            Tempo::Calm => SimSettings {
                node_count,
                loss_percent: 0,
                duplication_percent: 0,
                tick_ms: 50,
                gossip_interval_ms: 1_000,
                repair: NORMAL_REPAIR,
                ..SimSettings::default()
            },
        };
        let duration_ms = match tempo {
            Tempo::Hectic => 6_000,
            Tempo::Calm => 600_000,
        };
        SimulationPlan {
            settings,
            limits: Limits::PRODUCTION,
            tempo,
            has_operator: false,
            client_count: 4,
            duration_ms,
            faults: FaultSet::NONE,
            duplicate_writes: false,
            late_retries: false,
            runs_scans: false,
            uses_ttl: false,
            reads_change_feed: false,
            runs_backups: false,
            has_strict_table: false,
            records_trace: false,
        }
    }

    /// Makes clients send some writes twice.
    pub fn with_duplicate_writes(mut self) -> Self {
        self.duplicate_writes = true;
        self
    }

    /// Makes clients retry every write after many other writes.
    pub fn with_late_retries(mut self) -> Self {
        self.late_retries = true;
        self.with_duplicate_writes()
    }

    /// Adds a scanning client and uses only two partitions, so that each has many items.
    pub fn with_scans(mut self) -> Self {
        self.runs_scans = true;
        self.settings.partitions = 2;
        self
    }

    /// Gives writes random TTLs and limits clock offset faults to one node.
    pub fn with_ttl(mut self) -> Self {
        self.uses_ttl = true;
        self.settings.max_wrong_clocks = 1;
        self
    }

    /// Adds a change feed consumer.
    pub fn with_change_feed(mut self) -> Self {
        self.reads_change_feed = true;
        self.settings.change_feeds = true;
        self
    }

    /// Adds a strict table.
    pub fn with_strict_table(mut self) -> Self {
        self.has_strict_table = true;
        self
    }

    /// Runs `site_count` linked clusters, without the clients that check a single cluster's scans,
    /// change feed, backups and strict table.
    pub fn with_sites(mut self, site_count: usize) -> Self {
        // The change feed follows one primary, which may get a state only through anti-entropy.
        if self.settings.repair == NO_REPAIR {
            self.settings.repair = SimulationPlan::new(self.tempo, 1).settings.repair;
        }
        self.settings.site_count = site_count;
        SimulationPlan {
            runs_scans: false,
            reads_change_feed: false,
            runs_backups: false,
            has_strict_table: false,
            ..self
        }
    }

    /// Draws the cluster's configuration from the seed. Two of three seeds also lower the limits.
    fn with_random_setup(mut self, seed: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed ^ 0x7365_7475_7073_6565);
        self.settings.setup = Setup::random(&mut rng);
        self.settings.partitions = rng.choose(&[4, 8, 16, 32]);
        if rng.choose(&[false, true, true]) {
            self.limits = random_limits(&mut rng);
        }
        self
    }

    /// Replaces the faults with an operator's procedures, on a reliable network with a random
    /// latency. Half of the seeds disable periodic anti-entropy, which would mask a skipped transfer.
    pub fn with_operator(self, seed: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed ^ 0x7275_6e62_6f6f_6b73);
        let settings = SimSettings {
            setup: self.settings.setup,
            gossip_interval_ms: self.settings.gossip_interval_ms,
            partitions: rng.choose(&[2, 4, 16]),
            delay_max_ms: rng.choose(&[1, 5, 20, 60]),
            repair: rng.choose(&[NO_REPAIR, NORMAL_REPAIR]),
            ..SimulationPlan::new(Tempo::Calm, self.settings.node_count).settings
        };
        SimulationPlan { settings, has_operator: true, faults: FaultSet::NONE, ..self }
    }

    /// Derives the cluster size, workload and fault kinds from a seed. Enabling a random half of
    /// the faults finds bugs that enabling all would mask (swarm testing, Groce et al., ISSTA
    /// 2012).
    pub fn from_seed(seed: u64, tempo: Tempo) -> Self {
        let mut rng = SeededRng::from_seed(seed ^ 0x706c_616e_706c_616e);
        let mut plan = SimulationPlan::new(tempo, 3 + (rng.next_u64() % 4) as usize);
        plan = plan.with_random_setup(seed);
        if seed.is_multiple_of(LATE_RETRY_ONE_IN) {
            plan = plan.with_late_retries();
        } else if seed.is_multiple_of(2) {
            plan = plan.with_duplicate_writes();
        }
        if seed.is_multiple_of(SCAN_ONE_IN) {
            plan = plan.with_scans();
        }
        if seed % TTL_ONE_IN == 1 {
            plan = plan.with_ttl();
        }
        if seed % CHANGE_FEED_ONE_IN == 2 {
            plan = plan.with_change_feed();
        }
        if matches!(seed % STRICT_TABLE_TWO_IN, 2 | 4) {
            plan = plan.with_strict_table();
        }
        let may_lose_data = rng.next_u64().is_multiple_of(DATA_LOSS_ONE_IN);
        if seed % WRONG_SECRET_ONE_IN == 2 {
            plan.faults = plan.faults.with(FaultKind::WrongSecret);
        }
        for kind in FaultKind::ALL {
            if kind == FaultKind::WrongSecret {
                continue;
            }
            let is_chosen = rng.next_u64().is_multiple_of(2);
            let is_allowed = may_lose_data || !DATA_LOSS_FAULTS.contains(&kind);
            if is_chosen && is_allowed {
                plan.faults = plan.faults.with(kind);
            }
        }
        if may_lose_data && rng.next_u64().is_multiple_of(2) {
            plan.settings.durability = Durability::Os;
        }
        let sampled_faults = plan.faults;
        let sampled_faults_without =
            |kinds: &[FaultKind]| kinds.iter().copied().fold(sampled_faults, FaultSet::without);
        let fault_profile_draw = rng.next_u64();
        let faults = if may_lose_data {
            let rollback_fault =
                SILENT_ROLLBACK_FAULTS[rng.next_u64() as usize % SILENT_ROLLBACK_FAULTS.len()];
            match fault_profile_draw % SILENT_ROLLBACK_CYCLE {
                0 => sampled_faults.with(rollback_fault),
                1 => sampled_faults_without(&DATA_LOSS_FAULTS).with(rollback_fault),
                _ => sampled_faults_without(&SILENT_ROLLBACK_FAULTS),
            }
        } else if fault_profile_draw.is_multiple_of(HINTS_ONLY_ONE_IN) {
            plan.settings.repair = NO_REPAIR;
            sampled_faults_without(&HINT_LOSS_FAULTS)
        } else {
            sampled_faults
        };
        plan.with_faults(faults)
    }

    /// Replaces the plan's faults. Enables anti-entropy if the faults can lose hints, and disables
    /// tombstone GC if the faults can roll disks back.
    pub fn with_faults(mut self, faults: FaultSet) -> Self {
        self.faults = faults;
        if self.settings.repair == NO_REPAIR && faults.contains_any(&HINT_LOSS_FAULTS) {
            let defaults = SimulationPlan::new(self.tempo, self.settings.node_count);
            self.settings.repair = defaults.settings.repair;
        }
        if faults.contains_any(&[
            FaultKind::DiskRollback,
            FaultKind::LyingDisk,
            FaultKind::SnapshotRollback,
        ]) {
            // Disable tombstone GC: rolling a disk back past a GC resurrects deleted items if no
            // reachable peer detects the rollback. `docs/guarantees.md` documents this limitation.
            self.settings.repair.tombstone_grace_ms = NO_REPAIR.tombstone_grace_ms;
        }
        self
    }

    /// Returns true if the plan's faults can make a disk lose acknowledged writes.
    pub fn may_lose_data(&self) -> bool {
        let skips_fsync = self.settings.durability == Durability::Os;
        self.faults.contains_any(&DATA_LOSS_FAULTS)
            || (skips_fsync && self.faults.contains(FaultKind::PowerLoss))
    }

    /// Returns true if, under the plan's faults, strict-quorum reads must observe a write that `w`
    /// nodes acknowledged. Wipes are tolerated, because a wiped node does not count towards quorums
    /// until it is rebuilt.
    pub fn guarantees_quorum_reads(&self, w: u32) -> bool {
        let quorum_breaking_faults = [
            FaultKind::LyingDisk,
            FaultKind::DiskRollback,
            FaultKind::Corruption,
            FaultKind::Remove,
            FaultKind::Join,
            FaultKind::Leave,
            FaultKind::ClonedNode,
            FaultKind::IsolatedBootstrap,
        ];
        let detectable_data_loss_faults = [FaultKind::Wipe, FaultKind::SnapshotRollback];
        let survives_data_loss = self.faults.contains_any(&detectable_data_loss_faults)
            && self.settings.durability == Durability::Synced
            && !self.faults.contains_any(&quorum_breaking_faults)
            && w >= MIN_DURABLE_ACKS;
        survives_data_loss || !self.may_lose_data()
    }

    pub(super) fn fault_interval_ms(&self) -> u64 {
        match self.tempo {
            // Replication makes progress only while two sites work at the same time.
            Tempo::Hectic => 60 * self.settings.site_count as u64,
            Tempo::Calm => 2_000,
        }
    }

    pub(super) fn request_gap_ms(&self, random_value: u64) -> u64 {
        match self.tempo {
            Tempo::Hectic => (random_value % 32).saturating_sub(16),
            Tempo::Calm => 50 + random_value % 600,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_destructive_strict_seeds_keep_the_linearizability_check() {
        let plans = (0..5_000).map(|seed| SimulationPlan::from_seed(seed, Tempo::Hectic));
        let plans: Vec<_> =
            plans.filter(|plan| plan.has_strict_table && plan.may_lose_data()).collect();
        let count_plans_with = |kinds: &[FaultKind]| {
            let plans = plans.iter();
            plans.filter(|plan| plan.faults.contains_any(kinds)).count()
        };
        let (rollback_plan_count, plan_count) =
            (count_plans_with(&SILENT_ROLLBACK_FAULTS), plans.len());
        assert!(
            rollback_plan_count * 10 < plan_count * 3,
            "{rollback_plan_count} of {plan_count} are unchecked"
        );
        for kind in SILENT_ROLLBACK_FAULTS {
            assert!(count_plans_with(&[kind]) * 20 > plan_count, "{kind:?} is too rare");
        }
    }
}
