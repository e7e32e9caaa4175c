//! Tests quorums and hinted handoff while nodes are killed, paused and restarted.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use crate::common::http::values;
use crate::common::{
    Cluster, ClusterConfig, Request, ResponseExt, StopOnDrop, eventually, item_url, wait_until,
};

const TABLE_CONFIG: &str = "[tables.raw]\n";

fn start_cluster(count: usize) -> Cluster {
    Cluster::start(count, ClusterConfig::from_toml(TABLE_CONFIG))
}

/// Alternates writes and reads between two nodes until stopped. Every request must succeed.
fn run_client(
    cluster: &Cluster,
    nodes: [usize; 2],
    label: &str,
    completed_rounds: &AtomicUsize,
    stop: &AtomicBool,
) {
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        let path = item_url("raw", format!("{label}-{round}"));
        let value = format!("{label} {round}");
        let (first_node, other) = (nodes[round % 2], nodes[(round + 1) % 2]);
        let token = cluster.client(first_node).write(&path, value.clone());
        assert_eq!(cluster.client(other).get_text(&path), value);
        let updated_value = format!("{value} again");
        cluster
            .client(other)
            .put_with_context(&path, updated_value.clone(), &token)
            .assert_status(204);
        assert_eq!(cluster.client(first_node).get_text(&path), updated_value);
        round += 1;
        completed_rounds.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn all_requests_succeed_with_one_node_down() {
    let cluster = start_cluster(3);
    // Kill each node in turn, including the one that bootstrapped the cluster.
    for (iteration, dead_node) in [2, 0, 1].into_iter().enumerate() {
        let live_nodes = [(dead_node + 1) % 3, (dead_node + 2) % 3];
        let label = format!("turn{iteration}");
        let updated_item = item_url("raw", format!("{label}-kept"));
        let deleted_item = item_url("raw", format!("{label}-gone"));
        let deleted_context =
            cluster.client(dead_node).write(&format!("{deleted_item}?w=all"), "gone");
        let updated_context =
            cluster.client(dead_node).write(&format!("{updated_item}?w=all"), "old");

        let (completed_rounds, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
        let before = thread::scope(|scope| {
            for writer in 0..3 {
                let (cluster, completed_rounds, stop) = (&cluster, &completed_rounds, &stop);
                let label = format!("{label}-{writer}");
                scope.spawn(move || {
                    // If one writer panics, stop the others.
                    let _stop = StopOnDrop(stop);
                    run_client(cluster, live_nodes, &label, completed_rounds, stop);
                });
            }
            let wait_for_requests = |count: usize| {
                let target = completed_rounds.load(Ordering::Relaxed) + count;
                wait_until("more requests complete", || {
                    stop.load(Ordering::Relaxed)
                        || completed_rounds.load(Ordering::Relaxed) >= target
                });
            };
            wait_for_requests(10);
            cluster.nodes[dead_node].kill9();
            let before = completed_rounds.load(Ordering::Relaxed);
            // Even the first request after the kill must succeed.
            cluster
                .client(live_nodes[0])
                .put_with_context(&updated_item, "new", &updated_context)
                .assert_status(204);
            assert_eq!(cluster.client(live_nodes[1]).get_text(&updated_item), "new");
            let request = Request::delete(&deleted_item).context(&deleted_context).unwrap();
            cluster.client(live_nodes[1]).send(request).assert_status(204);
            wait_for_requests(60);
            stop.store(true, Ordering::Relaxed);
            before
        });
        assert!(completed_rounds.load(Ordering::Relaxed) >= before + 60);

        let hint_count: u64 = live_nodes
            .iter()
            .flat_map(|&node| cluster.nodes[node].hints())
            .map(|(_, hint_count)| hint_count)
            .sum();
        assert!(hint_count > 0, "hints must be stored for the dead node");
        cluster.restart(dead_node);
        cluster.wait_no_hints();
        // Kill the other nodes, so that reads show only the restarted node's own data.
        for node in live_nodes {
            cluster.nodes[node].kill9();
        }
        let sole_node = cluster.client(dead_node);
        assert_eq!(sole_node.get_text(&format!("{updated_item}?r=1")), "new");
        sole_node.get(&format!("{deleted_item}?r=1")).assert_error(404, "not_found");
        for writer in 0..3 {
            let mut item_count = 0;
            loop {
                let path = item_url("raw", format!("{label}-{writer}-{item_count}"));
                let reply = sole_node.get(&format!("{path}?r=1"));
                if reply.status == 404 {
                    break;
                }
                assert_eq!(
                    reply.assert_status(200).text(),
                    format!("{label}-{writer} {item_count} again")
                );
                item_count += 1;
            }
            assert!(item_count > 0);
        }
        for node in live_nodes {
            cluster.nodes[node].start();
        }
        assert!(cluster.wait_healthy());
        let response = cluster.client(live_nodes[0]).get(&format!("{deleted_item}?r=all"));
        response.assert_error(404, "not_found");
    }
}

#[test]
fn only_quorum_of_one_succeeds_with_two_nodes_down() {
    let cluster = start_cluster(3);
    let existing_item = item_url("raw", "old");
    cluster.client(1).put(&format!("{existing_item}?w=all"), "old").assert_status(204);
    cluster.nodes[1].kill9();
    cluster.nodes[2].kill9();
    let survivor = cluster.client(0);

    for round in 0..20 {
        let path = item_url("raw", format!("one-{round}"));
        survivor.put(&format!("{path}?w=1"), "one").assert_status(204);
        survivor.put(&format!("{path}-strict?w=1&quorum=strict"), "one").assert_status(204);
        assert_eq!(survivor.get_text(&format!("{path}?r=1")), "one");
        assert_eq!(survivor.get_text(&format!("{existing_item}?r=1")), "old");

        let quorum_item = item_url("raw", format!("two-{round}"));
        for query in ["", "?w=2", "?w=all", "?quorum=strict"] {
            let reply = survivor.put(&format!("{quorum_item}{query}"), "two").assert_status(504);
            assert_eq!(reply.header("retry-after"), None);
            assert_eq!(reply.json_body()["stored"], "maybe");
            let detail = reply.assert_error(504, "quorum_unmet");
            assert!(detail.contains("1 of the "), "{detail}");
            assert!(detail.contains("may still be stored"), "{detail}");
        }
        let reply = survivor.get(&quorum_item).assert_status(503);
        assert_eq!(reply.header("retry-after"), Some("1"));
        let detail = reply.assert_error(503, "quorum_unmet");
        assert!(detail.contains("1 of the 2"), "{detail}");
        assert!(!detail.contains("stored"), "a read stores nothing: {detail}");
        survivor.get(&format!("{quorum_item}?quorum=strict")).assert_error(503, "quorum_unmet");
    }
    // A delete without a context needs a read quorum first, so it only succeeds with `r=1` and
    // `w=1`.
    survivor.delete(&existing_item).assert_error(503, "quorum_unmet");
    survivor.delete(&format!("{existing_item}?r=1&w=1")).assert_status(204);

    for node in [1, 2] {
        cluster.nodes[node].start();
    }
    assert!(cluster.wait_healthy());
    cluster.wait_no_hints();
    cluster.nodes[0].kill9();
    for node in [1, 2] {
        let http = cluster.client(node);
        for round in 0..20 {
            assert_eq!(http.get_text(&item_url("raw", format!("one-{round}"))), "one");
            // The four writes that returned 504 were stored anyway, as siblings.
            assert_eq!(http.siblings(&item_url("raw", format!("two-{round}"))).len(), 4);
        }
        http.get(&existing_item).assert_error(404, "not_found");
    }
}

/// Finds an item whose first primary is the given node. Returns its path and preference list.
fn find_item_with_primary(cluster: &Cluster, primary: usize, label: &str) -> (String, Vec<usize>) {
    for number in 0.. {
        let key = format!("{label}-{number}");
        let preference = cluster.preference_list("raw", &key);
        if preference[0] == primary {
            return (item_url("raw", key), preference);
        }
    }
    unreachable!("every node is first for some keys");
}

#[test]
fn fallback_accepts_writes_for_dead_primary_and_hands_off() {
    let cluster = start_cluster(5);
    let (path, preference) = find_item_with_primary(&cluster, 4, "handed");
    let (dead_node, fallback, non_replica) = (preference[0], preference[3], preference[4]);
    let context = cluster.client(non_replica).write(&format!("{path}?w=all"), "before");
    cluster.nodes[dead_node].kill9();
    // `w=all` succeeds immediately, because a fallback replaces the dead primary.
    let request = Request::put(format!("{path}?w=all"), "soon").context(&context).unwrap();
    let context = cluster.client(preference[1]).send(request).assert_status(204).context_token();
    // Also write through a node that is not a replica. First wait until that node marks the primary
    // as down, because a forwarded write with an unknown outcome is not retried.
    cluster.wait_for_peer_status(non_replica, dead_node, false);
    let request = Request::put(format!("{path}?w=all"), "meanwhile").context(&context).unwrap();
    cluster.client(non_replica).send(request).assert_status(204);
    for node in [fallback, non_replica, preference[1]] {
        assert_eq!(cluster.client(node).get_text(&format!("{path}?r=all")), "meanwhile");
    }
    let reply = cluster
        .client(non_replica)
        .put(&format!("{path}?w=all&quorum=strict&timeout_ms=2000"), "v");
    reply.assert_error(504, "quorum_unmet");
    cluster
        .client(non_replica)
        .get(&format!("{path}?r=all&quorum=strict"))
        .assert_error(503, "quorum_unmet");
    let dead_name = &cluster.nodes[dead_node].name;
    wait_until("the fallback holds a hint", || {
        cluster.nodes[fallback].hints().contains_key(dead_name)
    });

    // Write items for which the dead node is a primary, a fallback or neither.
    let paths: Vec<String> =
        (0..60).map(|number| item_url("raw", format!("many-{number}"))).collect();
    for (number, path) in paths.iter().enumerate() {
        let node = preference[1 + number % 4];
        cluster.client(node).put(&format!("{path}?w=all"), path.clone()).assert_status(204);
    }

    cluster.restart(dead_node);
    cluster.wait_no_hints();
    // After hinted handoff, the restarted node alone has every item for which it is a primary.
    for (index, node) in cluster.nodes.iter().enumerate() {
        if index != dead_node {
            node.kill9();
        }
    }
    let sole_node = cluster.client(dead_node);
    assert_eq!(
        values(&sole_node.get(&format!("{path}?r=1&siblings=true")).assert_status(200).siblings()),
        [&b"meanwhile"[..], b"v"]
    );
    let mut primary_item_count = 0;
    for (number, path) in paths.iter().enumerate() {
        if cluster.preference_list("raw", &format!("many-{number}"))[..3].contains(&dead_node) {
            assert_eq!(sole_node.get_text(&format!("{path}?r=1&quorum=strict")), *path);
            primary_item_count += 1;
        }
    }
    assert!(primary_item_count > 10, "{primary_item_count} of 60 items have the node as primary");
}

#[test]
fn paused_node_only_blocks_strict_quorums() {
    let cluster = start_cluster(4);
    let (path, preference) = find_item_with_primary(&cluster, 3, "paused");
    let (paused_node, other) = (preference[0], preference[1]);
    let token = cluster.client(other).write(&format!("{path}?w=all"), "before");
    // A paused node keeps its connections open, so only a timeout reveals the failure.
    cluster.nodes[paused_node].pause();
    let detail = cluster
        .client(other)
        .put(&format!("{path}?w=all&quorum=strict&timeout_ms=2500"), "strict")
        .assert_error(504, "quorum_unmet");
    assert!(detail.contains("2 of the 3"), "{detail}");
    // With a sloppy quorum, the write is hedged to a fallback.
    let request = Request::put(format!("{path}?w=all"), "after").context(&token).unwrap();
    cluster.client(other).send(request).assert_status(204);
    let read = cluster.client(other).get(&format!("{path}?r=all&siblings=true")).assert_status(200);
    assert_eq!(values(&read.siblings()), [&b"after"[..], b"strict"]);

    cluster.nodes[paused_node].resume();
    eventually("the paused node has caught up", || {
        let reply =
            cluster.client(paused_node).try_send(Request::get(format!("{path}?r=1&siblings=true")));
        let reply = reply.map_err(|error| error.to_string())?;
        if reply.status != 200 {
            return Err(format!("{}: {}", reply.status, reply.problem().detail));
        }
        match values(&reply.siblings())[..] {
            [b"after", b"strict"] => Ok(()),
            ref other => Err(format!("{other:?}")),
        }
    });
    cluster.wait_no_hints();
}
