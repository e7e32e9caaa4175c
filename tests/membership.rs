//! Tests cluster membership on real nodes: discovery, restarts, table propagation, decommissioning
//! and removal.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::{
    Cluster, ClusterConfig, Node, Reply, Request, ResponseExt, StopOnDrop, eventually, free_port,
    item_url, kinfold_command, output_of, wait_until,
};
use serde_json::{Value, json};

const TABLE_CONFIG: &str = "[tables.raw]\n\n[tables.limited]\nmax_value_bytes = 100\n";

#[test]
fn cluster_forms_in_any_start_order() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(TABLE_CONFIG));
    for (round, order) in
        [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].into_iter().enumerate()
    {
        for node in order {
            cluster.nodes[node].start();
            wait_until("the node is listening", || {
                cluster.nodes[node].try_cluster_status().is_ok()
            });
        }
        assert!(cluster.wait_healthy(), "{order:?}");
        for node in &cluster.nodes {
            assert_eq!(node.members(), ["a", "b", "c"], "{order:?}");
        }
        let path = item_url("raw", "k");
        cluster.client(order[0]).get(&path).assert_error(404, "not_found");
        cluster
            .client(order[0])
            .put(&format!("{path}?w=all"), format!("turn {round}"))
            .assert_status(204);
        assert_eq!(cluster.client(order[2]).get_text(&path), format!("turn {round}"));
        for node in &cluster.nodes {
            node.kill9();
            node.wipe_data();
        }
    }
}

#[test]
fn cluster_restarts_from_stored_membership_without_seeds() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let path = item_url("raw", "k");
    cluster.client(0).put(&format!("{path}?w=all"), "v").assert_status(204);
    for node in &cluster.nodes {
        node.kill9();
        // Replace the seeds with an unreachable address.
        node.configure(&[format!("127.0.0.1:{}", free_port())], TABLE_CONFIG);
    }
    for node in cluster.nodes.iter().rev() {
        node.start();
    }
    assert!(cluster.wait_healthy());
    for node in &cluster.nodes {
        assert_eq!(node.http().get_text(&format!("{path}?r=all")), "v");
    }
    // A graceful shutdown does not remove a node from the cluster.
    assert_eq!(cluster.nodes[1].stop().code(), Some(0));
    assert_eq!(cluster.nodes[0].members(), ["a", "b", "c"]);
    cluster.wait_for_peer_status(0, 1, false);
    cluster.nodes[1].start();
    assert!(cluster.wait_healthy());
    cluster.wait_for_peer_status(0, 1, true);
}

#[test]
fn separate_clusters_never_merge_and_unjoined_nodes_report_reason() {
    let cluster = Cluster::prepare(5, ClusterConfig::default());
    let [a, b, c, d, e] = &cluster.nodes[..] else { unreachable!("five nodes") };
    let dead_address = format!("127.0.0.1:{}", free_port());
    a.configure(&[a.address()], TABLE_CONFIG);
    b.configure(&[b.address()], TABLE_CONFIG);
    c.configure(std::slice::from_ref(&dead_address), TABLE_CONFIG);
    d.configure(&[c.address()], TABLE_CONFIG);
    e.configure(&[b.address()], TABLE_CONFIG);
    for node in &cluster.nodes {
        node.start();
    }
    a.wait_ready();
    b.wait_ready();
    let wait_for_reason = |node: &Node, expected: &[&str]| {
        eventually("the node says why it is not ready", || {
            let reason = node.readiness_error().ok_or("the node is ready")?;
            if expected.iter().all(|text| reason.contains(text)) { Ok(()) } else { Err(reason) }
        });
    };
    wait_for_reason(c, &["no seed responds", &dead_address]);
    wait_for_reason(d, &["know no cluster yet", &c.address()]);
    let response = c.http().get("/readyz").assert_status(503);
    assert_eq!(response.header("retry-after"), Some("1"));
    response.assert_error(503, "not_ready");
    c.http().get("/healthz").assert_status(200);
    c.http().put("/v1/tables/made", "{}").assert_error(503, "not_ready");

    // Once node b has a peer, b's stored membership takes precedence over a changed seed list.
    wait_until("b and e are one cluster", || {
        let has_joined =
            |node: &Node| node.readiness_error().is_none() && node.members() == ["b", "e"];
        has_joined(b) && has_joined(e)
    });
    a.http().put(&item_url("raw", "k"), "of a").assert_error(504, "quorum_unmet");
    a.http().put(&format!("{}?w=1", item_url("raw", "k")), "of a").assert_status(204);
    b.kill9();
    b.configure(&[a.address()], TABLE_CONFIG);
    b.start_and_wait();
    eventually("b names the cluster that it found", || {
        let output = b.log_text();
        if output.contains("other cluster") || output.contains("belongs to cluster") {
            Ok(())
        } else {
            Err(output)
        }
    });
    assert_eq!(a.members(), ["a"]);
    assert_eq!(b.members(), ["b", "e"]);
    b.http().get(&format!("{}?r=1", item_url("raw", "k"))).assert_error(404, "not_found");

    // With a correct seed list, c and d can join.
    for node in [c, d] {
        node.kill9();
        node.configure(&[a.address()], TABLE_CONFIG);
        node.start();
    }
    for node in [a, c, d] {
        wait_until("the three are one cluster", || {
            node.readiness_error().is_none() && node.members() == ["a", "c", "d"]
        });
    }
    assert_eq!(b.members(), ["b", "e"]);
}

