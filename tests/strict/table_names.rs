//! Tests that concurrent requests to create a table with the same name create only one table.

use super::*;
use crate::common::concurrently;

/// Sends all three nodes a concurrent request to create the table, each with its own definition.
fn create_table_concurrently(cluster: &Cluster, table: &str, definitions: [&str; 3]) -> Vec<Reply> {
    let path = format!("/v1/tables/{table}");
    concurrently(0..3, |node| cluster.client(node).put(&path, definitions[node].to_owned()))
}

fn count_status(responses: &[Reply], status: u16) -> usize {
    let matching = responses.iter().filter(|response| response.status == status);
    matching.count()
}

#[test]
fn concurrent_table_creation_has_one_winner() {
    let cluster = start_replicated_cluster();
    let strict = r#"{"consistency":"strict"}"#;
    for number in 0..4 {
        // With identical definitions, one request creates the table and the others succeed without
        // a change.
        let identical_results =
            create_table_concurrently(&cluster, &format!("same{number}"), [strict; 3]);
        assert_eq!(
            (count_status(&identical_results, 201), count_status(&identical_results, 200)),
            (1, 2),
            "{identical_results:?}"
        );
        // With different definitions, exactly one request creates the table.
        let name = format!("other{number}");
        let responses = create_table_concurrently(&cluster, &name, [strict, "{}", r#"{"n":2}"#]);
        assert_eq!(count_status(&responses, 201), 1, "{responses:?}");
        let winner = responses.iter().position(|response| response.status == 201);
        for node in 0..3 {
            let path = format!("/v1/tables/{name}");
            let definition = cluster.client(node).get(&path).assert_status(200).json_body();
            let is_strict = definition["consistency"] == "strict";
            assert_eq!(is_strict, winner == Some(0), "{responses:?}, {definition}");
        }
    }
    // The internal table that registers table names is not listed.
    let tables = cluster.client(0).get("/v1/tables").assert_status(200).json_body();
    let tables = tables["tables"].as_array().expect("a list").len();
    assert_eq!(tables, 1 + 4 + 4);
}

#[test]
fn table_name_can_be_reused_after_drop() {
    let cluster = start_replicated_cluster();
    let path = "/v1/tables/locks";
    let key = item_url("locks", "k");
    for round in 0..4 {
        let (first_node, second_node) =
            (cluster.client(round % 3), cluster.client((round + 1) % 3));
        first_node.put(&key, "old").assert_status(204);
        first_node.delete(&format!("{path}?confirm=locks")).assert_status(204);
        second_node.get(&key).assert_error(404, "no_such_table");
        let next = if round == 1 { "{}" } else { r#"{"consistency":"strict"}"# };
        second_node.put(path, next).assert_status(201);
        second_node.get(&key).assert_error(404, "not_found");
    }
}

/// If the first seed node is wiped while its peers are down, it must reject strict table writes,
/// which could conflict with the cluster's data.
#[test]
fn wiped_first_seed_rejects_strict_writes_until_peers_return() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(STRICT_TABLE_CONFIG));
    let create_if_absent =
        |value| put_with_header(&item_url("locks", "ann"), value, "if-none-match", "*");
    wait_fully_replicated(&cluster.nodes[1]);
    cluster.client(1).send(create_if_absent("first")).assert_status(204);
    cluster.nodes.iter().for_each(Node::kill9);

    cluster.nodes[0].wipe_data();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_readiness_error(&cluster.nodes[2].address());
    let rejected = cluster.client(0).send(create_if_absent("second")).assert_status(503).text();
    assert!(rejected.contains(&cluster.nodes[2].address()), "{rejected}");

    cluster.nodes[1..].iter().for_each(Node::start);
    assert!(cluster.wait_healthy(), "another process took a node's port");
    // The wiped node must see the existing item.
    wait_for_response(412, || cluster.client(0).send(create_if_absent("second")));
}

#[test]
fn first_seed_serves_strict_tables_once_all_seeds_are_ready() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(STRICT_TABLE_CONFIG));
    let path = item_url("locks", "ann");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_for_readiness_error(&cluster.nodes[2].address());
    cluster.client(0).get(&path).assert_error(503, "not_ready");
    cluster.nodes[1..].iter().for_each(Node::start);
    cluster.nodes.iter().rev().for_each(Node::wait_ready);
    cluster.client(0).get(&path).assert_error(404, "not_found");
}
