//! Routes peer messages and delivery failures to the node's components.

use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::membership::GossipMessage;

use super::{Effect, Machine, io};
use crate::effect::StoreRequest;
use crate::io::{Job, PendingRpc};
use crate::item::claims::{ClaimReport, Claimant, lease_ms};
use crate::item::{DelayedRead, WriteOutcome};
use crate::item::{Event, Verdict};
use crate::message::{Message, MessageId, ReadResponse};
use crate::repair::misplaced;
use crate::replica::peers::{self, PeerWrite};

impl Machine {
    pub(super) fn on_message(&mut self, from: NodeId, message: Message) {
        if let Some(rejection) = peers::reject_if_not_ready(io!(self), &message) {
            io!(self).send(from, rejection);
            return;
        }
        let now = self.node_state.now;
        self.cluster.membership.on_message_from(from, now.monotonic_ms);
        self.strict.on_peer_alive(io!(self), from);
        self.handle_liveness_changes();
        match message {
            Message::Read { id, partition, key, hash_only, idempotency } => {
                let (item, keys) = ((partition, key), idempotency.as_slice());
                self.on_read((from, id), ClaimReport::default(), item, keys, (hash_only, None));
            }
            Message::GroupRead { id, partition, key, hash_only, keys, claims_keys, known } => {
                let mut contested = Vec::new();
                if claims_keys {
                    let lease_ms = lease_ms(&self.cluster, key.table(), partition);
                    let claimant = self.claimant(from, id);
                    contested = self.coordinator.key_claims().claim(claimant, &keys, lease_ms);
                }
                let claim_report = ClaimReport::contesting(contested);
                self.on_read((from, id), claim_report, (partition, key), &keys, (hash_only, known));
            }
            Message::TakeOver { id, partition, key, keys } => {
                let lease_ms = lease_ms(&self.cluster, key.table(), partition);
                let claimant = self.claimant(from, id);
                let claims = self.coordinator.key_claims();
                let claim_report = ClaimReport {
                    contested: claims.take_over(claimant, &keys, lease_ms),
                    is_in_doubt: claims.is_in_doubt(&keys),
                };
                self.on_read((from, id), claim_report, (partition, key), &keys, (false, None));
            }
            Message::ReadAfterOperations { id, partition, key, hash_only } => {
                let (claim_report, known) = (ClaimReport::default(), None);
                let job =
                    Job::PeerRead { from, id, partition, key: key.clone(), claim_report, known };
                let read = DelayedRead { job, partition, key, hash_only };
                self.coordinator.read_after_operations(io!(self), read);
            }
            Message::ContestedReadResponse { id, response, key_hashes } => {
                self.on_claim_report((from, id), *response, ClaimReport::contesting(key_hashes));
            }
            Message::InDoubtReadResponse { id, response, key_hashes } => {
                let claim_report = ClaimReport { contested: key_hashes, is_in_doubt: true };
                self.on_claim_report((from, id), *response, claim_report);
            }
            Message::Write { id, partition, key, set, hint_for } => {
                self.node_state.budget.on_request();
                let claims = self.coordinator.key_claims();
                let write = PeerWrite::Replication { hint_for };
                peers::on_write(io!(self), claims, (from, id), partition, key, set, write);
            }
            Message::Propose { id, partition, key, set, key_hashes } => {
                self.node_state.budget.on_request();
                let proposer = self.claimant(from, id);
                let claims = self.coordinator.key_claims();
                if claims.accept(proposer, &key_hashes) {
                    let write = PeerWrite::Proposal { key_hashes };
                    peers::on_write(io!(self), claims, (from, id), partition, key, *set, write);
                } else {
                    let response = Err(peers::proposal_rejection());
                    io!(self).send(from, Message::WriteResponse { id, response });
                }
            }
            Message::ReadResponse { id, response } => match self.take_pending_rpc(from, id) {
                Some(PendingRpc::Read(request_id)) => {
                    let event = Event::ReplicaRead {
                        from,
                        response: response.ok(),
                        claim_report: ClaimReport::default(),
                    };
                    self.coordinator.on_event(io!(self), request_id, event);
                }
                Some(PendingRpc::OversizedRow(partition, key)) => {
                    misplaced::on_primary_state(io!(self), partition, key, response);
                }
                Some(PendingRpc::CorruptRow) => {
                    self.corrupt_rows.on_response(io!(self), id, Some(response));
                }
                _ => {}
            },
            Message::WriteResponse { id, response } => match self.take_pending_rpc(from, id) {
                Some(PendingRpc::Write(request_id)) => {
                    let event = Event::ReplicaWrite { from, outcome: response.into() };
                    self.coordinator.on_event(io!(self), request_id, event);
                }
                Some(PendingRpc::Proposal(group)) => {
                    let event = Event::Verdict { from, verdict: response.into() };
                    self.coordinator.on_event(io!(self), group, event);
                }
                Some(PendingRpc::Hint(delivered_hint)) => {
                    self.hints.on_response(io!(self), from, delivered_hint, response);
                }
                _ => {}
            },
            Message::Forward { id, item } => {
                self.coordinator.on_forwarded_request(io!(self), from, id, *item)
            }
            Message::ForwardResponse { id, response } => {
                if let Some(PendingRpc::Forward(request_id)) = self.take_pending_rpc(from, id) {
                    self.coordinator.on_event(
                        io!(self),
                        request_id,
                        Event::ForwardResponse { from, response },
                    );
                }
            }
            Message::Probe { id } => {
                io!(self).send(from, Message::ProbeResponse { id });
            }
            Message::ProbeResponse { .. } => {}
            Message::GossipSummary(summary) => {
                self.on_gossip_message(from, GossipMessage::Digest(summary));
            }
            Message::GossipUpdate(delta) => {
                self.on_gossip_message(from, GossipMessage::Delta(delta));
                // The first response makes the node ready, and must give it the time too.
                self.update_cluster_clock();
            }
            Message::FetchModule { digest } => {
                if let Some(address) = self.cluster.membership.address(from).cloned() {
                    self.node_state.effects.push(Effect::ServeModule { to: from, address, digest });
                }
            }
            Message::FetchModuleResponse { digest, bytes } => {
                self.modules.on_fetch_response(io!(self), from, digest, bytes)
            }
            Message::OfferModules { id, digests } if self.is_member() => {
                let mut needs_fetch = false;
                self.with_publisher(|publisher, ctx| {
                    needs_fetch = publisher.on_offer(ctx, from, id, digests);
                });
                if needs_fetch {
                    self.fetch_modules();
                }
            }
            Message::CatalogUpdate { id, catalog } if self.is_member() => {
                self.with_publisher(|publisher, ctx| {
                    publisher.on_catalog_update(ctx, from, id, &catalog)
                });
            }
            Message::CatalogTurn { id, message } if self.is_member() => {
                self.with_publisher(|publisher, ctx| {
                    publisher.on_turn_message(ctx, from, id, message)
                });
            }
            Message::LossReports { message, .. } if self.is_member() => {
                io!(self).on_loss_message(from, message);
            }
            // A node that is not a cluster member ignores catalog changes and loss reports.
            Message::OfferModules { .. }
            | Message::CatalogUpdate { .. }
            | Message::CatalogTurn { .. }
            | Message::LossReports { .. } => {}
            Message::CatalogAck { id } => {
                self.with_publisher(|publisher, ctx| publisher.on_ack(ctx, from, id));
            }
            Message::RateLimitUsage { usage, .. } => {
                self.node_state.effects.push(Effect::RemoteUsage { usage })
            }
            // Fail the pending request that the peer could not decode. If the undecodable message
            // was a response, the peer chose `id`, which matches no local request because ids start
            // at random values.
            Message::UnsupportedMessage { id, reason, .. } => {
                if self.node_state.pending_rpc_target(id) == Some(from) {
                    self.node_state.effects.push(Effect::ReportFault { text: reason });
                    self.on_request_lost(id, true);
                }
            }
            Message::Strict { message, .. } => {
                if message.has_client_requests() {
                    self.node_state.budget.on_request();
                }
                self.strict.on_message(io!(self), from, *message)
            }
            Message::PeerRequest { .. } | Message::PeerResponse { .. } => {
                self.on_rpc_message(from, message)
            }
        }
    }

