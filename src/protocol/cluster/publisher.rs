//! Replicates catalog changes (tables, reconcilers and access keys) to a majority in two phases.
//!
//! 1. The coordinator *offers* the required modules to all members. A member fetches those it is
//!    missing, and acknowledges once they are durable.
//! 2. The coordinator applies the change to its own catalog and sends it to all members. A member
//!    acknowledges once it has persisted the change or one that supersedes it.
//!
//! Each phase needs a majority of the nodes in the newest layout, counting nodes that are down in
//! the total. A new strict table needs only half (see [`PendingCatalogChange::has_reserved_name`]).
//! An access key needs only the local disk, so that operators can grant access during an outage;
//! the response lists the members that do not have it yet.
//!
//! Guarantees: after a majority change succeeds, both its modules and its definition survive the
//! loss of any minority. They may be on different majorities, in which case nodes fetch the missing
//! part. No table uses a module before a majority has it. A change that fails in phase 1 has no
//! effect, while one that fails in phase 2 may still spread by gossip. Of two concurrent changes to
//! the same name, only one may survive.
//!
//! Messages can be lost, duplicated and reordered. Both phases are idempotent and are retried until
//! the deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::catalog::{Applied, Catalog, CatalogChange, ChangeRefused, Digest, Stamp};
use super::super::effect::{Effect, RequestId};
use super::super::id::NodeId;
use super::super::io::{Desk, Io, Job};
use super::super::membership::{Gossip, Status};
use super::super::message::{Message, MessageId};
use super::super::sabotage::{Variant, broken};
use super::Cluster;
use super::modules::Modules;

/// Maximum number of concurrent catalog changes per node. They are rare, and each holds a
/// definition in memory.
pub const MAX_PUBLICATIONS: usize = 64;
/// Maximum number of peers' offers that wait for a module fetch. Further offers are dropped, and
/// the peer retries.
pub const MAX_OFFERS: usize = 64;
/// Maximum number of catalog acknowledgements that wait for the disk. Further ones are dropped, and
/// the peer retries.
pub const MAX_ADOPTIONS: usize = 256;
/// Delay before resending a phase's message to members that have not acknowledged it.
pub const REPEAT_MS: u64 = 500;
/// Time after which an offer that is not retried is discarded, because its sender has timed out or
/// failed.
pub const OFFER_KEEP_MS: u64 = 10 * REPEAT_MS;

/// The reason why a catalog change failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PublishRefused {
    #[error(transparent)]
    Change(#[from] ChangeRefused),
    #[error(
        "{got} of the {needed} nodes needed {} in time{}",
        if *.may_be_taken { "stored the change" } else { "had what the change needs" },
        if *.may_be_taken {
            "; it may still be taken, so look before you ask again"
        } else {
            ", and nothing was changed; try again when more nodes are reachable"
        }
    )]
    Unmet { needed: u32, got: u32, may_be_taken: bool },
    #[error("this node has more changes in hand than it can take; try again after a moment")]
    Overloaded,
    #[error("this node is not ready: {0}")]
    NotReady(String),
}

enum Round {
    /// Phase 1: members fetch the required modules.
    Offering { digests: Vec<Digest> },
    /// Phase 2: members merge and persist the changed catalog entries.
    Adopting {
        excerpt: Box<Catalog>,
        /// The catalog revision that must be durable locally.
        revision: u64,
        applied: Applied,
        /// How long to keep waiting for other live members once a majority has acknowledged.
        patient_until_ms: u64,
    },
}

/// A catalog change that this node is coordinating.
struct Publication {
    change: CatalogChange,
    /// Whether the change creates a strict table, whose name is already reserved. Half of the nodes
    /// then suffice, so that one side of an even network partition can create it. The other side
    /// cannot create an eventual table of that name, since that needs a majority.
    has_name: bool,
    round: Round,
    /// The message id of the current phase.
    id: MessageId,
    accepted: BTreeSet<NodeId>,
    deadline_ms: u64,
    repeat_ms: u64,
}

/// A peer's offer of modules, to be acknowledged once they are fetched.
struct Offer {
    digests: Vec<Digest>,
    forget_ms: u64,
}

