//! The publisher's part in [turns](crate::cluster::turns), as a coordinator and as a member.
//!
//! A node's changes ask for the turn one at a time. A change that is still collecting grants gives
//! them up when it sees an older request, so that two coordinators cannot block each other.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::Catalog;

use super::{CatalogPublisher, PendingCatalogChange, PublishPhase, PublisherContext};
use crate::cluster::turns::{Claim, GrantToken, TURNS_FORMAT_VERSION, TurnMessage, TurnRequest};
use crate::effect::RequestId;
use crate::message::{Message, MessageId};
use crate::planted_bugs::{PlantedBug, is_planted};

/// A change's attempt to get the turn, and to commit within it.
pub(super) struct Turn {
    id: MessageId,
    request: TurnRequest,
    /// The grants of the members whose catalogs the change has seen.
    grants: BTreeMap<NodeId, GrantToken>,
    committed_by: BTreeSet<NodeId>,
    is_released: bool,
}

impl Turn {
    fn new(ctx: &mut PublisherContext<'_>, since_us: u64) -> Self {
        let catalog_digest = ctx.cluster.membership.catalog().root_digest();
        Turn {
            id: MessageId(ctx.node_state.next_id()),
            request: TurnRequest { since_us, catalog_digest },
            grants: BTreeMap::new(),
            committed_by: BTreeSet::new(),
            is_released: false,
        }
    }

    pub fn is_granted_by(&self, node: NodeId) -> bool {
        self.grants.contains_key(&node)
    }

    pub fn is_committed_by(&self, node: NodeId) -> bool {
        self.committed_by.contains(&node)
    }

    pub fn request_message(&self) -> Message {
        Message::CatalogTurn { id: self.id, message: TurnMessage::Request(self.request) }
    }

    /// Returns the commit for a member that has granted the turn, and has yet to acknowledge.
    pub fn commit_message(&self, node: NodeId, delta: &Catalog) -> Option<Message> {
        let is_due = !self.is_released && !self.is_committed_by(node);
        let token = *self.grants.get(&node).filter(|_| is_due)?;
        let message = TurnMessage::Commit { token, catalog: Box::new(delta.clone()) };
        Some(Message::CatalogTurn { id: self.id, message })
    }

    /// Records an acknowledgement. Returns false if it is not for this turn's commit.
    pub fn on_ack(&mut self, from: NodeId, id: MessageId) -> bool {
        if id == self.id {
            self.committed_by.insert(from);
        }
        id == self.id
    }

    pub fn release(&mut self, ctx: &mut PublisherContext<'_>) {
        if !std::mem::replace(&mut self.is_released, true) {
            for node in ctx.members() {
                ctx.send(node, Message::CatalogTurn { id: self.id, message: TurnMessage::Release });
            }
        }
    }
}

impl PendingCatalogChange {
    fn has_open_turn(&self) -> bool {
        self.turn.as_ref().is_some_and(|turn| !turn.is_released)
    }

    fn awaits_turn(&self) -> bool {
        matches!(self.phase, PublishPhase::AwaitTurn { .. })
    }
}

fn send_grant(ctx: &mut PublisherContext<'_>, (claim, token): (Claim, GrantToken)) {
    let catalog = ctx.cluster.membership.catalog();
    let differs = catalog.root_digest() != claim.request.catalog_digest
        && !is_planted(PlantedBug::GrantOmitsCatalog);
    let message = TurnMessage::Grant { token, catalog: differs.then(|| Box::new(catalog.clone())) };
    ctx.send(claim.coordinator, Message::CatalogTurn { id: claim.id, message });
}

impl CatalogPublisher {
    /// Queues a change whose modules are distributed, or applies it if it needs no turn.
    pub(super) fn await_turn(&mut self, ctx: &mut PublisherContext<'_>, request: RequestId) {
        let Some(pending_change) = self.pending_changes.get_mut(&request) else { return };
        let PublishPhase::DistributeModules { digests } = &mut pending_change.phase else { return };
        pending_change.phase = PublishPhase::AwaitTurn { digests: std::mem::take(digests) };
        let cluster_format = ctx.cluster.membership.catalog().min_format_version();
        if pending_change.change.needs_turn() && cluster_format >= TURNS_FORMAT_VERSION {
            self.request_next_turn(ctx);
        } else {
            self.apply_change(ctx, request);
        }
    }

