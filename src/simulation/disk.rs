//! Simulated disks: I/O scheduling, crash behaviour and disk faults.
//!
//! Like the real store, a simulated store has several files, each with its own writer.
//!
//! Guarantees:
//! - Writes to one file commit in request order. Writes to different files, and all reads,
//!   interleave arbitrarily.
//! - A node receives replies in the order in which its store executed the requests.
//! - A crash loses all queued writes. With relaxed durability or a disk that ignores fsync, it can
//!   also lose unsynced commits, independently per file.
//! - A torn write commits an arbitrary prefix of each file's queue and acknowledges none of it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::coverage::Check;
use super::{Event, World};
use crate::protocol::catalog::Digest;
use crate::protocol::dot::Dot;
use crate::protocol::effect::{JobId, StoreError, StoreReply, StoreRequest};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::membership::lease::LEASE_RECORD;
use crate::protocol::replica::{Mutation, Outcome};
use crate::protocol::sabotage::{Variant, broken};
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::storage::StrictRequest;
use crate::store::Store;
use crate::store::memory::{FILES, MemoryStore, STRICT_FILE, Snapshot, file_of};

/// Without fsync, a file is written back after about one in this many commits.
const SYNCED_ONE_IN: u64 = 16;

/// Maximum number of old disk images kept for rollback faults.
const MAX_COPIES: usize = 4;

/// Durability mode, which determines the data lost in a power failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Every acknowledged write is fsynced and survives. This is the real store's default.
    #[default]
    Synced,
    /// Writes since the last OS writeback are lost. The store detects the unclean shutdown and
    /// starts a new incarnation.
    Os,
}

/// A node's simulated disk, with its write queue and active faults.
pub(super) struct Disk {
    pub store: Arc<MemoryStore>,
    /// Digests of the modules stored on this disk.
    pub shelf: BTreeSet<Digest>,
    /// Writes waiting to be committed, oldest first.
    pub queue: VecDeque<(JobId, StoreRequest)>,
    /// Arrival time of the latest scheduled reply, used to keep replies in order.
    answered_ms: u64,
    /// Whether writes fail because the disk is full.
    pub full: bool,
    /// Whether a metadata write has failed on a full disk since the last successful lease write.
    pub was_full: bool,
    /// Percentage of reads that fail with an I/O error.
    pub failing_reads: u64,
    /// Factor by which I/O latency is multiplied.
    pub slowness: u64,
    /// The state that would survive a power failure. Tracked under [`Durability::Os`] or while
    /// fsync is ignored.
    synced: Option<Snapshot>,
    /// Whether the disk acknowledges fsync without persisting the data.
    lies: bool,
    /// The row most recently written to each file, which a torn write corrupts.
    written: BTreeMap<u32, (Partition, ItemKey)>,
    /// Old disk images, oldest first.
    copies: VecDeque<Snapshot>,
}

impl Disk {
    pub fn new(incarnation: u64) -> Self {
        Disk {
            store: Arc::new(MemoryStore::new(incarnation)),
            shelf: BTreeSet::new(),
            queue: VecDeque::new(),
            answered_ms: 0,
            full: false,
            was_full: false,
            failing_reads: 0,
            slowness: 1,
            synced: None,
            lies: false,
            written: BTreeMap::new(),
            copies: VecDeque::new(),
        }
    }

    /// Saves an image of the disk for a later rollback.
    pub fn back_up(&mut self) {
        if self.copies.len() == MAX_COPIES {
            self.copies.pop_front();
        }
        self.copies.push_back(self.store.snapshot());
    }

