//! Tests that restoring a strict table preserves item versions and never reuses a version.

use super::*;
use crate::common::{ClusterConfig, item_url, item_version};

const TABLE_CONFIG: &str = r#"
[tables.locks]
consistency = "strict"
changes = "1h"

[tables.orders]
consistency = "strict"
sort_keys = true

[tables.numbers]
consistency = "strict"
reconciler = "pn-counter"
"#;

#[test]
fn restore_preserves_strict_item_versions() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = cluster.client(0);
    let fixture = BackupFixture::new(&cluster);
    for number in 0..30 {
        node.put(&item_url("locks", format!("k{number}")), "first").assert_status(204);
        node.put(&format!("/v1/tables/orders/items/alice/{number}"), "x").assert_status(204);
    }
    let add = |table: &str| {
        let path = format!("{}/operations", item_url(table, "n"));
        node.post(&path, r#"{"add":7}"#).assert_status(200)
    };
    let counter_response = add("numbers");
    let first_report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!(first_report["items"], 61, "{first_report}");
    let update_response = node.put(&item_url("locks", "k7"), "second").assert_status(204);
    node.delete(&item_url("locks", "k8")).assert_status(204);
    let second_report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!(
        (&second_report["changed"], &second_report["gone"]),
        (&1.into(), &1.into()),
        "{second_report}"
    );
    fixture.run(&["backup", "verify", "all.backup"], 0);

    let restore = |from: &str, to: &str| {
        fixture.run(&["restore", "all.backup", "--table", from, "--as", to], 0);
    };
    restore("locks", "again");
    let restored_item = node.get(&item_url("again", "k7")).assert_status(200);
    assert_eq!(
        (restored_item.text(), item_version(&restored_item)),
        ("second".to_owned(), item_version(&update_response))
    );
    node.get(&item_url("again", "k8")).assert_error(404, "not_found");
    assert!(
        item_version(&node.put(&item_url("again", "k7"), "third").assert_status(204))
            > item_version(&restored_item)
    );
    restore("numbers", "sums");
    let sum = node.get(&item_url("sums", "n")).assert_status(200);
    assert_eq!((sum.text(), item_version(&sum)), ("7".to_owned(), item_version(&counter_response)));
    assert_eq!(add("sums").text(), "14");

    // After a restore under a previously used table name, item versions are higher than any in the
    // dropped table.
    let last_write = node.put(&item_url("locks", "k7"), "lost").assert_status(204);
    node.delete("/v1/tables/locks?confirm=locks").assert_status(204);
    restore("locks", "locks");
    let recreated_item = node.get(&item_url("locks", "k7")).assert_status(200);
    assert_eq!(recreated_item.text(), "second");
    assert!(item_version(&recreated_item) > item_version(&last_write));
    // Restoring an item into a live table is a normal write, which increases the item's version.
    node.put(&item_url("locks", "k7"), "wrong").assert_status(204);
    let restore_args =
        ["restore", "all.backup", "--table", "locks", "--key", "k7", "--into", "locks"];
    fixture.run(&restore_args, 0);
    let repaired_item = node.get(&item_url("locks", "k7")).assert_status(200);
    assert_eq!(repaired_item.text(), "second");
    assert!(item_version(&repaired_item) > item_version(&recreated_item));
}

#[test]
fn restore_into_a_live_table_keeps_the_lower_bound_of_a_counter() {
    let config = "[tables.stock]\nconsistency = \"strict\"\nreconciler = \"counter\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config));
    let (node, fixture, item) =
        (cluster.client(0), BackupFixture::new(&cluster), item_url("stock", "lamp"));
    let operate = |operation: &'static str| node.post(&format!("{item}/operations"), operation);
    operate(r#"{"set":2,"min":0}"#).assert_status(200);
    fixture.run(&["backup", "all.backup"], 0);
    node.delete(&item).assert_status(204);
    fixture
        .run(&["restore", "all.backup", "--table", "stock", "--key", "lamp", "--into", "stock"], 0);
    operate(r#"{"add":-3}"#).assert_error(409, "operation_refused");
    assert_eq!(operate(r#"{"add":-2}"#).assert_status(200).text(), "0");
}
