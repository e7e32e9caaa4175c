//! Injects each kind of fault.
//!
//! A fault that is not applicable, for example because its node is down, only advances the random
//! number generator.

use super::{FaultKind, HealAction, Nemesis};
use crate::Simulation;
use crate::disk::Durability;
use crate::event_loop::ScheduledCrash;
use crate::module_runner::ModuleBehavior;
use crate::random::Choose;
use crate::storage::MEMORY_ONLY_FAULTS;

/// Latency multiplier of a slow node or disk.
const SLOWDOWN_FACTOR: u64 = 20;
/// How long a node is paused when its clone starts: several seconds longer than the failure
/// detector's timeout.
const CLONE_SOURCE_PAUSE_MS: u64 = 15_000;
/// Maximum number of events that a node processes between the scheduling of a crash and the crash
/// itself.
const CRASH_WITHIN_EVENTS: u64 = 100;
/// Nodes leave or are removed only above this cluster size, so that every partition keeps three
/// primaries.
const MIN_MEMBERS: usize = 3;
/// Minimum age of a disk snapshot at restore time, in gossip rounds. After this long, peers have
/// seen heartbeat numbers higher than any recorded in the snapshot, which lets them detect the
/// rollback.
const MIN_SNAPSHOT_AGE_ROUNDS: u64 = 15;

/// Returns true if the node is running and has no scheduled crash.
fn is_healthy(sim: &Simulation, node: usize) -> bool {
    sim.is_up(node) && sim.nodes[node].scheduled_crash.is_none()
}

fn cut_links(sim: &mut Simulation, links: Vec<(usize, usize)>) -> HealAction {
    for &(from, to) in &links {
        sim.network.cut_link(from, to);
    }
    HealAction::RestoreLinks(links)
}

impl Nemesis {
    /// Injects a fault of the given kind at a random node and schedules its heal action.
    pub(super) fn inject(&mut self, sim: &mut Simulation, kind: FaultKind) {
        let node = self.random_node(sim);
        let storage = sim.nodes[node].disk.storage();
        let heal_action = match kind {
            _ if storage.is_some() && MEMORY_ONLY_FAULTS.contains(&kind) => None,
            FaultKind::DiskFull
            | FaultKind::ReadErrors
            | FaultKind::TornWrites
            | FaultKind::Corruption
                if let Some(storage) = storage =>
            {
                storage.inject(kind);
                self.has_data_loss |= kind == FaultKind::Corruption;
                Some(HealAction::HealStorage(node, kind))
            }
            FaultKind::Delay
            | FaultKind::Loss
            | FaultKind::Duplication
            | FaultKind::OneWayCut
            | FaultKind::Partition
            | FaultKind::WrongSecret
            | FaultKind::Clog => self.inject_network_fault(sim, kind, node),
            FaultKind::SlowNode
            | FaultKind::Pause
            | FaultKind::Kill
            | FaultKind::TornWrites
            | FaultKind::PowerLoss
            | FaultKind::ClockStep
            | FaultKind::ModuleFailure => self.inject_process_fault(sim, kind, node),
            FaultKind::SlowDisk
            | FaultKind::LyingDisk
            | FaultKind::DiskFull
            | FaultKind::ReadErrors
            | FaultKind::Wipe
            | FaultKind::DiskRollback
            | FaultKind::SnapshotRollback
            | FaultKind::Corruption => self.inject_disk_fault(sim, kind, node),
            FaultKind::ClonedNode
            | FaultKind::WrongName
            | FaultKind::IsolatedBootstrap
            | FaultKind::Join
            | FaultKind::Leave
            | FaultKind::Remove => self.inject_membership_fault(sim, kind, node),
            // Clock drift is set up once, at the start of the run.
            FaultKind::ClockDrift => None,
        };
        let Some(heal_action) = heal_action else { return };
        sim.trace_event(None, || format!("{} begins: {heal_action:?}", kind.name()));
        self.count_fault(kind);
        self.schedule_random_heal(sim, kind, heal_action);
    }

