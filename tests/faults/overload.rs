//! Tests load shedding: an overloaded node rejects excess requests before doing any work for them,
//! and stays in the cluster.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kinfold_base::clock::{Clock, SystemClock};

use super::startup::{assert_dynamodb_error, read_until_closed, send_dynamodb_request};
use super::workload::WORKLOAD_TABLES;
use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, ResponseExt, concurrently, eventually, item_url,
    wait_for_response, wait_until,
};

/// File descriptor limit of the overloaded node.
const OPEN_FILE_LIMIT: usize = 600;
/// The node's limit on the total size of large request bodies.
const MAX_BUFFERED_BODY_BYTES: usize = 64 << 20;

/// A PUT request whose body has only been partially sent.
struct StalledUpload {
    stream: TcpStream,
    remaining_bytes: usize,
}

impl StalledUpload {
    /// Sends the request headers and the first `sent` bytes of the body.
    fn begin(cluster: &Cluster, key: &str, bytes: usize, sent: usize) -> StalledUpload {
        let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
        let path = item_url("raw", key);
        write!(stream, "PUT {path} HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n")
            .expect("write to socket");
        stream.write_all(&vec![b'x'; sent]).expect("write to socket");
        StalledUpload { stream, remaining_bytes: bytes - sent }
    }

    /// Sends the rest of the body and returns the response's status line and headers.
    fn finish(mut self) -> String {
        self.stream.write_all(&vec![b'x'; self.remaining_bytes]).expect("write to socket");
        read_response_head(&mut self.stream)
    }
}

/// Reads a response's status line and headers.
fn read_response_head(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    let mut byte = [0];
    while !text.ends_with("\r\n\r\n") && matches!(stream.read(&mut byte), Ok(1)) {
        text.push(byte[0].into());
    }
    text
}

/// Waits until at least `count` item requests are in flight on node 0.
fn wait_in_flight(cluster: &Cluster, count: usize) {
    // The gauge includes the metrics request itself.
    wait_until("the requests are in flight", || {
        cluster.nodes[0].metric("kinfold_requests_in_flight") > count as f64
    });
}

#[test]
fn stalled_uploads_do_not_delay_other_requests() {
    // More than the concurrent requests of six cores, within the usual limit of 1,024 open files.
    const UPLOAD_COUNT: usize = 800;
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let uploads: Vec<StalledUpload> = (0..UPLOAD_COUNT)
        .map(|number| StalledUpload::begin(&cluster, &format!("slow-{number}"), 10, 9))
        .collect();
    wait_in_flight(&cluster, UPLOAD_COUNT);
    cluster.client(0).put(&item_url("raw", "one-more"), "v").assert_status(204);
    cluster.client(0).get(&item_url("raw", "slow-1")).assert_status(404);
    let response = uploads.into_iter().next().expect("an upload").finish();
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
}

#[test]
fn body_exceeding_memory_budget_is_rejected_before_upload() {
    const VALUE_BYTES: usize = 1_000_000;
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let upload = |number| {
        StalledUpload::begin(&cluster, &format!("large-{number}"), VALUE_BYTES, VALUE_BYTES - 1)
    };
    let uploads = Vec::from_iter((0..MAX_BUFFERED_BODY_BYTES / VALUE_BYTES).map(upload));
    // With `Expect: 100-continue`, the request is rejected before its body is sent.
    let path = item_url("raw", "one-more");
    eventually("the uploads have arrived", || {
        let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
        write!(
            stream,
            "PUT {path} HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: {VALUE_BYTES}\r\n\r\n"
        )
        .expect("write to socket");
        let response = read_response_head(&mut stream);
        let is_rejected =
            response.starts_with("HTTP/1.1 503") && response.contains("retry-after: 1");
        is_rejected.then_some(()).ok_or(response)
    });
    // Other nodes, smaller requests, and the health and admin endpoints are unaffected.
    cluster
        .client(1)
        .put(&item_url("raw", "elsewhere"), "x".repeat(VALUE_BYTES))
        .assert_status(204);
    cluster.client(0).put(&item_url("raw", "small"), "v").assert_status(204);
    assert_eq!(cluster.client(0).get_text(&item_url("raw", "small")), "v");
    for path in ["/healthz", "/readyz", "/v1/cluster", "/v1/tables"] {
        cluster.client(0).get(path).assert_status(200);
    }
    for client in uploads {
        let response = client.finish();
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    }
    cluster.client(0).put(&path, "x".repeat(VALUE_BYTES)).assert_status(204);
    let series = r#"kinfold_requests_total{kind="put",status="503",code="overloaded"}"#;
    assert_eq!(cluster.nodes[0].metric(series), 1.0);
    cluster.nodes[0].wait_for_log("overloaded: requests were rejected");
}