    fn claimant(&self, node: NodeId, id: MessageId) -> Claimant {
        Claimant { node, id, at_ms: self.node_state.now.monotonic_ms }
    }

    /// Reads a row with the state of these idempotency keys.
    fn on_read(
        &mut self,
        (from, id): (NodeId, MessageId),
        claim_report: ClaimReport,
        (partition, key): (Partition, ItemKey),
        keys: &[IdempotencyRecord],
        (hash_only, known): (bool, Option<Box<Context>>),
    ) {
        // Count a replica read as client load. Unlike a replica write, a read never comes from a
        // backup restore.
        self.node_state.budget.on_client_request();
        let job = Job::PeerRead { from, id, partition, key: key.clone(), claim_report, known };
        io!(self).store(job, StoreRequest::read(partition, key, keys, hash_only));
    }

    /// Handles a response to a read or a takeover, from a replica that knows of other attempts.
    fn on_claim_report(
        &mut self,
        (from, id): (NodeId, MessageId),
        response: ReadResponse,
        claim_report: ClaimReport,
    ) {
        if let Some(PendingRpc::Read(request_id)) = self.take_pending_rpc(from, id) {
            let event = Event::ReplicaRead { from, response: Some(response), claim_report };
            self.coordinator.on_event(io!(self), request_id, event);
        }
    }

