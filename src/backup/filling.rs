//! Loads a table during a restore: sends its items in batches, then verifies the item count.
//!
//! Guarantees:
//! - A batch is flushed before it exceeds its size limit. An oversized item is sent alone.
//! - Queued and in-flight batches hold at most [`MAX_BATCH_BYTES`] per sender, or one oversized
//!   item.
//! - An item that the cluster rejects is skipped and reported, and the other items are still sent.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kinfold_client::Problem;

use crate::clocks::ClusterClock;
use crate::file::File;
use crate::item::name_of;
use crate::making::{majority, states};
use crate::protocol::format::copies::{self, Piece};
use crate::protocol::id::ItemKey;
use crate::restore::{RestorePlan, Restored, Target};
use crate::source::{Cluster, Source, definition};
use crate::{BackupError, Progress, Watcher, history};

/// Maximum number of items in a write batch.
const TOGETHER: usize = 500;
const TOGETHER_BYTES: usize = 4 << 20;
/// Number of rejected items after which the restore of a table fails, since the cause is probably
/// the table itself.
const MAX_REFUSED: usize = 100;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Limits the total bytes of queued and in-flight batches (backpressure). A batch larger than the
/// limit is admitted when no other batch is pending.
struct Room {
    most_bytes: usize,
    held: Mutex<usize>,
    left: Condvar,
}

impl Room {
    /// Creates a semaphore with capacity for one full batch per sender.
    fn new(senders: usize) -> Self {
        Room { most_bytes: senders * TOGETHER_BYTES, held: Mutex::default(), left: Condvar::new() }
    }

    /// Blocks until `bytes` of capacity are available, then reserves them.
    fn enter(&self, bytes: usize) {
        let is_full = |held: &mut usize| *held > 0 && *held + bytes > self.most_bytes;
        let held = self.left.wait_while(lock(&self.held), is_full);
        *held.unwrap_or_else(PoisonError::into_inner) += bytes;
    }

    fn leave(&self, bytes: usize) {
        *lock(&self.held) -= bytes;
        self.left.notify_all();
    }
}

/// A batch of items in wire format.
#[derive(Default)]
struct Parcel {
    body: Vec<u8>,
    /// End offset of each item in `body`.
    ends: Vec<usize>,
}

impl Parcel {
    fn add(&mut self, item: &[u8]) {
        self.body.extend_from_slice(item);
        self.ends.push(self.body.len());
    }

    /// Returns true if the batch must be flushed before an item of `next_bytes` is added.
    fn is_full(&self, next_bytes: usize) -> bool {
        self.ends.len() >= TOGETHER
            || !self.ends.is_empty() && self.body.len() + next_bytes > TOGETHER_BYTES
    }
}

/// State shared by the threads that send batches.
struct Sending<'a> {
    table: &'a str,
    /// Write quorum.
    w: u32,
    parcels: Mutex<Receiver<Parcel>>,
    room: Room,
    is_over: AtomicBool,
    /// Names of the items that the cluster rejected, with the reasons.
    refused: Mutex<Vec<(String, String)>>,
}

