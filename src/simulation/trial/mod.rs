//! Module simulation: runs a user's module in a simulated cluster of real state machines, under
//! fault injection.
//!
//! Clients concurrently write the module's samples (or apply its operations) on all nodes, with and
//! without a causal context, so that versions are merged in many orders. The [`ledger`] records the
//! inputs of each value.
//!
//! Checked properties: values derived from the same writes are equal, regardless of merge order;
//! every merge returns a value; after the faults end, all replicas store the same bytes and all
//! nodes return the same response.
//!
//! Guarantees: the same module, seed and plan reproduce the same run. Every merge in a
//! counterexample was computed by the module itself, for a node or for the checker. A run without a
//! counterexample reports its stats and never claims that the module is correct.
//!
//! [`derivation`] models how values were computed, `shrink` minimizes a counterexample, [`report`]
//! formats it, and [`module`] runs the module in the sandbox.

pub mod derivation;
pub mod ledger;
pub mod module;
mod shrink;
pub mod tell;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use self::derivation::{Asking, Guest, Made, Number};
use self::ledger::{Figures, Finding, Ledger};
pub use self::shrink::shrink;
use super::check::settle;
use super::faults::{FaultKind, FaultSet, Nemesis};
use super::guests::Scene;
use super::plan::{SimulationPlan, Tempo};
use super::{Settings, Violation, World};
use crate::clock::Dice;
use crate::protocol::catalog::{
    Catalog, Digest, Lawfulness, ModuleInfo, ModuleKind, TableDefinition,
};
use crate::protocol::context::Context;
use crate::protocol::effect::{GuestRequest, RequestId};
use crate::protocol::id::{ItemKey, TableId};
use crate::protocol::message::{Ask, ItemRequest, Response};
use crate::protocol::siblings::SiblingSet;

/// Maximum simulated duration of one round; longer simulations run several rounds, each on a new
/// cluster. A round is long enough for every fault kind to occur several times, and short enough
/// that values have few enough writes to check.
pub const ROUND_MS: u64 = 6_000;
/// Number of clients. Each client reuses the causal contexts that it has received.
const CLIENTS: usize = 4;
const ITEMS: usize = 2;
const PACE_MS: u64 = 60;
const FORMS_WITHIN_MS: u64 = 60_000;
/// Maximum time that a read may take once the cluster has healed.
const READ_MS: u64 = 11_000;
/// Number of different orders in which the final check merges the remaining siblings.
const ORDERS: usize = 4;
/// Maximum number of a value's writes that the final check merges in a single call.
const MAX_WRITES: usize = 96;
/// Actor limit of a causal context. High enough to avoid truncation, which would cause anomalies
/// that are not the module's fault.
const MAX_ACTORS: u32 = 1_000;

/// Faults allowed in a module simulation: those that neither lose acknowledged writes nor change
/// the membership.
pub const FAULTS: [FaultKind; 14] = [
    FaultKind::Delay,
    FaultKind::Loss,
    FaultKind::Duplication,
    FaultKind::OneWay,
    FaultKind::Partition,
    FaultKind::Clog,
    FaultKind::SlowNode,
    FaultKind::SlowDisk,
    FaultKind::Pause,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::TornWrites,
    FaultKind::ClockStep,
    FaultKind::ClockDrift,
];

/// The module being simulated, with its metadata and sample inputs.
pub struct Subject {
    pub guest: Rc<dyn Guest>,
    pub digest: Digest,
    pub kind: ModuleKind,
    pub eager: bool,
    /// Values or operations for clients to write. Never empty.
    pub pool: Vec<Bytes>,
    /// True if the samples are generic rather than the module's own, so the module may reject them.
    pub lenient: bool,
}

/// Parameters for one round of a module simulation.
#[derive(Clone, Copy, Debug)]
pub struct ClusterPlan {
    pub seed: u64,
    pub nodes: usize,
    pub lasts_ms: u64,
    pub faults: FaultSet,
    /// Whether to record an event trace for each item.
    pub story: bool,
}

