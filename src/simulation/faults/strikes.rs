//! Injects each kind of fault.
//!
//! A fault that is not applicable, for example because its node is down, only advances the random
//! number generator.

use super::super::World;
use super::super::disk::Durability;
use super::super::guests::Modules;
use super::super::play::Doom;
use super::{Cure, FaultKind, Nemesis};

/// Latency multiplier of a slow node or disk.
const SLOWNESS: u64 = 20;
/// How long a node is paused when its clone starts: several seconds longer than the failure
/// detector's timeout.
const TAKEN_FOR_DEAD_MS: u64 = 15_000;
/// A scheduled crash happens within this many of the node's events.
const CRASH_WITHIN_EVENTS: u64 = 100;
/// Nodes leave or are removed only above this cluster size, so that every partition keeps three
/// primaries.
const MEMBERS_LEFT: usize = 3;
/// Minimum age of a disk snapshot when it is restored, in gossip rounds. By then, peers have seen
/// heartbeats beyond the snapshot's lease and can detect the rollback.
const SNAPSHOT_ROUNDS: u64 = 15;

/// Returns true if the node is running and has no scheduled crash.
fn is_well(world: &World, node: usize) -> bool {
    world.is_up(node) && world.nodes[node].doomed.is_none()
}

fn cut(world: &mut World, links: Vec<(usize, usize)>) -> Cure {
    for &(from, to) in &links {
        world.network.cut(from, to);
    }
    Cure::Mend(links)
}

impl Nemesis {
    /// Injects a fault of the given kind at a random node and schedules its heal action.
    pub(super) fn strike(&mut self, world: &mut World, kind: FaultKind) {
        let node = self.node(world);
        let cure = match kind {
            FaultKind::Delay
            | FaultKind::Loss
            | FaultKind::Duplication
            | FaultKind::OneWay
            | FaultKind::Partition
            | FaultKind::WrongSecret
            | FaultKind::Clog => self.strike_network(world, kind, node),
            FaultKind::SlowNode
            | FaultKind::Pause
            | FaultKind::Kill
            | FaultKind::TornWrites
            | FaultKind::PowerLoss
            | FaultKind::ClockStep
            | FaultKind::Modules => self.strike_process(world, kind, node),
            FaultKind::SlowDisk
            | FaultKind::LyingDisk
            | FaultKind::DiskFull
            | FaultKind::ReadErrors
            | FaultKind::Wipe
            | FaultKind::OldCopy
            | FaultKind::Snapshot
            | FaultKind::Corruption => self.strike_disk(world, kind, node),
            FaultKind::Twin
            | FaultKind::WrongName
            | FaultKind::Founding
            | FaultKind::Join
            | FaultKind::Leave
            | FaultKind::Remove => self.strike_members(world, kind, node),
            // Clock drift is set up once, at the start of the run.
            FaultKind::ClockDrift => None,
        };
        let Some(cure) = cure else { return };
        world.tell(None, || format!("{} begins: {cure:?}", kind.name()));
        self.count(kind);
        self.until(world, kind, cure);
    }

    fn strike_network(&mut self, world: &mut World, kind: FaultKind, node: usize) -> Option<Cure> {
        let cure = match kind {
            FaultKind::Delay => {
                world.network.delay_max_ms = Some(20 + self.below(400));
                Cure::KindNetwork(kind)
            }
            FaultKind::Loss => {
                world.network.extra_loss = 5 + self.below(50);
                Cure::KindNetwork(kind)
            }
            FaultKind::Duplication => {
                world.network.extra_duplication = 10 + self.below(90);
                Cure::KindNetwork(kind)
            }
            FaultKind::OneWay => {
                let other = self.node(world);
                if other == node {
                    return None;
                }
                cut(world, vec![(node, other)])
            }
            FaultKind::Partition => {
                let links = self.partition(world.len());
                cut(world, links)
            }
            FaultKind::WrongSecret if world.network.strangers.is_empty() => {
                world.network.strangers.insert(node);
                world.tell(None, || format!("n{node} has another secret"));
                Cure::RightSecret
            }
            FaultKind::Clog => {
                self.swizzle(world);
                return None;
            }
            _ => return None,
        };
        Some(cure)
    }

