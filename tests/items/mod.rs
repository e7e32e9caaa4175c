//! Tests item replication across three real nodes. Single-node request handling is tested in the
//! HTTP API crate.

mod again;
mod checked;
mod settings;

use crate::common::http::{values, with};
use crate::common::{Cluster, Expect, Plan, Reply, Request, Shared, SharedCluster, item};
use hyper::Method;
use serde_json::json;

const TABLES: &str = r#"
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
fn cluster() -> Shared {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, Plan::with(TABLES)))
}

#[test]
fn a_context_makes_the_difference_between_superseding_and_standing_beside() {
    let cluster = cluster();
    let path = item("raw", "contexts");
    let first = cluster.at(0).put(&path, "first").is(204).token();
    let second = cluster.at(1).put_with(&path, "second", &first).is(204).token();
    assert_eq!(cluster.at(2).get(&path).is(200).text(), "second");

    // A blind write and a write with a stale context both become siblings.
    cluster.at(2).put(&path, "blind").is(204);
    cluster.at(0).put_with(&path, "late", &first).is(204);
    assert_eq!(values(&cluster.at(1).siblings(&path)), [&b"blind"[..], b"late", b"second"]);

    // The context returned by a write covers that write and the context that it was sent with.
    cluster.at(1).put_with(&path, "third", &second).is(204);
    assert_eq!(values(&cluster.at(2).siblings(&path)), [&b"blind"[..], b"late", b"third"]);

    // The context returned by a read covers all returned siblings.
    let all = cluster.at(0).get(&path).is(300).token();
    let settle = format!("{path}?w=all&quorum=strict");
    let settled = cluster.at(1).put_with(&settle, "settled", &all).is(204);
    let reads = cluster.nodes.iter().map(|node| node.http().get(&path));
    let reads: Vec<Reply> = reads.map(|read| read.is(200)).collect();
    for read in &reads {
        assert_eq!(read.text(), "settled");
        assert_eq!(read.token(), settled.token());
        assert_eq!(read.header("etag"), reads[0].header("etag"));
    }
}