impl ClusterPlan {
    /// Derives a plan from a seed. Enables about half of the fault kinds (swarm testing), because
    /// faults can mask each other.
    pub fn of_seed(seed: u64, nodes: usize, lasts_ms: u64) -> Self {
        let mut dice = Dice::from_seed(seed ^ 0x7472_6961_6c21_2121);
        let faults = FAULTS.into_iter().filter(|_| dice.next_u64().is_multiple_of(2));
        let faults = faults.fold(FaultSet::NONE, FaultSet::with);
        ClusterPlan { seed, nodes, lasts_ms, faults, story: false }
    }

    /// Splits a simulation of the given total duration into rounds, and returns a plan for each.
    pub fn rounds(seed: u64, nodes: usize, lasts_ms: u64) -> Vec<ClusterPlan> {
        let count = lasts_ms.div_ceil(ROUND_MS).max(1);
        (0..count)
            .map(|round| {
                let left_ms = lasts_ms - round * ROUND_MS;
                ClusterPlan::of_seed(seed.wrapping_add(round), nodes, left_ms.min(ROUND_MS))
            })
            .collect()
    }
}

/// The reason that a simulation round failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Trouble {
    /// The module violated a merge law or returned an error.
    Module(Finding),
    /// The cluster did not converge, or its replicas or responses differ.
    Cluster(Violation),
}

/// The outcome and stats of one simulation round.
pub struct Played {
    pub trouble: Option<Trouble>,
    /// Simulated time at which the round failed or finished.
    pub at_ms: u64,
    pub ledger: Box<Ledger>,
    pub figures: Figures,
    pub simulated_ms: u64,
    pub asked: u64,
    pub acknowledged: u64,
    pub unavailable: u64,
    pub faults: BTreeMap<FaultKind, u64>,
    /// The last events before the failure, if the plan enabled tracing.
    pub story: Vec<String>,
}

/// The simulated tables: name, and the sibling count above which a write triggers a merge.
const TABLES: [(&str, Option<u32>); 3] =
    [("trial-1", Some(1)), ("trial-3", Some(3)), ("trial", None)];

fn propose(subject: &Subject) -> impl Fn(&mut Catalog) + 'static {
    let info = ModuleInfo {
        digest: subject.digest,
        size_bytes: 0,
        kind: subject.kind,
        eager: subject.eager,
        summary: "the module under trial".into(),
        version: "1".into(),
        // Declare the module lawful. Otherwise nodes would not merge eagerly, which would hide its
        // bugs.
        lawfulness: Lawfulness::NoCounterexample { cases: 0 },
        built_in: false,
    };
    move |catalog| {
        catalog.propose_reconciler("trial", info.clone());
        for (name, fold_above) in TABLES {
            let definition = TableDefinition {
                reconciler: Some("trial".into()),
                fold_above,
                max_actors: MAX_ACTORS,
                ..TableDefinition::default()
            };
            catalog.propose_table(name, definition);
        }
    }
}

struct Item {
    table: &'static str,
    key: Vec<u8>,
}

struct Run<'a> {
    subject: &'a Subject,
    plan: ClusterPlan,
    world: World,
    dice: Dice,
    items: Vec<Item>,
    /// The latest causal context, indexed by client and then by item.
    held: Vec<Vec<Context>>,
    pending: BTreeMap<RequestId, (usize, usize, bool)>,
    asked: u64,
    acknowledged: u64,
    unavailable: u64,
}

/// Builds the template for requests that the checker sends directly to the module.
fn asking(subject: &Subject) -> Asking {
    Asking {
        request: GuestRequest {
            digest: subject.digest,
            table: TABLES[0].0.into(),
            key: ItemKey::new(TableId(0), b"-", None),
            siblings: Vec::new(),
            operation: None,
            check: false,
            render: false,
            max_output_bytes: TableDefinition::default().max_value_bytes,
            others: Arc::default(),
            is_stand_in: false,
        },
    }
}

