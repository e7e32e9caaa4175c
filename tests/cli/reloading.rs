//! Tests controlling a running node: config reload on SIGHUP, config validation and draining.

use std::fs;
use std::process::{Command, Stdio};

use kinfold_client::Request;
use serde_json::json;

use super::{Ran, command, run};
use crate::common::{
    Cluster, Expect, KINFOLD, Launch, Node, Plan, forget, item, signals, skipped, until, wait,
    watch,
};

fn hang_up(node: &Node) {
    let sent = Command::new("kill").args(["-s", "HUP", &node.pid().to_string()]).status();
    assert!(sent.expect("kill is there").success());
}

/// Runs a CLI command that needs no server.
fn alone(arguments: &[&str]) -> Ran {
    command("http://127.0.0.1:1", arguments).output().expect("it runs").into()
}

/// Returns launch options without a controlling terminal. With a terminal, SIGHUP would shut the
/// node down.
fn detached() -> Launch {
    Launch { under: vec!["setsid".to_owned()], ..Launch::default() }
}

#[test]
fn a_hangup_has_a_node_read_its_config_again() {
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    node.set_launch(detached());
    node.start();
    node.wait_ready();
    let file = cluster.dir().join(&node.name).join("node.toml");
    let text = fs::read_to_string(&file).expect("its config");
    let newer = text.replace("[node]\n", "[node]\nlog = \"kinfold=debug\"\nweight = 2.0\n");
    fs::write(&file, format!("{newer}[tables.more]\nn = 1\n")).expect("it is written");
    hang_up(node);
    until("the table is there", || node.http().get("/v1/tables/more").status == 200);
    let later = "these count after a restart: node.weight";
    until("it names what does not count yet", || node.said().contains(later));
    // An invalid config is rejected, and the previous one stays in effect.
    fs::write(&file, "[node]\nname = \"\"\n").expect("it is written");
    hang_up(node);
    until("it says so", || node.said().contains("what was read before still counts"));
    node.http().put(&item("more", "k"), "v").is(204);
    fs::write(&file, text).expect("it is written");
}

#[test]
fn a_log_says_more_without_a_restart() {
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let file = cluster.dir().join(&node.name).join("node.toml");
    let text = fs::read_to_string(&file).expect("its config");
    let log = cluster.dir().join("log");
    let mut process = Command::new("setsid")
        .args([KINFOLD, "serve", "--config"])
        .arg(&file)
        .env_clear()
        .stderr(fs::File::create(&log).expect("a file"))
        .spawn()
        .expect("setsid is there");
    watch(&process);
    node.wait_ready();
    fs::write(&file, text.replace("[node]\n", "[node]\nlog = \"kinfold=debug\"\n"))
        .expect("written");
    signals::signal(&process, "HUP");
    until("it says more", || {
        node.http().get(&item("raw", "k"));
        fs::read_to_string(&log).is_ok_and(|log| log.contains("DEBUG"))
    });
    signals::terminate(&process);
    assert_eq!(wait(&mut process).code(), Some(0));
    forget(&process);
}

#[test]
fn a_node_ends_with_its_terminal() {
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let file = cluster.dir().join(&node.name).join("node.toml");
    let program = KINFOLD;
    let command = format!("exec {program} serve --config {}", file.display());
    let terminal = Command::new("script")
        .args(["--quiet", "--return", "--command", &command, "/dev/null"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn();
    let Ok(mut terminal) = terminal else {
        skipped("there is no `script` here, which makes a terminal");
        return;
    };
    until("it is ready", || {
        node.http().try_send(Request::get("/readyz")).is_ok_and(|told| told.status == 200)
    });
    terminal.kill().expect("it runs");
    terminal.wait().expect("it ends");
    until("the node has gone, too", || node.http().try_send(Request::get("/healthz")).is_err());
}

#[test]
fn a_drained_node_sends_clients_away_and_serves_them() {
    let cluster = Cluster::start(1, Plan::with("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let told = run(&cluster, 0, &["cluster", "drain"]).code(0).text();
    assert!(told.contains("sends clients to other nodes"), "{told}");
    let reason = node.not_ready().expect("load balancers hear of it");
    assert!(reason.contains("cluster drain --end"), "{reason}");
    let written = node.http().put(&item("raw", "late"), "v").is(204);
    assert_eq!(written.header("connection"), Some("close"));
    run(&cluster, 0, &["cluster", "drain", "--end"]).code(0);
    assert_eq!(node.not_ready(), None);
    let read = node.http().get(&item("raw", "late")).is(200);
    assert_eq!(read.header("connection"), None);
    let both = format!("{0},{0}", node.endpoint());
    let refused = command(&both, &["cluster", "drain"]).output();
    Ran::from(refused.expect("it runs")).code(2).says("--endpoint");
}

#[test]
fn a_config_is_checked_and_shown_before_a_node_has_it() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("node.toml");
    let path = file.to_str().expect("text");
    fs::write(&file, "\u{feff}[node]\r\nname = \"a\"\r\n[tables.t]\r\nn = 1\r\n").expect("written");
    let told = alone(&["config", "check", path, "--zone", "z"]).code(0).text();
    assert!(told.ends_with("fine, for node a with one table\n"), "{told}");
    let shown = ["--json", "config", "show", "--config", path, "--zone", "z"];
    let shown = alone(&shown).code(0).json();
    let settings = shown["settings"].as_array().expect("a list");
    let of = |key: &str| settings.iter().find(|setting| setting["key"] == key);
    assert_eq!(of("node.zone").expect("it is there")["from"], "--zone or KINFOLD_ZONE");
    assert_eq!(of("tables.t.n").expect("it is there")["value"], json!(1));
    fs::write(&file, "[node]\nname = \"a\"\n[access]\nmode = \"warn\"\nsecret_file = \"/none\"\n")
        .expect("written");
    let refused = alone(&["config", "check", path]).code(2);
    let said = refused.stderr;
    assert_eq!(said.matches("No such file").count(), 1, "{said}");
}
