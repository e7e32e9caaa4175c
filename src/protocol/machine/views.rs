//! Accessors for the runtime, and operator commands on the node state machine.
//!
//! Accessors have no side effects. An operator's change is gossiped immediately, and the runtime
//! persists it before responding.

use super::super::access::Posture;
use super::super::catalog::Catalog;
use super::super::cluster::owners;
use super::super::groups::StrictLook;
use super::super::id::{NodeId, Partition};
use super::super::membership::admission::Testimony;
use super::super::membership::{Fault, LeaveRefused, RemoveRefused};
use super::super::ring::Ring;
use super::super::strict::groups::Poor;
use super::super::strict::storage::Kept;
use super::super::trees::Trees;
use super::{
    Arc, Counters, Effect, Gossip, Machine, Membership, Now, Persisted, Tables, Transfer, Upkeep,
    io, strays,
};
use crate::format::record::{RecordError, read_membership};

impl Machine {
    /// Returns all tables, with their modules resolved.
    pub fn tables(&self) -> &Arc<Tables> {
        self.cluster.tables()
    }

    /// Returns the time of the last step.
    pub fn now(&self) -> Now {
        self.desk.now
    }

    /// Returns the cluster time in microseconds since the Unix epoch, or the local wall clock until
    /// a peer has reported its time.
    pub fn shared_us(&self, now: Now) -> u64 {
        match self.desk.clock.at(now) {
            0 => now.wall_us,
            shared_us => shared_us,
        }
    }

    /// Returns the catalog of tables, reconcilers and access keys.
    pub fn catalog(&self) -> &Catalog {
        self.cluster.membership.catalog()
    }

    /// Returns the gossiped state: members, layouts and catalog.
    pub fn membership(&self) -> &Membership {
        &self.cluster.membership
    }

    /// Serializes the record stored under [`MEMBERSHIP_RECORD`](super::MEMBERSHIP_RECORD).
    pub fn record(&self) -> Vec<u8> {
        self.cluster.record()
    }

    /// Decodes a membership record.
    ///
    /// # Errors
    /// See [`read_membership`].
    pub fn read_record(bytes: &[u8]) -> Result<Persisted, RecordError> {
        read_membership(bytes)
    }

