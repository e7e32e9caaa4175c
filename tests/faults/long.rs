//! Soak test that injects random faults for a configurable time. The parent module explains how to
//! run it.
//!
//! In each round, clients work on fresh items while one or two faults are active at a time. Then
//! the cluster is healed and converges, and the histories of this and all earlier rounds are
//! checked, so that later loss of old data is detected too.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use kinfold_base::clock::{Clock, SeededRng, SystemClock};

use super::checker::{History, check_history};
use super::heal::{wait_for_convergence, wait_for_recovery};
use super::isolation::{IsolationState, try_isolate};
use super::network::{NETWORK_PROBE_COMMANDS, TestNetwork};
use super::shim::{FaultShim, shim_available};
use super::workload::{
    WORKLOAD_TABLES, WorkloadProgress, read_final_state, run_workload_with_prefix,
};
use crate::common::{Cluster, ClusterConfig};

const TEST_NAME: &str = "long::faults_at_random";
const NODE_COUNT: usize = 4;
const FAULT_STEPS_PER_ROUND: usize = 8;
/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 30;
/// Maximum duration of a fault, chosen to exceed all timeouts.
const MAX_FAULT_DURATION_MS: u64 = 7_000;
const MAX_CLOCK_OFFSET_S: u64 = 2 * 3_600;

/// A kind of fault that the soak test can inject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fault {
    Kill,
    KillAll,
    Pause,
    FullDisk,
    FailedSync,
    ClockStep,
    Wipe,
    IsolateNode,
    OneWayPartition,
    CutLink,
    SplitInHalves,
}

/// Injects random faults into a cluster and records recovery times.
struct FaultInjector {
    network: Option<TestNetwork>,
    shims: Vec<FaultShim>,
    rng: SeededRng,
    /// Whether a disk was wiped since the cluster last converged. A second wipe could destroy the
    /// last replica of a write.
    has_wiped_disk: bool,
    fault_counts: BTreeMap<Fault, u64>,
    /// For each injected fault or pair of faults: the fault names and the cluster's recovery time.
    recovery_times: Vec<(String, Duration)>,
}

impl FaultInjector {
    fn new(network: Option<TestNetwork>, shims: Vec<FaultShim>, seed: u64) -> Self {
        FaultInjector {
            network,
            shims,
            rng: SeededRng::from_seed(seed),
            has_wiped_disk: false,
            fault_counts: BTreeMap::new(),
            recovery_times: Vec::new(),
        }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound
    }

    fn available_faults(&self) -> Vec<Fault> {
        use Fault::{
            ClockStep, CutLink, FailedSync, FullDisk, IsolateNode, Kill, KillAll, OneWayPartition,
            Pause, SplitInHalves, Wipe,
        };
        let mut faults = vec![Kill, Kill, KillAll, Pause, Pause];
        if !self.shims.is_empty() {
            faults.extend([FullDisk, FailedSync, ClockStep]);
        }
        if self.network.is_some() {
            faults.extend([IsolateNode, OneWayPartition, CutLink, SplitInHalves]);
        }
        if !self.has_wiped_disk {
            faults.push(Wipe);
        }
        faults
    }

    /// Chooses one or two simultaneous faults, and a different node for each.
    fn choose_faults(&mut self) -> Vec<(Fault, usize)> {
        let first = self.random_below(NODE_COUNT as u64) as usize;
        let mut faults = Vec::new();
        for index in 0..1 + self.random_below(2) as usize {
            let available_faults = self.available_faults();
            let fault = available_faults[self.random_below(available_faults.len() as u64) as usize];
            // `KillAll` affects every node, so it is never combined with another fault.
            if faults.iter().any(|(other, _)| *other == Fault::KillAll)
                || (fault == Fault::KillAll && !faults.is_empty())
            {
                continue;
            }
            self.has_wiped_disk |= fault == Fault::Wipe;
            faults.push((fault, (first + index) % NODE_COUNT));
        }
        faults
    }

    /// Injects random faults, heals them and waits for recovery.
    fn run_random_faults(&mut self, cluster: &Cluster) {
        let clock = SystemClock::new();
        let faults = self.choose_faults();
        let (_, first) = faults[0];
        let names: Vec<String> = faults.iter().map(|(fault, _)| format!("{fault:?}")).collect();
        let names = names.join(" + ");
        for &(fault, node) in &faults {
            *self.fault_counts.entry(fault).or_default() += 1;
            self.inject(cluster, fault, node);
        }
        let duration = Duration::from_millis(200 + self.random_below(MAX_FAULT_DURATION_MS - 200));
        thread::sleep(duration);
        for &(fault, node) in &faults {
            self.heal(cluster, fault, node);
        }
        wait_for_recovery(cluster);
        let elapsed = Duration::from_millis(clock.now().monotonic_ms);
        println!("{names} at {first}: {duration:?} long, full service after {elapsed:?}");
        self.recovery_times.push((names, elapsed.saturating_sub(duration)));
    }

    fn inject(&mut self, cluster: &Cluster, fault: Fault, node: usize) {
        let other = (node + 1 + self.random_below(NODE_COUNT as u64 - 1) as usize) % NODE_COUNT;
        let offset = self.random_below(2 * MAX_CLOCK_OFFSET_S) as i64 - MAX_CLOCK_OFFSET_S as i64;
        let nodes = &cluster.nodes;
        let network = self.network.as_mut();
        match fault {
            Fault::Kill => nodes[node].kill9(),
            Fault::KillAll => nodes.iter().for_each(|node| node.kill9()),
            Fault::Pause => nodes[node].pause(),
            Fault::FullDisk => self.shims[node].set_disk_full(true),
            Fault::FailedSync => self.shims[node].set_fsync_failure(true),
            Fault::ClockStep => self.shims[node].set_clock_offset(offset),
            Fault::Wipe => {
                nodes[node].kill9();
                nodes[node].wipe_data();
            }
            Fault::IsolateNode => network.expect("possible").split(&[node]),
            Fault::OneWayPartition => network.expect("possible").cut_one_way(node, other),
            Fault::CutLink => network.expect("possible").cut(node, other),
            Fault::SplitInHalves => network.expect("possible").split(&[node, other]),
        }
    }

