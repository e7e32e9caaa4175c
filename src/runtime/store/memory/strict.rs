//! Strict-table storage of the in-memory store: Raft logs, items and deduplication tables.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::effect::StoreError;
use kinfold_strict::entry::{DedupRecord, Entry, Index};
use kinfold_strict::in_memory::{ChangeRecords, GroupRows, items_size_bytes, scan_items};
use kinfold_strict::request::{Item, RangeScan, StrictRequestId, Version};
use kinfold_strict::storage::{
    Commit, SnapshotCursor, SnapshotPage, SnapshotUpdate, StoredNode, StrictStoreReply,
    StrictStoreRequest,
};

use crate::strict::{GroupRecord, entry_size_bytes, unknown_group_error};

/// In-memory storage for all Raft groups of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StrictMemoryStore {
    pub store_id: u64,
    bootstrap_record: Option<Bytes>,
    groups: BTreeMap<Partition, GroupStorage>,
}

/// The Raft state, log, items, deduplication table and change records of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct GroupStorage {
    group_record: GroupRecord,
    /// Index of the first entry in `log`, or of the next entry to append if `log` is empty.
    first_index: Index,
    log: VecDeque<Arc<Entry>>,
    items: BTreeMap<ItemKey, Item>,
    dedup_records: BTreeMap<StrictRequestId, DedupRecord>,
    /// Keys of the items whose rows are simulated as corrupt.
    corrupt_keys: BTreeSet<ItemKey>,
    change_records: ChangeRecords,
}

impl GroupStorage {
    fn last_index(&self) -> Index {
        self.first_index + self.log.len() as Index - 1
    }

    /// Installs a snapshot chunk received from another member of the Raft group.
    fn install_snapshot_chunk(&mut self, snapshot_chunk: &SnapshotUpdate) {
        self.group_record.install_snapshot_chunk(snapshot_chunk);
        if let Some((state, keep_log)) = &snapshot_chunk.state {
            let applied_index = state.applied.0;
            self.log.retain(|entry| *keep_log && entry.index > applied_index);
            self.first_index = applied_index + 1;
            self.change_records = ChangeRecords::default();
        }
        self.change_records.merge(snapshot_chunk.change_records.iter().cloned());
        for key in &snapshot_chunk.deleted_keys {
            self.items.remove(key);
            self.corrupt_keys.remove(key);
        }
        for (key, item) in &snapshot_chunk.items {
            self.items.insert(key.clone(), item.clone());
            self.corrupt_keys.remove(key);
        }
        let dedup_records = snapshot_chunk.dedup_records.iter().cloned();
        self.dedup_records
            .extend(dedup_records.map(|dedup_record| (dedup_record.request_id, dedup_record)));
    }

    /// Reads one page of a Raft snapshot (items or deduplication records), starting at `cursor`.
    fn read_snapshot_page(
        &self,
        cursor: &SnapshotCursor,
        max_bytes: usize,
    ) -> Result<SnapshotPage, StoreError> {
        let mut page = SnapshotPage {
            state: self.group_record.state.clone(),
            items: Vec::new(),
            dedup_records: Vec::new(),
            change_records: Vec::new(),
            next: None,
            catch_up_index: self.group_record.state.applied.0,
        };
        let mut page_bytes = 0;
        match cursor {
            SnapshotCursor::Items { after } | SnapshotCursor::IntactItems { after } => {
                let start = after.clone().map_or(Bound::Unbounded, Bound::Excluded);
                let mut items = self.items.range((start, Bound::Unbounded)).peekable();
                while let Some((key, item)) = items.next_if(|_| page_bytes < max_bytes) {
                    if self.corrupt_keys.contains(key) {
                        if matches!(cursor, SnapshotCursor::IntactItems { .. }) {
                            continue;
                        }
                        return Err(super::corruption_error(key));
                    }
                    page_bytes += key.as_bytes().len() + item.value.len();
                    page.items.push((key.clone(), item.clone()));
                }
                let last_position = page.items.last().map(|(key, _)| key.clone());
                page.next = Some(match items.peek() {
                    Some(_) => SnapshotCursor::Items { after: last_position },
                    None => SnapshotCursor::DedupRecords { after: 0 },
                });
            }
            SnapshotCursor::StateOnly => {}
            SnapshotCursor::DedupRecords { after } => {
                // Use the request id plus 1 as the pagination cursor, so that cursor 0 precedes
                // every request id.
                let cursor_for_request = |request_id: &StrictRequestId| {
                    u128::from_be_bytes(request_id.0).saturating_add(1)
                };
                let remaining_records =
                    self.dedup_records.range(StrictRequestId(after.to_be_bytes())..);
                let mut remaining_records = remaining_records
                    .filter(|(request_id, _)| cursor_for_request(request_id) > *after)
                    .peekable();
                while let Some((_, dedup_record)) =
                    remaining_records.next_if(|_| page_bytes < max_bytes)
                {
                    page_bytes += size_of::<DedupRecord>();
                    page.dedup_records.push(dedup_record.clone());
                }
                let last_position = page
                    .dedup_records
                    .last()
                    .map(|dedup_record| cursor_for_request(&dedup_record.request_id));
                page.next = remaining_records
                    .peek()
                    .and(last_position)
                    .map(|after| SnapshotCursor::DedupRecords { after });
                if page.next.is_none() {
                    page.change_records = self.change_records.to_vec();
                }
            }
        }
        Ok(page)
    }

