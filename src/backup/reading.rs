//! Worker threads of a backup run. Each scans table segments page by page and diffs them against
//! the backup file.
//!
//! Nodes and the file both order items by partition and key, so the diff is a merge join: an item
//! that is only in the file was deleted, and an item with a different state hash has changed. If
//! the file has checksums for a partition, only the buckets whose checksums differ are scanned.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;

use rusqlite::OptionalExtension;

use crate::BackupError;
use crate::file::{COLUMNS, File};
use crate::followed::Since;
use crate::item::{Item, Sum};
use crate::join::sum_of;
use crate::pauses::Pauses;
use crate::protocol::format::copies::Piece;
use crate::protocol::id::{ItemKey, Position, TableId};
use crate::protocol::scan::Buckets;
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::source::{Cluster, Found, Part, Source};
use crate::view::{Module, View};

/// A table to back up, and how to scan it.
pub struct Table {
    pub found: Found,
    pub module: Option<Module>,
    pub view: View,
    pub r: u32,
    /// The table's id in the cluster, if known. Needed to map keys to hash buckets.
    pub id: Option<TableId>,
    /// The buckets changed since the last run and the new cursor, if the table has a usable change
    /// feed.
    pub since: Option<(Since, String)>,
    /// Whether to scan all items, because there is no incremental base, the module changed or a
    /// full backup was requested.
    pub whole: bool,
    /// Whether to verify the checksums of items already in the file and rewrite corrupt ones.
    pub checked: bool,
}

/// The total number of hash buckets, and the buckets that contain changes.
pub type Changed = (u32, Arc<BTreeSet<u32>>);

/// A table segment for a worker thread to scan.
pub struct Job<'t> {
    pub table: &'t Table,
    /// One-based segment number and segment count: `(2, 8)` is the second of eight.
    pub segment: (u32, u32),
    /// The hash buckets to scan, or `None` for all.
    pub buckets: Option<Changed>,
    /// Pagination cursor at which an interrupted scan resumes.
    pub cursor: Option<String>,
    pub after: Option<(u32, ItemKey)>,
}

impl Job<'_> {
    /// Returns a predicate that tests whether a key is in one of the buckets to scan.
    fn filter(&self) -> impl Fn(&ItemKey) -> bool {
        let (id, buckets) = (self.table.id, &self.buckets);
        let buckets =
            buckets.as_ref().map(|(width, wanted)| Buckets::new(*width, (**wanted).clone()));
        move |key: &ItemKey| match (&buckets, id) {
            (Some(buckets), Some(id)) => {
                let (_, partition_key, sort_key) = key.parts();
                buckets.contain(&ItemKey::new(id, &partition_key, sort_key.as_deref()))
            }
            _ => true,
        }
    }
}

/// An item that was created or changed since the last backup run.
pub struct Fresh {
    pub place: u32,
    pub key: ItemKey,
    pub state: StateHash,
    pub item: Item,
    pub checksum: Sum,
    /// The item's row id in the backup file, or `None` for a new item.
    pub id: Option<i64>,
}

/// Differences between one scanned page and the backup file.
pub struct Batch {
    pub table: String,
    pub segment: u32,
    pub cursor: Option<String>,
    pub after: Option<(u32, ItemKey)>,
    pub found: Vec<Fresh>,
    /// Row id, partition and key of the backed-up items that no longer exist in the cluster.
    pub gone: Vec<(i64, u32, ItemKey)>,
    pub seen: u64,
    pub bytes: u64,
}

/// Key, state hash and checksum of an item in the backup file.
struct Known {
    place: u32,
    key: ItemKey,
    state: StateHash,
    id: i64,
    /// `None` if the stored item is corrupt.
    checksum: Option<Sum>,
}

/// Scans table segments on one worker thread.
pub struct Reader<'a> {
    pub source: &'a Source,
    pub cluster: &'a Cluster,
    /// Path of the existing backup file, or `None` on the first run.
    pub old: Option<&'a Path>,
    pub is_over: &'a AtomicBool,
    pub send: SyncSender<Result<Batch, BackupError>>,
}

