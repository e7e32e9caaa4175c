//! Active-active replication between two clusters whose nodes have the same names.

use std::thread;

use serde_json::{Value, json};

use super::{Link, add, start_site, wait_caught_up};
use crate::common::http::with_header;
use crate::common::{
    Cluster, HttpClient, Request, ResponseExt, eventually, item_url, wait_for_response, wait_until,
};

const TABLES: [&str; 4] = ["counters", "carts", "notes", "raw"];

const TABLE_CONFIG: &str = r#"
[tables]
counters = { reconciler = "pn-counter", changes = "1h" }
carts = { reconciler = "or-cart", changes = "1h" }
notes = { reconciler = "text", changes = "1h" }
raw = { changes = "1h" }
"#;

/// The number of operations per table and site in each phase.
const OPERATIONS: usize = 20;

/// Applies an operation exactly once to the item `k`, retrying while a node is failing.
fn apply(http: &HttpClient, table: &str, operation: &Value, idempotency_key: &str) {
    let request =
        Request::post(format!("{}/operations", item_url(table, "k")), operation.to_string());
    let request = with_header(request, "idempotency-key", idempotency_key);
    wait_for_response(200, || http.send(request.clone()));
}

/// Increments the counter and adds to the cart at both sites, concurrently with `event`.
fn shop_during(clients: [&HttpClient; 2], phase: &str, event: impl FnOnce()) {
    thread::scope(|scope| {
        for (site, http) in clients.into_iter().enumerate() {
            scope.spawn(move || {
                for number in 0..OPERATIONS {
                    let idempotency_key = format!("{phase}-{site}-{number}");
                    apply(http, "counters", &json!({"add": 1}), &idempotency_key);
                    apply(http, "carts", &json!({"add": "apple"}), &idempotency_key);
                }
            });
        }
        event();
    });
}

/// Waits until both sites return `expected` for an item; `None` stands for a 404.
#[track_caller]
fn wait_for_item(clients: [&HttpClient; 2], table: &str, key: &str, expected: Option<&str>) {
    for http in clients {
        eventually(&format!("{table}/{key} is {expected:?}"), || {
            let reply = http.get(&item_url(table, key));
            let value = (reply.status != 404).then(|| reply.text());
            if value.as_deref() == expected { Ok(()) } else { Err(format!("{value:?}")) }
        });
    }
}

/// Returns the node that replicates the counters into `site`.
fn counter_worker(site: &Cluster) -> usize {
    let status = wait_caught_up(site.client(0), "peer");
    let mut tables = status["tables"].as_array().expect("tables").iter();
    let table = tables.find(|table| table["name"] == "counters").expect("the table");
    site.node_index(table["node"].as_str().expect("a node"))
}

#[test]
fn writes_at_both_sites_survive_a_partition_and_a_killed_node_on_each_side() {
    let sites = [8, 16].map(|partitions| start_site(3, partitions, TABLE_CONFIG));
    let (note, conflict) = (item_url("notes", "k"), item_url("raw", "conflict"));
    let first = sites[0].client(0);
    apply(first, "carts", &json!({"add": "pear"}), "pear");
    first.put(&note, "tea\n").assert_status(204);
    for key in ["deleted", "expired", "conflict"] {
        first.put(&item_url("raw", key), "old").assert_status(204);
    }
    let links = [1, 0].map(|source| Link::to(&sites[source]));
    for (site, link) in sites.iter().zip(&links) {
        add(site.client(0), "peer", link, &TABLES).assert_status(201);
    }
    let victims = sites.each_ref().map(counter_worker);
    let clients = [0, 1].map(|site| sites[site].client((victims[site] + 1) % 3));
    let replace = |site: usize, path: &str, query: &str, value: &'static str| {
        let context = clients[site].get(path).context_token();
        clients[site]
            .put_with_context(&format!("{path}{query}"), value, &context)
            .assert_status(204);
    };

    shop_during(clients, "linked", || {});
    links.iter().for_each(Link::cut);
    clients[1].delete(&item_url("raw", "deleted")).assert_status(204);
    replace(1, &item_url("raw", "expired"), "?expires=1s", "new");
    apply(clients[1], "carts", &json!({"remove": "pear"}), "no-pear");
    for (site, text) in ["milk\ntea\n", "tea\nrice\n"].into_iter().enumerate() {
        replace(site, &note, "", text);
        replace(site, &conflict, "", text);
        apply(clients[site], "counters", &json!({"add": 1_000}), "retried-at-the-other-site");
    }
    shop_during(clients, "cut", || {
        (0..2).for_each(|site| sites[site].nodes[victims[site]].kill9())
    });
    shop_during(clients, "healing", || links.iter().for_each(Link::heal));

    for http in clients {
        wait_until("the concurrent writes are siblings", || http.siblings(&conflict).len() == 2);
    }
    replace(0, &conflict, "", "resolved");
    let wait_for_convergence = |clients| {
        let total = 3 * 2 * OPERATIONS;
        wait_for_item(clients, "counters", "k", Some(&(1_000 + total).to_string()));
        wait_for_item(clients, "carts", "k", Some(&json!({"apple": total}).to_string()));
        wait_for_item(clients, "notes", "k", Some("milk\ntea\nrice\n"));
        wait_for_item(clients, "raw", "conflict", Some("resolved"));
        wait_for_item(clients, "raw", "deleted", None);
        wait_for_item(clients, "raw", "expired", None);
    };
    wait_for_convergence(clients);

    for (site, victim) in sites.iter().zip(victims) {
        site.restart(victim);
        wait_caught_up(site.client(victim), "peer");
    }
    wait_for_convergence([0, 1].map(|site| sites[site].client(victims[site])));
}