impl Sending<'_> {
    /// Sends batches until the channel closes. After an error, keeps draining the channel so that
    /// the producer does not block.
    fn work(&self, source: &Source) -> Result<(), BackupError> {
        let mut done = Ok(());
        loop {
            let next = lock(&self.parcels).recv();
            let Ok(Parcel { body, ends }) = next else {
                return done;
            };
            let bytes = body.len();
            if !self.is_over.load(Ordering::Relaxed) {
                let sent = self.send(source, &Bytes::from(body), 0, &ends);
                if sent.is_err() {
                    self.is_over.store(true, Ordering::Relaxed);
                    done = sent;
                }
            }
            self.room.leave(bytes);
        }
    }

    /// Sends the items of `batch` from offset `start` to the last of `end_offsets`. If the cluster
    /// rejects an item, bisects the range to isolate it.
    fn send(
        &self,
        source: &Source,
        parcel: &Bytes,
        from: usize,
        ends: &[usize],
    ) -> Result<(), BackupError> {
        let until = ends.last().copied().unwrap_or(from);
        let body = parcel.slice(from..until);
        match source.store(self.table, self.w, body.clone()) {
            Err(BackupError::Refused { problem, what }) if is_about_items(&problem) => {
                if ends.len() == 1 {
                    return self.refuse(&body, what, problem);
                }
                let (some, others) = ends.split_at(ends.len() / 2);
                self.send(source, parcel, from, some)?;
                self.send(source, parcel, some[some.len() - 1], others)
            }
            sent => sent,
        }
    }

    /// Records a rejected item. Fails once `MAX_REJECTED_ITEMS` have been recorded.
    fn refuse(&self, item: &[u8], what: String, problem: Box<Problem>) -> Result<(), BackupError> {
        let mut refused = lock(&self.refused);
        if refused.len() >= MAX_REFUSED {
            return Err(BackupError::Refused { what, problem });
        }
        let name = match copies::read(&mut &item[..])? {
            Some(Piece::Item(key, ..)) => name_of(self.table, &key),
            _ => self.table.to_owned(),
        };
        refused.push((name, problem.to_string()));
        Ok(())
    }
}

/// Returns true if the error is caused by the items sent, so that other items may still be
/// accepted.
fn is_about_items(problem: &Problem) -> bool {
    matches!(problem.status, 400 | 413 | 422) && problem.code != "invalid_table"
}

/// Loads items from a backup file into the tables being restored.
pub struct Filling<'a> {
    pub plan: &'a RestorePlan,
    pub file: &'a File<'a>,
    pub cluster: &'a Cluster,
    pub clock: ClusterClock,
    pub sources: &'a [Source],
}

/// Summary of the items sent to one table.
struct Sent {
    restored: Restored,
    /// Expiry time and sequence number of each item with a TTL. Such items may expire before the
    /// final count.
    ends: BTreeSet<(u64, u64)>,
}

