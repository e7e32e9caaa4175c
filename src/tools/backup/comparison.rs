//! Compares a replicated table in two clusters while clients write to it.
//!
//! The clusters may partition the table differently, so their scans cannot be merged in key order.
//! A first scan of each side XORs item fingerprints into buckets, where equal items cancel out. If
//! any bucket is not zero, a second scan compares the items of those buckets by key.
//!
//! Guarantees: memory use does not depend on the table's size. An item is reported only if it
//! differs, and is unchanged on both sides after the replications have caught up.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::format::backup_stream::{BackupRecord, BackupStreamError};

use crate::clocks::ClusterClock;
use crate::cluster_client::{ClusterClient, SegmentRequest};
use crate::item::item_name;
use crate::table_setup::key_scan_request;
use crate::{BackupError, Progress, ProgressCallback};

/// Number of buckets, which take 8 MiB. Few equal items share a bucket with one that differs.
const BUCKET_COUNT: usize = 1 << 20;
/// Number of mismatches that share one wait for the replications. Bounds memory use.
const MAX_PENDING_MISMATCHES: usize = 10_000;
/// Maximum number of keys in one read request, so that the request ends well within its timeout.
const MAX_KEYS_PER_READ: usize = 500;
/// Maximum number of differences listed per table. The rest are only counted.
const MAX_LISTED_DIFFERENCES: usize = 1_000;

/// A hash of an item's key and siblings, or `None` if the item is missing, deleted or expired.
type Fingerprint = Option<u64>;

/// How an item differs between the clusters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Difference {
    OnlyInSource,
    OnlyInDestination,
    /// The item has different values, versions or expiry times.
    Unequal,
}

/// The result of comparing one table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ComparisonReport {
    /// Number of items in the source.
    pub items: u64,
    /// Number of items that could not be compared, because they kept changing.
    pub in_flight: u64,
    /// Number of items that differ.
    pub different: u64,
    /// The display names of the first items that differ.
    pub differences: Vec<(String, Difference)>,
}

/// Compares `table` in two clusters. `catch_up` must block until the writes that preceded its call
/// have been replicated.
pub fn compare_table(
    table: &str,
    source: &ClusterClient,
    destination: &ClusterClient,
    catch_up: &dyn Fn() -> Result<(), BackupError>,
    on_progress: ProgressCallback<'_>,
) -> Result<ComparisonReport, BackupError> {
    let comparison = Comparison {
        table,
        source: &ClusterTable::open(source, table, "in the source cluster")?,
        destination: &ClusterTable::open(destination, table, "in the destination cluster")?,
        catch_up,
    };
    comparison.run(on_progress)
}

/// Receives the keys and fingerprints of one page of a scan.
type PageVisitor<'a> = &'a mut dyn FnMut(Vec<(ItemKey, u64)>) -> Result<(), BackupError>;

/// One side of a comparison.
trait Side {
    /// Visits every existing item.
    fn scan(&self, visit: PageVisitor<'_>) -> Result<(), BackupError>;

    /// Returns one fingerprint for each key.
    fn read(&self, keys: &[ItemKey]) -> Result<Vec<Fingerprint>, BackupError>;
}

struct Comparison<'a> {
    table: &'a str,
    source: &'a dyn Side,
    destination: &'a dyn Side,
    catch_up: &'a dyn Fn() -> Result<(), BackupError>,
}

/// An item's fingerprints on both sides.
#[derive(PartialEq, Eq)]
struct ItemPair {
    key: ItemKey,
    source: Fingerprint,
    destination: Fingerprint,
}

impl ItemPair {
    fn difference(&self) -> Option<Difference> {
        match (self.source, self.destination) {
            (Some(_), None) => Some(Difference::OnlyInSource),
            (None, Some(_)) => Some(Difference::OnlyInDestination),
            (source, destination) => (source != destination).then_some(Difference::Unequal),
        }
    }
}