    /// Returns true if a disk image has been saved.
    pub fn can_restore(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Rolls the disk back to a saved image, including its incarnation and membership state. Panics
    /// if there is none.
    pub fn restore(&mut self, choice: usize) {
        let copy = self.copies[choice % self.copies.len()].clone();
        self.store.restore(copy);
    }

    /// Discards unsynced writes and starts a new store incarnation, as after a detected unclean
    /// shutdown.
    pub fn lose_unsynced(&mut self, incarnation: u64) {
        if let Some(synced) = &self.synced {
            let mut left = synced.clone();
            // Strict tables fsync every commit, so their file loses nothing.
            left.take_file(STRICT_FILE, &self.store.snapshot());
            self.store.restore(left);
        }
        self.store.renew_incarnation(incarnation).expect("memory does not fail");
    }

    /// Replaces this disk's strict table data with the data of `other`.
    pub fn take_strict(&mut self, other: &MemoryStore) {
        let mut left = self.store.snapshot();
        left.take_file(STRICT_FILE, &other.snapshot());
        self.store.restore(left);
    }

    /// Makes the disk acknowledge fsync without persisting anything.
    pub fn lie(&mut self) {
        self.lies = true;
        self.synced = Some(self.store.snapshot());
    }

    /// Simulates a power failure on a disk that ignores fsync. Unsynced writes are lost without the
    /// store noticing. If `torn` names a file, its most recently written row is corrupted.
    pub fn come_to_light(&mut self, torn: Option<u32>) {
        self.lies = false;
        if let Some(synced) = self.synced.take() {
            self.store.restore(synced);
        }
        let row = torn.and_then(|file| self.written.get(&file));
        if let Some((partition, key)) = row {
            self.store.damage(*partition, key);
        }
    }

    /// Returns the database file that a write goes to.
    fn file_of(request: &StoreRequest) -> u32 {
        match request {
            StoreRequest::Update { partition, .. }
            | StoreRequest::AddHints { partition, .. }
            | StoreRequest::Forget { partition, .. }
            | StoreRequest::ForgetDamaged { partition, .. }
            | StoreRequest::CountHintsOf { partition }
            | StoreRequest::Derive { partition, .. } => file_of(*partition),
            StoreRequest::DropHints { hints } => {
                hints.first().map_or(0, |(_, partition, ..)| file_of(*partition))
            }
            StoreRequest::Strict(_) => STRICT_FILE,
            _ => 0,
        }
    }

    /// Removes the oldest queued write of the file that `choice` selects. Returns `None` if the
    /// queue is empty.
    fn next(&mut self, choice: u64) -> Option<(JobId, StoreRequest)> {
        let mut files: Vec<u32> = Vec::new();
        for (_, request) in &self.queue {
            let file = Disk::file_of(request);
            if !files.contains(&file) {
                files.push(file);
            }
        }
        let file = *files.get((choice % files.len().max(1) as u64) as usize)?;
        let place = self.queue.iter().position(|(_, request)| Disk::file_of(request) == file)?;
        self.queue.remove(place)
    }
}

impl World {
    /// Schedules a store request to execute after a random I/O delay.
    pub(super) fn ask_store(&mut self, node: usize, job: JobId, request: StoreRequest) {
        if let Some(ledger) = &mut self.scene.ledger {
            ledger.stores(&request);
        }
        self.check_patience(&request);
        self.record_slow_clock(node, &request);
        let life = self.nodes[node].life;
        let slowness = self.nodes[node].disk.slowness * self.slowness(node);
        let in_ms = self.below(self.settings.commit_max_ms + 1) * slowness;
        let event = match request {
            StoreRequest::Read { .. }
            | StoreRequest::ReadState { .. }
            | StoreRequest::Recall { .. }
            | StoreRequest::Hints { .. }
            | StoreRequest::CountHints
            | StoreRequest::Leaves { .. }
            | StoreRequest::ReadMany { .. }
            | StoreRequest::Scan { .. }
            | StoreRequest::Changes { .. }
            | StoreRequest::Strict(
                StrictRequest::Read { .. }
                | StrictRequest::Entries { .. }
                | StrictRequest::Page { .. }
                | StrictRequest::Keys { .. }
                | StrictRequest::Damaged { .. }
                | StrictRequest::List { .. }
                | StrictRequest::Changes { .. },
            ) => Event::ReadNow { node, life, job, request: Box::new(request) },
            change => {
                self.nodes[node].disk.queue.push_back((job, change));
                Event::Commit { node, life }
            }
        };
        self.plan(in_ms, event);
    }

    /// Commits the oldest queued write of a random file.
    pub(super) fn commit(&mut self, node: usize) {
        let choice = self.dice.next_u64();
        if let Some((job, request)) = self.nodes[node].disk.next(choice) {
            // These requests go through the write queue but modify nothing, so they succeed on a
            // full disk.
            let looks =
                matches!(request, StoreRequest::Derive { .. } | StoreRequest::CountHintsOf { .. });
            let record = match &request {
                StoreRequest::PutMeta { name, .. } => Some(*name),
                _ => None,
            };
            let reply = if self.nodes[node].disk.full && !looks {
                Err(StoreError::Full)
            } else {
                self.change(node, request)
            };
            if let Some(name) = record {
                self.on_recorded(node, name);
            }
            self.answer_from_store(node, job, reply);
            self.sync_sometimes(node);
        }
    }

