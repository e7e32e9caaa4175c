//! Fault injection: chooses which faults occur, when, and for how long.
//!
//! Guarantees:
//! - The same seed and fault kinds produce the same faults.
//! - Every fault ends, at the latest in [`Nemesis::heal_all`]. No fault starts while
//!   `MAX_ACTIVE_FAULTS` are active.
//! - Only one disk loses data at a time, and it is rebuilt before the next fault, because no
//!   guarantee survives the loss of two of three replicas.
//!
//! To add a fault, extend [`FaultKind`], inject it in the `injection` module and, if it has a
//! duration, undo it in `Nemesis::heal`.

mod injection;

use std::collections::BTreeMap;

use crate::clocks::NodeClock;
pub use crate::fault_kinds::{FaultKind, FaultSet, UnknownFault};
use crate::random::Choose;
use kinfold_base::clock::SeededRng;
use kinfold_store::memory::{FILE_COUNT, StoreSnapshot};

use crate::members::NodeRole;
use crate::module_runner::ModuleBehavior;
use crate::{Simulation, detection};

/// Maximum number of concurrent faults. With more, the cluster makes no progress and the run tests
/// nothing.
const MAX_ACTIVE_FAULTS: usize = 4;
/// Maximum injected wall clock offset, in seconds.
const MAX_CLOCK_OFFSET_S: i64 = 3_600;
/// Maximum injected clock drift: ten times the drift of a bad quartz oscillator.
const MAX_DRIFT_PPM: u32 = 1_000;
/// Maximum number of random draws to find a fault kind that the run enables.
const MAX_FAULT_DRAWS: u32 = 4;
/// Maximum duration of a fault, as a multiple of the mean interval between faults.
const MAX_DURATION_INTERVALS: u64 = 15;

/// The action that ends an injected fault.
#[derive(Clone, Debug)]
enum HealAction {
    ResetNetwork(FaultKind),
    RestoreLinks(Vec<(usize, usize)>),
    UnclogLinks(Vec<(usize, usize)>),
    RestoreSecret,
    RestoreNodeSpeed(usize),
    RestoreDiskSpeed(usize),
    Resume(usize),
    Restart(usize),
    FreeDiskSpace(usize),
    StopReadErrors(usize),
    HealStorage(usize, FaultKind),
    RestoreModules(usize),
    /// Cuts the power of a node whose disk has been ignoring fsync.
    LoseWriteCache(usize),
}

/// Injects and heals the faults of a run, like Jepsen's nemesis.
pub struct Nemesis {
    rng: SeededRng,
    enabled_faults: FaultSet,
    /// Mean interval between faults. Fault durations scale with it.
    fault_interval_ms: u64,
    next_fault_ms: u64,
    /// Heal actions of the active faults, ordered by due time.
    scheduled_heals: BTreeMap<(u64, u64), HealAction>,
    heal_sequence: u64,
    /// Number of faults injected, by kind.
    pub fault_counts: BTreeMap<FaultKind, u64>,
    /// Whether a disk has lost data. No new fault is injected until that disk's data is rebuilt
    /// from other replicas.
    has_data_loss: bool,
    /// Number of times that nodes had discarded their Raft data when the fault injector last
    /// checked. An increase counts as data loss.
    seen_raft_store_resets: u64,
    /// Number of nodes that may still be added.
    remaining_joins: usize,
    /// A disk snapshot of a running node: the node, the earliest restore time and the contents.
    pending_rollback: Option<(usize, u64, StoreSnapshot)>,
}

impl Nemesis {
    pub fn new(
        seed: u64,
        enabled_faults: FaultSet,
        fault_interval_ms: u64,
        sim: &mut Simulation,
    ) -> Self {
        let mut nemesis = Nemesis {
            rng: SeededRng::from_seed(seed ^ 0x6e65_6d65_7369_7321),
            enabled_faults,
            fault_interval_ms,
            next_fault_ms: sim.now_ms,
            scheduled_heals: BTreeMap::new(),
            heal_sequence: 0,
            fault_counts: BTreeMap::new(),
            has_data_loss: false,
            seen_raft_store_resets: 0,
            remaining_joins: 2,
            pending_rollback: None,
        };
        // Enable periodic admission checks for faults that can confuse a node's identity.
        let identity_faults =
            [FaultKind::ClonedNode, FaultKind::IsolatedBootstrap, FaultKind::Wipe];
        sim.rechecks_admission = enabled_faults.contains_any(&identity_faults);
        if enabled_faults.contains(FaultKind::ClockDrift) {
            for node in 0..sim.len() {
                let offset_us = if node < sim.settings.max_wrong_clocks {
                    nemesis.random_clock_offset_us()
                } else {
                    0
                };
                let drift_ppm = nemesis.rng.below(u64::from(MAX_DRIFT_PPM) + 1) as u32;
                sim.nodes[node].clock = NodeClock { offset_us, drift_ppm };
                nemesis.count_fault(FaultKind::ClockDrift);
            }
        }
        nemesis
    }

