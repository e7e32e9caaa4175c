//! The state machine of one attempt to store keyed writes. Of a write's attempts, at most one is stored.
//!
//! If a coordinator stored a write first and then failed, a retry could not find it, and both attempts
//! would count after its return. An attempt therefore has these phases:
//!
//! 1. Its quorum read [claims](super::claims) the idempotency keys on each replica. Two majorities
//!    intersect, so a second attempt finds either the first one's key or its claim.
//! 2. A claim makes the key *contested*. The attempt must then *take it over* on every primary, or wait.
//!    It continues without one silent node, or those that are down, which then get no proposal.
//!    If a node's own proposal is *in doubt*, a silent node may have stored it, so all must respond.
//! 3. It *proposes* the new row to the other primaries, which store it unless another attempt has
//!    claimed or stored one of its keys. The first to accept decides, and the coordinator then stores
//!    it too. If the item has only one and it is slow, the first fallback is asked as a *spare*. Every
//!    takeover therefore includes that node.
//!
//! A request that changes nothing proposes its [outcome](kinfold_causality::outcomes) in the same way.
//!
//! The machine does no I/O. Each transition returns the [`Step`] that its owner must take.
//!
//! Guarantees: if `r` is a majority of `n` and `w` is above 1, then through any one fault, a retry
//! either finds an earlier attempt or prevents it. `attempt/tests.rs` checks every schedule.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::mem;

use kinfold_causality::context::Context;
use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyRecord;

use super::claims::{ClaimReport, Claimant, KeyClaims};
use crate::message::Rejection;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::put::{PutAction, QuorumWrite};

/// A replica's response to a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) enum Verdict {
    Stored,
    /// The replica has accepted the keys, but its store has failed.
    AcceptedOnly,
    Rejected,
    /// The replica has not responded, and may have stored the row.
    Unknown,
}

impl From<Result<(), Rejection>> for Verdict {
    fn from(response: Result<(), Rejection>) -> Self {
        match response {
            Ok(()) => Verdict::Stored,
            Err(Rejection::Storage(_) | Rejection::Overloaded) => Verdict::AcceptedOnly,
            Err(_) => Verdict::Rejected,
        }
    }
}

/// What the owner of an attempt must do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Wait,
    /// Ask these nodes to hand over these keys, and for their state.
    TakeOver(Vec<NodeId>, Vec<IdempotencyRecord>),
    /// Build the row, without the writes that are [contested](Attempt::is_contested).
    Plan,
    /// Send the row to these nodes.
    Propose(Vec<NodeId>),
    /// Store the row locally.
    Store,
    /// [Abandon](Attempt::abandon) the attempt, and start another after the lease.
    BackOff,
}

/// The coordinator's own replica.
pub(super) struct LocalReplica<'a> {
    pub claims: &'a mut KeyClaims,
    pub claimant: Claimant,
    pub lease_ms: u64,
}

/// The nodes that an attempt may ask, besides its coordinator.
#[derive(Default)]
pub(super) struct Peers {
    pub primaries: Vec<NodeId>,
    /// Those that get the proposal at once.
    pub acceptors: Vec<NodeId>,
    /// The item's first fallback, unless it seems down.
    pub spare: Option<NodeId>,
    pub is_spare_down: bool,
}

impl Peers {
    /// Returns how many of the primaries and the spare may ignore a takeover. One fault explains one silent
    /// node. If two are silent, one may be coordinating an attempt that the other accepts.
    fn max_silent_count(&self) -> usize {
        let down_primaries = self.primaries.iter().filter(|node| !self.acceptors.contains(node));
        // A spare that seems down is not asked, but it is a silent node too.
        down_primaries.count().max(usize::from(!self.is_spare_down))
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase {
    Reading,
    TakingOver {
        keys: Vec<IdempotencyRecord>,
        holder_count: usize,
        max_silent_count: usize,
        is_peer_in_doubt: bool,
        is_outage: bool,
    },
    Planning,
    /// The spare is `None` once it has been asked.
    Proposing {
        spare: Option<NodeId>,
    },
    /// A replica has accepted the row, or there was none to ask.
    Decided,
}

/// One coordinator's attempt to store the writes with some idempotency keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Attempt {
    phase: Phase,
    /// The hashes of the keys that another attempt may have claimed.
    contested: BTreeSet<u64>,
    /// The hashes of the row's keys that are claimed on this node.
    storing: Vec<u64>,
    /// The nodes that have yet to respond to the takeover or the proposal.
    pending: Vec<NodeId>,
    /// The nodes that have responded to the takeover, if there was one.
    confirmed: Option<BTreeSet<NodeId>>,
    /// The nodes that have stored the proposal.
    stored: Vec<NodeId>,
    /// How many nodes have been sent the proposal, and have not rejected it.
    possible_acceptor_count: usize,
    has_proposed: bool,
}

impl Attempt {
    /// Claims the keys on this node. The owner's quorum read must claim them on the others.
    pub fn start(local: LocalReplica<'_>, keys: &[IdempotencyRecord]) -> Self {
        Attempt {
            phase: Phase::Reading,
            contested: local
                .claims
                .claim(local.claimant, keys, local.lease_ms)
                .into_iter()
                .collect(),
            storing: Vec::new(),
            pending: Vec::new(),
            confirmed: None,
            stored: Vec::new(),
            possible_acceptor_count: 0,
            has_proposed: false,
        }
    }

