//! Replicates catalog changes (tables, reconcilers and access keys) to a majority in two phases.
//!
//! 1. The coordinator *offers* the required modules to all members. A member fetches those it is
//!    missing, and acknowledges once they are durable.
//! 2. The coordinator waits for its [turn](super::turns), applies the change to its own catalog and
//!    sends it to all members. A member acknowledges once it has persisted the change.
//!
//! Each phase needs a majority of the nodes in the newest layout, counting nodes that are down in
//! the total. A new strict table needs only half (see [`PendingCatalogChange::has_reserved_name`]).
//! An access key needs only the local disk, so that operators can grant access during an outage;
//! the response lists the members that do not have it yet.
//!
//! Beyond the majority, each phase waits a limited time for the other live members, because a client
//! may use the change on any node. Phase 1 does so only for a module that is new to the cluster.
//!
//! Guarantees: after a majority change succeeds, both its modules and its definition survive the
//! loss of any minority. They may be on different majorities, in which case nodes fetch the missing
//! part. No table uses a module before a majority has it. A change that fails in phase 1 has no
//! effect, while one that fails in phase 2 may still spread by gossip. A successful change
//! has seen every earlier successful one.
//!
//! Messages can be lost, duplicated and reordered. Both phases are idempotent and are retried until
//! the deadline.

mod turn_taking;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, CatalogChangeError, ChangeOrigin, ChangeOutcome, Digest,
};
use kinfold_cluster::membership::{MemberStatus, MembershipEffect};

use self::turn_taking::Turn;
use super::ClusterView;
use super::modules::ModuleTracker;
use super::turns::TurnQueue;
use crate::effect::{Effect, RequestId};
use crate::io::{Io, Job, NodeState};
use crate::message::{Message, MessageId};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of concurrent catalog changes per node. They are rare, and each holds a
/// definition in memory.
pub const MAX_PENDING_CHANGES: usize = 64;
/// Maximum number of `OfferModules` messages that can be queued while this node fetches the offered
/// WASM modules. Further offers are dropped, and the sender retries.
pub const MAX_PENDING_OFFERS: usize = 64;
/// Maximum number of catalog updates from peers that can wait to be persisted and acknowledged.
/// Further updates get no acknowledgement, so the sender retries.
pub const MAX_PENDING_ACKS: usize = 256;
/// Delay before resending a module offer or catalog update to the members that have not
/// acknowledged it.
pub const RETRY_INTERVAL_MS: u64 = 500;
/// Time after which a peer's `OfferModules` message is discarded unless resent, on the assumption
/// that the peer has timed out or failed.
pub const OFFER_TTL_MS: u64 = 10 * RETRY_INTERVAL_MS;
/// The part of a change's timeout that is not spent waiting for slow members to compile a module.
/// It leaves phase 2 time for a few retries.
const REPLICATION_RESERVE_MS: u64 = 6 * RETRY_INTERVAL_MS;

/// The reason why a catalog change failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PublishError {
    #[error(transparent)]
    Change(#[from] CatalogChangeError),
    #[error(
        "{got} of the {needed} nodes needed {} in time{}",
        if *.may_be_applied { "stored the change" } else { "had the change's prerequisites" },
        if *.may_be_applied {
            "; the change may still be applied, so check before you retry"
        } else {
            ", and nothing was changed; try again when more nodes are reachable"
        }
    )]
    QuorumUnmet { needed: u32, got: u32, may_be_applied: bool },
    #[error("this node has too many pending changes; retry shortly")]
    Overloaded,
    #[error("this node is not ready: {0}")]
    NotReady(String),
}

enum PublishPhase {
    /// Phase 1: members fetch the required modules.
    DistributeModules { digests: Vec<Digest> },
    /// The modules are distributed, and the change waits for its turn.
    AwaitTurn { digests: Vec<Digest> },
    /// Phase 2: members merge and persist the changed catalog entries.
    ReplicateCatalog {
        catalog_delta: Box<Catalog>,
        /// The catalog revision that must be durable locally.
        revision: u64,
        /// The nodes of the layout in which the turn was granted. A majority of them must commit it.
        voters: Vec<NodeId>,
        change_outcome: ChangeOutcome,
    },
}

