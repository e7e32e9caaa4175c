//! The model's transition function: the enabled actions of a state and their effects.
//!
//! Actions change nodes only through the real stores and write state machines. Each deliberate
//! deviation from the protocol is guarded by a [`ModelBug`] variant. An action that would exceed
//! the bound on in-flight messages is disabled.

use std::sync::OnceLock;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::effect::{HintId, StoreRequest};
use kinfold_protocol::put::QuorumWrite;
use kinfold_protocol::replica::Mutation;

use super::node::{FALLBACK, NODES, PARTITION, PRIMARIES, id, key};
use super::state::{ModelAction, ModelMessage, ModelState, SendReason};
use super::tombstone_gc::GcProposal;
use super::{CrashKind, ModelBug, ReplicationModel};

impl ReplicationModel {
    /// Appends all actions that are enabled in `state`.
    pub(super) fn enabled_actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        self.client_actions(state, actions);
        actions.extend((0..state.pending_merges.len()).map(ModelAction::FinishMerge));
        self.network_actions(state, actions);
        for (index, pending_put) in state.pending_puts.iter().enumerate() {
            if self.bounds.timeouts {
                actions.push(ModelAction::TimeOut(index));
            }
            if self.bounds.allows_hedging && !pending_put.is_hedged {
                actions.push(ModelAction::Hedge(index));
            }
        }
        for from in 0..NODES {
            for to in (0..PRIMARIES).filter(|to| *to != from) {
                if state.nodes[from].hints.contains(&id(to)) && !is_hint_sent(state, from, to) {
                    actions.push(ModelAction::SendHint { from, to });
                }
                let states_differ = !state.nodes[from].set().is_empty()
                    && state.nodes[from].observed_writes != state.nodes[to].observed_writes;
                if from < PRIMARIES && state.syncs_left > 0 && states_differ {
                    actions.push(ModelAction::AntiEntropy { from, to });
                }
            }
        }
        self.crash_actions(state, actions);
        for node_index in
            (0..PRIMARIES).filter(|node_index| self.may_propose_gc(state, *node_index))
        {
            let vote_orders = self.bounds.gc_vote_orders.iter();
            actions.extend(
                vote_orders.map(|&order| ModelAction::ProposeGc { node: node_index, order }),
            );
        }
        let expirable_nodes =
            (0..PRIMARIES).filter(|node_index| self.may_expire(state, *node_index));
        actions.extend(expirable_nodes.map(ModelAction::Expire));
        if self.next_vote_is_yes(state) {
            actions.push(ModelAction::VoteOnGc);
        }
        if self.may_commit_gc(state) {
            actions.push(ModelAction::CommitGc);
        }
    }

    fn client_actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        if state.writes_left == 0 {
            return;
        }
        for (session, client) in state.sessions.iter().enumerate() {
            for (node_index, node) in state.nodes.iter().enumerate() {
                if self.bounds.allows_reads
                    && node.observed_writes != client.observed_writes
                    && node.row.is_some()
                {
                    actions.push(ModelAction::Read { session, node: node_index });
                }
            }
        }
        if state.pending_puts.len() + state.pending_merges.len() >= self.bounds.concurrent_puts {
            return;
        }
        for &node_index in self.bounds.coordinators {
            for &down_nodes in
                self.bounds.down_sets.iter().filter(|down_nodes| !down_nodes.contains(&node_index))
            {
                // The fallback node coordinates only if it considers a primary down.
                if node_index == FALLBACK && down_nodes.is_empty() {
                    continue;
                }
                let write_action = |session, delete| ModelAction::Write {
                    session,
                    node: node_index,
                    delete,
                    down: down_nodes,
                };
                if self.bounds.blind_writes {
                    actions.push(write_action(None, false));
                }
                for (session, client) in state.sessions.iter().enumerate() {
                    actions.push(write_action(Some(session), false));
                    if !client.causal_context.is_empty() {
                        actions.push(write_action(Some(session), true));
                    }
                }
            }
        }
    }

    fn network_actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        for (message_index, in_flight_message) in state.network.iter().enumerate() {
            let deliver_action = |acked, duplicate| ModelAction::Deliver {
                message: message_index,
                acked,
                duplicate,
            };
            actions.push(deliver_action(true, false));
            match in_flight_message {
                ModelMessage::Store { reason, .. } => {
                    if self.bounds.lost_acks
                        && matches!(reason, SendReason::Write(write) if state.pending_put_index(*write).is_some())
                    {
                        actions.push(deliver_action(false, false));
                    }
                    if state.duplicates_left > 0 {
                        actions.push(deliver_action(true, true));
                    }
                    if state.losses_left > 0 {
                        actions.push(ModelAction::Lose(message_index));
                    }
                }
                ModelMessage::HintAck { .. } if state.losses_left > 0 => {
                    actions.push(ModelAction::Lose(message_index));
                }
                ModelMessage::HintAck { .. } | ModelMessage::PurgeTombstone { .. } => {}
            }
        }
    }

    fn crash_actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        if state.crashes_left == 0 {
            return;
        }
        let gc_started = state.gc_proposal.is_some()
            || state.ghost_history.writes.iter().any(|w| w.garbage_collected);
        for &kind in self.bounds.crash_kinds {
            match (kind, &state.backup) {
                (CrashKind::Restore, None) => {
                    let has_row = |node_index: &usize| state.nodes[*node_index].row.is_some();
                    actions.extend((0..NODES).filter(has_row).map(ModelAction::TakeBackup));
                }
                (CrashKind::Restore, Some((node_index, _))) => {
                    if !gc_started || self.has_bug(ModelBug::RestoreFromBeforeGc) {
                        actions.push(ModelAction::Crash(kind, *node_index));
                    }
                }
                (CrashKind::Wipe | CrashKind::Restart, _) => {
                    let has_row = |node_index: &usize| state.nodes[*node_index].row.is_some();
                    let nodes = (0..NODES).filter(has_row);
                    actions.extend(nodes.map(|node_index| ModelAction::Crash(kind, node_index)));
                }
            }
        }
    }

    /// Returns the successor state, or `None` if the action is not applicable or exceeds the
    /// bounds.
    pub(super) fn apply_action(
        &self,
        previous_state: &ModelState,
        action: ModelAction,
    ) -> Option<ModelState> {
        let mut state = previous_state.clone();
        state.cached_invariants = OnceLock::new();
        match action {
            ModelAction::Expire(node_index) => self.expire(&mut state, node_index),
            ModelAction::Read { session, node: node_index } => {
                let node = &state.nodes[node_index];
                state.sessions[session].causal_context = node.set().context().clone();
                state.sessions[session].observed_writes = node.observed_writes;
            }
            ModelAction::Write { session, node: node_index, delete, down } => {
                state.writes_left -= 1;
                self.write(&mut state, session, node_index, delete, down);
            }
            ModelAction::FinishMerge(index) => self.finish_merge(&mut state, index),
            ModelAction::Deliver { message, acked, duplicate } => {
                let delivered_message = if duplicate {
                    state.duplicates_left -= 1;
                    state.network[message].clone()
                } else {
                    state.network.remove(message)
                };
                self.deliver(&mut state, delivered_message, acked);
            }
            ModelAction::Lose(message) => {
                state.losses_left -= 1;
                if let ModelMessage::Store { to, reason: SendReason::Write(write), .. } =
                    state.network.remove(message)
                {
                    self.advance_quorum_write(&mut state, write, |put| put.on_failure(id(to)));
                }
            }
            ModelAction::Hedge(index) => {
                state.pending_puts[index].is_hedged = true;
                let write = state.pending_puts[index].write_index;
                self.advance_quorum_write(&mut state, write, QuorumWrite::on_hedge);
            }
            ModelAction::TimeOut(index) => {
                let write = state.pending_puts[index].write_index;
                self.advance_quorum_write(&mut state, write, QuorumWrite::on_timeout);
            }
            ModelAction::SendHint { from, to } => self.send_hint(&mut state, from, to),
            ModelAction::AntiEntropy { from, to } => {
                state.syncs_left -= 1;
                let reason = SendReason::AntiEntropy;
                state.send_state(from, to, reason);
            }
            ModelAction::Crash(kind, node_index) => self.crash(&mut state, kind, node_index),
            ModelAction::TakeBackup(node_index) => {
                state.backup = Some((node_index, state.nodes[node_index].clone()))
            }
            ModelAction::ProposeGc { node: node_index, order: vote_order } => {
                state.gc_rounds_left -= 1;
                state.gc_proposal = Some(GcProposal {
                    vote_order,
                    expected_hash: state.nodes[node_index].replica_state.hash,
                    covered_writes: state.nodes[node_index].observed_writes,
                    yes_vote_count: Default::default(),
                });
            }
            ModelAction::VoteOnGc => Self::vote_on_gc(&mut state)?,
            ModelAction::CommitGc => self.commit_gc(&mut state)?,
        }
        let counts_to_limit =
            |message: &&ModelMessage| !matches!(message, ModelMessage::PurgeTombstone { .. });
        let in_flight_count = state.network.iter().filter(counts_to_limit).count();
        (in_flight_count <= self.bounds.max_in_flight_messages).then_some(state)
    }

    fn deliver(&self, state: &mut ModelState, message: ModelMessage, is_ack_delivered: bool) {
        match message {
            ModelMessage::Store { from, to, set, covered_writes, hint_for, reason, .. } => {
                let set = self.interpret_delta(state, to, &set.set);
                let hints = hint_for.filter(|primary| *primary != id(to));
                let sync_mutation = Mutation::Sync { set, limits: ContextLimits::NONE };
                state.nodes[to].update(sync_mutation, hints.into_iter().collect());
                state.nodes[to].observed_writes.union_with(covered_writes);
                match reason {
                    SendReason::Write(write) if is_ack_delivered => {
                        self.advance_quorum_write(state, write, |put| put.on_ack(id(to)));
                    }
                    SendReason::Hint(hint, delivered_hash) => {
                        state.network.push(ModelMessage::HintAck {
                            from: to,
                            to: from,
                            hint,
                            delivered_hash,
                        });
                    }
                    SendReason::Write(_) | SendReason::AntiEntropy => {}
                }
            }
            ModelMessage::HintAck { from, to, hint, delivered_hash } => {
                self.drop_hint(state, (to, from), hint, delivered_hash)
            }
            ModelMessage::PurgeTombstone { to, expected_hash } => {
                let local_state = state.nodes[to].replica_state.hash;
                let expected = if self.has_bug(ModelBug::GcWithoutCompare) {
                    local_state
                } else {
                    expected_hash
                };
                let had_row = state.nodes[to].row.is_some();
                state.nodes[to].drop_row(expected);
                state.purged_rows += u32::from(had_row && state.nodes[to].row.is_none());
            }
        }
    }

    /// Returns the delta unchanged, or with a widened causal context if the `SyncDropsUnseen` bug
    /// is planted.
    fn interpret_delta(&self, state: &ModelState, to: usize, set: &SiblingSet) -> SiblingSet {
        let local_state = state.nodes[to].set();
        let (mut siblings, has_one_sibling) = (set.siblings(), set.len() == 1);
        match siblings.next() {
            Some((dot, version))
                if has_one_sibling
                    && self.has_bug(ModelBug::SyncDropsUnseen)
                    && !local_state.context().covers(dot) =>
            {
                let mut widened_context = set.context().clone();
                widened_context.join(local_state.context());
                SiblingSet::delta(&widened_context, dot, version.clone())
            }
            _ => set.clone(),
        }
    }

    fn send_hint(&self, state: &mut ModelState, from: usize, to: usize) {
        let Some(hint) = state.nodes[from].hint_for(id(to)) else {
            return;
        };
        let Some(row) = hint.row else {
            // Drop the hint, because the row that it refers to no longer exists.
            let obsolete_hints = vec![(hint.id, PARTITION, key(), None)];
            state.nodes[from].execute(StoreRequest::DropHints { hints: obsolete_hints });
            return;
        };
        let delivered_hash = row.set.hash();
        state.send_state(from, to, SendReason::Hint(hint.id, delivered_hash));
        if self.has_bug(ModelBug::HintDroppedBeforeAck) {
            self.drop_hint(state, (from, to), hint.id, delivered_hash);
        }
    }

    /// Deletes a node's hint for `target` after a hinted handoff. The fallback node also deletes
    /// its row if the row's hash still equals `delivered_hash`.
    fn drop_hint(
        &self,
        state: &mut ModelState,
        (node_index, target): (usize, usize),
        hint: HintId,
        delivered_hash: StateHash,
    ) {
        let node = &mut state.nodes[node_index];
        let (hint, delivered_hash) = if self.has_bug(ModelBug::HintDroppedByTarget) {
            let current_hint = node.hint_for(id(target));
            (current_hint.map_or(hint, |hint| hint.id), node.replica_state.hash)
        } else {
            (hint, delivered_hash)
        };
        let row_hash_to_delete = (node_index == FALLBACK).then_some(delivered_hash);
        let hints = vec![(hint, PARTITION, key(), row_hash_to_delete)];
        node.execute(StoreRequest::DropHints { hints });
    }

    fn crash(&self, state: &mut ModelState, kind: CrashKind, node_index: usize) {
        state.crashes_left -= 1;
        state.has_crashed = true;
        state.pending_puts.retain(|pending| pending.coordinator != node_index);
        state.pending_merges.retain(|merge| merge.coordinator != node_index);
        // A restarted node ignores acknowledgements of hints that it sent before the crash.
        state.network.retain(
            |message| !matches!(message, ModelMessage::HintAck { to, .. } if *to == node_index),
        );
        for message in &mut state.network {
            if let ModelMessage::Store { from, reason, .. } = message
                && *from == node_index
                && matches!(reason, SendReason::Hint(..))
            {
                *reason = SendReason::AntiEntropy;
            }
        }
        let node = &mut state.nodes[node_index];
        match kind {
            CrashKind::Restart => {}
            CrashKind::Wipe => {
                if self.has_bug(ModelBug::WipedNodeReusesEpoch) {
                    node.epoch_count = 0;
                }
                node.incarnation += 1;
                node.wipe();
            }
            CrashKind::Restore => {
                if !self.has_bug(ModelBug::RestoreKeepsIncarnation) {
                    node.incarnation += 1;
                }
                if let Some((_, backup)) = state.backup.take() {
                    node.restore(&backup);
                }
            }
        }
    }
}

fn is_hint_sent(state: &ModelState, from: usize, to: usize) -> bool {
    state.network.iter().any(|message| {
        matches!(message, ModelMessage::Store { from: f, to: t, reason: SendReason::Hint(..), .. } if (*f, *t) == (from, to))
    })
}

impl ModelState {
    /// Returns the index of the write's replication state machine, or `None` if it has finished.
    pub(super) fn pending_put_index(&self, write: usize) -> Option<usize> {
        self.pending_puts.iter().position(|pending| pending.write_index == write)
    }

    /// Sends a node's full state for the item to another node.
    fn send_state(&mut self, from: usize, to: usize, reason: SendReason) {
        self.network.push(ModelMessage::Store {
            from,
            to,
            set: self.nodes[from].replica_state.clone(),
            covered_writes: self.nodes[from].observed_writes,
            hint_for: None,
            reason,
            delays_gc: false,
        });
    }
}