fn put_table(cluster: &Cluster, node: usize, name: &str, definition: &Value) -> Reply {
    cluster.client(node).put(&format!("/v1/tables/{name}"), definition.to_string())
}

#[test]
fn tables_can_be_created_updated_and_dropped_on_any_node() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    put_table(&cluster, 0, "wishes", &json!({"n": 3, "r": 1, "w": "all"})).assert_status(201);
    cluster.wait_for_table("wishes", &json!({"n": 3, "r": 1, "w": "all", "reconciler": "none"}));
    let path = item_url("wishes", "k");
    cluster.client(2).put(&path, "v").assert_status(204);
    let replacement = json!({"max_value_bytes": "1KiB", "reconciler": "lww"});
    put_table(&cluster, 1, "wishes", &replacement).assert_error(409, "needs_confirm");
    put_table(&cluster, 1, "wishes?confirm=wishes", &replacement).assert_status(200);
    cluster.wait_for_table("wishes", &json!({"max_value_bytes": 1024, "reconciler": "lww"}));
    cluster.client(0).put(&path, vec![0; 1025]).assert_error(413, "too_large");
    // Repeating the same definition is a no-op.
    put_table(&cluster, 2, "wishes", &json!({"max_value_bytes": 1024, "reconciler": "lww"}))
        .assert_status(200);

    // A table recreated under the same name starts empty.
    let drop_response = cluster.client(0).delete("/v1/tables/wishes?confirm=wishes");
    drop_response.assert_status(204);
    for node in &cluster.nodes {
        wait_until("the table is gone", || node.http().get("/v1/tables/wishes").status == 404);
        node.http().get(&path).assert_error(404, "no_such_table");
    }
    put_table(&cluster, 2, "wishes", &json!({})).assert_status(201);
    cluster.wait_for_table("wishes", &json!({"reconciler": "none"}));
    for node in &cluster.nodes {
        node.http().get(&path).assert_error(404, "not_found");
    }
    let names = |node: usize| -> Vec<String> {
        let document = cluster.client(node).get("/v1/tables").assert_status(200).json_body();
        let tables = document["tables"].as_array().expect("tables").iter();
        tables.map(|table| table["name"].as_str().expect("a name").to_owned()).collect()
    };
    wait_until("every node lists all", || {
        (0..3).all(|node| names(node) == ["limited", "raw", "wishes"])
    });
}

