//! Drives quorum reads: queries replicas, joins their responses and performs read repair.
//!
//! A replica that cannot respond counts as failed, never as empty.

use super::super::context::Context;
use super::super::effect::{StoreError, StoreReply, StoreRequest, Stored};
use super::super::get::{Get, GetAction};
use super::super::id::NodeId;
use super::super::io::{Asked, Errand, Io, Job};
use super::super::message::{Ask, Message, MessageId, ReadAnswer, Refusal, Response};
use super::super::once::Recall;
use super::super::sabotage::{Variant, broken};
use super::super::siblings::{SiblingSet, StateHash};
use super::{Items, SlotId, Stage};

impl Items {
    pub(super) fn start_get(&mut self, io: &mut Io<'_>, id: SlotId) {
        let (Some(ring), Some(slot)) = (io.cluster.reading_ring(), self.slots.get(&id)) else {
            return;
        };
        let preference = ring.preference(slot.item.partition);
        let n = (slot.table.definition.n as usize).min(preference.len());
        let (get, actions) =
            Get::new(preference, n, slot.item.r as usize, slot.item.strict, io.me, |node| {
                io.cluster.is_up(node)
            });
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.get = Some(get);
        }
        self.do_get(io, id, actions);
    }

    fn do_get(&mut self, io: &mut Io<'_>, id: SlotId, actions: Vec<GetAction>) {
        let mut cannot_say = false;
        for action in actions {
            let Some(slot) = self.slots.get_mut(&id) else {
                return;
            };
            let partition = slot.item.partition;
            let key = slot.item.key.clone();
            let (needed, may_be_stored) = (slot.item.r, slot.result.is_some());
            let takes_hashes = slot.takes_hashes();
            let once = slot.read_for();
            if let GetAction::Ask { node, .. } = &action {
                slot.note_asked(*node);
            }
            match action {
                // The local replica is being rebuilt, so a missing row must not count as absent.
                GetAction::Ask { node, .. }
                    if node == io.me && !io.cluster.is_filled(partition) =>
                {
                    cannot_say = true;
                }
                GetAction::Ask { node, .. } if node == io.me => {
                    let request = StoreRequest::read(partition, key, once, false);
                    io.store(Job::SlotRead(id), request);
                }
                GetAction::Ask { node, hash_only } => {
                    let hash_only = hash_only && takes_hashes;
                    let read = |id| Message::Read { id, partition, key, hash_only, once };
                    self.ask(io, node, Asked::Read(id), id, read);
                }
                GetAction::Answer { set, hash } => self.on_read(io, id, set, hash),
                GetAction::Unmet { .. } if self.asks_no_longer(io, id) => {}
                GetAction::Unmet { got } => {
                    io.counters.quorum_unmet += 1;
                    let unmet = Refusal::unmet(needed, got, may_be_stored);
                    self.answer(io, id, Response::Refused(unmet));
                }
                GetAction::Repair { node, set } => {
                    io.counters.read_repairs += 1;
                    self.repair(io, node, id, set);
                }
            }
        }
        if cannot_say {
            let me = io.me;
            self.note_failure(id, me);
            self.with_get(io, id, |get| get.on_failure(me));
        }
        self.retire(io, id);
    }

    fn repair(&mut self, io: &mut Io<'_>, node: NodeId, id: SlotId, set: SiblingSet) {
        let Some(slot) = self.slots.get(&id) else {
            return;
        };
        if broken(Variant::RepairReachesNobody) {
            return;
        }
        let (partition, key) = (slot.item.partition, slot.item.key.clone());
        if node == io.me {
            let max_actors = io.cluster.max_actors(&key);
            let request = StoreRequest::sync(partition, key, set, max_actors, Vec::new());
            io.store(Job::RepairHere, request);
        } else {
            io.ask(node, Asked::Nothing, |id| Message::Write {
                id,
                partition,
                key,
                set,
                hint_for: None,
            });
        }
    }

    /// Handles the result of reading the local row.
    pub fn on_slot_read(&mut self, io: &mut Io<'_>, id: SlotId, reply: Stored) {
        self.note_damage(io, id, &reply);
        match reply {
            Ok(StoreReply::Row(row))
                if matches!(self.stage(id), Some(Stage::LoadingRow { .. })) =>
            {
                let row = row.map(|(row, _)| row);
                self.on_operation_row(io, id, row.unwrap_or_default());
            }
            Ok(StoreReply::Row(row)) => {
                let me = io.me;
                let (set, hash) = match row {
                    Some((row, state)) => (row.set, state),
                    None => (SiblingSet::new(), StateHash::OF_NOTHING),
                };
                let answer = ReadAnswer::State(set);
                self.note_answer(id, me, &answer);
                self.with_get(io, id, |get| get.on_hashed_answer(me, answer, hash));
            }
            Ok(other) => unreachable!("a read is answered by a row, not {other:?}"),
            Err(error) if matches!(self.stage(id), Some(Stage::LoadingRow { .. })) => {
                self.fail_write(io, id, error);
            }
            Err(_) if broken(Variant::FailedReadIsAbsent) => {
                let (me, nothing) = (io.me, ReadAnswer::State(SiblingSet::new()));
                self.with_get(io, id, |get| get.on_answer(me, nothing));
            }
            Err(_) => {
                let me = io.me;
                self.note_failure(id, me);
                self.with_get(io, id, |get| get.on_failure(me));
            }
        }
    }

    /// Schedules a scrub of the partition if the row is corrupt, so that anti-entropy repairs it.
    pub(super) fn note_damage(&self, io: &mut Io<'_>, id: SlotId, reply: &Stored) {
        if let (Err(StoreError::Corrupt(_)), Some(slot)) = (reply, self.slots.get(&id)) {
            io.errand(Errand::Suspect(slot.item.partition));
        }
    }

    /// Handles a replica's read response.
    pub fn on_read_answer(
        &mut self,
        io: &mut Io<'_>,
        slot: SlotId,
        id: MessageId,
        from: NodeId,
        answer: Result<ReadAnswer, Refusal>,
    ) {
        match answer {
            Ok(ReadAnswer::State(set)) if !set.is_well_formed() => {
                self.on_read_lost(io, slot, id, from);
            }
            Ok(answer) => {
                self.forget_message(slot, id);
                self.note_answer(slot, from, &answer);
                self.with_get(io, slot, |get| get.on_answer(from, answer));
            }
            Err(_) => self.on_read_lost(io, slot, id, from),
        }
    }

    /// Handles a failed or lost replica read.
    pub fn on_read_lost(&mut self, io: &mut Io<'_>, slot: SlotId, id: MessageId, node: NodeId) {
        self.forget_message(slot, id);
        self.note_failure(slot, node);
        self.with_get(io, slot, |get| get.on_failure(node));
    }

    pub(super) fn with_get(
        &mut self,
        io: &mut Io<'_>,
        id: SlotId,
        step: impl FnOnce(&mut Get) -> Vec<GetAction>,
    ) {
        if let Some(get) = self.slots.get_mut(&id).and_then(|slot| slot.get.as_mut()) {
            let actions = step(get);
            self.do_get(io, id, actions);
        }
    }

    /// Continues a request with the joined state of R replicas.
    fn on_read(&mut self, io: &mut Io<'_>, id: SlotId, set: SiblingSet, hash: StateHash) {
        let Some(slot) = self.slots.get_mut(&id) else {
            return;
        };
        if matches!(slot.stage, Stage::AskingForKey) {
            return self.on_key_asked(io, id, set);
        }
        match &slot.item.ask {
            Ask::Get { raw: true } => {
                let response = if set.is_empty() || slot.table.has_ended(&set, io.shared_us()) {
                    let context = (!set.is_empty()).then(|| set.context().clone());
                    Response::Absent { context }
                } else {
                    Response::Siblings { set, reason: None, raw: true }
                };
                io.counters.quorum_met += 1;
                self.answer(io, id, response);
            }
            Ask::Get { raw: false } | Ask::Put { .. } | Ask::Explain => {
                slot.note_read(&set);
                io.counters.quorum_met += 1;
                self.show(io, id, set, hash);
            }
            Ask::Delete { .. } => {
                let once = slot.item.once;
                let was_done = once.is_some_and(|once| once.recall(set.context()) == Recall::Done);
                let is_gone = set.is_absent() || slot.table.has_ended(&set, io.shared_us());
                if is_gone && !was_done {
                    let context = (!set.is_empty()).then(|| set.context().clone());
                    self.answer(io, id, Response::Absent { context });
                } else {
                    // A retried delete must not remove writes made since its first attempt.
                    let client = match was_done {
                        true => Context::new(),
                        false => set.context().clone(),
                    };
                    slot.item.ask = Ask::Delete { client: Some(client) };
                    self.begin(io, id);
                }
            }
            // Restores do not perform a quorum read.
            Ask::Restore { .. } => {}
            Ask::Operate { .. } | Ask::Edit(_) if slot.sent_again => self.show(io, id, set, hash),
            Ask::Operate { .. } | Ask::Edit(_) => self.load_row(io, id, set),
        }
    }
}
