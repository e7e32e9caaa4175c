//! Tests modules that a config file names, and their logs.

use std::fs;

use crate::common::{
    Cluster, ClusterConfig, ResponseExt, item_url, prebuilt_module_path, read_module, run_offline,
    wait_for_response, wait_until,
};

const CONFIG: &str = r#"
[reconcilers.mine]
path = "merge.wasm"

[tables.bags]
reconciler = "mine"

[tables.waiting]
reconciler = "later"
"#;

#[test]
fn config_file_deploys_a_module_but_never_replaces_it() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(CONFIG));
    let install = |node: usize, module: &str| {
        let path = cluster.dir().join(&cluster.nodes[node].name).join("merge.wasm");
        fs::write(path, read_module(module)).expect("a module file");
    };
    (0..3).for_each(|node| install(node, "released/cart-union.wasm"));
    cluster.start_all();
    let bag = item_url("bags", "bob");
    cluster.client(0).put(&bag, r#"{"apple":1}"#).assert_status(204);
    cluster.client(1).put(&bag, r#"{"pear":2}"#).assert_status(204);
    let merged = r#"{"apple":1,"pear":2}"#;
    assert_eq!(cluster.client(2).get(&bag).text(), merged);

    // A table waits for its module, without affecting other table names.
    let item = item_url("waiting", "k");
    let detail = cluster.client(0).put(&item, "trap").assert_error(503, "not_ready");
    assert!(detail.contains("later"), "{detail}");
    cluster.client(0).get(&item_url("other", "k")).assert_error(404, "no_such_table");
    cluster.client(0).upload_module("later", "test/misbehave.wasm");
    for node in [0, 1] {
        wait_for_response(204, || cluster.client(node).put(&item, "trap"));
    }

    // Node a reports the trap on node b, and names the node that is down.
    wait_until("the module traps", || {
        let reply = cluster.client(1).get(&item);
        reply.header("kinfold-reconcile-error").is_some_and(|error| error.contains("trap"))
    });
    cluster.nodes[2].kill9();
    let logs = cluster.nodes[0].cli(&["reconciler", "logs", "later"]);
    let is_trap = |line: &str| line.contains(" b ") && line.contains("failure waiting/k: ");
    assert!(logs.text().lines().any(is_trap), "{}", logs.text());
    logs.assert_stderr_contains("node c is unreachable");

    cluster.nodes[2].wipe_data();
    install(2, "released/lww.wasm");
    cluster.restart(2);
    cluster.nodes[2].wait_for_log("differs from the cluster's module mine");
    assert_eq!(cluster.client(2).get(&bag).text(), merged);
}

#[test]
fn module_is_checked_for_each_table_of_a_config_file() {
    let config = "[reconcilers.mine]\npath = 'merge.wasm'\n\
                  [tables.peaks]\nreconciler = 'mine'\nn = 1\n\
                  [tables.totals]\nreconciler = 'mine'\nn = 1\n";
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(config));
    let (node, module) = (&cluster.nodes[0], read_module("test/accounts/by_key.wasm"));
    fs::write(cluster.dir().join(&node.name).join("merge.wasm"), module).expect("a module file");
    cluster.expect_errors(&["was rejected"]);
    cluster.start_all();
    node.wait_for_log("not idempotent with the keys, options or values of the table totals");
    wait_for_response(204, || node.http().put(&item_url("peaks", "k"), "1"));
    node.http().put(&item_url("totals", "k"), "1").assert_error(404, "no_such_table");
}

#[test]
fn check_accepts_samples_with_a_byte_order_mark_and_names_skipped_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, text) in [("a", "{\"fig\":1}"), ("marked", "\u{feff}{\"nut\":2}"), ("wrong", "[")] {
        fs::write(dir.path().join(format!("{name}.json")), text).expect("a file");
    }
    let (module, samples) = (prebuilt_module_path("cart-union.wasm"), dir.path().to_string_lossy());
    let output =
        run_offline(&["reconciler", "check", &module, "--samples", &samples, "--cases", "20"]);
    let report = output.assert_exit_code(0).text();
    assert!(report.contains("wrong.json was skipped") && !report.contains("marked"), "{report}");
}

#[test]
fn config_check_rejects_unusable_module_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = dir.path().join("node.toml");
    fs::write(dir.path().join("unlawful.wasm"), read_module("test/misbehave.wasm"))
        .expect("a file");
    for (path, reason) in [
        ("absent.wasm", "No such file"),
        (".", "not a file"),
        ("node.toml", "not a WebAssembly module"),
        ("unlawful.wasm", "law check"),
    ] {
        fs::write(&config, format!("node.name = 'a'\nreconcilers.mine.path = '{path}'"))
            .expect("a file");
        let output = run_offline(&["config", "check", config.to_str().expect("UTF-8")]);
        let error = output.assert_code_only(2).stderr;
        assert!(error.contains("reconcilers.mine.path") && error.contains(reason), "{error}");
    }
}
