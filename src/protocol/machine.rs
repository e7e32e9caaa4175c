//! A whole node as one machine without I/O. It decides what the node does with every request,
//! message and tick; the shell carries that out.
//!
//! [`Machine::step`] takes one [`Input`] and returns [`Effect`]s. Promises: the same inputs and the
//! same dice give the same effects; every client request is answered exactly once; a write that a
//! client was told is stored is durable on as many nodes as the client asked for; a hint names
//! every owner that a write did not reach.
//!
//! The machine itself only routes. Each part owns its state, gets an `Io` with every call, and
//! knows no other part. An input goes to the part that it concerns, and that part leaves work for
//! other parts as errands.
//!
//! | part | what it does |
//! | --- | --- |
//! | `item/` | a client's request, from its first step to its last |
//! | `pages/` | several items, a page at a time |
//! | `replica/` | what a node does for its peers |
//! | `repair/` | what keeps replicas alike without a client |
//! | `groups.rs` | strict tables, whose items a majority decides |
//! | `cluster/` | members, layouts and tables; changes by operators; modules |

mod messages;
mod stored;
#[cfg(test)]
mod tests;
mod views;

use std::sync::Arc;

use super::access::limits::{ShareId, Usage};
use super::cluster::lease::Leasing;
use super::cluster::modules::Modules;
use super::cluster::publisher::{Office, Publisher};
use super::cluster::{Cluster, Reclassed};
use super::detector::Liveness;
use super::effect::{Effect, Input};
use super::groups::Strict;
use super::id::NodeId;
use super::io::{Desk, Errand};
use super::item::Items;
use super::membership::{Gossip, Identity, Membership, Pace, Persisted, Status};
use super::message::{Ask, Message, MessageId};
use super::pages::change_readers::ChangeReaders;
use super::pages::page::Pages;
use super::pages::sums::SumReaders;
use super::repair::change_log::ChangeLog;
use super::repair::expired_items::ExpiredItems;
use super::repair::hints::Hints;
use super::repair::intake::{Bringer, Intake};
use super::repair::old_keys::OldKeys;
use super::repair::reaper::Reaper;
use super::repair::refill::Refill;
use super::repair::rounds::Exchange;
use super::repair::strays::{self, Sweep};
use super::repair::tree_builder::TreeBuilder;
use super::replica::peer_requests::PeerRequests;
use super::sabotage::{Variant, broken};
use super::time::Now;
use super::trees::NO_CLASS;

pub use super::cluster::Tables;
pub use super::cluster::modules::KEEP_IDLE_MS;
pub use super::cluster::publisher::PublishRefused;
pub use super::cluster::record::MEMBERSHIP_RECORD;
pub use super::counters::{Counters, Kind};
pub use super::io::Dice;
pub use super::item::show::{folded_type, guest_siblings};
pub use super::repair::refill::Transfer;
pub use super::repair::{DEFAULT_BACKGROUND_PERCENT, Upkeep};

/// What a part gets with a call: the desk to change, and the cluster to read.
macro_rules! io {
    ($machine:ident) => {
        &mut $crate::io::Io::new(&mut $machine.desk, &$machine.cluster)
    };
}
pub(super) use io;

/// The whole protocol of a node.
pub struct Machine {
    pub(super) desk: Desk,
    pub(super) cluster: Cluster,
    pub(super) items: Items,
    pub(super) pages: Pages,
    pub(super) sum_readers: SumReaders,
    pub(super) change_readers: ChangeReaders,
    pub(super) peer_requests: PeerRequests,
    hints: Hints,
    pub(super) tree_builder: TreeBuilder,
    pub(super) exchange: Exchange,
    refill: Refill,
    pub(super) intake: Intake,
    pub(super) sweep: Sweep,
    pub(super) reaper: Reaper,
    pub(super) expired_items: ExpiredItems,
    pub(super) change_log: ChangeLog,
    old_keys: OldKeys,
    modules: Modules,
    publisher: Publisher,
    leasing: Leasing,
    strict: Strict,
}

