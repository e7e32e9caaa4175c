//! Tables with `check_values`: what their reconciler refuses is refused when it is
//! written, in the module's own words, and never stored.

use super::*;
use crate::common::eventually;

const TABLE: &str = "/v1/tables/checked";

fn set(cluster: &Cluster, definition: &str) -> Reply {
    let change = Request::new(Method::PATCH, TABLE).body(definition.to_owned());
    cluster.at(1).send(change).is(200)
}

/// A config file's setting that 0.1 does not know holds once all nodes are seen.
fn wait_checked(cluster: &Cluster, is: bool) {
    for node in &cluster.nodes {
        eventually(&format!("node {} has check_values = {is}", node.name), || {
            let table = node.http().get(TABLE).is(200).document();
            (table["check_values"] == is).then_some(()).ok_or_else(|| table.to_string())
        });
    }
}

#[test]
fn a_value_that_the_reconciler_refuses_is_refused_at_the_put() {
    let cluster = cluster();
    wait_checked(&cluster, true);
    let path = item("checked", "cart");
    for (number, wrong) in ["{'apple':1}", "milk", "[1,2]"].into_iter().enumerate() {
        let request = Request::put(&path, wrong.to_owned());
        let reply = cluster.at(number % 3).send(request);
        let words = reply.header("kinfold-reconcile-error").map(str::to_owned);
        let why = reply.refused(422, "value_refused");
        let words = words.expect("the module's words");
        assert!(why.contains("nothing was written") && why.contains(&words), "{why}");
        cluster.at(0).get(&path).refused(404, "not_found");
    }
    cluster.at(0).put(&path, r#"{"apple":1}"#).is(204);
    cluster.at(1).put(&path, r#"{"pear":2}"#).is(204);
    let both = cluster.at(2).get(&path).is(200).document();
    assert_eq!(both, json!({"apple": 1, "pear": 2}));

    // Whoever turns it off gets what the table took before.
    set(&cluster, r#"{"check_values":false}"#);
    wait_checked(&cluster, false);
    cluster.at(0).put(&item("checked", "other"), "milk").is(204);
    set(&cluster, r#"{"check_values":true}"#);
    wait_checked(&cluster, true);
}
