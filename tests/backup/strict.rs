//! Tests that restoring a strict table preserves item versions and never reuses a version.

use super::*;
use crate::common::{Plan, Reply, item};

const STRICT: &str = r#"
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

fn version(reply: &Reply) -> u64 {
    let version = reply.header("kinfold-version").expect("a version");
    version.parse().expect("a whole number")
}

#[test]
fn strict_items_keep_their_versions() {
    let cluster = Cluster::start(1, Plan::with(STRICT));
    let node = cluster.at(0);
    let place = Place::new(&cluster);
    for number in 0..30 {
        node.put(&item("locks", format!("k{number}")), "first").is(204);
        node.put(&format!("/v1/tables/orders/items/alice/{number}"), "x").is(204);
    }
    let add = |table: &str| {
        let path = format!("{}/operations", item(table, "n"));
        node.post(&path, r#"{"add":7}"#).is(200)
    };
    let seven = add("numbers");
    let first = place.run(&["backup", "all.backup"], 0);
    assert_eq!(first["items"], 61, "{first}");
    let changed = node.put(&item("locks", "k7"), "second").is(204);
    node.delete(&item("locks", "k8")).is(204);
    let next = place.run(&["backup", "all.backup"], 0);
    assert_eq!((&next["changed"], &next["gone"]), (&1.into(), &1.into()), "{next}");
    place.run(&["backup", "verify", "all.backup"], 0);

    let restore = |from: &str, to: &str| {
        place.run(&["restore", "all.backup", "--table", from, "--as", to], 0);
    };
    restore("locks", "again");
    let again = node.get(&item("again", "k7")).is(200);
    assert_eq!((again.text(), version(&again)), ("second".to_owned(), version(&changed)));
    node.get(&item("again", "k8")).refused(404, "not_found");
    assert!(version(&node.put(&item("again", "k7"), "third").is(204)) > version(&again));
    restore("numbers", "sums");
    let sum = node.get(&item("sums", "n")).is(200);
    assert_eq!((sum.text(), version(&sum)), ("7".to_owned(), version(&seven)));
    assert_eq!(add("sums").text(), "14");

    // When restoring under a previously used table name, versions continue above the old ones.
    let last = node.put(&item("locks", "k7"), "lost").is(204);
    node.delete("/v1/tables/locks?confirm=locks").is(204);
    restore("locks", "locks");
    let back = node.get(&item("locks", "k7")).is(200);
    assert_eq!(back.text(), "second");
    assert!(version(&back) > version(&last));
    // Restoring into a live table is a normal write, so it also increases the version.
    node.put(&item("locks", "k7"), "wrong").is(204);
    let into = ["restore", "all.backup", "--table", "locks", "--key", "k7", "--into", "locks"];
    place.run(&into, 0);
    let right = node.get(&item("locks", "k7")).is(200);
    assert_eq!(right.text(), "second");
    assert!(version(&right) > version(&back));
}
