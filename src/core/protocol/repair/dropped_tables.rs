//! Deletes the rows of dropped tables.
//!
//! The catalog keeps the ids of dropped tables permanently, and no request can address their items,
//! so each node deletes the rows without coordination. It finds them while scanning a partition to
//! build Merkle trees: after a table change, at startup, and in the periodic scrub.
//!
//! Guarantees: rows of unknown tables are kept, because a write may arrive before the catalog
//! update that creates its table.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::siblings::StateHash;

use crate::effect::{MerkleLeaf, StoreRequest};
use crate::io::{Io, Job};

/// Deletes the row of each Merkle leaf in `leaves` whose table has been dropped.
pub(crate) fn delete_dropped_rows(io: &mut Io<'_>, partition: Partition, leaves: &[MerkleLeaf]) {
    let cluster = io.cluster;
    let dropped_leaves = leaves.iter().filter(|leaf| cluster.is_dropped(leaf.key.table()));
    let items: Vec<(ItemKey, StateHash)> =
        dropped_leaves.filter_map(|leaf| Some((leaf.key.clone(), leaf.hash?))).collect();
    if !items.is_empty() {
        let request = StoreRequest::DeleteRows { partition, items, hints: true };
        io.store(Job::PurgeDroppedTables, request);
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::TableId;

    use super::*;
    use crate::io::tests::test_node::TestNode;

    #[test]
    fn deletes_rows_of_dropped_tables_but_not_unknown_tables() {
        let mut node = TestNode::new();
        let tables = [
            TableId::from_name("t", 1),
            TableId::from_name("t", 2),
            TableId::from_name("unknown", 1),
        ];
        let leaves = tables.map(|table| MerkleLeaf {
            key: ItemKey::new(table, b"k", None),
            hash: Some(StateHash([7; 16])),
            deleted_at_us: None,
            expiry: Default::default(),
        });
        let mut tables_purged_after =
            |change_catalog: fn(&mut kinfold_cluster::catalog::Catalog)| {
                let _ = node.cluster.membership.change_catalog(change_catalog);
                node.cluster.on_catalog_changed();
                delete_dropped_rows(&mut node.io(), Partition(3), &leaves);
                let requests = node.take_store_requests().into_iter().map(|(_, request)| request);
                let items = requests.flat_map(|request| match request {
                    StoreRequest::DeleteRows { items, .. } => items,
                    other => panic!("{other:?}"),
                });
                items.map(|(key, _)| key.table()).collect::<Vec<_>>()
            };
        assert_eq!(tables_purged_after(|_| ()), []);
        let drop_table =
            |catalog: &mut kinfold_cluster::catalog::Catalog| assert!(catalog.delete_table("t"));
        assert_eq!(tables_purged_after(drop_table), tables[..1]);
        // A table recreated under the same name gets a new id.
        let recreate_table = |catalog: &mut kinfold_cluster::catalog::Catalog| {
            catalog.set_table("t", Default::default())
        };
        assert_eq!(tables_purged_after(recreate_table), tables[..1]);
        assert_eq!(tables_purged_after(drop_table), tables[..2]);
    }
}
