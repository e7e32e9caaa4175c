//! Tests the contents of a backup file, and that a restore reproduces all data.

use serde_json::json;

use super::{BackupFixture, TABLE_CONFIG, query, table_contents};
use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url};
use kinfold_client::Request;

const TABLE_NAMES: [&str; 6] = ["profiles", "raw", "events", "baskets", "carts", "counters"];

/// Writes every kind of item: text, binary, siblings, sort keys, CRDT states and items with a TTL.
fn populate(cluster: &Cluster) {
    let put = |table: &str, key: &[u8], value: &[u8], content_type: &'static str| {
        let request = Request::put(item_url(table, key), value.to_vec());
        let request = with_header(request, "content-type", content_type);
        cluster.client(0).send(request).assert_status(204);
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
    let right = Request::put(item_url("raw", "conflict"), "right");
    let right = with_header(right, "content-type", "text/plain");
    cluster.client(1).send(right).assert_status(204);
    let expiring_path = format!("{}?expires=30d", item_url("raw", "ends"));
    cluster.client(0).put(&expiring_path, "later").assert_status(204);
    for (sort_key, value) in [("1", "one"), ("%FF%00", "bytes"), ("2", "two")] {
        let path = format!("{}/{sort_key}", item_url("events", "alice"));
        cluster.client(0).put(&path, value).assert_status(204);
    }
    for (node, value) in [(0, r#"{"apple":1}"#), (1, r#"{"pear":2}"#)] {
        put("baskets", b"solo", b"{\"fig\":1}", "application/json");
        let request = Request::put(item_url("baskets", "two"), value);
        let request = with_header(request, "content-type", "application/json");
        cluster.client(node).send(request).assert_status(204);
    }
    cluster
        .client(0)
        .apply_operation(&item_url("carts", "alice"), json!({"add": "apple", "quantity": 2}));
    cluster.client(1).apply_operation(&item_url("carts", "alice"), json!({"add": "pear"}));
    cluster.client(2).apply_operation(&item_url("counters", "visits"), json!({"add": 7}));
    cluster.client(0).put(&item_url("raw", "deleted"), "x").assert_status(204);
    cluster.client(0).delete(&item_url("raw", "deleted")).assert_status(204);
}

#[test]
fn full_restore_into_smaller_cluster() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    populate(&cluster);
    let fixture = BackupFixture::new(&cluster);
    let file = fixture.backup_path();
    let report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!((&report["items"], &report["gone"]), (&json!(14), &json!(0)), "{report}");
    let verification = fixture.run(&["backup", "verify", "all.backup", "--max-age", "1h"], 0);
    assert_eq!(verification["items"], 14);

    // The backup is a plain SQLite database that can be queried directly.
    let query_text = |sql: &str| query(&file, sql).join("\n");
    let value_sql = "SELECT value FROM items WHERE partition_key = 'alice' AND table_name = ";
    assert_eq!(
        query_text(&format!("{value_sql} 'profiles'")),
        "{\"n\": 1.50,\n \"pi\": 3.14159265358979323846}"
    );
    assert_eq!(query_text(&format!("{value_sql} 'carts'")), r#"{"apple":2,"pear":1}"#);
    assert_eq!(query_text("SELECT count(*) FROM json_items WHERE value ->> 'fig' = 1"), "1");
    let conflict_sql = "SELECT json_array_length(conflict), siblings, value FROM items
                    WHERE partition_key = 'conflict'";
    assert_eq!(query_text(conflict_sql), "2|2|");
    let binary_columns_sql =
        "SELECT partition_key, partition_key_bytes, value, value_bytes, content_type
                 FROM items WHERE partition_key_bytes IS NOT NULL";
    assert_eq!(query_text(binary_columns_sql), "|[ff, 00, 01]||[00, ff]|image/png");
    assert_eq!(query_text("PRAGMA journal_mode"), "delete");
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).expect("a file"));
    assert_eq!(mode & 0o777, 0o600, "the backup must be private to its owner");

    let old_context = cluster.client(0).get(&item_url("profiles", "alice")).assert_status(200);
    let old_context = old_context.context().expect("a context").to_owned();
    let target = Cluster::start(1, ClusterConfig::default());
    let target_fixture = BackupFixture { endpoints: target.seeds().join(","), ..fixture };
    let dry_run = target_fixture.run(&["restore", "all.backup", "--all", "--dry-run"], 0);
    let table_list = target.client(0).get("/v1/tables").json_body();
    assert_eq!(table_list["tables"], json!([]), "a dry run creates no tables");
    // A restore replaces an empty table, unless the table is protected.
    let set_protection = |is_enabled: bool| {
        let settings = json!({"n": 1, "deletion_protection": is_enabled});
        target.client(0).put("/v1/tables/carts", settings.to_string())
    };
    set_protection(true).assert_status(201);
    target_fixture.assert_fails(&["restore", "all.backup", "--all"], 1, "nothing was restored");
    set_protection(false).assert_status(200);
    let restore_report = target_fixture.run(&["restore", "all.backup", "--all"], 0);
    assert_eq!(dry_run["tables"], restore_report["tables"]);
    // Causal contexts from the original table are invalid for the restored table, despite the same
    // name.
    let delete = Request::delete(item_url("profiles", "alice"));
    let rejection = target.client(0).send(with_header(delete, "kinfold-context", &old_context));
    assert_eq!(rejection.assert_status(400).problem().code, "invalid_context");
    assert_eq!(restore_report["tables"].as_array().map(Vec::len), Some(TABLE_NAMES.len()));
    // The replication factor is reduced to the cluster size, so that reads can reach a quorum.
    assert_eq!(restore_report["tables"][0]["n"], 1);
    for table in TABLE_NAMES {
        assert_eq!(table_contents(&target, table), table_contents(&cluster, table), "{table}");
    }
    // CRDT operations continue from the restored state.
    let visits =
        target.client(0).apply_operation(&item_url("counters", "visits"), json!({"add": 1}));
    assert_eq!(visits, json!(8));
    let cart =
        target.client(0).apply_operation(&item_url("carts", "alice"), json!({"remove": "pear"}));
    assert_eq!(cart, json!({"apple": 2}));
    // A backup file cannot be updated from a different cluster.
    target_fixture.assert_fails(&["backup", "all.backup"], 1, "another cluster");
    // A restore does not overwrite tables that contain items.
    target_fixture.assert_fails(&["restore", "all.backup", "--all"], 1, "already has items");
}

