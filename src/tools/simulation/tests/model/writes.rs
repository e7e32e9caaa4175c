//! Models the write path. The coordinator assigns a dot, merges siblings if there are too many and
//! stores the result. The real [`QuorumWrite`] state machine then replicates it.

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::{Actor, Dot};
use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::StoreRequest;
use kinfold_protocol::put::{PutAction, QuorumWrite, ReplicaSet};
use kinfold_protocol::replica::{
    AppliedWrite, ClientWrite, Mutation, MutationOutcome, plan_merge, plan_write,
};

use super::ghost::WriteMask;
use super::node::{HashedSiblingSet, NODES, PARTITION, PRIMARIES, id, index, key, limits};
use super::state::{ModelMessage, ModelState, PendingMerge, PendingPut, SendReason};
use super::{ModelBug, ReplicationModel};

const WRITE_QUORUM: usize = 2;

impl ReplicationModel {
    pub(super) fn write(
        &self,
        state: &mut ModelState,
        session: Option<usize>,
        coordinator: usize,
        is_delete: bool,
        down_nodes: &[usize],
    ) {
        let client = session.map(|session| state.sessions[session].clone()).unwrap_or_default();
        let client_write = ClientWrite::new(
            client.causal_context.clone(),
            (!is_delete).then(|| Bytes::from_static(b"v")),
            "".into(),
        );
        let primaries: Vec<NodeId> = (0..PRIMARIES).map(id).collect();
        let fallbacks = (PRIMARIES..NODES).map(id);
        let is_up = |node: NodeId| !down_nodes.contains(&index(node));
        let (quorum_write, local_hints) = QuorumWrite::new(
            &[ReplicaSet { primaries, quorum: WRITE_QUORUM }],
            fallbacks,
            false,
            id(coordinator),
            is_up,
        );
        let dot_params =
            state.nodes[coordinator].dot_params(coordinator, self.fresh_epoch(state, coordinator));
        // Detect a reused dot (write identifier) before storing the write, because `SiblingSet`
        // would panic on the duplicate in debug builds.
        let first_dot = Dot {
            actor: Actor { node: id(coordinator), epoch: dot_params.fresh_epoch },
            counter: 1,
        };
        let has_epoch =
            state.nodes[coordinator].row.as_ref().is_some_and(|row| row.last_minted.is_some());
        let covers_first_dot = |context: &Context| context.covers(first_dot);
        if !has_epoch
            && (covers_first_dot(state.nodes[coordinator].set().context())
                || covers_first_dot(&client.causal_context))
        {
            state.ghost_history.has_duplicate_dot = true;
            return;
        }
        let merge_threshold = self.bounds.merges_siblings.then_some(1);
        let mutation = Mutation::Write {
            write: client_write.clone(),
            mint_params: dot_params,
            limits: limits(merge_threshold),
        };
        match state.nodes[coordinator].update(mutation, local_hints.clone()) {
            MutationOutcome::Written(applied_write) => {
                state.count_new_epoch(coordinator, &applied_write);
                let write_index = state.ghost_history.record_write(
                    applied_write.dot,
                    client.observed_writes,
                    is_delete,
                );
                let covered_writes = client.observed_writes.with(write_index);
                state.nodes[coordinator].observed_writes.union_with(covered_writes);
                let delta = HashedSiblingSet::new(
                    self.outgoing_delta(&client.causal_context, &applied_write),
                );
                self.update_session(state, session, coordinator, &applied_write, covered_writes);
                let pending_put = PendingPut {
                    coordinator,
                    quorum_write,
                    delta,
                    write_index,
                    acked_writes: WriteMask::default().with(write_index),
                    covered_writes,
                    is_hedged: false,
                };
                self.replicate(state, pending_put);
            }
            MutationOutcome::NeedsMerge(base_row) => {
                let merge = PendingMerge {
                    coordinator,
                    base_row,
                    client_write,
                    supersedes: client.observed_writes,
                    session,
                    quorum_write,
                    local_hints,
                    planned_result: None,
                };
                self.plan_merge(state, merge);
            }
            other => unreachable!("a write without limits gave {other:?}"),
        }
    }

    fn fresh_epoch(&self, state: &ModelState, coordinator: usize) -> u64 {
        let node = &state.nodes[coordinator];
        let has_no_epoch = node.row.as_ref().is_none_or(|row| row.last_minted.is_none());
        if self.has_bug(ModelBug::ReusedEpoch) && has_no_epoch {
            return 1;
        }
        node.epoch_count + 1
    }

    /// Returns the delta to replicate. If `ModelBug::ContextCoversGaps` is planted, the delta's
    /// causal context wrongly covers unseen writes.
    fn outgoing_delta(&self, client_context: &Context, applied_write: &AppliedWrite) -> SiblingSet {
        if !self.has_bug(ModelBug::ContextCoversGaps) {
            return applied_write.delta.clone();
        }
        let mut widened_context = client_context.clone();
        for (actor, seen_counters) in applied_write.delta.context().iter() {
            for counter in 1..=seen_counters.max_counter() {
                let dot = Dot { actor, counter };
                if dot != applied_write.dot {
                    widened_context.add(dot, seen_counters.newest_us);
                }
            }
        }
        let (dot, version) = applied_write.delta.siblings().next().expect("a delta has its write");
        SiblingSet::delta(&widened_context, dot, version.clone())
    }

