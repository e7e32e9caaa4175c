//! Tests `check_values`: a value that the reconciler rejects is never stored, and the write fails
//! with the module's error message.

use super::*;
use crate::common::eventually;

const TABLE: &str = "/v1/tables/checked";

fn set(cluster: &Cluster, definition: &str) -> Reply {
    let change = Request::new(Method::PATCH, TABLE).body(definition.to_owned());
    cluster.at(1).send(change).is(200)
}

/// Waits until every node reports this `check_values` setting. Release 0.1 does not support it, so
/// it only takes effect once all members' versions are known.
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

    // With `check_values` off, the table accepts any value again.
    set(&cluster, r#"{"check_values":false}"#);
    wait_checked(&cluster, false);
    cluster.at(0).put(&item("checked", "other"), "milk").is(204);
    set(&cluster, r#"{"check_values":true}"#);
    wait_checked(&cluster, true);
}
