//! Tests the Merkle trees that nodes store on disk, against `kill -9` and bit rot.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::common::trees::merkle_checksums;
use crate::common::{
    Cluster, ClusterConfig, Node, ResponseExt, TEST_PARTITIONS, item_url, wait_for_more, wait_until,
};
use kinfold_client::Request;
use rusqlite::config::DbConfig;

#[test]
fn recovered_trees_equal_a_full_scan_after_kill_9() {
    const KEY_COUNT: usize = 200;
    let config = "[tables.raw]\nn = 1\nreconciler = \"lww\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config));
    let node = &cluster.nodes[0];
    let checksums = || merkle_checksums(node, "raw", TEST_PARTITIONS);
    // Fill each file's tail, so that the index is flushed and later writes need its journal.
    (0..KEY_COUNT)
        .for_each(|number| drop(node.http().write(&item_url("raw", format!("{number}")), "first")));
    checksums();
    let large_value = bytes::Bytes::from(vec![b'x'; 500_000]);
    for file in 0..node.database_files().len() {
        for item in node.items_in_file("raw", file).take(80) {
            node.http().write(&item, large_value.clone());
        }
    }

    let mut previous_checksums = checksums();
    for _ in 0..2 {
        let (write_count, is_killed) = (AtomicUsize::new(0), AtomicBool::new(false));
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    while !is_killed.load(Ordering::SeqCst) {
                        // Update old rows and insert new ones. Requests fail once the node is killed.
                        let number =
                            write_count.fetch_add(1, Ordering::SeqCst) * 7 % (2 * KEY_COUNT);
                        drop(
                            node.http().try_send(Request::put(
                                item_url("raw", format!("{number}")),
                                "next",
                            )),
                        );
                    }
                });
            }
            wait_for_more(&write_count, KEY_COUNT);
            node.kill9();
            is_killed.store(true, Ordering::SeqCst);
        });
        node.start_and_wait();
        let recovered_checksums = checksums();
        assert!(recovered_checksums != previous_checksums, "the writes changed no tree");
        previous_checksums = recovered_checksums;
    }

    // A write by another program makes the node compute its trees from all rows.
    node.kill9();
    for path in node.database_files() {
        let connection = rusqlite::Connection::open(path).expect("opens");
        // Keep the WAL: a node that lacks one after a crash reports a possible loss.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).expect("sets");
        let has_journal =
            connection.query_row("SELECT count(*) > 0 FROM leaf_journal", [], |row| row.get(0));
        assert_eq!(has_journal, Ok(true), "recovery did not need the journal");
        let sql = "UPDATE items SET row = row WHERE id = (SELECT min(id) FROM items)";
        assert_eq!(connection.execute(sql, []), Ok(1));
    }
    node.start_and_wait();
    node.wait_for_log("rebuilding its leaf index");
    assert!(checksums() == previous_checksums, "the recovered trees differ from a full scan");
}

#[test]
fn scrub_repairs_bit_rot_in_a_row_that_is_never_read() {
    const VALUE: &[u8] = b"a value that occurs only once in the file";
    let config = ClusterConfig::from_toml("exchange_interval = \"500ms\"\n[tables.raw]\n");
    let cluster = Cluster::start(3, config);
    cluster.expect_errors(&["a stored row is corrupt", "a stored row fails its checksum"]);
    let (node, item) = (&cluster.nodes[2], item_url("raw", "a"));
    cluster.client(0).write(&format!("{item}?w=all"), VALUE);
    // A clean shutdown moves the row from the WAL to the database file.
    node.stop();
    let (path, offset) = node
        .database_files()
        .into_iter()
        .find_map(|path| {
            let bytes = fs::read(&path).expect("reads");
            Some((path, bytes.windows(VALUE.len()).position(|window| window == VALUE)?))
        })
        .expect("a file has the value");
    node.start_and_wait();
    wait_until("the row was intact in a scrub", || node.metric("kinfold_scrub_passes_total") > 0.0);

    let file = fs::OpenOptions::new().write(true).open(path).expect("opens");
    std::os::unix::fs::FileExt::write_all_at(&file, b"A", offset as u64).expect("writes");
    node.wait_for_log("repaired a corrupt row");
    assert!(node.metric("kinfold_trees_corrected_total") > 0.0);
    cluster.nodes[..2].iter().for_each(Node::kill9);
    assert_eq!(node.http().get(&format!("{item}?r=1")).assert_status(200).body, VALUE);
}