    fn strike_process(&mut self, world: &mut World, kind: FaultKind, node: usize) -> Option<Cure> {
        let is_well = is_well(world, node);
        let cure = match kind {
            FaultKind::SlowNode if world.nodes[node].slowness == 1 => {
                world.nodes[node].slowness = SLOWNESS;
                world.trouble_node(node);
                Cure::QuickNode(node)
            }
            FaultKind::Pause if is_well && world.nodes[node].paused.is_none() => {
                world.pause(node);
                Cure::Resume(node)
            }
            FaultKind::Kill if is_well => {
                let after_events = 1 + self.below(CRASH_WITHIN_EVENTS);
                world.nodes[node].doomed = Some(Doom { after_events, silent: false, torn: false });
                Cure::Start(node)
            }
            FaultKind::TornWrites if is_well => {
                let after_events = 1 + self.below(CRASH_WITHIN_EVENTS);
                // Slow down the disk so that writes are queued when the crash happens.
                world.nodes[node].disk.slowness = SLOWNESS;
                world.nodes[node].doomed = Some(Doom { after_events, silent: true, torn: true });
                Cure::Start(node)
            }
            FaultKind::PowerLoss if is_well => {
                world.end(node, true);
                if world.settings.durability == Durability::Os {
                    self.destroyed = true;
                    let incarnation = self.dice.next_u64();
                    world.nodes[node].disk.lose_unsynced(incarnation);
                }
                Cure::Start(node)
            }
            FaultKind::ClockStep => {
                let node = node % world.settings.wrong_clocks.min(world.len());
                world.nodes[node].clock.offset_us = self.clock_error_us();
                world.tell(None, || format!("the clock of n{node} is set"));
                self.count(kind);
                return None;
            }
            FaultKind::Modules => {
                world.nodes[node].modules =
                    [Modules::Trap, Modules::Decline, Modules::Missing][self.below(3) as usize];
                Cure::WorkingModules(node)
            }
            _ => return None,
        };
        Some(cure)
    }

    fn strike_disk(&mut self, world: &mut World, kind: FaultKind, node: usize) -> Option<Cure> {
        let is_well = is_well(world, node);
        let cure = match kind {
            FaultKind::SlowDisk => {
                world.nodes[node].disk.slowness = SLOWNESS;
                Cure::QuickDisk(node)
            }
            FaultKind::LyingDisk if is_well => {
                world.nodes[node].disk.lie();
                self.destroyed = true;
                Cure::Truth(node)
            }
            FaultKind::DiskFull => {
                world.nodes[node].disk.full = true;
                Cure::Room(node)
            }
            FaultKind::ReadErrors => {
                world.nodes[node].disk.failing_reads = 20 + self.below(81);
                Cure::ReadableDisk(node)
            }
            FaultKind::Wipe if is_well => {
                world.end(node, false);
                world.wipe(node);
                self.destroyed = true;
                world.tell(None, || format!("the disk of n{node} is wiped"));
                // The node restarts only when no other fault is active, so that it can be rebuilt
                // from all other primaries.
                self.count(kind);
                return None;
            }
            FaultKind::OldCopy if is_well => {
                let choice = self.below(8) as usize;
                // Either save a disk image or roll back to an earlier one.
                if choice < 2 || !world.nodes[node].disk.can_restore() {
                    world.nodes[node].disk.back_up();
                    return None;
                }
                world.end(node, false);
                world.nodes[node].disk.restore(choice);
                self.destroyed = true;
                Cure::Start(node)
            }
            FaultKind::Snapshot if world.members().contains(&node) => {
                return self.strike_snapshot(world, node);
            }
            FaultKind::Corruption if is_well => {
                let choice = self.dice.next_u64();
                if world.damage_any(node, choice) {
                    world.damage_strict(node, choice);
                    self.destroyed = true;
                    self.count(kind);
                }
                return None;
            }
            _ => return None,
        };
        Some(cure)
    }

