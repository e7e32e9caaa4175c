//! Tests backup and restore with large items, proxy body limits and rate limits.

use kinfold_client::Request;
use serde_json::json;

use super::proxy::{PAYLOAD_TOO_LARGE_RESPONSE, TestProxy, content_length};
use super::{BackupFixture, query, table_contents};
use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, output_of, wait_until};

/// Enough siblings to exceed the size of one restore batch.
const SIBLING_COUNT: usize = 17;
const SIBLING_BYTES: usize = 1_000_000;

#[test]
fn item_larger_than_restore_batch_is_restored() {
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[tables.notes]\nn = 1\n[tables.other]\nn = 1\n"),
    );
    let fixture = BackupFixture::new(&cluster);
    let large_item_url = item_url("notes", "large");
    for fill_byte in (b'a'..).take(SIBLING_COUNT) {
        cluster.client(0).put(&large_item_url, vec![fill_byte; SIBLING_BYTES]).assert_status(204);
    }
    // Add small items that sort before and after the large one.
    for key in ["a", "b", "z"] {
        cluster.client(0).put(&item_url("notes", key), "small").assert_status(204);
        cluster.client(0).put(&item_url("other", key), "small").assert_status(204);
    }
    fixture.run(&["backup", "all.backup"], 0);
    fixture.run(&["backup", "verify", "all.backup"], 0);
    let target = Cluster::start(1, ClusterConfig::default());
    let target_fixture = BackupFixture { endpoints: target.seeds().join(","), ..fixture };
    let restore_report = target_fixture.run(&["restore", "all.backup", "--all"], 0);
    assert_eq!(restore_report["failed"], json!([]));
    assert_eq!(target.client(0).siblings(&large_item_url).len(), SIBLING_COUNT);
    assert_eq!(table_contents(&target, "other"), table_contents(&cluster, "other"));
}

#[test]
#[ignore = "long tier"]
fn item_with_the_siblings_of_isolated_nodes_is_rebuilt_and_restored() {
    let config = ClusterConfig::from_toml("[tables.notes]\nmax_value_bytes = \"16MiB\"\n");
    let cluster = Cluster::start(3, config);
    let url = |table: &str, quorum: &str| {
        format!("{}?{quorum}&timeout_ms=60000", item_url(table, "large"))
    };
    cluster.nodes.iter().for_each(|node| node.kill9());
    for (node, fill_byte) in cluster.nodes.iter().zip(b'a'..) {
        node.start();
        wait_until("the node serves reads", || {
            let response = node.http().try_send(Request::get("/v1/tables/notes/items/a?r=1"));
            response.is_ok_and(|response| response.status == 404)
        });
        for size in 13_000_000..13_000_003 {
            node.http().put(&url("notes", "w=1"), vec![fill_byte; size]).assert_status(204);
        }
        node.kill9();
    }
    cluster.start_all();
    cluster.wait_no_hints();

    cluster.nodes[2].kill9();
    cluster.nodes[2].wipe_data();
    cluster.nodes[2].start_and_wait();
    wait_until("the wiped node is rebuilt", || {
        cluster.nodes[2].try_cluster_status().is_ok_and(|status| status["under_replicated"] == 0)
    });

    let fixture = BackupFixture::new(&cluster);
    fixture.run(&["backup", "all.backup"], 0);
    fixture.run(&["restore", "all.backup", "--table", "notes", "--as", "again"], 0);
    let response = cluster.client(2).get(&url("again", "r=all&siblings=true"));
    assert_eq!(response.assert_status(200).siblings().len(), 9);
}

#[test]
fn rejected_item_is_reported_and_rest_is_restored() {
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[tables.notes]\nn = 1\n[tables.other]\nn = 1\n"),
    );
    let fixture = BackupFixture::new(&cluster);
    for number in 0..20 {
        let path = item_url("notes", format!("n{number}"));
        cluster.client(0).put(&path, "small").assert_status(204);
    }
    cluster.client(0).put(&item_url("other", "k"), "small").assert_status(204);
    fixture.run(&["backup", "all.backup"], 0);
    // Restore through a proxy with a body size limit, as most have by default. Exactly one item
    // exceeds the limit.
    let large_item_url = item_url("notes", "large");
    cluster.client(0).put(&large_item_url, vec![b'a'; 10_000]).assert_status(204);
    fixture.run(&["backup", "all.backup"], 0);
    for table in ["notes", "other"] {
        let path = format!("/v1/tables/{table}?confirm={table}");
        cluster.client(0).delete(&path).assert_status(204);
    }
    let proxy = TestProxy {
        intercept: Box::new(|request| {
            (content_length(request) > 4_000).then_some(PAYLOAD_TOO_LARGE_RESPONSE)
        }),
        ..TestProxy::default()
    };
    let proxied_fixture = BackupFixture { endpoints: proxy.start(&cluster), ..fixture };
    let output = output_of(&mut proxied_fixture.command(&["restore", "all.backup", "--all"]));
    let report = output.assert_code_only(1).json();
    assert_eq!(report["refused"][0]["name"], "notes/large", "{report}");
    assert_eq!(report["refused"].as_array().map(Vec::len), Some(1));
    for path in [item_url("notes", "n7"), item_url("other", "k")] {
        assert_eq!(cluster.client(0).get_text(&path), "small");
    }
    cluster.client(0).get(&large_item_url).assert_status(404);
}

#[test]
fn backup_and_restore_bypass_rate_limits() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let fixture = BackupFixture::new(&cluster);
    for number in 0..100 {
        let path = item_url("raw", format!("p{number}"));
        cluster.client(0).put(&path, "value").assert_status(204);
    }
    let limits = ["table", "set", "raw", "--limits"];
    let limit = "reads_per_second=1,writes_per_second=1";
    fixture.run(&[&limits[..], &[limit]].concat(), 0);
    fixture.run(&["backup", "all.backup", "--full"], 0);
    let restore = ["restore", "all.backup", "--table", "raw", "--as", "again"];
    fixture.run(&restore, 0);
    // If backup and restore counted against the rate limit, these requests would be throttled for
    // minutes.
    for table in ["raw", "again"] {
        cluster.client(0).get(&item_url(table, "p0")).assert_status(200);
        cluster.client(0).put(&item_url(table, "p0"), "new").assert_status(204);
    }
    let definition = cluster.client(0).get("/v1/tables/again").json_body();
    assert_eq!(definition["limits"]["writes_per_second"], 1, "{definition}");
    let item_count = query(&fixture.backup_path(), "SELECT count(*) FROM items");
    assert_eq!(item_count, ["100"]);
}
