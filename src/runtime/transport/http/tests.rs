//! Tests the transport on real sockets.
//!
//! No test relies on a fixed sleep. Each waits for a condition, with a timeout that expires only on
//! failure.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kinfold_protocol::format::samples::{module_transfer_message, probe, write_message};
use kinfold_protocol::format::{NEWEST, OLDEST_PEER, frame};
use tokio::runtime::Runtime;

use super::*;

mod delivery;
mod reconnect;
mod secrets;
mod versions;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The messages and connection events delivered to each test node, keyed by node name.
#[derive(Default)]
struct Inboxes {
    inputs: Mutex<BTreeMap<String, Vec<Input>>>,
    input_arrived: Condvar,
}

impl Inboxes {
    fn wait<T>(&self, mut check: impl FnMut(&mut BTreeMap<String, Vec<Input>>) -> Option<T>) -> T {
        let mut check_result = None;
        let (inputs, _) = self
            .input_arrived
            .wait_timeout_while(
                self.inputs.lock().expect("lock is not poisoned"),
                TEST_TIMEOUT,
                |inputs| {
                    check_result = check(inputs);
                    check_result.is_none()
                },
            )
            .expect("lock is not poisoned");
        check_result.unwrap_or_else(|| panic!("timed out; received so far: {inputs:?}"))
    }
}

/// A test node with its own Tokio runtime, which is shut down to simulate a crash.
struct TestNode {
    runtime: Runtime,
    transport: HttpTransport,
}

#[derive(Default)]
struct SocketCluster {
    inboxes: Arc<Inboxes>,
    nodes: BTreeMap<String, TestNode>,
    addresses: BTreeMap<String, SocketAddr>,
    cluster_ids: BTreeMap<String, u64>,
    authenticators: BTreeMap<String, PeerAuthenticator>,
    unresponsive_listeners: Vec<TcpListener>,
}

