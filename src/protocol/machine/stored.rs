//! Routes store and module results to the node's components.
//!
//! Invariant: the Merkle trees are updated with each row change before any component sees it.

use super::super::effect::{
    GuestCost, GuestReply, JobId, LeafChange, StoreError, StoreReply, Stored,
};
use super::super::io::Job;
use super::super::repair::ended_tables;
use super::super::replica::peers;
use super::super::sabotage::{Variant, broken};
use super::{Machine, io};

impl Machine {
    pub(super) fn on_stored(&mut self, job: JobId, reply: Stored) {
        let Some(job) = self.desk.take_job(job) else {
            debug_assert!(false, "every job is answered once");
            return;
        };
        match &reply {
            Ok(StoreReply::Updated(_, Some(change))) => self.on_leaf_change(change),
            Ok(StoreReply::Dropped(changes)) if !broken(Variant::TreesKeepTheGone) => {
                for change in changes {
                    self.on_leaf_change(change);
                }
            }
            Ok(_) => {}
            Err(error) => {
                self.desk.counters.store_failures += 1;
                if *error == StoreError::Full {
                    self.desk.full_ms = Some(self.desk.now.monotonic_ms);
                }
            }
        }
        match job {
            Job::SlotRead(slot) => self.items.on_slot_read(io!(self), slot, reply),
            Job::SlotStore(slot) => self.items.on_slot_stored(io!(self), slot, reply),
            Job::SlotGuest(_) | Job::PageGuest(..) | Job::ChangeGuest(..) | Job::StrictGuest(_) => {
                debug_assert!(false, "a guest's answer comes from a guest")
            }
            Job::SlotHint(target) => {
                if reply.is_ok() {
                    self.hints.on_noted(io!(self), &[target]);
                }
            }
            Job::PeerRead { from, id, partition } => {
                peers::on_row(io!(self), (from, id), partition, reply)
            }
            Job::PeerWrite { from, id, partition, hint_for } => {
                peers::on_written(io!(self), (from, id), partition, hint_for, reply)
            }
            // No retry is needed: the next scrub finds any rows that remain.
            Job::RepairHere | Job::ForgetDamaged | Job::ForgetEnded => {}
            Job::Derive(partition) => {
                if let Ok(StoreReply::Leaves { leaves, .. }) = &reply {
                    ended_tables::forget(io!(self), partition, leaves);
                    self.reaper.note_tombstones(io!(self), partition, leaves);
                    self.expired_items.note_expired(io!(self), partition, leaves);
                }
                self.tree_builder.on_leaves(io!(self), reply);
            }
            Job::Session(id) => {
                let trees = self.tree_builder.trees();
                self.exchange.on_stored(io!(self), trees, id, reply);
            }
            Job::Mend(by) => self.intake.on_stored(io!(self), by, reply),
            Job::Answer(number) => self.peer_requests.on_stored(io!(self), number, reply),
            Job::Expiring(batch) => self.expired_items.on_rows(io!(self), batch, reply),
            Job::Sweep(step) => self.sweep.on_stored(io!(self), step, reply),
            Job::HintBatch(target) => self.hints.on_loaded(io!(self), target, reply),
            Job::HintDrop => self.hints.on_forgotten(io!(self)),
            Job::HintCount => self.hints.on_count(reply),
            Job::Lease if reply.is_err() => self.leasing.on_failed(),
            Job::Persist { revision } if reply.is_ok() => {
                let now_ms = self.desk.now.monotonic_ms;
                let gossip = self.cluster.membership.on_persisted(revision, now_ms);
                self.on_gossip(gossip);
                self.publish(|publisher, office| publisher.on_durable(office, revision));
            }
            Job::Keep => {
                if let Some(reached) = self.change_log.on_kept(reply) {
                    self.tree_builder.set_reached(reached);
                }
            }
            Job::Strict(job) => self.strict.on_stored(io!(self), job, reply),
            Job::AgeKeys => self.old_keys.on_aged(io!(self), &reply),
            Job::Agreed if reply.is_err() => self.change_log.on_unnoted(),
            Job::Lease | Job::Persist { .. } | Job::Agreed => {}
        }
    }

    fn on_leaf_change(&mut self, change: &LeafChange) {
        self.tree_builder.on_change(io!(self), change);
        if change.mended {
            self.desk.counters.trees_corrected += 1;
            self.hints.on_mended();
        }
        if let Some(logged) = change.logged {
            self.change_log.on_change(change.key.table());
            self.expired_items.note_end(io!(self), change, logged);
        }
    }

    pub(super) fn on_guest(&mut self, job: JobId, reply: GuestReply, cost: GuestCost) {
        match self.desk.take_job(job) {
            Some(Job::SlotGuest(slot)) => self.items.on_guest(io!(self), slot, reply, cost),
            Some(Job::PageGuest(number, place)) => {
                self.pages.on_guest(io!(self), number, place, reply);
            }
            Some(Job::ChangeGuest(number, place)) => {
                self.change_readers.on_guest(io!(self), number, place, reply);
            }
            Some(Job::StrictGuest(job)) => self.strict.on_guest(io!(self), job, reply),
            _ => debug_assert!(false, "a guest works for a request or a page"),
        }
    }
}
