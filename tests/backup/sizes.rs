//! Tests backup and restore with large items, proxy body limits and rate limits.

use serde_json::json;

use super::gate::{TOO_LONG, Way, body_bytes};
use super::{Place, items, query};
use crate::common::{Cluster, Expect, Plan, item};

/// Enough siblings to exceed the size of one restore batch.
const VERSIONS: usize = 17;
const VERSION_BYTES: usize = 1_000_000;

#[test]
fn an_item_of_any_size_comes_back() {
    let cluster = Cluster::start(1, Plan::with("[tables.notes]\nn = 1\n[tables.other]\nn = 1\n"));
    let place = Place::new(&cluster);
    let large = item("notes", "large");
    for letter in (b'a'..).take(VERSIONS) {
        cluster.at(0).put(&large, vec![letter; VERSION_BYTES]).is(204);
    }
    // Add small items that sort before and after the large one.
    for key in ["a", "b", "z"] {
        cluster.at(0).put(&item("notes", key), "small").is(204);
        cluster.at(0).put(&item("other", key), "small").is(204);
    }
    place.run(&["backup", "all.backup"], 0);
    place.run(&["backup", "verify", "all.backup"], 0);
    let other = Cluster::start(1, Plan::default());
    let back = Place { endpoints: other.seeds().join(","), ..place };
    let restored = back.run(&["restore", "all.backup", "--all"], 0);
    assert_eq!(restored["failed"], json!([]));
    assert_eq!(other.at(0).siblings(&large).len(), VERSIONS);
    assert_eq!(items(&other, "other"), items(&cluster, "other"));
}

#[test]
fn what_a_cluster_refuses_is_named_and_keeps_nothing_else_closed() {
    let cluster = Cluster::start(1, Plan::with("[tables.notes]\nn = 1\n[tables.other]\nn = 1\n"));
    let place = Place::new(&cluster);
    for number in 0..20 {
        let path = item("notes", format!("n{number}"));
        cluster.at(0).put(&path, "small").is(204);
    }
    cluster.at(0).put(&item("other", "k"), "small").is(204);
    place.run(&["backup", "all.backup"], 0);
    // Restore through a proxy with a body size limit, as most have by default. Exactly one item
    // exceeds the limit.
    let large = item("notes", "large");
    cluster.at(0).put(&large, vec![b'a'; 10_000]).is(204);
    place.run(&["backup", "all.backup"], 0);
    for table in ["notes", "other"] {
        let path = format!("/v1/tables/{table}?confirm={table}");
        cluster.at(0).delete(&path).is(204);
    }
    let proxy = Way {
        stops: Box::new(|said| (body_bytes(said) > 4_000).then_some(TOO_LONG)),
        ..Way::default()
    };
    let behind = Place { endpoints: proxy.open(&cluster), ..place };
    let output = behind.command(&["restore", "all.backup", "--all"]).output().expect("it runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let shown: serde_json::Value = serde_json::from_slice(&output.stdout).expect("a report");
    assert_eq!(shown["refused"][0]["name"], "notes/large", "{shown}");
    assert_eq!(shown["refused"].as_array().map(Vec::len), Some(1));
    for path in [item("notes", "n7"), item("other", "k")] {
        assert_eq!(cluster.at(0).get(&path).is(200).text(), "small");
    }
    cluster.at(0).get(&large).is(404);
}

#[test]
fn limits_hold_up_no_upkeep_and_are_left_to_clients() {
    let cluster = Cluster::start(1, Plan::with("[tables.raw]\nn = 1\n"));
    let place = Place::new(&cluster);
    for number in 0..100 {
        let path = item("raw", format!("p{number}"));
        cluster.at(0).put(&path, "value").is(204);
    }
    let limits = ["table", "set", "raw", "--limits"];
    let limit = "reads_per_second=1,writes_per_second=1";
    place.run(&[&limits[..], &[limit]].concat(), 0);
    place.run(&["backup", "all.backup", "--full"], 0);
    let restore = ["restore", "all.backup", "--table", "raw", "--as", "again"];
    place.run(&restore, 0);
    // If backup and restore counted against the rate limit, these requests would be throttled for
    // minutes.
    for table in ["raw", "again"] {
        cluster.at(0).get(&item(table, "p0")).is(200);
        cluster.at(0).put(&item(table, "p0"), "new").is(204);
    }
    let shown = cluster.at(0).get("/v1/tables/again").document();
    assert_eq!(shown["limits"]["writes_per_second"], 1, "{shown}");
    let kept = query(&place.file(), "SELECT count(*) FROM items");
    assert_eq!(kept, ["100"]);
}