/// Binds to `address`, retrying because another test may briefly hold the port.
fn bind(address: SocketAddr) -> TcpListener {
    let max_attempts = TEST_TIMEOUT.as_millis() / 10;
    for _ in 0..max_attempts {
        match TcpListener::bind(address) {
            Ok(listener) => return listener,
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
    panic!("{address} is never free");
}

fn raw_listener() -> (TcpListener, Address) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = Address::from(listener.local_addr().expect("bound").to_string());
    (listener, address)
}

async fn listen(listener: TcpListener, transport: HttpTransport) {
    listener.set_nonblocking(true).expect("set non-blocking mode");
    let listener = tokio::net::TcpListener::from_std(listener).expect("within a runtime");
    loop {
        let (stream, _) = listener.accept().await.expect("accepts");
        let transport = transport.clone();
        let connection = Arc::new(ConnectionAuth::default());
        let service = service_fn(move |mut request| {
            request.extensions_mut().insert(connection.clone());
            let response = transport.accept(request);
            async move { Ok::<_, Infallible>(response) }
        });
        tokio::spawn(
            hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades(),
        );
    }
}

impl SocketCluster {
    fn with_nodes(names: &[&str]) -> Self {
        let mut cluster = Self::default();
        names.iter().for_each(|name| cluster.start(name));
        cluster
    }

    fn start_with_max_version(&mut self, name: &str, max_version: u32) {
        let ephemeral_address = "127.0.0.1:0".parse().expect("an address");
        let listener = bind(self.addresses.get(name).copied().unwrap_or(ephemeral_address));
        let address = listener.local_addr().expect("bound");
        self.addresses.insert(name.to_owned(), address);
        let auth = self.authenticators.get(name).cloned().unwrap_or_default();
        let identity = TransportIdentity::new(name, &address.to_string()).with_security(auth, None);
        if let Some(cluster) = self.cluster_ids.get(name) {
            identity.join_cluster(ClusterId(*cluster));
        }
        let (inboxes, node_name) = (self.inboxes.clone(), name.to_owned());
        inboxes.inputs.lock().expect("lock is not poisoned").remove(name);
        let deliver: DeliverFn = Arc::new(move |new_inputs: &mut Vec<Input>| {
            let mut inputs = inboxes.inputs.lock().expect("lock is not poisoned");
            inputs.entry(node_name.clone()).or_default().append(new_inputs);
            inboxes.input_arrived.notify_all();
        });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let runtime_guard = runtime.enter();
        let transport = HttpTransport::with_max_format_version(identity, deliver, max_version);
        drop(runtime_guard);
        runtime.spawn(listen(listener, transport.clone()));
        let node = TestNode { runtime, transport };
        self.nodes.insert(name.to_owned(), node);
    }

    fn join(&self, name: &str, cluster: u64) {
        let identity = &self.nodes[name].transport.shared.identity;
        identity.join_cluster(ClusterId(cluster));
    }

    fn send(&self, from: &str, to: &str, message: Message) {
        let address = self.address(to);
        self.transport(from).send(NodeId::from_name(to), &address, message);
    }

    /// Sends a probe and asserts that it is reported as undelivered because the peer rejects the
    /// connection.
    fn expect_rejected(&mut self, from: &str, to: &str) {
        self.send(from, to, probe(1));
        let inputs = self.receive(from);
        assert!(matches!(inputs[..], [Input::Undelivered { overloaded: false, .. }]), "{inputs:?}");
    }

    /// Starts the named node. A restarted node keeps its address.
    fn start(&mut self, name: &str) {
        self.start_with_max_version(name, NEWEST);
    }

    /// Stops the node abruptly, simulating a crash.
    fn stop(&mut self, name: &str) {
        let node = self.nodes.remove(name).expect("node is running");
        node.runtime.shutdown_background();
    }

    /// Returns the node's listen address, even if the node is stopped.
    fn address(&self, name: &str) -> Address {
        Address::from(self.addresses[name].to_string())
    }

    /// Returns the named node's transport.
    fn transport(&self, name: &str) -> &dyn Transport {
        &self.nodes[name].transport
    }

    /// Waits until the node's received inputs satisfy `condition`, then drains them. Panics on
    /// timeout.
    fn wait_for_inputs(&mut self, name: &str, condition: &dyn Fn(&[Input]) -> bool) -> Vec<Input> {
        self.inboxes.wait(|inputs| {
            let inputs = inputs.entry(name.to_owned()).or_default();
            condition(inputs).then(|| std::mem::take(inputs))
        })
    }

    /// Waits until one of the named nodes has received an input, and returns its name.
    fn first_to_receive<'n>(&mut self, names: &[&'n str]) -> &'n str {
        self.inboxes.wait(|inputs| {
            let has_input =
                |name: &&&str| inputs.get(**name).is_some_and(|received| !received.is_empty());
            names.iter().find(has_input).copied()
        })
    }

    /// Returns an address at which connection attempts hang and eventually fail.
    fn unresponsive_address(&mut self) -> Address {
        // Bind a listener that never accepts: the kernel completes connections into the backlog,
        // but nothing reads from them.
        let (listener, address) = raw_listener();
        self.unresponsive_listeners.push(listener);
        address
    }

    /// Waits until the node has received any input, then drains its inputs.
    fn receive(&mut self, name: &str) -> Vec<Input> {
        self.wait_for_inputs(name, &|inputs| !inputs.is_empty())
    }
}

impl Drop for SocketCluster {
    fn drop(&mut self) {
        for (_, node) in std::mem::take(&mut self.nodes) {
            node.runtime.shutdown_background();
        }
    }
}

#[test]
fn nodes_of_different_clusters_reject_each_other() {
    let mut net = SocketCluster::default();
    net.cluster_ids = BTreeMap::from([("a".into(), 7), ("b".into(), 8)]);
    for name in ["a", "b", "joiner"] {
        net.start(name);
    }
    net.expect_rejected("a", "b");
    net.expect_rejected("b", "a");
    // A node that has not joined a cluster can exchange messages with any node.
    net.send("joiner", "a", probe(2));
    assert_eq!(net.receive("a").len(), 1);
    net.send("a", "joiner", probe(3));
    let inputs = net.receive("joiner");
    assert!(matches!(inputs[..], [Input::Peer { .. }]));
    // After joining A's cluster, the new node repeats the handshake without losing a message. B,
    // which is in another cluster, now rejects the new node.
    net.join("joiner", 7);
    net.send("joiner", "a", probe(4));
    let inputs = net.receive("a");
    assert!(matches!(inputs[..], [Input::Peer { .. }]), "{inputs:?}");
    let peer_info = net.nodes["a"].transport.connected_peer(NodeId::from_name("joiner"));
    assert_eq!(peer_info.and_then(|peer_info| peer_info.cluster), Some(ClusterId(7)));
    net.expect_rejected("joiner", "b");
}

