//! Tests that retries with the same `Idempotency-Key` are applied once, whichever nodes they reach
//! and even if they are concurrent.

use std::thread;

use super::*;
use crate::common::Http;

/// Number of times that the attempts are raced, so that different nodes get to win.
const RACES: usize = 20;

fn keyed(request: Request, key: &str) -> Request {
    with(request, "idempotency-key", key)
}

/// Sends the same request to every node concurrently and returns the responses.
fn at_all_at_once(cluster: &Cluster, request: impl Fn() -> Request + Sync) -> Vec<Reply> {
    thread::scope(|scope| {
        let attempts = cluster.nodes.iter();
        let attempts: Vec<_> =
            attempts.map(|node| scope.spawn(|| node.http().send(request()))).collect();
        let replies = attempts.into_iter().map(|attempt| attempt.join());
        replies.map(|reply| reply.expect("an answer")).collect()
    })
}

#[test]
fn a_put_through_all_nodes_at_once_is_one_write_and_goes_with_its_delete() {
    let cluster = cluster();
    for race in 0..RACES {
        let path = item("raw", format!("again-{race}"));
        let replies = at_all_at_once(&cluster, || keyed(Request::put(&path, "milk"), "first"));
        for reply in &replies {
            assert_eq!(reply.status, 204, "{}", reply.text());
        }
        for node in &cluster.nodes {
            assert_eq!(node.http().siblings(&path).len(), 1, "node {}", node.name);
        }
        // The context from any of the responses covers the write.
        let token = replies[race % replies.len()].token();
        let delete = || keyed(Request::delete(&path), "second").context(&token).expect("a token");
        for reply in at_all_at_once(&cluster, delete) {
            assert_eq!(reply.status, 204, "{}", reply.text());
        }
        for node in &cluster.nodes {
            node.http().get(&path).refused(404, "not_found");
        }
    }
}

