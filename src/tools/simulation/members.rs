//! Membership changes in the simulation, and checks for stability and convergence.
//!
//! Guarantees: a node that left or was removed is never restarted and is ignored by the checks. A
//! permanently failed node is removed as soon as one member detects that it is down.

use kinfold_causality::id::{ItemKey, Partition, RingPosition};
use kinfold_causality::merkle::MerkleHash;
use kinfold_cluster::layout::Layout;
use kinfold_cluster::membership::{MemberStatus, RemoveError};
use kinfold_protocol::machine::{Machine, RepairSettings};
use kinfold_protocol::storage_reports::StorageReportRequest;

use crate::detection::CrashRecord;
use crate::disk::count_hints;
use crate::tree_check::find_stale_tree;
use crate::{NO_REPAIR, Simulation};

/// Time after which gossip would have spread a node's departure to all members.
const GOSSIP_PROPAGATION_MS: u64 = 30_000;
/// Interval at which the operator reads the status of a leaving node. Most leave sooner.
const STATUS_INTERVAL_S: u64 = 10;

/// A node's membership state, as tracked by the simulator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeRole {
    Member,
    /// The node is being decommissioned and is handing off its data.
    Leaving,
    /// The node has failed permanently but has not been removed yet.
    AwaitingRemoval,
    Removed,
    /// The node runs on a copy of another node's disk and is not a member.
    Cloned,
}

impl Simulation {
    /// Adds and starts a new node, and returns its index.
    pub fn join_node(&mut self) -> usize {
        let node = self.add_node();
        self.start(node);
        node
    }

    /// Returns a node's state machine, or `None` if the node is down.
    pub fn machine(&self, node: usize) -> Option<&Machine> {
        self.nodes[node].machine.as_ref()
    }

    /// Returns the indices of the members that are not leaving or awaiting removal.
    pub fn members(&self) -> Vec<usize> {
        let is_member = |node: &usize| self.nodes[*node].role == NodeRole::Member;
        (0..self.nodes.len()).filter(is_member).collect()
    }

    /// Returns true if the node has left or was removed.
    pub fn is_removed(&self, node: usize) -> bool {
        self.nodes[node].role == NodeRole::Removed
    }

    /// Starts decommissioning a node. Returns false if it is down or rejects the request.
    pub fn leave(&mut self, node: usize) -> bool {
        let now = self.now(node);
        let Some(machine) = &mut self.nodes[node].machine else {
            return false;
        };
        let (result, effects) = machine.leave_cluster(now);
        self.execute_effects(node, effects);
        if result.is_ok() {
            self.nodes[node].role = NodeRole::Leaving;
        }
        result.is_ok()
    }

    /// Kills a node permanently. The first member that detects the failure removes the node from
    /// the cluster.
    pub fn fail_permanently(&mut self, node: usize) {
        if self.is_up(node) {
            self.crash(node);
        }
        self.nodes[node].role = NodeRole::AwaitingRemoval;
    }

    /// Simulates an operator's actions on each tick of the node `observer`: advances that node's
    /// decommissioning, if any, and asks the node to remove permanently failed peers.
    pub(super) fn advance_removals(&mut self, observer: usize) {
        let status = self.nodes[observer].machine.as_ref();
        let status = status.map(|machine| machine.membership().local_member().status);
        if self.nodes[observer].role == NodeRole::Leaving && status == Some(MemberStatus::Removed) {
            self.nodes[observer].role = NodeRole::Removed;
        }
        if self.nodes[observer].role == NodeRole::Leaving && status == Some(MemberStatus::Up) {
            // The node crashed before persisting or acknowledging the leave request, so retry it.
            self.leave(observer);
        }
        if status == Some(MemberStatus::Leaving)
            && (self.now_ms / 1_000).is_multiple_of(STATUS_INTERVAL_S)
        {
            self.acknowledge_loss(observer);
        }
        for node in 0..self.nodes.len() {
            if self.nodes[observer].role != NodeRole::Member
                || self.nodes[node].role != NodeRole::AwaitingRemoval
                    && !self.missed_departure(node, observer)
            {
                continue;
            }
            let (now, id) = (self.now(observer), self.node_id(node));
            let Some(machine) = &mut self.nodes[observer].machine else {
                continue;
            };
            if machine.is_up(id) && machine.membership().member(id).is_some() {
                continue;
            }
            let (result, effects) = machine.remove_member(now, id);
            self.execute_effects(observer, effects);
            // Also count a long-dead node as removed if the observer has never heard of that node,
            // which may have failed before any member learned of its join.
            if result.is_ok() || result == Err(RemoveError::UnknownNode) && self.is_long_dead(node)
            {
                self.nodes[node].role = NodeRole::Removed;
            }
        }
    }