/// A catalog change that this node is coordinating.
struct PendingCatalogChange {
    change: CatalogChange,
    /// Whether the change creates a strict table, whose name has already been reserved. Such a
    /// change needs acknowledgements from only half of the nodes. This is safe in an even network
    /// split, because creating a conflicting eventual table needs a majority.
    has_reserved_name: bool,
    phase: PublishPhase,
    /// The id of the latest module offer or catalog update sent for this change. Peers echo the id
    /// in their acknowledgements.
    id: MessageId,
    acked_by: BTreeSet<NodeId>,
    /// The change's turn, once it has asked for one.
    turn: Option<Turn>,
    /// The monotonic time until which to wait for the remaining live members once a majority has
    /// acknowledged the current phase.
    straggler_deadline_ms: u64,
    deadline_ms: u64,
    retry_at_ms: u64,
}

/// A peer's offer of modules, to be acknowledged once they are fetched.
struct ModuleOffer {
    digests: Vec<Digest>,
    expires_at_ms: u64,
}

/// The node state that the catalog publisher may modify. Catalog changes append their effects to
/// `membership_effects`.
pub(crate) struct PublisherContext<'a> {
    pub node_state: &'a mut NodeState,
    pub cluster: &'a mut ClusterView,
    pub modules: &'a ModuleTracker,
    pub membership_effects: &'a mut Vec<MembershipEffect>,
}

impl PublisherContext<'_> {
    fn io(&mut self) -> Io<'_> {
        Io::new(self.node_state, self.cluster)
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.io().send(to, message);
    }

    fn layout_nodes(&self) -> &[NodeId] {
        self.cluster.membership.layout().map_or(&[], |layout| layout.nodes())
    }

    /// Returns the members that take part in catalog changes, including this node.
    fn members(&self) -> Vec<NodeId> {
        let members = self.cluster.membership.members();
        let members = members.filter(|member| member.status != MemberStatus::Removed);
        members.map(|member| member.node).collect()
    }

    fn now_ms(&self) -> u64 {
        self.node_state.now.monotonic_ms
    }

    fn respond(&mut self, request: RequestId, outcome: Result<ChangeOutcome, PublishError>) {
        let effect = Effect::CatalogChangeResult { request, outcome };
        self.node_state.effects.push(effect);
    }

    fn merge_catalog(&mut self, update: &Catalog) {
        self.membership_effects.extend(self.cluster.membership.merge_catalog(update));
    }

    /// Persists the current catalog, unless it is already durable or being written.
    fn ensure_persisted(&mut self, durable_revision: u64) {
        let revision = self.cluster.membership.revision();
        let is_in_flight =
            |job: &Job| matches!(job, Job::PersistMembership { revision: r } if *r >= revision);
        if durable_revision < revision && !self.node_state.has_pending_job(is_in_flight) {
            self.io().persist_membership(revision);
        }
    }
}

/// Returns the name and liveness of each member that has not acknowledged this catalog change's
/// latest message.
fn unconfirmed_members<'a>(
    ctx: &'a PublisherContext<'_>,
    pending_change: &'a PendingCatalogChange,
) -> impl Iterator<Item = (&'a Arc<str>, bool)> {
    let membership = &ctx.cluster.membership;
    let unacked_members = membership.members().filter(|member| {
        member.status != MemberStatus::Removed
            && member.node != ctx.node_state.me
            && !pending_change.acked_by.contains(&member.node)
    });
    unacked_members.map(|member| (&member.name, membership.is_up(member.node)))
}

