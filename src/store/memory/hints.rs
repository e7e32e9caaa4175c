//! Hint storage of the in-memory store.

use std::collections::BTreeMap;

use super::{Snapshot, file_of, sound_or_corrupt};
use crate::protocol::effect::{Hint, HintId, LeafChange};
use crate::protocol::id::{ItemKey, NodeId, Partition};
use crate::protocol::siblings::StateHash;

impl Snapshot {
    pub(super) fn drop_hint(
        &mut self,
        id: HintId,
        partition: Partition,
        key: ItemKey,
        then_drop: Option<StateHash>,
        damaged: &mut u64,
    ) -> Option<LeafChange> {
        let item = (partition, key);
        if let Some(delivered) = then_drop {
            match sound_or_corrupt(self.rows.get(&item), &item.1, damaged) {
                Ok(Some(kept)) if kept.state != delivered => return None,
                Err(_) => return None,
                Ok(_) => {}
            }
        }
        let dropped = self.remove_hint(id, partition, &item.1);
        let delivered = then_drop.filter(|_| dropped && !self.is_hinted(&item))?;
        self.remove_at(&item, delivered, damaged).0
    }

    pub(super) fn drop_hints_of(&mut self, (partition, key): &(Partition, ItemKey)) {
        let first = (*partition, key.clone(), NodeId(0));
        let last = (*partition, key.clone(), NodeId(u64::MAX));
        for (_, sequence) in self.sequences.extract_if(first..=last, |_, _| true) {
            self.hints.remove(&sequence);
        }
    }

    pub(super) fn add_hints(&mut self, partition: Partition, key: &ItemKey, hints: &[NodeId]) {
        for &target in hints {
            self.last_sequence += 1;
            let sequence = self.last_sequence;
            let named = (partition, key.clone(), target);
            if let Some(older) = self.sequences.insert(named, sequence) {
                self.hints.remove(&older);
            }
            self.hints.insert(sequence, (target, partition, key.clone()));
        }
    }

    /// Removes a hint. Returns whether it existed.
    pub(super) fn remove_hint(&mut self, id: HintId, partition: Partition, key: &ItemKey) -> bool {
        let named = self.hints.get(&id.sequence);
        let here = id.file == file_of(partition);
        let named = named.filter(|hint| hint.1 == partition && hint.2 == *key && here);
        let Some(&(target, ..)) = named else {
            return false;
        };
        self.sequences.remove(&(partition, key.clone(), target));
        self.hints.remove(&id.sequence);
        true
    }

    pub(super) fn is_hinted(&self, (partition, key): &(Partition, ItemKey)) -> bool {
        let first = (*partition, key.clone(), NodeId(0));
        let next = self.sequences.range(first..).next();
        next.is_some_and(|((p, k, _), _)| (p, k) == (partition, key))
    }

    /// Returns up to `limit` hints for `target`. Hints for corrupt rows are skipped but not
    /// deleted.
    pub(super) fn hints_for(&self, target: NodeId, limit: usize, damaged: &mut u64) -> Vec<Hint> {
        let hints = self.hints.iter().filter(|(_, hint)| hint.0 == target);
        let sound = hints.filter_map(|(&sequence, (_, partition, key))| {
            let kept = self.rows.get(&(*partition, key.clone()));
            let row = sound_or_corrupt(kept, key, damaged).ok()?;
            Some(Hint {
                id: HintId { file: file_of(*partition), sequence },
                partition: *partition,
                key: key.clone(),
                row: row.map(|kept| kept.row.clone()),
            })
        });
        sound.take(limit).collect()
    }

    pub(super) fn count_hints(&self) -> Vec<(NodeId, u64)> {
        let mut counts = BTreeMap::new();
        for (target, ..) in self.hints.values() {
            *counts.entry(*target).or_default() += 1;
        }
        counts.into_iter().collect()
    }
}
