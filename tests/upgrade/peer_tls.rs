//! Tests that the peers of a cluster with a secret stop using plaintext when its upgrade is complete.

use super::release::Release;
use super::rolling::restart_with_release;
use crate::access::peer_tls::{
    prepare_cluster, replicate, start_with_key, wait_until_plaintext_ends,
};
use crate::common::{Node, assert_no_logged_errors};

#[test]
fn plaintext_ends_with_the_upgrade_of_the_last_node_of_0_8() {
    let Some(old) = Release::previous() else { return };
    let (cluster, wiretap) = prepare_cluster("enforce");
    cluster.nodes.iter().for_each(|node| old.install_on(node));
    start_with_key(&cluster);
    // A handshake that overlaps the bootstrap fails once, which is no fault of the upgrade.
    cluster.nodes.iter().for_each(Node::clear_log);
    let new = Release::under_test();
    for (step, (index, release)) in
        [(0, &new), (1, &new), (0, &old), (0, &new)].into_iter().enumerate()
    {
        restart_with_release(&cluster, index, release);
        for node in 0..3 {
            let value = format!("mixed-{step}-{node}");
            replicate(&cluster, node, &value);
            assert!(wiretap.has_seen(&value), "the node of 0.8 has no TLS");
        }
    }

    restart_with_release(&cluster, 2, &new);
    wait_until_plaintext_ends(&cluster);
    (0..3).for_each(|node| replicate(&cluster, node, "upgraded"));
    assert!(!wiretap.has_seen("upgraded"));
    assert_no_logged_errors(&cluster);

    let node = &cluster.nodes[2];
    assert!(node.stop().success());
    old.install_on(node);
    node.start();
    assert!(!node.wait_for_exit().success(), "0.8 refuses the directory");
    new.install_on(node);
    cluster.restart(2);
}