    /// Updates the disk's state after an attempted metadata write. If strict tables exist, metadata
    /// is fsynced in every durability mode.
    pub(super) fn on_recorded(&mut self, node: usize, name: &str) {
        let disk = &mut self.nodes[node].disk;
        disk.was_full = disk.full || disk.was_full && name != LEASE_RECORD;
        let is_synced = !self.strict_places.is_empty() && !disk.lies;
        if let Some(synced) = disk.synced.as_mut().filter(|_| is_synced) {
            synced.take_file(0, &disk.store.snapshot());
        }
    }

    /// Occasionally flushes a random file, as the OS would, if commits are not fsynced.
    fn sync_sometimes(&mut self, node: usize) {
        let waits_for_none = self.settings.durability == Durability::Os;
        if !waits_for_none && !self.nodes[node].disk.lies {
            return;
        }
        let (happens, file) = (self.below(SYNCED_ONE_IN) == 0, self.below(FILES.into()));
        let disk = &mut self.nodes[node].disk;
        let now = disk.store.snapshot();
        match &mut disk.synced {
            None => disk.synced = Some(now),
            Some(synced) if happens => synced.take_file(file as u32, &now),
            Some(_) => {}
        }
    }

    /// Simulates a power failure during I/O: a random prefix of each file's queued writes is
    /// committed, and none is acknowledged.
    pub(super) fn tear(&mut self, node: usize) {
        self.nodes[node].disk.slowness = 1;
        if self.nodes[node].disk.full {
            return;
        }
        let waiting = std::mem::take(&mut self.nodes[node].disk.queue);
        let mut left: BTreeMap<u32, u64> = BTreeMap::new();
        for (_, request) in waiting {
            let file = Disk::file_of(&request);
            // Queues are usually short, so about half of the time a file commits all its queued
            // writes.
            let durable = left.entry(file).or_insert_with(|| self.below(4) * self.below(4));
            if *durable == 0 {
                if let StoreRequest::Update { partition, key, .. } = &request
                    && broken(Variant::RowInTwoBatches)
                {
                    self.nodes[node].disk.store.take_away(*partition, key);
                }
                continue;
            }
            *durable -= 1;
            // Discard the reply, because the process has crashed.
            drop(self.change(node, request));
        }
    }

    /// Executes a store read, or fails it with the disk's read error probability.
    pub(super) fn read(&mut self, node: usize, job: JobId, request: StoreRequest) {
        let failing = self.nodes[node].disk.failing_reads;
        let reply = if failing > 0 && self.below(100) < failing {
            Err(StoreError::Io("a simulated failure to read".to_owned()))
        } else {
            ask_now(&*self.nodes[node].disk.store, request)
        };
        self.answer_from_store(node, job, reply);
    }

    /// Delivers a store reply after a delay, so that a crash can fall between commit and
    /// acknowledgement.
    fn answer_from_store(
        &mut self,
        node: usize,
        job: JobId,
        reply: Result<StoreReply, StoreError>,
    ) {
        let in_ms = self.below(2) * self.slowness(node);
        let at_ms = (self.now_ms + in_ms).max(self.nodes[node].disk.answered_ms);
        let life = self.nodes[node].life;
        self.nodes[node].disk.answered_ms = at_ms;
        self.plan(at_ms - self.now_ms, Event::Stored { node, life, job, reply: Box::new(reply) });
    }