#[test]
fn connection_limit_rejects_clients_but_admits_peers() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let ulimit_script = format!("ulimit -n {OPEN_FILE_LIMIT}; exec \"$0\" \"$@\"");
    cluster.nodes[0].set_launch(LaunchOptions {
        wrapper: ["sh", "-c", &ulimit_script].map(str::to_owned).into(),
        ..LaunchOptions::default()
    });
    cluster.start_all();
    cluster.client(0).put(&item_url("raw", "k"), "v").assert_status(204);
    let earlier_connection = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
    // Exceed the connection limit, which is a quarter of the file descriptor limit.
    let mut idle_connections = Vec::new();
    for _ in 0..OPEN_FILE_LIMIT / 4 + 10 {
        idle_connections
            .push(TcpStream::connect(cluster.nodes[0].address()).expect("a connection"));
    }
    let get_on_new_connection = || {
        let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
        let request = format!("GET {} HTTP/1.1\r\nhost: a\r\n\r\n", item_url("raw", "k"));
        stream.write_all(request.as_bytes()).expect("write to socket");
        (read_response_head(&mut stream).to_lowercase(), stream)
    };
    // An earlier connection of a peer or of the test can close at any time, which frees a slot. The
    // next probe takes that slot and keeps it.
    drop(earlier_connection);
    let dynamodb_response = eventually("new connections are rejected", || {
        let (response, stream) = get_on_new_connection();
        if !response.starts_with("http/1.1 503") {
            idle_connections.push(stream);
            return Err(response);
        }
        assert!(response.contains("retry-after: 1"), "{response}");
        assert!(response.contains("connection: close"), "{response}");
        let response = read_until_closed(send_dynamodb_request(&cluster.nodes[0]));
        if response.starts_with("HTTP/1.1 400") { Ok(response) } else { Err(response) }
    });
    assert_dynamodb_error(&dynamodb_response, 400, "ThrottlingException");
    // Health checks still succeed, and a restarted peer can still connect.
    let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
    write!(stream, "GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n").expect("write to socket");
    let response = read_response_head(&mut stream);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    cluster.nodes[1].kill9();
    cluster.restart(1);
    cluster.wait_for_peer_status(1, 0, true);
    // The overloaded node still responds to its peer.
    wait_for_response(200, || cluster.client(1).get(&format!("{}?r=all", item_url("raw", "k"))));
    drop(idle_connections);
    eventually("new connections are accepted again", || {
        let (response, _) = get_on_new_connection();
        if response.starts_with("http/1.1 200") { Ok(()) } else { Err(response) }
    });
}

