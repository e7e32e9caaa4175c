//! Fills a closed table: sends its items in parcels, and counts them at the end.
//!
//! Promises: a parcel is closed before it grows too large, so that an item of any size travels
//! alone at worst; the parcels that wait or are under way hold [`TOGETHER_BYTES`] for each sender, or one item that
//! is larger; an item that the cluster refuses is left out and named, and the others are still
//! sent.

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

/// How many items a parcel may have, and how many bytes. A larger item is a parcel of its own.
const TOGETHER: usize = 500;
const TOGETHER_BYTES: usize = 4 << 20;
/// How many items of a table may be refused before the table counts as the cause.
const MAX_REFUSED: usize = 100;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Limits how many bytes of parcels wait or are under way. Each counts until it is answered. A larger
/// one is sent while no other is.
struct Room {
    most_bytes: usize,
    held: Mutex<usize>,
    left: Condvar,
}

impl Room {
    /// Room for a full parcel for each sender.
    fn new(senders: usize) -> Self {
        Room { most_bytes: senders * TOGETHER_BYTES, held: Mutex::default(), left: Condvar::new() }
    }

    /// Waits until there is room for this many bytes.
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

/// Some items in the form in which they are sent.
#[derive(Default)]
struct Parcel {
    body: Vec<u8>,
    /// Where each item ends in the body.
    ends: Vec<usize>,
}

impl Parcel {
    fn add(&mut self, item: &[u8]) {
        self.body.extend_from_slice(item);
        self.ends.push(self.body.len());
    }

    /// Whether the parcel has to be closed before an item of this many bytes.
    fn is_full(&self, next_bytes: usize) -> bool {
        self.ends.len() >= TOGETHER
            || !self.ends.is_empty() && self.body.len() + next_bytes > TOGETHER_BYTES
    }
}

/// What the sending threads share.
struct Sending<'a> {
    table: &'a str,
    /// How many nodes must have stored an item.
    w: u32,
    parcels: Mutex<Receiver<Parcel>>,
    room: Room,
    is_over: AtomicBool,
    /// Items that were refused, with the reasons.
    refused: Mutex<Vec<(String, String)>>,
}

impl Sending<'_> {
    /// Sends parcels until there are no more. After an error it only takes them, to make room.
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

    /// Sends the items of a parcel that end at these places. If the cluster refuses them because of
    /// one item, this finds out which.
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

    /// Notes that an item is left out.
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

/// Whether a refusal is about the items that were sent, so that others may be accepted.
fn is_about_items(problem: &Problem) -> bool {
    matches!(problem.status, 400 | 413 | 422) && problem.code != "invalid_table"
}

/// Fills the tables of a restore.
pub struct Filling<'a> {
    pub plan: &'a RestorePlan,
    pub file: &'a File<'a>,
    pub cluster: &'a Cluster,
    pub clock: ClusterClock,
    pub sources: &'a [Source],
}

/// What has been sent to a table.
struct Sent {
    restored: Restored,
    /// The ends of the items that expire: some may expire before they are counted.
    ends: BTreeSet<(u64, u64)>,
}

impl Filling<'_> {
    /// Sends a table's items, and counts them.
    pub fn fill(&self, target: &Target, watch: Watcher<'_>) -> Result<Restored, BackupError> {
        let n = definition(&target.latest.json())?.n;
        // These are eight bytes for each item that an earlier attempt has sent.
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

    /// Calls back with the keys that the table has.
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

    /// Makes parcels of the items that the file has and the table lacks.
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

/// The beginning of a key's hash.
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
