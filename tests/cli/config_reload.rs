//! Tests controlling a running node: config reload on SIGHUP, config validation and draining.

use std::fs;
use std::process::{Command, Stdio};

use kinfold_client::Request;
use serde_json::json;

use super::{cli_command, run_ok};
use crate::common::{
    Cluster, ClusterConfig, KINFOLD_BIN, LaunchOptions, ResponseExt, cancel_kill_on_exit, item_url,
    kill_on_exit, module_cache, output_of, report_skipped, run_offline, signals, wait_for_child,
    wait_until,
};

#[test]
fn sighup_reloads_config() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    cluster.expect_errors(&["config reload failed"]);
    let node = &cluster.nodes[0];
    node.set_launch(LaunchOptions::detached());
    node.start_and_wait();
    let file = cluster.dir().join(&node.name).join("node.toml");
    let text = fs::read_to_string(&file).expect("its config");
    let updated_config =
        text.replace("[node]\n", "[node]\nlog = \"kinfold=debug\"\nweight = 2.0\n");
    fs::write(&file, format!("{updated_config}[tables.more]\nn = 1\n")).expect("write file");
    node.reload();
    wait_until("the table is there", || node.http().get("/v1/tables/more").status == 200);
    let restart_notice = "these changes take effect after a restart: node.weight";
    node.wait_for_log(restart_notice);
    // An invalid config is rejected, and the previous one stays in effect.
    fs::write(&file, "[node]\nname = \"\"\n").expect("write file");
    node.reload();
    node.wait_for_log("keeping the previous config");
    node.http().put(&item_url("more", "k"), "v").assert_status(204);
    fs::write(&file, text).expect("write file");
}

#[test]
fn log_level_changes_without_restart() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let file = cluster.dir().join(&node.name).join("node.toml");
    let text = fs::read_to_string(&file).expect("its config");
    let log = cluster.dir().join("log");
    module_cache::copy_to_node(&node.data_dir());
    let mut process = Command::new("setsid")
        .args([KINFOLD_BIN, "serve", "--config"])
        .arg(&file)
        .env_clear()
        .stderr(fs::File::create(&log).expect("a file"))
        .spawn()
        .expect("run setsid");
    kill_on_exit(&process);
    node.wait_ready();
    fs::write(&file, text.replace("[node]\n", "[node]\nlog = \"kinfold=debug\"\n"))
        .expect("written");
    signals::signal(&process, "HUP");
    wait_until("debug lines are logged", || {
        node.http().get(&item_url("raw", "k"));
        fs::read_to_string(&log).is_ok_and(|log| log.contains("DEBUG"))
    });
    signals::terminate(&process);
    assert_eq!(wait_for_child(&mut process).code(), Some(0));
    cancel_kill_on_exit(&process);
}

#[test]
fn node_exits_when_its_terminal_closes() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let file = cluster.dir().join(&node.name).join("node.toml");
    let binary = KINFOLD_BIN;
    // Under `nohup`, the node would inherit an ignored SIGHUP, and rightly outlive its terminal.
    let command =
        format!("exec env --default-signal=HUP {binary} serve --config {}", file.display());
    module_cache::copy_to_node(&node.data_dir());
    let terminal = Command::new("script")
        .args(["--quiet", "--return", "--command", &command, "/dev/null"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn();
    let Ok(mut terminal) = terminal else {
        report_skipped("`script` not found; it is needed to create a terminal");
        return;
    };
    wait_until("the node is ready", || node.readiness_error().is_none());
    terminal.kill().expect("kill process");
    terminal.wait().expect("wait for process");
    wait_until("the node has exited", || node.http().try_send(Request::get("/healthz")).is_err());
}

#[test]
fn drained_node_fails_readiness_but_serves_requests() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let stdout = run_ok(&cluster, 0, &["cluster", "drain"]).text();
    assert!(stdout.contains("is draining and still serves"), "{stdout}");
    let reason = node.readiness_error().expect("a drained node is not ready");
    assert!(reason.contains("cluster drain --end"), "{reason}");
    let put_response = node.http().put(&item_url("raw", "late"), "v").assert_status(204);
    assert_eq!(put_response.header("connection"), Some("close"));
    run_ok(&cluster, 0, &["cluster", "drain", "--end"]);
    assert_eq!(node.readiness_error(), None);
    let read = node.http().get(&item_url("raw", "late")).assert_status(200);
    assert_eq!(read.header("connection"), None);
    let two_endpoints = format!("{0},{0}", node.endpoint());
    output_of(&mut cli_command(&two_endpoints, &["cluster", "drain"]))
        .assert_fails(2, "--endpoint");
}

#[test]
fn config_check_and_show_work_offline() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("node.toml");
    let path = file.to_str().expect("text");
    fs::write(&file, "\u{feff}[node]\r\nname = \"a\"\r\n[tables.t]\r\nn = 1\r\n").expect("written");
    let stdout = run_offline(&["config", "check", path, "--zone", "z"]).assert_exit_code(0).text();
    assert!(stdout.ends_with("valid, for node a with one table\n"), "{stdout}");
    let output = ["--json", "config", "show", "--config", path, "--zone", "z"];
    let output = run_offline(&output).assert_exit_code(0).json();
    let settings = output["settings"].as_array().expect("a list");
    let find_setting = |key: &str| settings.iter().find(|setting| setting["key"] == key);
    assert_eq!(
        find_setting("node.zone").expect("the entry exists")["from"],
        "--zone or KINFOLD_ZONE"
    );
    assert_eq!(find_setting("tables.t.n").expect("the entry exists")["value"], json!(1));
    fs::write(&file, "[node]\nname = \"a\"\n[access]\nmode = \"warn\"\nsecret_file = \"/none\"\n")
        .expect("written");
    let error_output = run_offline(&["config", "check", path]).assert_exit_code(2);
    let stderr = error_output.stderr;
    assert_eq!(stderr.matches("No such file").count(), 1, "{stderr}");
}

#[test]
fn config_check_accepts_a_file_that_names_no_node() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("tables.toml");
    let check = |text: &str, flags: &[&str]| {
        fs::write(&file, text).expect("written");
        run_offline(&[&["config", "check", file.to_str().expect("text")], flags].concat())
    };
    let tables = "[tables.t]\nn = 3\n";
    let shared =
        format!("{tables}[node]\nlisten = \"0.0.0.0:1\"\n[access]\nsecret_file = \"none\"\n");
    for text in [tables, &shared] {
        let report = check(text, &["--json"]).assert_exit_code(0).json();
        assert_eq!((&report["node"], &report["tables"]), (&json!(null), &json!(["t"])));
    }
    check(&shared, &["--name", "a", "--listen", "127.0.0.1:1"]).assert_fails(2, "No such file");
    check("[tables.t]\nw = 4\n", &[]).assert_fails(2, "line 2: tables.t.w");
    check("[reconcilers.m]\npath = \"none.wasm\"\n", &[]).assert_fails(2, "none.wasm");
}