/// The node state that the catalog publisher may modify. Catalog changes append their gossip
/// effects to `gossip`.
pub(crate) struct Office<'a> {
    pub desk: &'a mut Desk,
    pub cluster: &'a mut Cluster,
    pub modules: &'a Modules,
    pub gossip: &'a mut Vec<Gossip>,
}

impl Office<'_> {
    fn io(&mut self) -> Io<'_> {
        Io::new(self.desk, self.cluster)
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.io().send(to, message);
    }

    fn now_ms(&self) -> u64 {
        self.desk.now.monotonic_ms
    }

    fn published(&mut self, request: RequestId, outcome: Result<Applied, PublishRefused>) {
        let published = Effect::Published { request, outcome };
        self.desk.effects.push(published);
    }

    /// Persists the current catalog, unless it is already durable or being written.
    fn insist_on_disk(&mut self, durable: u64) {
        let revision = self.cluster.membership.revision();
        let on_its_way = |job: &Job| matches!(job, Job::Persist { revision: r } if *r >= revision);
        if durable < revision && !self.desk.is_under_way(on_its_way) {
            self.io().persist(revision);
        }
    }
}

/// Returns the name and liveness of each member that has not acknowledged the current phase.
fn unconfirmed<'a>(
    office: &'a Office<'_>,
    publication: &'a Publication,
) -> impl Iterator<Item = (&'a Arc<str>, bool)> {
    let membership = &office.cluster.membership;
    let silent = membership.members().filter(|member| {
        member.status != Status::Removed
            && member.node != office.desk.me
            && !publication.accepted.contains(&member.node)
    });
    silent.map(|member| (&member.name, membership.is_up(member.node)))
}

/// Coordinates this node's catalog changes and acknowledges those of its peers.
#[derive(Default)]
pub(crate) struct Publisher {
    publications: BTreeMap<RequestId, Publication>,
    offers: BTreeMap<(NodeId, MessageId), Offer>,
    /// For each catalog update from a peer, the revision that must be durable before it is
    /// acknowledged.
    adoptions: BTreeMap<(NodeId, MessageId), u64>,
    durable: u64,
}

impl Publisher {
    /// Returns the number of catalog changes in progress.
    pub fn len(&self) -> usize {
        self.publications.len()
    }

    /// Returns each offered module with the peer that offered it.
    pub fn offered(&self) -> impl Iterator<Item = (NodeId, Digest)> {
        self.offers
            .iter()
            .flat_map(|((from, _), offer)| offer.digests.iter().map(|digest| (*from, *digest)))
    }

    /// Returns the modules that local and remote pending changes need.
    pub fn needed(&self) -> impl Iterator<Item = Digest> {
        let own = self.publications.values();
        let own = own.filter_map(|publication| match &publication.round {
            Round::Offering { digests } => Some(digests),
            Round::Adopting { .. } => None,
        });
        let offered = self.offered().map(|(_, digest)| digest);
        own.flatten().copied().chain(offered)
    }

    /// Validates an operator's catalog change and starts its first phase.
    pub fn on_publish(
        &mut self,
        office: &mut Office<'_>,
        request: RequestId,
        change: CatalogChange,
        timeout_ms: u64,
    ) {
        let now_ms = office.now_ms();
        let membership = &office.cluster.membership;
        if let Err(why) = office.cluster.readiness(now_ms) {
            return office.published(request, Err(PublishRefused::NotReady(why)));
        }
        if self.publications.len() >= MAX_PUBLICATIONS {
            return office.published(request, Err(PublishRefused::Overloaded));
        }
        if let Err(refused) = membership.all_know(&change) {
            return office.published(request, Err(refused.into()));
        }
        let digests = match membership.catalog().needs(&change) {
            Ok(digests) => digests,
            Err(refused) => return office.published(request, Err(refused.into())),
        };
        let publication = Publication {
            has_name: matches!(&change, CatalogChange::SetTable { name, definition, .. }
                if definition.is_strict() && membership.catalog().table(name).is_none()),
            change,
            round: Round::Offering { digests },
            id: MessageId(office.desk.next_id()),
            accepted: BTreeSet::new(),
            deadline_ms: now_ms + timeout_ms.max(1),
            repeat_ms: now_ms + REPEAT_MS,
        };
        self.publications.insert(request, publication);
        self.tell_round(office, request);
        self.advance(office, request);
    }

