//! Tests the contents of a backup file, and that a restore reproduces all data.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::json;

use super::{Place, TABLES, items, query};
use crate::common::http::with;
use crate::common::{Cluster, Expect, Plan, item, until};
use kinfold_client::Request;

const KINDS: [&str; 6] = ["profiles", "raw", "events", "baskets", "carts", "counters"];

/// Writes every kind of item: text, binary, siblings, sort keys, CRDT states and items with a TTL.
fn fill(cluster: &Cluster) {
    let put = |table: &str, key: &[u8], value: &[u8], content_type: &'static str| {
        let request = Request::put(item(table, key), value.to_vec());
        let request = with(request, "content-type", content_type);
        cluster.at(0).send(request).is(204);
    };
    put(
        "profiles",
        b"alice",
        b"{\"n\": 1.50,\n \"pi\": 3.14159265358979323846}",
        "application/json",
    );
    put("profiles", b"\xff\x00\x01", b"\x00\xff", "image/png");
    put("profiles", "zoë/ü".as_bytes(), "ü\u{0}x".as_bytes(), "text/plain");
    put("profiles", b"empty", b"", "text/plain");
    put("profiles", b"'; drop table items; --", b"<b>bold</b>", "text/html");
    put("raw", b"conflict", b"left", "text/plain");
    let right = Request::put(item("raw", "conflict"), "right");
    let right = with(right, "content-type", "text/plain");
    cluster.at(1).send(right).is(204);
    let ends = format!("{}?expires=30d", item("raw", "ends"));
    cluster.at(0).put(&ends, "later").is(204);
    for (sort_key, value) in [("1", "one"), ("%FF%00", "bytes"), ("2", "two")] {
        let path = format!("{}/{sort_key}", item("events", "alice"));
        cluster.at(0).put(&path, value).is(204);
    }
    for (node, value) in [(0, r#"{"apple":1}"#), (1, r#"{"pear":2}"#)] {
        put("baskets", b"solo", b"{\"fig\":1}", "application/json");
        let request = Request::put(item("baskets", "two"), value);
        let request = with(request, "content-type", "application/json");
        cluster.at(node).send(request).is(204);
    }
    cluster.at(0).operate(&item("carts", "alice"), json!({"add": "apple", "quantity": 2}));
    cluster.at(1).operate(&item("carts", "alice"), json!({"add": "pear"}));
    cluster.at(2).operate(&item("counters", "visits"), json!({"add": 7}));
    cluster.at(0).put(&item("raw", "deleted"), "x").is(204);
    cluster.at(0).delete(&item("raw", "deleted")).is(204);
}

#[test]
fn everything_comes_back_in_a_cluster_of_another_size() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    fill(&cluster);
    let place = Place::new(&cluster);
    let file = place.file();
    let ran = place.run(&["backup", "all.backup"], 0);
    assert_eq!((&ran["items"], &ran["gone"]), (&json!(14), &json!(0)), "{ran}");
    let checked = place.run(&["backup", "verify", "all.backup", "--max-age", "1h"], 0);
    assert_eq!(checked["items"], 14);

    // The backup is a plain SQLite database that can be queried directly.
    let one = |sql: &str| query(&file, sql).join("\n");
    let value = "SELECT value FROM items WHERE partition_key = 'alice' AND table_name = ";
    assert_eq!(
        one(&format!("{value} 'profiles'")),
        "{\"n\": 1.50,\n \"pi\": 3.14159265358979323846}"
    );
    assert_eq!(one(&format!("{value} 'carts'")), r#"{"apple":2,"pear":1}"#);
    assert_eq!(one("SELECT count(*) FROM json_items WHERE value ->> 'fig' = 1"), "1");
    let conflict = "SELECT json_array_length(conflict), siblings, value FROM items
                    WHERE partition_key = 'conflict'";
    assert_eq!(one(conflict), "2|2|");
    let bytes = "SELECT partition_key, partition_key_bytes, value, value_bytes, content_type
                 FROM items WHERE partition_key_bytes IS NOT NULL";
    assert_eq!(one(bytes), "|[ff, 00, 01]||[00, ff]|image/png");
    assert_eq!(one("PRAGMA journal_mode"), "delete");
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).expect("a file"));
    assert_eq!(mode & 0o777, 0o600, "nobody else may read it");

    let seen = cluster.at(0).get(&item("profiles", "alice")).is(200);
    let seen = seen.context().expect("a context").to_owned();
    let other = Cluster::start(1, Plan::default());
    let back = Place { endpoints: other.seeds().join(","), ..place };
    let shown = back.run(&["restore", "all.backup", "--all", "--dry-run"], 0);
    let none = other.at(0).get("/v1/tables").document();
    assert_eq!(none["tables"], json!([]), "a dry run makes nothing");
    let restored = back.run(&["restore", "all.backup", "--all"], 0);
    assert_eq!(shown["tables"], restored["tables"]);
    // Causal contexts from the original table are invalid for the restored table, despite the same
    // name.
    let delete = Request::delete(item("profiles", "alice"));
    let refused = other.at(0).send(with(delete, "kinfold-context", &seen));
    assert_eq!(refused.is(400).problem().code, "invalid_context");
    assert_eq!(restored["tables"].as_array().map(Vec::len), Some(KINDS.len()));
    // The replication factor is reduced to the cluster size, so that reads can reach a quorum.
    assert_eq!(restored["tables"][0]["n"], 1);
    for table in KINDS {
        assert_eq!(items(&other, table), items(&cluster, table), "{table}");
    }
    // CRDT operations continue from the restored state.
    let visits = other.at(0).operate(&item("counters", "visits"), json!({"add": 1}));
    assert_eq!(visits, json!(8));
    let cart = other.at(0).operate(&item("carts", "alice"), json!({"remove": "pear"}));
    assert_eq!(cart, json!({"apple": 2}));
    // A backup file cannot be updated from a different cluster.
    back.fails(&["backup", "all.backup"], 1, "another cluster");
    // A restore does not overwrite tables that contain items.
    back.fails(&["restore", "all.backup", "--all"], 1, "with items");
}

