//! Tests the startup and shutdown of `kinfold serve`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};

use serde_json::json;

use super::{CommandOutput, cli_command};
use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, Node, ResponseExt, cancel_kill_on_exit, free_port,
    item_url, kill_on_exit, module_cache, run_offline, signals, wait_for_child, wait_until,
};

/// Runs `kinfold serve` with the given config text and waits for it to exit.
fn run_serve(dir: &Path, text: &str) -> CommandOutput {
    let path: PathBuf = dir.join("node.toml");
    fs::write(&path, text).unwrap();
    run_offline(&["serve", "--config", path.to_str().unwrap()])
}

#[test]
fn config_errors_name_the_key_and_the_line() {
    let dir = tempfile::tempdir().unwrap();
    for (text, line, key) in [
        ("[node]\nname = \"a\"\nlisten = \"nowhere\"\n", 3, "node.listen"),
        ("[node]\nname = \"a b\"\n", 2, "node.name"),
        ("[node]\nname = \"a\"\n\n[cluster]\ngossip = \"1s\"\n", 5, "gossip"),
        ("[node]\nname = \"a\"\n[cluster]\npartitions = 100\n", 4, "cluster.partitions"),
        ("[node]\nname = \"a\"\n[cluster]\nreap_after = \"soon\"\n", 4, "reap_after"),
        ("[node]\nname = \"a\"\n[tables.x]\nn = 2\nr = 3\n", 5, "tables.x.r"),
        ("[node]\nname = \"a\"\n[tables.x]\nreplicas = 2\n", 4, "replicas"),
        ("[node]\nname = \"a\"\n[serving]\nscheduling = \"idle\"\n", 4, "scheduling"),
        ("[node]\nname = \n", 2, ""),
    ] {
        let output =
            run_serve(dir.path(), text).assert_fails(2, "node.toml").assert_stderr_contains(key);
        output.assert_stderr_contains(&format!("line {line}"));
    }
    run_serve(dir.path(), "[cluster]\n").assert_fails(2, "--name");
    fs::remove_file(dir.path().join("node.toml")).unwrap();
    let missing_path = dir.path().join("none.toml");
    let arguments = ["serve", "--config", missing_path.to_str().unwrap()];
    run_offline(&arguments).assert_fails(2, "none.toml");
}

#[test]
fn occupied_port_and_invalid_table_fail_startup() {
    let dir = tempfile::tempdir().unwrap();
    module_cache::copy_to_node(&dir.path().join("data"));
    let occupied_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = |port: u16| {
        let data = dir.path().join("data");
        format!("[node]\nname = \"a\"\nlisten = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\n")
    };
    let port = occupied_port.local_addr().unwrap().port();
    let output = run_serve(dir.path(), &node(port));
    assert_eq!(output.code, Some(1));
    assert!(output.stderr.contains("--listen"), "{}", output.stderr);

    let text = format!("{}[tables.x]\nreconciler = \"counter\"\n", node(free_port()));
    let output = run_serve(dir.path(), &text);
    assert_eq!(output.code, Some(2), "{}", output.stderr);
    // Search all lines, because a store thread may log after the error.
    let is_reason = |line: &str| line.contains("tables.x") && line.contains("strict");
    assert!(output.stderr.lines().any(is_reason), "{}", output.stderr);
}

/// Starts a node with stderr piped. Returns the process and the read end of the pipe.
fn start_with_piped_log(node: &Node, dir: &Path) -> (Child, ChildStderr) {
    let config = dir.join(&node.name).join("node.toml");
    module_cache::copy_to_node(&node.data_dir());
    let arguments = ["serve", "--log", "debug", "--config", config.to_str().unwrap()];
    let mut child = cli_command("http://127.0.0.1:1", &arguments)
        .stderr(Stdio::piped())
        .spawn()
        .expect("run command");
    kill_on_exit(&child);
    let log = child.stderr.take().expect("a pipe");
    (child, log)
}

#[test]
fn blocked_or_closed_log_pipe_does_not_stall_node() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    for close_reader in [true, false] {
        let (mut child, log) = start_with_piped_log(node, cluster.dir());
        // Either close the pipe, or keep it open without reading.
        let log = if close_reader {
            drop(log);
            None
        } else {
            Some(log)
        };
        node.wait_ready();
        // At debug level, these requests log more than the pipe buffer holds.
        for round in 0..2_000 {
            let key = format!("{round}-{}", "k".repeat(100));
            node.http().put(&item_url("raw", key), "v").assert_status(204);
        }
        signals::terminate(&child);
        assert_eq!(wait_for_child(&mut child).code(), Some(0), "pipe closed: {close_reader}");
        cancel_kill_on_exit(&child);
        drop(log);
    }
}

