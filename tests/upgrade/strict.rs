//! Tests strict tables during an upgrade from 0.2.
//!
//! While any member runs 0.2, neither a client nor a config file can create a strict table, and the
//! cluster is unchanged. Once all are upgraded, strict tables work, and 0.2 rejects the data
//! directories.

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::{ClusterConfig, ResponseExt, assert_no_logged_errors, eventually, item_url};

/// Config for upgraded nodes, which adds a strict table.
const UPGRADED_CONFIG: &str = "[tables.raw]\n\n[tables.locks]\nconsistency = \"strict\"\n";

#[test]
fn strict_tables_require_all_nodes_upgraded_from_0_2() {
    let Some(old_release) = Release::earlier("0.2") else {
        return;
    };
    let cluster = old_release.start_cluster(ClusterConfig::from_toml("[tables.raw]\n"));
    cluster.client(0).put(&item_url("raw", "old"), "of 0.2").assert_status(204);

    let new_release = Release::under_test();
    let definition = r#"{"consistency":"strict"}"#;
    for (index, outdated_nodes) in [(0, "nodes b, c are"), (1, "node c is")] {
        cluster.nodes[index].configure(&cluster.seeds(), UPGRADED_CONFIG);
        restart_with_release(&cluster, index, &new_release);
        let rejection = cluster.client(index).put("/v1/tables/names", definition);
        let detail = rejection.assert_error(409, "nodes_too_old");
        assert!(detail.contains(outdated_nodes), "{outdated_nodes:?} is not in {detail}");
        for node in &cluster.nodes {
            node.http().get("/v1/tables/locks").assert_error(404, "no_such_table");
            assert_eq!(node.http().get_text(&item_url("raw", "old")), "of 0.2");
        }
    }
    cluster.nodes[2].configure(&cluster.seeds(), UPGRADED_CONFIG);
    restart_with_release(&cluster, 2, &new_release);
    eventually("the table of the config files is there", || {
        let responses = (0..3).map(|node| cluster.client(node).get("/v1/tables/locks"));
        let status: Vec<u16> = responses.map(|reply| reply.status.as_u16()).collect();
        (status == [200; 3]).then_some(()).ok_or(format!("{status:?}"))
    });
    cluster.client(0).put("/v1/tables/names", definition).assert_status(201);
    for (node, table) in ["locks", "names", "locks"].into_iter().enumerate() {
        let path = item_url(table, node.to_string());
        cluster.client(node).put(&path, "now").assert_status(204);
        let read = cluster.client((node + 1) % 3).get(&path).assert_status(200);
        assert_eq!(read.text(), "now");
    }
    assert_no_logged_errors(&cluster);

    // A downgrade now fails, without damaging the data directory.
    let node = &cluster.nodes[0];
    assert!(node.stop().success());
    node.configure(&cluster.seeds(), "[tables.raw]\n");
    old_release.install_on(node);
    node.start();
    assert!(!node.wait_for_exit().success());
    let log = node.log_text();
    let last_line = log.lines().last().unwrap_or_default();
    assert!(last_line.contains("start that release"), "{last_line}");
    new_release.install_on(node);
    cluster.restart(0);
    assert_eq!(node.http().get_text(&item_url("locks", "0")), "now");
}
