//! What shells read of a machine, and what operators change in it.
//!
//! Promises: reading changes nothing; an operator's change is gossiped at once, and the shell
//! persists it before it answers.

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
    /// The tables that exist, resolved.
    pub fn tables(&self) -> &Arc<Tables> {
        self.cluster.tables()
    }

    /// The time of the machine's last step.
    pub fn now(&self) -> Now {
        self.desk.now
    }

    /// The members' shared time, in microseconds since the Unix epoch; this node's own time while
    /// it has not heard from another member.
    pub fn shared_us(&self, now: Now) -> u64 {
        match self.desk.clock.at(now) {
            0 => now.wall_us,
            shared_us => shared_us,
        }
    }

    /// The catalog.
    pub fn catalog(&self) -> &Catalog {
        self.cluster.membership.catalog()
    }

    /// Members, layout, and everything gossip knows.
    pub fn membership(&self) -> &Membership {
        &self.cluster.membership
    }

    /// The bytes of the membership record, [`MEMBERSHIP_RECORD`](super::MEMBERSHIP_RECORD).
    pub fn record(&self) -> Vec<u8> {
        self.cluster.record()
    }

    /// Reads a membership record.
    ///
    /// # Errors
    /// As [`read_membership`].
    pub fn read_record(bytes: &[u8]) -> Result<Persisted, RecordError> {
        read_membership(bytes)
    }

    /// The ring of the latest layout, once there is one.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.cluster.ring()
    }

    /// The ring that reads use. While a layout is new, this is the ring of an older one, whose
    /// nodes have all their data.
    pub fn reading_ring(&self) -> Option<&Arc<Ring>> {
        self.cluster.reading_ring()
    }

    /// The rings that a write must reach, of the latest layout first. A node that is an owner in
    /// one of them has reason to hold the item.
    pub fn writing_rings(&self) -> &[Arc<Ring>] {
        self.cluster.writing_rings()
    }

    /// Whether this node believes that a peer is up.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.cluster.is_up(node)
    }

    /// Whether this node can serve clients, or why not.
    pub fn readiness(&self) -> Result<(), String> {
        self.cluster.readiness(self.desk.now.monotonic_ms)
    }

    /// Whether this node wants clients to come, or why not. It may still serve those that come.
    pub fn invitation(&self) -> Result<(), String> {
        self.readiness()?;
        let membership = self.membership();
        let invites = membership.invites(self.desk.now.monotonic_ms);
        invites.map_err(|why| why.to_string())
    }

    /// What this node knows about a name; see [`Testimony`].
    pub fn testify(&self, name: &str) -> Testimony {
        let mut testimony = self.cluster.testify(name);
        if self.has_strict_groups() {
            // What these have told clients has to stay true.
            testimony.would_join.clear();
        }
        testimony
    }

    /// Whether this node can fold with a module.
    pub fn holds_module(&self, digest: super::super::catalog::Digest) -> bool {
        self.modules.holds(digest)
    }

    /// About how many hints this node holds for another one.
    pub fn hints_held(&self, node: NodeId) -> u64 {
        self.hints.held(node)
    }

    /// How many items this node holds of partitions that it does not own, including those that it
    /// keeps for an owner that is away.
    pub fn strays(&self) -> u64 {
        strays::count(&self.cluster, self.trees())
    }

    /// How far the refill for a layout has come, by peer.
    pub fn transfers(&self) -> Vec<Transfer> {
        self.refill.transfers()
    }

    /// The node's Merkle trees.
    pub fn trees(&self) -> &Trees {
        self.tree_builder.trees()
    }

    /// Whether nothing is under way that would change rows without a client.
    pub fn is_at_rest(&self) -> bool {
        self.exchange.is_at_rest()
            && self.intake.is_at_rest()
            && self.peer_requests.len() == 0
            && self.sweep.is_at_rest()
    }

    /// What the machine has counted.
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

    /// Whether another node owns a partition that this one owns. Nearly always, the first
    /// partitions decide it.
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

    /// How many requests have no answer yet: those of clients, forwarded ones and those of
    /// operators.
    pub fn unanswered(&self) -> usize {
        let strict = self.strict.unanswered();
        self.publisher.len() + self.pages.len() + self.items.unanswered() + strict
    }

    /// This node's settings for keeping its replicas alike.
    pub fn upkeep(&self) -> Upkeep {
        self.desk.upkeep
    }

    /// Changes these settings. Work that is under way goes on.
    pub fn set_upkeep(&mut self, upkeep: Upkeep) {
        self.desk.upkeep = upkeep;
        self.desk.budget.set_percent(upkeep.background_percent);
    }

    /// How long the shell rests after it restored this many items, in milliseconds.
    pub fn rest_after_restoring_ms(&self, items: usize) -> u64 {
        self.desk.budget.rest_after_restoring_ms(items)
    }

    /// Tells the other members how closed this node is.
    pub fn set_posture(&mut self, posture: Posture) {
        self.cluster.membership.set_posture(posture);
    }

    /// Keeps this node out of the cluster, for this reason. Call it before the first step.
    pub fn keep_out(&mut self, fault: Fault) {
        self.cluster.membership.keep_out(fault);
    }

    /// Takes over what the store keeps for strict tables. Call it before the first step.
    pub fn keep_strict(&mut self, kept: Kept) -> Vec<Effect> {
        self.strict.keep(io!(self), kept);
        self.run_errands();
        std::mem::take(&mut self.desk.effects)
    }

    /// Whether what the store had for strict tables has turned out to be an older copy.
    pub fn is_strict_outdated(&self) -> bool {
        self.strict.is_outdated()
    }

    /// Whether strict items can be used here, also while there is no strict table.
    pub fn has_strict_groups(&self) -> bool {
        self.strict.has_groups()
    }

    /// Whether this node should have copies of a partition's strict items.
    pub fn holds_strict(&self, partition: Partition) -> bool {
        self.cluster.ring().is_some_and(|ring| {
            let replicas = ring.layout().replicas() as usize;
            let owners = ring.primaries(partition, replicas);
            owners.contains(&self.cluster.membership.me().node)
        })
    }

    /// Begins to look how strict tables are in the whole cluster; [`Machine::strict_seen`] has what
    /// comes of it.
    pub fn look_at_strict(&mut self, now: Now) -> (StrictLook, Vec<Effect>) {
        self.desk.now = now;
        let look = self.strict.look(io!(self));
        self.run_errands();
        (look, std::mem::take(&mut self.desk.effects))
    }

    /// The partitions of strict tables that lack something, once this look is over.
    pub fn strict_seen(&self, look: u64) -> Option<&[Poor]> {
        self.strict.seen(look)
    }

    /// Has the nodes that are left found anew what strict tables cannot go on with since these were
    /// lost. With none, this node gives that up.
    pub fn recover_strict(&mut self, now: Now, lost: Option<Vec<NodeId>>) -> Vec<Effect> {
        self.desk.now = now;
        self.strict.recover(io!(self), lost);
        self.run_errands();
        std::mem::take(&mut self.desk.effects)
    }

    /// The partitions of strict tables that were founded anew; none while that is under way.
    pub fn strict_recovered(&self) -> Option<Vec<Partition>> {
        self.strict.recovered()
    }

    /// The node that leads a partition of strict tables, as far as this one knows.
    pub fn strict_leader(&self, partition: Partition) -> Option<NodeId> {
        self.strict.leader(partition)
    }

    /// Has other nodes lead the groups of strict tables, since this one is about to stop.
    pub fn hand_over(&mut self, now: Now) -> Vec<Effect> {
        self.desk.now = now;
        self.strict.hand_over(io!(self));
        self.run_errands();
        std::mem::take(&mut self.desk.effects)
    }

    /// Whether no group of strict tables is led by this node any more.
    pub fn has_handed_over(&self) -> bool {
        self.strict.may_stop()
    }

    /// Refuses all further requests that other nodes forward.
    pub fn drain(&mut self) {
        self.desk.draining = true;
    }

    /// Changes tables or reconcilers, as an operator asks. The machine gossips the change at once;
    /// the shell persists it before it answers.
    pub fn change_catalog<T>(
        &mut self,
        now: Now,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> (T, Vec<Effect>) {
        self.decide(now, |membership| membership.change_catalog(change))
    }

    /// Has this node begin to leave the cluster. The shell persists that before it answers.
    pub fn leave(&mut self, now: Now) -> (Result<(), LeaveRefused>, Vec<Effect>) {
        self.decide(now, Membership::leave)
    }

    /// Removes a dead member. The shell persists it before it answers.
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
