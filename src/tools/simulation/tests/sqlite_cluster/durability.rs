//! Random sequences of writes, faults and operator actions, in which any copy of an item can be
//! damaged, including the last one. Clusters have one to four nodes, and tables one to three replicas.
//!
//! Each item is written once, with a value that can be found in the files. An item *may be lost* only
//! if an injected corruption hit it and left no primary with an intact copy. The checks use what users
//! see, which is reads and the data loss status:
//!
//! - Every other acknowledged item is readable in the end, and is not reported as lost. So kinfold
//!   never destroys or abandons a last copy, and crashes and I/O errors cost nothing.
//! - A missing item is reported as lost, and can be written again.
//! - The manual's remedies for a full disk work while it is full.

mod clients;
mod damage;
mod operator;
mod partial_replicas;
pub mod plan;
mod regressions;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_cluster::catalog::TableDefinition;
use kinfold_simulation::faults::FaultKind;
use kinfold_simulation::storage::Storage;
use kinfold_simulation::{FAST_REPAIR, SimSettings, Simulation};

use self::clients::Item;
use self::plan::{Action, Plan};
use crate::host::Hosts;
use crate::random::Random;
use crate::{is_tracing, log};

type Outcome<T = ()> = Result<T, String>;

struct Run {
    sim: Simulation,
    hosts: Hosts,
    random: Random,
    tables: BTreeMap<String, TableDefinition>,
    items: Vec<Item>,
    /// Each partition's preference list. It changes only while the operator waits.
    preference_lists: Vec<Vec<usize>>,
    /// The nodes whose SQLite caches may still hide a corruption.
    stale_caches: BTreeSet<usize>,
    /// Whether a corruption may have destroyed keys, so that a loss is reported for whole tables.
    has_zeroed_pages: bool,
    /// Whether two disks were lost at once, so that a possible loss may be reported.
    has_lost_write_quorum: bool,
}

/// Runs one seed. Returns the hash of its messages, and the violation if there was one.
pub fn run(seed: u64, hosts: &Hosts) -> (u64, Option<String>) {
    let plan = Plan::from_seed(seed);
    let mut run = Run::new(seed, plan.settings, hosts);
    let violation = run.execute(&plan).err();
    (run.sim.trace_hash(), run.sim.violation.map(|violation| violation.to_string()).or(violation))
}

impl Run {
    fn new(seed: u64, settings: SimSettings, hosts: &Hosts) -> Self {
        log(format_args!("{settings:?}"));
        let mut run = Run {
            sim: Simulation::with_storage(seed, settings, Some(hosts.factory(settings))),
            hosts: hosts.clone(),
            random: Random::new(seed),
            tables: BTreeMap::new(),
            items: Vec::new(),
            preference_lists: Vec::new(),
            stale_caches: BTreeSet::new(),
            has_zeroed_pages: false,
            has_lost_write_quorum: false,
        };
        if is_tracing() {
            run.sim.enable_tracing();
        }
        run
    }

    fn execute(&mut self, plan: &Plan) -> Outcome {
        self.create_tables(plan.has_strict_table)?;
        self.write_to_all_tables();
        for &(action, seed) in &plan.actions {
            self.random = Random::new(seed);
            self.perform(action)?;
        }

        self.sim.set_repair_settings(FAST_REPAIR);
        self.end_faults()?;
        self.wait_for_repairs()
    }

    fn perform(&mut self, action: Action) -> Outcome {
        let node = self.random.choose(&self.sim.members());
        log(format_args!("{action:?}, n{node}"));
        match action {
            Action::Write => self.write_to_all_tables(),
            Action::Wait => self.sim.run(self.random.choose(&[100, 1_000, 5_000])),
            Action::Kill => self.sim.crash(node),
            Action::LosePower => self.sim.terminate(node, true),
            Action::Start => {
                self.heal_disk(node);
                self.start(node);
            }
            Action::Inject(kind) => {
                self.hosts.get(node).inject(kind);
                self.write_to_all_tables();
            }
            Action::FlipBits => self.damage_random_item(false),
            Action::ZeroPages => self.damage_random_item(true),
            Action::ChangeN => self.operate(Run::change_n)?,
            Action::Join => self.operate(Run::join)?,
            Action::Decommission => self.operate(|run| run.decommission(node))?,
            Action::FillDisk(remedy) => self.operate(|run| run.remedy_full_disk(node, remedy))?,
        }
        Ok(())
    }

    fn start(&mut self, node: usize) {
        if !self.sim.is_up(node) {
            self.stale_caches.remove(&node);
            self.sim.start(node);
        }
    }

    fn heal_disk(&self, node: usize) {
        self.hosts.get(node).heal(FaultKind::DiskFull);
        self.hosts.get(node).heal(FaultKind::ReadErrors);
    }

    /// Returns a random member that is up, or `None` if all are down.
    fn live_member(&self) -> Option<usize> {
        let mut members = self.sim.members();
        members.retain(|node| self.sim.is_up(*node));
        (!members.is_empty()).then(|| self.random.choose(&members))
    }
}
