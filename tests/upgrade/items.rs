//! Checks what an upgrade from 0.6 means for long context tokens and for the TTLs of data types.

use super::release::Release;
use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, Request, ResponseExt, item_url};

const TABLES: &str = "[tables.drafts]\n[tables.hits]\nreconciler = 'pn-counter'";

fn switch(cluster: &Cluster, node: usize, release: &Release) {
    cluster.nodes[node].stop();
    release.install_on(&cluster.nodes[node]);
    cluster.nodes[node].start_and_wait();
}

#[test]
fn long_token_recovers_and_only_a_fully_upgraded_cluster_records_ttl_changes() {
    let Some(old) = Release::earlier("0.6") else { return };
    let cluster = old.start_cluster(ClusterConfig::from_toml(TABLES));
    let (draft, counter) = (item_url("drafts", "ada"), item_url("hits", "ada"));
    let save = |node: usize, number: u32, context: &str| {
        let request = Request::put(&draft, number.to_string()).context(context).expect("a token");
        let request = with_header(request, "idempotency-key", &number.to_string());
        cluster.client(node).send(request).assert_status(204).context_token()
    };
    let set_ttl = || {
        let path = format!("{counter}/operations?expires=1h&w=all");
        cluster.client(0).post(&path, r#"{"add":1}"#).assert_status(200);
    };
    let first_token = cluster.client(0).write(&draft, "0");
    let long_token = (1..100).fold(first_token, |token, number| save(0, number, &token));
    assert!(long_token.len() > 4_000);

    switch(&cluster, 0, &Release::under_test());
    let token = save(0, 100, &long_token);
    assert!(token.len() < 2_000);
    save(1, 101, &token);
    assert_eq!(cluster.client(2).get_text(&format!("{draft}?r=all")), "101");
    assert!(cluster.wait_healthy());
    set_ttl();
    switch(&cluster, 0, &old);

    (0..3).rev().for_each(|node| switch(&cluster, node, &Release::under_test()));
    assert!(cluster.wait_healthy());
    set_ttl();
    let node = &cluster.nodes[0];
    node.stop();
    old.install_on(node);
    node.start();
    assert!(!node.wait_for_exit().success());
    assert!(node.log_text().contains("written by a later release"), "{}", node.log_text());
    Release::under_test().install_on(node);
    node.start_and_wait();
    assert_eq!(cluster.client(0).get_text(&format!("{counter}?r=1")), "2");
}