impl Comparison<'_> {
    fn run(&self, on_progress: ProgressCallback<'_>) -> Result<ComparisonReport, BackupError> {
        let mut progress =
            Progress { stage: format!("comparing {}", self.table), ..Progress::default() };
        let mut count_scanned = |count: usize| {
            progress.items += count as u64;
            on_progress(&progress);
        };
        let sides = [(self.source, true), (self.destination, false)];
        let mut report = ComparisonReport::default();
        let mut buckets = vec![0_u64; BUCKET_COUNT];
        for (side, is_source) in sides {
            side.scan(&mut |page| {
                count_scanned(page.len());
                for (key, fingerprint) in page {
                    buckets[bucket_of(&key)] ^= fingerprint;
                    report.items += u64::from(is_source);
                }
                Ok(())
            })?;
        }
        if buckets.iter().all(|bucket| *bucket == 0) {
            return Ok(report);
        }
        let mut mismatches = Vec::new();
        for (side, is_source) in sides {
            side.scan(&mut |page| {
                count_scanned(page.len());
                let keys = page.into_iter().map(|(key, _)| key);
                let pairs = self.read_pairs(keys.filter(|key| buckets[bucket_of(key)] != 0))?;
                // Each item is handled once: in the source's scan if it exists there.
                mismatches.extend(pairs.into_iter().filter(|pair| {
                    pair.source.is_some() == is_source && pair.difference().is_some()
                }));
                if mismatches.len() >= MAX_PENDING_MISMATCHES {
                    self.recheck(&std::mem::take(&mut mismatches), &mut report)?;
                }
                Ok(())
            })?;
        }
        if !mismatches.is_empty() {
            self.recheck(&mismatches, &mut report)?;
        }
        Ok(report)
    }

    fn read_pairs(
        &self,
        keys: impl Iterator<Item = ItemKey>,
    ) -> Result<Vec<ItemPair>, BackupError> {
        let keys: Vec<ItemKey> = keys.collect();
        let fingerprints = self.source.read(&keys)?.into_iter().zip(self.destination.read(&keys)?);
        let pairs = keys.into_iter().zip(fingerprints);
        Ok(pairs
            .map(|(key, (source, destination))| ItemPair { key, source, destination })
            .collect())
    }

    /// Waits for the replications, and reports the mismatches that remain.
    fn recheck(
        &self,
        mismatches: &[ItemPair],
        report: &mut ComparisonReport,
    ) -> Result<(), BackupError> {
        (self.catch_up)()?;
        let current_pairs = self.read_pairs(mismatches.iter().map(|pair| pair.key.clone()))?;
        for (earlier, current) in mismatches.iter().zip(&current_pairs) {
            match current.difference() {
                None => {}
                Some(_) if earlier != current => report.in_flight += 1,
                Some(difference) => {
                    report.different += 1;
                    if report.differences.len() < MAX_LISTED_DIFFERENCES {
                        report.differences.push((item_name(self.table, &current.key), difference));
                    }
                }
            }
        }
        Ok(())
    }
}

fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn bucket_of(key: &ItemKey) -> usize {
    hash_of(key.as_bytes()) as usize % BUCKET_COUNT
}

/// A table that is read from a majority of its replicas.
struct ClusterTable<'a> {
    client: &'a ClusterClient,
    request: SegmentRequest<'a>,
    clock: ClusterClock,
}

impl<'a> ClusterTable<'a> {
    /// Looks up the table. `location` names the cluster in the error for a missing table.
    fn open(
        client: &'a ClusterClient,
        table: &'a str,
        location: &'static str,
    ) -> Result<Self, BackupError> {
        let cluster = client.fetch_cluster_info()?;
        let info = client.tables()?.into_iter().find(|info| info.name == table);
        let info = info.ok_or_else(|| BackupError::NoSuchTable(table.to_owned(), location))?;
        let key_scan = key_scan_request(&cluster, table, info.definition.n, (1, 1));
        Ok(ClusterTable {
            client,
            request: SegmentRequest { hashes_only: false, skips_unreadable: false, ..key_scan },
            clock: ClusterClock::from_offsets(cluster.clock_skew_us.into_iter().collect()),
        })
    }

    /// Hashes the siblings but not the causal context, which differs after one side has purged a
    /// tombstone. The dot's counter is a strict item's version.
    fn fingerprint(&self, key: &ItemKey, set: &SiblingSet) -> Fingerprint {
        if set.is_absent() || set.is_expired(self.clock.now_us()) {
            return None;
        }
        let values = set.siblings().filter(|(_, version)| !version.is_tombstone());
        let hashes = values.map(|(dot, version)| {
            hash_of((dot.counter, &version.value, &version.content_type, version.expires_at_us()))
        });
        Some(hash_of((key.as_bytes(), hashes.fold(0, u64::wrapping_add))))
    }

