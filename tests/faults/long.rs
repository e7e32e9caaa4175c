//! Soak test that injects random faults for a configurable time. The parent module explains how to
//! run it.
//!
//! In each round, clients work on fresh items while one or two faults are active at a time. Then
//! the cluster is healed and converges, and the histories of this and all earlier rounds are
//! checked, so that later loss of old data is detected too.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use kinfold::clock::{Clock, Dice, SystemClock};

use super::heal::{converge, full_service};
use super::isolation::{Place, place};
use super::judge::{History, judge};
use super::network::{NEEDS, Network};
use super::shim::{Shim, available};
use super::workload::{Progress, TABLES, read_all, work_on};
use crate::common::{Cluster, Plan};

const NAME: &str = "long::faults_at_random";
const NODES: usize = 4;
const STEPS: usize = 8;
/// Number of operations that must succeed between two faults.
const BETWEEN: usize = 30;
/// Maximum duration of a fault, chosen to exceed all timeouts.
const LONGEST_MS: u64 = 7_000;
const FURTHEST_S: u64 = 2 * 3_600;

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
    Alone,
    OneWay,
    Pair,
    Halves,
}

/// Injects random faults into a cluster and records recovery times.
struct Faults {
    network: Option<Network>,
    shims: Vec<Shim>,
    dice: Dice,
    /// Whether a disk was wiped since the cluster last converged. A second wipe could destroy the
    /// last replica of a write.
    wiped: bool,
    counts: BTreeMap<Fault, u64>,
    /// For each step, the fault names and the time that the cluster took to recover.
    recoveries: Vec<(String, Duration)>,
}

impl Faults {
    fn below(&mut self, bound: u64) -> u64 {
        self.dice.next_u64() % bound
    }

    fn possible(&self) -> Vec<Fault> {
        use Fault::{
            Alone, ClockStep, FailedSync, FullDisk, Halves, Kill, KillAll, OneWay, Pair, Pause,
            Wipe,
        };
        let mut faults = vec![Kill, Kill, KillAll, Pause, Pause];
        if !self.shims.is_empty() {
            faults.extend([FullDisk, FailedSync, ClockStep]);
        }
        if self.network.is_some() {
            faults.extend([Alone, OneWay, Pair, Halves]);
        }
        if !self.wiped {
            faults.push(Wipe);
        }
        faults
    }

    /// Injects one or two simultaneous faults on different nodes, heals them and waits for
    /// recovery.
    fn step(&mut self, cluster: &Cluster) {
        let clock = SystemClock::new();
        let first = self.below(NODES as u64) as usize;
        let mut faults = Vec::new();
        for turn in 0..1 + self.below(2) as usize {
            let possible = self.possible();
            let fault = possible[self.below(possible.len() as u64) as usize];
            // `KillAll` affects every node, so it is never combined with another fault.
            if faults.iter().any(|(other, _)| *other == Fault::KillAll)
                || (fault == Fault::KillAll && !faults.is_empty())
            {
                continue;
            }
            faults.push((fault, (first + turn) % NODES));
        }
        let names: Vec<String> = faults.iter().map(|(fault, _)| format!("{fault:?}")).collect();
        let names = names.join(" + ");
        for &(fault, node) in &faults {
            *self.counts.entry(fault).or_default() += 1;
            self.begin(cluster, fault, node);
        }
        let length = Duration::from_millis(200 + self.below(LONGEST_MS - 200));
        thread::sleep(length);
        for &(fault, node) in &faults {
            self.end(cluster, fault, node);
        }
        full_service(cluster);
        let took = Duration::from_millis(clock.now().monotonic_ms);
        println!("{names} at {first}: {length:?} long, full service after {took:?}");
        self.recoveries.push((names, took.saturating_sub(length)));
    }

    fn begin(&mut self, cluster: &Cluster, fault: Fault, node: usize) {
        let other = (node + 1 + self.below(NODES as u64 - 1) as usize) % NODES;
        let offset = self.below(2 * FURTHEST_S) as i64 - FURTHEST_S as i64;
        let nodes = &cluster.nodes;
        let network = self.network.as_mut();
        match fault {
            Fault::Kill => nodes[node].kill9(),
            Fault::KillAll => nodes.iter().for_each(|node| node.kill9()),
            Fault::Pause => nodes[node].pause(),
            Fault::FullDisk => self.shims[node].no_space(true),
            Fault::FailedSync => self.shims[node].fail_sync(true),
            Fault::ClockStep => self.shims[node].clock_off_by(offset),
            Fault::Wipe => {
                nodes[node].kill9();
                nodes[node].forget();
                self.wiped = true;
            }
            Fault::Alone => network.expect("possible").split(&[node]),
            Fault::OneWay => network.expect("possible").cut_one_way(node, other),
            Fault::Pair => network.expect("possible").cut(node, other),
            Fault::Halves => network.expect("possible").split(&[node, other]),
        }
    }

