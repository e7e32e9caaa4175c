//! Tests the repair of corrupt strict-table rows on a node's disk.

use rusqlite::Connection;

use super::*;

const ITEMS: usize = 60;

/// Counts the rows whose header has been zeroed.
fn spoilt(disk: &Connection) -> i64 {
    let count = "SELECT count(*) FROM items WHERE substr(row, 1, 5) = zeroblob(5)";
    disk.query_row(count, [], |row| row.get(0)).expect("counts")
}

#[test]
fn a_node_gets_back_the_rows_that_it_cannot_read() {
    let cluster = with_copies();
    let path = |number: usize| item("locks", format!("i{number}"));
    for number in 0..ITEMS {
        let path = format!("{}?timeout_ms=20000", path(number));
        cluster.at(number % 3).put(&path, format!("value {number}")).is(204);
    }
    let node = &cluster.nodes[0];
    until("it has all items", || {
        let stale = |it| node.http().get(&format!("{}?stale=true", path(it))).status;
        (0..ITEMS).all(|it| stale(it) == 200)
    });
    assert!(node.stop().success());
    let file = node.data_dir().join("strict/items-00.db");
    let disk = Connection::open(&file).expect("opens");
    // Spare the row that registers the table name: clients never read it, so only the background
    // scan would repair it.
    let spoil = "UPDATE items SET row = zeroblob(length(row))
                 WHERE id % 2 = 0 AND instr(key, CAST('locks' AS BLOB)) = 0";
    let count = disk.execute(spoil, []).expect("writes");
    assert!(count >= ITEMS / 3, "{count}");
    assert_eq!(spoilt(&disk), count as i64);
    drop(disk);
    cluster.restart(0);
    for number in 0..ITEMS {
        for how in ["", "&stale=true"] {
            let path = format!("{}?timeout_ms=20000{how}", path(number));
            let read = node.http().get(&path).is(200);
            assert_eq!(read.text(), format!("value {number}"));
        }
    }
    assert!(node.stop().success());
    assert_eq!(spoilt(&Connection::open(&file).expect("opens")), 0);
}
