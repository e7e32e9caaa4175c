//! Active-active replication through long outages, rollbacks and conflicts that need special care.

use std::process::Command;

use hyper::Method;
use serde_json::json;

use super::{Link, add, send_json, start_site, wait_caught_up, wait_for_status};
use crate::common::{Cluster, HttpClient, ResponseExt, item_url, wait_for_response, wait_until};
use crate::identity::copy_dir;

/// Two single-node sites that replicate the table `t` from each other.
struct Sites {
    clusters: [Cluster; 2],
    /// The link through which each site reaches the other.
    links: [Link; 2],
}

impl Sites {
    fn start(settings: &str) -> Self {
        let clusters =
            [(); 2].map(|()| start_site(1, 8, &format!("[tables.t]\nn = 1\n{settings}")));
        let links = [1, 0].map(|source| Link::to(&clusters[source]));
        let sites = Sites { clusters, links };
        sites.add_both(201);
        sites
    }

    fn clients(&self) -> [&HttpClient; 2] {
        self.clusters.each_ref().map(|cluster| cluster.client(0))
    }

    fn add_both(&self, status: u16) {
        for (http, link) in self.clients().into_iter().zip(&self.links) {
            add(http, "peer", link, &["t"]).assert_status(status);
            wait_caught_up(http, "peer");
        }
    }

    fn set_paused(&self, site: usize, paused: bool) {
        let (http, body) = (self.clients()[site], json!({"paused": paused}));
        send_json(http, Method::PATCH, "/v1/replications/peer", &body).assert_status(200);
    }

    fn raise_retention(&self, site: usize) {
        let body = json!({"changes": "7d"});
        send_json(self.clients()[site], Method::PATCH, "/v1/tables/t", &body).assert_status(200);
    }

    /// Waits until both sites have caught up, and checks an item's value.
    #[track_caller]
    fn assert_converged(&self, key: &str, expected: &str) {
        for http in self.clients() {
            wait_caught_up(http, "peer");
            assert_eq!(http.get_text(&item_url("t", key)), expected);
        }
    }
}

fn wait_for_error(http: &HttpClient, expected: &str) {
    wait_for_status(http, "peer", |status| status["error"].to_string().contains(expected));
}

#[test]
#[ignore = "long tier"]
fn retention_raised_during_an_outage_or_a_pause_takes_effect() {
    let sites = Sites::start("changes = '1m'");
    let [east, west] = sites.clients();
    sites.set_paused(0, true);
    sites.links[1].cut();
    sites.raise_retention(0);
    east.put(&item_url("t", "k"), "late").assert_status(204);
    // West has no unreplicated changes to discard, but cannot know about east's new retention.
    wait_for_error(west, "lags by more than the `changes` retention of 1m");
    wait_for_status(east, "peer", |status| status["lag_ms"].as_u64() > Some(70_000));
    sites.set_paused(0, false);
    sites.links[1].heal();
    sites.assert_converged("k", "late");
}

#[test]
#[ignore = "long tier"]
fn discarded_changes_fail_both_directions_until_they_are_added_again() {
    let sites = Sites::start("changes = '1m'");
    sites.set_paused(0, true);
    sites.raise_retention(0);
    sites.clients()[1].put(&item_url("t", "k"), "late").assert_status(204);
    for http in sites.clients() {
        let status = wait_for_status(http, "peer", |status| status["state"] == "failed");
        assert!(status["error"].to_string().contains("add the replication again"), "{status}");
    }
    sites.set_paused(0, false);
    sites.add_both(200);
    sites.assert_converged("k", "late");
}

#[test]
fn site_that_is_rolled_back_recovers_its_writes_from_the_other_site() {
    let sites = Sites::start("changes = '1h'\nreconciler = 'pn-counter'");
    let [east, west] = sites.clients();
    let increment = |http: &HttpClient, amount: u32| {
        http.apply_operation(&item_url("t", "k"), json!({"add": amount}));
    };
    let (node, snapshot) = (&sites.clusters[0].nodes[0], sites.clusters[0].dir().join("snapshot"));
    increment(east, 1);
    node.stop();
    copy_dir(&node.data_dir(), &snapshot);
    node.start_and_wait();
    increment(east, 10);
    increment(west, 100);
    sites.assert_converged("k", "111");

    sites.links.iter().for_each(Link::cut);
    node.stop();
    node.wipe_data();
    // Keep the directory itself, as a disk snapshot does.
    let copy = Command::new("cp").arg("-Rf").arg(snapshot.join(".")).arg(node.data_dir()).status();
    assert!(copy.expect("cp runs").success());
    node.start_and_wait();
    increment(east, 1_000);
    assert_eq!(east.get_text(&item_url("t", "k")), "1001");
    sites.links.iter().for_each(Link::heal);
    sites.assert_converged("k", "1111");
}

#[test]
fn cart_that_expired_at_one_site_keeps_its_products_if_the_other_extended_it() {
    let sites = Sites::start("changes = '1h'\nreconciler = 'or-cart'");
    let ([east, west], cart) = (sites.clients(), item_url("t", "k"));
    let add_product = |http: &HttpClient, product: &str, query: &str| {
        let operation = json!({"add": product}).to_string();
        http.post(&format!("{cart}/operations{query}"), operation).assert_status(200);
    };
    add_product(west, "apple", "?expires=1h");
    wait_caught_up(east, "peer");
    sites.links.iter().for_each(Link::cut);
    add_product(east, "fig", "?expires=never");
    add_product(west, "expired", "?expires=1s");
    wait_for_response(404, || west.get(&cart));
    add_product(west, "pear", "");
    sites.links.iter().for_each(Link::heal);
    sites.assert_converged("k", r#"{"apple":1,"fig":1,"pear":1}"#);
}

#[test]
fn ttl_survives_concurrent_operations_at_the_other_site() {
    let sites = Sites::start("changes = '1h'\nreconciler = 'pn-counter'");
    let ([east, west], counter) = (sites.clients(), item_url("t", "k"));
    let add = |http: &HttpClient, query: &str| {
        http.post(&format!("{counter}/operations{query}"), r#"{"add":1}"#).assert_status(200)
    };
    sites.links.iter().for_each(Link::cut);
    let expires = add(east, "?expires=1h").header("kinfold-expires").map(str::to_owned);
    add(west, "");
    sites.links.iter().for_each(Link::heal);
    sites.assert_converged("k", "2");
    assert!(expires.is_some());
    assert_eq!(add(west, "").header("kinfold-expires"), expires.as_deref());
}

#[test]
#[ignore = "long tier"]
fn large_siblings_of_both_sites_replicate_and_can_be_resolved() {
    let sites = Sites::start("changes = '1h'\nmax_value_bytes = 16000000");
    let item = format!("{}?timeout_ms=30000", item_url("t", "big"));
    sites.links.iter().for_each(Link::cut);
    for http in sites.clients().repeat(2) {
        http.put(&item, vec![b'x'; 16_000_000]).assert_status(204);
    }
    sites.links.iter().for_each(Link::heal);
    for http in sites.clients() {
        wait_caught_up(http, "peer");
        wait_until("the site has the siblings of both", || {
            let response = http.get(&format!("{item}&siblings=true"));
            response.assert_status(200).siblings().len() == 4
        });
    }
    let [east, _] = sites.clients();
    east.put_with_context(&item, "merged", &east.get(&item).context_token()).assert_status(204);
    sites.assert_converged("big", "merged");
}
