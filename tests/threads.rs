//! Tests nodes that have many serving threads.

use serde_json::{Value, json};

use crate::common::{Cluster, ClusterConfig, ResponseExt, concurrently, wait_fully_replicated};

#[test]
fn concurrent_writes_fail_no_raft_commit() {
    let config = "[serving]\nthreads = 8\n[tables.accounts]\nconsistency = 'strict'\n";
    let cluster = Cluster::start(3, ClusterConfig::from_toml(config).with_partitions(4));
    wait_fully_replicated(&cluster.nodes[0]);
    concurrently(0..6, |client: usize| {
        let put = |key| json!({"put": {"table": "accounts", "partition_key": format!("{client}-{key}"), "value": 1}});
        let batch = json!({"requests": (0..20).map(put).collect::<Value>()}).to_string();
        for _ in 0..100 {
            cluster.client(client % 3).post("/v1/batch", batch.clone()).assert_status(200);
        }
    });
    for node in &cluster.nodes {
        assert_eq!(node.http().get_text("/v1/tables/accounts/items/5-19"), "1");
        assert_eq!(node.metric("kinfold_store_failures_total"), 0.0, "node {}", node.name);
        assert!(node.database_files().len() > 1, "test nodes have several files");
    }
}
