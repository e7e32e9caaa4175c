//! Checks what an upgrade means for context tokens, TTLs and the media types of documents.

use super::release::Release;
use crate::common::http::{runtime, with_header};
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
    // The catalog or the database file, whichever recorded the format first, rejects the start.
    assert!(node.log_text().contains("; start that release"), "{}", node.log_text());
    Release::under_test().install_on(node);
    node.start_and_wait();
    assert_eq!(cluster.client(0).get_text(&format!("{counter}?r=1")), "2");
}

#[test]
fn updates_keep_the_ttl_through_nodes_of_0_7_and_beside_them() {
    let Some(old) = Release::earlier("0.7") else { return };
    let tables = "[tables.plain]\n[tables.documents]\nreconciler = 'json'\nexpire_after = '1h'";
    let cluster = old.start_cluster(ClusterConfig::from_toml(tables));
    switch(&cluster, 0, &Release::under_test());
    assert!(cluster.wait_healthy());
    // The keys have different coordinators.
    let keys = Vec::from_iter((0..6).map(|key| key.to_string()));
    for table in ["plain", "documents"] {
        for (key, node) in keys.iter().flat_map(|key| [(key, 0), (key, 1)]) {
            let key = format!("{key}-{node}");
            let (path, client) = (item_url(table, &key), cluster.client(node));
            let absent = cluster.client(0).get(&path).assert_status(404);
            let create = Request::put(format!("{path}?expires=2d"), "[0.5]");
            let create = with_header(create, "content-type", "application/json; numbers=decimal");
            client
                .send(create.context(&absent.context_token()).expect("a token"))
                .assert_status(204);
            let before = client.get(&path).assert_status(200);
            runtime().block_on(async {
                let library = kinfold_client::Client::new(&cluster.nodes[node].endpoint());
                let table = library.expect("an endpoint").table(table);
                table.update(&key, |_| vec![1.5]).await.expect("the update succeeds");
            });
            let after = cluster.client(2).get(&path).assert_status(200);
            assert_eq!(after.text(), "[1.5]");
            assert_eq!(after.header("kinfold-expires"), before.header("kinfold-expires"), "{path}");
        }
    }
}