    /// Asks for the turn of the oldest queued change, unless another change of this node has it.
    pub(super) fn request_next_turn(&mut self, ctx: &mut PublisherContext<'_>) {
        if self.pending_changes.values().any(PendingCatalogChange::has_open_turn) {
            return;
        }
        let next = self.pending_changes.iter_mut().find(|(_, change)| change.awaits_turn());
        if let Some((&request, pending_change)) = next {
            pending_change.turn = Some(Turn::new(ctx, ctx.node_state.now.wall_us));
            self.broadcast_phase(ctx, request);
        }
    }

    /// Passes on the turn of a change that a majority has committed.
    pub(super) fn release_turn(&mut self, ctx: &mut PublisherContext<'_>, request: RequestId) {
        let pending_change = self.pending_changes.get_mut(&request);
        if let Some(turn) = pending_change.and_then(|pending_change| pending_change.turn.as_mut()) {
            turn.release(ctx);
            self.request_next_turn(ctx);
        }
    }

    /// Grants this member's turn, if it is free and a coordinator waits for it.
    pub(super) fn grant_next_turn(&mut self, ctx: &mut PublisherContext<'_>) {
        let now_ms = ctx.now_ms();
        let new_token = || GrantToken(ctx.node_state.next_id());
        if let Some(grant) = self.turn_queue.grant_next(now_ms, new_token) {
            send_grant(ctx, grant);
        }
    }

    /// Handles a message about the turn `id`, from a peer or from this node.
    pub fn on_turn_message(
        &mut self,
        ctx: &mut PublisherContext<'_>,
        from: NodeId,
        id: MessageId,
        message: TurnMessage,
    ) {
        match message {
            TurnMessage::Request(request) => {
                if let Some(grant) = self.turn_queue.on_request(ctx.now_ms(), (from, id), request) {
                    send_grant(ctx, grant);
                }
                self.yield_to_older(ctx, from, request);
            }
            TurnMessage::Grant { token, catalog } => self.on_grant(ctx, (from, id), token, catalog),
            TurnMessage::Commit { token, catalog } => {
                let is_latest_grant = self.turn_queue.renew(ctx.now_ms(), token);
                if is_latest_grant || is_planted(PlantedBug::StaleCommitAcknowledged) {
                    self.on_catalog_update(ctx, from, id, &catalog);
                }
            }
            TurnMessage::Release => self.turn_queue.on_release(from, id),
        }
        self.grant_next_turn(ctx);
    }

    /// Gives up the grants that this node has collected, if a peer's request is older.
    fn yield_to_older(&mut self, ctx: &mut PublisherContext<'_>, from: NodeId, other: TurnRequest) {
        let me = ctx.node_state.me;
        let mut collecting = self.pending_changes.iter_mut().filter(|(_, it)| it.awaits_turn());
        let turn = collecting.find_map(|(request, change)| Some((*request, change.turn.as_mut()?)));
        if let Some((request, turn)) = turn
            && from != me
            && (other.since_us, from) < (turn.request.since_us, me)
        {
            *turn = Turn::new(ctx, turn.request.since_us);
            self.broadcast_phase(ctx, request);
        }
    }

    fn on_grant(
        &mut self,
        ctx: &mut PublisherContext<'_>,
        (from, id): (NodeId, MessageId),
        token: GrantToken,
        catalog: Option<Box<Catalog>>,
    ) {
        let granted = self.pending_changes.iter_mut().find_map(|(request, change)| {
            let turn = change.turn.as_mut().filter(|turn| turn.id == id && !turn.is_released)?;
            Some((*request, &change.phase, turn))
        });
        match (granted, catalog) {
            (None, _) => ctx.send(from, Message::CatalogTurn { id, message: TurnMessage::Release }),
            // The change was applied without this member's catalog, so the grant is of no use.
            (Some((_, PublishPhase::ReplicateCatalog { .. }, _)), Some(_)) => {}
            (Some((_, PublishPhase::ReplicateCatalog { catalog_delta, .. }, turn)), None) => {
                turn.grants.insert(from, token);
                if let Some(commit) = turn.commit_message(from, catalog_delta) {
                    ctx.send(from, commit);
                }
            }
            (Some((request, _, turn)), catalog) => {
                turn.grants.insert(from, token);
                if let Some(catalog) = catalog {
                    ctx.merge_catalog(&catalog);
                }
                self.advance_change(ctx, request);
            }
        }
    }
}
