//! Tests cluster membership on real nodes: discovery, restarts, table propagation, decommissioning
//! and removal.

use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::{
    Cluster, Expect, KINFOLD, Plan, Request, StopWhenDropped, eventually, free_port, item, until,
};
use hyper::Method;
use serde_json::{Value, json};

const TABLES: &str = "[tables.raw]\n\n[tables.limited]\nmax_value_bytes = 100\n";

#[test]
fn three_nodes_settle_whatever_the_order_of_their_start() {
    let cluster = Cluster::prepare(3, Plan::with(TABLES));
    for (turn, order) in
        [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].into_iter().enumerate()
    {
        for node in order {
            cluster.nodes[node].start();
            until("it listens", || cluster.nodes[node].try_view().is_ok());
        }
        assert!(cluster.settle(), "{order:?}");
        for node in &cluster.nodes {
            assert_eq!(node.members(), ["a", "b", "c"], "{order:?}");
        }
        let path = item("raw", "k");
        cluster.at(order[0]).get(&path).refused(404, "not_found");
        cluster.at(order[0]).put(&format!("{path}?w=all"), format!("turn {turn}")).is(204);
        assert_eq!(cluster.at(order[2]).get(&path).is(200).text(), format!("turn {turn}"));
        for node in &cluster.nodes {
            node.kill9();
            node.forget();
        }
    }
}

#[test]
fn a_cluster_remembers_itself_without_its_seeds() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let path = item("raw", "k");
    cluster.at(0).put(&format!("{path}?w=all"), "v").is(204);
    for node in &cluster.nodes {
        node.kill9();
        // Replace the seeds with an unreachable address.
        node.configure(&[format!("127.0.0.1:{}", free_port())], TABLES);
    }
    for node in cluster.nodes.iter().rev() {
        node.start();
    }
    assert!(cluster.settle());
    for node in &cluster.nodes {
        assert_eq!(node.http().get(&format!("{path}?r=all")).is(200).text(), "v");
    }
    // A graceful shutdown does not remove a node from the cluster.
    assert_eq!(cluster.nodes[1].stop().code(), Some(0));
    assert_eq!(cluster.nodes[0].members(), ["a", "b", "c"]);
    cluster.wait_seen(0, 1, false);
    cluster.nodes[1].start();
    assert!(cluster.settle());
    cluster.wait_seen(0, 1, true);
}

#[test]
fn clusters_never_mix_and_a_node_without_one_says_why() {
    let cluster = Cluster::prepare(5, Plan::default());
    let [a, b, c, d, e] = &cluster.nodes[..] else { unreachable!("five nodes") };
    let nowhere = format!("127.0.0.1:{}", free_port());
    a.configure(&[a.address()], TABLES);
    b.configure(&[b.address()], TABLES);
    c.configure(std::slice::from_ref(&nowhere), TABLES);
    d.configure(&[c.address()], TABLES);
    e.configure(&[b.address()], TABLES);
    for node in &cluster.nodes {
        node.start();
    }
    a.wait_ready();
    b.wait_ready();
    let says = |node: &crate::common::Node, wanted: &[&str]| {
        eventually("the node says why it is not ready", || {
            let reason = node.not_ready().ok_or("it is ready")?;
            match wanted.iter().all(|text| reason.contains(text)) {
                true => Ok(()),
                false => Err(reason),
            }
        });
    };
    says(c, &["no seed answers", &nowhere]);
    says(d, &["know no cluster yet", &c.address()]);
    let reply = c.http().get("/readyz").is(503);
    assert_eq!(reply.header("retry-after"), Some("1"));
    reply.refused(503, "not_ready");
    c.http().get("/healthz").is(200);
    c.http().put("/v1/tables/made", "{}").refused(503, "not_ready");

    // Once b has a peer, its stored membership takes precedence over a changed seed list.
    until("b and e are one cluster", || {
        let settled =
            |node: &crate::common::Node| node.not_ready().is_none() && node.members() == ["b", "e"];
        settled(b) && settled(e)
    });
    a.http().put(&item("raw", "k"), "of a").refused(504, "quorum_unmet");
    a.http().put(&format!("{}?w=1", item("raw", "k")), "of a").is(204);
    b.kill9();
    b.configure(&[a.address()], TABLES);
    b.start();
    b.wait_ready();
    eventually("b names the cluster that it found", || {
        let said = b.said();
        match said.contains("other cluster") || said.contains("belongs to cluster") {
            true => Ok(()),
            false => Err(said),
        }
    });
    assert_eq!(a.members(), ["a"]);
    assert_eq!(b.members(), ["b", "e"]);
    b.http().get(&format!("{}?r=1", item("raw", "k"))).refused(404, "not_found");

    // With a correct seed list, c and d can join.
    for node in [c, d] {
        node.kill9();
        node.configure(&[a.address()], TABLES);
        node.start();
    }
    for node in [a, c, d] {
        until("the three are one cluster", || {
            node.not_ready().is_none() && node.members() == ["a", "c", "d"]
        });
    }
    assert_eq!(b.members(), ["b", "e"]);
}

