//! Executes the steps of a group's [`Attempt`], which decides whether the group may store its row.

use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::SiblingSet;

use super::{Draft, Group, GroupContext, Stage};
use crate::io::{Io, PendingRpc};
use crate::item::attempt::{Attempt, LocalReplica, Peers, Step, Verdict};
use crate::item::claims::{Claimant, KeyClaims, lease_ms};
use crate::item::envelope::{Envelope, Target};
use crate::item::partial_read::PartialRead;
use crate::item::replication::Plan;
use crate::message::{Message, MessageId, ReadResponse};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::Mutation;

/// A row that no other replica has accepted yet.
pub(super) struct Proposal {
    draft: Box<Draft>,
    plan: Box<Plan>,
    /// Stores the row locally.
    mutation: Mutation,
}

/// Returns the nodes that an attempt may ask. After a `partial` read, it proposes to those that responded.
fn peers(io: &Io<'_>, target: &Target, partial: Option<&PartialRead>) -> Peers {
    let nodes =
        io.cluster.read_ring().map_or(&[][..], |ring| ring.preference_list(target.partition));
    let (primaries, fallbacks) =
        nodes.split_at(nodes.len().min(target.table.replicas.read() as usize));
    let primaries = Vec::from_iter(primaries.iter().copied().filter(|node| *node != io.me));
    let is_up = |node: &NodeId| *node != io.me && io.cluster.is_up(*node);
    let acceptors = match partial {
        Some(partial) => partial.acceptors.clone(),
        None if primaries.iter().any(is_up) => primaries.iter().copied().filter(is_up).collect(),
        None => primaries.clone(),
    };
    let mut spare =
        fallbacks.first().copied().filter(|node| *node != io.me && !target.strict_quorum);
    let is_spare_down = spare.take_if(|node| !is_up(node)).is_some();
    Peers { primaries, acceptors, spare, is_spare_down }
}

fn local_replica<'a>(io: &Io<'_>, group: &Envelope, claims: &'a mut KeyClaims) -> LocalReplica<'a> {
    let claimant =
        Claimant { node: io.me, id: MessageId(group.id.number), at_ms: io.now.monotonic_ms };
    let lease_ms = lease_ms(io.cluster, group.target.table.id, group.target.partition);
    LocalReplica { claims, claimant, lease_ms }
}

impl Group {
    pub(super) fn start_attempt(&mut self, cx: &mut GroupContext<'_, '_>) {
        let local = local_replica(cx.io, &self.envelope, &mut cx.retries.key_claims);
        self.attempt = Some(Attempt::start(local, &self.keys));
    }

    /// Continues with `set`, the result of the quorum read.
    pub(super) fn on_quorum_state(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        set: SiblingSet,
    ) -> Stage {
        let local = local_replica(cx.io, &self.envelope, &mut cx.retries.key_claims);
        let new_keys = self.keys.iter().copied().filter(|key| !key.is_key_in(set.context()));
        let step = self.attempt.as_mut().map_or(Step::Plan, |attempt| {
            let partial = self.partial.as_ref();
            let peers = || peers(cx.io, &self.envelope.target, partial);
            let n = self.envelope.target.table.replicas.read() as usize;
            let is_outage = partial.is_some_and(|partial| partial.primary_count + 1 < n);
            attempt.on_read(local, new_keys, is_outage, peers)
        });
        self.step_takeover(cx, set, step)
    }

    pub(super) fn on_handover(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut set: SiblingSet,
        (from, response): (NodeId, Option<ReadResponse>),
    ) -> Stage {
        let has_state = matches!(response, Some(ReadResponse::State(_)));
        if let Some(ReadResponse::State(mut state)) = response {
            self.known_outcomes.extend(state.take_outcomes());
            // Unlike the quorum read, a handover is not checked for stale attempts of other writes.
            let has_new_key = |key: &IdempotencyRecord| {
                key.is_key_in(state.context()) && !key.is_key_in(set.context())
            };
            if self.keys.iter().any(has_new_key) || is_planted(PlantedBug::EveryHandoverJoined) {
                set.sync(&state);
            }
        }
        let step = self.expect_attempt().on_handover(&cx.retries.key_claims, from, has_state);
        self.step_takeover(cx, set, step)
    }