    fn read_log_entries(&self, from_index: Index, max_bytes: usize) -> StrictStoreReply {
        let skip_count = from_index.checked_sub(self.first_index);
        let skip_count = skip_count.map_or(usize::MAX, |skip_count| skip_count as usize);
        let mut total_bytes = 0;
        let entries = self.log.iter().skip(skip_count).take_while(|entry| {
            let is_first = total_bytes == 0;
            total_bytes += entry_size_bytes(entry);
            is_first || total_bytes <= max_bytes
        });
        StrictStoreReply::Entries(entries.map(|entry| Entry::clone(entry)).collect())
    }

    fn scan(&self, request: &RangeScan) -> Result<StrictStoreReply, StoreError> {
        let page = scan_items(&self.items, request);
        let mut keys = page.items.iter().map(|(key, _)| key);
        match keys.find(|key| self.corrupt_keys.contains(*key)) {
            Some(key) => Err(super::corruption_error(key)),
            None => Ok(StrictStoreReply::ScanPage(page)),
        }
    }

    fn find_corrupt_keys(&self, after: Option<&ItemKey>) -> StrictStoreReply {
        let corrupt_keys = self.corrupt_keys.iter().filter(|key| Some(*key) > after);
        StrictStoreReply::CorruptRows {
            keys: corrupt_keys.cloned().collect(),
            resume_after: None,
            bytes_read: 0,
            store_bytes: 0,
        }
    }

    fn read_changes(
        &self,
        cursor: (TableId, Option<Version>),
        limits: (u32, u32),
    ) -> StrictStoreReply {
        let applied_version =
            Version(self.group_record.state.applied.0 + self.group_record.state.version_offset);
        let feed_state = (&self.group_record.state.tracked_tables, applied_version);
        StrictStoreReply::Changes(self.change_records.read(&self.items, feed_state, cursor, limits))
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), StoreError> {
        self.group_record.validate_commit(commit, self.last_index())?;
        if let Some(snapshot_chunk) = &commit.snapshot_update {
            self.install_snapshot_chunk(snapshot_chunk);
        }
        if let Some(hard_state) = commit.hard_state {
            self.group_record.hard_state = hard_state;
        }
        if let Some(first_entry) = commit.entries_to_append.first() {
            self.log.truncate((first_entry.index - self.first_index) as usize);
            self.log.extend(commit.entries_to_append.iter().cloned());
        }
        let mut rows = GroupRows {
            items: &mut self.items,
            dedup_records: &mut self.dedup_records,
            corrupt_keys: &mut self.corrupt_keys,
            change_records: &mut self.change_records,
        };
        for entry in &commit.entries_to_apply {
            let applied_entry = self.group_record.apply(entry);
            rows.store_effect(applied_entry, &self.group_record.state.tracked_tables);
        }
        let dedup_cutoff_us = self.group_record.state.dedup_horizon_us;
        self.dedup_records.retain(|_, dedup_record| dedup_record.sent_us >= dedup_cutoff_us);
        let compact_before = commit.compact_before.min(self.group_record.state.applied.0 + 1);
        while self.first_index < compact_before && self.log.pop_front().is_some() {
            self.first_index += 1;
        }
        Ok(())
    }
}

impl StrictMemoryStore {
    /// Creates an empty store with the given store id.
    pub fn new(store_id: u64) -> Self {
        StrictMemoryStore { store_id, ..StrictMemoryStore::default() }
    }

    /// Returns whether the request modifies the store.
    pub fn is_write(request: &StrictStoreRequest) -> bool {
        matches!(request, StrictStoreRequest::SaveBootstrap { .. } | StrictStoreRequest::Commit(_))
    }

    /// Returns the persisted state that a node loads at startup: store id, bootstrap record and
    /// Raft groups.
    pub fn stored_node(&self) -> StoredNode {
        let groups = self.groups.iter().map(|(partition, storage)| {
            let applied_index = storage.group_record.state.applied.0;
            let unapplied_entries = storage.log.iter().filter(|entry| entry.index > applied_index);
            let unapplied_entries = unapplied_entries.map(|entry| Entry::clone(entry)).collect();
            storage.group_record.to_stored_group(*partition, storage.first_index, unapplied_entries)
        });
        StoredNode {
            store_id: self.store_id,
            bootstrap_record: self.bootstrap_record.clone(),
            groups: groups.collect(),
        }
    }