fn define(cluster: &Cluster, node: usize, name: &str, definition: &Value) -> crate::common::Reply {
    cluster.at(node).put(&format!("/v1/tables/{name}"), definition.to_string())
}

/// Waits until every node's definition of the table contains the expected fields.
#[track_caller]
fn wait_table(cluster: &Cluster, name: &str, wanted: &Value) {
    for node in &cluster.nodes {
        eventually(&format!("{} knows the table {name}", node.name), || {
            let reply = node.http().get(&format!("/v1/tables/{name}"));
            let found = reply.document();
            let wanted = wanted.as_object().expect("an object");
            match wanted.iter().all(|(key, value)| found[key] == *value) {
                true => Ok(()),
                false => Err(found.to_string()),
            }
        });
    }
}

#[test]
fn tables_are_made_changed_and_ended_anywhere() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    define(&cluster, 0, "wishes", &json!({"n": 3, "r": 1, "w": "all"})).is(201);
    wait_table(&cluster, "wishes", &json!({"n": 3, "r": 1, "w": "all", "reconciler": "none"}));
    let path = item("wishes", "k");
    cluster.at(2).put(&path, "v").is(204);
    define(&cluster, 1, "wishes", &json!({"max_value_bytes": "1KiB", "reconciler": "lww"})).is(200);
    wait_table(&cluster, "wishes", &json!({"max_value_bytes": 1024, "reconciler": "lww"}));
    cluster.at(0).put(&path, vec![0; 1025]).refused(413, "too_large");
    // Repeating the same definition is a no-op.
    define(&cluster, 2, "wishes", &json!({"max_value_bytes": 1024, "reconciler": "lww"})).is(200);

    // A table recreated under the same name starts empty.
    let gone = cluster.at(0).delete("/v1/tables/wishes?confirm=wishes");
    gone.is(204);
    for node in &cluster.nodes {
        until("the table is gone", || node.http().get("/v1/tables/wishes").status == 404);
        node.http().get(&path).refused(404, "no_such_table");
    }
    define(&cluster, 2, "wishes", &json!({})).is(201);
    wait_table(&cluster, "wishes", &json!({"reconciler": "none"}));
    for node in &cluster.nodes {
        node.http().get(&path).refused(404, "not_found");
    }
    let names = |node: usize| -> Vec<String> {
        let document = cluster.at(node).get("/v1/tables").is(200).document();
        let tables = document["tables"].as_array().expect("tables").iter();
        tables.map(|table| table["name"].as_str().expect("a name").to_owned()).collect()
    };
    until("every node lists all", || {
        (0..3).all(|node| names(node) == ["limited", "raw", "wishes"])
    });
}

