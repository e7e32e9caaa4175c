//! Tests that the trees match the rows through any interleaving of changes, loads and catalog changes.

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::StateHash;
use proptest::prelude::*;

use super::*;
use crate::effect::DueTimes;

const PARTITION: Partition = Partition(0);

fn key(number: u8) -> ItemKey {
    ItemKey::new(TableId(u64::from(number % 3)), &[number], None)
}

fn state_hash(value: u8) -> Option<StateHash> {
    (value > 0).then_some(StateHash([value; 16]))
}

/// The trees of one partition, and the rows and tables that they describe.
struct Fixture {
    trees: MerkleTrees,
    rows: BTreeMap<ItemKey, u8>,
    /// The replication factor of each table.
    factors: [ReplicationFactor; 3],
}

impl Fixture {
    fn new() -> Self {
        let mut trees = MerkleTrees::default();
        trees.set_partition_count(1);
        Fixture { trees, rows: BTreeMap::new(), factors: [1, 2, 2] }
    }

    fn change_row(&mut self, number: u8, value: u8) {
        let old_value = self.rows.remove(&key(number)).unwrap_or(0);
        if value > 0 {
            self.rows.insert(key(number), value);
        }
        let change = LeafChange {
            partition: PARTITION,
            key: key(number),
            old_hash: state_hash(old_value),
            new_hash: state_hash(value),
            due_times: DueTimes::default(),
            replaced_corrupt_row: false,
            log_entry: None,
        };
        self.trees.on_change(&change, self.factors[usize::from(number % 3)]);
    }

    fn set_factor(&mut self, table: usize, factor: ReplicationFactor) {
        self.factors[table] = factor;
        self.trees.on_tables_changed(|table| self.factors[table.0 as usize]);
    }

    fn tree_of(&self, has_table: impl Fn(TableId) -> bool) -> MerkleTree {
        let mut tree = MerkleTree::new(self.trees.width());
        for (key, value) in self.rows.iter().filter(|(key, _)| has_table(key.table())) {
            tree.update(key, None, state_hash(*value));
        }
        tree
    }

    /// Responds to the next request like a store. Returns the table that was read.
    fn load_next(&mut self) -> (Option<TableId>, Option<LoadedPartition>) {
        let Some((_, from)) = self.trees.next_load() else {
            return (None, None);
        };
        let table = self.rows.keys().map(ItemKey::table).find(|table| *table >= from);
        let tree = table.map(|table| {
            let tree = self.tree_of(|other| other == table);
            let hashes = tree.level(tree.depth()).iter().copied().map(MerkleHash);
            TableTree {
                table,
                item_count: tree.item_count(),
                buckets: (0..).zip(hashes).filter(|(_, hash)| hash.0 != 0).collect(),
                has_expiring_rows: false,
                has_tombstones: false,
            }
        });
        (table, self.trees.on_tree(tree.as_ref(), |table| self.factors[table.0 as usize]))
    }

    /// Finishes all loads, and returns the tables that were read.
    fn load_all(&mut self) -> Vec<TableId> {
        let loads = std::iter::from_fn(|| self.trees.needs_load().then(|| self.load_next().0));
        loads.flatten().collect()
    }
}

#[derive(Clone, Debug)]
enum Operation {
    ChangeRow(u8, u8),
    SetFactor(usize, ReplicationFactor),
    /// Requests a tree, whose reply arrives with the next `Load`.
    StartLoad,
    Load,
    FailLoad,
    Reload,
    Unload,
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        12 => (0u8..12, 0u8..3).prop_map(|(number, value)| Operation::ChangeRow(number, value)),
        2 => (0usize..3, 0u8..3).prop_map(|(table, factor)| Operation::SetFactor(table, factor)),
        3 => Just(Operation::StartLoad),
        12 => Just(Operation::Load),
        1 => Just(Operation::FailLoad),
        2 => Just(Operation::Reload),
        1 => Just(Operation::Unload),
    ];
    prop::collection::vec(operation, 0..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn built_trees_match_stored_rows(operations in operations()) {
        let mut fixture = Fixture::new();
        for operation in operations.into_iter().chain(vec![Operation::Load; 16]) {
            match operation {
                Operation::ChangeRow(number, value) => fixture.change_row(number, value),
                Operation::SetFactor(table, factor) => fixture.set_factor(table, factor),
                Operation::StartLoad => drop(fixture.trees.next_load()),
                Operation::Load => {
                    prop_assert!(fixture.load_next().1.is_none_or(|result| !result.had_diverged));
                }
                Operation::FailLoad => fixture.trees.on_load_failed(),
                Operation::Reload => fixture.trees.reload(PARTITION),
                Operation::Unload => fixture.trees.unload(PARTITION),
            }
            for factor in (0..3).filter(|_| fixture.trees.is_built(PARTITION)) {
                let expected = fixture.tree_of(|table| fixture.factors[table.0 as usize] == factor);
                let root = Some((expected.root(), expected.item_count()));
                prop_assert_eq!(fixture.trees.root(PARTITION, factor), root);
            }
        }
        prop_assert!(fixture.trees.all_built());
    }
}

#[test]
fn dropping_a_table_reads_only_its_tree() {
    let mut fixture = Fixture::new();
    (0..9).for_each(|number| fixture.change_row(number, 1));
    assert_eq!(fixture.load_all(), [0, 1, 2].map(TableId));
    fixture.set_factor(1, UNKNOWN_REPLICATION_FACTOR);
    assert_eq!(fixture.trees.root(PARTITION, 2), None, "the tree still has the dropped table");
    assert_eq!(fixture.load_all(), [TableId(1)]);
    assert_eq!(fixture.trees.root(PARTITION, 2).map(|(_, item_count)| item_count), Some(3));
}

#[test]
fn reload_reports_a_row_that_the_store_has_excluded() {
    let mut fixture = Fixture::new();
    fixture.change_row(1, 1);
    fixture.load_all();
    fixture.rows.clear();
    fixture.trees.reload(PARTITION);
    assert_eq!(fixture.load_next().1, Some(LoadedPartition { had_diverged: true }));
    assert_eq!(fixture.trees.root(PARTITION, 2), Some((MerkleHash::default(), 0)));
}

#[test]
fn failing_partition_does_not_starve_the_others() {
    let mut trees = MerkleTrees::default();
    trees.set_partition_count(2);
    assert_eq!(trees.next_load(), Some((Partition(0), TableId(0))));
    trees.on_load_failed();
    assert_eq!(trees.next_load(), Some((Partition(1), TableId(0))));
    trees.on_tree(None, |_| 1);
    assert_eq!(trees.next_load(), Some((Partition(0), TableId(0))));
    trees.on_tree(None, |_| 1);
    assert!(trees.all_built() && !trees.needs_load());
}

#[test]
fn empty_tree_rejects_out_of_range_nodes() {
    let trees = MerkleTrees::with_one_partition();
    let last_node_index = merkle::FANOUT.pow(trees.depth() - 1) - 1;
    assert!(trees.children(PARTITION, 1, trees.depth() - 1, last_node_index).is_some());
    for (level, index) in [
        (0, 1),
        (trees.depth() - 1, last_node_index + 1),
        (trees.depth(), 0),
        (u32::MAX, 0),
        (0, u32::MAX),
    ] {
        assert_eq!(trees.children(PARTITION, 1, level, index), None);
    }
}
