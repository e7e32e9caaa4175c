//! Tests of message delivery, and of the reports of undelivered messages and disconnects.

use kinfold_protocol::format::samples::all_message_kinds;
use kinfold_protocol::message::MessageId;

use super::*;

/// Extracts the messages from `inputs`. Panics unless all of them are from `sender`.
fn messages_from(inputs: Vec<Input>, sender: &str) -> Vec<Message> {
    let message = |input| match input {
        Input::Peer { from, message } if from == NodeId::from_name(sender) => message,
        other => panic!("a message from {sender} was expected, not {other:?}"),
    };
    inputs.into_iter().map(message).collect()
}

fn is_disconnected(input: &Input, name: &str) -> bool {
    matches!(input, Input::Disconnected { peer } if *peer == NodeId::from_name(name))
}

/// Connects two nodes by sending a probe and waiting for it to arrive.
fn connect(cluster: &mut SocketCluster, from: &str, to: &str) {
    cluster.send(from, to, probe(0));
    let inputs = cluster.receive(to);
    assert_eq!(messages_from(inputs, from), [probe(0)]);
}

#[test]
fn messages_arrive_as_they_were_sent_and_in_order() {
    let mut cluster = SocketCluster::with_nodes(&["a", "b"]);
    let mut sent = all_message_kinds();
    sent.extend((0..500).map(probe));
    for message in &sent {
        cluster.send("a", "b", message.clone());
    }
    let message_count = sent.len();
    let inputs = cluster.wait_for_inputs("b", &|inputs| inputs.len() >= message_count);
    let mut received_messages = messages_from(inputs, "a");
    for (message, sent) in received_messages.iter_mut().zip(&sent) {
        // The transport subtracts the transit time from the client's timeout.
        if let (Message::Forward { item, .. }, Some(sent_ms)) =
            (message, sent.remaining_timeout_ms())
        {
            assert!((1..=sent_ms).contains(&item.timeout_ms));
            item.timeout_ms = sent_ms;
        }
    }
    assert_eq!(received_messages, sent);
}

#[test]
fn receiver_learns_sender_address_and_can_respond() {
    let mut cluster = SocketCluster::with_nodes(&["a", "b"]);
    let address = cluster.address("b");
    // B does not know A at all, and A knows only B's address.
    assert_eq!(cluster.transport("b").address_of(NodeId::from_name("a")), None);
    cluster.transport("a").send_to_address(&address, probe(1));
    let inputs = cluster.receive("b");
    assert_eq!(messages_from(inputs, "a"), [probe(1)]);
    let reply_address = cluster.transport("b").address_of(NodeId::from_name("a"));
    let reply_address = reply_address.expect("the handshake carries A's address");
    assert_eq!(reply_address, cluster.address("a"));
    let response = Message::ProbeResponse { id: MessageId(1) };
    cluster.transport("b").send(NodeId::from_name("a"), &reply_address, response.clone());
    let inputs = cluster.receive("a");
    assert_eq!(messages_from(inputs, "b"), [response]);
}

#[test]
fn only_oversized_messages_are_undelivered() {
    let mut cluster = SocketCluster::with_nodes(&["a", "b"]);
    let large_message = module_transfer_message(20 << 20);
    let oversized_message = module_transfer_message(frame::MAX_FRAME_BYTES);
    for message in [&probe(1), &large_message, &oversized_message, &probe(2)] {
        cluster.send("a", "b", message.clone());
    }
    let inputs = cluster.wait_for_inputs("b", &|inputs| inputs.len() == 3);
    assert_eq!(messages_from(inputs, "a"), [probe(1), large_message, probe(2)]);
    let inputs = cluster.receive("a");
    let [
        Input::Undelivered {
            to,
            message: Message::FetchModuleResponse { bytes: Some(bytes), .. },
            overloaded: true,
        },
    ] = &inputs[..]
    else {
        panic!("the message that is too large was expected back");
    };
    assert_eq!(*to, NodeId::from_name("b"));
    assert_eq!(bytes.len(), frame::MAX_FRAME_BYTES);
}

#[test]
fn messages_to_stopped_node_are_undelivered() {
    let mut cluster = SocketCluster::with_nodes(&["a", "b"]);
    cluster.stop("b");
    let sent_messages: Vec<Message> = (0..20).map(probe).collect();
    for message in &sent_messages {
        cluster.send("a", "b", message.clone());
    }
    let inputs = cluster.wait_for_inputs("a", &|inputs| inputs.len() >= 20);
    let undelivered_messages: Vec<Message> = inputs.into_iter().map(undelivered_to_b).collect();
    assert_eq!(undelivered_messages, sent_messages);
}

fn undelivered_to_b(input: Input) -> Message {
    match input {
        Input::Undelivered { to, message, overloaded: false } if to == NodeId::from_name("b") => {
            message
        }
        other => panic!("something undelivered was expected, not {other:?}"),
    }
}

#[test]
fn message_to_wrong_node_is_undelivered() {
    let mut cluster = SocketCluster::with_nodes(&["a", "c"]);
    let address = cluster.address("c");
    let transport = cluster.transport("a");
    transport.send(NodeId::from_name("b"), &address, probe(1));
    transport.send(NodeId::from_name("c"), &address, probe(2));
    let inputs = cluster.receive("c");
    assert_eq!(messages_from(inputs, "a"), [probe(2)]);
    let inputs = cluster.receive("a");
    let undelivered_messages: Vec<Message> = inputs.into_iter().map(undelivered_to_b).collect();
    assert_eq!(undelivered_messages, [probe(1)]);
}

#[test]
fn peer_crash_is_reported_once_and_link_reconnects() {
    let mut cluster = SocketCluster::with_nodes(&["a", "b"]);
    for _ in 0..3 {
        connect(&mut cluster, "a", "b");
        cluster.stop("b");
        let inputs = cluster.receive("a");
        assert!(is_disconnected(&inputs[0], "b"), "{inputs:?}");
        assert_eq!(inputs.len(), 1);
        cluster.start("b");
        // A message sent during the reconnect backoff is reported as undelivered, so retry it.
        cluster.send("a", "b", probe(7));
        while cluster.first_to_receive(&["a", "b"]) == "a" {
            for input in cluster.receive("a") {
                assert_eq!(undelivered_to_b(input), probe(7));
                cluster.send("a", "b", probe(7));
            }
        }
        let inputs = cluster.receive("b");
        assert_eq!(messages_from(inputs, "a"), [probe(7)]);
    }
}

#[test]
fn full_queue_reports_overloaded() {
    let mut cluster = SocketCluster::with_nodes(&["a"]);
    let queue_capacity = MAX_QUEUED_MESSAGES as u64;
    let address = cluster.unresponsive_address();
    for id in 0..queue_capacity + 5 {
        let transport = cluster.transport("a");
        transport.send(NodeId::from_name("b"), &address, probe(id));
    }
    let sent_count = queue_capacity + 5;
    let inputs = cluster.wait_for_inputs("a", &|inputs| inputs.len() as u64 >= sent_count);
    let (mut overloaded_ids, mut unreachable_ids) = (Vec::new(), Vec::new());
    for input in inputs {
        let Input::Undelivered {
            message: Message::Probe { id }, overloaded: is_overloaded, ..
        } = input
        else {
            panic!("an undelivered probe was expected, not {input:?}");
        };
        if is_overloaded {
            overloaded_ids.push(id.0);
        } else {
            unreachable_ids.push(id.0);
        }
    }
    assert_eq!(overloaded_ids, Vec::from_iter(queue_capacity..sent_count));
    assert_eq!(unreachable_ids, Vec::from_iter(0..queue_capacity));
}
