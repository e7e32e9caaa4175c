//! Tests item replication across three real nodes. Single-node request handling is tested in the
//! HTTP API crate.

mod idempotency;
mod settings;
mod value_checks;

use crate::common::http::{values, with_header};
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Reply, Request, ResponseExt, SharedCluster, item_url,
};
use serde_json::json;

const TABLE_CONFIG: &str = r#"
[tables.raw]

[tables.profiles]
reconciler = "lww"

[tables.checked]
reconciler = "cart-union"
check_values = true

[tables.counters]
reconciler = "pn-counter"
"#;

/// Returns the three-node cluster shared by these tests, each of which uses its own keys.
fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

#[test]
fn causal_context_determines_which_siblings_are_superseded() {
    let cluster = shared_cluster();
    let path = item_url("raw", "contexts");
    let first_context = cluster.client(0).write(&path, "first");
    let second_context = cluster
        .client(1)
        .put_with_context(&path, "second", &first_context)
        .assert_status(204)
        .context_token();
    assert_eq!(cluster.client(2).get_text(&path), "second");

    // A blind write and a write with a stale context both become siblings.
    cluster.client(2).put(&path, "blind").assert_status(204);
    cluster.client(0).put_with_context(&path, "late", &first_context).assert_status(204);
    assert_eq!(values(&cluster.client(1).siblings(&path)), [&b"blind"[..], b"late", b"second"]);

    // The causal context returned by a write covers only that write and the context sent with it,
    // so the other siblings remain.
    cluster.client(1).put_with_context(&path, "third", &second_context).assert_status(204);
    assert_eq!(values(&cluster.client(2).siblings(&path)), [&b"blind"[..], b"late", b"third"]);

    // The context returned by a read covers all returned siblings.
    let read_context = cluster.client(0).get(&path).assert_status(300).context_token();
    let resolve_url = format!("{path}?w=all&quorum=strict");
    let resolve_response = cluster
        .client(1)
        .put_with_context(&resolve_url, "settled", &read_context)
        .assert_status(204);
    let reads = cluster.nodes.iter().map(|node| node.http().get(&path));
    let reads: Vec<Reply> = reads.map(|read| read.assert_status(200)).collect();
    for read in &reads {
        assert_eq!(read.text(), "settled");
        assert_eq!(read.context_token(), resolve_response.context_token());
        assert_eq!(read.header("etag"), reads[0].header("etag"));
    }
}