    fn random_node(&mut self, sim: &Simulation) -> usize {
        self.rng.index(sim.len())
    }

    fn random_clock_offset_us(&mut self) -> i64 {
        let offset_range_us = 2 * MAX_CLOCK_OFFSET_S * 1_000_000 + 1;
        self.rng.below(offset_range_us as u64) as i64 - MAX_CLOCK_OFFSET_S * 1_000_000
    }

    fn count_fault(&mut self, kind: FaultKind) {
        *self.fault_counts.entry(kind).or_default() += 1;
    }

    /// Returns true if a disk has lost data and no faults are active, so that the lost data should
    /// now be rebuilt from other replicas.
    pub fn needs_rebuild(&self) -> bool {
        self.has_data_loss && self.scheduled_heals.is_empty()
    }

    /// Records that all lost data has been rebuilt, which allows new faults.
    pub fn mark_rebuilt(&mut self) {
        self.has_data_loss = false;
    }

    /// Heals the faults that are due to end, and injects the next fault if it is due.
    pub fn step(&mut self, sim: &mut Simulation) {
        while let Some(entry) = self.scheduled_heals.first_entry() {
            if entry.key().0 > sim.now_ms {
                break;
            }
            let heal_action = entry.remove();
            self.heal(sim, heal_action);
        }
        self.has_data_loss |= sim.strict_store_resets > self.seen_raft_store_resets;
        self.seen_raft_store_resets = sim.strict_store_resets;
        if sim.now_ms < self.next_fault_ms {
            return;
        }
        self.next_fault_ms = sim.now_ms + 1 + self.rng.below(2 * self.fault_interval_ms);
        let Some(kind) = self.choose_fault() else { return };
        if self.scheduled_heals.len() < MAX_ACTIVE_FAULTS && !self.has_data_loss {
            self.inject(sim, kind);
        }
    }

    /// Picks a random enabled fault kind, or `None` if every draw hits a disabled kind.
    ///
    /// Draws include disabled kinds, so that disabling one kind barely changes the rest of the
    /// fault schedule. Some draws of `Partition` become `WrongSecret`, which also isolates a node.
    fn choose_fault(&mut self) -> Option<FaultKind> {
        let use_wrong_secret =
            self.heal_sequence % 2 == 1 || !self.enabled_faults.contains(FaultKind::Partition);
        (0..MAX_FAULT_DRAWS).find_map(|_| {
            let kind_index = self.rng.below(FaultKind::WrongSecret as u64) as usize;
            let kind = match FaultKind::ALL[kind_index] {
                FaultKind::Partition if use_wrong_secret => FaultKind::WrongSecret,
                kind => kind,
            };
            let is_enabled = |kind: &FaultKind| self.enabled_faults.contains(*kind);
            let drawn_kind = Some(kind).filter(is_enabled);
            drawn_kind.or(Some(FaultKind::ALL[kind_index]).filter(is_enabled))
        })
    }

    /// Heals all active faults.
    pub fn heal_all(&mut self, sim: &mut Simulation) {
        for (_, heal_action) in std::mem::take(&mut self.scheduled_heals) {
            self.heal(sim, heal_action);
        }
    }

