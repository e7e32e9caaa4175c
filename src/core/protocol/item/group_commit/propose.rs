//! Stores keyed operations on another replica first, so that each takes effect exactly once.
//!
//! If the coordinator stored them first and then failed, a retry could not find them, and both
//! attempts would count after its return. It therefore *proposes* the row to the other primaries,
//! which store it unless another attempt has [claimed](crate::item::claims) one of its keys. The
//! first to accept decides, and the group then commits and replicates as usual.
//!
//! Guarantees: through one fault, a retry either finds an earlier attempt or prevents it, whatever
//! the module. A node that has accepted a proposal is not sent the row again.

use std::mem;

use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::SiblingSet;

use super::{Draft, Group, GroupContext, Stage};
use crate::io::{Io, PendingRpc};
use crate::item::claims::{Claimant, lease_ms};
use crate::item::envelope::{Target, WRITE_HEDGE_MS};
use crate::item::replication::Plan;
use crate::message::{Message, MessageId, ReadResponse, Rejection};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::put::{PutAction, QuorumWrite};
use crate::replica::Mutation;

/// A replica's response to a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Stored,
    /// The replica has accepted the keys, but its store has failed.
    AcceptedOnly,
    /// The replica has rejected the keys, or has not responded and may have stored them.
    Unknown,
}

impl From<Result<(), Rejection>> for Verdict {
    fn from(response: Result<(), Rejection>) -> Self {
        match response {
            Ok(()) => Verdict::Stored,
            Err(Rejection::Storage(_) | Rejection::Overloaded) => Verdict::AcceptedOnly,
            Err(_) => Verdict::Unknown,
        }
    }
}

/// The replicas to which a group has proposed its row.
#[derive(Default)]
pub(super) struct Proposal {
    /// The hashes of the row's keys that are claimed on this node.
    pub key_hashes: Vec<u64>,
    pending: Vec<NodeId>,
    stored: Vec<NodeId>,
}

impl Proposal {
    /// Starts the quorum write, in which each response to the proposal replaces that to a write.
    pub fn start_replication(&mut self, quorum: &mut QuorumWrite) -> Vec<PutAction> {
        let (mut actions, pending) = (Vec::new(), mem::take(&mut self.pending));
        for action in quorum.on_stored() {
            match action {
                PutAction::Store { node, hint_for: None } if self.stored.contains(&node) => {
                    actions.extend(quorum.on_ack(node));
                }
                PutAction::Store { node, hint_for: None } if pending.contains(&node) => {
                    self.pending.push(node);
                }
                action => actions.push(action),
            }
        }
        actions
    }
}

/// The primaries that have yet to hand over a group's keys, and what the group has read.
pub(super) struct Takeover {
    pending: Vec<NodeId>,
    has_failure: bool,
    keys: Vec<IdempotencyRecord>,
    set: SiblingSet,
}

/// Returns the item's other primaries and its fallbacks.
fn peers(io: &Io<'_>, target: &Target) -> [Vec<NodeId>; 2] {
    let nodes =
        io.cluster.read_ring().map_or(&[][..], |ring| ring.preference_list(target.partition));
    let (primaries, fallbacks) =
        nodes.split_at(nodes.len().min(target.table.replicas.read() as usize));
    [primaries, fallbacks]
        .map(|nodes| nodes.iter().copied().filter(|node| *node != io.me).collect())
}

/// Returns the live primaries, or else a live fallback, or else the primaries that seem down.
fn acceptors(io: &Io<'_>, target: &Target) -> Vec<NodeId> {
    let [mut primaries, fallbacks] = peers(io, target);
    let is_up = |node: &NodeId| io.cluster.is_up(*node);
    if primaries.iter().any(is_up) {
        primaries.retain(is_up);
    } else if let Some(fallback) = fallbacks.into_iter().find(is_up) {
        return vec![fallback];
    }
    primaries
}

impl Group {
    fn claimant(&self, io: &Io<'_>, takes_over: bool) -> Claimant {
        let id = MessageId(self.envelope.id.number);
        Claimant { node: io.me, id, at_ms: io.now.monotonic_ms, takes_over }
    }

    /// Claims keys on this node, and returns the hashes of the contested ones.
    pub(super) fn claim_locally(
        &self,
        cx: &mut GroupContext<'_, '_>,
        keys: &[IdempotencyRecord],
        takes_over: bool,
    ) -> Vec<u64> {
        let Target { ref table, partition, .. } = self.envelope.target;
        let claimant = self.claimant(cx.io, takes_over);
        cx.retries.key_claims.claim(claimant, keys, lease_ms(cx.io.cluster, table.id, partition))
    }