/// Coordinates this node's catalog changes and acknowledges those of its peers.
#[derive(Default)]
pub(crate) struct CatalogPublisher {
    pending_changes: BTreeMap<RequestId, PendingCatalogChange>,
    offers: BTreeMap<(NodeId, MessageId), ModuleOffer>,
    /// For each catalog update from a peer, the revision that must be durable before it is
    /// acknowledged.
    pending_acks: BTreeMap<(NodeId, MessageId), u64>,
    /// This node's turn as a member.
    turn_queue: TurnQueue,
    durable_revision: u64,
}

impl CatalogPublisher {
    /// Returns the number of catalog changes in progress.
    pub fn len(&self) -> usize {
        self.pending_changes.len()
    }

    /// Returns each offered module with the peer that offered it.
    pub fn offered_modules(&self) -> impl Iterator<Item = (NodeId, Digest)> {
        self.offers
            .iter()
            .flat_map(|((from, _), offer)| offer.digests.iter().map(|digest| (*from, *digest)))
    }

    /// Returns the modules that local and remote pending changes need.
    pub fn needed_modules(&self) -> impl Iterator<Item = Digest> {
        let local_digests = self.pending_changes.values();
        let local_digests =
            local_digests.filter_map(|pending_change| match &pending_change.phase {
                PublishPhase::DistributeModules { digests }
                | PublishPhase::AwaitTurn { digests } => Some(digests),
                PublishPhase::ReplicateCatalog { .. } => None,
            });
        let offered_digests = self.offered_modules().map(|(_, digest)| digest);
        local_digests.flatten().copied().chain(offered_digests)
    }

    /// Validates an operator's catalog change and starts its first phase.
    pub fn on_publish(
        &mut self,
        ctx: &mut PublisherContext<'_>,
        request: RequestId,
        change: CatalogChange,
        timeout_ms: u64,
    ) {
        let now_ms = ctx.now_ms();
        let membership = &ctx.cluster.membership;
        if let Err(reason) = ctx.cluster.readiness(now_ms) {
            return ctx.respond(request, Err(PublishError::NotReady(reason.to_string())));
        }
        if self.pending_changes.len() >= MAX_PENDING_CHANGES {
            return ctx.respond(request, Err(PublishError::Overloaded));
        }
        if let Err(error) = membership.check_members_support(&change) {
            return ctx.respond(request, Err(error.into()));
        }
        let digests = match membership.catalog().validate_change(&change) {
            Ok(digests) => digests,
            Err(error) => return ctx.respond(request, Err(error.into())),
        };
        let deadline_ms = now_ms + timeout_ms.max(1);
        let digests_in_use = membership.catalog().module_digests();
        let has_new_module = digests.iter().any(|digest| !digests_in_use.contains(digest));
        let pending_change = PendingCatalogChange {
            has_reserved_name: matches!(&change, CatalogChange::SetTable { name, definition, .. }
                if definition.is_strict() && membership.catalog().table(name).is_none()),
            change,
            phase: PublishPhase::DistributeModules { digests },
            id: MessageId(ctx.node_state.next_id()),
            acked_by: BTreeSet::new(),
            turn: None,
            straggler_deadline_ms: if has_new_module {
                deadline_ms.saturating_sub(REPLICATION_RESERVE_MS)
            } else {
                now_ms
            },
            deadline_ms,
            retry_at_ms: now_ms + RETRY_INTERVAL_MS,
        };
        self.pending_changes.insert(request, pending_change);
        self.broadcast_phase(ctx, request);
        self.advance_change(ctx, request);
    }

    /// Sends a catalog change's module offer or catalog update, depending on its phase, to every
    /// member that has not acknowledged that message.
    fn broadcast_phase(&self, ctx: &mut PublisherContext<'_>, request: RequestId) {
        let Some(pending_change) = self.pending_changes.get(&request) else {
            return;
        };
        let (id, turn) = (pending_change.id, pending_change.turn.as_ref());
        for node in ctx.members() {
            let needs_message =
                node != ctx.node_state.me && !pending_change.acked_by.contains(&node);
            let message = match &pending_change.phase {
                PublishPhase::DistributeModules { digests } => {
                    needs_message.then(|| Message::OfferModules { id, digests: digests.clone() })
                }
                PublishPhase::AwaitTurn { .. } => turn.map(Turn::request_message),
                PublishPhase::ReplicateCatalog { catalog_delta, .. } => {
                    let update = || Message::CatalogUpdate { id, catalog: catalog_delta.clone() };
                    let commit = turn.and_then(|turn| turn.commit_message(node, catalog_delta));
                    commit.or_else(|| needs_message.then(update))
                }
            };
            if let Some(message) = message {
                ctx.send(node, message);
            }
        }
    }

