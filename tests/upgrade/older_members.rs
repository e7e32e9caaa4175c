//! Tests a node that meets a running member which is older than the previous release.
//!
//! Only the previous release's binary is available, so a mock gives that member's two responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};

use crate::common::{Cluster, ClusterConfig, eventually};
use crate::identity::dir_contents;

/// Responds to one request of a peer. `report` is the response to an admission query, if there is one.
fn respond(mut stream: TcpStream, report: Option<&Value>) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let is_query = head.iter().any(|line| line.starts_with("kinfold-asks:"));
    let (status, body) = match report.filter(|_| is_query) {
        Some(report) => (200, report.to_string()),
        None => (400, json!({"code": "no_common_wire_version"}).to_string()),
    };
    // The node may have stopped waiting.
    let _ = write!(stream, "HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len());
}

/// Sends the admission query that a running member of release 0.7 repeats, and returns the report.
fn query_as_older_member(address: &str) -> Value {
    let mut stream = TcpStream::connect(address).expect("the node listens");
    let head = format!(
        "GET /internal/v1/peer HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade, close\r\n\
         upgrade: kinfold-peer/1\r\nkinfold-asks: 1\r\nkinfold-node: b\r\nkinfold-address: b:1\r\n\
         kinfold-cluster: none\r\nkinfold-wire-versions: 9\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).expect("send the query");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read the response");
    let (_, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
    serde_json::from_str(body).expect("a report")
}

#[test]
fn node_waits_unchanged_while_an_older_member_runs() {
    let cluster = Cluster::start(2, ClusterConfig::default());
    cluster.expect_errors(&["runs a release before"]);
    let [a, b] = &cluster.nodes[..] else { unreachable!("two nodes") };
    let id = a.try_cluster_status().expect("the node runs")["cluster"].clone();
    let id = u64::from_str_radix(id.as_str().expect("an id"), 16).expect("hex");
    let life = json!({"id": 1, "moved": false, "began_us": 1});
    let report = json!({"name": "b", "life": life, "serves": true, "cluster": id, "oldest": 4});
    assert!(b.stop().success());

    // Release 0.7 responds to the query, and release 0.1 takes it for a handshake.
    for report in [Some(&report), None] {
        assert!(a.stop().success());
        let files = dir_contents(&a.data_dir());
        let listener = TcpListener::bind(b.address()).expect("the port is free");
        let is_stopped = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let streams = listener.incoming().map_while(Result::ok);
                let streams = streams.take_while(|_| !is_stopped.load(Ordering::Relaxed));
                streams.for_each(|stream| respond(stream, report));
            });
            let _stop = scopeguard::guard((), |()| {
                is_stopped.store(true, Ordering::Relaxed);
                TcpStream::connect(b.address()).expect("wake the listener");
            });
            a.start();
            let reason = eventually("the node names the older member", || {
                let reason = a.readiness_error().expect("the node must not become ready");
                if reason.contains("runs a release before 0.8") { Ok(reason) } else { Err(reason) }
            });
            for expected in ["node b at", "upgrade every node to 0.8 first", "stop all nodes"] {
                assert!(reason.contains(expected), "{reason}");
            }
            // An older member stops serving if a peer says that their cluster needs a later format.
            let own_report = query_as_older_member(&a.address().to_string());
            assert_eq!(own_report["oldest"], kinfold_protocol::format::FIRST_VERSION);
            assert!(dir_contents(&a.data_dir()) == files, "the directory was changed");
        });
        // The node starts by itself once the older member has stopped.
        drop(listener);
        b.start();
        assert!(cluster.wait_healthy(), "another process took a node's port");
        assert!(b.stop().success());
    }
}
