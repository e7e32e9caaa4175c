//! Runs a strict table in the full-node simulation, so that its Raft groups are tested together
//! with gossip, admission and all faults.
//!
//! This module performs the server's duties for the Raft groups and inspects their status as an
//! operator would. The `clients` module runs the workload and checks the responses.

mod clients;
mod outcomes;

use std::cmp::Ordering;
use std::collections::BTreeMap;

pub use self::clients::StrictClients;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_cluster::catalog::{Consistency, TableDefinition};
use kinfold_protocol::effect::{Input, RequestId, StoreReply, StoreRequest};
use kinfold_protocol::strict_tables::{StrictItemRequest, StrictStatusQuery};
use kinfold_store::memory::MemoryStore;
use kinfold_strict::entry::{Index, Membership, Term};
use kinfold_strict::request::Response;
use kinfold_strict::storage::{StoredGroup, StrictStoreReply, StrictStoreRequest};

use crate::disk::load_strict_state;
use crate::{NodeEvent, SimEvent, Simulation};

/// Name of the simulated strict table.
pub(crate) const TABLE: &str = "strict";
/// Number of items that clients read and write individually.
const REGISTER_COUNT: usize = 6;
/// Number of items that are modified only in transactions.
const ACCOUNT_COUNT: usize = 4;

/// Timeout of a Raft group status query, and the interval between queries.
const STATUS_POLL_MS: u64 = 2_000;
/// The timeout of a status query, which waits up to a second each for peers and for lagging replicas.
const STATUS_TIMEOUT_MS: u64 = 3_000;
/// Time allowed for a healed cluster to fully replicate every Raft group.
const REPLICATION_TIMEOUT_MS: u64 = 240_000;

/// Partition and key of an item in the strict table.
type StrictItemLocation = (Partition, ItemKey);

impl Simulation {
    /// Creates the strict table and runs until it is fully replicated.
    pub(crate) fn create_strict_table(&mut self) -> Result<(), String> {
        let definition =
            TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
        let now = self.now(0);
        let machine = self.nodes[0].machine.as_mut().ok_or("n0 is down")?;
        let (_, effects) =
            machine.change_catalog(now, |catalog| catalog.set_table(TABLE, definition));
        self.execute_effects(0, effects);
        let locations = (0..REGISTER_COUNT + ACCOUNT_COUNT)
            .map(|index| self.locate_item(TABLE, &[index as u8]));
        self.strict_items = locations.collect::<Option<_>>().ok_or("n0 has no ring")?;
        self.wait_for_full_replication(false)
    }

    /// Sends a strict table request to a node. Returns `None` if the node is down. The table need
    /// not be in that node's catalog.
    pub fn send_strict_request(
        &mut self,
        node: usize,
        item: StrictItemRequest,
    ) -> Option<RequestId> {
        self.machine(node)?;
        let (request, item) = (self.next_request_id(), Box::new(item));
        if let Some(tracer) = &mut self.tracer {
            tracer.on_request(request, &item.key);
        }
        let format_event = || format!("n{node} receives request {}: {:?}", request.0, item.kind);
        self.trace_event(Some(&item.key), format_event);
        let input = Box::new(Input::Strict { request, item });
        let event = SimEvent::StrictClientRequest { input, sent_at_ms: self.now_ms };
        self.dispatch(NodeEvent { node, incarnation: self.nodes[node].incarnation, event });
        Some(request)
    }

    /// Delivers a strict table request to a node. Marks the request as expired if it waited through
    /// a long process pause.
    pub(super) fn on_strict_request(&mut self, node: usize, mut input: Input, sent_at_ms: u64) {
        if self.now_ms >= sent_at_ms + PAUSE_THRESHOLD_MS {
            input.mark_timed_out();
        }
        self.step(node, input);
    }

