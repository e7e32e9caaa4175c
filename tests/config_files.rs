//! Tests edits and drift of the tables in config files, and `kinfold config diff` and `apply`.

use std::fs;

use serde_json::json;

use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, ResponseExt, item_url, read_module, wait_until,
};

/// The tables of a cluster for [`assert_outdated_file_changes_nothing`].
pub const TABLES: &str = "[tables.carts]\nreconciler = 'cart-union'";

/// Starts three nodes that can reload their files.
fn start_detached(tables: &str) -> Cluster {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(tables));
    cluster.nodes.iter().for_each(|node| node.set_launch(LaunchOptions::detached()));
    cluster.start_all();
    cluster
}

/// Replaces node c with one whose file differs, and asserts that this causes only drift.
pub fn assert_outdated_file_changes_nothing(cluster: &Cluster) {
    let (cart, node) = (item_url("carts", "ada"), &cluster.nodes[2]);
    cluster.client(0).put(&cart, r#"{"apple":1}"#).assert_status(204);
    cluster.client(1).put(&cart, r#"{"pear":1}"#).assert_status(204);
    let table = cluster.client(0).get("/v1/tables/carts").json_body();

    node.kill9();
    node.wipe_data();
    node.configure(
        &cluster.seeds(),
        "[tables.carts]\nreconciler = 'lww'\nw = 1\nexpire_after = '1h'",
    );
    node.start_and_wait();
    node.wait_for_log("tables.carts.reconciler is lww in the file, but cart-union in the cluster");
    assert_eq!(node.metric("kinfold_config_drift "), 3.0);
    let series =
        r#"kinfold_config_drift_info{key="tables.carts.w",file_value="1",cluster_value="quorum"}"#;
    assert_eq!(node.metric(series), 1.0);

    assert!(cluster.wait_healthy());
    node.http().put(&cart, r#"{"fig":1}"#).assert_status(204);
    assert_eq!(node.http().get_text(&cart), r#"{"apple":1,"fig":1,"pear":1}"#);
    assert_eq!(cluster.client(0).get("/v1/tables/carts").json_body(), table);
}

#[test]
fn outdated_file_of_a_new_node_is_reported_as_drift() {
    let cluster = start_detached(TABLES);
    assert_outdated_file_changes_nothing(&cluster);
    wait_until("another node reports the drift", || {
        let line = "config drift on c: tables.carts.w is 1 in the file, but quorum in the cluster";
        cluster.nodes[0].cli(&["cluster", "status"]).assert_exit_code(0).text().contains(line)
    });

    cluster.nodes[2].configure(&cluster.seeds(), TABLES);
    cluster.nodes[2].reload();
    cluster.nodes[2].wait_for_log("matches the cluster again");
    assert_eq!(cluster.nodes[0].try_cluster_status().expect("a status").get("config_drift"), None);
}

#[test]
fn edit_applies_once_and_has_the_warnings_of_the_api() {
    let cluster = start_detached("[tables.t]");
    let edit = |node: usize, settings: &str| {
        cluster.nodes[node].configure(&cluster.seeds(), &format!("[tables.t]\n{settings}"));
        cluster.nodes[node].reload();
    };
    let patch = |settings: &'static str| {
        cluster.client(2).patch("/v1/tables/t", settings).assert_status(200)
    };

    patch(r#"{"max_siblings":7}"#);
    edit(0, "max_siblings = 100");
    cluster.wait_for_table("t", &json!({"max_siblings": 100}));
    patch(r#"{"max_siblings":7}"#);
    edit(1, "max_siblings = 100\nn = 5\nw = 4");
    cluster.wait_for_table("t", &json!({"max_siblings": 7, "n": 5, "w": 4}));

    let response = patch(r#"{"n":5,"w":4}"#).json_body();
    for warning in response["warnings"].as_array().expect("warnings") {
        cluster.nodes[1].wait_for_log(warning.as_str().expect("text"));
    }
}

#[test]
fn diff_and_apply_deploy_a_file() {
    let tables = "[tables.other]\n[tables.t]\nn = 1\nmax_siblings = 7";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(tables));
    let path = cluster.dir().join("cluster.toml");
    let run = |text: &str, arguments: &[&str]| {
        fs::write(&path, text).expect("a config file");
        cluster.nodes[0].cli(&[&["config"], arguments, &[path.to_str().expect("UTF-8")]].concat())
    };
    let install = |module| {
        fs::write(cluster.dir().join("m.wasm"), read_module(module)).expect("a module file")
    };
    let file = "reconcilers.mine.path = 'm.wasm'\n\
                tables.bags = { n = 1, reconciler = 'mine' }\n\
                tables.locks = { consistency = 'strict', indexes = { by_owner = '/owner' } }\n\
                tables.t.max_value_bytes = '1KiB'\n";
    install("released/cart-union.wasm");

    // A file with a mistake changes nothing.
    for (mistake, reason) in [
        ("tables.t.sort_keys = true", "sort_keys is fixed"),
        ("tables.t.w = 2", "n is 1"),
        ("tables.z.reconciler = 'absent'", "no module absent"),
        ("tables.z = { reconciler = 'json', reconciler_options.fields.'/a' = 'summ' }", "summ"),
        ("tables.z = { reconciler = 'mine', reconciler_options.a = 1 }", "takes no options"),
        ("tables.z = { reconciler = 'mine', reconciler_options.a = [2027-01-01] }", "no dates"),
        ("tables.z.json_schema.maximum = inf", "finite"),
    ] {
        run(&format!("{file}{mistake}"), &["apply", "--yes"]).assert_fails(2, reason);
    }
    run(file, &["apply", "--confirm", "other"]).assert_fails(2, "no such table or module");
    let report = run(file, &["diff", "--json"]).assert_fails(7, "config apply").json();
    let expected = json!({"key": "tables.t.max_value_bytes", "file": "1024", "cluster": "1048576"});
    assert_eq!(report["differences"][3], expected, "{report}");

    run(file, &["apply"]).assert_exit_code(0);
    run(file, &["diff"]).assert_exit_code(0);
    cluster.wait_for_table("t", &json!({"max_value_bytes": 1024, "max_siblings": 7, "n": 1}));
    cluster.client(0).get("/v1/tables/other").assert_status(200);

    // Each change that affects stored items needs its own confirmation.
    for (table, value) in [("bags", r#"{"apple":1}"#), ("bags", r#"{"pear":1}"#), ("t", "1")] {
        cluster.client(0).put(&item_url(table, "k"), value).assert_status(204);
    }
    install("released/lww.wasm");
    let file = format!("{file}tables.t.reconciler = 'or-set'");
    for (confirmed, other) in [("t", "--confirm mine"), ("mine", "--confirm t")] {
        run(&file, &["apply", "--confirm", confirmed])
            .assert_code_only(4)
            .assert_stderr_contains(other);
        let report = run(&file, &["diff", "--json"]).assert_exit_code(7).json();
        assert_eq!(report["differences"].as_array().map(Vec::len), Some(2), "nothing was changed");
    }
    run(&file, &["apply", "--yes"]).assert_exit_code(0);
    run(&file, &["diff"]).assert_exit_code(0);

    install("released/cart-union.wasm");
    let file = format!("{file}\ntables.t.max_actors = 9");
    run(&file, &["apply"]).assert_fails(2, "earlier version of the module mine");
    cluster.wait_for_table("t", &json!({"max_actors": 20}));
    run(&file, &["apply", "--confirm", "mine"]).assert_exit_code(0);
    run(&file, &["diff"]).assert_exit_code(0);
}

#[test]
fn apply_makes_the_same_edit_as_a_reload() {
    let cluster = start_detached("[tables.t]\nreconciler = 'or-set'\nmax_actors = 9");
    let (node, path) = (&cluster.nodes[0], cluster.dir().join("a/node.toml"));
    let edit =
        |settings: &str| node.configure(&cluster.seeds(), &format!("[tables.t]\n{settings}"));
    let run = |arguments: &[&str]| {
        node.cli(&[&["config"], arguments, &[path.to_str().expect("UTF-8")]].concat())
    };
    let operations = format!("{}/operations?w=3", item_url("t", "k"));
    cluster.client(0).post(&operations, r#"{"add":"red"}"#).assert_status(200);

    // The reload after `apply` repeats neither the addition nor the removal.
    edit("reconciler = 'or-set'\nexpire_after = '1h'");
    run(&["apply", "--yes"]).assert_exit_code(0);
    cluster.wait_for_table("t", &json!({"expire_after": "1h", "max_actors": 20}));
    let patch = r#"{"expire_after":null,"max_actors":7}"#;
    cluster.client(0).patch("/v1/tables/t", patch).assert_status(200);
    edit("reconciler = 'or-set'\nexpire_after = '1h'\nmax_siblings = 5");
    node.reload();
    cluster.wait_for_table("t", &json!({"expire_after": null, "max_actors": 7, "max_siblings": 5}));

    // A rejected removal is drift, and the logged remedy applies it.
    cluster.expect_errors(&["was rejected"]);
    edit("expire_after = '1h'\nmax_siblings = 5");
    node.reload();
    node.wait_for_log("--confirm t");
    node.wait_for_log("tables.t.reconciler is not set in the file, but or-set in the cluster");
    assert!(run(&["diff"]).assert_exit_code(7).text().contains("tables.t.reconciler"));
    run(&["apply", "--confirm", "t"]).assert_exit_code(0);
    node.wait_for_log("matches the cluster again");
    edit("expire_after = '1h'\nmax_siblings = 6");
    node.reload();
    cluster.wait_for_table("t", &json!({"reconciler": "none", "max_siblings": 6, "max_actors": 7}));
}

#[test]
fn reverting_a_partial_file_restores_only_what_it_declared() {
    let cluster = start_detached("[tables.t]\nmax_siblings = 7\nmax_actors = 9");
    let run = |command: &str, name: &str, text: &str| {
        let path = cluster.dir().join(name);
        fs::write(&path, text).expect("a config file");
        cluster.nodes[0].cli(&["config", command, path.to_str().expect("UTF-8")])
    };
    let (good, bad) =
        ("tables.t.r = 1", "[tables.t]\nr = 1\nw = 3\nmax_actors = 5\nexpire_after = '1h'");
    run("apply", "other.toml", "tables.t.max_value_bytes = 500").assert_exit_code(0);
    run("apply", "tables.toml", bad).assert_exit_code(0);
    run("diff", "tables.toml", "tables.u = {}").assert_stderr_contains("no longer has the table");
    assert!(run("diff", "tables.toml", good).assert_code_only(7).text().contains("expire_after"));

    run("apply", "tables.toml", good)
        .assert_stderr_contains("a read can miss an acknowledged write")
        .assert_stderr_contains("max_value_bytes was declared by other.toml");
    let expected = json!({
        "r": 1, "w": "quorum", "expire_after": null, "max_actors": 9, "max_siblings": 7,
        "max_value_bytes": 500,
    });
    cluster.wait_for_table("t", &expected);
    run("diff", "tables.toml", good).assert_exit_code(0);
    assert_eq!(cluster.nodes[0].metric("kinfold_config_drift "), 0.0);

    // A restore creates its tables like this, without the file that had declared them.
    cluster.client(0).create_table("restored", json!({"n": 1, "expire_after": "1h"}));
    run("apply", "earlier.toml", "tables.restored.n = 1").assert_stderr_contains(
        "tables.restored.expire_after was set through the API or by a restore",
    );
}

#[test]
fn setting_of_a_replaced_canary_is_drift() {
    let cluster = start_detached("[tables.t]");
    cluster.nodes[2].configure(&cluster.seeds(), "[tables.t]\nexpire_after = '1h'");
    cluster.nodes[2].reload();
    cluster.nodes[0].wait_for_log("tables.t.expire_after is not set in the file, but 1h");
    assert_eq!(cluster.nodes[0].metric("kinfold_config_drift "), 1.0);
    let path = cluster.dir().join("a/node.toml");
    cluster.nodes[0].cli(&["config", "apply", path.to_str().expect("UTF-8")]).assert_exit_code(0);
    cluster.nodes[0].wait_for_log("matches the cluster again");
}