impl Reader<'_> {
    /// Runs jobs from the shared list until none are left or the run is aborted.
    pub fn work(&self, jobs: &[Job<'_>], next: &AtomicUsize) {
        let old = self.old.map(|path| File::open(path, false)).transpose();
        let old = match old {
            Ok(old) => old,
            // Ignore send errors: the receiver may have been dropped.
            Err(error) => return drop(self.send.send(Err(error))),
        };
        while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Err(error) = self.read(job, old.as_ref()) {
                return drop(self.send.send(Err(error)));
            }
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    fn read(&self, job: &Job<'_>, old: Option<&File<'_>>) -> Result<(), BackupError> {
        let table = job.table;
        let name = &table.found.name;
        let part = Part {
            table: name,
            segment: job.segment,
            r: table.r,
            states: false,
            buckets: job.buckets.clone(),
        };
        let (mut cursor, mut after) = (job.cursor.clone(), job.after.clone());
        loop {
            let page = self.source.page(&part, cursor.as_deref());
            let (pieces, rest, bytes) = match page {
                Err(BackupError::Refused { problem, .. }) if problem.code == "quorum_unmet" => {
                    return Err(self.unreadable(&part));
                }
                page => page?,
            };
            let mut batch = Batch {
                table: name.clone(),
                segment: job.segment.0,
                cursor: rest.clone(),
                after: None,
                found: Vec::new(),
                gone: Vec::new(),
                seen: pieces.len() as u64,
                bytes,
            };
            let there: Vec<(u32, ItemKey, StateHash, SiblingSet)> = pieces
                .into_iter()
                .filter_map(|piece| match piece {
                    Piece::Item(key, state, set) => Some((self.place(name, &key), key, state, set)),
                    _ => None,
                })
                .collect();
            let last = there.last().map(|(place, key, ..)| (*place, key.clone()));
            let is_through = rest.is_none();
            let known = match old {
                Some(old) if is_through || last.is_some() => {
                    let until = last.as_ref().filter(|_| !is_through);
                    self.known(old, job, after.as_ref(), until)?
                }
                _ => Vec::new(),
            };
            compare(table, there, known, &mut batch);
            after = last.or(after);
            batch.after.clone_from(&after);
            if self.send.send(Ok(batch)).is_err() || self.is_over.load(Ordering::Relaxed) {
                return Ok(());
            }
            if is_through {
                return Ok(());
            }
            cursor = rest;
        }
    }

    /// Returns the partition of an item. Scans return partitions in ascending order.
    fn place(&self, table: &str, key: &ItemKey) -> u32 {
        let (_, partition_key, _) = key.parts();
        Position::of(table, &partition_key).partition(self.cluster.partitions).0
    }

    /// Returns the job's items in the backup file within the key range `(after, until]`. A missing
    /// bound means the segment boundary.
    fn known(
        &self,
        old: &File<'_>,
        job: &Job<'_>,
        after: Option<&(u32, ItemKey)>,
        until: Option<&(u32, ItemKey)>,
    ) -> Result<Vec<Known>, BackupError> {
        let (at, of) = job.segment;
        let border = |at: u32| i64::from(at) * i64::from(self.cluster.partitions) / i64::from(of);
        // Appending a zero byte gives the smallest key that sorts after this one.
        let behind =
            |(place, key): &(u32, ItemKey)| (i64::from(*place), [key.as_bytes(), &[0]].concat());
        let (from, from_key) = after.map_or_else(|| (border(at - 1), Vec::new()), behind);
        let (until, until_key) = until.map_or_else(|| (border(at), Vec::new()), behind);
        let is_read = job.filter();
        let read = || -> rusqlite::Result<Vec<Known>> {
            let mut statement = old.connection.prepare_cached(
                "SELECT place, item_key, id FROM places
                 WHERE table_name = ?1 AND (place, item_key) >= (?2, ?3)
                     AND (place, item_key) < (?4, ?5) ORDER BY place, item_key",
            )?;
            let mut stored = old
                .connection
                .prepare_cached("SELECT state, checksum FROM stored WHERE id = ?1")?;
            let range = (&job.table.found.name, from, from_key, until, until_key);
            let mut rows = statement.query(range)?;
            let mut items = old.connection.prepare_cached(&format!(
                "SELECT {COLUMNS}, row FROM items JOIN stored USING (id) WHERE id = ?1"
            ))?;
            let mut known = Vec::new();
            while let Some(row) = rows.next()? {
                let key = ItemKey::decode(row.get_ref(1)?.as_blob()?);
                // Skip undecodable keys and keys outside the selected buckets.
                let Some(key) = key.filter(&is_read) else {
                    continue;
                };
                let id = row.get(2)?;
                let known_state = stored.query_row([id], |row| {
                    let state = row.get_ref(0)?.as_blob()?.try_into();
                    Ok((state.unwrap_or_default(), sum_of(row.get_ref(1)?.as_blob()?)))
                });
                // A missing row gets a default state hash, so the item is rewritten.
                let (state, checksum) = known_state.optional()?.unwrap_or_default();
                // An unreadable row is treated as changed.
                let is_whole = !job.table.checked
                    || items
                        .query_row([id], Item::read)
                        .is_ok_and(|item| item.checksum() == checksum);
                known.push(Known {
                    place: row.get(0)?,
                    key,
                    state: StateHash(state),
                    id,
                    checksum: is_whole.then_some(checksum),
                });
            }
            Ok(known)
        };
        old.read(read())
    }

    /// Probes each partition of the segment and returns an error that lists those without a read
    /// quorum.
    fn unreadable(&self, part: &Part<'_>) -> BackupError {
        let (at, of) = part.segment;
        let partitions = self.cluster.partitions;
        let border = |at: u32| u64::from(at) * u64::from(partitions) / u64::from(of);
        let source = self.source.impatient();
        let mut unreadable = Vec::new();
        for partition in border(at - 1)..border(at) {
            let partition = u32::try_from(partition).unwrap_or_default();
            let alone = Part {
                segment: (partition + 1, partitions),
                states: true,
                buckets: None,
                ..part.clone()
            };
            match source.page(&alone, None) {
                Err(BackupError::Refused { problem, .. }) if problem.code == "quorum_unmet" => {
                    unreadable.push(partition);
                }
                Err(error) => return error,
                Ok(_) => {}
            }
        }
        BackupError::Unreadable { table: part.table.to_owned(), partitions: unreadable }
    }
}

/// Merge-joins a page of cluster items with the backed-up items and records the differences in
/// `diff`.
fn compare(
    table: &Table,
    there: Vec<(u32, ItemKey, StateHash, SiblingSet)>,
    known: Vec<Known>,
    batch: &mut Batch,
) {
    let mut known = known.into_iter().peekable();
    let gone = |known: Known| (known.id, known.place, known.key);
    let mut pauses = Pauses::begin();
    for (place, key, state, set) in there {
        pauses.take();
        while let Some(less) = known.next_if(|known| (known.place, &known.key) < (place, &key)) {
            batch.gone.push(gone(less));
        }
        let before = known.next_if(|known| (known.place, &known.key) == (place, &key));
        let has_state = before.as_ref().is_some_and(|before| before.state == state);
        // A full scan also resolves unchanged states, because a new module may produce a different
        // value.
        if has_state && !table.whole {
            continue;
        }
        let item = table.view.item(&key, state, set);
        let checksum = item.checksum();
        let is_same = |before: &Known| before.state == state && before.checksum == Some(checksum);
        if before.as_ref().is_some_and(is_same) {
            continue;
        }
        batch.found.push(Fresh {
            place,
            key,
            state,
            item,
            checksum,
            id: before.map(|before| before.id),
        });
    }
    batch.gone.extend(known.map(gone));
}
