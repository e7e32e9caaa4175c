//! The sum of a node's memory budgets. A test keeps the table in `docs/performance.md` equal to it.
//!
//! Add a term for each new cache or queue that can exceed a few megabytes. Replications, loaded
//! modules and open Yjs documents are not included, because their sizes depend on what users deploy.

use kinfold_api::{held_bytes, large_items, limiter};
use kinfold_reconcile::{audit, wasm};
use kinfold_store::sqlite;
use kinfold_strict::{groups, raft};

use super::MAX_CONNECTIONS;

/// The Merkle trees of one replication factor, whose 2^20 buckets hold a hash each.
const MERKLE_TREE_BYTES: usize = 17 << 20;
/// An estimate for a writer: its page cache, and the index entries that it has not stored yet.
const WRITER_BYTES: usize = 17 << 20;
/// The full hash tables of one file's evicted idempotency keys.
const EVICTED_KEY_BYTES: usize = 57_000_000;
/// The most that the cluster state takes for each member.
const MEMBER_BYTES: usize = 65 << 10;
/// The same for each partition.
const PARTITION_BYTES: usize = 1 << 10;
/// The measured size of an idle connection that has had a large request.
const CONNECTION_BYTES: usize = 48 << 10;

/// What the budgets of a node with both table types depend on.
#[derive(Clone, Copy, Debug)]
pub struct NodeShape {
    /// The CPU cores that the node may use.
    pub cores: usize,
    /// The database files of eventual tables. Strict tables have one more.
    pub eventual_files: usize,
    /// The nodes of the cluster, including this one.
    pub members: usize,
    /// The partitions of the cluster.
    pub partitions: usize,
    /// The partitions of which this node has a replica.
    pub local_partitions: usize,
    /// The distinct values of `n` among the tables.
    pub replication_factors: usize,
}

/// When a budget fills.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// It fills with ordinary use, and stays full.
    Cache,
    /// It fills while clients are many or slow, or their values are large.
    Clients,
    /// It fills while a disk or a peer is slower than the writes.
    Backlog,
}

/// One term of the sum.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// When it fills.
    pub kind: Kind,
    /// What it holds, and what its size depends on, in the words of the manual.
    pub purpose: &'static str,
    /// Its limit.
    pub bytes: usize,
}

