//! Tests `kinfold dev --nodes`, which applications use as a test fixture.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::{Value, json};

use super::{CommandOutput, cli_command};
use crate::common::{
    DevCluster, HttpClient, ResponseExt, cancel_kill_on_exit, item_url, kill_on_exit,
    kinfold_command, prebuilt_module_path, run_offline, signals, wait_for_child, wait_until,
};

/// Runs `test` against a single dev node.
fn with_one_node(dir: &Path, options: &[&str], test: impl FnOnce(&HttpClient)) {
    with_dev(dir, options, |cluster_info| {
        let endpoint = cluster_info["nodes"][0]["endpoint"].as_str().expect("a URL");
        test(&HttpClient::new(&[endpoint.trim_start_matches("http://").to_owned()]));
    });
}

/// Starts one dev node per site with temporary files and cache under `dir`, passes the command's
/// output to `test`, and stops the nodes.
fn with_dev(dir: &Path, options: &[&str], test: impl FnOnce(&Value)) {
    let mut command = kinfold_command(&["dev", "--nodes", "1"]);
    command.args(options).env("TMPDIR", dir).env("XDG_CACHE_HOME", dir.join("caches"));
    let mut dev = DevCluster::start(&mut command);
    assert_eq!(dev.info["nodes"].as_array().map(Vec::len), Some(1), "{}", dev.info);
    test(&dev.info);
    dev.stop();
    let data_dir = dev.info["data_dir"].as_str().expect("a directory");
    assert!(data_dir.starts_with(dir.to_str().expect("text")) && !Path::new(data_dir).exists());
}

/// Returns the path and inode of each file in the compiled-module cache.
fn compiled_file_inodes(dir: &Path) -> BTreeMap<String, u64> {
    let files = std::fs::read_dir(dir.join("caches/kinfold/compiled")).expect("a cache");
    let files = files.map(|file| file.expect("a file"));
    files
        .map(|file| {
            let inode = file.metadata().expect("the entry exists").ino();
            (file.path().display().to_string(), inode)
        })
        .collect()
}

#[test]
fn built_in_module_is_compiled_when_a_table_first_uses_it() {
    let dir = tempfile::tempdir().unwrap();
    with_one_node(dir.path(), &["--empty"], |node| {
        node.create_table("plain", json!({"n": 1}));
        node.put(&item_url("plain", "k"), "1").assert_status(204);
        node.get("/v1/reconcilers/or-cart").assert_status(200);
        assert_eq!(compiled_file_inodes(dir.path()), BTreeMap::new());

        node.create_table("carts", json!({"n": 1, "reconciler": "or-cart"}));
        let cart = node.apply_operation(&item_url("carts", "alice"), json!({"add": "apple"}));
        assert_eq!(cart, json!({"apple": 1}));
        assert_eq!(compiled_file_inodes(dir.path()).len(), 1);
    });
}

#[test]
fn dev_node_serves_immediately_and_reuses_compiled_modules() {
    let dir = tempfile::tempdir().unwrap();
    with_one_node(dir.path(), &[], |node| {
        node.put(&item_url("profiles", "alice"), "{}").assert_status(204);
        let cart = node.apply_operation(&item_url("carts", "alice"), json!({"add": "apple"}));
        assert_eq!(cart, json!({"apple": 1}));
    });
    let initial_cache = compiled_file_inodes(dir.path());
    assert!(!initial_cache.is_empty());
    with_one_node(dir.path(), &[], |node| {
        node.get(&item_url("profiles", "alice")).assert_status(404);
    });
    with_one_node(dir.path(), &["--empty"], |node| {
        node.get("/v1/tables/profiles").assert_status(404);
        node.get("/v1/tables/accounts").assert_status(404);
    });
    assert_eq!(compiled_file_inodes(dir.path()), initial_cache, "nothing is compiled again");
}

