//! An in-memory store that provides only the minimum guarantees of [`storage`](crate::storage).
//! Commits are queued, reads may return the state from when they were submitted, and a crash loses
//! unsynced writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::random::Rng;

use crate::entry::{DedupRecord, Entry, Index, Term};
use crate::groups::requests::proposer::adds_value;
use crate::in_memory::{ChangeRecords, GroupRows, items_size_bytes, scan_items};
use crate::request::{Item, StrictRequestId, Version};
use crate::storage::{
    Commit, GroupState, HardState, MissingState, SnapshotCursor, SnapshotPage, SnapshotUpdate,
    StorageError, StorageResult, StoredGroup, StoredNode, StrictStoreReply, StrictStoreRequest,
};

/// The durable state of one group on a simulated disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoredReplica {
    hard_state: HardState,
    pub state: GroupState,
    pub log: BTreeMap<Index, Arc<Entry>>,
    pub items: BTreeMap<ItemKey, Item>,
    pub dedup_records: BTreeMap<StrictRequestId, DedupRecord>,
    pub missing_state: Option<MissingState>,
    /// The keys of the rows that are simulated as corrupt.
    pub corrupt_keys: BTreeSet<ItemKey>,
    pub change_records: ChangeRecords,
}

#[derive(Clone, Debug, Default)]
pub struct SimulatedStore {
    pub store_id: u64,
    /// The number of garbage collection passes, which delete expired records from a real disk.
    pub garbage_collections: u64,
    bootstrap_record: Option<Bytes>,
    pub groups: BTreeMap<Partition, StoredReplica>,
    /// The submitted writes that are not durable yet, with their job ids.
    unsynced_writes: Vec<(u64, StrictStoreRequest)>,
    /// The sequence number of each group's last successful commit.
    last_commit_sequences: BTreeMap<Partition, u64>,
    /// True if every commit fails, as on a full disk.
    pub is_full: bool,
    /// True if commits that append values fail, as when only the reserve for deletions is left.
    pub is_nearly_full: bool,
    /// The free disk space that the store reports, or `None` if it is unlimited.
    pub free_disk_bytes: Option<u64>,
    /// The size that the store reports. Each row counts as a full batch of the scrub.
    pub reported_bytes: u64,
    /// The additional time that the read of a snapshot page takes.
    pub page_read_ms: u64,
    /// If set, the next item read or scan executes immediately, and its reply takes this long.
    pub next_read_reply_ms: Option<u64>,
    /// True if every range scan fails.
    pub fails_scans: bool,
    /// The number of further writes that complete before the store stalls, or `None` if it never
    /// stalls.
    pub writes_until_stall: Option<usize>,
}

impl SimulatedStore {
    pub fn new(store_id: u64) -> Self {
        SimulatedStore { store_id, ..SimulatedStore::default() }
    }

    /// Returns the same durable data under a new store id, as after restoring a disk image.
    pub fn with_store_id(self, store_id: u64) -> Self {
        SimulatedStore { store_id, unsynced_writes: Vec::new(), is_full: false, ..self }
    }

    /// Returns the state that a node loads at startup.
    pub fn stored_node(&self) -> StoredNode {
        StoredNode {
            store_id: self.store_id,
            bootstrap_record: self.bootstrap_record.clone(),
            groups: self
                .groups
                .iter()
                .map(|(group, replica)| replica.stored_group(*group))
                .collect(),
        }
    }

    /// Queues a write. Returns false if its fsync may be deferred.
    pub fn submit(&mut self, job: u64, request: StrictStoreRequest) -> bool {
        let is_urgent =
            !matches!(&request, StrictStoreRequest::Commit(commit) if commit.can_defer_sync);
        self.unsynced_writes.push((job, request));
        is_urgent
    }

    /// Makes the oldest `count` queued writes durable, and returns their replies.
    pub fn sync(&mut self, count: usize) -> Vec<(u64, StorageResult)> {
        let mut count = count.min(self.unsynced_writes.len());
        if let Some(remaining) = &mut self.writes_until_stall {
            count = count.min(*remaining);
            *remaining -= count;
        }
        let changes: Vec<_> = self.unsynced_writes.drain(..count).collect();
        let replies = changes.into_iter().map(|(job, request)| {
            if matches!(request, StrictStoreRequest::LoadNode) {
                return (job, Ok(StrictStoreReply::StoredNode(Box::new(self.stored_node()))));
            }
            if self.is_full || (self.is_nearly_full && appends_values(&request)) {
                return (job, Err(StorageError::Full));
            }
            let result = self.apply_write(request);
            (job, result.map(|()| StrictStoreReply::Done).map_err(StorageError::Failed))
        });
        replies.collect()
    }

