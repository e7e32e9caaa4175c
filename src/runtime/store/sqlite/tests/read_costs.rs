//! Guards the cost of maintenance against growth with the stored data, by counting the pages that
//! the store reads at two sizes. Limits are lowered, so that these sizes count as large.

use bytes::Bytes;
use kinfold_causality::merkle;
use kinfold_protocol::effect::{DueKind, DuePosition, DueQuery, TreePage};
use kinfold_protocol::scan::{BucketFilter, KeyRange, StoreScan};

use super::*;
use crate::tests::suite::bucket_set;
use crate::tests::suite::leaf_index::{item_state, load_trees, repair_request};

const PARTITION: Partition = Partition(0);
/// The number of items that each operation concerns, regardless of the store's size.
const AFFECTED_ITEMS: u64 = 8;
/// Items per flush of the leaf index. Each has two entries. They are written in groups of this size,
/// so that the runs do not depend on how the writer batches them.
const FLUSH_ITEMS: u64 = 256;

/// Returns the number of read calls of this thread so far. SQLite makes one per page.
fn reads_of_this_thread() -> u64 {
    let statistics = std::fs::read_to_string("/proc/thread-self/io").expect("I/O accounting");
    let line = statistics.lines().find_map(|line| line.strip_prefix("syscr: "));
    line.expect("a count").parse().expect("a number")
}

/// Executes a request. Also returns the reads so far of the store thread that ran it.
fn execute_counting(store: &SqliteStore, request: StoreRequest) -> (StoreReply, u64) {
    let (sender, receiver) = mpsc::channel();
    store.submit(
        request,
        Box::new(move |reply| {
            sender.send((reply, reads_of_this_thread())).expect("the test waits")
        }),
    );
    let (reply, reads) = receiver.recv().expect("a reply");
    (reply.expect("succeeds"), reads)
}

fn open(dir: &TempDir) -> Arc<SqliteStore> {
    let options = store_options(dir.path(), 1, 7);
    let options = StoreOptions {
        max_unindexed_rows: 128,
        max_buffered_leaves: 2 * FLUSH_ITEMS as usize,
        durability: Durability::Os,
        ..options
    };
    SqliteStore::open(options).expect("opens")
}

/// Returns the store and the pages that it read until its tree was loaded.
fn restart(dir: &TempDir) -> (Arc<SqliteStore>, u64) {
    let reads_before = reads_of_this_thread();
    let store = open(dir);
    let startup_reads = reads_of_this_thread() - reads_before;
    loop {
        let request =
            StoreRequest::LoadTree { partition: PARTITION, from: TableId(0), max_rows: 99 };
        if let (StoreReply::Tree(TreePage::Loaded { .. }), reads) =
            execute_counting(&store, request)
        {
            return (store, startup_reads + reads);
        }
    }
}

/// Returns the pages that each operation reads from a cold cache, in a store of this size.
fn page_reads(item_count: u64) -> Vec<(&'static str, u64)> {
    let dir = new_temp_dir();
    let store = open(&dir);
    load_trees(&*store, PARTITION);
    let item_key = |number: u64| key(&format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let is_affected = |number: &u64| number.is_multiple_of(item_count / AFFECTED_ITEMS);
    for first in (0..item_count).step_by(FLUSH_ITEMS as usize) {
        let requests = (first..first + FLUSH_ITEMS).map(|number| {
            let expires_at_us = if is_affected(&number) { 1 } else { 2 + number };
            let set = item_state(1, Some(Bytes::from_static(&[7; 900])), Some(expires_at_us));
            repair_request(PARTITION, item_key(number), set)
        });
        assert!(execute_pipelined(&*store, requests).iter().all(Result::is_ok));
    }
    store.close();

    let keys: Vec<ItemKey> = (0..item_count).filter(is_affected).map(item_key).collect();
    let buckets = |width| keys.iter().map(|key| merkle::bucket_of(key, width)).collect::<Vec<_>>();
    let (table, from) = (TableId(1), DuePosition::default());
    let backup_scan = StoreScan {
        range: KeyRange::for_table(table),
        buckets: Some(BucketFilter::new(1 << 16, buckets(1 << 16).into_iter().collect())),
        stop_at_corruption: true,
        ..StoreScan::after(None, 999, usize::MAX)
    };
    let requests = [
        ("splitting buckets", StoreRequest::ReadChildHashes(bucket_set(0, 4096, &buckets(4096)))),
        (
            "comparing leaves",
            StoreRequest::ReadBucketLeaves {
                buckets: bucket_set(0, 1 << 16, &buckets(1 << 16)),
                after: None,
                limit: 99,
            },
        ),
        ("a backup", StoreRequest::Scan { partition: PARTITION, scan: backup_scan }),
        ("a handoff", StoreRequest::ReadLeaves { partition: PARTITION, keys: keys.clone() }),
        (
            "expiry",
            StoreRequest::ReadDueRows(DueQuery {
                partition: PARTITION,
                table,
                kind: DueKind::Expiry,
                from,
                until_us: 1,
                limit: 99,
            }),
        ),
    ];
    let mut costs = vec![("a restart", restart(&dir).1)];
    for (name, request) in requests {
        let (reply, reads) = execute_counting(&restart(&dir).0, request);
        let result_count = match reply {
            StoreReply::ChildHashes(hashes) => {
                hashes.iter().flatten().filter(|hash| hash.0 != 0).count()
            }
            StoreReply::MerkleLeaves { leaves, .. } => leaves.len(),
            StoreReply::ScanBatch(batch) => batch.rows.len(),
            StoreReply::DueRows(page) => page.rows.len(),
            other => panic!("{other:?}"),
        };
        assert!(result_count >= keys.len(), "{name} found {result_count} items");
        costs.push((name, reads));
    }
    costs
}

#[test]
#[ignore = "full tier"]
fn pages_read_do_not_grow_with_the_store() {
    // Both sizes end eight flushes after a merge of recent runs.
    let [small, large] = [16 + 8, 14 * 16 + 8].map(|flushes| page_reads(flushes * FLUSH_ITEMS));
    println!("{small:?}\n{large:?}");
    // A lookup reads one page per run. The number of runs grows logarithmically, here from one merged
    // run to three. A scan would grow tenfold.
    for ((name, small), (_, large)) in small.into_iter().zip(large) {
        assert!(
            large <= 3 * small,
            "{name} reads {small} pages, and {large} with ten times the items"
        );
    }
}