    fn inject_network_fault(
        &mut self,
        sim: &mut Simulation,
        kind: FaultKind,
        node: usize,
    ) -> Option<HealAction> {
        let heal_action = match kind {
            FaultKind::Delay => {
                sim.network.delay_max_ms = Some(20 + self.rng.below(400));
                HealAction::ResetNetwork(kind)
            }
            FaultKind::Loss => {
                sim.network.extra_loss_percent = 5 + self.rng.below(50);
                HealAction::ResetNetwork(kind)
            }
            FaultKind::Duplication => {
                sim.network.extra_duplication_percent = 10 + self.rng.below(90);
                HealAction::ResetNetwork(kind)
            }
            FaultKind::OneWayCut => {
                let other_node = self.random_node(sim);
                if other_node == node {
                    return None;
                }
                cut_links(sim, vec![(node, other_node)])
            }
            FaultKind::Partition => {
                let links = self.random_network_partition(sim.len());
                cut_links(sim, links)
            }
            FaultKind::WrongSecret if sim.network.wrong_secret_nodes.is_empty() => {
                sim.network.wrong_secret_nodes.insert(node);
                sim.trace_event(None, || format!("n{node} has another secret"));
                HealAction::RestoreSecret
            }
            FaultKind::Clog => {
                self.stall_random_links(sim);
                return None;
            }
            _ => return None,
        };
        Some(heal_action)
    }

    fn inject_process_fault(
        &mut self,
        sim: &mut Simulation,
        kind: FaultKind,
        node: usize,
    ) -> Option<HealAction> {
        let is_healthy = is_healthy(sim, node);
        let heal_action = match kind {
            FaultKind::SlowNode if sim.nodes[node].slowdown_factor == 1 => {
                sim.nodes[node].slowdown_factor = SLOWDOWN_FACTOR;
                sim.record_node_fault(node);
                HealAction::RestoreNodeSpeed(node)
            }
            FaultKind::Pause if is_healthy && sim.nodes[node].paused_events.is_none() => {
                sim.pause(node);
                HealAction::Resume(node)
            }
            FaultKind::Kill if is_healthy => {
                let events_until_crash = 1 + self.rng.below(CRASH_WITHIN_EVENTS);
                sim.nodes[node].scheduled_crash = Some(ScheduledCrash {
                    events_until_crash,
                    drops_packets: false,
                    tears_writes: false,
                });
                HealAction::Restart(node)
            }
            FaultKind::TornWrites if is_healthy => {
                let events_until_crash = 1 + self.rng.below(CRASH_WITHIN_EVENTS);
                // Slow down the disk so that writes are queued when the crash happens.
                sim.nodes[node].disk.slowdown_factor = SLOWDOWN_FACTOR;
                sim.nodes[node].scheduled_crash = Some(ScheduledCrash {
                    events_until_crash,
                    drops_packets: true,
                    tears_writes: true,
                });
                HealAction::Restart(node)
            }
            FaultKind::PowerLoss if is_healthy => {
                sim.terminate(node, true);
                if sim.settings.durability == Durability::Os {
                    self.has_data_loss = true;
                    let incarnation = self.rng.next_u64();
                    if sim.storage_factory.is_none() {
                        sim.nodes[node].disk.lose_unsynced_writes(incarnation);
                    }
                }
                HealAction::Restart(node)
            }
            FaultKind::ClockStep => {
                let node = node % sim.settings.max_wrong_clocks.min(sim.len());
                sim.nodes[node].clock.offset_us = self.random_clock_offset_us();
                sim.trace_event(None, || format!("the clock of n{node} is set"));
                self.count_fault(kind);
                return None;
            }
            FaultKind::ModuleFailure => {
                let unavailable = [ModuleBehavior::Missing, ModuleBehavior::Overloaded][node % 2];
                sim.nodes[node].module_behavior =
                    [ModuleBehavior::Trap, ModuleBehavior::Decline, unavailable]
                        [self.rng.below(3) as usize];
                HealAction::RestoreModules(node)
            }
            _ => return None,
        };
        Some(heal_action)
    }