    /// Returns the ring of the newest layout, or `None` if no layout is known.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.cluster.ring()
    }

    /// Returns the ring that reads use, if any. During rebalancing, this is an older ring whose
    /// nodes have all their data.
    pub fn reading_ring(&self) -> Option<&Arc<Ring>> {
        self.cluster.reading_ring()
    }

    /// Returns the rings that writes must reach, newest layout first. An item is not misplaced on a
    /// primary of any of them.
    pub fn writing_rings(&self) -> &[Arc<Ring>] {
        self.cluster.writing_rings()
    }

    /// Returns whether the local failure detector considers the peer up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.cluster.is_up(node)
    }

    /// Returns `Ok` if this node can serve clients, and otherwise the reason.
    pub fn readiness(&self) -> Result<(), String> {
        self.cluster.readiness(self.desk.now.monotonic_ms)
    }

    /// Returns `Ok` if new client traffic should be routed to this node, and otherwise the reason.
    /// The node may still serve requests that reach it.
    pub fn invitation(&self) -> Result<(), String> {
        self.readiness()?;
        let membership = self.membership();
        let invites = membership.invites(self.desk.now.monotonic_ms);
        invites.map_err(|why| why.to_string())
    }

    /// Reports this node's information about the node called `name`; see [`PeerReport`].
    pub fn testify(&self, name: &str) -> Testimony {
        let mut testimony = self.cluster.testify(name);
        if self.has_strict_groups() {
            // A node with Raft groups must not join another cluster, which would lose acknowledged
            // writes.
            testimony.would_join.clear();
        }
        testimony
    }

    /// Returns whether the module is ready to run on this node.
    pub fn holds_module(&self, digest: super::super::catalog::Digest) -> bool {
        self.modules.holds(digest)
    }

    /// Estimates the number of hints stored for `node`.
    pub fn hints_held(&self, node: NodeId) -> u64 {
        self.hints.held(node)
    }

    /// Returns the number of local items for which this node is not a primary, including hinted
    /// ones.
    pub fn strays(&self) -> u64 {
        strays::count(&self.cluster, self.trees())
    }

    /// Returns the progress of data transfers to this node, per peer.
    pub fn transfers(&self) -> Vec<Transfer> {
        self.refill.transfers()
    }

    /// Returns the node's Merkle trees.
    pub fn trees(&self) -> &Trees {
        self.tree_builder.trees()
    }

    /// Returns whether no background work that could modify rows is in progress.
    pub fn is_at_rest(&self) -> bool {
        self.exchange.is_at_rest()
            && self.intake.is_at_rest()
            && self.peer_requests.len() == 0
            && self.sweep.is_at_rest()
    }

    /// Returns a snapshot of the node's counters and gauges.
    pub fn counters(&self) -> Counters {
        let (expired_waiting, ended_us) = self.expired_items.backlog();
        let behind_us =
            ended_us.map_or(0, |ended_us| self.shared_us(self.desk.now).saturating_sub(ended_us));
        let now_ms = self.desk.now.monotonic_ms;
        let compared_ms_ago = now_ms.saturating_sub(self.desk.counters.compared_ms);
        Counters {
            expired_waiting: expired_waiting as u64,
            expired_behind_s: behind_us / 1_000_000,
            hints_held: self.hints.total(),
            hints_waiting_s: self.hints.waiting_ms(self.desk.now) / 1_000,
            exchange_age_s: match self.shares_copies() {
                true => compared_ms_ago / 1_000,
                false => 0,
            },
            requests_in_hand: self.items.len() as u64,
            strict_rows_differing: self.strict.rows_differing(),
            groups_without_leader: self.strict.without_leader(),
            ..self.desk.counters
        }
    }

    /// Returns whether this node shares a partition with another primary. Usually returns within
    /// the first few partitions.
    fn shares_copies(&self) -> bool {
        let (Some(ring), me) = (self.cluster.ring(), self.cluster.membership.me().node) else {
            return false;
        };
        let classes = self.cluster.classes();
        let mut partitions = (0..ring.layout().partitions()).map(Partition);
        partitions.any(|partition| {
            let mut shared = classes.iter().map(|class| owners(ring, partition, *class));
            shared.any(|owners| owners.len() > 1 && owners.contains(&me))
        })
    }

    /// Returns the number of client, forwarded and operator requests that await a response.
    pub fn unanswered(&self) -> usize {
        let strict = self.strict.unanswered();
        self.publisher.len() + self.pages.len() + self.items.unanswered() + strict
    }

    /// Returns the settings for anti-entropy and other background repair.
    pub fn upkeep(&self) -> Upkeep {
        self.desk.upkeep
    }

    /// Updates the repair settings without interrupting work in progress.
    pub fn set_upkeep(&mut self, upkeep: Upkeep) {
        self.desk.upkeep = upkeep;
        self.desk.budget.set_percent(upkeep.background_percent);
    }

    /// Returns the throttling delay after restoring this many items, in milliseconds.
    pub fn rest_after_restoring_ms(&self, items: usize) -> u64 {
        self.desk.budget.rest_after_restoring_ms(items)
    }

    /// Sets the authentication status that this node gossips.
    pub fn set_posture(&mut self, posture: Posture) {
        self.cluster.membership.set_posture(posture);
    }

    /// Prevents this node from participating in the cluster because of `fault`. Call before the
    /// first step.
    pub fn keep_out(&mut self, fault: Fault) {
        self.cluster.membership.keep_out(fault);
    }

    /// Loads the persisted Raft state. Call before the first step.
    pub fn keep_strict(&mut self, kept: Kept) -> Vec<Effect> {
        self.strict.keep(io!(self), kept);
        self.run_errands();
        std::mem::take(&mut self.desk.effects)
    }

    /// Returns whether the persisted Raft state turned out to be rolled back.
    pub fn is_strict_outdated(&self) -> bool {
        self.strict.is_outdated()
    }

    /// Returns whether the Raft groups can accept requests, even if no strict table exists.
    pub fn has_strict_groups(&self) -> bool {
        self.strict.has_groups()
    }

    /// Returns whether the layout assigns this node a replica of the partition's Raft group.
    pub fn holds_strict(&self, partition: Partition) -> bool {
        self.cluster.ring().is_some_and(|ring| {
            let replicas = ring.layout().replicas() as usize;
            let owners = ring.primaries(partition, replicas);
            owners.contains(&self.cluster.membership.me().node)
        })
    }

    /// Starts a cluster-wide status query of the Raft groups. Poll
    /// [`Machine::strict_status_result`] for the result.
    pub fn look_at_strict(&mut self, now: Now) -> (StrictLook, Vec<Effect>) {
        self.desk.now = now;
        let look = self.strict.look(io!(self));
        self.run_errands();
        (look, std::mem::take(&mut self.desk.effects))
    }

    /// Returns the under-replicated partitions that a status query found, or `None` while it is
    /// running.
    pub fn strict_seen(&self, look: u64) -> Option<&[Poor]> {
        self.strict.seen(look)
    }

    /// Starts a forced reconfiguration of the Raft groups that lost their quorum with `lost_nodes`.
    /// `None` cancels it.
    pub fn recover_strict(&mut self, now: Now, lost: Option<Vec<NodeId>>) -> Vec<Effect> {
        self.desk.now = now;
        self.strict.recover(io!(self), lost);
        self.run_errands();
        std::mem::take(&mut self.desk.effects)
    }

    /// Returns the partitions that were forcibly reconfigured, or `None` while recovery is in
    /// progress.
    pub fn strict_recovered(&self) -> Option<Vec<Partition>> {
        self.strict.recovered()
    }

    /// Returns the partition's Raft leader, or `None` if it is unknown.
    pub fn strict_leader(&self, partition: Partition) -> Option<NodeId> {
        self.strict.leader(partition)
    }

    /// Starts transferring Raft leadership to other nodes before shutdown.
    pub fn hand_over(&mut self, now: Now) -> Vec<Effect> {
        self.desk.now = now;
        self.strict.hand_over(io!(self));
        self.run_errands();
        std::mem::take(&mut self.desk.effects)
    }

    /// Returns whether no Raft group still needs this node as its leader.
    pub fn has_handed_over(&self) -> bool {
        self.strict.may_stop()
    }

    /// Starts draining: rejects all further forwarded requests.
    pub fn drain(&mut self) {
        self.desk.draining = true;
    }

    /// Applies an operator's catalog change and gossips it. The runtime must persist it before
    /// responding.
    pub fn change_catalog<T>(
        &mut self,
        now: Now,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> (T, Vec<Effect>) {
        self.decide(now, |membership| membership.change_catalog(change))
    }

    /// Starts decommissioning this node. The runtime must persist the change before responding.
    pub fn leave(&mut self, now: Now) -> (Result<(), LeaveRefused>, Vec<Effect>) {
        self.decide(now, Membership::leave)
    }

    /// Removes a dead member. The runtime must persist the change before responding.
    pub fn remove(&mut self, now: Now, node: NodeId) -> (Result<(), RemoveRefused>, Vec<Effect>) {
        self.decide(now, |membership| membership.remove(node))
    }

    fn decide<T>(
        &mut self,
        now: Now,
        change: impl FnOnce(&mut Membership) -> (T, Vec<Gossip>),
    ) -> (T, Vec<Effect>) {
        self.desk.now = now;
        let (result, gossip) = change(&mut self.cluster.membership);
        self.on_gossip(gossip);
        self.run_errands();
        (result, std::mem::take(&mut self.desk.effects))
    }
}