    /// Simulates a crash: a random prefix of the queued writes becomes durable, and the rest is
    /// lost.
    pub fn crash(&mut self, rng: &mut Rng) {
        let surviving_count = rng.below(self.unsynced_writes.len() as u64 + 1) as usize;
        self.sync(surviving_count);
        self.unsynced_writes.clear();
        self.last_commit_sequences.clear();
    }

    fn apply_write(&mut self, request: StrictStoreRequest) -> Result<(), String> {
        match request {
            StrictStoreRequest::SaveBootstrap { bootstrap_record, groups, version_offset } => {
                self.bootstrap_record = Some(bootstrap_record);
                for (group, members) in groups {
                    self.groups.entry(group).or_insert_with(|| StoredReplica {
                        missing_state: members
                            .voters
                            .is_empty()
                            .then_some(MissingState::Everything),
                        state: GroupState { members, version_offset, ..GroupState::default() },
                        ..StoredReplica::default()
                    });
                }
                Ok(())
            }
            StrictStoreRequest::Commit(commit) => {
                let replica = self.groups.get_mut(&commit.group);
                let replica = replica.ok_or("there is no such group")?;
                let (sequence, last_sequence) =
                    (commit.sequence, self.last_commit_sequences.entry(commit.group));
                let last_sequence = last_sequence.or_default();
                if commit.depends_on_previous && sequence != *last_sequence + 1 {
                    return Err("the commit before this one failed".into());
                }
                // Validate first, because a commit must be atomic.
                replica.validate_commit(&commit)?;
                replica.commit(commit);
                if sequence != 0 {
                    *last_sequence = sequence;
                }
                Ok(())
            }
            StrictStoreRequest::CollectGarbage => {
                self.garbage_collections += 1;
                Ok(())
            }
            other => panic!("{other:?} is not a write"),
        }
    }

    pub fn read(&self, request: &StrictStoreRequest) -> StorageResult {
        match request {
            StrictStoreRequest::Read { group, key, request_id } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                if replica.corrupt_keys.contains(key) {
                    return Ok(StrictStoreReply::Unreadable(format!("{key:?}")));
                }
                Ok(StrictStoreReply::Item {
                    item: replica.items.get(key).cloned(),
                    dedup_record: request_id
                        .and_then(|request_id| replica.dedup_records.get(&request_id).cloned()),
                })
            }
            StrictStoreRequest::ReadEntries { group, from, .. } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                let entries = replica.log.range(from..).map(|(_, entry)| (**entry).clone());
                let entries: Vec<Entry> = entries.collect();
                let has_first_entry = entries.first().is_some_and(|first| first.index == *from);
                Ok(StrictStoreReply::Entries(if has_first_entry { entries } else { Vec::new() }))
            }
            StrictStoreRequest::NextExpiries { from_us, limit } => {
                let items = self.groups.iter().flat_map(|(group, replica)| {
                    let items = replica.items.iter();
                    items.map(move |(key, item)| (item.expires_at_us, *group, key.clone()))
                });
                let expiries = items
                    .filter_map(|(expires_at_us, group, key)| Some((expires_at_us?, group, key)));
                let mut expiries: Vec<_> =
                    expiries.filter(|(expires_at_us, ..)| expires_at_us >= from_us).collect();
                expiries.sort_unstable();
                expiries.truncate(*limit);
                Ok(StrictStoreReply::Expiries(expiries))
            }
            StrictStoreRequest::ReadSnapshotPage { group, from, .. } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                let page = replica.read_snapshot_page(from, self.store_id);
                if page.items.iter().any(|(key, _)| replica.corrupt_keys.contains(key)) {
                    return Ok(StrictStoreReply::Unreadable("a row of a page".into()));
                }
                Ok(StrictStoreReply::SnapshotPage(Box::new(page)))
            }
            StrictStoreRequest::ListKeys { group, limit } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                let keys = replica.items.keys().take((*limit).min(2));
                Ok(StrictStoreReply::Keys(keys.cloned().collect()))
            }
            StrictStoreRequest::EstimateSize { group, max_bytes } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                Ok(StrictStoreReply::SizeEstimate {
                    group_bytes: items_size_bytes(&replica.items, *max_bytes),
                    free_disk_bytes: self.free_disk_bytes.unwrap_or(u64::MAX),
                })
            }
            StrictStoreRequest::FindCorruptRows { group, after } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                let mut keys = replica.items.keys();
                let next_key = keys.find(|key| Some(*key) > after.as_ref()).cloned();
                let corrupt_keys =
                    next_key.iter().filter(|key| replica.corrupt_keys.contains(*key));
                Ok(StrictStoreReply::CorruptRows {
                    keys: corrupt_keys.cloned().collect(),
                    bytes_read: if self.reported_bytes > 0 { 1 << 20 } else { 0 },
                    store_bytes: self.reported_bytes,
                    resume_after: next_key,
                })
            }
            StrictStoreRequest::Scan { .. } if self.fails_scans => {
                Err(StorageError::Failed("I/O error".into()))
            }
            StrictStoreRequest::Scan { group, scan } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                let page = scan_items(&replica.items, scan);
                if page.items.iter().any(|(key, _)| replica.corrupt_keys.contains(key)) {
                    return Ok(StrictStoreReply::Unreadable("a row of a list".into()));
                }
                Ok(StrictStoreReply::ScanPage(page))
            }
            StrictStoreRequest::ReadChanges { group, table, after, limit, max_bytes } => {
                let replica = self.groups.get(group).ok_or_else(unknown_group)?;
                let applied_version =
                    Version(replica.state.applied.0 + replica.state.version_offset);
                let changes = replica.change_records.read(
                    &replica.items,
                    (&replica.state.tracked_tables, applied_version),
                    (*table, *after),
                    (*limit, *max_bytes),
                );
                Ok(StrictStoreReply::Changes(changes))
            }
            other => panic!("{other:?} is not a read"),
        }
    }
}

