//! Tests strict tables during an upgrade from 0.2.
//!
//! While any member runs 0.2, neither a client nor a config file can create a strict table, and the
//! cluster is unchanged. Once all are upgraded, strict tables work, and 0.2 rejects the data
//! directories.

use super::release::Release;
use super::rolling::replace;
use crate::common::{Cluster, Expect, Plan, assert_untroubled, eventually, item};

/// Config for upgraded nodes, which adds a strict table.
const LOCKS: &str = "[tables.raw]\n\n[tables.locks]\nconsistency = \"strict\"\n";

#[test]
fn strict_tables_wait_for_the_last_member_of_0_2() {
    let Some(second) = Release::earlier("0.2") else {
        return;
    };
    let cluster = Cluster::prepare(3, Plan::with("[tables.raw]\n"));
    for node in &cluster.nodes {
        second.takes(node);
        node.start();
    }
    assert!(cluster.settle(), "ports stay theirs");
    cluster.at(0).put(&item("raw", "old"), "of 0.2").is(204);

    let now = Release::under_test();
    let definition = r#"{"consistency":"strict"}"#;
    for (index, too_old) in [(0, "nodes b, c are"), (1, "node c is")] {
        cluster.nodes[index].configure(&cluster.seeds(), LOCKS);
        replace(&cluster, index, &now);
        let refused = cluster.at(index).put("/v1/tables/names", definition);
        let detail = refused.refused(409, "nodes_too_old");
        assert!(detail.contains(too_old), "{too_old:?} is not in {detail}");
        for node in &cluster.nodes {
            node.http().get("/v1/tables/locks").refused(404, "no_such_table");
            assert_eq!(node.http().get(&item("raw", "old")).is(200).text(), "of 0.2");
        }
    }
    cluster.nodes[2].configure(&cluster.seeds(), LOCKS);
    replace(&cluster, 2, &now);
    eventually("the table of the config files is there", || {
        let told = (0..3).map(|node| cluster.at(node).get("/v1/tables/locks"));
        let status: Vec<u16> = told.map(|reply| reply.status.as_u16()).collect();
        (status == [200; 3]).then_some(()).ok_or(format!("{status:?}"))
    });
    cluster.at(0).put("/v1/tables/names", definition).is(201);
    for (node, table) in ["locks", "names", "locks"].into_iter().enumerate() {
        let path = item(table, node.to_string());
        cluster.at(node).put(&path, "now").is(204);
        let read = cluster.at((node + 1) % 3).get(&path).is(200);
        assert_eq!(read.text(), "now");
    }
    assert_untroubled(&cluster);

    // A downgrade now fails, without damaging the data directory.
    let node = &cluster.nodes[0];
    assert!(node.stop().success());
    node.configure(&cluster.seeds(), "[tables.raw]\n");
    second.takes(node);
    node.start();
    assert!(!node.wait_end().success());
    let said = node.said();
    let last = said.lines().last().unwrap_or_default();
    assert!(last.contains("start that release"), "{last}");
    now.takes(node);
    cluster.restart(0);
    assert_eq!(node.http().get(&item("locks", "0")).is(200).text(), "now");
}