#[test]
fn an_operation_through_all_nodes_at_once_counts_once() {
    let cluster = cluster();
    let path = item("counters", "again");
    let operations = format!("{path}/operations");
    for race in 1..=RACES {
        let key = format!("add {race}");
        let add = || keyed(Request::post(&operations, r#"{"add":1}"#), &key);
        for reply in at_all_at_once(&cluster, add) {
            assert_eq!(reply.is(200).document(), json!(race));
        }
        assert_eq!(cluster.at(race % 3).get(&path).is(200).document(), json!(race));
    }
}

#[test]
fn a_write_that_was_replaced_stays_so_and_a_key_is_for_one_request() {
    let cluster = cluster();
    let path = item("raw", "again-later");
    let first = || keyed(Request::put(&path, "milk"), "\"k-1\"");
    let token = cluster.at(0).send(first()).is(204).token();
    cluster.at(1).put_with(&path, "bread", &token).is(204);
    cluster.at(2).send(first()).is(204);
    assert_eq!(cluster.at(0).get(&path).is(200).text(), "bread");

    let other = keyed(Request::put(&path, "honey"), "k-1");
    let why = cluster.at(1).send(other).refused(422, "idempotency_key_reused");
    assert!(why.contains("new key"), "{why}");
    assert_eq!(cluster.at(0).get(&path).is(200).text(), "bread");
    // Idempotency keys are scoped to one item.
    let elsewhere = item("raw", "again-elsewhere");
    cluster.at(0).send(keyed(Request::put(&elsewhere, "honey"), "k-1")).is(204);
}

/// Number of writes between an attempt and its retry: enough to evict the idempotency key from the
/// item's context.
const SINCE: usize = 40;

/// A request that was already applied, and the value that its item must still have after a retry.
struct Sent {
    path: String,
    request: Box<dyn Fn() -> Request>,
    value: String,
}

/// Retries an idempotent request while it returns 503 or 504, which can happen on a busy machine.
fn send_until_known(node: &Http, request: impl Fn() -> Request) -> Reply {
    const ATTEMPTS: usize = 20;
    let mut replies = (0..ATTEMPTS).map(|_| node.send(request()));
    let known = replies.find(|reply| ![503, 504].contains(&reply.status.as_u16()));
    known.expect("a node answers one of the attempts")
}

/// Sends puts, deletes and an operation with idempotency keys, each followed by many more writes to
/// the same item through `nodes` in rotation.
fn send_and_go_on(cluster: &Cluster, name: &str, nodes: &[usize]) -> Vec<Sent> {
    let at = |turn: usize| cluster.at(nodes[turn % nodes.len()]);
    let mut sent = Vec::new();
    for table in ["raw", "profiles"] {
        let path = item(table, format!("{name}-put"));
        let of = path.clone();
        let request = move || keyed(Request::put(&of, "old"), "lost");
        sent.push((path, Box::new(request) as Box<dyn Fn() -> Request>));
        let path = item(table, format!("{name}-delete"));
        let older = || keyed(Request::put(&path, "older"), "older");
        send_until_known(at(0), older).is(204);
        let of = path.clone();
        let request = move || keyed(Request::delete(&of), "lost");
        sent.push((path, Box::new(request)));
    }
    let mut all: Vec<Sent> = sent
        .into_iter()
        .map(|(path, request)| {
            let mut token = send_until_known(at(0), &request).is(204).token();
            for turn in 0..SINCE {
                let next = || {
                    let next = Request::put(&path, format!("new {turn}")).context(&token);
                    keyed(next.expect("a token"), &format!("k{turn}"))
                };
                token = send_until_known(at(turn), next).is(204).token();
            }
            let value = format!("new {}", SINCE - 1);
            Sent { path, request, value }
        })
        .collect();
    let path = item("counters", format!("{name}-add"));
    let operations = format!("{path}/operations");
    let add = move |key: &str| keyed(Request::post(&operations, r#"{"add":1}"#), key);
    send_until_known(at(0), || add("lost")).is(200);
    for turn in 0..SINCE {
        send_until_known(at(turn), || add(&format!("k{turn}"))).is(200);
    }
    all.push(Sent { path, request: Box::new(move || add("lost")), value: (SINCE + 1).to_string() });
    all
}

impl Sent {
    /// Retries the request on a node and asserts that the item is unchanged.
    fn again(&self, cluster: &Cluster, index: usize) {
        let reply = send_until_known(cluster.at(index), &self.request);
        let said = (reply.status.as_u16(), reply.text());
        assert!([200, 204].contains(&said.0), "{}: {said:?}", self.path);
        for node in &cluster.nodes {
            // Read with `r=all`, because the retry may not have reached every replica yet.
            let read = node.http().get(&format!("{}?r=all", self.path)).is(200);
            let (node, path) = (&node.name, &self.path);
            assert_eq!(read.text(), self.value, "{path} at {node}");
        }
    }
}

#[test]
fn a_write_is_one_write_however_many_came_since_and_whoever_was_killed() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let sent = send_and_go_on(&cluster, "killed", &[0, 1, 2]);
    for (index, node) in cluster.nodes.iter().enumerate() {
        sent.iter().for_each(|sent| sent.again(&cluster, index));
        node.kill9();
        node.start();
        assert!(cluster.settle(), "ports stay theirs");
    }
    sent.iter().for_each(|sent| sent.again(&cluster, 0));
}

#[test]
fn a_node_that_was_away_learns_of_older_writes_from_the_others() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    for away in 0..3 {
        let others: Vec<usize> = (0..3).filter(|index| *index != away).collect();
        cluster.nodes[away].kill9();
        let sent = send_and_go_on(&cluster, &format!("away-{away}"), &others);
        cluster.nodes[away].start();
        assert!(cluster.settle(), "ports stay theirs");
        others.iter().for_each(|index| cluster.nodes[*index].wait_ready());
        cluster.wait_no_hints();
        sent.iter().for_each(|sent| sent.again(&cluster, away));
    }
}
