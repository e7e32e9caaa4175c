//! Publishes changes of tables and reconcilers so that they survive the node that made them.
//!
//! An operator's change takes two rounds. First the node *offers* every member the modules that
//! tables would fold with: a member that lacks one fetches it, and accepts once it holds all of
//! them durably. When a majority of the latest layout's nodes has accepted (nodes that are down
//! count in the total), the node makes the change in its own catalog and has the others *adopt* it:
//! a member accepts once the change, or one that goes before it, is on its disk. When a majority
//! has accepted again, the operator gets the answer.
//!
//! A key alone needs no majority, so that an operator can let a client in while nodes are away: the
//! key is on this node's disk, and the answer names the members that do not know it.
//!
//! Promises: every other change that was accepted is durable on a majority of the layout's nodes,
//! with both bytes and definition (not always on the same majority: whichever minority is lost, one
//! copy of each is left, and the node with the one fetches the other; a new strict table needs half of
//! the nodes, see [`Publication::has_name`]); no table folds with a module
//! before a majority holds it; a change that met no majority in its first round changed nothing
//! anywhere. A change that met none in its second round may still take effect, because gossip
//! spreads it. Not promised: that two changes to one name at the same time both survive; see
//! `catalog.rs`.
//!
//! Messages may be lost, repeated and reordered: the node repeats both rounds until they are
//! answered or the time is over, and a member that does either twice changes nothing.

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

/// How many changes of operators a node has in hand at most. They are few, and each holds a
/// definition.
pub const MAX_PUBLICATIONS: usize = 64;
/// How many offers of peers wait for their modules at most. This node forgets any further offer,
/// and the peer repeats it.
pub const MAX_OFFERS: usize = 64;
/// How many adoptions wait for the disk at most. Further ones are forgotten and repeated, too.
pub const MAX_ADOPTIONS: usize = 256;
/// How long a round waits for answers before it asks the silent members again.
pub const REPEAT_MS: u64 = 500;
/// How long this node remembers an offer that is not repeated: the peer that made it has given up,
/// or is gone.
pub const OFFER_KEEP_MS: u64 = 10 * REPEAT_MS;

/// Why a change was not published.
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
    /// The other members fetch the modules.
    Offering { digests: Vec<Digest> },
    /// The other members take over the changed part of the catalog.
    Adopting {
        excerpt: Box<Catalog>,
        /// The revision that must be on this node's own disk.
        revision: u64,
        applied: Applied,
        /// Until when this node waits for live members that are slower than a majority.
        patient_until_ms: u64,
    },
}

/// A change that this node is publishing.
struct Publication {
    change: CatalogChange,
    /// Whether it makes a strict table, whose name nobody else can get any more (`node/names.rs`). Half
    /// of the nodes are enough then, so that one half of a split cluster can make it. The other half
    /// cannot make an eventual table of that name either, which takes more than half.
    has_name: bool,
    round: Round,
    /// The id of this round's messages.
    id: MessageId,
    accepted: BTreeSet<NodeId>,
    deadline_ms: u64,
    repeat_ms: u64,
}

/// A peer's offer that waits for its modules.
struct Offer {
    digests: Vec<Digest>,
    forget_ms: u64,
}

/// What the publisher works on. Only changes under way alter the catalog; they leave in `gossip`
/// what gossip has to do about it.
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

    /// Has the present catalog written to disk, if it is neither there nor on its way.
    fn insist_on_disk(&mut self, durable: u64) {
        let revision = self.cluster.membership.revision();
        let on_its_way = |job: &Job| matches!(job, Job::Persist { revision: r } if *r >= revision);
        if durable < revision && !self.desk.is_under_way(on_its_way) {
            self.io().persist(revision);
        }
    }
}

/// The names of the members that have not confirmed this round, and whether each seems to be up.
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

/// The changes that this node makes, and those of other nodes that it confirms.
#[derive(Default)]
pub(crate) struct Publisher {
    publications: BTreeMap<RequestId, Publication>,
    offers: BTreeMap<(NodeId, MessageId), Offer>,
    /// For each adoption, the revision that must be on disk before this node answers the peer.
    adoptions: BTreeMap<(NodeId, MessageId), u64>,
    /// The revision that is on disk.
    durable: u64,
}

impl Publisher {
    /// How many changes have not been answered yet.
    pub fn len(&self) -> usize {
        self.publications.len()
    }

    /// The modules that peers offer, and the peer that offers each.
    pub fn offered(&self) -> impl Iterator<Item = (NodeId, Digest)> {
        self.offers
            .iter()
            .flat_map(|((from, _), offer)| offer.digests.iter().map(|digest| (*from, *digest)))
    }

    /// The modules that changes under way need.
    pub fn needed(&self) -> impl Iterator<Item = Digest> {
        let own = self.publications.values();
        let own = own.filter_map(|publication| match &publication.round {
            Round::Offering { digests } => Some(digests),
            Round::Adopting { .. } => None,
        });
        let offered = self.offered().map(|(_, digest)| digest);
        own.flatten().copied().chain(offered)
    }

    /// An operator asks for a change.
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

    /// Sends a round's message to every member that has not accepted.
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

    /// How many of the latest layout's nodes have done what the round asks, and how many must. This
    /// node counts once it has done so itself.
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

    /// Goes on to the next round, or answers the operator, once enough members have accepted.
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

    /// A majority holds the modules: the catalog changes.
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
            // The catalog changed meanwhile, and other members may lack the module that is needed.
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

    /// The membership record is on disk up to this revision.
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

    /// Modules have arrived: this node answers the peers that offered them.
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

    /// A peer offers modules. True when some of them have to be fetched.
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

    /// A peer asks this node to adopt a part of its catalog.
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
            // The revision of the first request is the right one to wait for: later ones come from
            // other changes.
            self.adoptions.entry((from, id)).or_insert(revision);
        }
        office.insist_on_disk(self.durable);
    }

    /// A peer has done what a round asks.
    pub fn on_accepted(&mut self, office: &mut Office<'_>, from: NodeId, id: MessageId) {
        let mut publications = self.publications.iter_mut();
        if let Some((&request, publication)) = publications.find(|(_, one)| one.id == id) {
            publication.accepted.insert(from);
            self.advance(office, request);
        }
    }

    /// Repeats unanswered rounds, and gives up changes that took too long.
    pub fn tick(&mut self, office: &mut Office<'_>) {
        let now_ms = office.now_ms();
        self.offers.retain(|_, offer| now_ms < offer.forget_ms);
        let requests: Vec<RequestId> = self.publications.keys().copied().collect();
        for request in requests {
            // The layout may have changed.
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