    fn heal(&mut self, cluster: &Cluster, fault: Fault, node: usize) {
        let nodes = &cluster.nodes;
        match fault {
            Fault::Kill | Fault::Wipe => nodes[node].start(),
            Fault::KillAll => nodes.iter().for_each(|node| node.start()),
            Fault::Pause => nodes[node].resume(),
            Fault::FullDisk => self.shims[node].set_disk_full(false),
            Fault::FailedSync => {
                assert_eq!(nodes[node].wait_for_exit().code(), Some(74));
                self.shims[node].set_fsync_failure(false);
                nodes[node].start();
            }
            // A clock step is not reverted.
            Fault::ClockStep => {}
            Fault::IsolateNode | Fault::OneWayPartition | Fault::CutLink | Fault::SplitInHalves => {
                if let Some(network) = self.network.as_mut() {
                    network.heal();
                }
            }
        }
    }
}

fn format_median_and_max(durations: &[Duration]) -> String {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    match (sorted.get(sorted.len() / 2), sorted.last()) {
        (Some(median), Some(max)) => format!("p50 {median:?}, at most {max:?}"),
        _ => "none".to_owned(),
    }
}

#[test]
fn round_wipes_at_most_one_disk() {
    let wipe_counts = (0..200).map(|seed| {
        let mut injector = FaultInjector::new(None, Vec::new(), seed);
        let faults = (0..FAULT_STEPS_PER_ROUND).flat_map(|_| injector.choose_faults());
        faults.filter(|(fault, _)| *fault == Fault::Wipe).count()
    });
    assert_eq!(wipe_counts.max(), Some(1));
}

#[test]
#[ignore = "long tier"]
fn faults_at_random() {
    let network = match try_isolate(TEST_NAME, NETWORK_PROBE_COMMANDS) {
        IsolationState::CompletedInChild => return,
        IsolationState::Inside => Some(TestNetwork::new(NODE_COUNT)),
        // Without network namespaces, run only the other faults.
        IsolationState::Unsupported => None,
    };
    let minutes = kinfold_test_support::duration().map_or(1, |duration| duration.as_secs() / 60);
    let seed = kinfold_test_support::seed().unwrap_or_else(|| SeededRng::from_system().next_u64());
    println!("{minutes} minutes of faults; KINFOLD_SEED={seed} replays them");
    let config = ClusterConfig::from_toml(WORKLOAD_TABLES);
    let cluster = match &network {
        Some(network) => network.prepare(config),
        None => Cluster::prepare(NODE_COUNT, config),
    };
    let mut shims = Vec::new();
    if shim_available() {
        for (index, node) in cluster.nodes.iter().enumerate() {
            let wrapper = network.as_ref().map(|network| network.nsenter_command(index));
            shims.push(FaultShim::attach_with_wrapper(
                node,
                cluster.dir(),
                wrapper.unwrap_or_default(),
            ));
        }
    }
    cluster.start_all();
    let mut injector = FaultInjector::new(network, shims, seed);
    let clock = SystemClock::new();
    let mut rounds: Vec<History> = Vec::new();
    let mut convergence_times = Vec::new();
    while clock.now().monotonic_ms < minutes * 60_000 {
        let key_prefix = format!("r{}-", rounds.len());
        let history =
            run_workload_with_prefix(&key_prefix, &cluster, |progress: &WorkloadProgress| {
                for _ in 0..FAULT_STEPS_PER_ROUND {
                    progress.wait_for(OPS_BETWEEN_FAULTS);
                    injector.run_random_faults(&cluster);
                }
                progress.wait_for(OPS_BETWEEN_FAULTS);
            });
        rounds.push(history);
        let paths: BTreeSet<&str> = rounds.iter().flat_map(History::paths).collect();
        convergence_times.push(wait_for_convergence(&cluster, paths));
        injector.has_wiped_disk = false;
        for (round, history) in rounds.iter().enumerate() {
            for node in &cluster.nodes {
                let report = check_history(history, &read_final_state(node.http(), history));
                if round + 1 == rounds.len() && node.name == "a" {
                    println!("round {round}: {report}");
                }
                assert!(
                    report.violations.is_empty(),
                    "KINFOLD_SEED={seed}, round {round} as node {} sees it after {} more: \
                     {report}\n{}",
                    node.name,
                    rounds.len() - 1 - round,
                    report.violations.join("\n")
                );
            }
        }
    }
    let mut combined_history = History::default();
    rounds.into_iter().for_each(|history| combined_history.extend(history));
    let (operations, success_ratio) = combined_history.availability();
    println!(
        "seed {seed}: {} rounds, {operations} operations, {:.2} % succeeded ({:?})",
        convergence_times.len(),
        success_ratio * 100.0,
        combined_history.operation_counts
    );
    println!("faults: {:?}", injector.fault_counts);
    println!("healed → converged: {}", format_median_and_max(&convergence_times));
    let mut by_kind: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for (kind, elapsed) in &injector.recovery_times {
        by_kind.entry(kind).or_default().push(*elapsed);
    }
    println!("end of a fault → full service:");
    for (kind, elapsed) in by_kind {
        println!("  {kind}: {} times, {}", elapsed.len(), format_median_and_max(&elapsed));
    }
}
