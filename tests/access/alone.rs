//! Tests access key creation while a majority of nodes is down.

use super::run;
use crate::common::http::with;
use crate::common::{Cluster, Expect, Node, Plan, Request, eventually, item};

const TABLE: &str = "[tables.notes]\nreconciler = \"lww\"\n";

/// Checks that a node accepts an access key for reads. Returns the error text otherwise.
fn takes(cluster: &Cluster, index: usize, key: &str) -> Result<(), String> {
    let request = Request::get(item("notes", "none")).query("r", "1");
    let request = with(request, "authorization", &format!("Bearer {key}"));
    let told = cluster.at(index).try_send(request);
    let told = told.map_err(|error| error.to_string())?;
    // The item does not exist, so 404 means that authentication succeeded.
    match told.status.as_u16() {
        404 => Ok(()),
        _ => Err(told.text()),
    }
}

#[test]
fn a_key_is_made_without_a_majority_and_the_others_learn_of_it() {
    let cluster = Cluster::prepare(3, Plan::default());
    run(cluster.dir(), &["access", "init"], &[]);
    let secret = cluster.dir().join("kinfold.secret");
    let access = format!("{TABLE}[access]\nsecret_file = {secret:?}\nmode = \"enforce\"\n");
    for node in &cluster.nodes {
        node.configure(&cluster.seeds(), &access);
        node.start();
    }
    cluster.nodes.iter().for_each(Node::wait_ready);
    for gone in &cluster.nodes[1..] {
        gone.kill9();
    }
    let endpoint = cluster.nodes[0].endpoint();
    let at_node = [("KINFOLD_ENDPOINT", endpoint.as_str())];
    let secret = ["--secret-file", "kinfold.secret"];
    let made = ["access", "create", "night", "--allow", "read:notes"];
    let key = run(cluster.dir(), &[&made[..], &secret].concat(), &at_node);
    assert_eq!(takes(&cluster, 0, &key), Ok(()));
    for (index, node) in (0..).zip(&cluster.nodes).skip(1) {
        node.start();
        eventually("a node that comes back takes the key", || takes(&cluster, index, &key));
    }
}