/// Runs one simulation round on a new cluster.
pub fn play(subject: &Subject, plan: ClusterPlan) -> Played {
    let ledger = Ledger::new(subject.guest.clone(), asking(subject), subject.lenient);
    let ledger = Box::new(ledger);
    let scene = Scene { tables: Rc::new(propose(subject)), ledger: Some(ledger) };
    let settings: Settings = SimulationPlan::new(Tempo::Hectic, plan.nodes).settings;
    let mut run = Run {
        subject,
        plan,
        world: World::of(plan.seed, settings, scene),
        dice: Dice::from_seed(plan.seed ^ 0x6d6f_6475_6c65_2121),
        items: Vec::new(),
        held: Vec::new(),
        pending: BTreeMap::new(),
        asked: 0,
        acknowledged: 0,
        unavailable: 0,
    };
    if plan.story {
        run.world.keep_story();
    }
    for (table, _) in TABLES {
        for number in 0..ITEMS {
            let key = format!("k{number}").into_bytes();
            run.items.push(Item { table, key });
        }
    }
    run.held = vec![vec![Context::new(); run.items.len()]; CLIENTS];
    let mut nemesis = None;
    let outcome = run.live(&mut nemesis);
    let at_ms = run.world.now_ms;
    let ledger = run.world.scene.ledger.take().expect("put there above");
    let trouble = match (&ledger.finding, outcome) {
        (Some(finding), _) => Some(Trouble::Module(finding.clone())),
        (None, Err(violation)) => Some(Trouble::Cluster(violation)),
        (None, Ok(())) => None,
    };
    let item = match &trouble {
        Some(Trouble::Module(finding)) => {
            Some(ledger.all[shrink::subject_of(finding)].item.clone())
        }
        Some(Trouble::Cluster(violation)) => violation.item.clone(),
        None => None,
    };
    let story = match &trouble {
        Some(_) => run.world.story(item.as_ref()),
        None => Vec::new(),
    };
    Played {
        trouble,
        at_ms,
        figures: ledger.figures,
        ledger,
        simulated_ms: run.world.now_ms,
        asked: run.asked,
        acknowledged: run.acknowledged,
        unavailable: run.unavailable,
        faults: nemesis.map_or_else(BTreeMap::new, |nemesis| nemesis.counts),
        story,
    }
}

