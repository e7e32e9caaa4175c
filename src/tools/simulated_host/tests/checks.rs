//! Checks the store after a restart.

use std::collections::BTreeMap;

use kinfold_causality::id::Partition;
use kinfold_causality::merkle::{MAX_WIDTH, MerkleHash, bucket_of, key_hash, leaf_hash};
use kinfold_cluster::membership::lease::{HeartbeatLease, LEASE_RECORD};
use kinfold_protocol::effect::{
    ScrubProgress, StoreError, StoreReply, StoreRequest, StoreResult, TreePage,
};
use kinfold_store::Store;
use kinfold_store::sqlite::Durability;
use kinfold_strict::storage::StrictStoreRequest;

use super::faults::PAGE_BYTES;
use super::items::{Exposure, Item, PARTITIONS, TABLE};
use super::workload::corruption_as_error;
use super::world::World;

/// Number of requests within which the trees must load, and a scrub must end. Each reads at least a row.
const MAX_REQUESTS: usize = 1_000;
const ROWS_PER_REQUEST: usize = 64;

impl World {
    /// Checks that a fault explains an error.
    pub fn check_error(&self, error: &StoreError) {
        let is_explained = match error {
            StoreError::Corrupt(_) => self.is_damaged,
            StoreError::Io(_) => self.has_io_failed() || self.has_damaged_schema,
            StoreError::Closed => self.is_stopping,
            StoreError::Full => self.has_io_failed() || self.was_space_limited,
            StoreError::Overloaded => false,
        };
        assert!(is_explained, "no fault explains this error: {error}");
    }

    /// Reads and checks what a starting node reads.
    pub fn check_recovery(&mut self) -> StoreResult<()> {
        let store = self.server().store.clone();
        let reports_loss = store.needs_rebuild() || store.has_strict_loss();
        // SQLite ignores a failed fsync of the directory. A power loss can then tear a new file's first
        // page and lose its journal, which looks like a destroyed database.
        self.is_damaged |= reports_loss
            && self.disk.files().iter().any(|(path, size)| {
                path.to_string_lossy().contains(".db.damaged")
                    && (1..=PAGE_BYTES as u64).contains(size)
            });
        assert!(self.is_damaged || !reports_loss, "an intact store reports a loss");
        if self
            .incarnation
            .replace(store.incarnation())
            .is_some_and(|old| old != store.incarnation())
        {
            if self.options.durability == Durability::Os {
                // In this mode, the new incarnation reports that recent commits may be lost.
                self.stored_heartbeat = 0;
                self.items
                    .iter_mut()
                    .filter(|item| !item.is_strict)
                    .for_each(|item| item.acknowledged = 0);
            } else {
                assert!(self.is_damaged, "an intact store has a new incarnation");
            }
        }
        let lease =
            store.read_metadata(LEASE_RECORD)?.and_then(|bytes| HeartbeatLease::from_bytes(&bytes));
        let is_current = lease.map_or(0, |lease| lease.heartbeat) >= self.stored_heartbeat;
        // Metadata records have no checksum.
        assert!(
            is_current || store.needs_rebuild() || self.has_flipped_bit,
            "a metadata record is lost"
        );
        self.resume_logs(&store.load_strict_state()?, store.has_strict_loss());
        Ok(())
    }

    /// Ends all faults, restarts the server, and checks all items and trees. Returns false if the
    /// server refuses to start on its damaged files.
    pub fn audit(&mut self) -> bool {
        self.heal();
        self.crash();
        self.start();
        // The operator restarts a node whose status shows a corrupt file. A salvage can uncover more.
        for _ in 0..3 {
            if self.is_damaged && self.server.as_ref().is_none_or(|_| self.finds_corrupt_file()) {
                self.stop();
                self.start();
            }
        }
        if self.server.is_none() {
            return false;
        }
        if !self.is_damaged {
            // A scrub would correct stale trees.
            (0..PARTITIONS).map(Partition).for_each(|partition| self.check_tree(partition));
            let files = self.disk.files();
            let is_quarantined =
                files.iter().any(|(path, _)| path.to_string_lossy().contains(".db.damaged"));
            assert!(!is_quarantined, "an intact file was quarantined");
        }
        assert!(!self.finds_corrupt_file(), "a file is corrupt after a restart");
        self.items.iter().for_each(|item| self.check_item(item));
        true
    }

