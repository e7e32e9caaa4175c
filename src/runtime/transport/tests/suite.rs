//! Conformance tests that run against every transport implementation.

use kinfold_causality::id::NodeId;
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::format::samples::{all_message_kinds, module_transfer_message, probe};
use kinfold_protocol::message::{Message, MessageId};

use crate::Transport;

/// A set of test nodes connected by the transport under test.
pub trait TestCluster {
    /// Starts the named node. A restarted node keeps its address.
    fn start(&mut self, name: &str);
    /// Stops the node abruptly, simulating a crash.
    fn stop(&mut self, name: &str);
    /// Returns the node's listen address, even if the node is stopped.
    fn address(&self, name: &str) -> Address;
    /// Returns the named node's transport.
    fn transport(&self, name: &str) -> &dyn Transport;
    /// Waits until the node's received inputs satisfy `condition`, then drains them. Panics on
    /// timeout.
    fn wait_for_inputs(&mut self, name: &str, condition: &dyn Fn(&[Input]) -> bool) -> Vec<Input>;
    /// Waits until one of the named nodes has received an input, and returns its name.
    fn first_to_receive<'n>(&mut self, names: &[&'n str]) -> &'n str;
    /// Returns an address at which connection attempts hang and eventually fail.
    fn unresponsive_address(&mut self) -> Address;
    /// Returns the capacity of the transport's per-peer queue, in messages.
    fn queue_capacity(&self) -> usize;
}

fn send(cluster: &dyn TestCluster, from: &str, to: &str, message: Message) {
    let address = cluster.address(to);
    let transport = cluster.transport(from);
    transport.send(NodeId::from_name(to), &address, message);
}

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
fn connect(cluster: &mut dyn TestCluster, from: &str, to: &str) {
    send(cluster, from, to, probe(0));
    let inputs = cluster.wait_for_inputs(to, &|inputs| !inputs.is_empty());
    assert_eq!(messages_from(inputs, from), [probe(0)]);
}

pub fn messages_arrive_as_they_were_sent_and_in_order(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    cluster.start("b");
    let mut sent = all_message_kinds();
    sent.extend((0..500).map(probe));
    for message in &sent {
        send(cluster, "a", "b", message.clone());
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

pub fn receiver_learns_sender_address_and_can_respond(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    cluster.start("b");
    let address = cluster.address("b");
    // B does not know A at all, and A knows only B's address.
    assert_eq!(cluster.transport("b").address_of(NodeId::from_name("a")), None);
    cluster.transport("a").send_to_address(&address, probe(1));
    let inputs = cluster.wait_for_inputs("b", &|inputs| !inputs.is_empty());
    assert_eq!(messages_from(inputs, "a"), [probe(1)]);
    let reply_address = cluster.transport("b").address_of(NodeId::from_name("a"));
    let reply_address = reply_address.expect("the handshake carries A's address");
    assert_eq!(reply_address, cluster.address("a"));
    let response = Message::ProbeResponse { id: MessageId(1) };
    cluster.transport("b").send(NodeId::from_name("a"), &reply_address, response.clone());
    let inputs = cluster.wait_for_inputs("a", &|inputs| !inputs.is_empty());
    assert_eq!(messages_from(inputs, "b"), [response]);
}

pub fn only_oversized_messages_are_undelivered(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    cluster.start("b");
    let large_message = module_transfer_message(20 << 20);
    let oversized_message =
        module_transfer_message(kinfold_protocol::format::frame::MAX_FRAME_BYTES);
    for message in [&probe(1), &large_message, &oversized_message, &probe(2)] {
        send(cluster, "a", "b", message.clone());
    }
    let inputs = cluster.wait_for_inputs("b", &|inputs| inputs.len() == 3);
    assert_eq!(messages_from(inputs, "a"), [probe(1), large_message, probe(2)]);
    let inputs = cluster.wait_for_inputs("a", &|inputs| !inputs.is_empty());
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
    assert_eq!(bytes.len(), kinfold_protocol::format::frame::MAX_FRAME_BYTES);
}

pub fn messages_to_stopped_node_are_undelivered(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    cluster.start("b");
    cluster.stop("b");
    let sent_messages: Vec<Message> = (0..20).map(probe).collect();
    for message in &sent_messages {
        send(cluster, "a", "b", message.clone());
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

pub fn message_to_wrong_node_is_undelivered(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    cluster.start("c");
    let address = cluster.address("c");
    let transport = cluster.transport("a");
    transport.send(NodeId::from_name("b"), &address, probe(1));
    transport.send(NodeId::from_name("c"), &address, probe(2));
    let inputs = cluster.wait_for_inputs("c", &|inputs| !inputs.is_empty());
    assert_eq!(messages_from(inputs, "a"), [probe(2)]);
    let inputs = cluster.wait_for_inputs("a", &|inputs| !inputs.is_empty());
    let undelivered_messages: Vec<Message> = inputs.into_iter().map(undelivered_to_b).collect();
    assert_eq!(undelivered_messages, [probe(1)]);
}

pub fn peer_crash_is_reported_once_and_link_reconnects(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    cluster.start("b");
    for _ in 0..3 {
        connect(cluster, "a", "b");
        cluster.stop("b");
        let inputs = cluster.wait_for_inputs("a", &|inputs| !inputs.is_empty());
        assert!(is_disconnected(&inputs[0], "b"), "{inputs:?}");
        assert_eq!(inputs.len(), 1);
        cluster.start("b");
        // A message sent during the reconnect backoff is reported as undelivered, so retry it.
        send(cluster, "a", "b", probe(7));
        while cluster.first_to_receive(&["a", "b"]) == "a" {
            for input in cluster.wait_for_inputs("a", &|inputs| !inputs.is_empty()) {
                assert_eq!(undelivered_to_b(input), probe(7));
                send(cluster, "a", "b", probe(7));
            }
        }
        let inputs = cluster.wait_for_inputs("b", &|inputs| !inputs.is_empty());
        assert_eq!(messages_from(inputs, "a"), [probe(7)]);
    }
}

pub fn full_queue_reports_overloaded(cluster: &mut dyn TestCluster) {
    cluster.start("a");
    let queue_capacity = cluster.queue_capacity() as u64;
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

/// Generates a `#[test]` for each conformance test. The argument is an expression that creates the
/// test cluster.
macro_rules! run_on {
    ($world:expr) => {
        $crate::tests::suite::run_on! { $world;
            messages_arrive_as_they_were_sent_and_in_order
            receiver_learns_sender_address_and_can_respond
            only_oversized_messages_are_undelivered
            messages_to_stopped_node_are_undelivered
            message_to_wrong_node_is_undelivered
            peer_crash_is_reported_once_and_link_reconnects
            full_queue_reports_overloaded
        }
    };
    ($world:expr; $($test:ident)*) => {
        $(#[test]
        fn $test() {
            $crate::tests::suite::$test(&mut $world);
        })*
    };
}
pub(crate) use run_on;
