//! Tests that requests delayed in socket buffers by a network partition or a process pause are not
//! executed after their clients have given up. Such a write would get a fresh timestamp and
//! override newer ones.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::isolation::enter_namespaces;
use super::network::{NETWORK_PROBE_COMMANDS, TestNetwork};
use super::startup::{assert_dynamodb_error, read_until_closed};
use crate::common::{
    Cluster, ClusterConfig, Node, Request, ResponseExt, concurrently, eventually, item_url,
    wait_until,
};

const LWW_TABLE_CONFIG: &str = "[tables.latest]\nreconciler = \"lww\"\n";
const ITEM_COUNT: usize = 12;

/// Waits until all nodes return the same value for an item, and returns that value.
fn wait_for_converged_value(cluster: &Cluster, path: &str) -> String {
    eventually("the nodes agree", || {
        let read_from = |node: usize| cluster.client(node).get(path).text();
        let first = read_from(0);
        if (1..cluster.nodes.len()).all(|node| read_from(node) == first) {
            Ok(first)
        } else {
            Err(format!("{path} differs"))
        }
    })
}

/// Sums the send queues of the TCP sockets in a node's network namespace.
fn unacknowledged_bytes(node: &Node) -> u64 {
    let sockets = std::fs::read_to_string(format!("/proc/{}/net/tcp", node.pid())).expect("Linux");
    // The fifth column is `tx_queue:rx_queue`, in hex.
    let queued_bytes = |socket: &str| {
        let (tx_queue, _) = socket.split_whitespace().nth(4)?.split_once(':')?;
        u64::from_str_radix(tx_queue, 16).ok()
    };
    sockets.lines().filter_map(queued_bytes).sum()
}

#[test]
fn forwarded_write_delayed_by_partition_is_dropped() {
    let name = "delayed_requests::forwarded_write_delayed_by_partition_is_dropped";
    if !enter_namespaces(name, NETWORK_PROBE_COMMANDS) {
        return;
    }
    let mut network = TestNetwork::new(5);
    let cluster = network.prepare(ClusterConfig::from_toml(LWW_TABLE_CONFIG));
    cluster.start_all();
    // Choose keys for which node 0 is not a replica and forwards to node 1.
    let is_forwarded = |key: &String| {
        let primaries = cluster.preference_list("latest", key);
        primaries[0] == 1 && !primaries[..3].contains(&0)
    };
    let keys = (0..).map(|number| format!("k{number}"));
    let paths: Vec<String> =
        keys.filter(is_forwarded).take(ITEM_COUNT).map(|key| item_url("latest", key)).collect();
    let tokens: Vec<String> =
        paths.iter().map(|path| cluster.client(2).write(path, "first")).collect();
    network.cut(0, 1);
    concurrently(paths.iter().zip(&tokens), |(path, token)| {
        let stale_write_url = format!("{path}?timeout_ms=500");
        // Ignore the result, like a client that gives up and moves on.
        cluster.client(0).put_with_context(&stale_write_url, "old", token);
        let context = cluster.client(2).get(path).assert_status(200).context_token();
        cluster.client(2).put_with_context(path, "new", &context).assert_status(204);
    });
    // Wait until node 0 marks node 1 as down. By then, the queued forwarded requests have outlived
    // their timeouts.
    cluster.wait_for_peer_status(0, 1, false);
    network.heal();
    wait_until("the kernel has delivered or dropped what it had queued", || {
        unacknowledged_bytes(&cluster.nodes[0]) == 0
    });
    assert!(cluster.wait_healthy());
    cluster.wait_no_hints();
    for path in &paths {
        assert_eq!(wait_for_converged_value(&cluster, path), "new", "{path}");
    }
}

/// Opens a connection and writes a raw request, without waiting for the response.
fn send_without_reading(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.write_all(request.as_bytes()).expect("send request");
    stream
}

/// Sends the head of a request with a three-byte body, and waits until the node asks for the body.
fn start_upload(node: &Node, head: &str) -> TcpStream {
    let request = format!("{head}\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n");
    let mut upload = send_without_reading(&node.address(), &request);
    let mut interim_response = *b"HTTP/1.1 ??? Continue\r\n\r\n";
    upload.read_exact(&mut interim_response).expect("read interim response");
    assert!(interim_response.starts_with(b"HTTP/1.1 100 "));
    upload
}

#[test]
fn requests_queued_during_process_pause_are_rejected() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(LWW_TABLE_CONFIG));
    let paths: Vec<String> = (0..ITEM_COUNT).map(|n| item_url("latest", n.to_string())).collect();
    for path in &paths {
        cluster.client(1).put(path, "first").assert_status(204);
    }
    let node = &cluster.nodes[0];
    // Cover both a connection accepted before the pause and connections opened during it.
    let existing_connection =
        send_without_reading(&node.address(), "GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n");
    eventually("the node responds", || {
        let mut first = [0; 1];
        existing_connection.peek(&mut first).map_err(|error| error.to_string())
    });
    let mut upload = start_upload(node, &format!("PUT {} HTTP/1.1", paths[0]));
    let dynamodb_head = "POST / HTTP/1.1\r\nX-Amz-Target: DynamoDB_20120810.ListTables\r\n\
        Content-Type: application/x-amz-json-1.0";
    let mut dynamodb_upload = start_upload(node, dynamodb_head);
    node.pause();
    upload.write_all(b"old").expect("send body");
    dynamodb_upload.write_all(b"{ }").expect("send body");
    let mut queued_requests = vec![upload];
    for path in &paths {
        let request = format!("PUT {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nold");
        queued_requests.push(send_without_reading(&node.address(), &request));
    }
    let deletion = format!("DELETE {} HTTP/1.1\r\nHost: a\r\n\r\n", paths[0]);
    (&existing_connection).write_all(deletion.as_bytes()).expect("send request");
    // Keep the node paused until its peers mark it as down. The node will then notice the pause
    // when it resumes.
    cluster.wait_for_peer_status(1, 0, false);
    for path in &paths {
        let context = cluster.client(1).get(path).assert_status(200).context_token();
        cluster.client(2).put_with_context(path, "new", &context).assert_status(204);
    }
    node.resume();
    // The AWS SDKs retry this error, but not a ValidationException.
    assert_dynamodb_error(&read_until_closed(dynamodb_upload), 500, "InternalServerError");
    for stream in queued_requests {
        let response = read_until_closed(stream);
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
        assert!(response.contains("nothing was done"), "{response}");
    }
    node.wait_ready();
    for path in &paths {
        assert_eq!(wait_for_converged_value(&cluster, path), "new", "{path}");
    }
    // Requests sent after the pause are accepted.
    cluster.client(0).send(Request::put(&paths[0], "newest")).assert_status(204);
}
