//! Conformance tests that run against every transport implementation.

use crate::protocol::effect::{Address, Input};
use crate::protocol::id::NodeId;
use crate::protocol::message::{Message, MessageId};

use super::Transport;
use crate::format::samples::{module, one_of_each, probe};

/// A set of test nodes connected by the transport under test.
pub trait World {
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
    fn take_when(&mut self, name: &str, condition: &dyn Fn(&[Input]) -> bool) -> Vec<Input>;
    /// Waits until one of the named nodes has received an input, and returns its name.
    fn first_to_get<'n>(&mut self, names: &[&'n str]) -> &'n str;
    /// Returns an address at which connection attempts hang and eventually fail.
    fn deaf_address(&mut self) -> Address;
    /// Returns the capacity of the transport's per-peer queue, in messages.
    fn max_queued(&self) -> usize;
}

fn send(world: &dyn World, from: &str, to: &str, message: Message) {
    let address = world.address(to);
    let transport = world.transport(from);
    transport.send(NodeId::of(to), &address, message);
}

/// Extracts the messages from `inputs`. Panics unless all of them are from `sender`.
fn arrived(inputs: Vec<Input>, sender: &str) -> Vec<Message> {
    let message = |input| match input {
        Input::Peer { from, message } if from == NodeId::of(sender) => message,
        other => panic!("a message from {sender} was expected, not {other:?}"),
    };
    inputs.into_iter().map(message).collect()
}

fn is_disconnected(input: &Input, name: &str) -> bool {
    matches!(input, Input::Disconnected { peer } if *peer == NodeId::of(name))
}

/// Connects two nodes by sending a probe and waiting for it to arrive.
fn connect(world: &mut dyn World, from: &str, to: &str) {
    send(world, from, to, probe(0));
    let inputs = world.take_when(to, &|inputs| !inputs.is_empty());
    assert_eq!(arrived(inputs, from), [probe(0)]);
}

pub fn messages_arrive_as_they_were_sent_and_in_order(world: &mut dyn World) {
    world.start("a");
    world.start("b");
    let mut sent = one_of_each();
    sent.extend((0..500).map(probe));
    for message in &sent {
        send(world, "a", "b", message.clone());
    }
    let count = sent.len();
    let inputs = world.take_when("b", &|inputs| inputs.len() >= count);
    let mut arrived = arrived(inputs, "a");
    for (message, sent) in arrived.iter_mut().zip(&sent) {
        // The transport subtracts the transit time from the client's timeout.
        if let (Message::Forward { item, .. }, Some(sent_ms)) = (message, sent.time_left_ms()) {
            assert!((1..=sent_ms).contains(&item.timeout_ms));
            item.timeout_ms = sent_ms;
        }
    }
    assert_eq!(arrived, sent);
}

pub fn both_sides_talk_and_know_where_to_answer(world: &mut dyn World) {
    world.start("a");
    world.start("b");
    let address = world.address("b");
    // B does not know A at all, and A knows only B's address.
    assert_eq!(world.transport("b").address_of(NodeId::of("a")), None);
    world.transport("a").contact(&address, probe(1));
    let inputs = world.take_when("b", &|inputs| !inputs.is_empty());
    assert_eq!(arrived(inputs, "a"), [probe(1)]);
    let back = world.transport("b").address_of(NodeId::of("a"));
    let back = back.expect("A has introduced itself");
    assert_eq!(back, world.address("a"));
    let answer = Message::ProbeAnswer { id: MessageId(1) };
    world.transport("b").send(NodeId::of("a"), &back, answer.clone());
    let inputs = world.take_when("a", &|inputs| !inputs.is_empty());
    assert_eq!(arrived(inputs, "b"), [answer]);
}

pub fn large_messages_arrive_and_larger_ones_come_back(world: &mut dyn World) {
    world.start("a");
    world.start("b");
    let large = module(20 << 20);
    let too_large = module(crate::format::frame::MAX_FRAME_BYTES);
    for message in [&probe(1), &large, &too_large, &probe(2)] {
        send(world, "a", "b", message.clone());
    }
    let inputs = world.take_when("b", &|inputs| inputs.len() == 3);
    assert_eq!(arrived(inputs, "a"), [probe(1), large, probe(2)]);
    let inputs = world.take_when("a", &|inputs| !inputs.is_empty());
    let [
        Input::Undelivered {
            to,
            message: Message::Module { bytes: Some(bytes), .. },
            overloaded: true,
        },
    ] = &inputs[..]
    else {
        panic!("the message that is too large was expected back");
    };
    assert_eq!(*to, NodeId::of("b"));
    assert_eq!(bytes.len(), crate::format::frame::MAX_FRAME_BYTES);
}