#[test]
fn latest_table_change_wins_between_api_and_config_file() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.wait_for_table("limited", &json!({"max_value_bytes": 100}));
    put_table(&cluster, 1, "limited", &json!({"max_value_bytes": 200})).assert_status(200);
    put_table(&cluster, 1, "made", &json!({})).assert_status(201);
    // An unchanged config file must not undo a later API change on restart.
    cluster.wait_for_table("limited", &json!({"max_value_bytes": 200}));
    cluster.nodes.iter().for_each(Node::kill9);
    cluster.start_all();
    cluster.wait_for_table("limited", &json!({"max_value_bytes": 200}));
    cluster.wait_for_table("made", &json!({"name": "made"}));

    // Editing one node's config file overrides the API change.
    let edited_config = TABLE_CONFIG.replace("= 100", "= 300");
    cluster.nodes[2].stop();
    cluster.nodes[2].configure(&cluster.seeds(), &edited_config);
    cluster.nodes[2].start();
    cluster.wait_for_table("limited", &json!({"max_value_bytes": 300}));
    // Restarting the nodes whose files are unchanged does not revert the edit.
    for index in [0, 1] {
        cluster.nodes[index].stop();
        cluster.restart(index);
    }
    cluster.wait_for_table("limited", &json!({"max_value_bytes": 300}));
    let path = item_url("limited", "k");
    cluster.client(0).send(Request::put(&path, vec![0; 300])).assert_status(204);
    cluster.client(1).put(&path, vec![0; 301]).assert_error(413, "too_large");
}

#[test]
fn config_file_edit_changes_only_edited_settings() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let changed_settings = json!({"w": 3, "max_siblings": 50, "reconciler": "lww"});
    cluster.client(0).patch("/v1/tables/raw", changed_settings.to_string()).assert_status(200);
    cluster.wait_for_table("raw", &changed_settings);
    cluster.client(0).put(&item_url("raw", "k"), "v").assert_status(204);
    // Every node logs the change, and the node that received it also logs the client's address.
    wait_until("the change is in the logs", || {
        let change = "table raw: max_siblings: 100 → 50";
        let log = cluster.nodes[0].log_text();
        let audit_line = log.lines().find(|line| line.contains("a client changed"));
        audit_line.is_some_and(|line| line.contains(change) && line.contains("by=\"127.0.0.1:"))
            && cluster.nodes[2].log_text().contains(change)
    });

    let restart_with_edit = |node: usize, from: &str, to: &str| {
        assert!(TABLE_CONFIG.contains(from));
        let node = &cluster.nodes[node];
        node.stop();
        node.configure(&cluster.seeds(), &TABLE_CONFIG.replace(from, to));
        node.start_and_wait();
    };
    restart_with_edit(1, "[tables.raw]", "[tables.raw]\nmax_value_bytes = \"2MiB\"");
    let expected = json!({
        "w": 3, "max_siblings": 50, "reconciler": "lww", "max_value_bytes": 2 << 20,
    });
    cluster.wait_for_table("raw", &expected);
    let expected_line = "the config file changes table raw: max_value_bytes: 1048576 → 2097152";
    let output = cluster.nodes[1].log_text();
    assert!(output.contains(expected_line), "{output}");

    // An edit that would make items unreadable is logged but not applied.
    cluster.expect_errors(&["--confirm raw"]);
    restart_with_edit(2, "[tables.raw]", "[tables.raw]\nreconciler = \"or-cart\"");
    wait_until("the node says why", || cluster.nodes[2].log_text().contains("--confirm raw"));
    cluster.wait_for_table("raw", &expected);
    assert_eq!(cluster.client(2).get_text(&item_url("raw", "k")), "v");
}

/// Runs a `kinfold cluster` command and asserts its exit code. Returns its stdout and stderr.
#[track_caller]
fn run_cluster_command(endpoint: &str, arguments: &[&str], code: i32) -> String {
    let mut command = kinfold_command(&["--endpoint", endpoint, "cluster"]);
    let output = output_of(command.args(arguments)).assert_code_only(code);
    output.text() + &output.stderr
}

/// Waits until exactly these nodes are members, all are ready, and rebalancing has finished.
#[track_caller]
fn wait_for_members(cluster: &Cluster, names: &[&str]) {
    for name in names {
        let node = &cluster.nodes[cluster.node_index(name)];
        eventually(&format!("{name} knows {names:?} and no more"), || {
            let view = node.try_cluster_status()?;
            let is_rebalanced = view["layout_version"] == view["layout_read"];
            let is_fully_replicated = names.len() < 3 || view["under_replicated"] == 0;
            let live_count = node.live_member_count()?;
            if node.members() == names
                && live_count == names.len()
                && is_rebalanced
                && is_fully_replicated
            {
                node.readiness_error().map_or(Ok(()), Err)
            } else {
                Err(view.to_string())
            }
        });
    }
}