    fn is_member(&self) -> bool {
        let membership = &self.cluster.membership;
        membership.can_participate() && membership.cluster().is_some()
    }

    /// Removes and returns the pending request that a response belongs to. Returns `None` if no
    /// request with this id was sent to that node.
    fn take_pending_rpc(&mut self, from: NodeId, id: MessageId) -> Option<PendingRpc> {
        if self.node_state.pending_rpc_target(id) != Some(from) {
            return None;
        }
        self.node_state.take_pending_rpc(id).map(|(_, pending_rpc)| pending_rpc)
    }

    /// Dispatches a generic peer request or response, including those that this node sends to
    /// itself.
    pub(super) fn on_rpc_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::PeerRequest { id, request } => request.handle(self, (from, id)),
            Message::PeerResponse { id, response } => {
                if let Some(PendingRpc::PeerRequest(caller)) = self.take_pending_rpc(from, id) {
                    caller.deliver_response(self, (from, id), Some(response));
                }
            }
            other => unreachable!("unexpected loopback message: {other:?}"),
        }
    }

    /// Notifies the waiting component that a request will get no response.
    ///
    /// If `was_never_sent` is true, the request is known to have had no effect.
    pub(super) fn on_request_lost(&mut self, id: MessageId, was_never_sent: bool) {
        let Some((node, pending_rpc)) = self.node_state.take_pending_rpc(id) else {
            return;
        };
        match pending_rpc {
            PendingRpc::Read(request_id) => {
                let event = Event::ReplicaRead {
                    from: node,
                    response: None,
                    claim_report: ClaimReport::default(),
                };
                self.coordinator.on_event(io!(self), request_id, event);
            }
            PendingRpc::Write(request_id) => {
                self.coordinator.on_event(
                    io!(self),
                    request_id,
                    Event::ReplicaWrite { from: node, outcome: WriteOutcome::Failed },
                );
            }
            PendingRpc::Proposal(group) => {
                let event = Event::Verdict { from: node, verdict: Verdict::Unknown };
                self.coordinator.on_event(io!(self), group, event);
            }
            PendingRpc::Forward(request_id) => {
                self.coordinator.on_event(
                    io!(self),
                    request_id,
                    Event::ForwardLost { was_never_sent },
                );
            }
            PendingRpc::Hint(delivered_hint) => self.hints.on_lost(node, &delivered_hint),
            PendingRpc::ReadRepair | PendingRpc::OversizedRow(..) => {}
            PendingRpc::CorruptRow => self.corrupt_rows.on_response(io!(self), id, None),
            PendingRpc::PeerRequest(caller) => caller.deliver_response(self, (node, id), None),
        }
    }

    fn on_gossip_message(&mut self, from: NodeId, message: GossipMessage) {
        let now = self.node_state.now;
        let membership = &mut self.cluster.membership;
        let gossip_effects = membership.on_message(from, message, now.monotonic_ms, now.wall_us);
        self.execute_gossip_effects(gossip_effects);
        self.coordinator.resume_deferred(io!(self));
    }

    pub(super) fn on_undelivered(&mut self, to: NodeId, message: &Message, overloaded: bool) {
        if !overloaded {
            let now_ms = self.node_state.now.monotonic_ms;
            let gossip_round = match message {
                Message::GossipSummary(summary) => Some(summary.round),
                _ => None,
            };
            self.cluster.membership.on_undelivered(to, gossip_round, now_ms);
            self.handle_liveness_changes();
            self.strict.on_peer_down(io!(self), to);
        }
        if let Message::Strict { message, .. } = message {
            let message = (**message).clone();
            self.strict.on_undelivered(io!(self), to, message);
        }
        if let Some(id) = message.pending_request_id() {
            self.on_request_lost(id, true);
        }
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        let now_ms = self.node_state.now.monotonic_ms;
        self.cluster.membership.on_disconnected(peer, now_ms);
        self.handle_liveness_changes();
        self.strict.on_peer_down(io!(self), peer);
        for id in self.node_state.pending_rpcs_to(peer) {
            self.on_request_lost(id, false);
        }
    }
}