pub fn what_nobody_listens_to_comes_back(world: &mut dyn World) {
    world.start("a");
    world.start("b");
    world.stop("b");
    let sent: Vec<Message> = (0..20).map(probe).collect();
    for message in &sent {
        send(world, "a", "b", message.clone());
    }
    let inputs = world.take_when("a", &|inputs| inputs.len() >= 20);
    let back: Vec<Message> = inputs.into_iter().map(undelivered_to_b).collect();
    assert_eq!(back, sent);
}

fn undelivered_to_b(input: Input) -> Message {
    match input {
        Input::Undelivered { to, message, overloaded: false } if to == NodeId::of("b") => message,
        other => panic!("something undelivered was expected, not {other:?}"),
    }
}

pub fn what_is_for_another_node_comes_back(world: &mut dyn World) {
    world.start("a");
    world.start("c");
    let address = world.address("c");
    let transport = world.transport("a");
    transport.send(NodeId::of("b"), &address, probe(1));
    transport.send(NodeId::of("c"), &address, probe(2));
    let inputs = world.take_when("c", &|inputs| !inputs.is_empty());
    assert_eq!(arrived(inputs, "a"), [probe(2)]);
    let inputs = world.take_when("a", &|inputs| !inputs.is_empty());
    let back: Vec<Message> = inputs.into_iter().map(undelivered_to_b).collect();
    assert_eq!(back, [probe(1)]);
}

pub fn a_dead_peer_is_noticed_once_and_found_when_it_returns(world: &mut dyn World) {
    world.start("a");
    world.start("b");
    for _ in 0..3 {
        connect(world, "a", "b");
        world.stop("b");
        let inputs = world.take_when("a", &|inputs| !inputs.is_empty());
        assert!(is_disconnected(&inputs[0], "b"), "{inputs:?}");
        assert_eq!(inputs.len(), 1);
        world.start("b");
        // A message sent during the reconnect backoff is reported as undelivered, so retry it.
        send(world, "a", "b", probe(7));
        while world.first_to_get(&["a", "b"]) == "a" {
            for input in world.take_when("a", &|inputs| !inputs.is_empty()) {
                assert_eq!(undelivered_to_b(input), probe(7));
                send(world, "a", "b", probe(7));
            }
        }
        let inputs = world.take_when("b", &|inputs| !inputs.is_empty());
        assert_eq!(arrived(inputs, "a"), [probe(7)]);
    }
}

pub fn a_full_queue_comes_back_as_overloaded(world: &mut dyn World) {
    world.start("a");
    let max = world.max_queued() as u64;
    let address = world.deaf_address();
    for id in 0..max + 5 {
        let transport = world.transport("a");
        transport.send(NodeId::of("b"), &address, probe(id));
    }
    let all = max + 5;
    let inputs = world.take_when("a", &|inputs| inputs.len() as u64 >= all);
    let (mut overloaded, mut unreachable) = (Vec::new(), Vec::new());
    for input in inputs {
        let Input::Undelivered {
            message: Message::Probe { id }, overloaded: is_overloaded, ..
        } = input
        else {
            panic!("an undelivered probe was expected, not {input:?}");
        };
        if is_overloaded {
            overloaded.push(id.0);
        } else {
            unreachable.push(id.0);
        }
    }
    assert_eq!(overloaded, Vec::from_iter(max..all));
    assert_eq!(unreachable, Vec::from_iter(0..max));
}

/// Generates a `#[test]` for each conformance test. The argument is an expression that creates the
/// test cluster.
macro_rules! run_on {
    ($world:expr) => {
        $crate::suite::run_on! { $world;
            messages_arrive_as_they_were_sent_and_in_order
            both_sides_talk_and_know_where_to_answer
            large_messages_arrive_and_larger_ones_come_back
            what_nobody_listens_to_comes_back
            what_is_for_another_node_comes_back
            a_dead_peer_is_noticed_once_and_found_when_it_returns
            a_full_queue_comes_back_as_overloaded
        }
    };
    ($world:expr; $($test:ident)*) => {
        $(#[test]
        fn $test() {
            $crate::suite::$test(&mut $world);
        })*
    };
}
pub(crate) use run_on;