    fn inject_disk_fault(
        &mut self,
        sim: &mut Simulation,
        kind: FaultKind,
        node: usize,
    ) -> Option<HealAction> {
        let is_healthy = is_healthy(sim, node);
        let heal_action = match kind {
            FaultKind::SlowDisk => {
                sim.nodes[node].disk.slowdown_factor = SLOWDOWN_FACTOR;
                HealAction::RestoreDiskSpeed(node)
            }
            FaultKind::LyingDisk if is_healthy => {
                sim.nodes[node].disk.ignore_fsync();
                self.has_data_loss = true;
                HealAction::LoseWriteCache(node)
            }
            FaultKind::DiskFull => {
                sim.nodes[node].disk.is_full = true;
                HealAction::FreeDiskSpace(node)
            }
            FaultKind::ReadErrors => {
                sim.nodes[node].disk.read_error_percent = 20 + self.rng.below(81);
                HealAction::StopReadErrors(node)
            }
            FaultKind::Wipe if is_healthy => {
                sim.lose_disk(node);
                self.has_data_loss = true;
                sim.trace_event(None, || format!("the disk of n{node} is wiped"));
                // Schedule no restart: the wiped node restarts once no other fault is active, so
                // that all other replicas are available for its rebuild.
                self.count_fault(kind);
                return None;
            }
            FaultKind::DiskRollback if is_healthy => {
                let choice = self.rng.below(8) as usize;
                // Either save a disk image or roll back to an earlier one.
                if choice < 2 || !sim.nodes[node].disk.can_restore() {
                    sim.nodes[node].disk.save_image();
                    return None;
                }
                sim.terminate(node, false);
                sim.nodes[node].disk.restore(choice);
                self.has_data_loss = true;
                HealAction::Restart(node)
            }
            FaultKind::SnapshotRollback if sim.members().contains(&node) => {
                return self.inject_snapshot_rollback(sim, node);
            }
            FaultKind::Corruption if is_healthy => {
                let choice = self.rng.next_u64();
                if sim.corrupt_random_row(node, choice) {
                    sim.corrupt_strict_item(node, choice);
                    self.has_data_loss = true;
                    self.count_fault(kind);
                }
                return None;
            }
            _ => return None,
        };
        Some(heal_action)
    }

    /// Takes a disk snapshot of a running node, or rolls back to the pending snapshot if it is old
    /// enough.
    fn inject_snapshot_rollback(
        &mut self,
        sim: &mut Simulation,
        node: usize,
    ) -> Option<HealAction> {
        let saved_snapshot =
            self.pending_rollback.take().filter(|(source_node, ..)| sim.is_up(*source_node));
        let Some((source_node, restore_at_ms, disk_image)) = saved_snapshot else {
            // Randomize how old the snapshot is when restored, so that some snapshots predate
            // deletes whose tombstones have been garbage-collected.
            let age_ms = MIN_SNAPSHOT_AGE_ROUNDS * sim.settings.gossip_interval_ms;
            let restore_at_ms = sim.now_ms + age_ms * (1 + self.rng.below(5));
            let disk_image = sim.nodes[node].disk.memory().snapshot();
            self.pending_rollback =
                is_healthy(sim, node).then_some((node, restore_at_ms, disk_image));
            return None;
        };
        if sim.now_ms < restore_at_ms {
            self.pending_rollback = Some((source_node, restore_at_ms, disk_image));
            return None;
        }
        sim.terminate(source_node, false);
        sim.nodes[source_node].disk.memory().restore(disk_image);
        self.has_data_loss = true;
        Some(HealAction::Restart(source_node))
    }

