//! Tests access key creation while a majority of nodes is down.

use super::run_cli_ok;
use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, Node, Request, ResponseExt, eventually, item_url};

const TABLE_CONFIG: &str = "[tables.notes]\nreconciler = \"lww\"\n";

/// Checks that a node accepts an access key for reads. Returns the error text otherwise.
fn check_key_accepted(cluster: &Cluster, index: usize, key: &str) -> Result<(), String> {
    let request = Request::get(item_url("notes", "none")).query("r", "1");
    let request = with_header(request, "authorization", &format!("Bearer {key}"));
    let response = cluster.client(index).try_send(request);
    let response = response.map_err(|error| error.to_string())?;
    // The item does not exist, so 404 means that authentication succeeded.
    match response.status.as_u16() {
        404 => Ok(()),
        _ => Err(response.text()),
    }
}

#[test]
fn key_created_without_majority_reaches_restarted_nodes() {
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    run_cli_ok(cluster.dir(), &["access", "init"], &[]);
    let secret = cluster.dir().join("kinfold.secret");
    let access = format!("{TABLE_CONFIG}[access]\nsecret_file = {secret:?}\nmode = \"enforce\"\n");
    for node in &cluster.nodes {
        node.configure(&cluster.seeds(), &access);
        node.start();
    }
    cluster.nodes.iter().for_each(Node::wait_ready);
    for peer in &cluster.nodes[1..] {
        peer.kill9();
    }
    let endpoint = cluster.nodes[0].endpoint();
    let env_vars = [("KINFOLD_ENDPOINT", endpoint.as_str())];
    let secret = ["--secret-file", "kinfold.secret"];
    let create_args = ["access", "create", "night", "--allow", "read:notes"];
    let key = run_cli_ok(cluster.dir(), &[&create_args[..], &secret].concat(), &env_vars);
    assert_eq!(check_key_accepted(&cluster, 0, &key), Ok(()));
    for (index, node) in (0..).zip(&cluster.nodes).skip(1) {
        node.start();
        eventually("the restarted node accepts the key", || {
            check_key_accepted(&cluster, index, &key)
        });
    }
}