impl Machine {
    /// A node as it starts, with what it remembers or as a new one.
    ///
    /// `incarnation` is the store's. The shell carries out the effects like those of a step.
    pub fn new(
        identity: Identity,
        pace: Pace,
        persisted: Option<Persisted>,
        incarnation: u64,
        now: Now,
        mut dice: Dice,
    ) -> (Self, Vec<Effect>) {
        let membership = Membership::new(identity, pace, persisted, dice());
        let me = membership.me().node;
        // A late answer to a message of the last life must not count as an answer in this life, so
        // the numbers begin at a random place.
        let first_id = dice() >> 1;
        // A disk that was restored from a copy looks like one that was only restarted: only peers
        // know what the node minted after the copy was made, and they may be out of reach. So each
        // life mints under epochs of its own.
        let incarnation = match broken(Variant::LifeGoesOn) {
            true => incarnation,
            false => incarnation ^ dice(),
        };
        let mut machine = Machine {
            desk: Desk::new(me, now, incarnation, first_id, dice),
            cluster: Cluster::new(membership),
            items: Items::default(),
            pages: Pages::default(),
            sum_readers: SumReaders::default(),
            change_readers: ChangeReaders::default(),
            peer_requests: PeerRequests::new(now.monotonic_ms),
            hints: Hints::default(),
            tree_builder: TreeBuilder::default(),
            exchange: Exchange::default(),
            refill: Refill::default(),
            intake: Intake::default(),
            sweep: Sweep::default(),
            reaper: Reaper::default(),
            expired_items: ExpiredItems::default(),
            change_log: ChangeLog::default(),
            old_keys: OldKeys::default(),
            modules: Modules::default(),
            publisher: Publisher::default(),
            leasing: Leasing::default(),
            strict: Strict::default(),
        };
        machine.desk.effects.push(Effect::CatalogChanged);
        // The store must keep changes before anything else changes a row.
        machine.change_log.tick(io!(machine));
        machine.hints.count(io!(machine));
        let revision = machine.cluster.membership.revision();
        io!(machine).persist(revision);
        machine.tick();
        machine.run_errands();
        let effects = std::mem::take(&mut machine.desk.effects);
        (machine, effects)
    }

