//! Admission checks of simulated nodes, at startup and periodically while running.
//!
//! The decisions come from the same code as in the server. A rejected start leaves the disk
//! unchanged. Peer queries take no simulated time and use no random numbers, so they do not affect
//! runs without identity faults.

use kinfold_causality::id::NodeId;
use kinfold_cluster::membership::admission::{
    AdmissionCheck, AdmissionDecision, ProcessInstance, QueryOutcome, QueryOutcomes, SoleReplicas,
    StoredIdentity,
};
use kinfold_cluster::membership::startup::{DataDirState, ItemsAction, StartupPlan};
use kinfold_cluster::membership::{
    BootstrapOptions, MembershipFault, MembershipRecord, NodeIdentity,
};
use kinfold_protocol::effect::{Address, StoreRequest, StoreResult};
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine};
use kinfold_store::copy_rows;
use kinfold_store::startup::StoredState;

use crate::members::NodeRole;
use crate::{SimEvent, Simulation, address};

/// Interval between checks of whether a node may be a cluster member. Applies to running nodes and
/// to nodes waiting to start.
const ADMISSION_INTERVAL_MS: u64 = 1_000;

impl Simulation {
    fn process_instance(&self, node: usize) -> ProcessInstance {
        let sim_node = &self.nodes[node];
        ProcessInstance {
            id: (node as u64) << 32 | sim_node.incarnation,
            moved: sim_node.role == NodeRole::Cloned,
            began_us: sim_node.started_ms * 1_000,
        }
    }

    /// Simulates node `from` asking the peer at `address` for its view of the membership, and
    /// returns the response or the connection failure.
    fn query_peer(&self, from: usize, address: &Address) -> QueryOutcome {
        let Some(&target) = self.node_by_address.get(address) else {
            return QueryOutcome::ConnectionRefused;
        };
        let sim_node = &self.nodes[target];
        let is_link_cut =
            self.network.is_blocked(from, target) || self.network.is_blocked(target, from);
        let Some(machine) = &sim_node.machine else {
            let drops_packets =
                is_link_cut || sim_node.last_crash.is_some_and(|crash| crash.drops_packets);
            return if drops_packets {
                QueryOutcome::NoResponse
            } else {
                QueryOutcome::ConnectionRefused
            };
        };
        if is_link_cut || sim_node.paused_events.is_some() {
            return QueryOutcome::NoResponse;
        }
        let report =
            machine.peer_report(&self.nodes[from].identity.name, self.process_instance(target));
        QueryOutcome::Report(Box::new(report))
    }

    fn run_admission_check(
        &self,
        node: usize,
        admission_request: &AdmissionCheck<'_>,
    ) -> AdmissionDecision {
        let mut replies = QueryOutcomes::new();
        let mut addresses_to_query = admission_request.initial_addresses();
        loop {
            for address in addresses_to_query {
                let reply = self.query_peer(node, &address);
                replies.insert(address, reply);
            }
            match admission_request.decide_admission(&replies) {
                AdmissionDecision::QueryMore(additional_addresses) => {
                    addresses_to_query = additional_addresses
                }
                decision => return decision,
            }
        }
    }