    /// Takes over the contested keys that the quorum read has not found in `set`. Asks every primary,
    /// because any of them may have accepted another attempt.
    pub(super) fn take_over(&mut self, cx: &mut GroupContext<'_, '_>, set: SiblingSet) -> Stage {
        let contested =
            self.keys.iter().filter(|key| self.contested_keys.contains(&key.key_hash()));
        let keys = Vec::from_iter(contested.filter(|key| !key.is_key_in(set.context())).copied());
        if keys.is_empty() || is_planted(PlantedBug::ContestedKeyApplied) {
            self.contested_keys.clear();
            return self.lock_and_load_row(cx, set);
        }
        self.envelope.cancel_rpcs(cx.io);
        self.contested_keys = self.claim_locally(cx, &keys, true).into_iter().collect();
        let target = self.envelope.target.clone();
        let [mut pending, _] = peers(cx.io, &target);
        pending.extend(acceptors(cx.io, &target));
        pending.sort_unstable();
        pending.dedup();
        for &node in &pending {
            let (partition, key, keys) = (target.partition, target.key.clone(), keys.clone());
            let message = |id| Message::TakeOver { id, partition, key, keys };
            self.envelope.send_rpc(cx.io, node, PendingRpc::Read, message);
        }
        self.envelope.set_timer(cx.io.now.monotonic_ms + WRITE_HEDGE_MS);
        Stage::TakingOver(Box::new(Takeover { pending, has_failure: false, keys, set }))
    }

    pub(super) fn on_takeover_response(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut takeover: Box<Takeover>,
        from: NodeId,
        response: Option<ReadResponse>,
    ) -> Stage {
        takeover.pending.retain(|node| *node != from);
        match response {
            Some(ReadResponse::State(set)) => _ = takeover.set.sync(&set),
            _ => takeover.has_failure = true,
        }
        if takeover.pending.is_empty() {
            self.finish_takeover(cx, *takeover)
        } else {
            Stage::TakingOver(takeover)
        }
    }

    /// Continues without the primaries that have not responded, one of which is normally the failed
    /// coordinator. If that was this node, each of them may have its proposal.
    pub(super) fn finish_takeover(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        takeover: Takeover,
    ) -> Stage {
        let is_complete = takeover.pending.is_empty() && !takeover.has_failure;
        if !is_complete && cx.retries.key_claims.is_in_doubt(&takeover.keys) {
            self.contested_keys.extend(takeover.keys.iter().map(|key| key.key_hash()));
        }
        self.lock_and_load_row(cx, takeover.set)
    }

    /// Sends the draft's row to the other replicas. `mutation` stores it here.
    pub(super) fn propose(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        draft: Box<Draft>,
        plan: Box<Plan>,
        mutation: Mutation,
    ) -> Stage {
        let key_hashes = Vec::from_iter(draft.applied_keys.iter().map(|(key, _)| key.key_hash()));
        let claims = &mut cx.retries.key_claims;
        if !claims.accept(self.claimant(cx.io, false), &key_hashes) {
            return self.dismiss_all(cx, |write, io, _| write.back_off(io));
        }
        self.proposal.key_hashes = claims.begin_write(draft.row.set.context());
        // While the local store fails, each proposal would add an actor to its item.
        if !cx.retries.has_store_failed {
            self.proposal.pending = acceptors(cx.io, &self.envelope.target);
        }
        if self.proposal.pending.is_empty() {
            return self.store(cx, draft, plan, mutation);
        }
        for &node in &self.proposal.pending {
            let (partition, key) =
                (self.envelope.target.partition, self.envelope.target.key.clone());
            let (set, key_hashes) = (Box::new(draft.row.set.clone()), key_hashes.clone());
            let message = |id| Message::Propose { id, partition, key, set, key_hashes };
            self.envelope.send_rpc(cx.io, node, PendingRpc::Proposal, message);
        }
        self.has_proposed = true;
        Stage::Proposing(draft, plan, Box::new(mutation))
    }

    pub(super) fn on_verdict(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        stage: Stage,
        from: NodeId,
        verdict: Verdict,
    ) -> Stage {
        let was_pending = self.proposal.pending.contains(&from);
        self.proposal.pending.retain(|node| *node != from);
        self.proposal.stored.extend((verdict == Verdict::Stored).then_some(from));
        match stage {
            Stage::Proposing(draft, plan, mutation) if verdict != Verdict::Unknown => {
                self.store(cx, draft, plan, *mutation)
            }
            Stage::Proposing(..) if self.proposal.pending.is_empty() => {
                self.abandon_commit(cx);
                self.dismiss_all(cx, |write, io, _| write.back_off(io))
            }
            Stage::Replicating(replication) if was_pending => {
                self.step_replication(cx, replication, |quorum| match verdict {
                    Verdict::Stored => quorum.on_ack(from),
                    _ => vec![PutAction::Store { node: from, hint_for: None }],
                })
            }
            stage => stage,
        }
    }

    /// Records that the local store lacks the group's row, which other replicas may have.
    pub(super) fn abandon_commit(&mut self, cx: &mut GroupContext<'_, '_>) {
        if !self.has_proposed {
            return cx.retries.key_claims.end_write(&self.proposal.key_hashes, false);
        }
        cx.retries.key_claims.mark_in_doubt(&self.proposal.key_hashes);
        cx.requests.shared.ended_actors.end(&self.envelope.target.key);
        for member in &self.planned {
            if let Some(member) = cx.requests.writes.get_mut(member) {
                member.mark_possibly_applied();
            }
        }
    }
}
