//! Ends an item's actor if other replicas may have a dot that the local row does not record.
//!
//! A [proposal](super::attempt) sends a dot before it is stored here. If the local
//! commit never follows, the row's write counter would mint that dot again. A row resumes its counter
//! only in the incarnation that stored it, so the item gets an incarnation of its own. A crash needs
//! no such record, because each process starts a new incarnation.

use std::collections::BTreeMap;

use kinfold_causality::id::ItemKey;
use kinfold_causality::replica::MintParams;

use crate::io::Io;
use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of items with their own incarnation: all that one outage can have in flight. Beyond
/// that, the actors of all items end, as in a restart.
const MAX_ITEMS: usize = super::MAX_IN_FLIGHT_REQUESTS;

/// What to add to the node's incarnation for each item.
#[derive(Default)]
pub(super) struct EndedActors {
    offset_by_item: BTreeMap<ItemKey, u64>,
    default_offset: u64,
    last_offset: u64,
}

impl EndedActors {
    /// Makes the item's next write start a new actor.
    pub fn end(&mut self, key: &ItemKey) {
        if is_planted(PlantedBug::ProposedDotReused) {
            return;
        }
        self.last_offset += 1;
        self.offset_by_item.insert(key.clone(), self.last_offset);
        if self.offset_by_item.len() > MAX_ITEMS {
            self.offset_by_item.clear();
            self.last_offset += 1;
            self.default_offset = self.last_offset;
        }
    }

    fn offset(&self, key: &ItemKey) -> u64 {
        self.offset_by_item.get(key).copied().unwrap_or(self.default_offset)
    }

    /// Returns the inputs for the item's next dot.
    pub fn mint_params(&self, io: &mut Io<'_>, key: &ItemKey) -> MintParams {
        let params = io.mint_params();
        MintParams { incarnation: params.incarnation.wrapping_add(self.offset(key)), ..params }
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;

    #[test]
    fn item_never_returns_to_an_earlier_incarnation() {
        let item = |number: usize| ItemKey::new(TableId(1), &number.to_be_bytes(), None);
        let mut actors = EndedActors::default();
        actors.end(&item(0));
        assert_eq!([actors.offset(&item(0)), actors.offset(&item(1))], [1, 0]);
        (1..=MAX_ITEMS).for_each(|number| actors.end(&item(number)));
        assert!(actors.offset_by_item.is_empty());
        assert!(actors.offset(&item(0)) > MAX_ITEMS as u64 + 1);
    }
}
