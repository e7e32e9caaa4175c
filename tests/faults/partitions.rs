//! Tests network partitions: an isolated node, an even split, a one-way cut, and a partial
//! partition in which two nodes can only reach each other's peers.

use kinfold::clock::{Clock, SystemClock};

use serde_json::json;

use super::heal::full_service;
use super::isolation::isolated;
use super::network::{NEEDS, Network};
use super::workload::{TABLES, heal_and_judge, work_under};
use crate::common::http::with;
use crate::common::{Expect, Plan, Request, eventually, item};

/// Number of operations that must succeed between two faults.
const BETWEEN: usize = 60;

#[test]
fn networks_are_cut() {
    if !isolated("partitions::networks_are_cut", NEEDS) {
        return;
    }
    let mut network = Network::new(4);
    let cluster = network.prepare(Plan::with(TABLES));
    cluster.start_all();
    let clock = SystemClock::new();
    let history = work_under(&cluster, |progress| {
        let during = |name: &str, network: &mut Network, seen: &[(usize, usize)]| {
            let begun_ms = clock.now().monotonic_ms;
            for &(by, of) in seen {
                cluster.wait_seen(by, of, false);
            }
            let noticed_ms = clock.now().monotonic_ms - begun_ms;
            progress.wait_for(BETWEEN);
            network.heal();
            let whole = full_service(&cluster);
            println!("{name}: noticed after {noticed_ms} ms; healed → full service {whole:?}");
            progress.wait_for(BETWEEN);
        };
        progress.wait_for(BETWEEN);

        network.split(&[0]);
        during("a node alone", &mut network, &[(0, 1), (1, 0), (2, 0)]);

        // Split the four nodes evenly, so that neither side has a majority.
        network.split(&[0, 1]);
        during("two and two", &mut network, &[(0, 2), (3, 1)]);

        // Asymmetric partition: packets from node 1 to node 2 are dropped, but not the reverse.
        network.cut_one_way(1, 2);
        // Node 2 receives no heartbeats from node 1, so it marks node 1 down.
        during("one way", &mut network, &[(2, 1)]);

        // Partial partition: nodes 0 and 1 cannot reach each other, but both reach 2 and 3.
        network.cut(0, 1);
        cluster.wait_seen(0, 1, false);
        cluster.wait_seen(1, 0, false);
        for node in [0, 1] {
            assert_eq!(cluster.nodes[node].sees_up(), Ok(3), "the others are there");
            for turn in 0..20 {
                let path = item("raw", format!("beside-{node}-{turn}"));
                eventually("a write beside the cut", || {
                    let reply = cluster
                        .at(node)
                        .try_send(Request::put(path.clone(), "v"))
                        .map_err(|error| error.to_string())?;
                    match reply.status.as_u16() {
                        204 => Ok(()),
                        other => Err(format!("{other}: {}", reply.problem().detail)),
                    }
                });
            }
        }
        during("two that do not see each other", &mut network, &[(0, 1)]);
    });
    for node in [0, 1] {
        for turn in 0..20 {
            let path = item("raw", format!("beside-{node}-{turn}"));
            cluster.at(1 - node).get(&path).is(200);
        }
    }
    heal_and_judge("partitions", &cluster, &history);
}

/// Number of unrelated operations that each node applies while it is isolated.
const OTHERS: usize = 20;

/// A client retries the same operation on each of three mutually partitioned nodes.
#[test]
fn what_several_nodes_apart_carried_out_counts_once() {
    if !isolated("partitions::what_several_nodes_apart_carried_out_counts_once", NEEDS) {
        return;
    }
    let mut network = Network::new(3);
    let cluster = network.prepare(Plan::with(TABLES));
    cluster.start_all();
    let counter = item("counters", "apart");
    let cart = item("carts", "apart");
    let send = |node: usize, item: &str, query: &str, operation: &str, key: &str| {
        let path = format!("{item}/operations?{query}");
        let request = Request::post(&path, operation.to_owned());
        cluster.at(node).send(with(request, "idempotency-key", key))
    };

    network.split(&[0]);
    network.cut(1, 2);
    for node in 0..3 {
        for other in (0..3).filter(|other| *other != node) {
            cluster.wait_seen(node, other, false);
        }
    }
    for node in 0..3 {
        send(node, &counter, "r=1&timeout_ms=1000", r#"{"add":100}"#, "again").is(504);
        send(node, &cart, "r=1&timeout_ms=1000", r#"{"add":"fig"}"#, "again").is(504);
        for other in 0..OTHERS {
            let key = format!("{node} {other}");
            send(node, &counter, "r=1&w=1", r#"{"add":1}"#, &key).is(200);
            send(node, &cart, "r=1&w=1", r#"{"add":"nut"}"#, &key).is(200);
        }
    }
    network.heal();
    full_service(&cluster);
    for node in 0..3 {
        eventually("each addition counts once", || {
            let shown = |path: &str| {
                let reply = cluster.at(node).get(&format!("{path}?r=all"));
                (reply.status == 200).then(|| reply.document())
            };
            let shown = (shown(&counter), shown(&cart));
            let wanted = (json!(100 + 3 * OTHERS), json!({"fig": 1, "nut": 3 * OTHERS}));
            match shown == (Some(wanted.0.clone()), Some(wanted.1.clone())) {
                true => Ok(()),
                false => Err(format!("{shown:?} instead of {wanted:?}")),
            }
        });
    }
}

/// An operation's first attempt is stored on an isolated node, while its retry succeeds on the
/// majority side and the cart is then deleted.
#[test]
fn a_cart_that_was_ordered_does_not_come_back() {
    let name = "partitions::a_cart_that_was_ordered_does_not_come_back";
    if !isolated(name, NEEDS) {
        return;
    }
    let mut network = Network::new(3);
    let cluster = network.prepare(Plan::with(TABLES));
    cluster.start_all();
    let cart = item("carts", "ordered");
    let add = |node: usize, query: &str, thing: &str| {
        let path = format!("{cart}/operations?{query}");
        let request = Request::post(&path, json!({"add": thing}).to_string());
        cluster.at(node).send(with(request, "idempotency-key", thing))
    };
    add(1, "w=all", "apple").is(200);

    network.split(&[0]);
    for other in [1, 2] {
        cluster.wait_seen(0, other, false);
        cluster.wait_seen(other, 0, false);
    }
    add(0, "r=1&timeout_ms=1000", "pear").is(504);
    add(1, "r=2", "pear").is(200);
    cluster.at(1).delete(&cart).is(204);

    network.heal();
    full_service(&cluster);
    for node in 0..3 {
        eventually("all nodes are read, and have no cart", || {
            let reply = cluster.at(node).get(&format!("{cart}?r=all"));
            match reply.status.as_u16() {
                404 => Ok(()),
                status => Err(format!("it is {status}")),
            }
        });
    }
}