    /// Returns how many nodes have acknowledged the current phase of a catalog change, and how many
    /// must. Counts only nodes in the newest layout, including this node once it has completed the
    /// phase.
    fn quorum_progress(
        &self,
        ctx: &PublisherContext<'_>,
        pending_change: &PendingCatalogChange,
    ) -> (u32, u32) {
        let progress = |nodes: &[NodeId], has_acked: &dyn Fn(NodeId) -> bool| {
            let skips_majority = is_planted(PlantedBug::PublishedWithoutQuorum)
                || !pending_change.change.needs_majority();
            let required_acks = match skips_majority {
                true => 1,
                false if pending_change.has_reserved_name => nodes.len().div_ceil(2),
                false => nodes.len() / 2 + 1,
            };
            (nodes.iter().filter(|node| has_acked(**node)).count() as u32, required_acks as u32)
        };
        let turn = pending_change.turn.as_ref();
        let done_locally = match &pending_change.phase {
            PublishPhase::DistributeModules { digests } => ctx.modules.are_all_loaded(digests),
            PublishPhase::AwaitTurn { .. } => {
                let is_granted_by = |node| turn.is_some_and(|turn| turn.is_granted_by(node));
                return progress(ctx.layout_nodes(), &is_granted_by);
            }
            PublishPhase::ReplicateCatalog { revision, voters, .. } => {
                let commits = turn.map(|turn| progress(voters, &|node| turn.is_committed_by(node)));
                if let Some(commits) = commits.filter(|(count, required)| count < required) {
                    return commits;
                }
                self.durable_revision >= *revision
            }
        };
        progress(ctx.layout_nodes(), &|node| {
            pending_change.acked_by.contains(&node) || node == ctx.node_state.me && done_locally
        })
    }

    /// Once a quorum has acknowledged the current phase of a catalog change, starts the next phase
    /// or reports success to the operator.
    fn advance_change(&mut self, ctx: &mut PublisherContext<'_>, request: RequestId) {
        let Some(pending_change) = self.pending_changes.get(&request) else {
            return;
        };
        let (ack_count, required_acks) = self.quorum_progress(ctx, pending_change);
        let waits_for_stragglers = ctx.now_ms() < pending_change.straggler_deadline_ms
            && unconfirmed_members(ctx, pending_change).any(|(_, is_up)| is_up);
        if ack_count < required_acks {
            return;
        }
        match &pending_change.phase {
            PublishPhase::DistributeModules { .. } if waits_for_stragglers => {}
            PublishPhase::DistributeModules { .. } => self.await_turn(ctx, request),
            PublishPhase::AwaitTurn { .. } => self.apply_change(ctx, request),
            PublishPhase::ReplicateCatalog { .. } if waits_for_stragglers => {
                self.release_turn(ctx, request);
            }
            PublishPhase::ReplicateCatalog { change_outcome, .. } => {
                let mut change_outcome = change_outcome.clone();
                let names = unconfirmed_members(ctx, pending_change).map(|(name, _)| name.clone());
                change_outcome.unconfirmed_nodes = names.collect();
                self.finish(ctx, request, Ok(change_outcome));
            }
        }
    }

    /// Ends a catalog change, and reports its outcome to the operator.
    fn finish(
        &mut self,
        ctx: &mut PublisherContext<'_>,
        request: RequestId,
        outcome: Result<ChangeOutcome, PublishError>,
    ) {
        let turn = self.pending_changes.remove(&request).and_then(|change| change.turn);
        if let Some(mut turn) = turn {
            turn.release(ctx);
        }
        self.request_next_turn(ctx);
        ctx.respond(request, outcome);
    }