#[test]
fn what_was_said_last_about_a_table_holds() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    wait_table(&cluster, "limited", &json!({"max_value_bytes": 100}));
    define(&cluster, 1, "limited", &json!({"max_value_bytes": 200})).is(200);
    define(&cluster, 1, "made", &json!({})).is(201);
    // An unchanged config file must not undo a later API change on restart.
    wait_table(&cluster, "limited", &json!({"max_value_bytes": 200}));
    for node in &cluster.nodes {
        node.kill9();
    }
    for node in &cluster.nodes {
        node.start();
    }
    assert!(cluster.settle());
    wait_table(&cluster, "limited", &json!({"max_value_bytes": 200}));
    wait_table(&cluster, "made", &json!({}));

    // Editing one node's config file overrides the API change.
    let changed = TABLES.replace("= 100", "= 300");
    cluster.nodes[2].stop();
    cluster.nodes[2].configure(&cluster.seeds(), &changed);
    cluster.nodes[2].start();
    wait_table(&cluster, "limited", &json!({"max_value_bytes": 300}));
    // Restarting the nodes whose files are unchanged does not revert the edit.
    for index in [0, 1] {
        cluster.nodes[index].stop();
        cluster.restart(index);
    }
    wait_table(&cluster, "limited", &json!({"max_value_bytes": 300}));
    let path = item("limited", "k");
    cluster.at(0).send(Request::put(&path, vec![0; 300])).is(204);
    cluster.at(1).put(&path, vec![0; 301]).refused(413, "too_large");
}

#[test]
fn an_edited_config_file_changes_what_was_edited_and_nothing_else() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let changed = json!({"w": 3, "max_siblings": 50, "reconciler": "lww"});
    let request = Request::new(hyper::Method::PATCH, "/v1/tables/raw").body(changed.to_string());
    cluster.at(0).send(request).is(200);
    wait_table(&cluster, "raw", &changed);
    cluster.at(0).put(&item("raw", "k"), "v").is(204);
    // Every node logs the change, and the node that received it also logs the client's address.
    until("the change is in the logs", || {
        let change = "table raw: max_siblings: 100 → 50";
        let asked = cluster.nodes[0].said();
        let by = asked.lines().find(|line| line.contains("a client changed"));
        by.is_some_and(|line| line.contains(change) && line.contains("by=\"127.0.0.1:"))
            && cluster.nodes[2].said().contains(change)
    });

    let edit = |node: usize, from: &str, to: &str| {
        assert!(TABLES.contains(from));
        let node = &cluster.nodes[node];
        node.stop();
        node.configure(&cluster.seeds(), &TABLES.replace(from, to));
        node.start();
        node.wait_ready();
    };
    edit(1, "[tables.raw]", "[tables.raw]\nmax_value_bytes = \"2MiB\"");
    let expected = json!({
        "w": 3, "max_siblings": 50, "reconciler": "lww", "max_value_bytes": 2 << 20,
    });
    wait_table(&cluster, "raw", &expected);
    let told = "the config file changes table raw: max_value_bytes: 1048576 → 2097152";
    let said = cluster.nodes[1].said();
    assert!(said.contains(told), "{said}");

    // An edit that would make items unreadable is logged but not applied.
    edit(2, "[tables.raw]", "[tables.raw]\nreconciler = \"or-cart\"");
    until("the node says why", || cluster.nodes[2].said().contains("--confirm raw"));
    wait_table(&cluster, "raw", &expected);
    assert_eq!(cluster.at(2).get(&item("raw", "k")).is(200).text(), "v");
}

/// Runs a `kinfold cluster` subcommand against the given endpoint.
fn kinfold(endpoint: &str, arguments: &[&str]) -> Output {
    Command::new(KINFOLD)
        .env_clear()
        .args(["--endpoint", endpoint, "cluster"])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("it runs")
}

/// Asserts a command's exit code and returns its stdout followed by its stderr.
#[track_caller]
fn printed(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}{errors}");
    text + &errors
}