#[test]
fn incremental_backup_copies_changes_and_retains_history() {
    check_incremental_backups(TABLE_CONFIG);
}

#[test]
fn incremental_backup_uses_change_feed() {
    let change_feed_config = "[tables.profiles]\nchanges = \"7d\"\n";
    check_incremental_backups(&TABLE_CONFIG.replace("[tables.profiles]\n", change_feed_config));
}

/// Maximum attempts to observe a backup that reads only changed items. If a node is slow for a
/// second, the backup switches to another replica, which may return extra items.
const MAX_ATTEMPTS: usize = 20;

fn check_incremental_backups(tables: &str) {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(tables));
    let fixture = BackupFixture::new(&cluster);
    let put = |number: usize, value: &str| {
        // Write to all replicas, because a backup rereads items on which the replicas differ.
        let path = format!("{}?w=all", item_url("profiles", format!("p{number}")));
        cluster.client(number % 3).put(&path, value.to_owned()).assert_status(204);
    };
    (0..200).for_each(|number| put(number, "first"));
    fixture.run(&["backup", "all.backup", "--keep", "30d"], 0);
    let first_backup_time =
        query(&fixture.backup_path(), "SELECT finished_at FROM backups").remove(0);
    let idle_run = (1..=MAX_ATTEMPTS).find(|_| {
        let idle_run = fixture.run(&["backup", "all.backup"], 0);
        assert_eq!((&idle_run["changed"], &idle_run["items"]), (&json!(0), &json!(200)));
        idle_run["read"] == 0
    });
    let idle_run = idle_run.expect("a run that reads nothing when nothing has changed");
    let single_change_run = (1..=MAX_ATTEMPTS).find(|run| {
        put(199, &format!("second {run}"));
        let single_change_run = fixture.run(&["backup", "all.backup"], 0);
        assert_eq!(single_change_run["changed"], 1);
        single_change_run["read"].as_u64().expect("a number") < 10
    });
    let single_change_run =
        single_change_run.expect("a run that reads few items for one that has changed");
    (0..5).for_each(|number| put(number, "second"));
    for number in 5..8 {
        cluster.client(0).delete(&item_url("profiles", format!("p{number}"))).assert_status(204);
    }
    put(200, "new");
    let second_report = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!(
        (&second_report["changed"], &second_report["gone"], &second_report["items"]),
        (&json!(6), &json!(3), &json!(198)),
    );
    // A table with a change feed is backed up without comparing checksums.
    let checksums = query(&fixture.backup_path(), "SELECT value FROM notes WHERE name = 'sums_of'");
    let has_checksums = checksums[0].contains("profiles");
    assert_eq!(has_checksums, !tables.contains("changes = "), "{checksums:?}");
    let full_backup_report = fixture.run(&["backup", "all.backup", "--full"], 0);
    assert_eq!(
        (&full_backup_report["changed"], &full_backup_report["gone"]),
        (&json!(0), &json!(0))
    );
    let verification = fixture.run(&["backup", "verify", "all.backup"], 0);
    assert_eq!(
        (&verification["backups"], &verification["earlier_items"]),
        (&json!(3 + idle_run + single_change_run), &json!(8 + single_change_run))
    );

    fixture.run(&["restore", "all.backup", "--table", "profiles", "--as", "now"], 0);
    let restore_args = [
        "restore",
        "all.backup",
        "--table",
        "profiles",
        "--as",
        "then",
        "--at",
        &first_backup_time,
    ];
    fixture.run(&restore_args, 0);
    let value = |table: &str, key: &str| {
        let reply = cluster.client(1).get(&item_url(table, key));
        (reply.status.as_u16(), reply.text())
    };
    assert_eq!(value("now", "p0"), (200, "second".into()));
    assert_eq!(value("now", "p5").0, 404);
    assert_eq!(value("then", "p0"), (200, "first".into()));
    assert_eq!(value("then", "p5"), (200, "first".into()));
    assert_eq!(value("then", "p200").0, 404);

    // A dropped table stays in the backup until it is removed with `--forget`.
    cluster.client(0).delete("/v1/tables/profiles?confirm=profiles").assert_status(204);
    cluster.client(0).delete("/v1/tables/then?confirm=then").assert_status(204);
    let report_after_drop = fixture.run(&["backup", "all.backup"], 0);
    assert_eq!(report_after_drop["missing"], json!(["profiles"]));
    let target = Cluster::start(1, ClusterConfig::default());
    let target_fixture = BackupFixture::new(&target);
    let file = fixture.backup_path();
    let restore_all_args = ["restore", file.to_str().expect("a path"), "--all"];
    let restore_report = target_fixture.run(&restore_all_args, 0);
    assert_eq!(restore_report["gone"], json!(["profiles"]));
    target.client(0).get("/v1/tables/profiles").assert_status(404);
    fixture.run(&["restore", "all.backup", "--table", "profiles", "--as", "profiles"], 0);
    assert_eq!(table_contents(&cluster, "profiles").len(), 2 * 198);
    fixture.assert_fails(&["backup", "all.backup", "--forget", "profiles"], 1, "cannot forget");
    cluster.client(0).delete("/v1/tables/profiles?confirm=profiles").assert_status(204);
    fixture.run(&["backup", "all.backup", "--forget", "profiles"], 0);
    let remaining_tables = query(&fixture.backup_path(), "SELECT DISTINCT table_name FROM items");
    assert_eq!(remaining_tables, ["now"]);
    fixture.run(&["backup", "verify", "all.backup"], 0);
}

