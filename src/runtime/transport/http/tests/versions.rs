//! Tests of mixed releases: wire version negotiation and unknown message types.

use super::*;

#[test]
fn peers_connect_only_with_common_wire_version() {
    let mut net = SocketCluster::default();
    net.start_with_max_version("old", OLDEST_PEER);
    net.start("both");
    net.start("new");
    // Simulate a cluster that requires the newest wire version.
    let min_version = &net.nodes["new"].transport.shared.identity.min_format_version;
    min_version.store(NEWEST, Ordering::Relaxed);
    net.expect_rejected("old", "new");
    net.expect_rejected("new", "old");
    for (from, to) in [("old", "both"), ("both", "old"), ("new", "both"), ("both", "new")] {
        net.send(from, to, probe(1));
        let inputs = net.receive(to);
        assert!(matches!(inputs[..], [Input::Peer { .. }]), "{inputs:?}");
    }
    let text = send_raw_request(&net, "new", &raw_handshake_request("a", "none", "2,3"));
    assert!(text.starts_with("HTTP/1.1 400 "), "{text}");
    assert!(text.contains("no wire version in common"), "{text}");
    assert!(text.contains("upgrade node a"), "{text}");
}

#[test]
fn connection_closes_when_min_wire_version_rises() {
    let mut net = SocketCluster::default();
    net.start_with_max_version("old", OLDEST_PEER);
    net.start("new");
    net.send("new", "old", probe(1));
    assert_eq!(net.receive("old").len(), 1);
    let min_version = &net.nodes["new"].transport.shared.identity.min_format_version;
    min_version.store(NEWEST, Ordering::Relaxed);
    net.send("new", "old", probe(2));
    let is_undelivered = |input: &Input| matches!(input, Input::Undelivered { .. });
    net.wait_for_inputs("new", &|inputs| inputs.iter().any(is_undelivered));
}

#[test]
fn unknown_message_gets_not_understood_and_keeps_connection() {
    let mut net = SocketCluster::with_nodes(&["b"]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let versions = format!("{OLDEST_PEER},{NEWEST}");
    let handshake_request =
        raw_handshake_request("raw", "none", &versions).replace("127.0.0.1:1", &address);
    let mut stream = connect_raw(&net, "b", &handshake_request);
    read_response(&mut stream);
    // An unknown message: variant 99, message id 7, then an opaque payload.
    let payload = [99, 7, 1, 2, 3];
    let mut bytes = BytesMut::from(&[0, 0, 0, 5][..]);
    bytes.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    bytes.extend_from_slice(&payload);
    frame::encode(&probe(1), NEWEST, &mut bytes).expect("small");
    stream.write_all(&bytes).expect("write succeeds");
    let inputs = net.receive("b");
    assert!(
        matches!(&inputs[..], [Input::Peer { message, .. }] if *message == probe(1)),
        "{inputs:?}"
    );
    let mut reply_stream = accept_raw_with_version(&listener, "raw", NEWEST);
    let mut response = Vec::new();
    let mut byte = [0];
    let response = loop {
        assert_eq!(reply_stream.read(&mut byte).expect("read response"), 1);
        response.push(byte[0]);
        if let Some(message) = frame::decode_one(&response, NEWEST).expect("a frame") {
            break message;
        }
    };
    let Message::UnsupportedMessage { id, kind, reason } = response else {
        panic!("{response:?}");
    };
    assert_eq!((id.0, kind), (7, 99));
    assert!(reason.contains("newer release"), "{reason}");
}