#[test]
fn cluster_mismatch_error_names_both_clusters() {
    let mut net = SocketCluster::default();
    net.cluster_ids = BTreeMap::from([("b".into(), 8)]);
    net.start("b");
    let handshake_request = raw_handshake_request("a", "0000000000000007", "10");
    let text = send_raw_request(&net, "b", &handshake_request);
    assert!(text.starts_with("HTTP/1.1 409 "), "{text}");
    assert!(text.contains("application/problem+json"), "{text}");
    assert!(text.contains("0000000000000007") && text.contains("0000000000000008"));
}

#[test]
fn node_rejects_peer_with_same_name() {
    let net = SocketCluster::with_nodes(&["a"]);
    let text = send_raw_request(&net, "a", &raw_handshake_request("a", "none", "10"));
    assert!(text.starts_with("HTTP/1.1 409 "), "{text}");
}

#[test]
fn request_without_upgrade_gets_426() {
    let net = SocketCluster::with_nodes(&["b"]);
    let plain_request = format!("GET {PEER_PATH} HTTP/1.1\r\nhost: b\r\nconnection: close\r\n\r\n");
    let text = send_raw_request(&net, "b", &plain_request);
    assert!(text.starts_with("HTTP/1.1 426 "), "{text}");
    assert!(text.contains("upgrade: kinfold-peer/1\r\n"), "{text}");
}

fn raw_handshake_request(name: &str, cluster: &str, versions: &str) -> String {
    format!(
        "GET {PEER_PATH} HTTP/1.1\r\nHost: b\r\nConnection: Upgrade\r\n\
         Upgrade: {PEER_PROTOCOL}\r\nKinfold-Node: {name}\r\nKinfold-Address: 127.0.0.1:1\r\n\
         Kinfold-Cluster: {cluster}\r\nKinfold-Wire-Versions: {versions}\r\n\r\n"
    )
}

fn connect_raw(net: &SocketCluster, to: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(net.addresses[to]).expect("connect");
    stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("set read timeout");
    stream.write_all(request.as_bytes()).expect("write request");
    stream
}

/// Sends a raw HTTP request. Returns the response headers, plus the body if the request was
/// rejected.
fn send_raw_request(net: &SocketCluster, to: &str, request: &str) -> String {
    read_response(&mut connect_raw(net, to, request))
}

fn read_response(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    let mut byte = [0];
    let is_complete = |text: &str| {
        text.ends_with('}') || text.ends_with("\r\n\r\n") && text.starts_with("HTTP/1.1 101 ")
    };
    while !is_complete(&text) && stream.read(&mut byte).expect("read response") > 0 {
        text.push(char::from(byte[0]));
    }
    text
}

#[test]
fn corrupt_frame_closes_only_its_connection() {
    let mut net = SocketCluster::with_nodes(&["b"]);
    let mut valid_frame = BytesMut::new();
    frame::encode(&write_message(b"value"), OLDEST_PEER, &mut valid_frame).expect("small");
    let mut corrupt_frame = valid_frame.clone();
    let last_byte_index = corrupt_frame.len() - 1;
    corrupt_frame[last_byte_index] ^= 1;
    for invalid_bytes in [&corrupt_frame[..], &[0xff; 100], &[0; 100]] {
        let mut stream = connect_raw(&net, "b", &raw_handshake_request("raw", "none", "10"));
        let response_head = read_response(&mut stream);
        assert!(response_head.starts_with("HTTP/1.1 101 "), "{response_head}");
        assert!(response_head.contains("kinfold-wire-version: 10\r\n"), "{response_head}");
        assert!(response_head.contains("kinfold-node: b\r\n"), "{response_head}");
        let peer_info = net.transport("b").address_of(NodeId::from_name("raw"));
        assert_eq!(peer_info.as_deref(), Some("127.0.0.1:1"));
        stream.write_all(&valid_frame).expect("write succeeds");
        stream.write_all(invalid_bytes).expect("write succeeds");
        // Only the messages before the corrupt frame are delivered.
        let inputs = net.receive("b");
        assert!(matches!(inputs[..], [Input::Peer { .. }]));
        // Read until EOF or an error: the close may arrive as a TCP reset, because the node leaves
        // bytes unread.
        while matches!(stream.read(&mut [0; 64]), Ok(1..)) {}
        let is_disconnected = || net.nodes["b"].transport.stats().incoming_connections == 0;
        wait_until(is_disconnected);
        assert_eq!(net.transport("b").address_of(NodeId::from_name("raw")), None);
    }
    net.start("a");
    net.send("a", "b", probe(1));
    assert_eq!(net.receive("b").len(), 1);
}