    fn admission_request<'a>(
        &self,
        node: usize,
        identity: &'a NodeIdentity,
        prior_state: Option<&'a StoredIdentity>,
        is_serving: bool,
    ) -> AdmissionCheck<'a> {
        let dir_state = self.read_data_dir(node);
        AdmissionCheck {
            identity,
            process: self.process_instance(node),
            stored_identity: prior_state,
            is_forked: false,
            disk_was_full: dir_state.disk_was_full,
            tombstone_grace_us: self.settings.repair.tombstone_grace_ms.saturating_mul(1_000),
            now_us: self.now(node).wall_us,
            is_serving,
        }
    }

    pub(super) fn read_record(&self, node: usize, name: &str) -> Option<Vec<u8>> {
        self.nodes[node].disk.record(name).expect("records are read from memory")
    }

    fn write_record(&mut self, node: usize, name: &'static str, bytes: Vec<u8>) -> StoreResult<()> {
        self.nodes[node].disk.call(StoreRequest::PutMeta { name, bytes: bytes.into() })?;
        self.on_metadata_write(node, name);
        Ok(())
    }

    fn read_data_dir(&self, node: usize) -> DataDirState {
        if let Some(storage) = self.nodes[node].disk.storage() {
            return storage.data_dir();
        }
        let membership = self.read_record(node, MEMBERSHIP_RECORD).map(|bytes| {
            Machine::decode_membership_record(&bytes).expect("the membership record is valid")
        });
        let was_full = self.nodes[node].disk.was_full_since_lease;
        DataDirState::new(membership, |name| self.read_record(node, name), was_full)
    }

    /// Empties the store of a stopped node, except for `kept` and optionally its strict tables.
    fn discard_items(&mut self, node: usize, kept: &SoleReplicas, keeps_strict_tables: bool) {
        self.strict_store_resets +=
            u64::from(!keeps_strict_tables && !self.strict_items.is_empty());
        if let Some(storage) = self.nodes[node].disk.storage() {
            return storage.archive(kept, keeps_strict_tables);
        }
        let new_disk = self.new_disk(node);
        let disk = &mut self.nodes[node].disk;
        let old_disk = std::mem::replace(disk, new_disk);
        copy_rows(old_disk.memory(), disk.memory(), kept).expect("the in-memory store cannot fail");
        if keeps_strict_tables {
            disk.replace_strict_file(old_disk.memory());
        }
    }

    /// Prepares the disk of a stopped node, and returns the membership state to start with.
    fn execute_plan(
        &mut self,
        node: usize,
        (plan, decision): (StartupPlan, &AdmissionDecision),
        mut dir_state: DataDirState,
    ) -> StoreResult<Option<MembershipRecord>> {
        let name = self.trace_name(node);
        match plan.items {
            ItemsAction::Keep | ItemsAction::Resync if plan.keeps_strict_tables => {}
            ItemsAction::Keep | ItemsAction::Resync => self.reset_strict_store(node),
            ItemsAction::Rebuild => {
                self.trace_event(None, || format!("{name} discards its outdated data"));
                let AdmissionDecision::DiscardAndRebuild { kept, .. } = decision else {
                    unreachable!("only an outdated directory is rebuilt");
                };
                self.discard_items(node, kept, plan.keeps_strict_tables);
            }
        }
        let records = dir_state.startup_records();

        let mut has_lost_data = plan.has_lost_data();
        if let Some(storage) = self.nodes[node].disk.storage() {
            has_lost_data |= storage.open()?;
            if plan.items != ItemsAction::Rebuild {
                // Opening the store may have salvaged or lost the record.
                dir_state.membership = storage.data_dir().membership;
            }
        }
        for (name, bytes) in records {
            self.write_record(node, name, bytes)?;
        }
        if has_lost_data {
            dir_state.membership.iter_mut().for_each(MembershipRecord::mark_data_lost);
        }
        Ok(dir_state.membership)
    }

    /// Runs the admission check of a starting node. Returns the membership state to start with, or
    /// `None` if the node is rejected or must wait. A waiting node retries later.
    pub(super) fn admit_starting_node(
        &mut self,
        node: usize,
    ) -> StoreResult<Option<Option<MembershipRecord>>> {
        if self.nodes[node].disk.is_full {
            // Retry the start later if the disk is full. A real server would fail to persist its
            // new incarnation number, exit, and be restarted.
            self.schedule(ADMISSION_INTERVAL_MS, node, SimEvent::RetryAdmission);
            return Ok(None);
        }
        if let Some(storage) = self.nodes[node].disk.storage() {
            storage.peek()?;
        }
        let dir_state = self.read_data_dir(node);
        let stored_identity = dir_state.stored_identity();
        let identity = self.nodes[node].identity.clone();
        let decision = self.run_admission_check(
            node,
            &self.admission_request(node, &identity, stored_identity.as_ref(), false),
        );
        if let Some(plan) = dir_state.plan_startup(&decision) {
            return self.execute_plan(node, (plan, &decision), dir_state).map(Some);
        }
        let name = self.trace_name(node);
        match decision {
            AdmissionDecision::Wait(fault) => {
                self.trace_event(None, || format!("{name} waits: {fault}"));
                self.schedule(ADMISSION_INTERVAL_MS, node, SimEvent::RetryAdmission);
                Ok(None)
            }
            AdmissionDecision::Reject(fault) => {
                self.trace_event(None, || format!("{name} is refused: {fault}"));
                if matches!(fault, MembershipFault::Removed)
                    && self.nodes[node].role == NodeRole::Leaving
                {
                    // Mark the node as removed: it had left the cluster, but lost power before
                    // persisting its departure.
                    self.nodes[node].role = NodeRole::Removed;
                }
                Ok(None)
            }
            _ => unreachable!("all peers were queried, and the node was not admitted"),
        }
    }

    /// Persists a starting node's incarnation number before the number is gossiped, as the server
    /// does. Otherwise, at the next start, peers would know a higher number than the disk, which
    /// would look like a rollback of the data directory. Also loads the stored bootstrap options.
    pub(super) fn persist_incarnation(&mut self, node: usize) -> StoreResult<()> {
        let record = self.machine(node).expect("the node is up").encode_membership_record();
        self.write_record(node, MEMBERSHIP_RECORD, record)?;

        let is_restart = self.nodes[node].incarnation > 1;
        let options = BootstrapOptions {
            require_all_seeds: self.settings.setup.requires_all_seeds || is_restart,
            origin: self.read_data_dir(node).origin(),
        };
        self.nodes[node].machine.as_mut().expect("the node is up").set_bootstrap_options(options);
        Ok(())
    }

    /// Retries the start of a node that failed the cluster admission check, unless the node has
    /// since started or been removed.
    pub(super) fn retry_admission(&mut self, node: usize, incarnation: u64) {
        let sim_node = &self.nodes[node];
        let should_restart =
            !matches!(sim_node.role, NodeRole::AwaitingRemoval | NodeRole::Removed);
        if sim_node.incarnation == incarnation && sim_node.machine.is_none() && should_restart {
            self.start(node);
        }
    }

    /// Checks again whether a running node may be a cluster member. A rejected node is stopped.
    pub(super) fn recheck_admission(&mut self, node: usize) {
        let uptime_ms = self.now_ms - self.nodes[node].started_ms;
        if !self.rechecks_admission || !uptime_ms.is_multiple_of(ADMISSION_INTERVAL_MS) {
            return;
        }
        let Some(machine) = &self.nodes[node].machine else {
            return;
        };
        let stored_identity = machine.membership().running_identity(None);
        let identity = self.nodes[node].identity.clone();
        let admission_request =
            self.admission_request(node, &identity, Some(&stored_identity), true);
        if let AdmissionDecision::Reject(_) = self.run_admission_check(node, &admission_request) {
            self.terminate(node, false);
        }
    }

    /// Starts a clone of a node at a new address, with the same name and a copy of its disk.
    pub(super) fn start_clone(&mut self, original_node: usize) {
        let clone_node = self.add_node();
        let disk_snapshot = self.nodes[original_node].disk.memory().snapshot();
        self.nodes[clone_node].disk.memory().restore(disk_snapshot);
        self.nodes[clone_node].role = NodeRole::Cloned;
        let identity = self.nodes[original_node].identity.clone();
        self.nodes[clone_node].identity = NodeIdentity { address: address(clone_node), ..identity };
        self.record_cluster_fault();
        self.start(clone_node);
    }

    /// Starts a stopped node under a wrong name and checks that its disk is unchanged.
    pub(super) fn start_with_wrong_name(&mut self, node: usize) {
        let real_identity = self.nodes[node].identity.clone();
        let disk_before_start = self.nodes[node].disk.memory().snapshot();
        self.nodes[node].identity = NodeIdentity {
            name: "typo".into(),
            node: NodeId::from_name("typo"),
            ..real_identity.clone()
        };
        self.start(node);
        if self.is_up(node) {
            // The node was wrongly admitted. Run long enough for it to write to its store.
            self.run(ADMISSION_INTERVAL_MS);
            self.terminate(node, false);
        }
        self.nodes[node].identity = real_identity;
        if self.nodes[node].disk.memory().snapshot() != disk_before_start {
            self.report_violation(0, None, || {
                format!("a start of n{node} under another name changed its disk")
            });
        }
    }
}