#[test]
fn single_items_are_restored_into_live_table() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    populate(&cluster);
    let fixture = BackupFixture::new(&cluster);
    fixture.run(&["backup", "all.backup"], 0);
    let alice = item_url("profiles", "alice");
    cluster.client(0).put(&alice, "worse").assert_status(204);
    let cart = item_url("carts", "alice");
    cluster.client(0).apply_operation(&cart, json!({"remove": "apple"}));
    cluster.client(0).apply_operation(&cart, json!({"add": "plum"}));
    cluster.client(0).apply_operation(&item_url("counters", "visits"), json!({"add": 5}));
    let second = format!("{}/2", item_url("events", "alice"));
    cluster.client(0).delete(&second).assert_status(204);

    let restore_into = |table: &str, key: &str, extra_args: &[&str]| {
        let base_args = ["restore", "all.backup", "--table", table, "--key", key, "--into", table];
        fixture.run(&[&base_args[..], extra_args].concat(), 0)["items"].clone()
    };
    let dry_run = restore_into("profiles", "alice", &["--dry-run"]);
    assert_eq!(dry_run[0]["done"], "written");
    assert_eq!(cluster.client(1).get(&alice).text(), "worse", "a dry run writes nothing");
    restore_into("profiles", "alice", &[]);
    assert_eq!(
        cluster.client(1).get_text(&alice),
        "{\"n\": 1.50,\n \"pi\": 3.14159265358979323846}"
    );
    assert_eq!(restore_into("profiles", "alice", &[])[0]["done"], "is the same now");
    assert_eq!(restore_into("carts", "alice", &[])[0]["keeps_later_changes"], true);
    let restored_cart = cluster.client(1).get(&cart).assert_status(200).json_body();
    assert_eq!(restored_cart, json!({"apple": 2, "pear": 1, "plum": 1}));
    assert_eq!(
        restore_into("carts", "alice", &[])[0]["done"],
        "not restored: it keeps changes made since the backup"
    );
    cluster.client(0).delete(&cart).assert_status(204);
    assert_eq!(restore_into("carts", "alice", &[])[0]["keeps_later_changes"], false);
    assert_eq!(cluster.client(1).get(&cart).json_body(), json!({"apple": 2, "pear": 1}));
    assert_eq!(restore_into("counters", "visits", &[])[0]["keeps_later_changes"], false);
    assert_eq!(cluster.client(1).get(&item_url("counters", "visits")).json_body(), json!(7));
    let events = restore_into("events", "alice", &["--sort-key", "2"]);
    assert_eq!(events.as_array().map(Vec::len), Some(1), "{events}");
    assert_eq!(cluster.client(1).get_text(&second), "two");
    restore_into("raw", "conflict", &[]);
    assert_eq!(cluster.client(2).siblings(&item_url("raw", "conflict")).len(), 2);
    let missing_key_args =
        ["restore", "all.backup", "--table", "raw", "--key", "missing", "--into", "raw"];
    fixture.assert_fails(&missing_key_args, 3, "no item raw/missing");
}

#[test]
fn deleted_item_is_restored_without_conflict() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml("[tables.raw]\n"));
    let fixture = BackupFixture::new(&cluster);
    let path = item_url("raw", "a");
    cluster.client(0).put(&path, "value").assert_status(204);
    fixture.run(&["backup", "all.backup"], 0);
    for _ in 0..2 {
        cluster.client(1).delete(&path).assert_status(204);
        fixture.run(&["restore", "all.backup", "--all"], 0);
        // The restored value must not conflict with the tombstone of the earlier delete.
        assert_eq!(cluster.client(2).get_text(&path), "value");
    }
}