    /// Records a node's response to a strict request.
    pub(super) fn on_strict_response(
        &mut self,
        node: usize,
        request: RequestId,
        response: Response,
    ) {
        self.hash_event(&request.0.to_be_bytes());
        if let Some(item) = self.tracer.as_ref().and_then(|tracer| tracer.item_of_request(request))
        {
            let format_event = || format!("n{node} responds to {}: {response:?}", request.0);
            self.trace_event(Some(&item), format_event);
        }
        let is_duplicate = self.strict_responses.insert(request, response).is_some();
        assert!(!is_duplicate, "duplicate response to a strict request");
    }

    /// Restarts a node with an empty Raft store if the node has detected that its Raft data was
    /// rolled back.
    pub(super) fn reset_outdated_raft_store(&mut self, node: usize) {
        if self.machine(node).is_some_and(|machine| machine.is_raft_state_rolled_back()) {
            self.terminate(node, false);
            self.reset_strict_store(node);
            self.start(node);
        }
    }

    /// Gives a stopped node an empty strict store with a new store id, so that it rejoins its Raft
    /// groups as a new member.
    pub(super) fn reset_strict_store(&mut self, node: usize) {
        let storage = self.nodes[node].disk.storage();
        if self.strict_items.is_empty() && storage.is_none() {
            return;
        }
        let (store_id, name) = (self.rng.next_u64(), self.trace_name(node));
        self.trace_event(None, || format!("{name} discards its strict table data"));
        match storage {
            Some(storage) => storage.archive_strict_tables(),
            None => self.nodes[node].disk.replace_strict_file(&MemoryStore::new(store_id)),
        }
        self.strict_store_resets += u64::from(!self.strict_items.is_empty());
    }

    /// Corrupts one node's copy of a strict table item, selected by the random number `choice`.
    /// Does nothing if a copy of that item is already corrupt.
    pub(super) fn corrupt_strict_item(&mut self, node: usize, choice: u64) {
        let location = choice as usize % self.strict_items.len().max(1);
        let Some(location) = self.strict_items.get(location) else {
            return;
        };
        let is_corrupt = |node| self.read_strict_item(node, location).is_none();
        let is_replica = |node: &usize| self.applied_index(*node, location.0).is_some();
        if !self.members().into_iter().filter(is_replica).any(is_corrupt) {
            self.nodes[node].disk.memory().corrupt_strict_item(location.0, &location.1);
        }
    }

    /// Reads a strict item directly from a node's store. Returns `None` if it is unreadable.
    pub(crate) fn read_strict_item(
        &self,
        node: usize,
        (group, key): &StrictItemLocation,
    ) -> Option<StrictStoreReply> {
        let read_request =
            StrictStoreRequest::Read { group: *group, key: key.clone(), request_id: None };
        match self.nodes[node].disk.inspect(StoreRequest::Strict(read_request)) {
            Ok(StoreReply::Strict(reply)) => Some(reply),
            _ => None,
        }
    }

    /// Returns a node's persisted Raft state for a group, or `None` if it has none.
    fn stored_group(&self, node: usize, group: Partition) -> Option<StoredGroup> {
        let raft_state = load_strict_state(|request| self.nodes[node].disk.inspect(request));
        let groups = raft_state.unwrap_or_default().groups;
        groups.into_iter().find(|stored_group| stored_group.group == group)
    }

    /// Returns a node's applied index for a Raft group, or `None` if the node does not hold all of
    /// the group's data.
    fn applied_index(&self, node: usize, group: Partition) -> Option<u64> {
        let stored_group = self.stored_group(node, group)?;
        stored_group.missing_state.is_none().then_some(stored_group.applied.0)
    }

    /// Describes each member's Raft state for a group, for failure messages.
    fn describe_group(&self, group: Partition) -> String {
        let describe_member = |node| {
            let state = self.stored_group(node, group)?;
            let (id, unapplied_count) = (self.node_id(node), state.unapplied_entries.len());
            Some(format!(
                "; n{node} ({id}) in term {} has applied {:?}, has {unapplied_count} more, lacks {:?}, knows {:?}",
                state.hard_state.term, state.applied, state.missing_state, state.members
            ))
        };
        self.members().into_iter().filter_map(describe_member).collect()
    }

