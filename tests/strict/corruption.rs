//! Tests the repair of corrupt strict-table rows on a node's disk.

use rusqlite::Connection;

use super::*;

const ITEM_COUNT: usize = 60;

/// Counts the rows whose header has been zeroed.
fn count_corrupt_rows(db: &Connection) -> i64 {
    let count = "SELECT count(*) FROM items WHERE substr(row, 1, 5) = zeroblob(5)";
    db.query_row(count, [], |row| row.get(0)).expect("counts")
}

#[test]
fn corrupt_rows_are_repaired_from_replicas() {
    let cluster = start_replicated_cluster();
    cluster.expect_errors(&["a stored row is corrupt", "a stored row fails its checksum"]);
    let path = |number: usize| item_url("locks", format!("i{number}"));
    for number in 0..ITEM_COUNT {
        let path = format!("{}?timeout_ms=20000", path(number));
        cluster.client(number % 3).put(&path, format!("value {number}")).assert_status(204);
    }
    let node = &cluster.nodes[0];
    wait_until("the node has all items", || {
        let stale_read_status =
            |index| node.http().get(&format!("{}?stale=true", path(index))).status;
        (0..ITEM_COUNT).all(|index| stale_read_status(index) == 200)
    });
    assert!(node.stop().success());
    let file = node.data_dir().join("strict/items-00.db");
    let db = Connection::open(&file).expect("opens");
    // Corrupt every second row, except the internal row that registers the table's name: no client
    // read would trigger that row's repair.
    let corrupt_sql = "UPDATE items SET row = zeroblob(length(row))
                 WHERE id % 2 = 0 AND instr(key, CAST('locks' AS BLOB)) = 0";
    let count = db.execute(corrupt_sql, []).expect("writes");
    assert!(count >= ITEM_COUNT / 3, "{count}");
    assert_eq!(count_corrupt_rows(&db), count as i64);
    drop(db);
    cluster.restart(0);
    for number in 0..ITEM_COUNT {
        for read_option in ["", "&stale=true"] {
            let path = format!("{}?timeout_ms=20000{read_option}", path(number));
            let read = node.http().get(&path).assert_status(200);
            assert_eq!(read.text(), format!("value {number}"));
        }
    }
    assert!(node.stop().success());
    assert_eq!(count_corrupt_rows(&Connection::open(&file).expect("opens")), 0);
}