#[track_caller]
fn wait_not_ready(node: &Node, expected: &str) {
    node.wait_for_readiness_error(expected);
    node.http().put(&item_url("raw", "k"), "v").assert_error(503, "not_ready");
}

/// Asserts that a removed node cannot rejoin with its old data, but can after being wiped.
fn assert_rejoins_only_when_wiped(cluster: &Cluster, index: usize, others: &[&str]) {
    let node = &cluster.nodes[index];
    node.expected_errors.add(&["this node was removed"]);
    for _ in 0..2 {
        node.start();
        wait_not_ready(node, "empty its data directory");
        node.http().post("/v1/cluster/leave", "").assert_error(503, "not_ready");
        wait_for_members(cluster, others);
        assert_eq!(node.stop().code(), Some(0));
    }
    node.wipe_data();
    node.start();
    assert!(cluster.wait_healthy());
}

#[test]
fn decommissioned_node_can_rejoin_only_when_wiped() {
    let config =
        ClusterConfig::from_toml(TABLE_CONFIG).with_partitions(crate::common::DEFAULT_PARTITIONS);
    let cluster = Cluster::start(4, config);
    for key in 0..20 {
        let path = item_url("raw", format!("k{key}"));
        cluster.client(key % 4).put(&path, format!("v{key}")).assert_status(204);
    }
    let d = &cluster.nodes[3];
    // Drain the node first, as an operator with a load balancer would.
    run_cluster_command(&d.endpoint(), &["drain"], 0);
    let output = run_cluster_command(&d.endpoint(), &["leave"], 0);
    assert!(output.contains("d is leaving"), "{output}");
    wait_for_members(&cluster, &["a", "b", "c"]);
    wait_not_ready(d, "has left the cluster and may be stopped");
    for key in 0..20 {
        let path = item_url("raw", format!("k{key}"));
        let read = cluster.client(key % 3).get_text(&path);
        assert_eq!(read, format!("v{key}"));
        cluster.client(key % 3).put(&format!("{path}?w=all"), "new").assert_status(204);
    }
    assert_eq!(d.stop().code(), Some(0));
    assert_rejoins_only_when_wiped(&cluster, 3, &["a", "b", "c"]);
    // Decommissioning also works through the HTTP API.
    let response = d.http().post("/v1/cluster/leave", "").assert_status(202).json_body();
    assert_eq!(response, json!({"node": "d", "status": "leaving"}));
    wait_for_members(&cluster, &["a", "b", "c"]);
}

#[test]
fn removed_dead_node_cannot_rejoin_with_old_data() {
    let cluster = Cluster::start(4, ClusterConfig::from_toml(TABLE_CONFIG));
    let a = &cluster.nodes[0];
    let detail = a.http().delete("/v1/cluster/members/b").assert_error(409, "member_is_up");
    assert!(detail.contains("kinfold cluster leave"), "{detail}");
    a.http().delete("/v1/cluster/members/nobody").assert_error(404, "no_such_member");
    let output = run_cluster_command(&a.endpoint(), &["remove", "b"], 4);
    assert!(output.contains("member_is_up"), "{output}");
    run_cluster_command(&a.endpoint(), &["remove", "nobody"], 3);

    cluster.nodes[1].kill9();
    cluster.wait_for_peer_status(0, 1, false);
    let output = run_cluster_command(&a.endpoint(), &["remove", "b", "--json"], 0);
    let output: Value = serde_json::from_str(&output).expect("one document");
    assert_eq!(output, json!({"node": "b", "status": "removed"}));
    // The removal must be durable once it is acknowledged.
    a.kill9();
    a.start();
    wait_for_members(&cluster, &["a", "c", "d"]);
    let path = item_url("raw", "k");
    cluster.client(2).put(&format!("{path}?w=all"), "v").assert_status(204);
    assert_rejoins_only_when_wiped(&cluster, 1, &["a", "c", "d"]);
}