impl Run<'_> {
    fn below(&mut self, bound: usize) -> usize {
        (self.dice.next_u64() % bound as u64) as usize
    }

    fn ledger(&mut self) -> &mut Ledger {
        let ledger = self.world.scene.ledger.as_deref_mut();
        ledger.expect("a trial has a ledger until it is over")
    }

    fn is_over(&mut self) -> bool {
        self.ledger().finding.is_some() || self.world.violation.is_some()
    }

    fn violation(&self, item: Option<usize>, what: String) -> Violation {
        let item = item.map(|item| &self.items[item]);
        let item = item.and_then(|item| {
            let id = self.world.table_id(item.table)?;
            Some(ItemKey::new(id, &item.key, None))
        });
        Violation { invariant: 2, item, at_ms: self.world.now_ms, what }
    }

    fn live(&mut self, nemesis: &mut Option<Nemesis>) -> Result<(), Violation> {
        if !self.world.run_until(FORMS_WITHIN_MS, World::is_settled) {
            return Err(self.violation(None, "no cluster formed".to_owned()));
        }
        let plan = self.plan;
        let nemesis =
            nemesis.insert(Nemesis::new(plan.seed, plan.faults, PACE_MS, &mut self.world));
        let until_ms = self.world.now_ms + plan.lasts_ms;
        while self.world.now_ms < until_ms {
            nemesis.act(&mut self.world);
            self.ask();
            // The delay is often zero, so that several writes get the same timestamp.
            let gap_ms = (self.dice.next_u64() % 32).saturating_sub(16);
            self.world.run(gap_ms);
            self.collect();
            if self.is_over() {
                return self.outcome();
            }
        }
        nemesis.end_all(&mut self.world);
        self.world.heal();
        self.world.run(2_000);
        self.collect();
        settle(&mut self.world, false)?;
        for item in 0..self.items.len() {
            self.look_at(item)?;
            if self.is_over() {
                break;
            }
        }
        self.outcome()
    }

    fn outcome(&self) -> Result<(), Violation> {
        match &self.world.violation {
            Some(violation) => Err(violation.clone()),
            None => Ok(()),
        }
    }

    /// Sends a random request from a random client to a random node, unless that node is down.
    fn ask(&mut self) {
        let (client, item) = (self.below(CLIENTS), self.below(self.items.len()));
        let node = self.below(self.world.len());
        if !self.world.is_up(node) {
            return;
        }
        let sample = self.below(self.subject.pool.len());
        let sample = self.subject.pool[sample].clone();
        let context = match self.below(2) {
            0 => Context::new(),
            _ => self.held[client][item].clone(),
        };
        let ask = match (self.below(8), self.subject.kind) {
            (0 | 1, _) => Ask::Get { raw: false },
            (_, ModuleKind::DataType | ModuleKind::StrictType | ModuleKind::EditedType) => {
                Ask::Operate { operation: sample }
            }
            (2, ModuleKind::Reconciler) => Ask::Delete { client: Some(context) },
            (_, ModuleKind::Reconciler) => Ask::Put {
                client: context,
                content_type: content_type(&sample).into(),
                value: sample,
                representation: false,
            },
        };
        let writes = !matches!(ask, Ask::Get { .. });
        let (r, w) = (1 + self.below(3) as u32, 1 + self.below(3) as u32);
        let Item { table, key } = &self.items[item];
        let id = self.world.ask(node, table, key, |request| ItemRequest { ask, r, w, ..request });
        self.asked += u64::from(writes);
        self.pending.insert(id, (client, item, writes));
    }

    fn collect(&mut self) {
        for (id, response) in std::mem::take(&mut self.world.responses) {
            let Some((client, item, writes)) = self.pending.remove(&id) else {
                continue;
            };
            let held = &mut self.held[client][item];
            match response {
                Response::Value(value) => *held = value.context,
                Response::Siblings { set, .. } => *held = set.context().clone(),
                Response::Written { context } => *held = context,
                Response::Absent { context } => *held = context.unwrap_or_default(),
                Response::Refused(_) => {
                    self.unavailable += u64::from(writes);
                    continue;
                }
                Response::Explained(_) => unreachable!("nobody asks for explanations"),
            }
            self.acknowledged += u64::from(writes);
        }
    }

    fn read(&mut self, node: usize, item: usize, raw: bool) -> Result<Response, Violation> {
        let Item { table, key } = &self.items[item];
        let n = self.world.len().min(3) as u32;
        let id = self.world.ask(node, table, key, |request| ItemRequest {
            ask: Ask::Get { raw },
            r: n,
            strict: true,
            timeout_ms: 10_000,
            ..request
        });
        self.world.run_until(READ_MS, |world| world.responses.contains_key(&id));
        match self.world.responses.remove(&id) {
            None | Some(Response::Refused(_)) => {
                Err(self.violation(Some(item), "a read of a healed cluster was refused".to_owned()))
            }
            Some(response) => Ok(response),
        }
    }

    /// Checks that all replicas of an item are identical, that all nodes return the same value, and
    /// that the remaining siblings merge to that value in any order.
    fn look_at(&mut self, item: usize) -> Result<(), Violation> {
        let set = match self.read(0, item, true)? {
            Response::Siblings { set, .. } => set,
            _ => SiblingSet::new(),
        };
        let mut first = None;
        for node in 0..self.world.len() {
            let Item { table, key } = &self.items[item];
            let n = self.world.len().min(3);
            let primaries = self.world.preference(table, key);
            let is_primary = primaries[..n].contains(&self.world.node_id(node));
            if is_primary && self.world.stored(node, table, key) != set {
                let name = format!("{table}/{}", key.escape_ascii());
                let what = format!("{name} differs on n{node} once everything has healed");
                return Err(self.violation(Some(item), what));
            }
            let answer = match self.read(node, item, false)? {
                Response::Value(value) => Some(value.value),
                _ => None,
            };
            let first = first.get_or_insert_with(|| answer.clone());
            if *first != answer {
                let what = format!("n{node} gives another answer than n0, of the same siblings");
                return Err(self.violation(Some(item), what));
            }
        }
        self.fold_all_ways(&set);
        Ok(())
    }

    /// Checks that the remaining siblings merge to the same value in several orders and groupings,
    /// and when all their writes are merged in one call.
    fn fold_all_ways(&mut self, set: &SiblingSet) {
        let at_ms = self.world.now_ms;
        let orders: Vec<u64> = (0..64).map(|_| self.dice.next_u64()).collect();
        let ledger = self.ledger();
        let numbers = set.siblings().map(|(dot, version)| ledger.version(dot, version));
        let Some(numbers) = numbers.collect::<Option<Vec<Number>>>() else {
            return;
        };
        let Some(&first) = numbers.first() else {
            return;
        };
        let item = ledger.all[first].item.clone();
        let whole = match numbers.len() {
            1 => first,
            _ => match ledger.fold(&item, Made::Folded, numbers.clone(), at_ms) {
                Ok(whole) => whole,
                // The preceding client reads have already hit and reported this merge failure.
                Err(_) => return,
            },
        };
        for turn in 0..ORDERS {
            let mut order = numbers.clone();
            // Start with reverse dot order, which is untested because nodes merge in dot order.
            order.sort_by_key(|number| std::cmp::Reverse(ledger.all[*number].sibling.dot));
            let shuffled = if turn == 0 { 0 } else { order.len() };
            for at in (1..shuffled).rev() {
                let other = orders[(turn * 16 + at) % orders.len()] as usize % (at + 1);
                order.swap(at, other);
            }
            ledger.hold_against(whole, Made::FoldedAsListed, order.clone());
            // Merge pairwise, like a replica that receives the versions one at a time.
            let mut met = order[0];
            for (place, next) in order.iter().enumerate().skip(1) {
                if place + 1 == order.len() {
                    ledger.hold_against(whole, Made::Folded, vec![met, *next]);
                } else if let Ok(folded) = ledger.fold(&item, Made::Folded, vec![met, *next], at_ms)
                {
                    met = folded;
                }
            }
        }
        let writes: BTreeSet<Number> = ledger.all[whole].writes.clone();
        let mut at_once: Vec<Number> = writes.into_iter().collect();
        let all_of_it = at_once.len() <= MAX_WRITES;
        at_once.drain(..at_once.len().saturating_sub(MAX_WRITES));
        if !all_of_it {
            // For a CRDT, merging the current siblings with earlier states that they subsume must
            // not change the result. This does not hold for a plain reconciler.
            if self.subject.kind == ModuleKind::Reconciler {
                return;
            }
            at_once.extend(
                numbers
                    .iter()
                    .filter(|number| !at_once.contains(number))
                    .copied()
                    .collect::<Vec<_>>(),
            );
        }
        self.ledger().hold_against(whole, Made::Folded, at_once);
    }
}

/// Returns the content type that clients send with a sample: JSON if it parses, otherwise binary.
fn content_type(sample: &[u8]) -> &'static str {
    match serde_json::from_slice::<serde::de::IgnoredAny>(sample) {
        Ok(_) => "application/json",
        Err(_) => "application/octet-stream",
    }
}
