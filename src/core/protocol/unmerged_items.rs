//! The items that this node has failed to merge for a read, which the cluster status names.

use std::collections::BTreeMap;

use kinfold_causality::id::ItemKey;

use crate::effect::ModuleResponse;

/// Maximum number of reported items. The one with the oldest failure is evicted. More failures
/// suggest a faulty module, which has its own log.
pub const MAX_UNMERGED_ITEMS: usize = 16;
/// How long an item is reported after its last failed read. Long enough for an operator to see it.
const RETENTION_MS: u64 = 3_600_000;

/// The time of each item's last failed merge.
#[derive(Default)]
pub(crate) struct UnmergedItems(BTreeMap<ItemKey, u64>);

impl UnmergedItems {
    /// Records the result of a read's merge.
    pub fn on_merge(&mut self, key: &ItemKey, reply: &ModuleResponse, now_ms: u64) {
        match reply {
            ModuleResponse::Failed(..) | ModuleResponse::Rejected(_) => {
                self.0.insert(key.clone(), now_ms);
            }
            ModuleResponse::Done { .. } | ModuleResponse::Unresolved => self.remove(key),
            _ => {}
        }
        if self.0.len() > MAX_UNMERGED_ITEMS
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, at_ms)| **at_ms)
        {
            self.remove(&oldest.clone());
        }
    }

    /// Stops reporting an item that has changed, or needs no merge.
    pub fn remove(&mut self, key: &ItemKey) {
        self.0.remove(key);
    }

    /// Returns the items with a recent failure.
    pub fn recent(&self, now_ms: u64) -> impl Iterator<Item = &ItemKey> {
        self.0.iter().filter(move |(_, at_ms)| now_ms < **at_ms + RETENTION_MS).map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;

    #[test]
    fn only_the_latest_failures_are_reported() {
        let key = |id: u8| ItemKey::new(TableId(1), &[id], None);
        let mut items = UnmergedItems::default();
        for id in 0..=100 {
            items.on_merge(&key(id), &ModuleResponse::Failed(String::new(), None), id.into());
        }
        assert_eq!(items.recent(100).count(), MAX_UNMERGED_ITEMS);
        items.on_merge(
            &key(99),
            &ModuleResponse::Done { value: None, view: None, report: None },
            100,
        );
        items.on_merge(&key(100), &ModuleResponse::Overloaded, 100);
        assert_eq!(Vec::from_iter(items.recent(RETENTION_MS + 98)), [&key(100)]);
    }
}
