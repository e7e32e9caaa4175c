//! Tests load shedding: an overloaded node rejects excess requests before doing any work for them,
//! and stays in the cluster.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kinfold::clock::{Clock, SystemClock};

use super::workload::TABLES;
use crate::common::{Cluster, Expect, Launch, Plan, Request, eventually, item, until};

/// File descriptor limit of the overloaded node.
const FILES: usize = 600;
/// The node's admission limit on the total size of in-flight request bodies.
const MAX_ITEM_BYTES: usize = 64 << 20;

/// A PUT request whose body has only been partially sent.
struct Slow {
    stream: TcpStream,
    left: usize,
}

impl Slow {
    /// Sends the request headers and the first `sent` bytes of the body.
    fn begin(cluster: &Cluster, key: &str, bytes: usize, sent: usize) -> Slow {
        let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
        let path = item("raw", key);
        write!(stream, "PUT {path} HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n")
            .expect("it is taken");
        stream.write_all(&vec![b'x'; sent]).expect("it is taken");
        Slow { stream, left: bytes - sent }
    }

    /// Sends the rest of the body and returns the response's status line and headers.
    fn end(mut self) -> String {
        self.stream.write_all(&vec![b'x'; self.left]).expect("it is taken");
        answer(&mut self.stream)
    }
}

/// Reads a response's status line and headers.
fn answer(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    let mut byte = [0];
    while !text.ends_with("\r\n\r\n") && matches!(stream.read(&mut byte), Ok(1)) {
        text.push(byte[0].into());
    }
    text
}

