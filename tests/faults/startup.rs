//! Tests the responses of a node that is starting, or has just resumed from a pause.
//!
//! To hold a node in one startup phase, a test replaces a file that the phase reads with a FIFO.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_cluster::membership::GossipTiming;

use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, Node, ResponseExt, eventually, item_url, wait_until,
};

const TABLE_CONFIG: &str = "[tables.raw]\nn = 1\nreconciler = \"lww\"\n";

fn replace_with_fifo(path: &Path) {
    fs::remove_file(path).expect("remove the file");
    assert!(Command::new("mkfifo").arg(path).status().expect("run mkfifo").success());
}

/// Sends a DynamoDB request on a new connection, without waiting for the response.
pub fn send_dynamodb_request(node: &Node) -> TcpStream {
    let mut stream = TcpStream::connect(node.address()).expect("connect");
    let request = "POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
        Authorization: AWS4-HMAC-SHA256 Credential=a/20260101/local/dynamodb/aws4_request, \
        SignedHeaders=host, Signature=0\r\nX-Amz-Date: 20260101T000000Z\r\n\
        X-Amz-Target: DynamoDB_20120810.ListTables\r\n\
        Content-Type: application/x-amz-json-1.0\r\nContent-Length: 2\r\n\r\n{}";
    stream.write_all(request.as_bytes()).expect("send request");
    stream
}

/// Returns everything that the node sends before it closes the connection.
#[track_caller]
pub fn read_until_closed(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read response until close");
    response
}

/// Asserts that `response` is the DynamoDB error `name`.
#[track_caller]
pub fn assert_dynamodb_error(response: &str, status: u16, name: &str) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
    let error_type = format!(r#""__type":"com.amazonaws.dynamodb.v20120810#{name}""#);
    for expected in ["application/x-amz-json-1.0", "x-amzn-requestid", "x-amz-crc32", &error_type] {
        assert!(response.contains(expected), "{response}");
    }
}

fn assert_responds_as_starting(node: &Node, reason: &str) {
    // A keep-alive connection would still get 503 after the node has become ready.
    assert_eq!(node.http().get("/healthz").assert_status(200).header("connection"), Some("close"));
    let item = item_url("raw", "k");
    for path in ["/readyz", "/metrics", "/v1/cluster", "/v1/tables", "/v1/reconcilers", &item] {
        let detail = node.http().get(path).assert_error(503, "not_ready");
        assert!(detail.contains(&format!("is starting: {reason}")), "{path}: {detail}");
    }
    let response = node.http().put(&item, vec![0_u8; 500_000]).assert_status(503);
    assert_eq!(response.json_body()["stored"], "no");
    let response = read_until_closed(send_dynamodb_request(node));
    assert_dynamodb_error(&response, 503, "ServiceUnavailable");
}

#[test]
fn node_responds_while_it_reads_its_data_directory() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = &cluster.nodes[0];
    node.stop();
    replace_with_fifo(&node.data_dir().join("lock"));
    node.start();
    wait_until("the port is bound", || TcpStream::connect(node.address()).is_ok());
    assert_responds_as_starting(node, "reading the data directory");
}

/// Restarts `node` and blocks it in the phase that loads modules, while the returned file is open.
fn restart_and_block_module_loading(node: &Node) -> File {
    node.stop();
    let cached_files = fs::read_dir(node.data_dir().join("compiled")).expect("a code cache");
    let fifos: Vec<_> = cached_files.map(|file| file.expect("an entry").path()).collect();
    fifos.iter().for_each(|path| replace_with_fifo(path));
    node.start();
    // Opening a FIFO without blocking succeeds only if it has a reader.
    let open = |path| File::options().write(true).custom_flags(libc::O_NONBLOCK).open(path).ok();
    eventually("the node loads a module", || {
        fifos.iter().find_map(open).ok_or_else(|| "no FIFO has a reader".to_owned())
    })
}

/// Lets a node continue after [`restart_and_block_module_loading`]. It finds no cached code.
fn resume_module_loading(node: &Node, blocked: File) {
    for entry in fs::read_dir(node.data_dir().join("compiled")).expect("a code cache") {
        let fifo = entry.expect("an entry").path();
        // Wakes a reader that waits for a writer, and keeps it from finishing until the FIFO is gone.
        let _writer = File::options().read(true).write(true).open(&fifo).expect("open the FIFO");
        fs::remove_file(&fifo).expect("remove the FIFO");
    }
    drop(blocked);
}

