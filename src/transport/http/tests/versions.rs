//! Tests of mixed releases: wire version negotiation and unknown message types.

use super::*;

#[test]
fn versions_are_agreed_on_or_refused() {
    let mut world = OnSockets::default();
    world.start_with("old", FIRST);
    world.start("both");
    world.start("new");
    // Simulate a cluster that requires the newest wire version.
    let oldest = &world.nodes["new"].transport.shared.identity.oldest;
    oldest.store(NEWEST, Ordering::Relaxed);
    world.expect_refused("old", "new");
    world.expect_refused("new", "old");
    for (from, to) in [("old", "both"), ("both", "old"), ("new", "both"), ("both", "new")] {
        world.send(from, to, probe(1));
        let inputs = world.take_when(to, &|inputs| !inputs.is_empty());
        assert!(matches!(inputs[..], [Input::Peer { .. }]), "{inputs:?}");
    }
    let text = ask(&world, "new", &offer("a", "none", "2,3"));
    assert!(text.starts_with("HTTP/1.1 400 "), "{text}");
    assert!(text.contains("no wire version in common"), "{text}");
    assert!(text.contains("upgrade node a"), "{text}");
}

#[test]
fn a_connection_ends_when_the_cluster_outgrows_it() {
    let mut world = OnSockets::default();
    world.start_with("old", FIRST);
    world.start("new");
    world.send("new", "old", probe(1));
    assert_eq!(world.take_when("old", &|inputs| !inputs.is_empty()).len(), 1);
    let oldest = &world.nodes["new"].transport.shared.identity.oldest;
    oldest.store(NEWEST, Ordering::Relaxed);
    world.send("new", "old", probe(2));
    let undelivered = |input: &Input| matches!(input, Input::Undelivered { .. });
    world.take_when("new", &|inputs| inputs.iter().any(undelivered));
}

#[test]
fn a_message_of_a_newer_release_is_answered_and_costs_nothing_else() {
    let mut world = OnSockets::default();
    world.start("b");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let versions = format!("{FIRST},{NEWEST}");
    let offer = offer("raw", "none", &versions).replace("127.0.0.1:1", &address);
    let mut stream = connect_raw(&world, "b", &offer);
    read_answer(&mut stream);
    // An unknown message: variant 99, message id 7, then an opaque payload.
    let payload = [99, 7, 1, 2, 3];
    let mut bytes = BytesMut::from(&[0, 0, 0, 5][..]);
    bytes.extend_from_slice(&crc32c::crc32c(&payload).to_be_bytes());
    bytes.extend_from_slice(&payload);
    frame::encode(&probe(1), NEWEST, &mut bytes).expect("small");
    stream.write_all(&bytes).expect("it reads");
    let inputs = world.take_when("b", &|inputs| !inputs.is_empty());
    assert!(
        matches!(&inputs[..], [Input::Peer { message, .. }] if *message == probe(1)),
        "{inputs:?}"
    );
    let mut told = accept_raw_as(&listener, "raw", NEWEST);
    let mut answer = Vec::new();
    let mut byte = [0];
    let answer = loop {
        assert_eq!(told.read(&mut byte).expect("an answer comes"), 1);
        answer.push(byte[0]);
        if let Some(message) = frame::decode_one(&answer, NEWEST).expect("a frame") {
            break message;
        }
    };
    let Message::NotUnderstood { id, kind, why } = answer else {
        panic!("{answer:?}");
    };
    assert_eq!((id.0, kind), (7, 99));
    assert!(why.contains("newer release"), "{why}");
}
