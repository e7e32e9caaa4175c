//! Membership changes in the simulation, and checks for stability and convergence.
//!
//! Guarantees: a node that left or was removed is never restarted and is ignored by the checks. A
//! permanently failed node is removed as soon as one member detects that it is down.

use super::detection::End;
use super::disk::{held_hints, set_of};
use super::{NO_UPKEEP, World};
use crate::protocol::id::{ItemKey, Partition, Position};
use crate::protocol::layout::Layout;
use crate::protocol::machine::{Machine, Upkeep};
use crate::protocol::membership::{RemoveRefused, Status};
use crate::protocol::merkle::Sum;

/// Time after which gossip would have spread a node's departure to all members.
const UNHEARD_MS: u64 = 30_000;

/// A node's membership state, as tracked by the simulator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    Member,
    /// The node is being decommissioned and is handing off its data.
    Leaving,
    /// The node has failed permanently but has not been removed yet.
    Condemned,
    Gone,
    /// The node runs on a copy of another node's disk and is not a member.
    Twin,
}

impl World {
    /// Adds and starts a new node, and returns its index.
    pub fn join(&mut self) -> usize {
        let node = self.add();
        self.start(node);
        node
    }

    /// Returns a node's state machine, or `None` if the node is down.
    pub fn machine(&self, node: usize) -> Option<&Machine> {
        self.nodes[node].machine.as_ref()
    }

    /// Returns the indices of the members that are not leaving or awaiting removal.
    pub fn members(&self) -> Vec<usize> {
        let standing = |node: &usize| self.nodes[*node].standing == Standing::Member;
        (0..self.nodes.len()).filter(standing).collect()
    }

    /// Returns true if the node has left or was removed.
    pub fn is_gone(&self, node: usize) -> bool {
        self.nodes[node].standing == Standing::Gone
    }

    /// Starts decommissioning a node. Returns false if it is down or rejects the request.
    pub fn leave(&mut self, node: usize) -> bool {
        let now = self.now(node);
        let Some(machine) = &mut self.nodes[node].machine else {
            return false;
        };
        let (result, effects) = machine.leave(now);
        self.carry_out(node, effects);
        if result.is_ok() {
            self.nodes[node].standing = Standing::Leaving;
        }
        result.is_ok()
    }

    /// Kills a node permanently. The first member that detects the failure removes it.
    pub fn condemn(&mut self, node: usize) {
        if self.is_up(node) {
            self.crash(node);
        }
        self.nodes[node].standing = Standing::Condemned;
    }

    /// Acts as the operator on each tick of `observer`: completes its decommissioning and removes
    /// permanently failed nodes.
    pub(super) fn bury(&mut self, by: usize) {
        let status = self.nodes[by].machine.as_ref();
        let status = status.map(|machine| machine.membership().me().status);
        if self.nodes[by].standing == Standing::Leaving && status == Some(Status::Removed) {
            self.nodes[by].standing = Standing::Gone;
        }
        if self.nodes[by].standing == Standing::Leaving && status == Some(Status::Up) {
            // The node crashed before persisting or acknowledging the leave request, so retry it.
            self.leave(by);
        }
        for node in 0..self.nodes.len() {
            if self.nodes[by].standing != Standing::Member
                || self.nodes[node].standing != Standing::Condemned
                    && !self.has_left_unheard(node, by)
            {
                continue;
            }
            let (now, id) = (self.now(by), self.node_id(node));
            let Some(machine) = &mut self.nodes[by].machine else {
                continue;
            };
            if machine.is_up(id) && machine.membership().member(id).is_some() {
                continue;
            }
            let (result, effects) = machine.remove(now, id);
            self.carry_out(by, effects);
            // A node may fail before any member has learned that it joined.
            if result.is_ok() || result == Err(RemoveRefused::Unknown) && self.is_long_dead(node) {
                self.nodes[node].standing = Standing::Gone;
            }
        }
    }

    /// Returns true if `node` crashed right after leaving and `observer` never learned of the
    /// departure. An operator would then remove it.
    fn has_left_unheard(&self, node: usize, by: usize) -> bool {
        let sim = &self.nodes[node];
        if sim.standing != Standing::Gone || !self.is_long_dead(node) {
            return false;
        }
        let machine = self.machine(by).into_iter();
        let mut members = machine.flat_map(|it| it.membership().members());
        members.any(|it| it.node == sim.identity.node && it.status != Status::Removed)
    }

    fn is_long_dead(&self, node: usize) -> bool {
        let is_long_ago = |end: End| self.now_ms > end.at_ms + UNHEARD_MS;
        self.nodes[node].end.is_some_and(is_long_ago)
    }

    /// Changes the anti-entropy and tombstone GC settings of every node.
    pub fn set_upkeep(&mut self, upkeep: Upkeep) {
        self.settings.upkeep = upkeep;
        for node in &mut self.nodes {
            if let Some(machine) = &mut node.machine {
                machine.set_upkeep(upkeep);
            }
        }
    }

    /// Returns true if every member is ready and sees all others as up, and no membership change is
    /// in progress.
    pub fn is_settled(&self) -> bool {
        self.unrest().is_none()
    }