    /// Scrubs all files and reads all items. Returns whether the store then reports a corrupt file.
    fn finds_corrupt_file(&self) -> bool {
        // In a large file, each pass looks up only one in 16 keys.
        let pass_count = if self.is_damaged
            && self
                .items
                .iter()
                .any(|item| self.position(item).is_ok_and(|position| position < item.acknowledged))
        {
            16
        } else {
            1
        };
        for file in (0..pass_count).flat_map(|_| 0..self.file_count()) {
            let has_ended = (0..MAX_REQUESTS).any(|_| {
                let request = StoreRequest::Scrub { file, max_rows: ROWS_PER_REQUEST };
                match self.load_tree(Partition(file)).and_then(|_| self.call(request)) {
                    Ok(StoreReply::Scrubbed(report)) => {
                        report.progress == ScrubProgress::PassComplete
                    }
                    result => result.inspect_err(|error| self.check_error(error)).is_err(),
                }
            });
            assert!(has_ended || self.has_corrupt_file(), "the scrub does not end");
        }
        if self.is_damaged {
            let groups = (0..PARTITIONS).map(Partition);
            let scrubs = groups.map(|group| {
                StoreRequest::Strict(StrictStoreRequest::FindCorruptRows { group, after: None })
            });
            scrubs
                .chain(self.items.iter().map(|item| item.read_request()))
                .for_each(|request| drop(self.call(request)));
        }
        self.has_corrupt_file()
    }

    fn has_corrupt_file(&self) -> bool {
        self.server().store.stats().corrupt_files > 0
    }

    /// Reads an item, and returns the position of its write.
    fn position(&self, item: &Item) -> StoreResult<usize> {
        let result = if item.is_strict && !self.is_bootstrapped {
            Ok(None)
        } else {
            self.call(item.read_request())
                .and_then(corruption_as_error)
                .map(|reply| item.value_in(&reply))
        };
        result.map(|value| item.position_of(&value))
    }

    fn check_item(&self, item: &Item) {
        let (store, result) = (&self.server().store, self.position(item));
        let is_reported = match &result {
            Ok(position) if *position >= item.acknowledged => return,
            // A deletion misses a row that a damaged index entry hides, and the salvage finds it again.
            Ok(_)
                if self.has_flipped_bit
                    && item.has_damaged_entry
                    && item.exposure == Exposure::Lost
                    && item.values[item.acknowledged].is_none() =>
            {
                return;
            }
            // A row with a damaged key is reported as corrupt under that key.
            Ok(_) if self.has_flipped_bit && store.stats().corrupt_rows > 0 => true,
            Ok(_) if item.is_strict => store.has_strict_loss(),
            Ok(_) => store.needs_rebuild(),
            Err(error) => matches!(error, StoreError::Corrupt(_)),
        };
        let loss =
            format!("{} lacks write {}, and reads as {result:?}", item.name, item.acknowledged);
        assert!(item.exposure == Exposure::Lost, "an intact write is lost: {loss}");
        assert!(is_reported, "a loss is not reported: {loss}");
    }

    /// Returns the hashes of a partition's Merkle buckets.
    fn load_tree(&self, partition: Partition) -> StoreResult<BTreeMap<u32, MerkleHash>> {
        for _ in 0..MAX_REQUESTS {
            let request =
                StoreRequest::LoadTree { partition, from: TABLE, max_rows: ROWS_PER_REQUEST };
            if let StoreReply::Tree(TreePage::Loaded { tree, .. }) = self.call(request)? {
                return Ok(tree.into_iter().flat_map(|tree| tree.buckets).collect());
            }
        }
        panic!("the leaf index does not recover");
    }

    fn check_tree(&self, partition: Partition) {
        let mut buckets = BTreeMap::<u32, MerkleHash>::new();
        for item in self.items.iter().filter(|item| item.partition == partition && !item.is_strict)
        {
            if let Ok(StoreReply::Row(Some((_, state_hash)))) = self.call(item.read_request()) {
                let hash = buckets.entry(bucket_of(&item.key, MAX_WIDTH)).or_default();
                hash.0 = hash.0.wrapping_add(leaf_hash(key_hash(&item.key), state_hash));
            }
        }
        let stored = self.load_tree(partition).expect("the tree loads");
        let differs = |item: &&Item| {
            let bucket = bucket_of(&item.key, MAX_WIDTH);
            stored.get(&bucket) != buckets.get(&bucket)
        };
        let names: Vec<_> = self.items.iter().filter(differs).map(|item| &item.name).collect();
        assert!(stored == buckets, "a stored tree differs from the rows {names:?}");
    }
}
