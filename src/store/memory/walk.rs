//! Multi-row reads of the in-memory store (Merkle leaves, scans, batch gets). Results match the
//! SQLite store.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::{Kept, Snapshot, corrupt};
use crate::HEAVY_BYTES;
use crate::protocol::effect::{Leaf, StoreReply, Stored};
use crate::protocol::id::{ItemKey, Partition, TableId};
use crate::protocol::merkle;
use crate::protocol::scan::{self, Scan};
use crate::protocol::siblings::SiblingSet;
use crate::row::deleted_us;

fn value_bytes(set: &SiblingSet) -> usize {
    set.siblings().map(|(_, version)| version.value.as_ref().map_or(0, |value| value.len())).sum()
}

fn leaf(key: &ItemKey, kept: &Kept, damaged: &mut u64) -> Leaf {
    let sound = kept.sound();
    *damaged += u64::from(sound.is_none());
    Leaf {
        key: key.clone(),
        hash: sound.map(|kept| kept.state),
        deleted_us: sound.and_then(|kept| deleted_us(&kept.row.set)),
        ends: sound.map(|kept| kept.row.set.ends()).unwrap_or_default(),
    }
}

impl Snapshot {
    /// Returns the size in bytes of the largest row whose key matches, or 0 if none reaches the
    /// large-row threshold.
    pub(super) fn heaviest(&self, is_one: impl Fn(&ItemKey) -> bool) -> u64 {
        let rows = self.rows.iter().filter(|((_, key), _)| is_one(key));
        let bytes = rows.map(|(_, kept)| value_bytes(&kept.row.set));
        let heavy = bytes.filter(|bytes| *bytes >= HEAVY_BYTES);
        heavy.max().unwrap_or_default() as u64
    }

    fn rows_after(
        &self,
        partition: Partition,
        after: Option<ItemKey>,
    ) -> impl Iterator<Item = (&ItemKey, &Kept)> {
        let first = match after {
            Some(after) => Bound::Excluded((partition, after)),
            // Start at the smallest possible key of the partition.
            None => Bound::Included((partition, ItemKey::new(TableId(0), b"\0", None))),
        };
        let rows = self.rows.range((first, Bound::Unbounded));
        rows.take_while(move |((other, _), _)| *other == partition)
            .map(|((_, key), kept)| (key, kept))
    }

    pub(super) fn derive(
        &self,
        partition: Partition,
        after: Option<ItemKey>,
        limit: usize,
        damaged: &mut u64,
    ) -> StoreReply {
        let mut rows = self.rows_after(partition, after);
        let some = rows.by_ref().take(limit.max(1));
        let leaves = some.map(|(key, kept)| leaf(key, kept, damaged)).collect();
        let done = rows.next().is_none();
        StoreReply::Leaves { leaves, done }
    }

    pub(super) fn leaves(
        &self,
        partition: Partition,
        buckets: &[u32],
        width: u32,
        limit: usize,
        damaged: &mut u64,
    ) -> StoreReply {
        let mut leaves = Vec::new();
        let wanted: BTreeSet<u32> = buckets.iter().copied().filter(|b| *b < width).collect();
        if wanted.is_empty() {
            return StoreReply::Leaves { leaves, done: true };
        }
        for (key, kept) in self.rows_after(partition, None) {
            if !wanted.contains(&merkle::bucket_of(key, width)) {
                continue;
            }
            if leaves.len() >= limit {
                let done = false;
                return StoreReply::Leaves { leaves, done };
            }
            let leaf = leaf(key, kept, damaged);
            leaves.extend(Some(leaf).filter(|leaf| leaf.hash.is_some()));
        }
        StoreReply::Leaves { leaves, done: true }
    }

    pub(super) fn scan(&self, partition: Partition, scan: &Scan, damaged: &mut u64) -> Stored {
        let in_range = |(key, _): &(&ItemKey, &Kept)| {
            let buckets = scan.buckets.as_ref();
            scan.range.contains(key) && buckets.is_none_or(|buckets| buckets.contain(key))
        };
        let mut found: Vec<_> = self.rows_after(partition, None).filter(in_range).collect();
        if scan.reverse {
            found.reverse();
        }
        let (mut rows, mut live, mut bytes, mut done) = (Vec::new(), 0, 0, true);
        for (key, kept) in found {
            if scan.is_full(rows.len(), live, bytes) {
                done = false;
                break;
            }
            let Some(kept) = kept.sound() else {
                *damaged += 1;
                if scan.gapless && rows.is_empty() {
                    return Err(corrupt(key));
                }
                if scan.gapless {
                    done = false;
                    break;
                }
                continue;
            };
            let set = &kept.row.set;
            bytes += value_bytes(set);
            live += usize::from(!set.is_absent());
            rows.push(scan::Row {
                key: key.clone(),
                state: kept.state,
                set: (!scan.brief).then(|| set.clone()),
                until_us: set.until_us(),
            });
        }
        if scan.gapless {
            return Ok(StoreReply::Stretch(scan::Rows { rows, done }));
        }
        let rows = rows.into_iter();
        let rows = rows.filter_map(|row| Some((row.key, row.set?))).collect();
        Ok(StoreReply::Rows { rows, done })
    }

    pub(super) fn read_many(
        &self,
        partition: Partition,
        keys: Vec<ItemKey>,
        max_bytes: usize,
        damaged: &mut u64,
    ) -> StoreReply {
        let mut rows = Vec::new();
        let mut bytes = 0;
        for key in keys {
            if bytes > max_bytes {
                return StoreReply::Rows { rows, done: false };
            }
            let item = (partition, key);
            let Some(kept) = self.rows.get(&item) else {
                continue;
            };
            match kept.sound() {
                Some(kept) => {
                    bytes += value_bytes(&kept.row.set);
                    rows.push((item.1, kept.row.set.clone()));
                }
                None => *damaged += 1,
            }
        }
        StoreReply::Rows { rows, done: true }
    }
}