#[test]
fn later_runs_bring_what_changed_and_keep_what_was() {
    later_runs(TABLES);
}

#[test]
fn later_runs_follow_a_table_that_keeps_its_changes() {
    let follow = "[tables.profiles]\nchanges = \"7d\"\n";
    later_runs(&TABLES.replace("[tables.profiles]\n", follow));
}

/// Maximum attempts to observe a backup that reads only changed items. If a node is slow for a
/// second, the backup switches to another replica, which may return extra items.
const RUNS: usize = 20;

fn later_runs(tables: &str) {
    let cluster = Cluster::start(3, Plan::with(tables));
    let place = Place::new(&cluster);
    let put = |number: usize, value: &str| {
        // Write to all replicas, because a backup rereads items on which the replicas differ.
        let path = format!("{}?w=all", item("profiles", format!("p{number}")));
        cluster.at(number % 3).put(&path, value.to_owned()).is(204);
    };
    (0..200).for_each(|number| put(number, "first"));
    place.run(&["backup", "all.backup", "--keep", "30d"], 0);
    let first = query(&place.file(), "SELECT finished_at FROM backups").remove(0);
    let idle = (1..=RUNS).find(|_| {
        let idle = place.run(&["backup", "all.backup"], 0);
        assert_eq!((&idle["changed"], &idle["items"]), (&json!(0), &json!(200)));
        idle["read"] == 0
    });
    let idle = idle.expect("a run that reads nothing when nothing has changed");
    let one = (1..=RUNS).find(|run| {
        put(199, &format!("second {run}"));
        let one = place.run(&["backup", "all.backup"], 0);
        assert_eq!(one["changed"], 1);
        one["read"].as_u64().expect("a number") < 10
    });
    let one = one.expect("a run that reads few items for one that has changed");
    (0..5).for_each(|number| put(number, "second"));
    for number in 5..8 {
        cluster.at(0).delete(&item("profiles", format!("p{number}"))).is(204);
    }
    put(200, "new");
    let second = place.run(&["backup", "all.backup"], 0);
    assert_eq!(
        (&second["changed"], &second["gone"], &second["items"]),
        (&json!(6), &json!(3), &json!(198)),
    );
    // A table with a change feed is backed up without comparing checksums.
    let compared = query(&place.file(), "SELECT value FROM notes WHERE name = 'sums_of'");
    let is_compared = compared[0].contains("profiles");
    assert_eq!(is_compared, !tables.contains("changes = "), "{compared:?}");
    let third = place.run(&["backup", "all.backup", "--full"], 0);
    assert_eq!((&third["changed"], &third["gone"]), (&json!(0), &json!(0)));
    let checked = place.run(&["backup", "verify", "all.backup"], 0);
    assert_eq!(
        (&checked["backups"], &checked["earlier_items"]),
        (&json!(3 + idle + one), &json!(8 + one))
    );

    place.run(&["restore", "all.backup", "--table", "profiles", "--as", "now"], 0);
    let then = ["restore", "all.backup", "--table", "profiles", "--as", "then", "--at", &first];
    place.run(&then, 0);
    let value = |table: &str, key: &str| {
        let reply = cluster.at(1).get(&item(table, key));
        (reply.status.as_u16(), reply.text())
    };
    assert_eq!(value("now", "p0"), (200, "second".into()));
    assert_eq!(value("now", "p5").0, 404);
    assert_eq!(value("then", "p0"), (200, "first".into()));
    assert_eq!(value("then", "p5"), (200, "first".into()));
    assert_eq!(value("then", "p200").0, 404);

    // A dropped table stays in the backup until it is removed with `--forget`.
    cluster.at(0).delete("/v1/tables/profiles?confirm=profiles").is(204);
    cluster.at(0).delete("/v1/tables/then?confirm=then").is(204);
    let missing = place.run(&["backup", "all.backup"], 0);
    assert_eq!(missing["missing"], json!(["profiles"]));
    let other = Cluster::start(1, Plan::default());
    let back = Place::new(&other);
    let file = place.file();
    let all = ["restore", file.to_str().expect("a path"), "--all"];
    let restored = back.run(&all, 0);
    assert_eq!(restored["gone"], json!(["profiles"]));
    other.at(0).get("/v1/tables/profiles").is(404);
    place.run(&["restore", "all.backup", "--table", "profiles", "--as", "profiles"], 0);
    assert_eq!(items(&cluster, "profiles").len(), 2 * 198);
    place.fails(&["backup", "all.backup", "--forget", "profiles"], 1, "not forgotten");
    cluster.at(0).delete("/v1/tables/profiles?confirm=profiles").is(204);
    place.run(&["backup", "all.backup", "--forget", "profiles"], 0);
    let left = query(&place.file(), "SELECT DISTINCT table_name FROM items");
    assert_eq!(left, ["now"]);
    place.run(&["backup", "verify", "all.backup"], 0);
}

