//! Tests the startup and shutdown of `kinfold serve`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};

use serde_json::json;

use super::{Ran, command};
use crate::common::{
    Cluster, Expect, Launch, Node, Plan, forget, free_port, item, signals, until, wait, watch,
};

/// Runs `kinfold serve` with the given config text and waits for it to exit.
fn serve(dir: &Path, text: &str) -> Ran {
    let path: PathBuf = dir.join("node.toml");
    fs::write(&path, text).unwrap();
    let arguments = ["serve", "--config", path.to_str().unwrap()];
    command("http://127.0.0.1:1", &arguments).output().expect("it runs").into()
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
        let ran = serve(dir.path(), text).code(2).says("node.toml").says(key);
        ran.says(&format!("line {line}"));
    }
    serve(dir.path(), "[cluster]\n").code(2).says("--name");
    fs::remove_file(dir.path().join("node.toml")).unwrap();
    let missing = dir.path().join("none.toml");
    let arguments = ["serve", "--config", missing.to_str().unwrap()];
    let ran: Ran = command("http://127.0.0.1:1", &arguments).output().expect("it runs").into();
    ran.code(2).says("none.toml");
}

#[test]
fn a_port_that_is_taken_and_a_table_that_cannot_be_are_told_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = |port: u16| {
        let data = dir.path().join("data");
        format!("[node]\nname = \"a\"\nlisten = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\n")
    };
    let port = taken.local_addr().unwrap().port();
    let ran = serve(dir.path(), &node(port));
    assert_eq!(ran.code, Some(1));
    assert!(ran.stderr.contains("--listen"), "{}", ran.stderr);

    let text = format!("{}[tables.x]\nreconciler = \"nobody\"\n", node(free_port()));
    let ran = serve(dir.path(), &text);
    assert_eq!(ran.code, Some(2), "{}", ran.stderr);
    // Search all lines, because a store thread may log after the error.
    let is_reason = |line: &str| line.contains("tables.x") && line.contains("nobody");
    assert!(ran.stderr.lines().any(is_reason), "{}", ran.stderr);
}

/// Starts a node with stderr piped. Returns the process and the read end of the pipe.
fn with_piped_log(node: &Node, dir: &Path) -> (Child, ChildStderr) {
    let config = dir.join(&node.name).join("node.toml");
    let arguments = ["serve", "--log", "debug", "--config", config.to_str().unwrap()];
    let mut child =
        command("http://127.0.0.1:1", &arguments).stderr(Stdio::piped()).spawn().expect("it runs");
    watch(&child);
    let log = child.stderr.take().expect("a pipe");
    (child, log)
}

#[test]
fn nobody_waits_for_those_who_read_a_log() {
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    for reader_goes in [true, false] {
        let (mut child, log) = with_piped_log(node, cluster.dir());
        // Either close the pipe, or keep it open without reading.
        let log = if reader_goes {
            drop(log);
            None
        } else {
            Some(log)
        };
        node.wait_ready();
        // At debug level, these requests log more than the pipe buffer holds.
        for round in 0..2_000 {
            let key = format!("{round}-{}", "k".repeat(100));
            node.http().put(&item("raw", key), "v").is(204);
        }
        signals::terminate(&child);
        assert_eq!(wait(&mut child).code(), Some(0), "the reader goes: {reader_goes}");
        forget(&child);
        drop(log);
    }
}

#[test]
fn a_node_goes_on_serving_until_load_balancers_have_noticed() {
    let settings = "[serving]\nstop_delay = \"300s\"\n[tables.raw]\nn = 1\n";
    let cluster = Cluster::start(1, Plan::with(settings));
    let node = &cluster.nodes[0];
    let told = Command::new("kill").arg(node.pid().to_string()).status();
    assert!(told.expect("kill is there").success());
    until("it says that it stops", || node.not_ready().is_some());
    node.http().put(&item("raw", "late"), "v").is(204);
    assert_eq!(node.http().get(&item("raw", "late")).is(200).text(), "v");
    // A second SIGTERM skips the stop delay.
    assert_eq!(node.stop().code(), Some(130));
}

#[test]
fn a_node_starts_with_few_addresses_for_its_memory() {
    let tables = "[tables.baskets]\nn = 1\nreconciler = \"cart-union\"\n";
    let cluster = Cluster::prepare(1, Plan::with(tables));
    let node = &cluster.nodes[0];
    // Limit the address space to 1 GB. The node needs about a fifth of that for thread stacks and
    // heap.
    let limited = ["sh", "-c", "ulimit -v 1000000; exec \"$@\"", "sh"];
    node.set_launch(Launch { under: limited.map(str::to_owned).to_vec(), ..Launch::default() });
    node.start();
    node.wait_ready();
    let path = item("baskets", "bob");
    node.http().put(&path, r#"{"apple":1}"#).is(204);
    node.http().put(&path, r#"{"pear":1}"#).is(204);
    let folded = node.http().get(&path).is(200).document();
    assert_eq!(folded, json!({"apple": 1, "pear": 1}));
    assert!(node.said().contains("few addresses"), "{}", node.said());
}

/// Returns the name and scheduling policy of each thread of a process (proc(5), `stat` field 41).
#[cfg(target_os = "linux")]
fn policies(pid: u32) -> Vec<(String, u32)> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("a process");
    let told = tasks.filter_map(|task| {
        // Skip threads that exit during the listing.
        let stat = fs::read_to_string(task.expect("a thread").path().join("stat")).ok()?;
        let (name, fields) = stat.rsplit_once(") ").expect("a name in parentheses");
        let (_, name) = name.split_once('(').expect("a name in parentheses");
        let policy = fields.split(' ').nth(41 - 3).expect("its policy");
        Some((name.to_owned(), policy.parse().expect("a number")))
    });
    told.collect()
}

#[cfg(target_os = "linux")]
#[test]
fn no_thread_of_a_node_interrupts_another_unless_the_config_says_so() {
    const NORMAL: u32 = 0;
    const BATCH: u32 = 3;
    for (section, expected) in [
        ("", BATCH),
        ("[serving]\nthreads = 3\n", BATCH),
        ("[serving]\nscheduling = \"batch\"\n", BATCH),
        ("[serving]\nscheduling = \"normal\"\n", NORMAL),
    ] {
        let cluster = Cluster::start(1, Plan::with(section));
        let policies = policies(cluster.nodes[0].pid());
        for working in ["serving", "store-write", "store-read", "store-checkpoin"] {
            let of_these: Vec<_> =
                policies.iter().filter(|(name, _)| name.starts_with(working)).collect();
            assert!(!of_these.is_empty(), "no {working} among {policies:?}");
            for (name, policy) in of_these {
                assert_eq!(*policy, expected, "{name} of {section:?}");
            }
        }
    }
}