#[test]
fn last_member_cannot_leave() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = &cluster.nodes[0];
    node.http().post("/v1/cluster/leave", "").assert_error(409, "last_member");
    let output = run_cluster_command(&node.endpoint(), &["leave"], 4);
    assert!(output.contains("let another node join first"), "{output}");
    let two_endpoints = format!("{},{}", node.endpoint(), node.endpoint());
    let output = run_cluster_command(&two_endpoints, &["leave"], 2);
    assert!(output.contains("--endpoint"), "{output}");
    assert_eq!(node.readiness_error(), None);
}

#[test]
fn no_request_fails_during_join_and_leave() {
    let cluster = Cluster::prepare(4, ClusterConfig::from_toml(TABLE_CONFIG));
    for node in &cluster.nodes[..3] {
        node.configure(&cluster.seeds()[..3], TABLE_CONFIG);
        node.start();
    }
    wait_for_members(&cluster, &["a", "b", "c"]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let clients: Vec<_> = (0..3)
            .map(|index| {
                let (http, stop) = (cluster.client(index), &stop);
                scope.spawn(move || {
                    let mut write_count = 0;
                    while !stop.load(Ordering::Relaxed) {
                        let path = item_url("raw", format!("c{index}-{write_count}"));
                        http.put(&path, format!("{write_count}")).assert_status(204);
                        // Repeat a read that finds nothing with `r=all`: a fallback node may have
                        // accepted the write for a slow primary, so a quorum read can miss it.
                        let mut read = http.get(&path);
                        if read.status == 404 {
                            read = http.get(&format!("{path}?r=all"));
                        }
                        assert_eq!(read.assert_status(200).text(), format!("{write_count}"));
                        write_count += 1;
                    }
                    write_count
                })
            })
            .collect();
        let d = &cluster.nodes[3];
        d.start();
        wait_for_members(&cluster, &["a", "b", "c", "d"]);
        d.http().post("/v1/cluster/leave", "").assert_status(202);
        wait_for_members(&cluster, &["a", "b", "c"]);
        stop.store(true, Ordering::Relaxed);
        for (index, client) in clients.into_iter().enumerate() {
            let write_count: u32 = client.join().expect("no request failed");
            assert!(write_count > 0);
            for number in 0..write_count {
                let path = item_url("raw", format!("c{index}-{number}"));
                let read = cluster.client((index + 1) % 3).get_text(&path);
                assert_eq!(read, format!("{number}"));
            }
        }
    });
}

/// A wiped node must not overwrite the cluster's current table definitions with the outdated ones
/// in its config file.
#[test]
fn wiped_node_does_not_reapply_stale_config() {
    let old_config =
        "[tables.raw]\nexpire_after = \"90d\"\n[tables.gone]\nexpire_after = \"90d\"\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(old_config));
    let table = |node: usize, name: &str| cluster.client(node).get(&format!("/v1/tables/{name}"));
    let table_ttl = |node: usize, name: &str| {
        let table = table(node, name);
        (table.status == 200).then(|| table.json_body()["expire_after"].clone())
    };
    wait_until("the file's settings are there", || {
        ["raw", "gone"].map(|name| table_ttl(0, name)) == [Some(json!("90d")), Some(json!("90d"))]
    });
    cluster.client(0).patch("/v1/tables/raw", r#"{"expire_after":null}"#).assert_status(200);
    cluster.client(0).delete("/v1/tables/gone?confirm=gone").assert_status(204);

    let wiped_node = &cluster.nodes[2];
    wiped_node.kill9();
    wiped_node.wipe_data();
    let new_config = format!("{old_config}[tables.late]\nexpire_after = \"1d\"\n");
    wiped_node.configure(&cluster.seeds(), &new_config);
    cluster.restart(2);
    // Wait for the new table `late`, which shows that the node has processed its config file. Then
    // check that no outdated setting was applied.
    wait_until("the file was read", || table_ttl(0, "late") == Some(json!("1d")));
    assert_eq!(table_ttl(0, "raw"), Some(Value::Null));
    table(0, "gone").assert_error(404, "no_such_table");
}