    fn schedule_random_heal(
        &mut self,
        sim: &mut Simulation,
        kind: FaultKind,
        heal_action: HealAction,
    ) {
        let duration_ms = match kind {
            // Keep most pauses short enough that the failure detector should tolerate them.
            FaultKind::Pause if self.rng.below(3) > 0 => {
                self.rng.below(detection::TOLERATED_PAUSE_MS.min(2 * self.fault_interval_ms)) + 1
            }
            _ => {
                self.fault_interval_ms / 2
                    + self.rng.below(MAX_DURATION_INTERVALS * self.fault_interval_ms)
            }
        };
        if let HealAction::Resume(node) = heal_action {
            if duration_ms <= detection::TOLERATED_PAUSE_MS {
                sim.failure_detector_stats.short_pauses += 1;
            } else {
                sim.record_node_fault(node);
            }
        }
        self.schedule_heal(sim, duration_ms, heal_action);
    }

    fn schedule_heal(&mut self, sim: &Simulation, delay_ms: u64, heal_action: HealAction) {
        self.heal_sequence += 1;
        self.scheduled_heals.insert((sim.now_ms + delay_ms, self.heal_sequence), heal_action);
    }

    fn heal(&mut self, sim: &mut Simulation, heal_action: HealAction) {
        sim.trace_event(None, || format!("heal: {heal_action:?}"));
        match heal_action {
            HealAction::ResetNetwork(FaultKind::Delay) => {
                sim.network.delay_max_ms = None;
                sim.record_cluster_fault();
            }
            HealAction::ResetNetwork(FaultKind::Loss) => {
                sim.network.extra_loss_percent = 0;
                sim.record_cluster_fault();
            }
            HealAction::ResetNetwork(_) => sim.network.extra_duplication_percent = 0,
            HealAction::RestoreLinks(links) => {
                for (from, to) in links {
                    sim.network.restore_link(from, to);
                    sim.record_link_fault(from, to);
                }
            }
            HealAction::UnclogLinks(links) => {
                for (from, to) in links {
                    let frames = sim.network.resume_link(from, to);
                    sim.release_frames(frames);
                    sim.record_link_fault(from, to);
                }
            }
            HealAction::RestoreNodeSpeed(node) => {
                sim.nodes[node].slowdown_factor = 1;
                sim.record_node_fault(node);
            }
            HealAction::RestoreDiskSpeed(node) => sim.nodes[node].disk.slowdown_factor = 1,
            HealAction::RestoreSecret => sim.network.wrong_secret_nodes.clear(),
            HealAction::Resume(node) => sim.resume(node),
            HealAction::Restart(node) => {
                let scheduled_crash = sim.nodes[node].scheduled_crash.take();
                if scheduled_crash.is_some_and(|crash| crash.tears_writes) {
                    sim.nodes[node].disk.slowdown_factor = 1;
                }
                let should_restart =
                    matches!(sim.nodes[node].role, NodeRole::Member | NodeRole::Leaving);
                if should_restart && !sim.is_up(node) {
                    sim.start(node);
                }
            }
            HealAction::FreeDiskSpace(node) => sim.nodes[node].disk.is_full = false,
            HealAction::StopReadErrors(node) => sim.nodes[node].disk.read_error_percent = 0,
            HealAction::HealStorage(node, kind) => {
                sim.nodes[node].disk.storage().expect("the fault began there").heal(kind)
            }
            HealAction::RestoreModules(node) => {
                sim.nodes[node].module_behavior = ModuleBehavior::Normal
            }
            HealAction::LoseWriteCache(node) => {
                if sim.is_up(node) {
                    sim.terminate(node, true);
                }
                let torn_file = self.rng.below(2 * u64::from(FILE_COUNT)) as u32;
                let torn_file = Some(torn_file).filter(|file| *file < FILE_COUNT);
                sim.nodes[node].disk.lose_write_cache(torn_file);
                let duration_ms = 1 + self.rng.below(2 * self.fault_interval_ms);
                self.schedule_heal(sim, duration_ms, HealAction::Restart(node));
            }
        }
    }
}

impl Simulation {
    /// Pauses a node's process and buffers its events.
    pub(super) fn pause(&mut self, node: usize) {
        self.nodes[node].paused_events = Some(Vec::new());
        self.nodes[node].paused_at_ms = self.now_ms;
    }

    /// Resumes a paused node and immediately processes its buffered events.
    pub(super) fn resume(&mut self, node: usize) {
        let Some(buffered_events) = self.nodes[node].paused_events.take() else {
            return;
        };
        if self.now_ms > self.nodes[node].paused_at_ms + detection::TOLERATED_PAUSE_MS {
            self.record_node_fault(node);
        }
        for event in buffered_events {
            self.dispatch(event);
        }
    }
}