    /// Returns a record's key and fingerprint, or `None` unless it holds an existing item.
    fn existing_item(&self, record: BackupRecord) -> Option<(ItemKey, u64)> {
        let BackupRecord::Item(key, _, set) = record else {
            return None;
        };
        self.fingerprint(&key, &set).map(|fingerprint| (key, fingerprint))
    }
}

impl Side for ClusterTable<'_> {
    fn scan(&self, visit: PageVisitor<'_>) -> Result<(), BackupError> {
        let mut cursor = None;
        loop {
            let (records, next_cursor, _) =
                self.client.scan_page(&self.request, cursor.as_deref())?;
            visit(records.into_iter().filter_map(|record| self.existing_item(record)).collect())?;
            cursor = next_cursor;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    fn read(&self, keys: &[ItemKey]) -> Result<Vec<Fingerprint>, BackupError> {
        let mut fingerprints = Vec::with_capacity(keys.len());
        while fingerprints.len() < keys.len() {
            let end = keys.len().min(fingerprints.len() + MAX_KEYS_PER_READ);
            let batch = &keys[fingerprints.len()..end];
            let records =
                self.client.get_items(self.request.table, self.request.read_quorum, batch)?;
            if records.is_empty() {
                return Err(BackupStreamError::Truncated.into());
            }
            let items = records.into_iter().map(|record| self.existing_item(record));
            fingerprints.extend(items.map(|item| item.map(|(_, fingerprint)| fingerprint)));
        }
        Ok(fingerprints)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    use kinfold_causality::id::TableId;

    use super::*;

    #[derive(Default)]
    struct MemoryTable(RefCell<BTreeMap<ItemKey, u64>>);

    impl MemoryTable {
        fn put(&self, name: &str, value: u32) {
            let key = ItemKey::new(TableId(0), name.as_bytes(), None);
            self.0.borrow_mut().insert(key, hash_of((name, value)));
        }
    }

    impl Side for MemoryTable {
        fn scan(&self, visit: PageVisitor<'_>) -> Result<(), BackupError> {
            let items: Vec<_> = self.0.borrow().clone().into_iter().collect();
            items.chunks(100).try_for_each(|page| visit(page.to_vec()))
        }

        fn read(&self, keys: &[ItemKey]) -> Result<Vec<Fingerprint>, BackupError> {
            Ok(keys.iter().map(|key| self.0.borrow().get(key).copied()).collect())
        }
    }

    fn compare(
        source: &MemoryTable,
        destination: &MemoryTable,
        replicate: impl Fn(),
    ) -> ComparisonReport {
        let catch_up = || {
            replicate();
            Ok(())
        };
        let comparison = Comparison { table: "t", source, destination, catch_up: &catch_up };
        comparison.run(&mut |_| {}).expect("memory tables do not fail")
    }

    #[test]
    fn changes_in_flight_are_not_reported_as_differences() {
        let (source, destination) = (MemoryTable::default(), MemoryTable::default());
        for name in ["equal", "hot", "late", "missing", "stale"] {
            source.put(name, 1);
        }
        for (name, value) in [("equal", 1), ("extra", 1), ("stale", 0)] {
            destination.put(name, value);
        }
        let report = compare(&source, &destination, || {
            destination.put("late", 1);
            destination.put("hot", 1);
            source.put("hot", 2);
        });
        assert_eq!((report.items, report.in_flight, report.different), (5, 1, 3));
        for (name, difference) in [
            ("t/missing", Difference::OnlyInSource),
            ("t/stale", Difference::Unequal),
            ("t/extra", Difference::OnlyInDestination),
        ] {
            assert!(report.differences.contains(&(name.to_owned(), difference)), "{report:?}");
        }
    }

    #[test]
    fn many_differences_are_counted_in_bounded_batches() {
        let (source, waits) = (MemoryTable::default(), Cell::new(0));
        for number in 0..=MAX_PENDING_MISMATCHES {
            source.put(&number.to_string(), 1);
        }
        let report = compare(&source, &MemoryTable::default(), || waits.set(waits.get() + 1));
        assert_eq!((report.different, waits.get()), (report.items, 2));
        assert_eq!(report.differences.len(), MAX_LISTED_DIFFERENCES);
    }
}