    fn acknowledge_loss(&mut self, node: usize) {
        let request = StorageReportRequest { acknowledge: true };
        let report =
            self.update_machine(node, |machine, now| machine.storage_report(now, &request));
        self.acknowledged_losses
            .extend(report.map(|report| report.loss).filter(|loss| !loss.is_empty()));
    }

    /// Returns true if `node` crashed right after leaving the cluster and `observer` still lists it
    /// as a member. An operator would then remove `node` manually.
    fn missed_departure(&self, node: usize, observer: usize) -> bool {
        let sim_node = &self.nodes[node];
        if sim_node.role != NodeRole::Removed || !self.is_long_dead(node) {
            return false;
        }
        let machine = self.machine(observer).into_iter();
        let mut members = machine.flat_map(|entry| entry.membership().members());
        members.any(|entry| {
            entry.node == sim_node.identity.node && entry.status != MemberStatus::Removed
        })
    }

    fn is_long_dead(&self, node: usize) -> bool {
        let is_old_crash = |crash: CrashRecord| self.now_ms > crash.at_ms + GOSSIP_PROPAGATION_MS;
        self.nodes[node].last_crash.is_some_and(is_old_crash)
    }

    /// Changes the anti-entropy and tombstone GC settings of every node.
    pub fn set_repair_settings(&mut self, repair_settings: RepairSettings) {
        self.settings.repair = repair_settings;
        for node in &mut self.nodes {
            if let Some(machine) = &mut node.machine {
                machine.set_repair_settings(repair_settings);
            }
        }
    }

    /// Returns true if every member is ready and sees all others as up, and no membership change is
    /// in progress.
    pub fn is_stable(&self) -> bool {
        self.instability_reason().is_none()
    }

    /// Returns the reason why the cluster is not stable, or `None` if it is.
    pub fn instability_reason(&self) -> Option<String> {
        let members = self.members();
        for (node, sim_node) in self.nodes.iter().enumerate() {
            if matches!(sim_node.role, NodeRole::Leaving | NodeRole::AwaitingRemoval) {
                let details = sim_node.machine.as_ref().map(|machine| {
                    let status = machine.membership().local_member().status;
                    (status, machine.misplaced_item_count(), machine.counters().hints_held)
                });
                return Some(format!(
                    "n{node} is {:?}; its status, misplaced rows and hints: {details:?}",
                    sim_node.role
                ));
            }
        }
        for &node in &members {
            let Some(machine) = self.machine(node) else {
                return Some(format!("n{node} is down"));
            };
            if let Err(reason) = machine.readiness() {
                return Some(format!("n{node} is not ready: {reason}"));
            }
            let read_layout = machine.read_ring().map(|ring| ring.layout().clone());
            if read_layout.is_none_or(|layout| !self.layout_matches_members(&layout))
                || machine.write_rings().len() != 1
                || !machine.membership().is_synced_for_reads()
            {
                let write_layout_versions: Vec<u64> =
                    machine.write_rings().iter().map(|ring| ring.layout().version()).collect();
                let summarize_member = |member: &kinfold_cluster::membership::Member| {
                    (
                        member.name.clone(),
                        member.status,
                        member.layout_seen,
                        member.layout_synced,
                        member.layout_read,
                    )
                };
                let member_states: Vec<_> =
                    machine.membership().members().map(summarize_member).collect();
                return Some(format!(
                    "n{node} writes to {write_layout_versions:?}, is synced: {}, has sync target \
                     {:?}, transfers {:?}, and knows {member_states:?}",
                    machine.membership().is_synced_for_reads(),
                    machine.membership().version_to_sync(),
                    machine.transfers(),
                ));
            }
            for &other_node in &members {
                if !machine.is_up(self.node_id(other_node)) {
                    return Some(format!("n{node} considers n{other_node} down"));
                }
            }
        }
        None
    }

    /// Returns true if the ring layout contains only current members, and includes every member
    /// unless there are more members than partition replicas.
    fn layout_matches_members(&self, layout: &Layout) -> bool {
        let members: Vec<_> = self.members().iter().map(|member| self.node_id(*member)).collect();
        let replica_slots = (layout.partitions() * layout.replicas()) as usize;
        let nodes = layout.nodes();
        nodes.len() == members.len().min(replica_slots)
            && nodes.iter().all(|member| members.contains(member))
    }

