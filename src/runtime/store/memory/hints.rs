//! Hint storage of the in-memory store.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::StateHash;
use kinfold_protocol::effect::{Hint, HintId, LeafChange};

use super::{StoreSnapshot, check_readable, file_for_partition};

impl StoreSnapshot {
    pub(super) fn drop_hint(
        &mut self,
        id: HintId,
        partition: Partition,
        key: ItemKey,
        delivered_hash: Option<StateHash>,
        corruption_count: &mut u64,
    ) -> Option<LeafChange> {
        let row_key = (partition, key);
        if let Some(expected_hash) = delivered_hash {
            match check_readable(self.rows.get(&row_key), &row_key.1, corruption_count) {
                Ok(Some(entry)) if entry.state_hash != expected_hash => return None,
                Err(_) => return None,
                Ok(_) => {}
            }
        }
        let was_removed = self.remove_hint(id, partition, &row_key.1);
        let expected_hash = delivered_hash.filter(|_| was_removed && !self.has_hints(&row_key))?;
        self.remove_if_unchanged(&row_key, expected_hash, corruption_count).0
    }

    pub(super) fn drop_item_hints(&mut self, (partition, key): &(Partition, ItemKey)) {
        let first_key = (*partition, key.clone(), NodeId(0));
        let last_key = (*partition, key.clone(), NodeId(u64::MAX));
        for (_, sequence) in self.hint_sequences.extract_if(first_key..=last_key, |_, _| true) {
            self.hints.remove(&sequence);
        }
    }

    pub(super) fn add_hints(
        &mut self,
        partition: Partition,
        key: &ItemKey,
        target_nodes: &[NodeId],
    ) {
        for &target in target_nodes {
            self.last_hint_sequence += 1;
            let sequence = self.last_hint_sequence;
            let hint_key = (partition, key.clone(), target);
            if let Some(previous_sequence) = self.hint_sequences.insert(hint_key, sequence) {
                self.hints.remove(&previous_sequence);
            }
            self.hints.insert(sequence, (target, partition, key.clone()));
        }
    }

    /// Removes a hint. Returns whether it existed.
    pub(super) fn remove_hint(&mut self, id: HintId, partition: Partition, key: &ItemKey) -> bool {
        let stored_hint = self.hints.get(&id.sequence);
        let is_same_file = id.file == file_for_partition(partition);
        let stored_hint =
            stored_hint.filter(|hint| hint.1 == partition && hint.2 == *key && is_same_file);
        let Some(&(target, ..)) = stored_hint else {
            return false;
        };
        self.hint_sequences.remove(&(partition, key.clone(), target));
        self.hints.remove(&id.sequence);
        true
    }

    pub(super) fn has_hints(&self, (partition, key): &(Partition, ItemKey)) -> bool {
        let first_key = (*partition, key.clone(), NodeId(0));
        let next_hint = self.hint_sequences.range(first_key..).next();
        next_hint.is_some_and(|((hint_partition, hinted_key, _), _)| {
            (hint_partition, hinted_key) == (partition, key)
        })
    }

    /// Returns up to `limit` hints for `target`. Hints for corrupt rows are skipped but not
    /// deleted.
    pub(super) fn hints_for_target(
        &self,
        target: NodeId,
        limit: usize,
        corruption_count: &mut u64,
    ) -> Vec<Hint> {
        let hints = self.hints.iter().filter(|(_, hint)| hint.0 == target);
        let readable_hints = hints.filter_map(|(&sequence, (_, partition, key))| {
            let entry = self.rows.get(&(*partition, key.clone()));
            let row = check_readable(entry, key, corruption_count).ok()?;
            Some(Hint {
                id: HintId { file: file_for_partition(*partition), sequence },
                partition: *partition,
                key: key.clone(),
                row: row.map(|entry| entry.row.clone()),
            })
        });
        readable_hints.take(limit).collect()
    }

    pub(super) fn count_hints(&self) -> Vec<(NodeId, u64)> {
        let mut counts = BTreeMap::new();
        for (target, ..) in self.hints.values() {
            *counts.entry(*target).or_default() += 1;
        }
        counts.into_iter().collect()
    }
}
