//! Tests `check_values`: a value that the reconciler rejects is never stored, and the write fails
//! with the module's error message.

use super::*;
use crate::common::eventually;

const TABLE_PATH: &str = "/v1/tables/checked";

fn patch_table(cluster: &Cluster, definition: &str) -> Reply {
    cluster.client(1).patch(TABLE_PATH, definition.to_owned()).assert_status(200)
}

/// Waits until every node reports the given `check_values` setting. Release 0.1 lacks the setting,
/// so nodes apply it only once they know every member's software version.
fn wait_for_check_values(cluster: &Cluster, enabled: bool) {
    for node in &cluster.nodes {
        eventually(&format!("node {} has check_values = {enabled}", node.name), || {
            let table = node.http().get(TABLE_PATH).assert_status(200).json_body();
            (table["check_values"] == enabled).then_some(()).ok_or_else(|| table.to_string())
        });
    }
}

#[test]
fn invalid_value_is_rejected_on_write() {
    let cluster = shared_cluster();
    wait_for_check_values(&cluster, true);
    let path = item_url("checked", "cart");
    for (number, invalid_value) in ["{'apple':1}", "milk", "[1,2]"].into_iter().enumerate() {
        let request = Request::put(&path, invalid_value.to_owned());
        let response = cluster.client(number % 3).send(request);
        let module_error = response.header("kinfold-reconcile-error").map(str::to_owned);
        let detail = response.assert_error(422, "value_refused");
        let module_error = module_error.expect("the module's error message");
        assert!(
            detail.contains("nothing was written") && detail.contains(&module_error),
            "{detail}"
        );
        cluster.client(0).get(&path).assert_error(404, "not_found");
    }
    cluster.client(0).put(&path, r#"{"apple":1}"#).assert_status(204);
    cluster.client(1).put(&path, r#"{"pear":2}"#).assert_status(204);
    let merged = cluster.client(2).get(&path).assert_status(200).json_body();
    assert_eq!(merged, json!({"apple": 1, "pear": 2}));

    // With `check_values` off, the table accepts any value again.
    patch_table(&cluster, r#"{"check_values":false}"#);
    wait_for_check_values(&cluster, false);
    cluster.client(0).put(&item_url("checked", "other"), "milk").assert_status(204);
    patch_table(&cluster, r#"{"check_values":true}"#);
    wait_for_check_values(&cluster, true);
}
