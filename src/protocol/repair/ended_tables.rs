//! Deletes the rows of dropped tables.
//!
//! The catalog keeps the ids of dropped tables permanently, and no request can address their items,
//! so each node deletes the rows without coordination. It finds them while scanning a partition to
//! build Merkle trees: after a table change, at startup, and in the periodic scrub.
//!
//! Guarantees: rows of unknown tables are kept, because a write may arrive before the catalog
//! update that creates its table.

use super::super::effect::{Leaf, StoreRequest};
use super::super::id::{ItemKey, Partition};
use super::super::io::{Io, Job};
use super::super::siblings::StateHash;

/// Deletes the rows behind any of `leaves` that belong to dropped tables.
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
        // A table recreated under the same name gets a new id.
        let again =
            |catalog: &mut crate::catalog::Catalog| catalog.set_table("t", Default::default());
        assert_eq!(forgotten(again), tables[..1]);
        assert_eq!(forgotten(delete), tables[..2]);
    }
}
