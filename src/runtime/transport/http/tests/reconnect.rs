//! Tests that a restarted peer gets responses without waiting for the reconnect backoff.

use super::*;

#[test]
fn response_reaches_restarted_peer_during_backoff() {
    let mut net = SocketCluster::default();
    let is_undelivered = |input: &Input| matches!(input, Input::Undelivered { .. });
    net.start("a");
    for _ in 0..10 {
        net.start("b");
        net.stop("b");
        // Send until a message is reported as undelivered, which shows that node A is in reconnect
        // backoff. One attempt may not suffice: a message written to a broken connection is
        // reported only as a disconnect.
        loop {
            net.send("a", "b", probe(1));
            let inputs = net.receive("a");
            if inputs.iter().any(is_undelivered) {
                break;
            }
        }
        net.start("b");
        net.send("b", "a", probe(2));
        net.wait_for_inputs("a", &|inputs| {
            let is_peer_message = |input: &Input| matches!(input, Input::Peer { .. });
            inputs.iter().any(is_peer_message)
        });
        net.send("a", "b", probe(3));
        let was_delivered = net.inboxes.wait(|inputs| {
            let has_input = |name: &str, predicate: &dyn Fn(&Input) -> bool| {
                inputs
                    .get(name)
                    .is_some_and(|received_inputs| received_inputs.iter().any(predicate))
            };
            if has_input("b", &|input| matches!(input, Input::Peer { .. })) {
                return Some(true);
            }
            has_input("a", &is_undelivered).then_some(false)
        });
        assert!(was_delivered, "the response was not delivered");
        net.stop("b");
    }
}
