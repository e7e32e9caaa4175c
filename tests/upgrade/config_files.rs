//! Tests config files on clusters that an earlier release has created.

use serde_json::json;

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::{ClusterConfig, ResponseExt};
use crate::config_files::{TABLES, assert_outdated_file_changes_nothing};

#[test]
fn new_node_changes_no_table_or_built_in_module_of_a_release() {
    for release in ["0.2", "0.5", "0.6", "0.7", "0.8"].into_iter().filter_map(Release::earlier) {
        let cluster = release.start_cluster(ClusterConfig::from_toml(TABLES));
        let digests = || {
            ["lww", "cart-union", "or-cart", "or-set", "pn-counter"].map(|name| {
                let module = cluster.client(0).get(&format!("/v1/reconcilers/{name}"));
                module.assert_status(200).json_body()["digest"].clone()
            })
        };
        let before = digests();
        Release::under_test().install_on(&cluster.nodes[2]);
        assert_outdated_file_changes_nothing(&cluster);
        assert_eq!(digests(), before);
    }
}

#[test]
fn unchanged_file_is_no_edit_after_an_upgrade_or_a_downgrade() {
    ["0.5", "0.6", "0.7", "0.8"]
        .into_iter()
        .filter_map(Release::earlier)
        .for_each(edit_file_across_releases);
}

fn edit_file_across_releases(old_release: Release) {
    let file = "[tables.t]\nmax_siblings = 100\nexpire_after = '1h'\n";
    let cluster = old_release.start_cluster(ClusterConfig::from_toml(file));
    // Each start has one real edit, which shows that the node has applied its file.
    let restart_with_edit = |release: &Release, max_actors: u32| {
        cluster.nodes[1].configure(&cluster.seeds(), &format!("{file}max_actors = {max_actors}"));
        restart_with_release(&cluster, 1, release);
        cluster.wait_for_table("t", &json!({"max_actors": max_actors}));
    };
    // A new node of 0.5 applies and records `expire_after` in the background. If it stops before that,
    // the setting is an edit even to 0.5. A change through the same node waits for the record.
    restart_with_edit(&old_release, 1);
    cluster.wait_for_table("t", &json!({"expire_after": "1h"}));
    let changed = json!({"max_siblings": 7, "expire_after": null});
    cluster.client(1).patch("/v1/tables/t", changed.to_string()).assert_status(200);

    let new_release = Release::under_test();
    for (max_actors, release) in (2..).zip([&new_release, &old_release, &new_release]) {
        restart_with_edit(release, max_actors);
        cluster.wait_for_table("t", &changed);
    }
}