#[test]
fn config_reloaded_during_startup_takes_effect() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = &cluster.nodes[0];
    node.set_launch(LaunchOptions::detached());
    let blocked = restart_and_block_module_loading(node);
    node.configure(&[node.address()], &format!("{TABLE_CONFIG}[tables.more]\nn = 1\n"));
    node.reload();
    node.wait_for_log("config reloaded");
    resume_module_loading(node, blocked);
    node.wait_ready();
    wait_until("the new table exists", || node.http().get("/v1/tables/more").status == 200);
}

#[test]
fn node_responds_while_it_loads_modules() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = &cluster.nodes[0];
    let _blocked = restart_and_block_module_loading(node);
    assert_responds_as_starting(node, "loading the modules");
    node.wait_for_log("not ready: loading the modules");
    assert!(!node.log_text().contains("identity with its peers"), "the node has no peers");
}

#[test]
fn wiped_first_seed_waits_for_a_seed_that_is_loading_modules() {
    let cluster = Cluster::start(2, ClusterConfig::from_toml(TABLE_CONFIG));
    let (first_seed, other_seed) = (&cluster.nodes[0], &cluster.nodes[1]);
    first_seed.stop();
    first_seed.wipe_data();
    let _blocked = restart_and_block_module_loading(other_seed);
    assert_starts_without_bootstrapping(first_seed);
}

#[test]
fn duplicate_name_is_detected_through_a_seed_that_is_loading_modules() {
    let cluster = Cluster::start(2, ClusterConfig::from_toml(TABLE_CONFIG));
    let (original, seed) = (&cluster.nodes[0], &cluster.nodes[1]);
    let _blocked = restart_and_block_module_loading(seed);
    let other = Cluster::prepare(1, ClusterConfig::default());
    other.expect_errors(&["this node's name"]);
    let duplicate = &other.nodes[0];
    duplicate.configure(&[seed.address()], TABLE_CONFIG);
    duplicate.start();
    eventually("the name is rejected", || {
        let reason = duplicate.readiness_error().ok_or("the node is ready")?;
        if reason.contains(&original.address()) { Ok(()) } else { Err(reason) }
    });
    assert!(!duplicate.data_dir().join("items-00.db").exists());
}

#[test]
fn wiped_first_seed_waits_for_a_seed_that_reported_a_cluster() {
    let cluster = Cluster::start(2, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.expect_errors(&["belongs to another node"]);
    let (first_seed, other_seed) = (&cluster.nodes[0], &cluster.nodes[1]);
    first_seed.stop();
    first_seed.wipe_data();
    // Under a wrong name, a node stays in its admission check: it reports its cluster, but does not
    // gossip.
    other_seed.stop();
    other_seed.set_args(&["--name", "typo"]);
    other_seed.start();
    wait_until("the name is rejected", || {
        other_seed.log_text().lines().any(|line| line.contains("ERROR") && line.contains("typo"))
    });
    assert_starts_without_bootstrapping(first_seed);
}

/// Asserts that a first seed waits even though it is allowed to bootstrap without the other seeds.
fn assert_starts_without_bootstrapping(first_seed: &Node) {
    first_seed.set_args(&["--require-all-seeds=false"]);
    first_seed.start();
    eventually("the first seed has started", || first_seed.try_cluster_status());
    // The outage lasts longer than a node waits for a seed that it knows nothing about.
    std::thread::sleep(Duration::from_millis(3 * GossipTiming::default().seed_timeout_ms));
    let log = first_seed.log_text();
    let (_, log_since_wipe) = log.rsplit_once("listening").expect("the node has started");
    assert!(!log_since_wipe.contains("bootstrapped"), "{log_since_wipe}");
}

#[test]
fn dynamodb_request_gets_503_while_the_node_waits_for_its_seed() {
    let cluster = Cluster::prepare(2, ClusterConfig::default());
    let node = &cluster.nodes[1];
    node.start();
    eventually("the node has started", || node.try_cluster_status());
    let response = read_until_closed(send_dynamodb_request(node));
    assert_dynamodb_error(&response, 503, "ServiceUnavailable");
}

#[test]
fn dynamodb_request_queued_during_a_pause_gets_a_dynamodb_error() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    let node = &cluster.nodes[0];
    node.pause();
    let stream = send_dynamodb_request(node);
    std::thread::sleep(Duration::from_millis(2 * PAUSE_THRESHOLD_MS));
    node.resume();
    assert_dynamodb_error(&read_until_closed(stream), 503, "ServiceUnavailable");
}
