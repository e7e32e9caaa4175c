//! One of several replicated clusters, and the client history that they share.

use std::collections::BTreeMap;
use std::mem::swap;

use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ClusterId;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_protocol::effect::{Input, RequestId};
use kinfold_protocol::message::{ItemRequest, Response};
use kinfold_protocol::replication::Site;

use crate::audit::StoreAudit;
use crate::history::ItemHistory;
use crate::plan::SimulationPlan;
use crate::workload::WorkloadRun;

/// Minimum time without new faults after a disk has lost data, so that its node notices the loss.
const MIN_REBUILD_MS: u64 = 2_000;

/// What the clients of all sites have written. A client can read and replace another site's write.
#[derive(Default)]
pub(super) struct SharedHistory {
    pub items: Vec<ItemHistory>,
    pub operation_count: u64,
    dot_by_value: BTreeMap<Bytes, Dot>,
    audit: StoreAudit,
}

impl SharedHistory {
    pub fn new(site: &SimSite) -> Self {
        SharedHistory { items: site.run.items.clone(), ..SharedHistory::default() }
    }

    /// Calls `action` while the site uses this history in place of its own.
    pub fn lend<R>(&mut self, site: &mut SimSite, action: impl FnOnce(&mut SimSite) -> R) -> R {
        self.swap_with(&mut site.run);
        let result = action(site);
        self.swap_with(&mut site.run);
        result
    }

    fn swap_with(&mut self, run: &mut WorkloadRun) {
        swap(&mut self.items, &mut run.items);
        // Quorums intersect only within a cluster, so these records stay with their site.
        for (shared, local) in self.items.iter_mut().zip(&mut run.items) {
            swap(&mut shared.quorum_writes, &mut local.quorum_writes);
        }
        swap(&mut self.operation_count, &mut run.operation_count);
        swap(&mut self.dot_by_value, &mut run.sim.dot_by_value);
        swap(&mut self.audit, &mut run.sim.audit);
    }
}

/// One incarnation of a node. The replication tasks that it runs end when it crashes.
#[derive(Clone, Copy)]
pub(super) struct Process {
    pub node: usize,
    incarnation: u64,
}

/// A cluster with its clients and faults.
pub(super) struct SimSite {
    pub run: WorkloadRun,
    cluster: Option<ClusterId>,
    next_request_ms: u64,
    rebuilding_since_ms: Option<u64>,
    /// The responses to the item requests of links.
    link_responses: BTreeMap<RequestId, Response>,
}

impl SimSite {
    /// Forms a cluster whose size and number of partitions depend on `index`.
    pub fn new(seed: u64, mut plan: SimulationPlan, index: usize) -> Result<Self, String> {
        plan.settings.node_count += index % 2;
        plan.settings.partitions = 2 << index;
        let run = WorkloadRun::new(seed, plan)?;
        let cluster = run.sim.machine(0).and_then(|machine| machine.membership().cluster());
        Ok(SimSite {
            run,
            cluster,
            next_request_ms: 0,
            rebuilding_since_ms: None,
            link_responses: BTreeMap::new(),
        })
    }

    /// Advances the cluster to `now_ms`, and delivers its responses.
    pub fn run_until(&mut self, now_ms: u64) {
        self.run.sim.run(now_ms.saturating_sub(self.run.sim.now_ms));
        self.link_responses.extend(self.run.collect_responses());
    }

    /// Injects the faults that are due, and sends a client request if one is due.
    pub fn step_workload(&mut self, has_clients: bool, rng: &mut SeededRng) {
        let now_ms = self.run.sim.now_ms;
        self.run.nemesis.step(&mut self.run.sim);
        if self.run.nemesis.needs_rebuild() {
            match self.rebuilding_since_ms {
                None => {
                    self.heal();
                    self.rebuilding_since_ms = Some(now_ms);
                }
                Some(since_ms)
                    if now_ms < since_ms + MIN_REBUILD_MS || self.unsettled_reason().is_some() => {}
                Some(_) => {
                    self.rebuilding_since_ms = None;
                    self.run.nemesis.mark_rebuilt();
                    self.run.sim.settings = self.run.plan.settings;
                }
            }
        } else if has_clients && now_ms >= self.next_request_ms {
            self.run.send_random_request();
            self.next_request_ms = now_ms + self.run.plan.request_gap_ms(rng.next_u64());
        }
    }

