//! Tests the Rust client's `ensure_table` against every release.

use kinfold_client::Client;

use super::release::Release;
use crate::common::http::runtime;
use crate::common::{Cluster, ClusterConfig};

#[test]
fn ensure_table_changes_only_the_given_settings_on_every_release() {
    let earlier = ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8"]
        .into_iter()
        .filter_map(Release::earlier);
    for release in earlier.chain([Release::under_test()]) {
        let cluster = Cluster::prepare(1, ClusterConfig::default());
        release.install_on(&cluster.nodes[0]);
        cluster.restart(0);
        let client = Client::new(&cluster.nodes[0].endpoint()).expect("an endpoint");
        for settings in [
            r#"{"n":1,"max_actors":5,"max_siblings":null}"#,
            r#"{"max_siblings":7,"max_actors":null}"#,
            "{}",
        ] {
            runtime().block_on(client.ensure_table("orders", settings)).expect(&release.name);
        }
        let table = &runtime().block_on(client.tables()).expect("tables")["orders"];
        let values = ["n", "max_siblings", "max_actors"].map(|name| table[name].as_u64());
        assert_eq!(values, [1, 7, 20].map(Some), "{}", release.name);
    }
}
