//! Runs the simulator's usual workloads, faults and checks on SQLite.

use kinfold_causality::limits::with_limits;
use kinfold_simulation::Durability;
use kinfold_simulation::explore::run_with_faults;
use kinfold_simulation::faults::{FaultKind, FaultSet};
use kinfold_simulation::plan::{DATA_LOSS_FAULTS, SimulationPlan, Tempo};
use kinfold_simulation::storage::MEMORY_ONLY_FAULTS;

use crate::host::Hosts;
use crate::random::Random;
use crate::{is_tracing, log};

/// Long enough for several restarts, and short enough for about a second of CPU time.
const DURATION_MS: u64 = 2_500;
/// The faults that reach the store. They are enabled more often than on the in-memory store.
const STORAGE_FAULTS: [FaultKind; 5] = [
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::TornWrites,
    FaultKind::DiskFull,
    FaultKind::ReadErrors,
];

fn random_plan(random: &Random) -> SimulationPlan {
    let mut plan = SimulationPlan::from_seed(random.seed(), Tempo::Hectic);
    plan.duration_ms = DURATION_MS;
    plan.records_trace = is_tracing();
    plan.settings.node_count = random.choose(&[1, 1, 3, 3, 3, 4]);
    plan.settings.partitions = plan.settings.partitions.min(4);

    let mut faults = MEMORY_ONLY_FAULTS.into_iter().fold(plan.faults, FaultSet::without);
    faults = STORAGE_FAULTS.into_iter().filter(|_| random.one_in(2)).fold(faults, FaultSet::with);
    if plan.settings.node_count == 1 {
        // The checks assume that peers restore lost data and correct a wrong clock, and that the
        // number of replicas is constant. The durability runs cover losses and growth.
        let excluded = [FaultKind::ClockStep, FaultKind::ClockDrift, FaultKind::Join];
        faults = DATA_LOSS_FAULTS.into_iter().chain(excluded).fold(faults, FaultSet::without);
        plan.settings.durability = Durability::Synced;
    }
    plan.with_faults(faults)
}

/// Runs one seed. Returns the hash of its messages, and the violation if there was one.
pub fn run(seed: u64, hosts: &Hosts) -> (u64, Option<String>) {
    let plan = random_plan(&Random::new(seed));
    log(format_args!("{plan:?}, with the faults {}", plan.faults));
    let result = with_limits(plan.limits, || {
        run_with_faults(seed, plan, Some(hosts.factory(plan.settings)))
    });
    result.trace.iter().for_each(log);
    log(format_args!(
        "{} writes, {} strict requests, {:?}",
        result.acknowledged_writes, result.strict_response_count, result.fault_counts
    ));
    (result.trace_hash, result.violation.map(|violation| violation.to_string()))
}
