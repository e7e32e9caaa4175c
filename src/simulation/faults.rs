//! Fault injection: chooses which faults occur, when, and for how long.
//!
//! Guarantees:
//! - The same seed and fault kinds produce the same faults.
//! - Every fault ends, at the latest in [`Nemesis::heal_all`]. No fault starts while
//!   `MAX_ACTIVE_FAULTS` are active.
//! - Only one disk loses data at a time, and it is rebuilt before the next fault, because no
//!   guarantee survives the loss of two of three replicas.
//!
//! To add a fault, extend [`FaultKind`] and its `name`, inject it in the `injection` module and, if
//! it has a duration, undo it in `Nemesis::heal`.

mod strikes;

use std::collections::BTreeMap;

use super::clocks::NodeClock;
use super::guests::Modules;
pub use super::kinds::{FaultKind, FaultSet, UnknownFault};
use super::members::Standing;
use super::{World, detection};
use crate::clock::Dice;
use crate::store::memory::{FILES, Snapshot};

/// Maximum number of concurrent faults. With more, the cluster makes no progress and the run tests
/// nothing.
const MAX_AT_ONCE: usize = 4;
/// Maximum injected wall clock offset, in seconds.
const CLOCK_OFF_S: i64 = 3_600;
/// Maximum injected clock drift: ten times the drift of a bad quartz oscillator.
const MAX_DRIFT_PPM: u32 = 1_000;
/// Maximum number of random draws to find a fault kind that the run enables.
const DRAWS: u32 = 4;
/// Maximum duration of a fault, as a multiple of the mean interval between faults.
const LASTS_PACES: u64 = 15;

/// The action that ends an injected fault.
#[derive(Clone, Debug)]
enum Cure {
    KindNetwork(FaultKind),
    Mend(Vec<(usize, usize)>),
    Free(Vec<(usize, usize)>),
    RightSecret,
    QuickNode(usize),
    QuickDisk(usize),
    Resume(usize),
    Start(usize),
    Room(usize),
    ReadableDisk(usize),
    WorkingModules(usize),
    /// Cuts the power of a node whose disk has been ignoring fsync.
    Truth(usize),
}

/// Injects and heals the faults of a run, like Jepsen's nemesis.
pub struct Nemesis {
    dice: Dice,
    kinds: FaultSet,
    /// Mean interval between faults. Fault durations scale with it.
    pace_ms: u64,
    next_ms: u64,
    /// Heal actions of the active faults, ordered by due time.
    cures: BTreeMap<(u64, u64), Cure>,
    struck: u64,
    /// Number of faults injected, by kind.
    pub counts: BTreeMap<FaultKind, u64>,
    /// Whether a disk has lost data. No new fault is injected until it is rebuilt.
    destroyed: bool,
    /// The simulation's count of strict store resets at the previous step.
    set_aside: u64,
    /// Number of nodes that may still be added.
    joiners: usize,
    /// A disk snapshot of a running node: the node, the earliest restore time and the contents.
    snapshot: Option<(usize, u64, Snapshot)>,
}

impl Nemesis {
    pub fn new(seed: u64, kinds: FaultSet, pace_ms: u64, world: &mut World) -> Self {
        let mut nemesis = Nemesis {
            dice: Dice::from_seed(seed ^ 0x6e65_6d65_7369_7321),
            kinds,
            pace_ms,
            next_ms: world.now_ms,
            cures: BTreeMap::new(),
            struck: 0,
            counts: BTreeMap::new(),
            destroyed: false,
            set_aside: 0,
            joiners: 2,
            snapshot: None,
        };
        // A wipe counts too, because an isolated node with an empty disk may bootstrap a second
        // cluster.
        let mistakes = [FaultKind::Twin, FaultKind::Founding, FaultKind::Wipe];
        world.may_be_mistaken = kinds.has_any(&mistakes);
        if kinds.has(FaultKind::ClockDrift) {
            for node in 0..world.len() {
                let offset_us = match node < world.settings.wrong_clocks {
                    true => nemesis.clock_error_us(),
                    false => 0,
                };
                let drift_ppm = nemesis.below(u64::from(MAX_DRIFT_PPM) + 1) as u32;
                world.nodes[node].clock = NodeClock { offset_us, drift_ppm };
                nemesis.count(FaultKind::ClockDrift);
            }
        }
        nemesis
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.dice.next_u64() % bound.max(1)
    }

    fn node(&mut self, world: &World) -> usize {
        self.below(world.len() as u64) as usize
    }

    fn clock_error_us(&mut self) -> i64 {
        let span = 2 * CLOCK_OFF_S * 1_000_000 + 1;
        self.below(span as u64) as i64 - CLOCK_OFF_S * 1_000_000
    }

    fn count(&mut self, kind: FaultKind) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// Returns true if a disk has lost data and no faults are active, so that it should be rebuilt
    /// now.
    pub fn wants_refill(&self) -> bool {
        self.destroyed && self.cures.is_empty()
    }

    /// Records that all lost data has been rebuilt, which allows new faults.
    pub fn refilled(&mut self) {
        self.destroyed = false;
    }