    /// Sends the current phase's message to every member that has not acknowledged it.
    fn tell_round(&self, office: &mut Office<'_>, request: RequestId) {
        let Some(publication) = self.publications.get(&request) else {
            return;
        };
        let id = publication.id;
        let message = match &publication.round {
            Round::Offering { digests } => Message::Offer { id, digests: digests.clone() },
            Round::Adopting { excerpt, .. } => Message::Adopt { id, catalog: excerpt.clone() },
        };
        let me = office.desk.me;
        let members = office.cluster.membership.members();
        let asked: Vec<NodeId> = members
            .filter(|member| member.status != Status::Removed && member.node != me)
            .map(|member| member.node)
            .filter(|node| !publication.accepted.contains(node))
            .collect();
        for node in asked {
            office.send(node, message.clone());
        }
    }

    /// Returns the numbers of received and required acknowledgements from nodes in the newest
    /// layout. This node counts once it has completed the phase locally.
    fn support(&self, office: &Office<'_>, publication: &Publication) -> (u32, u32) {
        let done_here = match &publication.round {
            Round::Offering { digests } => office.modules.hold_all(digests),
            Round::Adopting { revision, .. } => self.durable >= *revision,
        };
        let layout = office.cluster.membership.layout();
        let nodes = layout.map_or(&[][..], |layout| layout.nodes());
        let has_done = |node: &&NodeId| {
            publication.accepted.contains(node) || **node == office.desk.me && done_here
        };
        let is_alone = broken(Variant::PublishedByOne) || !publication.change.needs_majority();
        let needed = match is_alone {
            true => 1,
            false if publication.has_name => nodes.len().div_ceil(2),
            false => nodes.len() / 2 + 1,
        };
        (nodes.iter().filter(has_done).count() as u32, needed as u32)
    }

    /// Starts the next phase or responds to the operator, if a quorum has acknowledged.
    fn advance(&mut self, office: &mut Office<'_>, request: RequestId) {
        let Some(publication) = self.publications.get(&request) else {
            return;
        };
        let (got, needed) = self.support(office, publication);
        if got < needed {
            return;
        }
        match &publication.round {
            Round::Offering { .. } => self.make_change(office, request),
            Round::Adopting { applied, patient_until_ms, .. } => {
                let is_patient = office.now_ms() < *patient_until_ms;
                if is_patient && unconfirmed(office, publication).any(|(_, is_up)| is_up) {
                    return;
                }
                let mut applied = applied.clone();
                let names = unconfirmed(office, publication).map(|(name, _)| name.clone());
                applied.unconfirmed = names.collect();
                self.publications.remove(&request);
                office.published(request, Ok(applied));
            }
        }
    }

    /// Applies the change to the local catalog and starts phase 2. Called once a majority has the
    /// modules.
    fn make_change(&mut self, office: &mut Office<'_>, request: RequestId) {
        let Some(mut publication) = self.publications.remove(&request) else {
            return;
        };
        let Round::Offering { digests: offered } = &publication.round else {
            unreachable!("a change is made once")
        };
        let change = &publication.change;
        let membership = &mut office.cluster.membership;
        let stamp = Stamp { at_us: office.desk.now.wall_us, by: membership.me().name.clone() };
        let needed = membership.all_know(change);
        match needed.and_then(|()| membership.catalog().needs(change)) {
            Err(refused) => return office.published(request, Err(refused.into())),
            // A concurrent catalog change altered the required modules, so repeat phase 1.
            Ok(needed) if needed != *offered => {
                publication.round = Round::Offering { digests: needed };
            }
            Ok(_) => {
                let (result, gossip) =
                    membership.change_catalog(|catalog| catalog.apply(change, &stamp));
                let applied = match result {
                    Ok(applied) => applied,
                    Err(refused) => return office.published(request, Err(refused.into())),
                };
                publication.round = Round::Adopting {
                    excerpt: Box::new(membership.catalog().excerpt(change)),
                    revision: membership.revision(),
                    applied,
                    patient_until_ms: (office.desk.now.monotonic_ms + change.patience_ms())
                        .min(publication.deadline_ms),
                };
                office.gossip.extend(gossip);
                office.insist_on_disk(self.durable);
            }
        }
        publication.id = MessageId(office.desk.next_id());
        publication.accepted.clear();
        self.publications.insert(request, publication);
        self.tell_round(office, request);
        self.advance(office, request);
    }