    /// Takes a disk snapshot of a running node, or rolls back to the pending snapshot if it is old
    /// enough.
    fn strike_snapshot(&mut self, world: &mut World, node: usize) -> Option<Cure> {
        let taken = self.snapshot.take().filter(|(of, ..)| world.is_up(*of));
        let Some((of, ripe_ms, copy)) = taken else {
            // Vary the age, so that some snapshots predate tombstones that have since been
            // collected.
            let age_ms = SNAPSHOT_ROUNDS * world.settings.gossip_interval_ms;
            let ripe_ms = world.now_ms + age_ms * (1 + self.below(5));
            let copy = world.nodes[node].disk.store.snapshot();
            self.snapshot = is_well(world, node).then_some((node, ripe_ms, copy));
            return None;
        };
        if world.now_ms < ripe_ms {
            self.snapshot = Some((of, ripe_ms, copy));
            return None;
        }
        world.end(of, false);
        world.nodes[of].disk.store.restore(copy);
        self.destroyed = true;
        Some(Cure::Start(of))
    }

    fn strike_members(&mut self, world: &mut World, kind: FaultKind, node: usize) -> Option<Cure> {
        let is_well = is_well(world, node);
        match kind {
            FaultKind::Twin if is_well && self.joiners > 0 && world.members().contains(&node) => {
                self.joiners -= 1;
                self.destroyed = true;
                self.count(kind);
                if self.below(2) == 0 && world.nodes[node].paused.is_none() {
                    // Pause the original until it is considered dead, so that its clone is
                    // admitted.
                    world.pause(node);
                    self.ends_in(world, TAKEN_FOR_DEAD_MS, Cure::Resume(node));
                }
                world.start_twin(node);
            }
            FaultKind::WrongName if is_well => {
                world.end(node, false);
                world.start_misnamed(node);
                return Some(Cure::Start(node));
            }
            FaultKind::Founding if world.is_up(0) && world.members().contains(&0) => {
                world.end(0, false);
                world.wipe(0);
                self.destroyed = true;
                let others = 1..world.len();
                let links = others.flat_map(|other| [(0, other), (other, 0)]).collect();
                let cure = cut(world, links);
                world.start(0);
                return Some(cure);
            }
            FaultKind::Join if self.joiners > 0 => {
                self.joiners -= 1;
                world.join();
                self.count(kind);
            }
            FaultKind::Leave => {
                let may_leave = is_well && world.members().len() > MEMBERS_LEFT;
                if may_leave && world.leave(node) {
                    self.count(kind);
                }
            }
            FaultKind::Remove
                if world.members().len() > MEMBERS_LEFT && world.members().contains(&node) =>
            {
                world.condemn(node);
                self.destroyed = true;
                self.count(kind);
            }
            _ => {}
        }
        None
    }

    /// Returns the directed links to cut for a random network partition.
    fn partition(&mut self, nodes: usize) -> Vec<(usize, usize)> {
        let side: Vec<bool> = (0..nodes).map(|_| self.below(2) == 0).collect();
        // The partition may have a bridge node that reaches both sides, and may be asymmetric.
        let bridge = self.below(2 * nodes as u64) as usize;
        let one_way = self.below(4) == 0;
        let mut links = Vec::new();
        for from in 0..nodes {
            for to in 0..nodes {
                let apart = side[from] != side[to] && from != bridge && to != bridge;
                if apart && (!one_way || side[from]) {
                    links.push((from, to));
                }
            }
        }
        links
    }

    /// Stalls random links of a random subset of nodes and releases them in random order
    /// (FoundationDB's swizzle-clogging).
    fn swizzle(&mut self, world: &mut World) {
        for node in 0..world.len() {
            if self.below(3) > 0 {
                continue;
            }
            let links: Vec<(usize, usize)> = (0..world.len())
                .filter(|&other| other != node)
                .flat_map(|other| [(node, other), (other, node)])
                .filter(|_| self.below(3) > 0)
                .collect();
            for &(from, to) in &links {
                world.network.clog(from, to);
            }
            let in_ms = self.below(4 * self.pace_ms) + 1;
            self.ends_in(world, in_ms, Cure::Free(links));
        }
        world.tell(None, || "swizzle-clogging".to_owned());
        self.count(FaultKind::Clog);
    }
}