    /// Records what a replica's response to the read or the takeover says about other attempts.
    pub fn on_claim_report(&mut self, claim_report: ClaimReport) {
        if matches!(self.phase, Phase::Reading | Phase::TakingOver { .. }) {
            self.contested.extend(claim_report.contested);
        }
        if let Phase::TakingOver { is_peer_in_doubt, .. } = &mut self.phase {
            *is_peer_in_doubt |= claim_report.is_in_doubt;
        }
    }

    /// Returns whether the write with this key must wait for another attempt.
    pub fn is_contested(&self, key: IdempotencyRecord) -> bool {
        self.contested.contains(&key.key_hash())
    }

    /// Handles the end of the read, which has found no outcome for `new_keys`. If it `is_outage`, the read
    /// has missed its quorum and several primaries, and the attempt does not wait for them to return.
    pub fn on_read(
        &mut self,
        local: LocalReplica<'_>,
        new_keys: impl Iterator<Item = IdempotencyRecord>,
        is_outage: bool,
        peers: impl FnOnce() -> Peers,
    ) -> Step {
        assert_eq!(self.phase, Phase::Reading);
        let keys = Vec::from_iter(new_keys.filter(|key| self.is_contested(*key)));
        self.contested.clear();
        if keys.is_empty() || is_planted(PlantedBug::ContestedKeyApplied) {
            self.phase = Phase::Planning;
            return Step::Plan;
        }
        self.contested.extend(local.claims.take_over(local.claimant, &keys, local.lease_ms));
        let peers = peers();
        let max_silent_count = peers.max_silent_count();
        // Any of them may have accepted another attempt.
        let Peers { primaries, acceptors, spare, .. } = peers;
        let spare = spare.filter(|_| !is_planted(PlantedBug::TakeoverSkipsSpare));
        let holders = BTreeSet::from_iter(primaries.into_iter().chain(acceptors).chain(spare));
        (self.pending, self.confirmed) = (holders.into_iter().collect(), Some(BTreeSet::new()));
        self.phase = Phase::TakingOver {
            keys: keys.clone(),
            holder_count: self.pending.len(),
            max_silent_count,
            is_peer_in_doubt: false,
            is_outage,
        };
        Step::TakeOver(self.pending.clone(), keys)
    }

    /// Handles a node's response to the takeover, or its failure.
    pub fn on_handover(&mut self, claims: &KeyClaims, from: NodeId, has_responded: bool) -> Step {
        let (Phase::TakingOver { .. }, Some(confirmed)) = (&self.phase, &mut self.confirmed) else {
            return Step::Wait;
        };
        confirmed.extend(has_responded.then_some(from));
        self.pending.retain(|node| *node != from);
        if self.pending.is_empty() { self.on_timeout(claims) } else { Step::Wait }
    }

    /// Stops waiting for the slow nodes.
    pub fn on_timeout(&mut self, claims: &KeyClaims) -> Step {
        let Phase::TakingOver { keys, holder_count, max_silent_count, is_peer_in_doubt, is_outage } =
            &self.phase
        else {
            return self.ask_spare().unwrap_or(Step::Wait);
        };
        self.pending.clear();
        let silent_count = holder_count - self.confirmed.as_ref().map_or(0, BTreeSet::len);
        let has_missed_too_many =
            silent_count > *max_silent_count && !is_planted(PlantedBug::TakeoverMissesTwoNodes);
        // The silent node is normally the failed coordinator. If another node is in doubt, the silent one
        // may have its proposal.
        let is_in_doubt = *is_peer_in_doubt || claims.is_in_doubt(keys);
        let may_miss_proposal =
            silent_count > 0 && is_in_doubt && !is_planted(PlantedBug::DoubtIgnored);
        if (has_missed_too_many || may_miss_proposal) && !is_outage {
            self.contested.extend(keys.iter().map(|key| key.key_hash()));
        }
        self.phase = Phase::Planning;
        Step::Plan
    }

