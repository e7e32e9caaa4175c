//! Forgets the rows of tables that were deleted.
//!
//! The catalog keeps the ids of deleted tables for ever, and no request can name their items any
//! more, so each node forgets their rows by itself. It finds them when it derives the leaves of a
//! partition: after a change of the tables, at a start, and in the regular check of all rows.
//!
//! Promises: a row stays if this node only does not know its table yet, because writes may arrive
//! before the news of their table.

use super::super::effect::{Leaf, StoreRequest};
use super::super::id::{ItemKey, Partition};
use super::super::io::{Io, Job};
use super::super::siblings::StateHash;

/// Forgets those of the derived leaves that belong to deleted tables.
pub(crate) fn forget(io: &mut Io<'_>, partition: Partition, leaves: &[Leaf]) {
    let cluster = io.cluster;
    let ended = leaves.iter().filter(|leaf| cluster.is_ended(leaf.key.table()));
    let items: Vec<(ItemKey, StateHash)> =
        ended.filter_map(|leaf| Some((leaf.key.clone(), leaf.hash?))).collect();
    if !items.is_empty() {
        let request = StoreRequest::Forget { partition, items, hints: true };
        io.store(Job::ForgetEnded, request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::TableId;
    use crate::io::alone::Alone;

    #[test]
    fn rows_go_with_their_table_and_those_of_unknown_tables_stay() {
        let mut alone = Alone::new();
        let tables = [TableId::of("t", 1), TableId::of("t", 2), TableId::of("unknown", 1)];
        let leaves = tables.map(|table| Leaf {
            key: ItemKey::new(table, b"k", None),
            hash: Some(StateHash([7; 16])),
            deleted_us: None,
            ends: Default::default(),
        });
        let mut forgotten = |change: fn(&mut crate::catalog::Catalog)| {
            let _ = alone.cluster.membership.change_catalog(change);
            alone.cluster.on_catalog_changed();
            forget(&mut alone.io(), Partition(3), &leaves);
            let asked = alone.stored().into_iter().map(|(_, request)| request);
            let items = asked.flat_map(|request| match request {
                StoreRequest::Forget { items, .. } => items,
                other => panic!("{other:?}"),
            });
            items.map(|(key, _)| key.table()).collect::<Vec<_>>()
        };
        assert_eq!(forgotten(|_| ()), []);
        let delete = |catalog: &mut crate::catalog::Catalog| assert!(catalog.delete_table("t"));
        assert_eq!(forgotten(delete), tables[..1]);
        // A new table with the same name has another id.
        let again =
            |catalog: &mut crate::catalog::Catalog| catalog.set_table("t", Default::default());
        assert_eq!(forgotten(again), tables[..1]);
        assert_eq!(forgotten(delete), tables[..2]);
    }
}