    /// Adds the write to its client's causal context.
    fn update_session(
        &self,
        state: &mut ModelState,
        session: Option<usize>,
        coordinator: usize,
        applied_write: &AppliedWrite,
        observed_writes: WriteMask,
    ) {
        let Some(session) = session else { return };
        let local_state = state.nodes[coordinator].replica_state.clone();
        let client = &mut state.sessions[session];
        client.causal_context.join(applied_write.delta.context());
        client.observed_writes.union_with(observed_writes);
        if self.has_bug(ModelBug::TokenCoversUnseen) {
            client.causal_context.join(local_state.set.context());
        }
    }

    fn plan_merge(&self, state: &mut ModelState, mut merge: PendingMerge) {
        let dot_params = state.nodes[merge.coordinator]
            .dot_params(merge.coordinator, self.fresh_epoch(state, merge.coordinator));
        let (planned_row, applied_write) =
            plan_write(merge.base_row.clone(), &merge.client_write, &dot_params);
        let merged_value = Some(Bytes::from_static(b"f"));
        let (row, dot) = plan_merge(
            planned_row,
            &[],
            (merged_value, "".into()),
            (None, None),
            &dot_params,
            ContextLimits::NONE,
        );
        state.count_new_epoch(merge.coordinator, &applied_write);
        merge.planned_result = Some((row, applied_write, dot));
        state.pending_merges.push(merge);
    }

    pub(super) fn finish_merge(&self, state: &mut ModelState, merge_index: usize) {
        let mut merge = state.pending_merges.remove(merge_index);
        let coordinator = merge.coordinator;
        let (row, applied_write, dot) =
            merge.planned_result.take().expect("a pending merge has a planned result");
        let expected = merge.base_row.set.hash();
        let compare_and_swap = Mutation::Replace { expected, row: row.clone() };
        match state.nodes[coordinator].update(compare_and_swap, merge.local_hints.clone()) {
            MutationOutcome::Replaced => {
                let is_delete = merge.client_write.value.is_none();
                let previously_observed = state.nodes[coordinator].observed_writes;
                let write_index = state.ghost_history.record_write(
                    applied_write.dot,
                    merge.supersedes,
                    is_delete,
                );
                let covered_writes = merge.supersedes.with(write_index);
                self.update_session(
                    state,
                    merge.session,
                    coordinator,
                    &applied_write,
                    covered_writes,
                );
                let observed_writes = WriteMask(previously_observed.0 | covered_writes.0);
                let merge_write = state.ghost_history.record_write(dot, observed_writes, false);
                state.nodes[coordinator].observed_writes = observed_writes.with(merge_write);
                let pending_put = PendingPut {
                    coordinator,
                    quorum_write: merge.quorum_write,
                    delta: HashedSiblingSet::new(row.set),
                    write_index,
                    acked_writes: WriteMask::default().with(write_index).with(merge_write),
                    covered_writes: observed_writes.with(merge_write),
                    is_hedged: false,
                };
                self.replicate(state, pending_put);
            }
            MutationOutcome::Conflict(row) => {
                merge.base_row = row;
                self.plan_merge(state, merge);
            }
            other => unreachable!("a swap gave {other:?}"),
        }
    }

    fn replicate(&self, state: &mut ModelState, pending: PendingPut) {
        let write = pending.write_index;
        state.pending_puts.push(pending);
        self.advance_quorum_write(state, write, QuorumWrite::on_stored);
    }

    pub(super) fn advance_quorum_write(
        &self,
        state: &mut ModelState,
        write: usize,
        transition: impl FnOnce(&mut QuorumWrite) -> Vec<PutAction>,
    ) {
        let Some(position) = state.pending_put_index(write) else {
            return;
        };
        let pending_put = &mut state.pending_puts[position];
        for action in transition(&mut pending_put.quorum_write) {
            match action {
                PutAction::Store { node, hint_for } => state.network.push(ModelMessage::Store {
                    from: pending_put.coordinator,
                    to: index(node),
                    set: pending_put.delta.clone(),
                    covered_writes: pending_put.covered_writes,
                    hint_for,
                    reason: SendReason::Write(write),
                    delays_gc: false,
                }),
                // Store the write together with the hint, as the real node does.
                PutAction::StoreLocalHint { primary }
                    if !self.has_bug(ModelBug::HintWithoutWrite) =>
                {
                    let node = &mut state.nodes[pending_put.coordinator];
                    let sync_mutation = Mutation::Sync {
                        set: pending_put.delta.set.clone(),
                        limits: ContextLimits::NONE,
                    };
                    node.update(sync_mutation, vec![primary]);
                    node.observed_writes.union_with(pending_put.covered_writes);
                }
                PutAction::StoreLocalHint { primary } => {
                    state.nodes[pending_put.coordinator].execute(StoreRequest::AddHints {
                        partition: PARTITION,
                        key: key(),
                        hints: vec![primary],
                    });
                }
                PutAction::RespondSuccess => {
                    for (position, write) in state.ghost_history.writes.iter_mut().enumerate() {
                        write.acked |= pending_put.acked_writes.contains(position);
                    }
                }
                PutAction::QuorumUnmet { .. } => {}
            }
        }
        if pending_put.quorum_write.is_finished() {
            state.pending_puts.remove(position);
        }
    }
}

impl ModelState {
    /// Advances the node's epoch counter if the write used a new epoch.
    fn count_new_epoch(&mut self, coordinator: usize, applied_write: &AppliedWrite) {
        let node = &mut self.nodes[coordinator];
        node.epoch_count += u64::from(applied_write.dot.actor.epoch.0 == node.epoch_count + 1);
    }
}