/// Waits until exactly these nodes are members, all are ready, and rebalancing has finished.
#[track_caller]
fn wait_members(cluster: &Cluster, names: &[&str]) {
    for name in names {
        let node = &cluster.nodes[cluster.index(name)];
        eventually(&format!("{name} knows {names:?} and no more"), || {
            let view = node.try_view()?;
            let moved = view["layout_version"] == view["layout_read"];
            let whole = names.len() < 3 || view["under_replicated"] == 0;
            let up = node.sees_up()?;
            match node.members() == names && up == names.len() && moved && whole {
                true => node.not_ready().map_or(Ok(()), Err),
                false => Err(view.to_string()),
            }
        });
    }
}

#[track_caller]
fn wait_not_ready(node: &crate::common::Node, wanted: &str) {
    eventually(&format!("{} says why it is not ready", node.name), || {
        let reason = node.not_ready().ok_or("it is ready")?;
        match reason.contains(wanted) {
            true => Ok(()),
            false => Err(reason),
        }
    });
    node.http().put(&item("raw", "k"), "v").refused(503, "not_ready");
}

/// Asserts that a removed node cannot rejoin with its old data, but can after being wiped.
fn comes_back_only_empty(cluster: &Cluster, index: usize, others: &[&str]) {
    let node = &cluster.nodes[index];
    for _ in 0..2 {
        node.start();
        wait_not_ready(node, "empty its data directory");
        node.http().post("/v1/cluster/leave", "").refused(503, "not_ready");
        wait_members(cluster, others);
        assert_eq!(node.stop().code(), Some(0));
    }
    node.forget();
    node.start();
    assert!(cluster.settle());
}

#[test]
fn a_node_leaves_is_gone_and_comes_back_empty() {
    let cluster = Cluster::start(4, Plan::with(TABLES));
    for key in 0..20 {
        let path = item("raw", format!("k{key}"));
        cluster.at(key % 4).put(&path, format!("v{key}")).is(204);
    }
    let d = &cluster.nodes[3];
    // Drain the node first, as an operator with a load balancer would.
    printed(&kinfold(&d.endpoint(), &["drain"]), 0);
    let said = printed(&kinfold(&d.endpoint(), &["leave"]), 0);
    assert!(said.contains("d is leaving"), "{said}");
    wait_members(&cluster, &["a", "b", "c"]);
    wait_not_ready(d, "has left the cluster and may be stopped");
    for key in 0..20 {
        let path = item("raw", format!("k{key}"));
        let read = cluster.at(key % 3).get(&path).is(200).text();
        assert_eq!(read, format!("v{key}"));
        cluster.at(key % 3).put(&format!("{path}?w=all"), "new").is(204);
    }
    assert_eq!(d.stop().code(), Some(0));
    comes_back_only_empty(&cluster, 3, &["a", "b", "c"]);
    // Decommissioning also works through the HTTP API.
    let reply = d.http().post("/v1/cluster/leave", "").is(202).document();
    assert_eq!(reply, json!({"node": "d", "status": "leaving"}));
    wait_members(&cluster, &["a", "b", "c"]);
}

#[test]
fn a_dead_node_is_removed_and_its_disk_stays_away() {
    let cluster = Cluster::start(4, Plan::with(TABLES));
    let a = &cluster.nodes[0];
    let detail = a.http().delete("/v1/cluster/members/b").refused(409, "member_is_up");
    assert!(detail.contains("kinfold cluster leave"), "{detail}");
    a.http().delete("/v1/cluster/members/nobody").refused(404, "no_such_member");
    let said = printed(&kinfold(&a.endpoint(), &["remove", "b"]), 4);
    assert!(said.contains("member_is_up"), "{said}");
    printed(&kinfold(&a.endpoint(), &["remove", "nobody"]), 3);

    cluster.nodes[1].kill9();
    cluster.wait_seen(0, 1, false);
    let said = printed(&kinfold(&a.endpoint(), &["remove", "b", "--json"]), 0);
    let said: Value = serde_json::from_str(&said).expect("one document");
    assert_eq!(said, json!({"node": "b", "status": "removed"}));
    // The removal must be durable once it is acknowledged.
    a.kill9();
    a.start();
    wait_members(&cluster, &["a", "c", "d"]);
    let path = item("raw", "k");
    cluster.at(2).put(&format!("{path}?w=all"), "v").is(204);
    comes_back_only_empty(&cluster, 1, &["a", "c", "d"]);
}