#[test]
fn replication_commands_manage_two_secure_dev_sites() {
    let dir = tempfile::tempdir().unwrap();
    // Share the compiled modules of the other tests.
    std::os::unix::fs::symlink(env!("CARGO_TARGET_TMPDIR"), dir.path().join("caches")).unwrap();
    with_dev(dir.path(), &["--sites", "2", "--secure"], |cluster_info| {
        let (first, second) = (&cluster_info["sites"][0], &cluster_info["sites"][1]);
        let text = |value: &Value| value.as_str().expect("text").to_owned();
        let url = |site: &Value| text(&site["nodes"][0]["endpoint"]);
        let run = |site: &Value, line: &str| -> CommandOutput {
            let mut command = cli_command(&url(site), &line.split(' ').collect::<Vec<_>>());
            command.args(["--key-file", &text(&site["key_file"]), "--ca", &text(&site["ca"])]);
            command.output().expect("run command").into()
        };
        let succeed = |site: &Value, line: &str| run(site, line).assert_exit_code(0);

        succeed(first, "put accounts ada 1");
        succeed(second, "put raw both 1");
        wait_until("the write reaches the first site", || {
            run(first, "get raw both").code == Some(0)
        });
        run(second, "put accounts ada 2").assert_fails(4, "read_only");
        for (verb, is_paused) in [("pause", true), ("resume", false)] {
            let status = succeed(first, &format!("replication {verb} site-2 --json")).json();
            assert_eq!(status["paused"], is_paused);
        }

        let key = format!("--source-key-file {}", text(&first["key_file"]));
        let source = format!("--from {} {key} --source-ca {}", url(first), text(&first["ca"]));
        succeed(second, &format!("replication add site-1 {source} --table accounts --table raw"));
        run(second, "replication verify site-1").assert_fails(2, "--source-key-file");
        let verify = format!("replication verify site-1 {key} --json");
        assert_eq!(succeed(second, &verify).json()["tables"][0]["items"], 1);

        run(second, "replication remove site-1").assert_exit_code(4);
        assert!(
            succeed(second, "replication promote site-1").text().starts_with("promoted accounts:")
        );
        succeed(second, "put accounts ada 2");
        run(first, "put accounts ada 3").assert_exit_code(4);

        // Writes at the destination of a one-way replication are differences.
        succeed(first, "table set notes --n 1 --changes 1h");
        succeed(second, &format!("replication add site-1 {source} --table notes"))
            .assert_stderr_contains("stopped replicating raw");
        succeed(second, "put notes extra 1");
        let report = run(second, &verify).assert_exit_code(7).json();
        let expected = json!([{"item": "notes/extra", "kind": "only_in_destination"}]);
        assert_eq!(report["tables"][0]["differences"], expected);

        succeed(second, "replication remove site-1");
        run(second, "replication status site-1").assert_exit_code(3);
        assert_eq!(succeed(second, "replication list --json").json(), json!({"replications": []}));
    });
}

#[test]
#[cfg(target_os = "linux")]
fn signal_during_the_announcement_stops_dev() {
    use std::io::Write;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    // A full output buffer blocks the command while it announces that it is ready.
    let (mut reader, mut stdout) = UnixStream::pair().unwrap();
    stdout.set_nonblocking(true).unwrap();
    while stdout.write(&[0; 4096]).is_ok() {}
    stdout.set_nonblocking(false).unwrap();
    let mut child = cli_command("http://127.0.0.1:1", &["dev", "--nodes", "1", "--port-base", "0"])
        .stdout(OwnedFd::from(stdout))
        .spawn()
        .expect("run command");
    kill_on_exit(&child);
    wait_until("the command writes to stdout", || {
        let call = std::fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap();
        call.starts_with(&format!("{} 0x1 ", libc::SYS_write))
    });
    signals::terminate(&child);
    std::thread::spawn(move || std::io::copy(&mut reader, &mut std::io::sink()));
    assert_eq!(wait_for_child(&mut child).code(), Some(0));
    cancel_kill_on_exit(&child);
}

#[test]
fn dev_rejects_data_dir_of_larger_cluster() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("b")).unwrap();
    let data_dir = dir.path().to_str().expect("text");
    let arguments = ["dev", "--nodes", "1", "--port-base", "0", "--data-dir", data_dir];
    run_offline(&arguments).assert_code_only(2).assert_stderr_contains("--nodes 2");
}

#[test]
fn dev_deploys_the_tables_and_modules_of_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tables.toml");
    let options = ["--config", file.to_str().expect("text")];
    std::fs::copy(prebuilt_module_path("cart-union.wasm"), dir.path().join("mine.wasm")).unwrap();
    let tables = "[tables.bags]\nreconciler = \"mine\"\nn = 3\nw = 3\n\
                  [tables.locks]\nconsistency = \"strict\"\n[tables.plain]\n";
    std::fs::write(&file, format!("{tables}[reconcilers.mine]\npath = \"mine.wasm\"\n")).unwrap();
    with_one_node(dir.path(), &options, |node| {
        for table in ["bags", "locks", "plain"] {
            node.put(&item_url(table, "ann"), r#"{"fig":1}"#).assert_status(204);
        }
        node.put(&item_url("bags", "ann"), r#"{"nut":1}"#).assert_status(204);
        let bag = node.get(&item_url("bags", "ann")).assert_status(200).json_body();
        assert_eq!(bag, json!({"fig": 1, "nut": 1}));
        node.get("/v1/tables/profiles").assert_status(404);
    });

    // The command fails rather than start without a table.
    std::fs::write(&file, tables).unwrap();
    let command = [&["dev", "--nodes", "1", "--port-base", "0"], &options[..]].concat();
    run_offline(&command).assert_fails(2, "the cluster has no module mine");
}