    /// Applies the change to the local catalog and starts replicating it. Called once a majority of
    /// nodes has the required WASM modules, and has granted the turn.
    fn apply_change(&mut self, ctx: &mut PublisherContext<'_>, request: RequestId) {
        let Some(pending_change) = self.pending_changes.get_mut(&request) else {
            return;
        };
        let PublishPhase::AwaitTurn { digests: offered_digests } = &pending_change.phase else {
            unreachable!("a change is applied only once")
        };
        let (change, voters) = (&pending_change.change, ctx.layout_nodes().to_vec());
        let membership = &mut ctx.cluster.membership;
        let origin = ChangeOrigin {
            // A point-in-time restore compares this time with the cluster time of history records.
            at_us: match ctx.node_state.cluster_time_us() {
                0 => ctx.node_state.now.wall_us,
                cluster_time_us => cluster_time_us,
            },
            node_name: membership.local_member().name.clone(),
        };
        let checks = membership.check_members_support(change).and_then(|()| {
            if is_planted(PlantedBug::CatalogBaseIgnored) {
                return Ok(());
            }
            membership.catalog().check_base(change)
        });
        match checks.and_then(|()| membership.catalog().validate_change(change)) {
            Err(error) => return self.finish(ctx, request, Err(error.into())),
            // A concurrent catalog change altered which WASM modules are required, so distribute
            // the modules again.
            Ok(required_digests) if required_digests != *offered_digests => {
                pending_change.phase =
                    PublishPhase::DistributeModules { digests: required_digests };
                if let Some(mut turn) = pending_change.turn.take() {
                    turn.release(ctx);
                }
            }
            Ok(_) => {
                let (result, membership_effects) =
                    membership.change_catalog(|catalog| catalog.apply(change, &origin));
                let change_outcome = match result {
                    Ok(change_outcome) => change_outcome,
                    Err(error) => return self.finish(ctx, request, Err(error.into())),
                };
                pending_change.phase = PublishPhase::ReplicateCatalog {
                    catalog_delta: Box::new(membership.catalog().delta_for(change)),
                    revision: membership.revision(),
                    voters,
                    change_outcome,
                };
                pending_change.straggler_deadline_ms = (ctx.node_state.now.monotonic_ms
                    + change.propagation_timeout_ms())
                .min(pending_change.deadline_ms);
                ctx.membership_effects.extend(membership_effects);
                ctx.ensure_persisted(self.durable_revision);
            }
        }
        pending_change.id = MessageId(ctx.node_state.next_id());
        pending_change.acked_by.clear();
        self.request_next_turn(ctx);
        self.broadcast_phase(ctx, request);
        self.advance_change(ctx, request);
    }

    /// Acknowledges the catalog updates that are durable now that `revision` is on disk.
    pub fn on_durable(&mut self, ctx: &mut PublisherContext<'_>, revision: u64) {
        self.durable_revision = self.durable_revision.max(revision);
        let durable_revision = self.durable_revision;
        self.pending_acks.retain(|(from, id), revision| {
            let is_durable = *revision <= durable_revision;
            if is_durable {
                ctx.send(*from, Message::CatalogAck { id: *id });
            }
            !is_durable
        });
        self.advance_all_changes(ctx);
    }

    /// Acknowledges each pending `OfferModules` message whose WASM modules have all been fetched.
    pub fn on_modules_loaded(&mut self, ctx: &mut PublisherContext<'_>) {
        self.offers.retain(|(from, id), offer| {
            let are_modules_loaded = ctx.modules.are_all_loaded(&offer.digests);
            if are_modules_loaded {
                ctx.send(*from, Message::CatalogAck { id: *id });
            }
            !are_modules_loaded
        });
        self.advance_all_changes(ctx);
    }