/// Waits until at least `count` item requests are in flight on node 0.
fn wait_in_flight(cluster: &Cluster, count: usize) {
    eventually("the requests are in hand", || {
        let metrics = cluster.at(0).get("/metrics").is(200).text();
        let line = metrics
            .lines()
            .find_map(|line| line.strip_prefix("kinfold_requests_in_flight "))
            .expect("a gauge")
            .to_owned();
        // The gauge includes the metrics request itself.
        match line.parse::<usize>() {
            Ok(found) if found > count => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Sends a request that the overloaded node must reject.
#[track_caller]
fn refused(cluster: &Cluster, request: Request) {
    let reply = cluster.at(0).send(request);
    assert_eq!(reply.header("retry-after"), Some("1"));
    assert!(reply.header("x-request-id").is_some());
    let detail = reply.refused(503, "overloaded");
    assert!(detail.contains("nothing was done"), "{detail}");
}

#[test]
fn too_many_requests_are_refused_before_they_are_read() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let room = (128 * cores).clamp(256, 1024);
    let slow: Vec<Slow> =
        (0..room).map(|number| Slow::begin(&cluster, &format!("slow-{number}"), 10, 9)).collect();
    wait_in_flight(&cluster, room);
    refused(&cluster, Request::put(item("raw", "one-more"), "v"));
    refused(&cluster, Request::get(item("raw", "slow-1")));
    // Other nodes, and the health and admin endpoints, are unaffected.
    cluster.at(1).put(&item("raw", "elsewhere"), "v").is(204);
    for path in ["/healthz", "/readyz", "/v1/cluster", "/v1/tables"] {
        cluster.at(0).get(path).is(200);
    }
    for client in slow {
        let answer = client.end();
        assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
    }
    cluster.at(0).put(&item("raw", "one-more"), "v").is(204);
    let metrics = cluster.at(0).get("/metrics").text();
    assert!(
        metrics.contains(r#"kinfold_requests_total{kind="put",status="503",code="overloaded"} 1"#),
        "{metrics}"
    );
    until("the log tells of it", || {
        cluster.nodes[0].said().contains("overloaded: requests were refused")
    });
}

#[test]
fn too_many_bytes_are_refused_before_they_are_sent() {
    const VALUE_BYTES: usize = 1_000_000;
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let count = MAX_ITEM_BYTES / VALUE_BYTES;
    let slow: Vec<Slow> = (0..count)
        .map(|number| Slow::begin(&cluster, &format!("large-{number}"), VALUE_BYTES, 1))
        .collect();
    wait_in_flight(&cluster, count);
    let room = MAX_ITEM_BYTES - count * VALUE_BYTES;
    // With `Expect: 100-continue`, the request is rejected before its body is sent.
    let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
    let path = item("raw", "one-more");
    write!(
        stream,
        "PUT {path} HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n",
        room + 1
    )
    .expect("it is taken");
    let answer = answer(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    // Reads, and writes that fit in the remaining budget, still succeed.
    cluster.at(0).put(&item("raw", "small"), "v").is(204);
    assert_eq!(cluster.at(0).get(&item("raw", "small")).is(200).text(), "v");
    for client in slow {
        let answer = client.end();
        assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
    }
    let value = "x".repeat(room + 1);
    cluster.at(0).put(&path, value).is(204);
}

#[test]
fn too_many_connections_are_told_so_and_peers_are_let_in() {
    let cluster = Cluster::prepare(3, Plan::with(TABLES));
    let limited = format!("ulimit -n {FILES}; exec \"$0\" \"$@\"");
    cluster.nodes[0].set_launch(Launch {
        under: ["sh", "-c", &limited].map(str::to_owned).into(),
        ..Launch::default()
    });
    cluster.start_all();
    cluster.at(0).put(&item("raw", "k"), "v").is(204);
    // Exceed the connection limit, which is a quarter of the file descriptor limit.
    let mut idle = Vec::new();
    for _ in 0..FILES / 4 + 10 {
        idle.push(TcpStream::connect(cluster.nodes[0].address()).expect("a connection"));
    }
    let fresh = || {
        let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
        let path = item("raw", "k");
        write!(stream, "GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").expect("it is taken");
        answer(&mut stream).to_lowercase()
    };
    eventually("there is no room", || {
        let answer = fresh();
        match answer.starts_with("http/1.1 503") {
            true if answer.contains("retry-after: 1") && answer.contains("connection: close") => {
                Ok(())
            }
            _ => Err(answer),
        }
    });
    // Health checks still succeed, and a restarted peer can still connect.
    let mut stream = TcpStream::connect(cluster.nodes[0].address()).expect("a connection");
    write!(stream, "GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n").expect("it is taken");
    let answer = answer(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    cluster.nodes[1].kill9();
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();
    cluster.wait_seen(1, 0, true);
    until("the crowded node answers its peer", || {
        let reply = cluster.at(1).get(&format!("{}?r=all", item("raw", "k")));
        reply.status == 200
    });
    drop(idle);
    eventually("there is room again", || {
        let answer = fresh();
        match answer.starts_with("http/1.1 200") {
            true => Ok(()),
            false => Err(answer),
        }
    });
}

/// Abandoned connections would eventually exhaust the node's file descriptors.
#[test]
fn who_is_silent_for_long_is_let_go() {
    /// The minimum `idle_timeout`, minus one second of rounding by the node.
    const SILENCE: Duration = Duration::from_secs(4);
    let cluster = Cluster::start(1, Plan::with("[serving]\nidle_timeout = \"5s\"\n"));
    let address = cluster.nodes[0].address();
    let clock = SystemClock::new();
    let now_ms = || u128::from(clock.now().monotonic_ms);
    let get = "GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n";
    let be_silent = |said: &str| {
        let begun_ms = now_ms();
        let mut stream = TcpStream::connect(&address).expect("a connection");
        // Below the default of 75 s, so that a node which ignores the setting fails the test.
        let timeout = Some(Duration::from_secs(60));
        stream.set_read_timeout(timeout).expect("it is set");
        stream.write_all(said.as_bytes()).expect("it is taken");
        if said == get {
            let answer = answer(&mut stream);
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        }
        let mut rest = Vec::new();
        // Blocks until the node closes the connection.
        stream.read_to_end(&mut rest).expect("it is closed in order");
        let silence_ms = now_ms() - begun_ms;
        assert!(silence_ms >= SILENCE.as_millis(), "{said:?}: {silence_ms} ms");
    };
    std::thread::scope(|scope| {
        for said in ["", "GET /healthz HT", get] {
            let be_silent = &be_silent;
            scope.spawn(move || be_silent(said));
        }
    });
}

/// Returns a process's peak resident memory in MiB.
fn peak_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find(|line| line.starts_with("VmHWM"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.expect("a peak").parse::<u64>().expect("a number") >> 10
}

#[test]
fn many_readers_of_a_heavy_item_have_their_turns() {
    const VERSIONS: usize = 12;
    const READERS: usize = 8;
    let cluster = Cluster::prepare(1, Plan::with("[tables.raw]\nn = 1\n"));
    cluster.start_all();
    let path = item("raw", "heavy");
    for version in 0..VERSIONS {
        cluster.at(0).put(&path, vec![version as u8; 1 << 20]).is(204);
    }
    // After a restart, the node learns that the item is large by scanning its rows.
    assert_eq!(cluster.nodes[0].stop().code(), Some(0));
    cluster.restart(0);
    let before = peak_mib(cluster.nodes[0].pid());
    let list = "/v1/tables/raw/items".to_owned();
    for (path, status) in [(path, 300), (list, 200)] {
        let path = format!("{path}?timeout_ms=60000");
        std::thread::scope(|scope| {
            for _ in 0..READERS {
                scope.spawn(|| {
                    // Retry: a node that was starved of CPU for a second rejects the requests that
                    // queued up meanwhile.
                    let reply = eventually("the node is ready", || {
                        let reply = cluster.at(0).get(&path);
                        if reply.status == 503 && reply.problem().code == "not_ready" {
                            return Err(reply.text());
                        }
                        Ok(reply)
                    });
                    reply.is(status)
                });
            }
        });
    }
    let grown = peak_mib(cluster.nodes[0].pid()) - before;
    // Without queueing, these reads use 630 MiB, even in a release build.
    assert!(grown < 400, "{READERS} readers took {grown} MiB");
}