impl Filling<'_> {
    /// Sends a table's items to the cluster, then verifies the item count.
    pub fn fill(&self, target: &Target, watch: Watcher<'_>) -> Result<Restored, BackupError> {
        let n = definition(&target.latest.json())?.n;
        // Hashes of the keys that an interrupted restore has already written, at 8 bytes per item.
        let mut present = HashSet::new();
        if target.resumed {
            self.count(target, n, &mut |key| {
                present.insert(hash(key));
            })?;
        }
        let (send, parcels) = channel();
        let sending = Sending {
            table: &target.to,
            w: majority(n, self.cluster),
            parcels: Mutex::new(parcels),
            room: Room::new(self.sources.len()),
            is_over: AtomicBool::new(false),
            refused: Mutex::default(),
        };
        let Sent { mut restored, ends } = std::thread::scope(|scope| {
            let sending = &sending;
            let work = |source| scope.spawn(move || sending.work(source));
            let senders: Vec<_> = self.sources.iter().map(work).collect();
            let read = self.read(target, &present, sending, send, watch);
            for sender in senders {
                match sender.join() {
                    Ok(sent) => sent?,
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            read
        })?;
        restored.refused = sending.refused.into_inner().unwrap_or_else(PoisonError::into_inner);
        restored.items -= restored.refused.len() as u64;
        let mut counted = 0;
        self.count(target, n, &mut |_| counted += 1)?;
        let now_us = self.clock.now_us();
        let ended = ends.iter().take_while(|(ends_us, _)| *ends_us <= now_us);
        if counted + (ended.count() as u64) < restored.items {
            return Err(BackupError::Unfit(format!(
                "the table {} has {counted} items and should have {}; it stays closed, and the same \
                 command goes on",
                target.to, restored.items
            )));
        }
        Ok(restored)
    }

    /// Scans the target table and calls `visit` for each key.
    fn count(
        &self,
        target: &Target,
        n: u32,
        present: &mut dyn FnMut(&ItemKey),
    ) -> Result<(), BackupError> {
        let part = states(self.cluster, &target.to, n, (1, 1));
        let mut cursor = None;
        loop {
            let (pieces, rest, _) = self.sources[0].page(&part, cursor.as_deref())?;
            for piece in &pieces {
                if let Piece::State(key, _) = piece {
                    present(key);
                }
            }
            match rest {
                Some(rest) => cursor = Some(rest),
                None => return Ok(()),
            }
        }
    }

    /// Reads the table's items from the backup and queues those missing from the cluster in
    /// batches.
    fn read(
        &self,
        target: &Target,
        present: &HashSet<u64>,
        sending: &Sending<'_>,
        send: Sender<Parcel>,
        watch: Watcher<'_>,
    ) -> Result<Sent, BackupError> {
        let mut restored = target.begin(self.cluster)?;
        let mut ends = BTreeSet::new();
        let mut progress = Progress { what: target.to.clone(), ..Progress::default() };
        let (mut parcel, mut item) = (Parcel::default(), Vec::new());
        let close = |parcel: &mut Parcel| {
            let parcel = std::mem::take(parcel);
            sending.room.enter(parcel.body.len());
            let sent = send.send(parcel);
            match sent.is_err() || sending.is_over.load(Ordering::Relaxed) {
                true => Err(BackupError::Unfit("the restore was ended".to_owned())),
                false => Ok(()),
            }
        };
        history::each_item(self.file, &target.name, &target.latest, &mut |key, set| {
            let is_present = present.contains(&hash(&key));
            let Some(piece) = restored.take(self.plan, (key, set), self.clock.now_us()) else {
                return Ok(());
            };
            if let Piece::Item(_, _, set) = &piece
                && let Some(ends_us) = set.ends_us()
            {
                ends.insert((ends_us, restored.items));
            }
            progress.items += 1;
            if is_present {
                return Ok(());
            }
            item.clear();
            copies::write(piece, &mut item);
            if parcel.is_full(item.len()) {
                progress.bytes += parcel.body.len() as u64;
                watch(&progress);
                close(&mut parcel)?;
            }
            parcel.add(&item);
            Ok(())
        })?;
        if !parcel.ends.is_empty() {
            close(&mut parcel)?;
        }
        Ok(Sent { restored, ends })
    }
}

/// Returns the first 8 bytes of the key's digest.
pub fn hash(key: &ItemKey) -> u64 {
    let digest = crate::protocol::catalog::Digest::of(key.as_bytes()).0;
    let mut first = [0; 8];
    first.copy_from_slice(&digest[..8]);
    u64::from_le_bytes(first)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use super::*;

    #[test]
    fn parcels_are_closed_before_they_grow_too_large() {
        let mut parcel = Parcel::default();
        assert!(!parcel.is_full(10 * TOGETHER_BYTES), "it has to go somewhere");
        parcel.add(&[0; 100]);
        assert!(!parcel.is_full(TOGETHER_BYTES - 100));
        assert!(parcel.is_full(TOGETHER_BYTES - 99));
        (1..TOGETHER).for_each(|_| parcel.add(b"x"));
        assert!(parcel.is_full(0));
    }

    #[test]
    fn what_is_larger_than_all_room_is_alone() {
        let room = Room::new(1);
        room.enter(1);
        std::thread::scope(|scope| {
            let (told, entered) = channel();
            let room = &room;
            scope.spawn(move || {
                room.enter(2 * TOGETHER_BYTES);
                told.send(()).expect("somebody listens");
            });
            let early = entered.recv_timeout(Duration::from_millis(20));
            assert!(early.is_err(), "there is another one");
            room.leave(1);
            entered.recv().expect("it enters");
        });
        room.leave(2 * TOGETHER_BYTES);
        room.enter(TOGETHER_BYTES);
    }
}