    fn advance_all_changes(&mut self, ctx: &mut PublisherContext<'_>) {
        let requests: Vec<RequestId> = self.pending_changes.keys().copied().collect();
        for request in requests {
            self.advance_change(ctx, request);
        }
    }

    /// Handles a peer's offer of modules. Returns whether any must be fetched.
    pub fn on_offer(
        &mut self,
        ctx: &mut PublisherContext<'_>,
        from: NodeId,
        id: MessageId,
        digests: Vec<Digest>,
    ) -> bool {
        if ctx.modules.are_all_loaded(&digests) || is_planted(PlantedBug::MissingModuleAcknowledged)
        {
            ctx.send(from, Message::CatalogAck { id });
            return false;
        }
        if self.offers.len() >= MAX_PENDING_OFFERS && !self.offers.contains_key(&(from, id)) {
            return false;
        }
        let expires_at_ms = ctx.now_ms() + OFFER_TTL_MS;
        self.offers.insert((from, id), ModuleOffer { digests, expires_at_ms });
        true
    }

    /// Merges a peer's catalog update, and acknowledges it once it is durable.
    pub fn on_catalog_update(
        &mut self,
        ctx: &mut PublisherContext<'_>,
        from: NodeId,
        id: MessageId,
        update: &Catalog,
    ) {
        ctx.merge_catalog(update);
        let revision = ctx.cluster.membership.revision();
        if self.durable_revision >= revision || is_planted(PlantedBug::CatalogAckBeforePersist) {
            return ctx.send(from, Message::CatalogAck { id });
        }
        if self.pending_acks.len() < MAX_PENDING_ACKS || self.pending_acks.contains_key(&(from, id))
        {
            // If the peer resent its catalog update, keep the revision recorded the first time, so
            // that unrelated later changes do not delay the acknowledgement.
            self.pending_acks.entry((from, id)).or_insert(revision);
        }
        ctx.ensure_persisted(self.durable_revision);
    }

    /// Records a peer's acknowledgement of the current phase of a catalog change.
    pub fn on_ack(&mut self, ctx: &mut PublisherContext<'_>, from: NodeId, id: MessageId) {
        let acknowledged = self.pending_changes.iter_mut().find_map(|(request, pending_change)| {
            let is_commit = pending_change.turn.as_mut().is_some_and(|turn| turn.on_ack(from, id));
            (is_commit || pending_change.id == id).then_some((*request, pending_change))
        });
        if let Some((request, pending_change)) = acknowledged {
            pending_change.acked_by.insert(from);
            self.advance_change(ctx, request);
        }
    }

    /// Resends the unacknowledged messages of pending catalog changes, and fails changes that have
    /// timed out.
    pub fn tick(&mut self, ctx: &mut PublisherContext<'_>) {
        let now_ms = ctx.now_ms();
        self.offers.retain(|_, offer| now_ms < offer.expires_at_ms);
        self.grant_next_turn(ctx);
        let requests: Vec<RequestId> = self.pending_changes.keys().copied().collect();
        for request in requests {
            // Recheck the quorum, since the layout may have changed.
            self.advance_change(ctx, request);
            let Some(pending_change) = self.pending_changes.get_mut(&request) else {
                continue;
            };
            let is_replicating =
                matches!(pending_change.phase, PublishPhase::ReplicateCatalog { .. });
            if now_ms >= pending_change.deadline_ms {
                let (ack_count, required_acks) =
                    self.quorum_progress(ctx, &self.pending_changes[&request]);
                let error = PublishError::QuorumUnmet {
                    needed: required_acks,
                    got: ack_count,
                    may_be_applied: is_replicating,
                };
                self.finish(ctx, request, Err(error));
            } else if now_ms >= pending_change.retry_at_ms {
                pending_change.retry_at_ms = now_ms + RETRY_INTERVAL_MS;
                if is_replicating {
                    ctx.ensure_persisted(self.durable_revision);
                }
                self.broadcast_phase(ctx, request);
            }
        }
    }
}