    /// Asks whether a row may be stored. It has the causal context `context`, in which `key_hashes` are new.
    pub fn propose(
        &mut self,
        local: LocalReplica<'_>,
        (context, key_hashes): (&Context, &[u64]),
        peers: Peers,
    ) -> Step {
        assert_eq!(self.phase, Phase::Planning);
        let is_local = peers.acceptors.is_empty();
        let (acceptors, spare) = self.choose_acceptors(peers);
        if acceptors.is_empty() && !is_local || !local.claims.accept_own(local.claimant, key_hashes)
        {
            return Step::BackOff;
        }
        self.storing = local.claims.begin_write(context);
        if is_local {
            self.phase = Phase::Decided;
            return Step::Store;
        }
        (self.phase, self.has_proposed) = (Phase::Proposing { spare }, true);
        self.pending.clone_from(&acceptors);
        self.possible_acceptor_count = acceptors.len();
        Step::Propose(acceptors)
    }

    /// Returns the nodes to ask at once, and the spare.
    fn choose_acceptors(&self, peers: Peers) -> (Vec<NodeId>, Option<NodeId>) {
        let Peers { primaries, mut acceptors, spare, .. } = peers;
        // With two other primaries, only a faulty coordinator would need the spare. Meanwhile, a primary that
        // seems down could store a retry, which the spare would not see.
        let mut spare = spare.filter(|spare| {
            primaries.len() < 2 && matches!(acceptors[..], [only] if only != *spare)
        });
        // A takeover that is still in flight can displace an attempt that this one knows nothing of.
        if let Some(confirmed) = &self.confirmed
            && !is_planted(PlantedBug::UnconfirmedTakeoverProposes)
        {
            acceptors.retain(|node| confirmed.contains(node));
            spare.take_if(|node| !confirmed.contains(node));
        }
        if acceptors.is_empty() {
            acceptors.extend(spare.take());
        }
        (acceptors, spare)
    }

    /// Handles a node's response to the proposal, or its failure.
    pub fn on_verdict(&mut self, from: NodeId, verdict: Verdict) -> Step {
        if verdict == Verdict::Rejected && self.pending.contains(&from) {
            self.possible_acceptor_count -= 1;
        }
        self.pending.retain(|node| *node != from);
        self.stored.extend((verdict == Verdict::Stored).then_some(from));
        if !matches!(self.phase, Phase::Proposing { .. }) {
            return Step::Wait;
        }
        match verdict {
            Verdict::Stored | Verdict::AcceptedOnly => {
                self.phase = Phase::Decided;
                Step::Store
            }
            _ if !self.pending.is_empty() => Step::Wait,
            Verdict::Unknown => self.ask_spare().unwrap_or(Step::BackOff),
            Verdict::Rejected => Step::BackOff,
        }
    }

    fn ask_spare(&mut self) -> Option<Step> {
        let Phase::Proposing { spare } = &mut self.phase else { return None };
        let spare = spare.take().filter(|_| !is_planted(PlantedBug::ProposalNotHedged))?;
        self.pending.push(spare);
        self.possible_acceptor_count += 1;
        Some(Step::Propose(vec![spare]))
    }

    /// Records that the local store has the row.
    pub fn on_stored(&mut self, claims: &mut KeyClaims) {
        assert_eq!(self.phase, Phase::Decided);
        claims.end_write(&mem::take(&mut self.storing), true);
    }

    /// Records that the local store will not get the row. Returns whether another replica may have it.
    pub fn abandon(&mut self, claims: &mut KeyClaims) -> bool {
        let key_hashes = mem::take(&mut self.storing);
        if self.possible_acceptor_count == 0 {
            claims.end_write(&key_hashes, false);
        } else {
            claims.mark_in_doubt(&key_hashes);
        }
        self.has_proposed
    }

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

    /// Passes a response to the proposal on to the quorum write.
    pub fn on_late_verdict(
        &mut self,
        quorum: &mut QuorumWrite,
        from: NodeId,
        verdict: Verdict,
    ) -> Vec<PutAction> {
        let was_pending = self.pending.contains(&from);
        self.pending.retain(|node| *node != from);
        match verdict {
            _ if !was_pending => Vec::new(),
            Verdict::Stored => quorum.on_ack(from),
            _ => vec![PutAction::Store { node: from, hint_for: None }],
        }
    }
}