#[test]
fn items_come_back_into_a_live_table() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    fill(&cluster);
    let place = Place::new(&cluster);
    place.run(&["backup", "all.backup"], 0);
    let alice = item("profiles", "alice");
    cluster.at(0).put(&alice, "worse").is(204);
    let cart = item("carts", "alice");
    cluster.at(0).operate(&cart, json!({"remove": "apple"}));
    cluster.at(0).operate(&cart, json!({"add": "plum"}));
    cluster.at(0).operate(&item("counters", "visits"), json!({"add": 5}));
    let second = format!("{}/2", item("events", "alice"));
    cluster.at(0).delete(&second).is(204);

    let into = |table: &str, key: &str, more: &[&str]| {
        let first = ["restore", "all.backup", "--table", table, "--key", key, "--into", table];
        place.run(&[&first[..], more].concat(), 0)["items"].clone()
    };
    let shown = into("profiles", "alice", &["--dry-run"]);
    assert_eq!(shown[0]["done"], "written");
    assert_eq!(cluster.at(1).get(&alice).text(), "worse", "a dry run writes nothing");
    into("profiles", "alice", &[]);
    assert_eq!(
        cluster.at(1).get(&alice).is(200).text(),
        "{\"n\": 1.50,\n \"pi\": 3.14159265358979323846}"
    );
    assert_eq!(into("profiles", "alice", &[])[0]["done"], "is the same now");
    into("carts", "alice", &[]);
    let now = cluster.at(1).get(&cart).is(200).document();
    assert_eq!(now, json!({"apple": 2, "pear": 1, "plum": 1}));
    into("counters", "visits", &[]);
    assert_eq!(cluster.at(1).get(&item("counters", "visits")).document(), json!(7));
    let events = into("events", "alice", &["--sort-key", "2"]);
    assert_eq!(events.as_array().map(Vec::len), Some(1), "{events}");
    assert_eq!(cluster.at(1).get(&second).is(200).text(), "two");
    into("raw", "conflict", &[]);
    assert_eq!(cluster.at(2).siblings(&item("raw", "conflict")).len(), 2);
    let nobody = ["restore", "all.backup", "--table", "raw", "--key", "nobody", "--into", "raw"];
    place.fails(&nobody, 3, "no item raw/nobody");
}

#[test]
fn a_backup_beside_operations_is_of_some_moment_of_its_run() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let place = Place::new(&cluster);
    let (counted, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for node in 0..3 {
            let (cluster, counted, is_over) = (&cluster, &counted, &is_over);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    cluster.at(node).operate(&item("counters", "visits"), json!({"add": 1}));
                    counted.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        until("some were counted", || counted.load(Ordering::Relaxed) > 20);
        let before = counted.load(Ordering::Relaxed);
        place.run(&["backup", "all.backup"], 0);
        // Each thread may have one increment that is stored but not yet counted.
        let after = counted.load(Ordering::Relaxed) + 3;
        is_over.store(true, Ordering::Relaxed);
        let kept = query(&place.file(), "SELECT value FROM items").remove(0);
        let kept: u64 = kept.parse().expect("a number");
        assert!((before..=after).contains(&kept), "{before} <= {kept} <= {after}");
        place.run(&["restore", "all.backup", "--table", "counters", "--as", "back"], 0);
        let next = cluster.at(1).operate(&item("back", "visits"), json!({"add": 1}));
        assert_eq!(next, json!(kept + 1));
    });
}

#[test]
fn what_was_deleted_comes_back_alone() {
    let cluster = Cluster::start(3, Plan::with("[tables.raw]\n"));
    let place = Place::new(&cluster);
    let path = item("raw", "a");
    cluster.at(0).put(&path, "value").is(204);
    place.run(&["backup", "all.backup"], 0);
    for _ in 0..2 {
        cluster.at(1).delete(&path).is(204);
        place.run(&["restore", "all.backup", "--all"], 0);
        // The restored value must not have its own tombstone as a sibling.
        assert_eq!(cluster.at(2).get(&path).is(200).text(), "value");
    }
}