#[cfg(test)]
mod disk_stall_tests;
#[cfg(test)]
mod wiped_seed_tests;

#[cfg(test)]
mod tests {
    use kinfold_causality::context::Context;
    use kinfold_cluster::membership::lease::{HeartbeatLease, LEASE_RECORD};
    use kinfold_protocol::machine::RepairSettings;
    use kinfold_protocol::message::{ItemRequest, Response};

    use super::*;
    use crate::client_requests::put_text;
    use crate::{FAST_REPAIR, RAW_TABLE, SimSettings};

    const KEY: &[u8] = b"key";
    /// A wait that exceeds both the tombstone grace period and the heartbeat lease.
    const LONG_WAIT_MS: u64 = 2 * FAST_REPAIR.tombstone_grace_ms;

    /// Returns a cluster in which only node n0 stores an acknowledged write. Disk reads on n0 fail,
    /// so that n0 cannot replicate the write.
    fn cluster_with_unreplicated_write() -> Simulation {
        let settings = SimSettings { repair: FAST_REPAIR, ..SimSettings::fault_free(3) };
        let mut sim = Simulation::new(1, settings);
        assert!(sim.run_until(60_000, Simulation::is_stable));
        sim.cut_link(0, 1);
        sim.cut_link(0, 2);
        sim.nodes[0].disk.read_error_percent = 100;
        let id = sim.send_request(0, RAW_TABLE, KEY, |request| ItemRequest {
            operation: put_text(Context::new(), "value".into()),
            w: 1,
            ..request
        });
        sim.run(LONG_WAIT_MS);
        assert!(matches!(sim.responses[&id], Response::Written { .. }));
        sim.restore_links();
        sim.run(LONG_WAIT_MS);
        sim
    }