    /// Returns the strict table warning that `kinfold cluster status` would show on this node, if
    /// any.
    pub fn replication_warning(&mut self, node: usize) -> Option<String> {
        let now = self.now(node);
        let Some(machine) = &mut self.nodes[node].machine else {
            return Some(format!("n{node} is down"));
        };
        let (status_query, effects) = machine.start_strict_status_query(now);
        self.execute_effects(node, effects);
        let StrictStatusQuery::Pending(status_query) = status_query else {
            return Some(format!("n{node} reports {status_query:?}"));
        };
        let status = |sim: &Simulation| {
            Some(sim.machine(node)?.strict_status_result(status_query)?.to_vec())
        };
        self.run_until(STATUS_TIMEOUT_MS, |sim| status(sim).is_some());
        let Some(status) = status(self) else {
            return Some(format!("the status query of n{node} timed out"));
        };
        let under_replicated_group = status.first()?;
        let replicas = self.describe_group(under_replicated_group.partition);
        Some(format!("n{node} sees {under_replicated_group:?}{replicas}"))
    }

    /// Runs until no member reports an under-replicated Raft group. A timeout is tolerated if
    /// `raft_state_lost` is set and a group's replicas have applied conflicting entries.
    pub(super) fn wait_for_full_replication(
        &mut self,
        raft_state_lost: bool,
    ) -> Result<(), String> {
        let deadline_ms = self.now_ms + REPLICATION_TIMEOUT_MS;
        while !self.strict_items.is_empty() {
            let mut members = self.members().into_iter();
            match members.find_map(|node| self.replication_warning(node)) {
                None => break,
                Some(_) if self.now_ms < deadline_ms => self.run(STATUS_POLL_MS),
                Some(_) if raft_state_lost && self.applied_logs_diverge() => break,
                Some(reason) => {
                    return Err(format!("the strict table is under-replicated: {reason}"));
                }
            }
        }
        Ok(())
    }

    /// Returns true if two replicas of a Raft group have applied entries that no single log contains.
    fn applied_logs_diverge(&self) -> bool {
        let groups = |node: usize| {
            let raft_state = load_strict_state(|request| self.nodes[node].disk.inspect(request));
            raft_state.unwrap_or_default().groups
        };
        let states = self.members().into_iter().flat_map(groups);
        let states: Vec<_> = states.filter(|state| state.missing_state.is_none()).collect();
        let conflict = |one: &StoredGroup, other: &StoredGroup| {
            one.group == other.group
                && logs_conflict((one.applied, &one.members), (other.applied, &other.members))
        };
        states.iter().any(|one| states.iter().any(|other| conflict(one, other)))
    }