    /// Applies a write to the store and checks the dots that it stores.
    fn change(&mut self, node: usize, request: StoreRequest) -> Result<StoreReply, StoreError> {
        if let StoreRequest::KeepChanges(retention) = &request
            && retention.begins
        {
            let incarnation = self.nodes[node].disk.store.incarnation();
            self.audit.record_log_start(incarnation, retention.now_us);
        }
        let StoreRequest::Update { partition, key, mutation, .. } = &request else {
            return ask_now(&*self.nodes[node].disk.store, request);
        };
        let (file, key) = (file_of(*partition), key.clone());
        let written = &mut self.nodes[node].disk.written;
        written.insert(file, (*partition, key.clone()));
        let mut brought: Vec<(Dot, Option<Bytes>)> = Vec::new();
        let mut seen_us = None;
        match mutation {
            Mutation::Write { draft, .. } => seen_us = Some(draft.client.newest_us()),
            Mutation::Sync { set, .. }
            | Mutation::Mend { set, .. }
            | Mutation::Replace { row: crate::protocol::replica::Row { set, .. }, .. }
            | Mutation::Join { made: crate::protocol::replica::Row { set, .. }, .. } => {
                brought.extend(values(set))
            }
        }
        // A primary that missed a tombstone GC sends the leftover context back by anti-entropy. Do
        // not count that as a row write.
        let is_rest = matches!(mutation, Mutation::Mend { set, .. } if set.is_absent());
        let reply = ask_now(&*self.nodes[node].disk.store, request);
        if let Ok(StoreReply::Updated(outcome, leaf)) = &reply {
            if let Some(logged) = leaf.as_ref().and_then(|leaf| leaf.logged) {
                let log = (self.nodes[node].disk.store.incarnation(), file);
                self.audit.record_change(log, logged.sequence, &key);
            }
            match outcome {
                Outcome::Written(written) => {
                    self.row_writes += 1;
                    self.audit.record_write(written.dot, self.now_ms);
                    brought.extend(values(&written.delta));
                    if let Some(ledger) = &mut self.scene.ledger {
                        ledger.stored(node, self.now_ms, &key, &written.delta);
                    }
                    // For a deduplicated retry, the original version may already be superseded.
                    let own = written.delta.siblings().find(|(dot, _)| *dot == written.dot);
                    if own.is_some_and(|(_, it)| Some(it.written_at_us) <= seen_us) {
                        self.violated(3, Some(&key), || {
                            "a write is not later than what it saw".to_owned()
                        });
                    }
                    self.check_written_once(&key, &brought);
                }
                Outcome::Synced { changed: true } | Outcome::Replaced => {
                    self.row_writes += u64::from(!is_rest);
                }
                // Nothing was stored, so there are no dots to check.
                Outcome::Synced { changed: false }
                | Outcome::WantsFold(_)
                | Outcome::KeyReused
                | Outcome::TooManySiblings(_)
                | Outcome::Conflict(_) => brought.clear(),
            }
            let name = self.name(node);
            self.tell(Some(&key), || format!("{name} stores: {}", super::trace::outcome(outcome)));
            for (dot, value) in brought {
                self.coverage.record(Check::UniqueDots);
                let known = self.minted.entry(dot).or_insert_with(|| value.clone());
                if *known != value {
                    self.violated(5, Some(&key), || format!("{dot:?} names two writes"));
                }
            }
        }
        reply
    }

    /// Checks that each client write has exactly one dot. A write executed twice would reappear
    /// after its first copy is superseded.
    fn check_written_once(&mut self, key: &ItemKey, brought: &[(Dot, Option<Bytes>)]) {
        let is_register = self.registers.contains(&key.table());
        for (dot, value) in brought.iter().filter(|_| is_register) {
            let Some(value) = value else { continue };
            let known = *self.dots.entry(value.clone()).or_insert(*dot);
            if known != *dot {
                self.violated(3, Some(key), || {
                    let value = value.escape_ascii();
                    format!("the write {value} was carried out twice, as {known:?} and {dot:?}")
                });
            }
        }
    }
}

fn values(set: &SiblingSet) -> impl Iterator<Item = (Dot, Option<Bytes>)> + '_ {
    set.siblings()
        // Two coordinators may have accepted the same write, so identify it by its idempotency key
        // if it has one.
        .map(|(dot, version)| (version.key().unwrap_or(dot), version.value.clone()))
}

pub(super) fn ask_now(store: &dyn Store, request: StoreRequest) -> Result<StoreReply, StoreError> {
    let slot = Arc::new(Mutex::new(None));
    let place = slot.clone();
    store.submit(request, Box::new(move |reply| *place.lock().expect("no panic") = Some(reply)));
    slot.lock().expect("no panic").take().expect("memory answers at once")
}

/// Reads an item's sibling set directly from a store. Fails if the row is corrupt.
pub(super) fn set_of(
    store: &MemoryStore,
    partition: Partition,
    key: &ItemKey,
) -> Result<SiblingSet, StoreError> {
    let key = key.clone();
    match ask_now(store, StoreRequest::Read { partition, key })? {
        StoreReply::Row(row) => Ok(row.map(|(row, _)| row.set).unwrap_or_default()),
        other => panic!("a read gave {other:?}"),
    }
}

pub(super) fn held_hints(store: &MemoryStore) -> Result<u64, StoreError> {
    match ask_now(store, StoreRequest::CountHints)? {
        StoreReply::HintCounts(counts) => Ok(counts.iter().map(|(_, count)| count).sum()),
        other => panic!("counting hints gave {other:?}"),
    }
}