impl StoredReplica {
    /// Returns the term and index of the last log entry, and the item values after applying the
    /// whole log.
    pub fn replay_log(&self) -> ((Term, Index), BTreeMap<ItemKey, Bytes>) {
        let mut replayed_replica = self.clone();
        let log = std::mem::take(&mut replayed_replica.log);
        let mut last_position = (self.state.applied.1, self.state.applied.0);
        for (index, entry) in log.range(self.state.applied.0 + 1..) {
            last_position = (entry.term, *index);
            replayed_replica.apply(entry);
        }
        let items = replayed_replica.items.into_iter();
        (last_position, items.map(|(key, item)| (key, item.value)).collect())
    }

    fn stored_group(&self, group: Partition) -> StoredGroup {
        let tail = self.log.range(self.state.applied.0 + 1..);
        StoredGroup {
            group,
            hard_state: self.hard_state,
            members: self.state.members.clone(),
            version_offset: self.state.version_offset,
            dedup_horizon_us: self.state.dedup_horizon_us,
            applied: self.state.applied,
            unapplied_entries: tail.map(|(_, entry)| (**entry).clone()).collect(),
            first_index: self.log.keys().next().copied().unwrap_or(self.state.applied.0 + 1),
            missing_state: self.missing_state.clone(),
            tracked_tables: self.state.tracked_tables.clone(),
            dropped_tables: self.state.dropped_tables.clone(),
            derivations: self.state.derivations.clone(),
        }
    }

    /// Reads one snapshot page, which holds either one item or a batch of deduplication records.
    /// Each store returns those records in a different order, derived from its store id.
    fn read_snapshot_page(&self, from: &SnapshotCursor, store_id: u64) -> SnapshotPage {
        let mut page = SnapshotPage {
            state: self.state.clone(),
            items: Vec::new(),
            dedup_records: Vec::new(),
            change_records: Vec::new(),
            next: None,
            catch_up_index: self.state.applied.0,
        };
        match from {
            SnapshotCursor::Items { after } | SnapshotCursor::IntactItems { after } => {
                let is_after_cursor = |(key, _): &(&ItemKey, &Item)| Some(*key) > after.as_ref();
                let next_item = self.items.iter().find(is_after_cursor);
                page.next = Some(match next_item {
                    Some((key, _)) => SnapshotCursor::Items { after: Some(key.clone()) },
                    None => SnapshotCursor::DedupRecords { after: 0 },
                });
                page.items.extend(next_item.map(|(key, item)| (key.clone(), item.clone())));
                if matches!(from, SnapshotCursor::IntactItems { .. }) {
                    page.items.retain(|(key, _)| !self.corrupt_keys.contains(key));
                }
            }
            SnapshotCursor::StateOnly => {}
            SnapshotCursor::DedupRecords { after } => {
                let sort_key = |request_id: &StrictRequestId| {
                    u128::from_be_bytes(request_id.0)
                        ^ (u128::from(store_id) << 64 | u128::from(store_id))
                };
                let remaining_records = self.dedup_records.values();
                let mut remaining_records: Vec<&DedupRecord> = remaining_records
                    .filter(|record| sort_key(&record.request_id) > *after)
                    .collect();
                remaining_records.sort_by_key(|record| sort_key(&record.request_id));
                page.dedup_records.extend(remaining_records.into_iter().take(100).cloned());
                page.change_records = self.change_records.to_vec();
                let last_record = page.dedup_records.last();
                page.next = last_record.map(|last_record| SnapshotCursor::DedupRecords {
                    after: sort_key(&last_record.request_id),
                });
            }
        }
        page
    }

