//! Injects the faults of the protocol simulator's plans into whole nodes.
//!
//! No fault destroys a synced write, so the checks need not allow for data loss.

use kinfold_simulated_host::{Crash, Fault};
use kinfold_simulation::faults::FaultKind::{self, *};
use kinfold_simulation::plan::{SimulationPlan, Tempo};

use crate::site::Site;

/// The faults that can be injected from outside a process that uses TCP.
const SUPPORTED_KINDS: [FaultKind; 9] =
    [Loss, Partition, Pause, Kill, PowerLoss, TornWrites, DiskFull, ReadErrors, ClockStep];
/// Maximum number of concurrent faults. Three can affect all replicas of an item.
const MAX_ACTIVE_FAULTS: u64 = 3;
/// Maximum time before the next fault. It is short, so that faults overlap.
const MAX_GAP_MS: u64 = 2_000;
/// Maximum duration of a fault: long enough for failure detection, but below `reap_after`.
const MAX_DURATION_MS: u64 = 5_000;
/// Maximum error of a wall clock. It stays below the scenarios' `reap_after`.
const MAX_CLOCK_OFFSET_MS: u64 = 2_000;

/// Injects faults while the site is active. All of them have ended when this returns.
pub async fn run(site: Site) {
    let faults = SimulationPlan::from_seed(site.cluster.random(u64::MAX), Tempo::Calm).faults;
    let kinds = Vec::from_iter(SUPPORTED_KINDS.into_iter().filter(|kind| faults.contains(*kind)));
    if !site.has_faults || kinds.is_empty() {
        return;
    }
    let spawn = |_| tokio::task::spawn_local(inject_in_turn(site.clone(), kinds.clone()));
    for task in Vec::from_iter((0..=site.cluster.random(MAX_ACTIVE_FAULTS)).map(spawn)) {
        task.await.expect("no fault panics");
    }
}

async fn inject_in_turn(site: Site, kinds: Vec<FaultKind>) {
    let cluster = &site.cluster;
    loop {
        site.sleep_up_to_ms(MAX_GAP_MS).await;
        let (node, kind) = (site.any_node(), kinds[cluster.random(kinds.len() as u64) as usize]);
        let _guard = site.lock_node(node).await;
        if !site.is_active() {
            return;
        }
        if cluster.is_running(node) {
            cluster.trace(format_args!("fault on host {node}: {}", kind.name()));
            inject(&site, node, kind).await;
            cluster.trace(format_args!("healed on host {node}: {}", kind.name()));
        }
    }
}

/// Injects a fault into a running node, and leaves the node running and intact.
async fn inject(site: &Site, node: usize, kind: FaultKind) {
    let (cluster, disk) = (&site.cluster, site.cluster.disk(node));
    let mut cut_peers = Vec::new();
    match kind {
        Partition => {
            cut_peers = site.nodes();
            cut_peers.retain(|peer| *peer != node && cluster.random(4) > 0);
            cut_peers.iter().for_each(|peer| cluster.set_partitioned(node, *peer, true));
        }
        Loss => cluster.reset_connections(node),
        Pause => cluster.set_paused(node, true),
        Kill => cluster.crash(node, Crash::Process),
        PowerLoss => cluster.crash(node, Crash::PowerLoss),
        TornWrites => disk.inject(Fault::Halt, cluster.random(100), 1),
        DiskFull => disk.set_free_bytes(Some(cluster.random(1 << 20))),
        ReadErrors => disk.inject(Fault::ReadError, cluster.random(20), 1 + cluster.random(20)),
        ClockStep => {
            let offset_ms =
                cluster.random(2 * MAX_CLOCK_OFFSET_MS) as i64 - MAX_CLOCK_OFFSET_MS as i64;
            cluster.set_clock_offset_ms(node, offset_ms);
        }
        _ => unreachable!("{kind:?} is not supported"),
    }
    site.sleep_up_to_ms(MAX_DURATION_MS).await;

    cut_peers.iter().for_each(|peer| cluster.set_partitioned(node, *peer, false));
    cluster.set_paused(node, false);
    cluster.set_clock_offset_ms(node, 0);
    disk.set_free_bytes(None);
    disk.heal();
    if !cluster.is_running(node) {
        cluster.start(node);
    }
}
