//! The disks of simulated nodes: when a store carries out requests, what a crash undoes, and how a
//! disk fails.
//!
//! Like the real store, a store has some files, each with a writer of its own. Promises: the
//! changes of one file are made in the order of the requests, those of different files in any
//! order; reads happen in between, at times of their own, as by a real store's readers; the answers
//! of one node come in the order in which its store did the work. A crash undoes every change that
//! was not made yet. Where the durability allows it or the disk lies, it also undoes changes that
//! were made but not synced, file by file. After a torn write some files may be further than
//! others: of the changes that waited for a file, any number from the front is durable, and none
//! was answered.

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

/// If no client waits for a sync, about one in this many changes of a file causes one.
const SYNCED_ONE_IN: u64 = 16;

/// How many older states of a disk are kept for a later restore.
const MAX_COPIES: usize = 4;

/// What a loss of power undoes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Nothing that was answered: this is the default of the real store.
    #[default]
    Synced,
    /// Everything since the system last wrote out its cache. The store notices the unclean end and
    /// takes a new incarnation.
    Os,
}

/// One node's disk.
pub(super) struct Disk {
    pub store: Arc<MemoryStore>,
    /// The uploaded modules that this disk keeps.
    pub shelf: BTreeSet<Digest>,
    /// Changes that wait for the store, oldest first.
    pub queue: VecDeque<(JobId, StoreRequest)>,
    /// When the last answer on its way arrives.
    answered_ms: u64,
    /// Whether writes fail because there is no room.
    pub full: bool,
    /// Whether it was too full for one of the node's own records since it took the last lease.
    pub was_full: bool,
    /// The percentage of reads that fail.
    pub failing_reads: u64,
    /// How many times slower than normal the disk is.
    pub slowness: u64,
    /// What would be left after a loss of power, under [`Durability::Os`] or when the disk lies.
    synced: Option<Snapshot>,
    /// Whether the disk claims to sync, and does not.
    lies: bool,
    /// The row that each file was last asked to write.
    written: BTreeMap<u32, (Partition, ItemKey)>,
    /// The backups of the disk, oldest first.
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

    /// Keeps a copy of what is stored, for a later restore.
    pub fn back_up(&mut self) {
        if self.copies.len() == MAX_COPIES {
            self.copies.pop_front();
        }
        self.copies.push_back(self.store.snapshot());
    }

    /// Whether there is a backup.
    pub fn can_restore(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Restores one of the backups, including incarnation and membership; there must be one.
    pub fn restore(&mut self, choice: usize) {
        let copy = self.copies[choice % self.copies.len()].clone();
        self.store.restore(copy);
    }

    /// Undoes everything that was not synced; the store notices that.
    pub fn lose_unsynced(&mut self, incarnation: u64) {
        if let Some(synced) = &self.synced {
            let mut left = synced.clone();
            // Strict tables sync every commit.
            left.take_file(STRICT_FILE, &self.store.snapshot());
            self.store.restore(left);
        }
        self.store.renew_incarnation(incarnation).expect("memory does not fail");
    }

    /// Replaces the files of strict tables by those of another store.
    pub fn take_strict(&mut self, other: &MemoryStore) {
        let mut left = self.store.snapshot();
        left.take_file(STRICT_FILE, &other.snapshot());
        self.store.restore(left);
    }

    /// The disk syncs nothing any more, whatever it claims.
    pub fn lie(&mut self) {
        self.lies = true;
        self.synced = Some(self.store.snapshot());
    }

    /// The power fails while the disk lies: what it kept in its own memory is lost, file by file,
    /// and with `torn` the last row of one file is half written. The store cannot notice that.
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

    /// The file that a change concerns.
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

    /// The oldest change that waits for one of the files with waiting changes; `choice` selects the
    /// file.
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
    /// A node sends its store a request.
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

    /// The store carries out the oldest waiting change.
    pub(super) fn commit(&mut self, node: usize) {
        let choice = self.dice.next_u64();
        if let Some((job, request)) = self.nodes[node].disk.next(choice) {
            // These requests take their turn among the changes, but change nothing.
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

    /// A store has written one of its node's own records, or had no room for it. Beside strict
    /// tables it syncs them under any durability.
    pub(super) fn on_recorded(&mut self, node: usize, name: &str) {
        let disk = &mut self.nodes[node].disk;
        disk.was_full = disk.full || disk.was_full && name != LEASE_RECORD;
        let is_synced = !self.strict_places.is_empty() && !disk.lies;
        if let Some(synced) = disk.synced.as_mut().filter(|_| is_synced) {
            synced.take_file(0, &disk.store.snapshot());
        }
    }

    /// If no client waits for syncs, the system writes a file out from time to time.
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

    /// The power fails while the files of a node are being written: some of the changes that wait
    /// for each file are durable, from the front, and none is answered.
    pub(super) fn tear(&mut self, node: usize) {
        self.nodes[node].disk.slowness = 1;
        if self.nodes[node].disk.full {
            return;
        }
        let waiting = std::mem::take(&mut self.nodes[node].disk.queue);
        let mut left: BTreeMap<u32, u64> = BTreeMap::new();
        for (_, request) in waiting {
            let file = Disk::file_of(&request);
            // Usually few changes wait: half of the time, a file keeps all of them.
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
            // The process is gone, so the result reaches no part of it.
            drop(self.change(node, request));
        }
    }

    /// The store reads.
    pub(super) fn read(&mut self, node: usize, job: JobId, request: StoreRequest) {
        let failing = self.nodes[node].disk.failing_reads;
        let reply = if failing > 0 && self.below(100) < failing {
            Err(StoreError::Io("a simulated failure to read".to_owned()))
        } else {
            ask_now(&*self.nodes[node].disk.store, request)
        };
        self.answer_from_store(node, job, reply);
    }

    /// The answer takes time, too, so a crash may come in between.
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

    /// The store makes a change. Every dot that comes with it is noted.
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
        // An owner that missed the order to reap gives the rest of an item back in an exchange.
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
                    // The version of a write that is repeated may be gone.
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
                // The store kept nothing of the change.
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

    /// A client's write must have one dot. If it were carried out twice, it would come back after
    /// the first of the two was superseded.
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
        // Two nodes may have taken one write: its key identifies it then.
        .map(|(dot, version)| (version.key().unwrap_or(dot), version.value.clone()))
}

pub(super) fn ask_now(store: &dyn Store, request: StoreRequest) -> Result<StoreReply, StoreError> {
    let slot = Arc::new(Mutex::new(None));
    let place = slot.clone();
    store.submit(request, Box::new(move |reply| *place.lock().expect("no panic") = Some(reply)));
    slot.lock().expect("no panic").take().expect("memory answers at once")
}

/// A store's state of an item; an error when its row cannot be read.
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