    /// Restarts n0 on a healthy disk, and returns the number of replicas that end up with the write.
    fn replicas_after_restart(mut sim: Simulation) -> usize {
        sim.crash(0);
        sim.nodes[0].disk.is_full = false;
        sim.nodes[0].disk.read_error_percent = 0;
        sim.heal();
        let has_converged = |sim: &Simulation| sim.is_stable() && sim.divergence_reason().is_none();
        assert!(sim.run_until(60_000, has_converged));
        let has_write = |node: &usize| sim.has_row(*node, RAW_TABLE, KEY);
        (0..3).filter(has_write).count()
    }

    #[test]
    fn start_on_full_disk_is_not_mistaken_for_rollback() {
        let mut sim = cluster_with_unreplicated_write();
        sim.crash(0);
        sim.nodes[0].disk.is_full = true;
        sim.start(0);
        sim.run(LONG_WAIT_MS);
        assert_eq!(replicas_after_restart(sim), 3);
    }

    /// Returns a cluster in which n0 and n1 are down after their disks were full under release 0.4.
    /// n1 has been outdated for longer than the tombstone grace period. Each needs the other for a
    /// table with two replicas.
    fn cluster_with_two_outdated_nodes() -> Simulation {
        let repair = RepairSettings { tombstone_grace_ms: 20_000, ..FAST_REPAIR };
        let settings = SimSettings { repair, ..SimSettings::fault_free(3) };
        let mut sim = Simulation::new(1, settings);
        assert!(sim.run_until(60_000, Simulation::is_stable));
        for (node, duration_ms) in [(1, 30_000), (0, 5_000)] {
            sim.nodes[node].disk.is_full = true;
            sim.run(duration_ms);
        }
        for node in [0, 1] {
            sim.crash(node);
            let lease = sim.read_data_dir(node).stored_identity().and_then(|stored| stored.lease);
            let legacy_lease = HeartbeatLease { heartbeat: 4, ..lease.expect("a lease") };
            sim.write_record(node, LEASE_RECORD, legacy_lease.to_bytes())
                .expect("the lease is stored");
            sim.nodes[node].disk.is_full = false;
        }
        sim.run(5_000);
        sim
    }

    #[test]
    fn nodes_whose_disks_were_full_do_not_wait_for_each_other() {
        for start_order in [[0, 1], [1, 0]] {
            let mut sim = cluster_with_two_outdated_nodes();
            start_order.into_iter().for_each(|node| sim.start(node));
            assert!(sim.run_until(60_000, Simulation::is_stable), "{:?}", sim.instability_reason());
        }
    }

    #[test]
    fn old_copy_that_a_rebuild_needs_starts_once_reap_after_is_raised() {
        let mut sim = cluster_with_two_outdated_nodes();
        sim.nodes[1].disk.was_full_since_lease = false;
        sim.heal();
        assert!(!sim.run_until(30_000, |sim| sim.is_up(1)));
        sim.set_repair_settings(RepairSettings { tombstone_grace_ms: 3_600_000, ..FAST_REPAIR });
        assert!(sim.run_until(60_000, Simulation::is_stable), "{:?}", sim.instability_reason());
    }

    #[test]
    fn data_is_kept_after_disk_full_longer_than_gc_grace() {
        let mut sim = cluster_with_unreplicated_write();
        sim.nodes[0].disk.is_full = true;
        sim.run(LONG_WAIT_MS);
        assert_eq!(replicas_after_restart(sim), 3);
    }
}