    /// Takes one input, at this time.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.take_in(now, input);
        self.pause();
        std::mem::take(&mut self.desk.effects)
    }

    /// Takes inputs that came at the same time, in their order. Appends the effects of all of them
    /// to `effects`, in the order of their causes.
    pub fn step_all(
        &mut self,
        now: Now,
        inputs: impl IntoIterator<Item = Input>,
        effects: &mut Vec<Effect>,
    ) {
        std::mem::swap(&mut self.desk.effects, effects);
        for input in inputs {
            self.take_in(now, input);
        }
        self.pause();
        std::mem::swap(&mut self.desk.effects, effects);
    }

    /// Begins what the inputs that came at the same time can share.
    fn pause(&mut self) {
        if self.strict.has_gathered() {
            self.strict.pause(io!(self));
        }
    }

    fn take_in(&mut self, now: Now, input: Input) {
        debug_assert!(now.monotonic_ms >= self.desk.now.monotonic_ms, "monotonic time went back");
        let stood_still = now.follows_standstill(self.desk.now);
        self.desk.now = now;
        if stood_still {
            self.items.on_standstill(io!(self));
        }
        match input {
            Input::Client { request, item } => {
                match item.ask {
                    Ask::Restore { .. } => self.desk.budget.on_request(),
                    _ => self.desk.budget.on_client(),
                }
                self.items.on_client(io!(self), request, item);
            }
            Input::Peer { from, message } => self.on_message(from, message),
            Input::Undelivered { to, message, overloaded } => {
                self.on_undelivered(to, &message, overloaded)
            }
            Input::Disconnected { peer } => self.on_disconnected(peer),
            Input::Stored { job, reply } => self.on_stored(job, reply),
            Input::Guest { job, reply, cost } => self.on_guest(job, reply, cost),
            Input::ModulesCountOnce { digests } => self.cluster.count_once(digests),
            Input::ModulesHeld { digests } => {
                self.modules.on_held(digests);
                self.publish(Publisher::on_modules_held);
                self.fetch_modules();
            }
            Input::Tick => self.tick(),
            Input::Publish { request, change, timeout_ms } => self.publish(|publisher, office| {
                publisher.on_publish(office, request, change, timeout_ms);
            }),
            Input::ModuleNotKept { digest } => self.modules.on_not_kept(digest),
            Input::Used { used } => self.tell_used(&used),
            Input::Page { request, ask } => {
                if !ask.background {
                    self.desk.budget.on_client();
                }
                self.pages.on_page(io!(self), request, ask);
            }
            Input::Sums { request, ask } => {
                let trees = self.tree_builder.trees();
                self.sum_readers.on_sums(io!(self), trees, request, &ask);
            }
            Input::Changes { request, ask } => {
                self.desk.budget.on_client();
                self.change_readers.on_changes(io!(self), request, ask);
            }
            Input::Strict { request, item } => {
                self.desk.budget.on_client();
                self.strict.on_client(io!(self), request, *item);
            }
        }
        self.run_errands();
    }

    /// Tells the members that are up how much this node's clients have used.
    fn tell_used(&mut self, used: &[(ShareId, Usage)]) {
        let me = self.desk.me;
        let members = self.cluster.membership.members();
        let others: Vec<NodeId> = members
            .map(|member| member.node)
            .filter(|node| *node != me && self.cluster.is_up(*node))
            .collect();
        for node in others {
            let id = MessageId(self.desk.next_id());
            let used = used.to_vec();
            io!(self).send(node, Message::Used { id, used });
        }
    }

    /// Time passed.
    fn tick(&mut self) {
        let Now { monotonic_ms: now_ms, wall_us } = self.desk.now;
        let dice = &mut self.desk.dice;
        let gossip = self.cluster.membership.tick(now_ms, wall_us, dice);
        self.on_gossip(gossip);
        let clocks = self.cluster.membership.shared_clock_us(self.desk.now);
        self.desk.clock.set(clocks);
        self.notice_liveness();
        self.leasing.tick(io!(self));
        if !self.cluster.membership.is_fit() {
            // This node may not take part, so it does nothing for the other members.
            return;
        }
        for node in self.cluster.membership.detector_mut().due_probes(now_ms) {
            let id = MessageId(self.desk.next_id());
            io!(self).send(node, Message::Probe { id });
        }
        if self.hints.tick(io!(self)) {
            self.fetch_modules();
            let needed = self.publisher.needed();
            self.modules.forget_idle(io!(self), needed);
        }
        self.desk.budget.on_tick();
        self.tree_builder.tick(io!(self));
        self.intake.tick(io!(self));
        self.peer_requests.tick(io!(self));
        self.exchange.tick(io!(self), self.tree_builder.trees());
        self.fill();
        let (hints, cluster) = (&self.hints, &self.cluster);
        let hints_wait = || {
            let mut members = cluster.membership.members();
            members.any(|member| hints.held(member.node) > 0 && cluster.is_up(member.node))
        };
        self.sweep.tick(io!(self), self.tree_builder.trees(), hints_wait);
        self.reaper.tick(io!(self));
        self.expired_items.tick(io!(self));
        self.pages.tick(io!(self));
        self.sum_readers.tick(io!(self));
        self.change_readers.tick(io!(self));
        self.change_log.tick(io!(self));
        self.old_keys.tick(io!(self));
        self.publish(Publisher::tick);
        self.depart();
        self.strict.tick(io!(self));
        self.items.tick(io!(self));
    }

    /// Runs the errands that parts gave one another.
    fn run_errands(&mut self) {
        while let Some(errand) = self.desk.next_errand() {
            self.run(errand);
        }
    }

    fn run(&mut self, errand: Errand) {
        let trees = self.tree_builder.trees();
        match errand {
            Errand::Unsendable(id) => self.on_lost(id, true),
            Errand::ToMyself(message) => self.on_question(self.desk.me, message),
            Errand::Resume(slot) => self.items.resume(io!(self), slot),
            Errand::Silent(node) => {
                let now_ms = self.desk.now.monotonic_ms;
                self.cluster.membership.on_timeout(node, now_ms);
            }
            Errand::HintsNoted(targets) => self.hints.on_noted(io!(self), &targets),
            Errand::Suspect(partition) => self.tree_builder.suspect(partition),
            Errand::Damaged(partition, rows) => {
                self.refill.on_damaged(io!(self), partition, rows);
            }
            Errand::TakeIn(by, partition, rows) => {
                self.intake.take_in(io!(self), by, partition, rows);
            }
            Errand::ForgetBrought(by) => self.intake.forget(by),
            Errand::TakenIn(Bringer::Session(id), stored) => {
                let stored = stored.is_ok();
                self.exchange.on_taken_in(io!(self), trees, id, stored);
            }
            Errand::TakenIn(Bringer::Question(number), stored) => {
                self.peer_requests.on_taken_in(io!(self), number, stored);
            }
            Errand::Compare(peer, of) => {
                self.exchange.ask_roots(io!(self), trees, peer, &of, true);
            }
            Errand::Compared(difference, begun_ms) => {
                self.refill.on_compared(io!(self), difference, begun_ms);
            }
            Errand::Agreed(log, agreed) => self.change_log.on_agreed(io!(self), log, agreed),
        }
    }

    /// Carries out what the membership asks for.
    fn on_gossip(&mut self, gossip: Vec<Gossip>) {
        for event in gossip {
            match event {
                Gossip::Send { to, address, message } => {
                    self.desk.effects.push(Effect::Send { to, address, message: message.into() })
                }
                Gossip::Contact { address, message } => {
                    let message = message.into();
                    self.desk.effects.push(Effect::Contact { address, message });
                }
                Gossip::Persist { revision } => io!(self).persist(revision),
                Gossip::LayoutChanged => self.cluster.on_layout_changed(),
                Gossip::CatalogChanged => self.on_catalog_changed(),
                Gossip::MembersChanged => self.desk.effects.push(Effect::MembersChanged),
                Gossip::RenewIncarnation => {
                    // Peers remember deeds of this node that it does not remember itself, so it
                    // must not go on with what it minted before.
                    let incarnation = (self.desk.dice)();
                    self.desk.incarnation = incarnation;
                    let renew = Effect::RenewIncarnation { incarnation };
                    self.desk.effects.push(renew);
                    self.strict.on_renewed(io!(self));
                }
                Gossip::Fault(fault) => {
                    self.desk.effects.push(Effect::Fault { text: fault.to_string() })
                }
            }
        }
    }

    fn on_catalog_changed(&mut self) {
        let reclassed = self.cluster.on_catalog_changed();
        // Writes may arrive before the news of their table. The trees counted such rows under
        // `NO_CLASS`.
        let has_unknown = || self.tree_builder.trees().has_class(NO_CLASS);
        if reclassed == Reclassed::Changed || reclassed == Reclassed::Grown && has_unknown() {
            self.tree_builder.forget_all();
        }
        self.change_log.on_tables(io!(self));
        self.strict.on_tables(io!(self));
        self.desk.effects.push(Effect::CatalogChanged);
        self.fetch_modules();
    }

    fn fetch_modules(&mut self) {
        let offered = self.publisher.offered();
        self.modules.fetch(io!(self), offered);
    }

    /// Lets the publisher work, which changes the catalog.
    fn publish(&mut self, step: impl FnOnce(&mut Publisher, &mut Office<'_>)) {
        let mut gossip = Vec::new();
        let mut office = Office {
            desk: &mut self.desk,
            cluster: &mut self.cluster,
            modules: &self.modules,
            gossip: &mut gossip,
        };
        step(&mut self.publisher, &mut office);
        self.on_gossip(gossip);
    }

    /// Acts on peers that came up.
    fn notice_liveness(&mut self) {
        for event in self.cluster.membership.detector_mut().events() {
            match event {
                Liveness::CameUp(node) => self.hints.on_up(node),
                Liveness::WentDown(node) => self.strict.on_away(io!(self), node),
            }
        }
    }

    /// Has this node's partitions filled, and tells the other members when they are.
    fn fill(&mut self) {
        let filled = self.refill.tick(io!(self), self.tree_builder.trees());
        if let Some(lacking) = self.refill.take_lacking() {
            self.cluster.set_lacking(lacking);
        }
        if let Some(filled) = filled {
            let membership = &mut self.cluster.membership;
            let gossip = membership.on_synced(filled.version, filled.digest);
            self.on_gossip(gossip);
        }
    }

    /// Leaves the cluster once the node has handed over everything.
    fn depart(&mut self) {
        let membership = &self.cluster.membership;
        if membership.me().status != Status::Leaving {
            return;
        }
        let no_hints = membership
            .members()
            .all(|member| member.status == Status::Removed || self.hints.held(member.node) == 0);
        let trees = self.tree_builder.trees();
        let holds_nothing = no_hints
            && trees.all_known()
            && strays::count(&self.cluster, trees) == 0
            && self.strict.may_leave();
        let gossip = self.cluster.membership.try_depart(holds_nothing);
        self.on_gossip(gossip);
    }
}