    fn end(&mut self, cluster: &Cluster, fault: Fault, node: usize) {
        let nodes = &cluster.nodes;
        match fault {
            Fault::Kill | Fault::Wipe => nodes[node].start(),
            Fault::KillAll => nodes.iter().for_each(|node| node.start()),
            Fault::Pause => nodes[node].resume(),
            Fault::FullDisk => self.shims[node].no_space(false),
            Fault::FailedSync => {
                assert_eq!(nodes[node].wait_end().code(), Some(74));
                self.shims[node].fail_sync(false);
                nodes[node].start();
            }
            // A clock step is not reverted.
            Fault::ClockStep => {}
            Fault::Alone | Fault::OneWay | Fault::Pair | Fault::Halves => {
                if let Some(network) = self.network.as_mut() {
                    network.heal();
                }
            }
        }
    }
}

/// Parses an environment variable as a number. Returns `None` if it is unset.
fn told(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text:?}")))
}

fn spread(of: &[Duration]) -> String {
    let mut sorted = of.to_vec();
    sorted.sort_unstable();
    match (sorted.get(sorted.len() / 2), sorted.last()) {
        (Some(half), Some(most)) => format!("p50 {half:?}, at most {most:?}"),
        _ => "none".to_owned(),
    }
}

#[test]
#[ignore = "long tier"]
fn faults_at_random() {
    let network = match place(NAME, NEEDS) {
        Place::Done => return,
        Place::Inside => Some(Network::new(NODES)),
        // Without network namespaces, run only the other faults.
        Place::Impossible => None,
    };
    let minutes = told("KINFOLD_FAULTS_MINUTES").unwrap_or(1);
    let seed = told("KINFOLD_FAULTS_SEED").unwrap_or_else(|| Dice::from_system().next_u64());
    println!("{minutes} minutes of faults; KINFOLD_FAULTS_SEED={seed} plays them again");
    let plan = Plan::with(TABLES);
    let cluster = match &network {
        Some(network) => network.prepare(plan),
        None => Cluster::prepare(NODES, plan),
    };
    let mut shims = Vec::new();
    if available() {
        for (index, node) in cluster.nodes.iter().enumerate() {
            let under = network.as_ref().map(|network| network.under(index));
            shims.push(Shim::with(node, cluster.dir(), under.unwrap_or_default()));
        }
    }
    cluster.start_all();
    let mut faults = Faults {
        network,
        shims,
        dice: Dice::from_seed(seed),
        wiped: false,
        counts: BTreeMap::new(),
        recoveries: Vec::new(),
    };
    let clock = SystemClock::new();
    let mut rounds: Vec<History> = Vec::new();
    let mut converged = Vec::new();
    while clock.now().monotonic_ms < minutes * 60_000 {
        let keys = format!("r{}-", rounds.len());
        let history = work_on(&keys, &cluster, |progress: &Progress| {
            for _ in 0..STEPS {
                progress.wait_for(BETWEEN);
                faults.step(&cluster);
            }
            progress.wait_for(BETWEEN);
        });
        rounds.push(history);
        let paths: BTreeSet<&str> = rounds.iter().flat_map(History::paths).collect();
        converged.push(converge(&cluster, paths));
        faults.wiped = false;
        for (round, history) in rounds.iter().enumerate() {
            for node in &cluster.nodes {
                let verdict = judge(history, &read_all(node.http(), history));
                if round + 1 == rounds.len() && node.name == "a" {
                    println!("round {round}: {verdict}");
                }
                assert!(
                    verdict.wrong.is_empty(),
                    "KINFOLD_FAULTS_SEED={seed}, round {round} as node {} sees it after {} more: \
                     {verdict}\n{}",
                    node.name,
                    rounds.len() - 1 - round,
                    verdict.wrong.join("\n")
                );
            }
        }
    }
    let mut all = History::default();
    rounds.into_iter().for_each(|history| all.extend(history));
    let (operations, available) = all.availability();
    println!(
        "seed {seed}: {} rounds, {operations} operations, {:.2} % of them went well ({:?})",
        converged.len(),
        available * 100.0,
        all.tally
    );
    println!("faults: {:?}", faults.counts);
    println!("healed → converged: {}", spread(&converged));
    let mut by_kind: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for (kind, took) in &faults.recoveries {
        by_kind.entry(kind).or_default().push(*took);
    }
    println!("end of a fault → full service:");
    for (kind, took) in by_kind {
        println!("  {kind}: {} times, {}", took.len(), spread(&took));
    }
}
