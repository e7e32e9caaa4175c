//! Tests that stored Merkle trees do not outlive the writes of a release that does not maintain them.

use super::release::Release;
use crate::common::trees::merkle_checksums;
use crate::common::{Cluster, ClusterConfig, TEST_PARTITIONS, item_url};

#[test]
fn trees_match_the_rows_after_an_upgrade_a_downgrade_and_another_upgrade() {
    let Some(old_release) = Release::earlier("0.4") else {
        return;
    };
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml("[tables.raw]\nn = 1\n"));
    let node = &cluster.nodes[0];
    let checksums = || merkle_checksums(node, "raw", TEST_PARTITIONS);
    // The second release writes enough to flush the index. Release 0.4 scans all rows at startup.
    let releases = [
        (&old_release, 10),
        (&Release::under_test(), 500_000),
        (&old_release, 10),
        (&Release::under_test(), 10),
    ];
    let mut previous_checksums = None;
    for (round, (release, value_bytes)) in releases.into_iter().enumerate() {
        release.install_on(node);
        node.start_and_wait();
        let loaded_checksums = Some(checksums());
        assert!(
            round == 0 || loaded_checksums == previous_checksums,
            "{} in round {round}",
            release.name
        );

        let value = bytes::Bytes::from(vec![b'x'; value_bytes]);
        for number in 0..80 {
            node.http().write(&item_url("raw", format!("{round} {number}")), value.clone());
        }
        for number in 0..10 {
            node.http().write(&item_url("raw", format!("0 {number}")), "a sibling");
        }
        previous_checksums = Some(checksums());
        assert!(previous_checksums != loaded_checksums, "the writes changed no tree");
        node.kill9();
    }
}