    fn apply_snapshot_update(&mut self, update: SnapshotUpdate) {
        if let Some((state, keeps_log_tail)) = update.state {
            self.log.retain(|index, _| keeps_log_tail && *index > state.applied.0);
            self.change_records = ChangeRecords::default();
            self.state = state;
        }
        for (table, since) in update.tracked_tables {
            let change_feed_start_version = self.state.tracked_tables.entry(table).or_insert(since);
            *change_feed_start_version = since.max(*change_feed_start_version);
        }
        self.change_records.merge(update.change_records);
        for key in &update.deleted_keys {
            self.items.remove(key);
            self.corrupt_keys.remove(key);
        }
        self.corrupt_keys.retain(|key| !update.items.iter().any(|(update, _)| update == key));
        self.items.extend(update.items);
        let dedup_records = update.dedup_records.into_iter();
        self.dedup_records.extend(dedup_records.map(|record| (record.request_id, record)));
        self.missing_state = update.missing_state;
    }

    /// Rejects a commit that would leave a gap in the log or in the applied entries, or lower the
    /// applied index. Runs before any change, because commits are atomic.
    fn validate_commit(&self, commit: &Commit) -> Result<(), String> {
        let mut applied_index = self.state.applied.0;
        let mut last_index = self.log.keys().next_back().copied().unwrap_or(applied_index);
        if let Some((state, keeps_log_tail)) =
            commit.snapshot_update.as_ref().and_then(|update| update.state.as_ref())
        {
            if state.applied.0 < applied_index {
                return Err("the applied index would decrease".into());
            }
            applied_index = state.applied.0;
            last_index =
                if *keeps_log_tail { last_index.max(applied_index) } else { applied_index };
        }
        if commit
            .entries_to_append
            .first()
            .is_some_and(|first_entry| first_entry.index > last_index + 1)
        {
            return Err("the log would have a gap".into());
        }
        let new_entries =
            commit.entries_to_apply.iter().filter(|entry| entry.index > applied_index);
        if new_entries
            .zip(applied_index + 1..)
            .any(|(entry, expected_index)| entry.index != expected_index)
        {
            return Err("an entry was left out".into());
        }
        Ok(())
    }

    fn commit(&mut self, commit: Commit) {
        if let Some(update) = commit.snapshot_update {
            self.apply_snapshot_update(*update);
        }
        self.hard_state = commit.hard_state.unwrap_or(self.hard_state);
        if let Some(first_entry) = commit.entries_to_append.first() {
            assert!(first_entry.index > self.state.applied.0, "an applied entry is replaced");
            self.log.split_off(&first_entry.index);
        }
        for entry in commit.entries_to_append {
            self.log.insert(entry.index, entry);
        }
        for entry in commit.entries_to_apply {
            if entry.index > self.state.applied.0 {
                assert_eq!(self.log.get(&entry.index), Some(&entry), "the log differs");
            }
            self.apply(&entry);
        }
        let dedup_horizon_us = self.state.dedup_horizon_us;
        self.dedup_records.retain(|_, record| record.sent_us >= dedup_horizon_us);
        // Never compact unapplied entries, even if the commit asks for it.
        let compact_before = commit.compact_before.min(self.state.applied.0 + 1);
        self.log = self.log.split_off(&compact_before);
    }

    fn apply(&mut self, entry: &Entry) {
        let effect = self.state.apply(entry, self.missing_state.as_ref());
        let mut rows = GroupRows {
            items: &mut self.items,
            dedup_records: &mut self.dedup_records,
            corrupt_keys: &mut self.corrupt_keys,
            change_records: &mut self.change_records,
        };
        rows.store_effect(effect, &self.state.tracked_tables);
    }
}

fn unknown_group() -> StorageError {
    StorageError::Failed("there is no such group".into())
}

fn appends_values(request: &StrictStoreRequest) -> bool {
    let StrictStoreRequest::Commit(commit) = request else { return false };
    let mut writes = commit.entries_to_append.iter().flat_map(|entry| entry.command.writes());
    !commit.may_use_reserve && writes.any(|write| adds_value(write))
}