    /// Returns the total number of undelivered hints on all members.
    pub fn pending_hints(&self) -> usize {
        let hint_count_on = |&node: &usize| match count_hints(&self.nodes[node].disk) {
            Ok(count) => count as usize,
            Err(error) => panic!("the hints of n{node} are unreadable: {error}"),
        };
        self.members().iter().map(hint_count_on).sum()
    }

    /// Returns the reason why the replicas have not converged, or `None` if all Merkle trees are
    /// built and equal and no row is misplaced or corrupt.
    pub fn divergence_reason(&self) -> Option<String> {
        let members = self.members();
        let machines: Vec<(usize, &Machine)> =
            members.iter().filter_map(|&node| Some((node, self.machine(node)?))).collect();
        for (node, machine) in &machines {
            if !machine.trees().all_built() {
                return Some(format!("n{node} has not built its Merkle trees"));
            }
            if self.storage_factory.is_none()
                && let Some((_, key)) = self.nodes[*node].disk.memory().corrupt_rows().first()
            {
                return Some(format!("n{node} has a corrupt row {key:?}"));
            }
            if !machine.is_repair_idle() {
                return Some(format!("n{node} is running anti-entropy"));
            }
            if machine.misplaced_item_count() > 0 {
                return Some(format!(
                    "n{node} holds {} misplaced rows",
                    machine.misplaced_item_count()
                ));
            }
        }
        if self.settings.repair == NO_REPAIR {
            return None;
        }
        let (_, first_machine) = machines.first()?;
        let ring = first_machine.ring()?;
        for partition in (0..ring.layout().partitions()).map(Partition) {
            for replication_factor in 1..=5u8 {
                let primaries = ring.primaries(partition, replication_factor as usize);
                let merkle_roots: Vec<(usize, Option<(MerkleHash, u64)>)> = machines
                    .iter()
                    .filter(|(node, _)| primaries.contains(&self.node_id(*node)))
                    .map(|(node, machine)| {
                        (*node, machine.trees().root(partition, replication_factor))
                    })
                    .collect();
                if merkle_roots.iter().any(|(_, root)| *root != merkle_roots[0].1) {
                    return Some(format!(
                        "the trees of {partition:?} for n={replication_factor} differ: {merkle_roots:?}"
                    ));
                }
            }
        }
        machines.iter().find_map(|(node, machine)| {
            let partition = match self.nodes[*node].disk.rows() {
                Ok(rows) => find_stale_tree(machine, rows)?,
                Err(error) => return Some(format!("n{node} cannot read its rows: {error}")),
            };
            Some(format!("n{node}'s trees of {partition:?} differ from its rows"))
        })
    }

    /// Corrupts an item's row on one node. Returns false if the row does not exist.
    pub fn corrupt_row(&mut self, node: usize, table: &str, key: &[u8]) -> bool {
        let Some((partition, key)) = self.locate_item(table, key) else {
            return false;
        };
        self.nodes[node].disk.memory().corrupt_row(partition, &key)
    }

    /// Corrupts one of a node's rows, selected by the random number `choice`. Returns false if the
    /// node has no rows, or if no other node has an identical copy of the row.
    pub(super) fn corrupt_random_row(&mut self, node: usize, choice: u64) -> bool {
        let store = self.nodes[node].disk.memory();
        let rows = store.rows();
        let Some((partition, key, row)) = rows.get(choice as usize % rows.len().max(1)) else {
            return false;
        };
        // Never corrupt the only replica, because no guarantee could survive that.
        let has_other_replica = (0..self.nodes.len()).any(|other_node| {
            let replica_row = self.nodes[other_node].disk.memory().row(*partition, key);
            other_node != node && replica_row.is_some_and(|replica_row| replica_row.set == row.set)
        });
        has_other_replica && store.corrupt_row(*partition, key)
    }

    /// Returns an item's partition and key, or `None` if the first live node lacks its table or a ring.
    pub fn locate_item(&self, table: &str, key: &[u8]) -> Option<(Partition, ItemKey)> {
        let machine = self.nodes.iter().find_map(|sim_node| sim_node.machine.as_ref())?;
        let id = machine.tables().get(table)?.id;
        let partition = machine.ring()?.partition(RingPosition::from_key(table, key));
        Some((partition, ItemKey::new(id, key, None)))
    }

    /// Returns true if a node stores a row for the item, even a corrupt one.
    #[cfg(test)]
    pub fn has_row(&self, node: usize, table: &str, key: &[u8]) -> bool {
        let Some((partition, key)) = self.locate_item(table, key) else {
            return false;
        };
        let set = crate::disk::read_sibling_set(&self.nodes[node].disk, partition, &key);
        set.map_or(true, |set| !set.is_empty())
    }
}