    /// Heals the faults that are due to end, and injects the next fault if it is due.
    pub fn act(&mut self, world: &mut World) {
        while let Some(entry) = self.cures.first_entry() {
            if entry.key().0 > world.now_ms {
                break;
            }
            let cure = entry.remove();
            self.end(world, cure);
        }
        self.destroyed |= world.strict_set_aside > self.set_aside;
        self.set_aside = world.strict_set_aside;
        if world.now_ms < self.next_ms {
            return;
        }
        self.next_ms = world.now_ms + 1 + self.below(2 * self.pace_ms);
        let Some(kind) = self.draw() else { return };
        if self.cures.len() < MAX_AT_ONCE && !self.destroyed {
            self.strike(world, kind);
        }
    }

    /// Picks an enabled fault kind, or `None` if all draws miss. Drawing from all kinds means that
    /// disabling one kind barely changes the rest of the schedule. `WrongSecret` is a form of
    /// partition and alternates with `Partition`.
    fn draw(&mut self) -> Option<FaultKind> {
        let is_strangers_turn = self.struck % 2 == 1 || !self.kinds.has(FaultKind::Partition);
        (0..DRAWS).find_map(|_| {
            let choice = self.below(FaultKind::WrongSecret as u64) as usize;
            let kind = match FaultKind::ALL[choice] {
                FaultKind::Partition if is_strangers_turn => FaultKind::WrongSecret,
                kind => kind,
            };
            let is_there = |kind: &FaultKind| self.kinds.has(*kind);
            let drawn = Some(kind).filter(is_there);
            drawn.or(Some(FaultKind::ALL[choice]).filter(is_there))
        })
    }

    /// Heals all active faults.
    pub fn end_all(&mut self, world: &mut World) {
        for (_, cure) in std::mem::take(&mut self.cures) {
            self.end(world, cure);
        }
    }

    fn until(&mut self, world: &mut World, kind: FaultKind, cure: Cure) {
        let lasts_ms = match kind {
            // Keep most pauses short enough that the failure detector should tolerate them.
            FaultKind::Pause if self.below(3) > 0 => {
                self.below(detection::FORGIVEN_PAUSE_MS.min(2 * self.pace_ms)) + 1
            }
            _ => self.pace_ms / 2 + self.below(LASTS_PACES * self.pace_ms),
        };
        if let Cure::Resume(node) = cure {
            if lasts_ms <= detection::FORGIVEN_PAUSE_MS {
                world.detection.short_pauses += 1;
            } else {
                world.trouble_node(node);
            }
        }
        self.ends_in(world, lasts_ms, cure);
    }

    fn ends_in(&mut self, world: &World, in_ms: u64, cure: Cure) {
        self.struck += 1;
        self.cures.insert((world.now_ms + in_ms, self.struck), cure);
    }

    fn end(&mut self, world: &mut World, cure: Cure) {
        world.tell(None, || format!("over: {cure:?}"));
        match cure {
            Cure::KindNetwork(FaultKind::Delay) => {
                world.network.delay_max_ms = None;
                world.trouble_all();
            }
            Cure::KindNetwork(FaultKind::Loss) => {
                world.network.extra_loss = 0;
                world.trouble_all();
            }
            Cure::KindNetwork(_) => world.network.extra_duplication = 0,
            Cure::Mend(links) => {
                for (from, to) in links {
                    world.network.mend(from, to);
                    world.trouble(from, to);
                }
            }
            Cure::Free(links) => {
                for (from, to) in links {
                    let frames = world.network.free(from, to);
                    world.release(frames);
                    world.trouble(from, to);
                }
            }
            Cure::QuickNode(node) => {
                world.nodes[node].slowness = 1;
                world.trouble_node(node);
            }
            Cure::QuickDisk(node) => world.nodes[node].disk.slowness = 1,
            Cure::RightSecret => world.network.strangers.clear(),
            Cure::Resume(node) => world.resume(node),
            Cure::Start(node) => {
                let doomed = world.nodes[node].doomed.take();
                if doomed.is_some_and(|doom| doom.torn) {
                    world.nodes[node].disk.slowness = 1;
                }
                let returns =
                    matches!(world.nodes[node].standing, Standing::Member | Standing::Leaving);
                if returns && !world.is_up(node) {
                    world.start(node);
                }
            }
            Cure::Room(node) => world.nodes[node].disk.full = false,
            Cure::ReadableDisk(node) => world.nodes[node].disk.failing_reads = 0,
            Cure::WorkingModules(node) => world.nodes[node].modules = Modules::Work,
            Cure::Truth(node) => {
                if world.is_up(node) {
                    world.end(node, true);
                }
                let torn = self.below(2 * u64::from(FILES)) as u32;
                let torn = Some(torn).filter(|file| *file < FILES);
                world.nodes[node].disk.come_to_light(torn);
                let lasts_ms = 1 + self.below(2 * self.pace_ms);
                self.ends_in(world, lasts_ms, Cure::Start(node));
            }
        }
    }
}

impl World {
    /// Pauses a node's process and buffers its events.
    pub(super) fn pause(&mut self, node: usize) {
        self.nodes[node].paused = Some(Vec::new());
        self.nodes[node].paused_ms = self.now_ms;
    }

    /// Resumes a paused node and immediately processes its buffered events.
    pub(super) fn resume(&mut self, node: usize) {
        let Some(held) = self.nodes[node].paused.take() else {
            return;
        };
        if self.now_ms > self.nodes[node].paused_ms + detection::FORGIVEN_PAUSE_MS {
            self.trouble_node(node);
        }
        for event in held {
            self.happen(event);
        }
    }
}
