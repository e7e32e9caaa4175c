//! The node state machine. It handles every request, message and tick without I/O, and the runtime
//! executes its effects.
//!
//! [`Machine::step`] takes one [`Input`] and returns [`Effect`]s.
//!
//! Guarantees: the same inputs and RNG produce the same effects. Every client request gets exactly
//! one response. An acknowledged write is durable on W nodes, and each primary that it did not
//! reach has a hint.
//!
//! The state machine only routes inputs to components. Each component owns its state, receives an
//! `Io` context on every call, and communicates with the others through internal events.
//!
//! | component | responsibility |
//! | --- | --- |
//! | `item` | coordinates single-item requests |
//! | `pages` | scans and change feeds |
//! | `replica` | serves requests from peers |
//! | `repair` | anti-entropy, hinted handoff and other background work |
//! | `strict_tables` | drives the Raft groups |
//! | `cluster` | membership, layouts, catalog changes and modules |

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

/// Builds the context for a component call, borrowing only the node state and the cluster view.
macro_rules! io {
    ($machine:ident) => {
        &mut $crate::io::Io::new(&mut $machine.desk, &$machine.cluster)
    };
}
pub(super) use io;

/// The protocol state machine of one node.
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
    /// Creates a node from its persisted membership, or a new node if there is none.
    ///
    /// `incarnation` is the store's incarnation. The runtime must execute the returned effects.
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
        // Start ids at a random value, so that a late response to the previous process matches no
        // new request.
        let first_id = dice() >> 1;
        // A restored disk is indistinguishable from a restart without contacting peers, which may
        // be unreachable. Use new actor epochs in every process, so that no dot is reused.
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
        // Enable the change log before any row is written.
        machine.change_log.tick(io!(machine));
        machine.hints.count(io!(machine));
        let revision = machine.cluster.membership.revision();
        io!(machine).persist(revision);
        machine.tick();
        machine.run_errands();
        let effects = std::mem::take(&mut machine.desk.effects);
        (machine, effects)
    }

    /// Processes one input and returns its effects.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Effect> {
        self.take_in(now, input);
        self.pause();
        std::mem::take(&mut self.desk.effects)
    }

    /// Processes a batch of inputs in order, and appends their effects to `effects`.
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

    /// Starts one ReadIndex round for all strict reads in the input batch.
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

    /// Sends this node's rate limit usage to all live members.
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

    /// Runs the periodic work of all components.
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
            // This node is excluded from the cluster, so skip all other work.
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

    /// Dispatches queued internal events until none remain.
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

    /// Executes the effects of the membership protocol.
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
                    // Gossip shows that this node has lost state, so its stored write counters are
                    // unsafe to continue.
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
        // Rows can arrive before their table's definition. The Merkle trees hold such rows under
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

    /// Calls the catalog publisher, and then executes the resulting gossip effects.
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

    /// Notifies hinted handoff of recovered peers, and the Raft groups of failed ones.
    fn notice_liveness(&mut self) {
        for event in self.cluster.membership.detector_mut().events() {
            match event {
                Liveness::CameUp(node) => self.hints.on_up(node),
                Liveness::WentDown(node) => self.strict.on_away(io!(self), node),
            }
        }
    }

    /// Advances the data transfer to this node, and gossips its completion.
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

    /// Leaves the cluster if this node is decommissioning and has handed off all its data.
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