    /// Ends all faults within the cluster.
    pub fn heal(&mut self) {
        self.run.nemesis.heal_all(&mut self.run.sim);
        self.run.sim.heal();
    }

    /// Returns why the cluster is still repairing itself, or `None` if its replicas agree.
    pub fn unsettled_reason(&self) -> Option<String> {
        let sim = &self.run.sim;
        sim.instability_reason()
            .or_else(|| (sim.pending_hints() > 0).then(|| "hints are pending".to_owned()))
            .or_else(|| sim.divergence_reason())
    }

    /// Changes the `changes` setting of every table in a healed cluster.
    pub fn set_change_retention(&mut self, retention_ms: u64) {
        let sim = &mut self.run.sim;
        let node = sim.members()[0];
        let now = sim.now(node);
        let machine = sim.nodes[node].machine.as_mut().expect("the cluster is healed");
        let tables: Vec<_> = machine.tables().values().cloned().collect();
        let ((), effects) = machine.change_catalog(now, |catalog| {
            for table in tables {
                let changes = Some(retention_ms);
                catalog.set_table(
                    &table.name,
                    TableDefinition { changes, ..table.definition.clone() },
                );
            }
        });
        sim.execute_effects(node, effects);
    }

    /// Returns the join of an item's replicas.
    pub fn state_of(&self, item: &ItemHistory) -> SiblingSet {
        let mut state = SiblingSet::new();
        for node in self.run.sim.members() {
            state.sync(&self.run.sim.stored_state(node, item.table.name, &item.key));
        }
        state
    }

    /// Returns whether this site once stored a write that `remote` covers, and has lost it.
    pub fn has_lost_write_in(&self, item: &ItemHistory, remote: &SiblingSet) -> bool {
        let local = self.state_of(item);
        let mut stored_dots = self.run.sim.value_by_dot.keys();
        self.run.plan.may_lose_data()
            && stored_dots.any(|dot| remote.context().covers(*dot) && !local.context().covers(*dot))
    }

    /// Returns an item's values by dot; none if it is deleted or expired.
    pub fn live_values(&self, item: &ItemHistory) -> BTreeMap<Dot, Bytes> {
        let state = self.state_of(item);
        if state.is_expired(self.run.sim.true_time_us()) {
            return BTreeMap::new();
        }
        state.siblings().filter_map(|(dot, version)| Some((dot, version.value.clone()?))).collect()
    }

    /// Picks a random node, and returns its view of `table`. Returns `None` if the node cannot
    /// serve, or has bootstrapped another cluster.
    pub fn pick_process(&self, table: &str, rng: &mut SeededRng) -> Option<(Process, Site)> {
        let sim = &self.run.sim;
        let node = (rng.next_u64() % sim.len() as u64) as usize;
        let process = Process { node, incarnation: sim.nodes[node].incarnation };
        let machine = sim.machine(node).filter(|machine| {
            machine.readiness().is_ok()
                && machine.membership().cluster() == self.cluster
                && !self.is_paused(process)
        })?;
        Some((process, machine.replication_site(machine.tables().get(table)?.id)?))
    }

    pub fn is_paused(&self, process: Process) -> bool {
        self.run.sim.nodes[process.node].paused_events.is_some()
    }

    /// Returns a process's cluster time, or `None` if it has crashed.
    pub fn time_us(&self, Process { node, incarnation }: Process) -> Option<u64> {
        let sim = &self.run.sim;
        let machine = sim.machine(node).filter(|_| sim.nodes[node].incarnation == incarnation)?;
        Some(machine.cluster_time_us(sim.now(node)))
    }

    /// Submits a link's item requests to a node.
    pub fn execute(&mut self, process: Process, items: Vec<ItemRequest>) -> Vec<RequestId> {
        let sim = &mut self.run.sim;
        let submit = |item| {
            let request = sim.next_request_id();
            sim.step(process.node, Input::Client { request, item });
            request
        };
        items.into_iter().map(submit).collect()
    }

    /// Takes the responses to `ids`, or returns `None` until all have arrived.
    pub fn take_responses(&mut self, ids: &[RequestId]) -> Option<Vec<Response>> {
        if !ids.iter().all(|id| self.link_responses.contains_key(id)) {
            return None;
        }
        ids.iter().map(|id| self.link_responses.remove(id)).collect()
    }
}
