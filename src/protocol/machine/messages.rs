//! Routes peer messages and delivery failures to the node's components.

use super::super::effect::StoreRequest;
use super::super::id::NodeId;
use super::super::io::{Asked, Job};
use super::super::membership::GossipMessage;
use super::super::message::{Message, MessageId};
use super::super::replica::peers;
use super::{Effect, Machine, io};

impl Machine {
    pub(super) fn on_message(&mut self, from: NodeId, message: Message) {
        if let Some(refusal) = peers::refuses(io!(self), &message) {
            io!(self).send(from, refusal);
            return;
        }
        let now = self.desk.now;
        self.cluster.membership.on_heard(from, now.monotonic_ms);
        self.strict.on_heard(io!(self), from);
        self.notice_liveness();
        match message {
            Message::Read { id, partition, key, hash_only, once } => {
                // Restores do not read, so a replica read always indicates client load.
                self.desk.budget.on_client();
                let job = Job::PeerRead { from, id, partition };
                let request = StoreRequest::read(partition, key, once, hash_only);
                io!(self).store(job, request);
            }
            Message::Write { id, partition, key, set, hint_for } => {
                self.desk.budget.on_request();
                peers::on_write(io!(self), (from, id), partition, key, set, hint_for);
            }
            Message::ReadAnswer { id, answer } => {
                if let Some(Asked::Read(slot)) = self.asked(from, id) {
                    self.items.on_read_answer(io!(self), slot, id, from, answer);
                }
            }
            Message::WriteAnswer { id, answer } => match self.asked(from, id) {
                Some(Asked::Write(slot)) => {
                    self.items.on_write_answer(io!(self), slot, id, from, answer);
                }
                Some(Asked::Hint(delivered)) => {
                    self.hints.on_answer(io!(self), from, delivered, answer);
                }
                _ => {}
            },
            Message::Forward { id, item } => self.items.on_forwarded(io!(self), from, id, *item),
            Message::ForwardAnswer { id, response } => {
                if let Some(Asked::Forward(slot)) = self.asked(from, id) {
                    self.items.on_forward_answer(io!(self), slot, id, from, *response);
                }
            }
            Message::Probe { id } => {
                io!(self).send(from, Message::ProbeAnswer { id });
            }
            Message::ProbeAnswer { .. } => {}
            Message::GossipSummary(summary) => {
                self.on_gossip_message(from, GossipMessage::Summary(summary));
            }
            Message::GossipNews(news) => self.on_gossip_message(from, GossipMessage::News(news)),
            Message::FetchModule { digest } => {
                if let Some(address) = self.cluster.membership.address(from).cloned() {
                    self.desk.effects.push(Effect::ServeModule { to: from, address, digest });
                }
            }
            Message::Module { digest, bytes } => self.modules.on_bytes(io!(self), digest, bytes),
            Message::Offer { id, digests } if self.is_member() => {
                let mut has_to_fetch = false;
                self.publish(|publisher, office| {
                    has_to_fetch = publisher.on_offer(office, from, id, digests);
                });
                if has_to_fetch {
                    self.fetch_modules();
                }
            }
            Message::Adopt { id, catalog } if self.is_member() => {
                self.publish(|publisher, office| publisher.on_adopt(office, from, id, &catalog));
            }
            // A node that is not a cluster member ignores catalog changes.
            Message::Offer { .. } | Message::Adopt { .. } => {}
            Message::Accepted { id } => {
                self.publish(|publisher, office| publisher.on_accepted(office, from, id));
            }
            Message::Used { used, .. } => self.desk.effects.push(Effect::UsedElsewhere { used }),
            // If the peer failed to decode a response, `id` is one of its own. Ids start at random
            // values, so it matches no local request.
            Message::NotUnderstood { id, why, .. } => {
                if self.desk.awaited_node(id) == Some(from) {
                    self.desk.effects.push(Effect::Fault { text: why });
                    self.on_lost(id, true);
                }
            }
            Message::Strict { message, .. } => self.strict.on_message(io!(self), from, *message),
            Message::Ask { .. } | Message::Answer { .. } => self.on_question(from, message),
        }
    }

    fn is_member(&self) -> bool {
        let membership = &self.cluster.membership;
        membership.is_fit() && membership.cluster().is_some()
    }

    /// Removes and returns the pending request that a response belongs to. Returns `None` if no
    /// request with this id was sent to that node.
    fn asked(&mut self, from: NodeId, id: MessageId) -> Option<Asked> {
        if self.desk.awaited_node(id) != Some(from) {
            return None;
        }
        self.desk.take_asked(id).map(|(_, asked)| asked)
    }

    /// Dispatches a generic peer request or response, including those that this node sends to
    /// itself.
    pub(super) fn on_question(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Ask { id, question } => question.answer(self, (from, id)),
            Message::Answer { id, answer } => {
                if let Some(Asked::Question(asker)) = self.asked(from, id) {
                    asker.tell(self, (from, id), Some(answer));
                }
            }
            other => unreachable!("no part has this node send itself {other:?}"),
        }
    }

    /// Notifies the waiting component that a request will get no response.
    ///
    /// `undelivered` means that the request was never sent, so it had no effect.
    pub(super) fn on_lost(&mut self, id: MessageId, undelivered: bool) {
        let Some((node, asked)) = self.desk.take_asked(id) else {
            return;
        };
        match asked {
            Asked::Read(slot) => self.items.on_read_lost(io!(self), slot, id, node),
            Asked::Write(slot) => self.items.on_write_lost(io!(self), slot, id, node),
            Asked::Forward(slot) => {
                self.items.on_forward_lost(io!(self), slot, id, undelivered);
            }
            Asked::Hint(delivered) => self.hints.on_lost(node, &delivered),
            Asked::Nothing => {}
            Asked::Question(asker) => asker.tell(self, (node, id), None),
        }
    }

    fn on_gossip_message(&mut self, from: NodeId, message: GossipMessage) {
        let now = self.desk.now;
        let membership = &mut self.cluster.membership;
        let gossip = membership.on_message(from, message, now.monotonic_ms, now.wall_us);
        self.on_gossip(gossip);
        self.items.on_early(io!(self));
    }

    pub(super) fn on_undelivered(&mut self, to: NodeId, message: &Message, overloaded: bool) {
        if !overloaded {
            let now_ms = self.desk.now.monotonic_ms;
            let round = match message {
                Message::GossipSummary(summary) => Some(summary.round),
                _ => None,
            };
            self.cluster.membership.on_undelivered(to, round, now_ms);
            self.notice_liveness();
            self.strict.on_away(io!(self), to);
        }
        if let Message::Strict { message, .. } = message {
            let message = (**message).clone();
            self.strict.on_undelivered(io!(self), to, message);
        }
        if let Some(id) = message.awaits() {
            self.on_lost(id, true);
        }
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        let now_ms = self.desk.now.monotonic_ms;
        self.cluster.membership.on_disconnected(peer, now_ms);
        self.notice_liveness();
        self.strict.on_away(io!(self), peer);
        for id in self.desk.awaited_from(peer) {
            self.on_lost(id, false);
        }
    }
}