#[test]
fn node_keeps_serving_during_stop_delay() {
    let settings = "[serving]\nstop_delay = \"300s\"\n[tables.raw]\nn = 1\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(settings));
    let node = &cluster.nodes[0];
    let status = Command::new("kill").arg(node.pid().to_string()).status();
    assert!(status.expect("run kill").success());
    wait_until("the node reports not ready", || node.readiness_error().is_some());
    node.http().put(&item_url("raw", "late"), "v").assert_status(204);
    assert_eq!(node.http().get_text(&item_url("raw", "late")), "v");
    // A second SIGTERM skips the stop delay.
    assert_eq!(node.stop().code(), Some(130));
}

#[test]
fn node_starts_with_limited_address_space() {
    let tables = "[tables.baskets]\nn = 1\nreconciler = \"cart-union\"\n";
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(tables));
    let node = &cluster.nodes[0];
    // Limit the address space to 1 GB. The node needs about a fifth of that for thread stacks and
    // heap.
    let ulimit_wrapper = ["sh", "-c", "ulimit -v 1000000; exec \"$@\"", "sh"];
    node.set_launch(LaunchOptions {
        wrapper: ulimit_wrapper.map(str::to_owned).to_vec(),
        ..LaunchOptions::default()
    });
    node.start_and_wait();
    let path = item_url("baskets", "bob");
    node.http().put(&path, r#"{"apple":1}"#).assert_status(204);
    node.http().put(&path, r#"{"pear":1}"#).assert_status(204);
    let merged = node.http().get(&path).assert_status(200).json_body();
    assert_eq!(merged, json!({"apple": 1, "pear": 1}));
    assert!(node.log_text().contains("not enough virtual address space"), "{}", node.log_text());
}

/// Returns the name and scheduling policy of each thread of a process (proc(5), `stat` field 41).
#[cfg(target_os = "linux")]
fn thread_policies(pid: u32) -> Vec<(String, u32)> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("a process");
    let threads = tasks.filter_map(|task| {
        // Skip threads that exit during the listing.
        let stat = fs::read_to_string(task.expect("a thread").path().join("stat")).ok()?;
        let (name, fields) = stat.rsplit_once(") ").expect("a name in parentheses");
        let (_, name) = name.split_once('(').expect("a name in parentheses");
        let policy = fields.split(' ').nth(41 - 3).expect("its policy");
        Some((name.to_owned(), policy.parse().expect("a number")))
    });
    threads.collect()
}

#[cfg(target_os = "linux")]
#[test]
fn threads_use_batch_scheduling_unless_configured() {
    const SCHED_NORMAL: u32 = 0;
    const SCHED_BATCH: u32 = 3;
    for (section, expected) in [
        ("", SCHED_BATCH),
        ("[serving]\nthreads = 3\n", SCHED_BATCH),
        ("[serving]\nscheduling = \"batch\"\n", SCHED_BATCH),
        ("[serving]\nscheduling = \"normal\"\n", SCHED_NORMAL),
    ] {
        let cluster = Cluster::start(1, ClusterConfig::from_toml(section));
        let policies = thread_policies(cluster.nodes[0].pid());
        for thread_prefix in ["serving", "store-write", "store-read", "store-checkpoin"] {
            let matching_threads: Vec<_> =
                policies.iter().filter(|(name, _)| name.starts_with(thread_prefix)).collect();
            assert!(!matching_threads.is_empty(), "no {thread_prefix} among {policies:?}");
            for (name, policy) in matching_threads {
                assert_eq!(*policy, expected, "{name} of {section:?}");
            }
        }
    }
}

#[test]
fn json_endpoint_is_https_if_a_certificate_is_configured() {
    let dir = tempfile::tempdir().unwrap();
    let command = |arguments: &[&str]| {
        let mut command = cli_command("http://127.0.0.1:1", arguments);
        command.current_dir(dir.path()).stdout(Stdio::piped()).stderr(Stdio::null());
        command
    };
    assert!(command(&["access", "certificates", "127.0.0.1"]).output().unwrap().status.success());
    let tls = "[tls]\ncertificate = \"certificates/127.0.0.1.pem\"\n\
               key = \"certificates/127.0.0.1.key\"\nauthorities = \"certificates/authority.pem\"\n";
    for (section, scheme) in [("", "http"), (tls, "https")] {
        let config = format!("[node]\nname = \"a\"\nlisten = \"127.0.0.1:0\"\n{section}");
        fs::write(dir.path().join("node.toml"), config).unwrap();
        let mut child = command(&["serve", "--json", "--config", "node.toml"]).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next();
        child.kill().unwrap();
        child.wait().unwrap();
        let line = line.expect("the endpoint is printed").unwrap();
        assert!(line.contains(&format!("\"{scheme}://127.0.0.1:")), "{line}");
    }
}
