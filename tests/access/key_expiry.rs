//! Tests the metric for access keys that expire.

use super::run_cli_ok;
use crate::common::{Cluster, ClusterConfig, wait_until};

#[test]
fn metric_has_the_days_left_of_each_valid_key_that_expires() {
    let access = "[access]\nsecret_file = \"../kinfold.secret\"\nmode = \"warn\"\n";
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(access));
    run_cli_ok(cluster.dir(), &["access", "init"], &[]);
    cluster.start_all();
    let endpoint = cluster.nodes[0].endpoint();
    let access = |arguments: &[&str]| {
        let arguments = [&["access"], arguments, &["--secret-file", "kinfold.secret"]].concat();
        run_cli_ok(cluster.dir(), &arguments, &[("KINFOLD_ENDPOINT", &endpoint)])
    };
    let days_left = || {
        let metrics = cluster.client(0).get_text("/metrics");
        let samples =
            metrics.lines().filter(|line| line.starts_with("kinfold_access_key_days_left{"));
        Vec::from_iter(samples.map(|line| {
            let (_, name_and_days) = line.split_once("name=\"").expect("a name");
            let (name, days) = name_and_days.rsplit_once("\"} ").expect("a value");
            (name.to_owned(), days.parse::<f64>().expect("a number").round())
        }))
    };
    access(&["create", "forever", "--allow", "read:*"]);
    for (name, lifetime) in [("shop \"1\"", "9d"), ("revoked", "3d"), ("expired", "2s")] {
        access(&["create", name, "--allow", "read:*", "--expires", lifetime]);
    }
    access(&["revoke", "revoked"]);
    wait_until("the expired key is gone", || days_left().iter().all(|(name, _)| name != "expired"));
    assert_eq!(days_left(), [(r#"shop \"1\""#.to_owned(), 9.0)]);

    access(&["grant", "shop \"1\"", "--expires", "90d"]);
    assert_eq!(days_left()[0].1, 90.0);
}