    fn group_storage(&self, group: Partition) -> Result<&GroupStorage, StoreError> {
        self.groups.get(&group).ok_or_else(|| unknown_group_error(group))
    }

    /// Returns up to `limit` items that expire at or after `from_us`, earliest first.
    fn expirations(&self, from_us: u64, limit: usize) -> Vec<(u64, Partition, ItemKey)> {
        let items = self.groups.iter().flat_map(|(group, storage)| {
            let items = storage.items.iter();
            items.map(move |(key, item)| (item.expires_at_us, *group, key.clone()))
        });
        let expirations =
            items.filter_map(|(expires_at_us, group, key)| Some((expires_at_us?, group, key)));
        let mut expirations: Vec<_> =
            expirations.filter(|(expires_at_us, ..)| *expires_at_us >= from_us).collect();
        expirations.sort_unstable();
        expirations.truncate(limit);
        expirations
    }

    pub fn execute(&mut self, request: StrictStoreRequest) -> Result<StrictStoreReply, StoreError> {
        match request {
            StrictStoreRequest::SaveBootstrap { bootstrap_record, groups, version_offset } => {
                self.bootstrap_record = Some(bootstrap_record);
                for (partition, members) in groups {
                    self.groups.entry(partition).or_insert_with(|| GroupStorage {
                        group_record: GroupRecord::bootstrap(members, version_offset),
                        first_index: 1,
                        ..GroupStorage::default()
                    });
                }
                Ok(StrictStoreReply::Done)
            }
            StrictStoreRequest::Commit(commit) => {
                let storage = self.groups.get_mut(&commit.group);
                storage.ok_or_else(|| unknown_group_error(commit.group))?.commit(&commit)?;
                Ok(StrictStoreReply::Done)
            }
            StrictStoreRequest::Read { group, key, request_id } => {
                let storage = self.group_storage(group)?;
                if storage.corrupt_keys.contains(&key) {
                    return Err(super::corruption_error(&key));
                }
                Ok(StrictStoreReply::Item {
                    item: storage.items.get(&key).cloned(),
                    dedup_record: request_id
                        .and_then(|request_id| storage.dedup_records.get(&request_id).cloned()),
                })
            }
            StrictStoreRequest::ReadEntries { group, from, max_bytes } => {
                Ok(self.group_storage(group)?.read_log_entries(from, max_bytes))
            }
            StrictStoreRequest::NextExpiries { from_us, limit } => {
                Ok(StrictStoreReply::Expiries(self.expirations(from_us, limit)))
            }
            StrictStoreRequest::ReadSnapshotPage { group, from, max_bytes } => {
                let page = self.group_storage(group)?.read_snapshot_page(&from, max_bytes)?;
                Ok(StrictStoreReply::SnapshotPage(Box::new(page)))
            }
            StrictStoreRequest::CollectGarbage => Ok(StrictStoreReply::Done),
            StrictStoreRequest::LoadNode => {
                Ok(StrictStoreReply::StoredNode(Box::new(self.stored_node())))
            }
            StrictStoreRequest::ListKeys { group, limit } => {
                let keys = self.group_storage(group)?.items.keys().take(limit);
                Ok(StrictStoreReply::Keys(keys.cloned().collect()))
            }
            StrictStoreRequest::EstimateSize { group, max_bytes } => {
                let group_bytes = items_size_bytes(&self.group_storage(group)?.items, max_bytes);
                Ok(StrictStoreReply::SizeEstimate { group_bytes, free_disk_bytes: u64::MAX })
            }
            StrictStoreRequest::FindCorruptRows { group, after } => {
                Ok(self.group_storage(group)?.find_corrupt_keys(after.as_ref()))
            }
            StrictStoreRequest::Scan { group, scan } => self.group_storage(group)?.scan(&scan),
            StrictStoreRequest::ReadChanges { group, table, after, limit, max_bytes } => {
                Ok(self.group_storage(group)?.read_changes((table, after), (limit, max_bytes)))
            }
        }
    }

    /// Simulates corruption: the item's row is unreadable until it is overwritten. Returns false if
    /// the item does not exist.
    pub fn corrupt_item(&mut self, group: Partition, key: &ItemKey) -> bool {
        let storage = self.groups.get_mut(&group);
        let storage = storage.filter(|storage| storage.items.contains_key(key));
        storage.map(|storage| storage.corrupt_keys.insert(key.clone())).is_some()
    }
}