/// The node must close idle connections, which would otherwise exhaust its file descriptors.
#[test]
fn idle_connections_are_closed() {
    /// The minimum `idle_timeout`, minus one second of rounding by the node.
    const MIN_IDLE_TIME: Duration = Duration::from_secs(4);
    let cluster = Cluster::start(1, ClusterConfig::from_toml("[serving]\nidle_timeout = \"5s\"\n"));
    let address = cluster.nodes[0].address();
    let clock = SystemClock::new();
    let now_ms = || u128::from(clock.now().monotonic_ms);
    let get = "GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n";
    let assert_closed_when_idle = |request_text: &str| {
        let start_ms = now_ms();
        let mut stream = TcpStream::connect(&address).expect("a connection");
        // Use a read timeout below the default `idle_timeout` of 75 s, so that a node that ignores
        // the configured value fails the test.
        let timeout = Some(Duration::from_secs(60));
        stream.set_read_timeout(timeout).expect("set timeout");
        stream.write_all(request_text.as_bytes()).expect("write to socket");
        if request_text == get {
            let response = read_response_head(&mut stream);
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        }
        let mut rest = Vec::new();
        // Blocks until the node closes the connection.
        stream.read_to_end(&mut rest).expect("the connection closes cleanly");
        let idle_ms = now_ms() - start_ms;
        assert!(idle_ms >= MIN_IDLE_TIME.as_millis(), "{request_text:?}: {idle_ms} ms");
    };
    concurrently(["", "GET /healthz HT", get], assert_closed_when_idle);
}

#[test]
fn concurrent_reads_of_large_item_use_bounded_memory() {
    const SIBLING_COUNT: usize = 12;
    const READER_COUNT: usize = 8;
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    cluster.start_all();
    let path = item_url("raw", "heavy");
    for version in 0..SIBLING_COUNT {
        cluster.client(0).put(&path, vec![version as u8; 1 << 20]).assert_status(204);
    }
    // After a restart, the node learns that the item is large by scanning its rows.
    assert_eq!(cluster.nodes[0].stop().code(), Some(0));
    cluster.restart(0);
    let before = cluster.nodes[0].peak_memory_bytes() >> 20;
    let list = "/v1/tables/raw/items".to_owned();
    for (path, status) in [(path, 300), (list, 200)] {
        let path = format!("{path}?timeout_ms=60000");
        concurrently(0..READER_COUNT, |_| {
            // Retry: a node that was starved of CPU for a second rejects the requests that
            // queued up meanwhile. On a busy machine, a read can also time out in the queue.
            let response = eventually("the node serves the read", || {
                let response = cluster.client(0).get(&path);
                let is_transient = |code: &str| matches!(code, "not_ready" | "overloaded");
                if response.status == 503 && is_transient(&response.problem().code) {
                    return Err(response.text());
                }
                Ok(response)
            });
            response.assert_status(status);
        });
    }
    let growth_mib = (cluster.nodes[0].peak_memory_bytes() >> 20) - before;
    // Check that memory stays bounded: if the node did not queue large reads, they would use 630
    // MiB, even in a release build.
    assert!(growth_mib < 400, "{READER_COUNT} readers took {growth_mib} MiB");
}

#[test]
fn unread_responses_of_a_large_strict_item_make_further_reads_wait() {
    // The budget for large items has room for eight of these.
    const READER_COUNT: usize = 12;
    let config = "[tables.firm]\nconsistency = \"strict\"\nmax_value_bytes = \"16MiB\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config));
    let [large, small] = ["large", "small"].map(|key| item_url("firm", key));
    let client = cluster.client(0);
    wait_for_response(204, || client.put(&small, "v"));
    client.put(&format!("{large}?timeout_ms=60000"), vec![b'x'; 8 << 20]).assert_status(204);

    // The node learns the item's size when it stores the row, which follows the response.
    let stalled_readers = eventually("a read is rejected", || {
        let mut readers = Vec::new();
        for _ in 0..READER_COUNT {
            let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
            write!(stream, "GET {large}?timeout_ms=2000 HTTP/1.1\r\nhost: a\r\n\r\n")
                .expect("write to socket");
            let is_rejected = read_response_head(&mut stream).starts_with("HTTP/1.1 503");
            readers.push(stream);
            if is_rejected {
                return Ok(readers);
            }
        }
        Err(format!("{READER_COUNT} reads were admitted at once"))
    });
    assert_eq!(client.get_text(&small), "v");
    drop(stalled_readers);
    wait_for_response(200, || client.get(&large));
}