fn wait_until(condition: impl Fn() -> bool) {
    let max_attempts = TEST_TIMEOUT.as_millis();
    for _ in 0..max_attempts {
        if condition() {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    panic!("timed out waiting for condition");
}

/// Accepts one connection and completes the handshake as node `name` running the previous release. Reads no
/// frames.
fn accept_raw(listener: &TcpListener, name: &str) -> TcpStream {
    accept_raw_with_version(listener, name, OLDEST_PEER)
}

fn accept_raw_with_version(listener: &TcpListener, name: &str, version: u32) -> TcpStream {
    let (mut stream, _) = listener.accept().expect("accept");
    stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("set read timeout");
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        assert_eq!(stream.read(&mut byte).expect("a request comes"), 1);
        head.push(byte[0]);
    }
    let head = String::from_utf8(head).expect("text");
    assert!(head.starts_with("GET /internal/v1/peer HTTP/1.1\r\n"), "{head}");
    for line in ["upgrade: kinfold-peer/1", "kinfold-cluster: none", "kinfold-wire-versions: 10,"] {
        assert!(head.contains(&format!("\r\n{line}")), "{head}");
    }
    let response = format!(
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {PEER_PROTOCOL}\r\n\
         Kinfold-Node: {name}\r\nKinfold-Cluster: none\r\nKinfold-Wire-Version: {version}\r\n\r\n"
    );
    stream.write_all(response.as_bytes()).expect("write response");
    stream
}

#[test]
fn partially_written_messages_are_undelivered_on_disconnect() {
    let mut net = SocketCluster::with_nodes(&["a"]);
    let (listener, address) = raw_listener();
    let send = |net: &SocketCluster, message| {
        net.transport("a").send(NodeId::from_name("b"), &address, message);
    };
    send(&net, probe(1));
    let mut stream = accept_raw(&listener, "b");
    let mut frame_prefix = [0; frame::HEADER_BYTES + 2];
    stream.read_exact(&mut frame_prefix).expect("the probe comes");
    // Each message exceeds both sides' socket buffers combined, so not even the first can be
    // written completely.
    let message_count = 5;
    for _ in 0..message_count {
        send(&net, module_transfer_message(20 << 20));
    }
    stream.read_exact(&mut frame_prefix).expect("a module begins");
    drop(stream);
    let is_undelivered_module = |input: &Input| {
        matches!(
            input,
            Input::Undelivered {
                message: Message::FetchModuleResponse { .. },
                overloaded: false,
                ..
            }
        )
    };
    let inputs = net.wait_for_inputs("a", &|inputs| inputs.len() > message_count);
    assert_eq!(inputs.iter().filter(|input| is_undelivered_module(input)).count(), message_count);
    let is_disconnect = |input: &&Input| matches!(input, Input::Disconnected { .. });
    assert_eq!(inputs.iter().filter(is_disconnect).count(), 1, "the disconnect is reported once");
}

#[test]
fn received_bytes_are_acknowledged() {
    let net = SocketCluster::with_nodes(&["b"]);
    let mut frame = BytesMut::new();
    frame::encode(&probe(1), OLDEST_PEER, &mut frame).expect("small");
    let mut stream = connect_raw(&net, "b", &raw_handshake_request("raw", "none", "10"));
    read_response(&mut stream);
    for round in 1..=3 {
        stream.write_all(&frame).expect("write succeeds");
        let mut ack = [0; 8];
        stream.read_exact(&mut ack).expect("read ack");
        assert_eq!(u64::from_be_bytes(ack), round * frame.len() as u64);
    }
}

#[test]
fn peer_that_never_acknowledges_is_disconnected() {
    let mut net = SocketCluster::with_nodes(&["a"]);
    let (listener, address) = raw_listener();
    net.transport("a").send(NodeId::from_name("b"), &address, probe(1));
    let _stream = accept_raw(&listener, "b");
    let inputs = net.receive("a");
    assert!(matches!(inputs[..], [Input::Disconnected { peer }] if peer == NodeId::from_name("b")));
}

#[test]
fn only_invalid_ack_closes_connection() {
    let mut net = SocketCluster::with_nodes(&["a"]);
    let (listener, address) = raw_listener();
    for (ack, is_valid) in [(10_u64, true), (11, false)] {
        net.transport("a").send(NodeId::from_name("b"), &address, probe(1));
        let mut stream = accept_raw(&listener, "b");
        let mut frame = [0; frame::HEADER_BYTES + 2];
        stream.read_exact(&mut frame).expect("the probe comes");
        stream.write_all(&ack.to_be_bytes()).expect("write succeeds");
        if is_valid {
            // After the peer acknowledges a valid byte count, the next message uses the same
            // connection.
            net.transport("a").send(NodeId::from_name("b"), &address, probe(2));
            stream.read_exact(&mut frame).expect("the probe comes");
            assert_eq!(frame[frame::HEADER_BYTES + 1], 2);
            drop(stream);
        } else {
            assert_eq!(stream.read(&mut frame).expect("a clean end"), 0);
        }
        let inputs = net.receive("a");
        assert!(matches!(inputs[..], [Input::Disconnected { .. }]), "{inputs:?}");
        let link_count = || net.nodes["a"].transport.stats().outgoing_links;
        wait_until(|| link_count() == 0);
    }
}

#[test]
fn close_flushes_queue_and_stops_all_tasks() {
    let mut net = SocketCluster::with_nodes(&["a", "b"]);
    net.send("a", "b", probe(0));
    assert_eq!(net.receive("b").len(), 1);
    for id in 1..=1000 {
        net.send("a", "b", probe(id));
    }
    let node = &net.nodes["a"];
    node.runtime.block_on(node.transport.close());
    assert!(node.transport.shared.tasks_finished.try_lock().is_ok());
    assert_eq!(net.wait_for_inputs("b", &|inputs| inputs.len() >= 1000).len(), 1000);
    // Messages sent after `close` are silently dropped.
    net.send("a", "b", probe(0));
    assert_eq!(net.nodes["a"].transport.stats().queued_messages, 0);
}

/// Benchmark: prints the one-way throughput for 1 KB messages.
#[test]
#[ignore = "manual: a measurement"]
fn messages_per_second() {
    let mut net = SocketCluster::with_nodes(&["a", "b"]);
    let message_count = 500_000;
    let message = write_message(&[7; 1024]);
    let clock = kinfold_base::clock::SystemClock::new();
    let now_ms = || kinfold_base::clock::Clock::now(&clock).monotonic_ms;
    let started_ms = now_ms();
    let address = net.address("b");
    for _ in 0..message_count {
        // Throttle the sender, so that the queue never overflows.
        while net.nodes["a"].transport.stats().queued_messages > 8192 {
            std::thread::yield_now();
        }
        net.transport("a").send(NodeId::from_name("b"), &address, message.clone());
    }
    let inputs = net.wait_for_inputs("b", &|inputs| inputs.len() >= message_count);
    let elapsed_ms = now_ms() - started_ms;
    println!("{} messages in {elapsed_ms} ms", inputs.len());
    let mut encode_buffer = BytesMut::new();
    let started_ms = now_ms();
    for _ in 0..message_count {
        encode_buffer.clear();
        frame::encode(&message, NEWEST, &mut encode_buffer).expect("small");
    }
    let encode_end_ms = now_ms();
    for _ in 0..message_count {
        frame::decode_one(encode_buffer.chunk(), NEWEST).expect("good");
    }
    let decode_end_ms = now_ms();
    println!(
        "{message_count} encoded in {} ms, decoded in {} ms",
        encode_end_ms - started_ms,
        decode_end_ms - encode_end_ms
    );
}
