//! Copies items from the source table to the target table: all items, given keys, or only the items
//! that differ.
//!
//! Guarantees:
//! - Only one thread at a time reads and sends a given item, so the target receives its newest
//!   state last.
//! - An item that cannot be converted is reported and does not stop the others.
//! - Apart from the pages in flight, a comparison uses about 16 bytes of memory per item.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kinfold_client::Key;
use serde_json::json;

use super::target::{Form, Target};
use crate::clocks::ClusterClock;
use crate::filling::hash;
use crate::item::name_of;
use crate::protocol::context::Context;
use crate::protocol::dot::{Actor, Dot, Epoch};
use crate::protocol::expiry::{Expiry, NEVER_US};
use crate::protocol::format::copies::{self, Piece};
use crate::protocol::id::{ItemKey, NodeId, TableId};
use crate::protocol::message::Response;
use crate::protocol::siblings::{SiblingSet, Version};
use crate::source::{Cluster, Found, Part, Source};
use crate::{BackupError, Progress, Watcher};

/// Number of segments that a table scan is split into. Worker threads take one segment at a time.
const PARTS: u32 = 64;
/// Maximum number of keys per batch read.
const TOGETHER: usize = 250;
/// A write batch is sent once it reaches this size.
const PARCEL_BYTES: usize = 4 << 20;
/// Maximum number of unconvertible items that the error lists by name.
const NAMED: usize = 1_000;
/// Interval between calls to the progress callback.
const TOLD_EVERY: Duration = Duration::from_millis(100);
/// Items that expire within this many microseconds are not counted as mismatches, because one of
/// the two tables may have expired them already.
const SOON_US: u64 = 60_000_000;

/// Counters shared by all threads and phases of a table copy.
#[derive(Default)]
struct Tally {
    /// Number of items in the source table at its last full scan.
    items: AtomicU64,
    /// Number of items written to or deleted from the target table.
    sent: AtomicU64,
    conflicts: Mutex<Conflicts>,
}

/// Items that cannot be converted for the target table, with the reasons.
#[derive(Default)]
struct Conflicts {
    named: BTreeMap<String, String>,
    /// Number of conflicts beyond `MAX_LISTED_CONFLICTS`.
    more: u64,
}

/// An item key and the state to write to the target table. An empty sibling set deletes the item.
type Wanted = (ItemKey, SiblingSet);

/// Callback that a worker thread runs for each unit of work.
type Work<'w, P> = dyn Fn(&Source, P) -> Result<(), BackupError> + Sync + 'w;

