//! Tests that an eventual table accepts arrays of operations only when its upgrade is complete.

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::{ClusterConfig, ResponseExt, item_url, wait_for_response};

#[test]
fn arrays_are_rejected_until_the_last_node_of_0_8_is_upgraded() {
    let Some(old) = Release::previous() else { return };
    let config = ClusterConfig::from_toml("[tables.carts]\nreconciler = \"or-cart\"\n");
    let (cluster, new) = (old.start_cluster(config), Release::under_test());
    let merge = |node: usize, key: usize| {
        let path = format!("{}/operations", item_url("carts", key.to_string()));
        cluster.client(node).post(&path, r#"[{"add":"apple"},{"add":"fig"}]"#)
    };
    for upgraded in 0..2 {
        restart_with_release(&cluster, upgraded, &new);
        for (node, key) in (0..3).flat_map(|node| (0..8).map(move |key| (node, key))) {
            wait_for_response(400, || merge(node, key)).assert_error(400, "bad_operation");
        }
    }
    restart_with_release(&cluster, 2, &new);
    for node in 0..3 {
        wait_for_response(200, || merge(node, node));
    }
}
