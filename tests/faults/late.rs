//! Tests that requests delayed in socket buffers by a network partition or a process pause are not
//! executed after their clients have given up. Such a write would get a fresh timestamp and
//! override newer ones.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;

use super::isolation::isolated;
use super::network::{NEEDS, Network};
use crate::common::{Cluster, Expect, Node, Plan, Request, eventually, item, until};

const LATEST: &str = "[tables.latest]\nreconciler = \"lww\"\n";
const ITEMS: usize = 12;

/// Waits until all nodes return the same value for an item, and returns that value.
fn converged(cluster: &Cluster, path: &str) -> String {
    eventually("the nodes agree", || {
        let at = |node: usize| cluster.at(node).get(path).text();
        let first = at(0);
        match (1..cluster.nodes.len()).all(|node| at(node) == first) {
            true => Ok(first),
            false => Err(format!("{path} differs")),
        }
    })
}

/// Sums the send queues of the TCP sockets in a node's network namespace.
fn unacknowledged_bytes(node: &Node) -> u64 {
    let sockets = std::fs::read_to_string(format!("/proc/{}/net/tcp", node.pid())).expect("Linux");
    // The fifth column is `tx_queue:rx_queue`, in hex.
    let queued = |socket: &str| {
        let (sending, _) = socket.split_whitespace().nth(4)?.split_once(':')?;
        u64::from_str_radix(sending, 16).ok()
    };
    sockets.lines().filter_map(queued).sum()
}

#[test]
fn a_forward_that_a_cut_network_kept_is_not_carried_out() {
    let name = "late::a_forward_that_a_cut_network_kept_is_not_carried_out";
    if !isolated(name, NEEDS) {
        return;
    }
    let mut network = Network::new(5);
    let cluster = network.prepare(Plan::with(LATEST));
    cluster.nodes.iter().for_each(|node| node.start());
    assert!(cluster.settle());
    // Choose keys for which node 0 is not a replica and forwards to node 1.
    let is_forwarded = |key: &String| {
        let owners = cluster.preference("latest", key);
        owners[0] == 1 && !owners[..3].contains(&0)
    };
    let keys = (0..).map(|number| format!("k{number}"));
    let paths: Vec<String> =
        keys.filter(is_forwarded).take(ITEMS).map(|key| item("latest", key)).collect();
    let tokens: Vec<String> =
        paths.iter().map(|path| cluster.at(2).put(path, "first").is(204).token()).collect();
    network.cut(0, 1);
    thread::scope(|scope| {
        for (path, token) in paths.iter().zip(&tokens) {
            let cluster = &cluster;
            scope.spawn(move || {
                let old = format!("{path}?timeout_ms=500");
                // Ignore the result, like a client that gives up and moves on.
                cluster.at(0).put_with(&old, "old", token);
                let seen = cluster.at(2).get(path).is(200).token();
                cluster.at(2).put_with(path, "new", &seen).is(204);
            });
        }
    });
    // Once the failure is detected, the forwarded requests are older than their timeouts.
    cluster.wait_seen(0, 1, false);
    network.heal();
    until("the kernel has delivered or dropped what it had queued", || {
        unacknowledged_bytes(&cluster.nodes[0]) == 0
    });
    assert!(cluster.settle());
    cluster.wait_no_hints();
    for path in &paths {
        assert_eq!(converged(&cluster, path), "new", "{path}");
    }
}

/// Opens a connection and writes a raw request, without waiting for the response.
fn leave_request(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("the system accepts it");
    stream.write_all(request.as_bytes()).expect("and keeps it");
    stream
}

#[test]
fn what_lay_in_the_sockets_of_a_process_that_stood_still_is_refused() {
    let cluster = Cluster::start(3, Plan::with(LATEST));
    let paths: Vec<String> = (0..ITEMS).map(|n| item("latest", n.to_string())).collect();
    for path in &paths {
        cluster.at(1).put(path, "first").is(204);
    }
    let node = &cluster.nodes[0];
    // Cover both a connection accepted before the pause and connections opened during it.
    let known = leave_request(&node.address(), "GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n");
    eventually("it is answered", || {
        let mut first = [0; 1];
        known.peek(&mut first).map_err(|error| error.to_string())
    });
    node.pause();
    let mut left = Vec::new();
    for path in &paths {
        let request = format!("PUT {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nold");
        left.push(leave_request(&node.address(), &request));
    }
    let deletion = format!("DELETE {} HTTP/1.1\r\nHost: a\r\n\r\n", paths[0]);
    (&known).write_all(deletion.as_bytes()).expect("it is kept");
    // A pause long enough for peers to mark the node down is also long enough for the node to
    // detect.
    cluster.wait_seen(1, 0, false);
    for path in &paths {
        let seen = cluster.at(1).get(path).is(200).token();
        cluster.at(2).put_with(path, "new", &seen).is(204);
    }
    node.resume();
    for mut stream in left {
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("it is answered, and closed");
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        assert!(answer.contains("nothing was done"), "{answer}");
    }
    node.wait_ready();
    for path in &paths {
        assert_eq!(converged(&cluster, path), "new", "{path}");
    }
    // Requests sent after the pause are accepted.
    cluster.at(0).send(Request::put(&paths[0], "newest")).is(204);
}