    /// Checks that replicas at the same applied index have identical items, and that no background
    /// audit found a mismatch.
    fn compare_strict_replicas(&self) -> Result<(), String> {
        for node in self.members() {
            let counters = self.machine(node).map(|value| value.counters());
            if counters.is_some_and(|value| value.strict_rows_differing > 0) {
                return Err(format!("the audit of n{node} found replicas that differ"));
            }
        }
        for location in &self.strict_items {
            let mut item_by_applied_index = BTreeMap::new();
            for node in self.members() {
                let applied_index = self.applied_index(node, location.0);
                let Some((index, item)) = applied_index.zip(self.read_strict_item(node, location))
                else {
                    continue;
                };
                let (other_node, other_item) =
                    item_by_applied_index.entry(index).or_insert((node, item.clone()));
                if *other_item != item {
                    return Err(format!(
                        "at entry {index}, n{other_node} has {other_item:?} and n{node} has {item:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// A replica's last applied entry, and the membership as of that entry.
type AppliedState<'a> = ((Index, Term), &'a Membership);

/// Returns true if no single Raft log leads to both states.
fn logs_conflict(one: AppliedState<'_>, other: AppliedState<'_>) -> bool {
    let (((index, term), members), ((other_index, other_term), other_members)) = (one, other);
    match index.cmp(&other_index) {
        Ordering::Equal => term != other_term || members != other_members,
        // Terms never decrease along a log.
        Ordering::Less => term > other_term,
        Ordering::Greater => term < other_term,
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::NodeId;
    use kinfold_strict::entry::Member;
    use kinfold_strict::request::RequestKind;

    use super::*;
    use crate::explore::run_seed;
    use crate::plan::{SimulationPlan, Tempo};
    use crate::settings::SimSettings;

    /// A conflict excuses an under-replicated group, so lag alone must not count as one.
    #[test]
    fn lagging_replica_has_no_log_conflict() {
        let [old, new] = [1, 2]
            .map(|id| Membership::from_voters(vec![Member { node: NodeId(id), store_id: 0 }]));
        let state = ((10, 3), &old);
        for (other, expected) in [
            (state, false),
            (((9, 3), &old), false),
            (((9, 2), &new), false),
            (((9, 4), &old), true),
            (((10, 4), &old), true),
            (((10, 3), &new), true),
        ] {
            assert_eq!(logs_conflict(state, other), expected, "{other:?}");
            assert_eq!(logs_conflict(other, state), expected, "{other:?}");
        }
    }

    /// In this run, one node is wiped while another is replaced by a witness (a Raft voter without
    /// the table's data), which then becomes leader.
    #[test]
    #[ignore = "full tier"]
    fn witness_transfers_leadership_if_first_commit_needs_lagging_member() {
        let plan = SimulationPlan::from_seed(10_066, Tempo::Calm).with_strict_table();
        let faults = "loss,one-way,kill,power-loss,disk-full,read-errors,clock-step,wipe,join,\
                      torn-writes,wrong-name,wrong-secret";
        let plan = plan.with_faults(faults.parse().expect("names of faults"));
        assert_eq!(run_seed(10_066, plan).violation.map(|violation| violation.to_string()), None);
    }

    #[test]
    fn quiescent_group_replaces_leader_removed_before_failure_detection() {
        for remover_offset in 1..5 {
            // Use one partition. Otherwise the followers would detect the failure through another
            // Raft group.
            let settings = SimSettings { node_count: 5, partitions: 1, ..SimSettings::default() };
            let mut sim = Simulation::new(1, settings);
            assert!(sim.run_until(60_000, Simulation::is_stable));
            sim.create_strict_table().expect("a table");
            let (partition, key) = sim.strict_items[0].clone();
            let read_request = StrictItemRequest {
                partition,
                key,
                kind: RequestKind::Get,
                attempt: None,
                timeout_ms: 5_000,
            };
            // Send a read to trigger an election: a Raft group elects a leader only on its first
            // request.
            sim.send_strict_request(0, read_request);
            sim.run(5_000);
            let first_primary = sim.preference_list(TABLE, &[0])[0];
            let leader = (0..5).find(|node| sim.node_id(*node) == first_primary);
            let leader = leader.expect("the first owner leads");
            let removing_node = (leader + remover_offset) % 5;
            // Cut the other nodes' links to the leader, so that only one node sees "connection
            // refused". That node removes the leader and gossips the removal.
            let other_nodes = (0..5).filter(|node| *node != removing_node);
            other_nodes.for_each(|node| sim.cut_link(node, leader));
            sim.terminate(leader, true);
            sim.nodes[leader].last_crash.as_mut().expect("the leader has crashed").drops_packets =
                false;
            sim.fail_permanently(leader);
            assert!(sim.run_until(60_000, Simulation::is_stable));
            assert_eq!(sim.wait_for_full_replication(false), Ok(()), "n{removing_node}");
        }
    }
}