/// Copies items from the source table to the target table, with one thread per connection.
pub struct Carrier<'a> {
    pub sources: Vec<Source>,
    pub old: &'a Found,
    partitions: u32,
    clock: ClusterClock,
    target: &'a Target,
    /// Read quorum for the source table.
    r: u32,
    tally: Arc<Tally>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<'a> Carrier<'a> {
    pub fn new(
        sources: &[Source],
        cluster: &Cluster,
        clock: ClusterClock,
        old: &'a Found,
        target: &'a Target,
        r: u32,
    ) -> Self {
        Carrier {
            sources: sources.to_vec(),
            old,
            partitions: cluster.partitions,
            clock,
            target,
            r,
            tally: Arc::default(),
        }
    }

    /// Returns a copier for the cutover, during which client writes are blocked. It reads with
    /// quorum `r` and at foreground priority.
    pub fn in_haste(&self, r: u32) -> Carrier<'a> {
        Carrier {
            sources: self.sources.iter().map(Source::urgent).collect(),
            tally: self.tally.clone(),
            r,
            ..*self
        }
    }

    /// Returns the id of this copy run, as stored in the target table's `restoring` setting.
    pub fn run(&self) -> &str {
        &self.target.run
    }

    /// Returns the number of items in the source table and the number sent so far.
    pub fn told(&self) -> (u64, u64) {
        let Tally { items, sent, .. } = &*self.tally;
        (items.load(Ordering::Relaxed), sent.load(Ordering::Relaxed))
    }

    /// Fails if any item could not be converted for the target table.
    pub fn check_conflicts(&self) -> Result<(), BackupError> {
        let conflicts = lock(&self.tally.conflicts);
        if conflicts.named.is_empty() {
            return Ok(());
        }
        let named = conflicts.named.iter();
        Err(BackupError::Conflicts {
            table: self.old.name.clone(),
            conflicts: named.map(|(name, why)| (name.clone(), why.clone())).collect(),
            more: conflicts.more,
        })
    }

    /// Converts a client key to an `ItemKey` with a placeholder table id.
    pub fn key(key: &Key) -> ItemKey {
        ItemKey::new(TableId(0), key.partition(), key.sort())
    }

    /// Copies every item into the empty target table.
    pub fn copy(&self, watch: Watcher<'_>) -> Result<(), BackupError> {
        self.each_page(&self.old.name, self.r, false, watch, &|source, pieces| {
            let wanted = self.wanted(pieces);
            self.count(wanted.len());
            self.send(source, wanted)
        })
    }

    /// Compares the two tables, copies the items that differ and returns their number.
    pub fn compare(&self, watch: Watcher<'_>) -> Result<u64, BackupError> {
        self.tally.items.store(0, Ordering::Relaxed);
        *lock(&self.tally.conflicts) = Conflicts::default();
        let differing = AtomicU64::new(0);
        let seen: Mutex<HashSet<u64>> = Mutex::default();
        self.each_page(&self.old.name, self.r, false, watch, &|source, pieces| {
            lock(&seen).extend(pieces.iter().filter_map(key_of).map(hash));
            let wanted = self.wanted(pieces);
            self.count(wanted.len());
            let (other, different) = self.differing(source, wanted)?;
            differing.fetch_add(different, Ordering::Relaxed);
            self.send(source, other)
        })?;
        let seen = seen.into_inner().unwrap_or_else(PoisonError::into_inner);
        self.each_page(&self.target.name, 1, true, watch, &|source, pieces| {
            let there = pieces.iter().filter_map(key_of);
            let gone = there.filter(|key| !seen.contains(&hash(key)));
            let gone = gone.map(|key| (key.clone(), SiblingSet::new()));
            self.send(source, gone.collect())
        })?;
        Ok(differing.into_inner())
    }

    /// Copies the current state of the given items.
    pub fn refresh(&self, keys: Vec<ItemKey>, watch: Watcher<'_>) -> Result<(), BackupError> {
        let keys: BTreeSet<ItemKey> = keys.into_iter().collect();
        let keys: Vec<ItemKey> = keys.into_iter().collect();
        let parts: Vec<&[ItemKey]> = keys.chunks(TOGETHER).collect();
        self.on_all(&parts, watch, &|source, keys| {
            let pieces = read(source, &self.old.name, self.r, keys)?;
            self.send(source, self.wanted(pieces))
        })
    }

    fn count(&self, items: usize) {
        let items = items as u64;
        self.tally.items.fetch_add(items, Ordering::Relaxed);
    }

    /// Returns the items whose state differs in the target table, and their number excluding items
    /// that are about to expire.
    fn differing(
        &self,
        source: &Source,
        wanted: Vec<Wanted>,
    ) -> Result<(Vec<Wanted>, u64), BackupError> {
        let keys: Vec<ItemKey> = wanted.iter().map(|(key, _)| key.clone()).collect();
        let there = read(source, &self.target.name, 1, &keys)?;
        let has_types = matches!(self.target.form, Form::Value);
        let content = |set: &SiblingSet| {
            let (_, version) = set.siblings().next()?;
            let content_type = has_types.then(|| version.content_type.clone());
            Some((version.value.clone(), version.ends_us(), content_type))
        };
        let soon_us = self.clock.now_us() + SOON_US;
        let (mut other, mut different) = (Vec::new(), 0);
        for (wanted, there) in wanted.into_iter().zip(there) {
            let there = match &there {
                Piece::Item(_, _, set) => content(set),
                _ => None,
            };
            if there != content(&wanted.1) {
                let ends_us = wanted.1.ends_us();
                different += u64::from(ends_us.is_none_or(|ends_us| ends_us > soon_us));
                other.push(wanted);
            }
        }
        Ok((other, different))
    }

    /// Converts source items for the target table. Items that cannot be converted are recorded as
    /// conflicts and skipped.
    fn wanted(&self, pieces: Vec<Piece>) -> Vec<Wanted> {
        let now_us = self.clock.now_us();
        let wanted = pieces.into_iter().filter_map(|piece| {
            let (key, made) = match piece {
                Piece::Item(key, _, set) => {
                    let made = self.made(&key, set, now_us);
                    (key, made)
                }
                Piece::State(key, _) => (key, Ok(SiblingSet::new())),
                _ => return None,
            };
            let name = name_of(&self.old.name, &key);
            let mut conflicts = lock(&self.tally.conflicts);
            match made {
                Ok(set) => {
                    conflicts.named.remove(&name);
                    Some((key, set))
                }
                Err(why) if conflicts.named.len() < NAMED => {
                    conflicts.named.insert(name, why);
                    None
                }
                Err(_) => {
                    conflicts.more += 1;
                    None
                }
            }
        });
        wanted.collect()
    }

    /// Converts one source item to the state to store in the target table, or returns the reason
    /// why that is impossible.
    fn made(&self, key: &ItemKey, set: SiblingSet, now_us: u64) -> Result<SiblingSet, String> {
        let dot = self.dot(&set);
        let (response, state) = self.target.view.shown(key, set, now_us);
        let value = match response {
            Response::Value(value) => value,
            Response::Siblings { set, reason, .. } => {
                return Err(reason.unwrap_or_else(|| {
                    format!("it has {} versions, and nobody folded them", set.len())
                }));
            }
            _ => return Ok(SiblingSet::new()),
        };
        let bytes = match &self.target.form {
            Form::Value => value.value,
            Form::State => state.ok_or("its data type has no state of it")?,
            Form::Number(view) => {
                let number = serde_json::from_slice::<i64>(&value.value);
                let number = number.map_err(|_| "it is no whole number")?;
                let set = view.operated(key, &[json!({ "set": number })]);
                set.ok_or("the new table's data type does not take it")?.0
            }
        };
        let written_us = value.written_at_us.unwrap_or(now_us);
        let mut version = Version::new(Some(bytes), value.content_type, written_us);
        let ends_us = value.ends_us.filter(|ends_us| *ends_us != NEVER_US);
        version.expires = ends_us.map(|at_us| Expiry { at_us, since_us: 0 });
        Ok(SiblingSet::delta(&Context::new(), dot, version))
    }

    /// Returns the dot for a copied item. An item from a strict table keeps its dot, which encodes
    /// the item version.
    fn dot(&self, set: &SiblingSet) -> Dot {
        let first = set.siblings().next().map(|(dot, _)| dot);
        let actor = Actor { node: NodeId::of("a copy"), epoch: Epoch(0) };
        let is_strict = self.old.definition.is_strict();
        first.filter(|_| is_strict).unwrap_or(Dot { actor, counter: 1 })
    }

    /// Writes items to the target table in batches.
    fn send(&self, source: &Source, items: Vec<Wanted>) -> Result<(), BackupError> {
        let Target { name, run, .. } = self.target;
        let count = items.len() as u64;
        let mut parcel = Vec::new();
        let mut items = items.into_iter().peekable();
        while let Some((key, set)) = items.next() {
            copies::write(Piece::Item(key, set.hash(), set), &mut parcel);
            if parcel.len() >= PARCEL_BYTES || items.peek().is_none() {
                source.fill(name, run, Bytes::from(std::mem::take(&mut parcel)))?;
            }
        }
        self.tally.sent.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }

    /// Scans a table in parallel segments and calls `on_page` for each page.
    fn each_page(
        &self,
        table: &str,
        r: u32,
        states: bool,
        watch: Watcher<'_>,
        take: &Work<'_, Vec<Piece>>,
    ) -> Result<(), BackupError> {
        let of = PARTS.min(self.partitions);
        let parts: Vec<u32> = (1..=of).collect();
        self.on_all(&parts, watch, &|source, at| {
            let part = Part { table, segment: (*at, of), r, states, buckets: None };
            let mut cursor = None;
            loop {
                let (pieces, rest, _) = source.page(&part, cursor.as_deref())?;
                take(source, pieces)?;
                if rest.is_none() {
                    return Ok(());
                }
                cursor = rest;
            }
        })
    }

    /// Processes `tasks` on one thread per connection and reports progress until all have finished
    /// or one has failed.
    fn on_all<'p, P: Sync>(
        &self,
        parts: &'p [P],
        watch: Watcher<'_>,
        work: &Work<'_, &'p P>,
    ) -> Result<(), BackupError> {
        let (next, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
        let run = |source: &Source| {
            while let Some(part) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                if let Err(error) = work(source, part) {
                    is_over.store(true, Ordering::Relaxed);
                    return Err(error);
                }
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let (working, done) = channel::<()>();
            let sources = self.sources.iter().take(parts.len());
            let threads = sources.map(|source| {
                let (run, working) = (&run, working.clone());
                scope.spawn(move || {
                    let _working = working;
                    run(source)
                })
            });
            let threads: Vec<_> = threads.collect();
            drop(working);
            while done.recv_timeout(TOLD_EVERY) == Err(RecvTimeoutError::Timeout) {
                watch(&Progress {
                    what: format!("{} to {}", self.old.name, self.target.name),
                    items: self.told().0,
                    bytes: 0,
                });
            }
            for thread in threads {
                match thread.join() {
                    Ok(done) => done?,
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            Ok(())
        })
    }
}

/// Returns the item key of a stream record, or `None` if the record is not about an item.
fn key_of(piece: &Piece) -> Option<&ItemKey> {
    match piece {
        Piece::Item(key, ..) | Piece::State(key, _) => Some(key),
        _ => None,
    }
}

/// Reads the items with the given keys, preserving their order.
fn read(source: &Source, table: &str, r: u32, keys: &[ItemKey]) -> Result<Vec<Piece>, BackupError> {
    let mut pieces = Vec::with_capacity(keys.len());
    while pieces.len() < keys.len() {
        // A node may return fewer items than requested, but always at least one.
        let some = source.items(table, r, &keys[pieces.len()..])?;
        if some.is_empty() {
            return Err(copies::CopyError::Short.into());
        }
        pieces.extend(some);
    }
    Ok(pieces)
}