    /// Returns the reason why the cluster is not stable, or `None` if it is.
    pub fn unrest(&self) -> Option<String> {
        let members = self.members();
        for (node, sim) in self.nodes.iter().enumerate() {
            if matches!(sim.standing, Standing::Leaving | Standing::Condemned) {
                let holds = sim.machine.as_ref().map(|machine| {
                    let status = machine.membership().me().status;
                    (status, machine.strays(), machine.counters().hints_held)
                });
                return Some(format!(
                    "n{node} is {:?}; its status, strays and hints: {holds:?}",
                    sim.standing
                ));
            }
        }
        for &node in &members {
            let Some(machine) = self.machine(node) else {
                return Some(format!("n{node} is down"));
            };
            if let Err(why) = machine.readiness() {
                return Some(format!("n{node} is not ready: {why}"));
            }
            let read = machine.reading_ring().map(|ring| ring.layout().clone());
            if read.is_none_or(|layout| !self.is_laid_out(&layout))
                || machine.writing_rings().len() != 1
                || !machine.membership().is_filled()
            {
                let written: Vec<u64> =
                    machine.writing_rings().iter().map(|ring| ring.layout().version()).collect();
                let of = |member: &crate::protocol::membership::Member| {
                    (
                        member.name.clone(),
                        member.status,
                        member.layout_seen,
                        member.layout_synced,
                        member.layout_read,
                    )
                };
                let list: Vec<_> = machine.membership().members().map(of).collect();
                return Some(format!(
                    "n{node} writes to {written:?}, is filled: {}, wants to be synced to {:?}, \
                     transfers {:?}, and knows {list:?}",
                    machine.membership().is_filled(),
                    machine.membership().sync_wanted(),
                    machine.transfers(),
                ));
            }
            for &other in &members {
                if !machine.is_up(self.node_id(other)) {
                    return Some(format!("n{node} takes n{other} for down"));
                }
            }
        }
        None
    }

    /// Returns true if the layout contains only current members, and as many of them as its replica
    /// slots allow.
    fn is_laid_out(&self, layout: &Layout) -> bool {
        let members: Vec<_> = self.members().iter().map(|it| self.node_id(*it)).collect();
        let copies = (layout.partitions() * layout.replicas()) as usize;
        let nodes = layout.nodes();
        nodes.len() == members.len().min(copies) && nodes.iter().all(|it| members.contains(it))
    }

    /// Returns the total number of undelivered hints on all members.
    pub fn hints(&self) -> usize {
        let held = |&node: &usize| match held_hints(&self.nodes[node].disk.store) {
            Ok(count) => count as usize,
            Err(error) => panic!("memory does not fail: {error}"),
        };
        self.members().iter().map(held).sum()
    }

    /// Returns the reason why the replicas have not converged, or `None` if all Merkle trees are
    /// built and equal and no row is misplaced or corrupt.
    pub fn disagreement(&self) -> Option<String> {
        let members = self.members();
        let machines: Vec<(usize, &Machine)> =
            members.iter().filter_map(|&node| Some((node, self.machine(node)?))).collect();
        for (node, machine) in &machines {
            if !machine.trees().all_known() {
                return Some(format!("n{node} has not made its trees"));
            }
            let store = &self.nodes[*node].disk.store;
            if let Some((_, key)) = store.damaged().first() {
                return Some(format!("n{node} has {key:?} damaged"));
            }
            if !machine.is_at_rest() {
                return Some(format!("n{node} exchanges"));
            }
            if machine.strays() > 0 {
                return Some(format!("n{node} holds {} strays", machine.strays()));
            }
        }
        if self.settings.upkeep == NO_UPKEEP {
            return None;
        }
        let (_, first) = machines.first()?;
        let ring = first.ring()?;
        for partition in (0..ring.layout().partitions()).map(Partition) {
            for class in 1..=5u8 {
                let owners = ring.primaries(partition, class as usize);
                let roots: Vec<(usize, Option<(Sum, u64)>)> = machines
                    .iter()
                    .filter(|(node, _)| owners.contains(&self.node_id(*node)))
                    .map(|(node, machine)| (*node, machine.trees().root(partition, class)))
                    .collect();
                if roots.iter().any(|(_, root)| *root != roots[0].1) {
                    return Some(format!(
                        "the trees of {partition:?} for n={class} differ: {roots:?}"
                    ));
                }
            }
        }
        None
    }

    /// Corrupts an item's row on one node. Returns false if the row does not exist.
    pub fn damage(&mut self, node: usize, table: &str, key: &[u8]) -> bool {
        let Some((partition, key)) = self.place(table, key) else {
            return false;
        };
        self.nodes[node].disk.store.damage(partition, &key)
    }

    /// Corrupts the row of a node that `choice` selects. Returns false if the node has no rows or
    /// that row has no identical replica.
    pub(super) fn damage_any(&mut self, node: usize, choice: u64) -> bool {
        let store = &self.nodes[node].disk.store;
        let rows = store.rows();
        let Some((partition, key, row)) = rows.get(choice as usize % rows.len().max(1)) else {
            return false;
        };
        // Never corrupt the only replica, because no guarantee could survive that.
        let again = (0..self.nodes.len()).any(|other| {
            let copy = self.nodes[other].disk.store.row(*partition, key);
            other != node && copy.is_some_and(|copy| copy.set == row.set)
        });
        again && store.damage(*partition, key)
    }

    pub(super) fn place(&self, table: &str, key: &[u8]) -> Option<(Partition, ItemKey)> {
        let machine = self.nodes.iter().find_map(|sim| sim.machine.as_ref())?;
        let id = machine.tables().get(table)?.id;
        let partition = machine.ring()?.partition(Position::of(table, key));
        Some((partition, ItemKey::new(id, key, None)))
    }

    /// Returns true if a node stores a row for the item, even a corrupt one.
    pub fn has_row(&self, node: usize, table: &str, key: &[u8]) -> bool {
        let Some((partition, key)) = self.place(table, key) else {
            return false;
        };
        let set = set_of(&self.nodes[node].disk.store, partition, &key);
        set.map_or(true, |set| !set.is_empty())
    }
}