    pub(super) fn step_takeover(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        set: SiblingSet,
        step: Step,
    ) -> Stage {
        match step {
            Step::Wait => {}
            Step::TakeOver(nodes, keys) => {
                self.envelope.cancel_rpcs(cx.io);
                for node in nodes {
                    let Target { partition, ref key, .. } = self.envelope.target;
                    let (key, keys) = (key.clone(), keys.clone());
                    let message = |id| Message::TakeOver { id, partition, key, keys };
                    self.envelope.send_rpc(cx.io, node, PendingRpc::Read, message);
                }
                let Target { ref table, partition, .. } = self.envelope.target;
                let wait_ms = lease_ms(cx.io.cluster, table.id, partition);
                self.envelope.set_timer(cx.io.now.monotonic_ms + wait_ms);
            }
            Step::Plan => return self.lock_and_load_row(cx, set),
            step => unreachable!("{step:?} needs a row"),
        }
        Stage::TakingOver(set)
    }

    /// Stores the draft's row with `mutation`, once the group's attempt allows it.
    pub(super) fn propose(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        draft: Box<Draft>,
        plan: Box<Plan>,
        mutation: Mutation,
    ) -> Stage {
        let Some(attempt) = &mut self.attempt else { return self.store(cx, draft, plan, mutation) };
        // While the local store fails, each proposal would add an actor to its item.
        let peers = if cx.retries.has_store_failed {
            Peers::default()
        } else {
            peers(cx.io, &self.envelope.target, self.partial.as_ref())
        };
        let local = local_replica(cx.io, &self.envelope, &mut cx.retries.key_claims);
        let step = attempt.propose(local, (draft.row.set.context(), &draft.key_hashes()), peers);
        self.step_proposal(cx, Box::new(Proposal { draft, plan, mutation }), step)
    }

    pub(super) fn step_proposal(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        proposal: Box<Proposal>,
        step: Step,
    ) -> Stage {
        match step {
            Step::Wait => {}
            Step::Propose(nodes) => {
                for node in nodes {
                    let Target { partition, ref key, .. } = self.envelope.target;
                    let (key, key_hashes) = (key.clone(), proposal.draft.key_hashes());
                    let set = Box::new(proposal.draft.row.set.clone());
                    let message = |id| Message::Propose { id, partition, key, set, key_hashes };
                    self.envelope.send_rpc(cx.io, node, PendingRpc::Proposal, message);
                }
                self.envelope.rearm_hedge(cx.io);
            }
            Step::Store => {
                let Proposal { draft, plan, mutation } = *proposal;
                return self.store(cx, draft, plan, mutation);
            }
            Step::BackOff => {
                self.abandon_commit(cx);
                return self.dismiss_all(cx, |write, io, _| write.back_off(io));
            }
            step => unreachable!("{step:?} precedes the row"),
        }
        Stage::Proposing(proposal)
    }

    pub(super) fn on_verdict(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        stage: Stage,
        from: NodeId,
        verdict: Verdict,
    ) -> Stage {
        let attempt = self.attempt.as_mut().expect("only an attempt proposes");
        if let Stage::Replicating(mut replication) = stage {
            let result = replication.step(cx.io, &mut self.envelope, |quorum| {
                attempt.on_late_verdict(quorum, from, verdict)
            });
            return self.on_write_result(cx, replication, result);
        }
        match (attempt.on_verdict(from, verdict), stage) {
            (step, Stage::Proposing(proposal)) => self.step_proposal(cx, proposal, step),
            (_, stage) => stage,
        }
    }

    pub(super) fn expect_attempt(&mut self) -> &mut Attempt {
        self.attempt.as_mut().expect("only an attempt takes over or proposes")
    }

    /// Records that the local store lacks the group's row, which other replicas may have.
    pub(super) fn abandon_commit(&mut self, cx: &mut GroupContext<'_, '_>) {
        let claims = &mut cx.retries.key_claims;
        if !self.attempt.as_mut().is_some_and(|attempt| attempt.abandon(claims)) {
            return;
        }
        cx.requests.shared.ended_actors.end(&self.envelope.target.key);
        for member in &self.planned {
            if let Some(member) = cx.requests.writes.get_mut(member) {
                member.mark_possibly_applied();
            }
        }
    }
}