#[test]
fn the_last_node_does_not_leave() {
    let cluster = Cluster::start(1, Plan::with(TABLES));
    let only = &cluster.nodes[0];
    only.http().post("/v1/cluster/leave", "").refused(409, "last_member");
    let said = printed(&kinfold(&only.endpoint(), &["leave"]), 4);
    assert!(said.contains("let another node join first"), "{said}");
    let several = format!("{},{}", only.endpoint(), only.endpoint());
    let said = printed(&kinfold(&several, &["leave"]), 2);
    assert!(said.contains("--endpoint"), "{said}");
    assert_eq!(only.not_ready(), None);
}

#[test]
fn no_request_fails_while_nodes_come_and_go() {
    let cluster = Cluster::prepare(4, Plan::with(TABLES));
    for node in &cluster.nodes[..3] {
        node.start();
    }
    wait_members(&cluster, &["a", "b", "c"]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopWhenDropped(&stop);
        let clients: Vec<_> = (0..3)
            .map(|index| {
                let (http, stop) = (cluster.at(index), &stop);
                scope.spawn(move || {
                    let mut written = 0;
                    while !stop.load(Ordering::Relaxed) {
                        let path = item("raw", format!("c{index}-{written}"));
                        http.put(&path, format!("{written}")).is(204);
                        // A fallback may have accepted the write for a slow primary, so a quorum
                        // read can miss it. A read with `r=all` cannot.
                        let mut read = http.get(&path);
                        if read.status == 404 {
                            read = http.get(&format!("{path}?r=all"));
                        }
                        assert_eq!(read.is(200).text(), format!("{written}"));
                        written += 1;
                    }
                    written
                })
            })
            .collect();
        let d = &cluster.nodes[3];
        d.start();
        wait_members(&cluster, &["a", "b", "c", "d"]);
        d.http().post("/v1/cluster/leave", "").is(202);
        wait_members(&cluster, &["a", "b", "c"]);
        stop.store(true, Ordering::Relaxed);
        for (index, client) in clients.into_iter().enumerate() {
            let written: u32 = client.join().expect("no request failed");
            assert!(written > 0);
            for number in 0..written {
                let path = item("raw", format!("c{index}-{number}"));
                let read = cluster.at((index + 1) % 3).get(&path).is(200).text();
                assert_eq!(read, format!("{number}"));
            }
        }
    });
}

/// A node's config file can be older than the cluster's current table definitions.
#[test]
fn a_wiped_node_brings_back_no_setting_that_was_changed_since() {
    let old = "[tables.raw]\nexpire_after = \"90d\"\n[tables.gone]\nexpire_after = \"90d\"\n";
    let cluster = Cluster::start(3, Plan::with(old));
    let table = |node: usize, name: &str| cluster.at(node).get(&format!("/v1/tables/{name}"));
    let ends = |node: usize, name: &str| {
        let table = table(node, name);
        (table.status == 200).then(|| table.document()["expire_after"].clone())
    };
    until("the file's settings are there", || {
        ["raw", "gone"].map(|name| ends(0, name)) == [Some(json!("90d")), Some(json!("90d"))]
    });
    let never = Request::new(Method::PATCH, "/v1/tables/raw").body(r#"{"expire_after":null}"#);
    cluster.at(0).send(never).is(200);
    cluster.at(0).delete("/v1/tables/gone?confirm=gone").is(204);

    let wiped = &cluster.nodes[2];
    wiped.kill9();
    wiped.forget();
    let new = format!("{old}[tables.late]\nexpire_after = \"1d\"\n");
    wiped.configure(&cluster.seeds(), &new);
    cluster.restart(2);
    // The new table shows that the file has been processed, so any stale setting would have been
    // applied by now.
    until("the file was read", || ends(0, "late") == Some(json!("1d")));
    assert_eq!(ends(0, "raw"), Some(Value::Null));
    table(0, "gone").refused(404, "no_such_table");
}