    fn inject_membership_fault(
        &mut self,
        sim: &mut Simulation,
        kind: FaultKind,
        node: usize,
    ) -> Option<HealAction> {
        let is_healthy = is_healthy(sim, node);
        match kind {
            FaultKind::ClonedNode
                if is_healthy && self.remaining_joins > 0 && sim.members().contains(&node) =>
            {
                self.remaining_joins -= 1;
                self.has_data_loss = true;
                self.count_fault(kind);
                if self.rng.below(2) == 0 && sim.nodes[node].paused_events.is_none() {
                    // Pause the original node until its peers consider it dead, so that the clone
                    // is allowed to join the cluster.
                    sim.pause(node);
                    self.schedule_heal(sim, CLONE_SOURCE_PAUSE_MS, HealAction::Resume(node));
                }
                sim.start_clone(node);
            }
            FaultKind::WrongName if is_healthy => {
                sim.terminate(node, false);
                sim.start_with_wrong_name(node);
                return Some(HealAction::Restart(node));
            }
            FaultKind::IsolatedBootstrap if sim.is_up(0) && sim.members().contains(&0) => {
                sim.terminate(0, false);
                sim.wipe_disk(0);
                self.has_data_loss = true;
                let other_nodes = 1..sim.len();
                let links =
                    other_nodes.flat_map(|other_node| [(0, other_node), (other_node, 0)]).collect();
                let heal_action = cut_links(sim, links);
                sim.start(0);
                return Some(heal_action);
            }
            FaultKind::Join if self.remaining_joins > 0 => {
                self.remaining_joins -= 1;
                sim.join_node();
                self.count_fault(kind);
            }
            FaultKind::Leave => {
                let may_leave = is_healthy && sim.members().len() > MIN_MEMBERS;
                if may_leave && sim.leave(node) {
                    self.count_fault(kind);
                }
            }
            FaultKind::Remove
                if sim.members().len() > MIN_MEMBERS && sim.members().contains(&node) =>
            {
                sim.fail_permanently(node);
                self.has_data_loss = true;
                self.count_fault(kind);
            }
            _ => {}
        }
        None
    }

    /// Returns the directed links to cut for a random network partition.
    fn random_network_partition(&mut self, node_count: usize) -> Vec<(usize, usize)> {
        let side_by_node: Vec<bool> = (0..node_count).map(|_| self.rng.below(2) == 0).collect();
        // The partition may have a bridge node that reaches both sides, and may be asymmetric.
        let bridge_node = self.rng.below(2 * node_count as u64) as usize;
        let is_asymmetric = self.rng.below(4) == 0;
        let mut links = Vec::new();
        for from in 0..node_count {
            for to in 0..node_count {
                let is_separated = side_by_node[from] != side_by_node[to]
                    && from != bridge_node
                    && to != bridge_node;
                if is_separated && (!is_asymmetric || side_by_node[from]) {
                    links.push((from, to));
                }
            }
        }
        links
    }

    /// Stalls random links of a random subset of nodes and releases them in random order
    /// (FoundationDB's swizzle-clogging).
    fn stall_random_links(&mut self, sim: &mut Simulation) {
        for node in 0..sim.len() {
            if self.rng.below(3) > 0 {
                continue;
            }
            let links: Vec<(usize, usize)> = (0..sim.len())
                .filter(|&other| other != node)
                .flat_map(|other| [(node, other), (other, node)])
                .filter(|_| self.rng.below(3) > 0)
                .collect();
            for &(from, to) in &links {
                sim.network.stall_link(from, to);
            }
            let delay_ms = self.rng.below(4 * self.fault_interval_ms) + 1;
            self.schedule_heal(sim, delay_ms, HealAction::UnclogLinks(links));
        }
        sim.trace_event(None, || "swizzle-clogging".to_owned());
        self.count_fault(FaultKind::Clog);
    }
}