/// Returns every memory budget of a node. A single item that exceeds a budget is still admitted.
pub fn budgets(node: NodeShape) -> Vec<Budget> {
    let files = node.eventual_files + 1;
    let value_bytes = large_items::LARGE_ITEM_THRESHOLD_BYTES as usize;
    let inline_reader_bytes = sqlite::INLINE_READERS * ((sqlite::INLINE_CACHE_KIB as usize) << 10);
    let held_bytes = [held_bytes::MAX_LARGE_BYTES, held_bytes::MAX_MEDIUM_BYTES]
        .map(|limit| (limit + held_bytes::WRITE_MARGIN_BYTES) as usize);
    let caches = [
        ("Merkle trees, for each distinct `n`", node.replication_factors * MERKLE_TREE_BYTES),
        ("State hashes, which save replicas from reading values", sqlite::STATE_CACHE_BYTES),
        ("Merge results, which save module calls", wasm::RESULT_CACHE_BYTES),
        ("Samples for the audit of merges", audit::MAX_QUEUED_BYTES),
        (
            "The writer, the filter of keys and the readers of each database file",
            files * (WRITER_BYTES + sqlite::FILTER_BYTES + inline_reader_bytes),
        ),
        (
            "[Evicted idempotency keys](http.md#retrying-eventual-writes), for each file of eventual tables",
            node.eventual_files * EVICTED_KEY_BYTES,
        ),
        (
            "Pooled read connections of both stores",
            2 * sqlite::MAX_CLIENT_THREADS * ((sqlite::READER_CACHE_KIB as usize) << 10),
        ),
        (
            "Recent Raft entries for lagging followers, for each local partition",
            node.local_partitions * raft::MAX_CACHED_BYTES,
        ),
        (
            "Cluster state, for each member and partition",
            node.members * MEMBER_BYTES + node.partitions * PARTITION_BYTES,
        ),
    ];
    let clients = [
        ("Connections", MAX_CONNECTIONS * CONNECTION_BYTES),
        ("Bodies, unsent responses and Yjs messages", held_bytes.iter().sum()),
        (
            "One value for each concurrent item request",
            limiter::request_slots(node.cores) as usize * value_bytes,
        ),
        (
            "Values that batches and transactions are reading",
            (limiter::READ_SLOTS * limiter::READS_PER_SLOT + limiter::SPARE_READS) * value_bytes,
        ),
        ("Pages of scans and queries", limiter::PAGE_SLOTS * value_bytes),
        (
            "Pages of backups and background scans",
            limiter::MAX_BACKGROUND_REQUESTS as usize * limiter::PAGE_READS * value_bytes,
        ),
        ("Items over 1 MiB, for clients and for backups", 2 * large_items::BUDGET_BYTES as usize),
        ("Unfinished pages of eventual tables", kinfold_protocol::MAX_BUFFERED_PAGE_BYTES as usize),
        ("Changes that eventual feeds are fetching", kinfold_protocol::MAX_FEED_FETCH_BYTES),
        ("The memory that large module calls share", wasm::MEMORY_POOL_BYTES),
    ];
    let backlogs = [
        ("Eventual writes that wait for replicas", kinfold_protocol::MAX_IN_FLIGHT_BYTES),
        ("Strict requests that wait for a leader", groups::MAX_PENDING_BYTES),
        ("Strict requests that peers have forwarded", groups::MAX_FORWARDED_BYTES),
        (
            "Raft entries that are not committed or not applied, for each local partition",
            node.local_partitions * (raft::MAX_UNCOMMITTED_BYTES + groups::MAX_OVERLAY_BYTES),
        ),
        (
            "Raft entries that wait for a snapshot",
            node.local_partitions.min(groups::MAX_CONCURRENT_SNAPSHOTS)
                * groups::MAX_SNAPSHOT_BUFFER_BYTES,
        ),
        (
            "Rows that await removal, one window of dropped and one of expired rows",
            2 * kinfold_protocol::MAX_REMOVAL_WINDOW_BYTES as usize,
        ),
        ("Queued writes, for each database file", files * sqlite::MAX_QUEUED_WRITE_BYTES),
        (
            "Unsent messages, for each peer",
            node.members.saturating_sub(1) * kinfold_transport::http::MAX_QUEUED_BYTES,
        ),
    ];
    let kinds: [(Kind, &[_]); 3] =
        [(Kind::Cache, &caches), (Kind::Clients, &clients), (Kind::Backlog, &backlogs)];
    let budgets = kinds.into_iter().flat_map(|(kind, terms)| {
        terms.iter().map(move |&(purpose, bytes)| Budget { kind, purpose, bytes })
    });
    budgets.collect()
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    #[test]
    fn manual_lists_every_budget_and_their_sum() {
        let budgets = budgets(NodeShape {
            cores: 2,
            eventual_files: 1,
            members: 3,
            partitions: 16,
            local_partitions: 16,
            replication_factors: 1,
        });
        let mib = |budget: &Budget| budget.bytes.div_ceil(1 << 20);
        let mut table = "| Budget | MiB |\n| --- | ---: |\n".to_owned();
        for group in budgets.chunk_by(|first, second| first.kind == second.kind) {
            let title = match group[0].kind {
                Kind::Cache => "Caches, which fill with ordinary use",
                Kind::Clients => "Limits on many or slow clients",
                Kind::Backlog => "Limits on the backlog of a slow disk or peer",
            };
            let sum: usize = group.iter().map(mib).sum();
            writeln!(table, "| **{title}** | **{sum}** |").unwrap();
            for budget in group {
                writeln!(table, "| {} | {} |", budget.purpose, mib(budget)).unwrap();
            }
        }
        let total: usize = budgets.iter().map(mib).sum();
        writeln!(table, "| **Total** | **{total}** |").unwrap();
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/performance.md");
        let manual = std::fs::read_to_string(manual).expect("the manual is readable");
        assert!(manual.contains(&table), "put this table into docs/performance.md:\n\n{table}");
    }
}