    /// Acknowledges the catalog updates that are durable now that `revision` is on disk.
    pub fn on_durable(&mut self, office: &mut Office<'_>, revision: u64) {
        self.durable = self.durable.max(revision);
        let durable = self.durable;
        self.adoptions.retain(|(from, id), revision| {
            let is_done = *revision <= durable;
            if is_done {
                office.send(*from, Message::Accepted { id: *id });
            }
            !is_done
        });
        self.advance_all(office);
    }

    /// Acknowledges the offers whose modules have all arrived.
    pub fn on_modules_held(&mut self, office: &mut Office<'_>) {
        self.offers.retain(|(from, id), offer| {
            let is_done = office.modules.hold_all(&offer.digests);
            if is_done {
                office.send(*from, Message::Accepted { id: *id });
            }
            !is_done
        });
        self.advance_all(office);
    }

    fn advance_all(&mut self, office: &mut Office<'_>) {
        let requests: Vec<RequestId> = self.publications.keys().copied().collect();
        for request in requests {
            self.advance(office, request);
        }
    }

    /// Handles a peer's offer of modules. Returns whether any must be fetched.
    pub fn on_offer(
        &mut self,
        office: &mut Office<'_>,
        from: NodeId,
        id: MessageId,
        digests: Vec<Digest>,
    ) -> bool {
        if office.modules.hold_all(&digests) || broken(Variant::OfferUnheld) {
            office.send(from, Message::Accepted { id });
            return false;
        }
        if self.offers.len() >= MAX_OFFERS && !self.offers.contains_key(&(from, id)) {
            return false;
        }
        let forget_ms = office.now_ms() + OFFER_KEEP_MS;
        self.offers.insert((from, id), Offer { digests, forget_ms });
        true
    }

    /// Merges a peer's catalog update, and acknowledges it once it is durable.
    pub fn on_adopt(
        &mut self,
        office: &mut Office<'_>,
        from: NodeId,
        id: MessageId,
        theirs: &Catalog,
    ) {
        let membership = &mut office.cluster.membership;
        let (_, gossip) = membership.change_catalog(|catalog| catalog.merge(theirs));
        let revision = membership.revision();
        office.gossip.extend(gossip);
        if self.durable >= revision || broken(Variant::AdoptInMemory) {
            return office.send(from, Message::Accepted { id });
        }
        if self.adoptions.len() < MAX_ADOPTIONS || self.adoptions.contains_key(&(from, id)) {
            // On a retry, keep the original revision: later ones come from unrelated changes.
            self.adoptions.entry((from, id)).or_insert(revision);
        }
        office.insist_on_disk(self.durable);
    }

    /// Records a peer's acknowledgement of the current phase.
    pub fn on_accepted(&mut self, office: &mut Office<'_>, from: NodeId, id: MessageId) {
        let mut publications = self.publications.iter_mut();
        if let Some((&request, publication)) = publications.find(|(_, one)| one.id == id) {
            publication.accepted.insert(from);
            self.advance(office, request);
        }
    }

    /// Retries unacknowledged phases and fails changes that have timed out.
    pub fn tick(&mut self, office: &mut Office<'_>) {
        let now_ms = office.now_ms();
        self.offers.retain(|_, offer| now_ms < offer.forget_ms);
        let requests: Vec<RequestId> = self.publications.keys().copied().collect();
        for request in requests {
            // Recheck the quorum, since the layout may have changed.
            self.advance(office, request);
            let Some(publication) = self.publications.get_mut(&request) else {
                continue;
            };
            let adopting = matches!(publication.round, Round::Adopting { .. });
            if now_ms >= publication.deadline_ms {
                let Some(publication) = self.publications.remove(&request) else {
                    continue;
                };
                let (got, needed) = self.support(office, &publication);
                let unmet = PublishRefused::Unmet { needed, got, may_be_taken: adopting };
                office.published(request, Err(unmet));
            } else if now_ms >= publication.repeat_ms {
                publication.repeat_ms = now_ms + REPEAT_MS;
                if adopting {
                    office.insist_on_disk(self.durable);
                }
                self.tell_round(office, request);
            }
        }
    }
}
