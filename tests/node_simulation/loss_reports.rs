//! Checks that the status and the replication lag report what may be missing, and nothing else.

use std::time::Duration;

use kinfold_causality::planted_bugs::with_bug;
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_simulated_host::Crash;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::client::Request;
use crate::cluster::{Snapshot, simulate};
use crate::config_files;
use crate::items::scan;
use crate::site::Site;

/// Returns the tables of all reported losses, and whether any loss is certain.
async fn losses(site: &Site) -> (Vec<Value>, bool) {
    site.wait_until_healthy(|_| ()).await;
    let status = site.expect_success(&Request::get("/v1/cluster")).await;
    let losses = status["data_loss"].as_array().cloned().unwrap_or_default();
    let mut tables =
        Vec::from_iter(losses.iter().flat_map(|loss| loss["tables"].as_array()).flatten().cloned());
    tables.sort_by_key(Value::to_string);
    tables.dedup();
    (tables, losses.iter().any(|loss| loss["certain"] == true))
}

#[test]
fn loss_of_a_write_quorum_is_reported_as_possible() {
    let cases = [(1, json!(["w1"])), (2, json!(["w1", "w2"]))];
    for (seed, (lost_count, expected)) in (0..4).zip(cases.iter().cycle()) {
        simulate(seed, async |cluster| {
            let site = Site::new(cluster, false);
            let tables = json!({"w1": {"w": 1}, "w2": {}, "w3": {"w": 3}});
            config_files::bootstrap_with(&site, 3, "1h", tables).await;
            for node in 1..=*lost_count {
                site.cluster.crash(node, Crash::PowerLoss);
                site.cluster.restore(node, Snapshot::new());
            }
            for node in 1..=*lost_count {
                site.sleep_up_to_ms([1, 20_000][seed as usize / 2]).await;
                site.cluster.start(node);
            }
            let (tables, is_certain) = losses(&site).await;
            assert_eq!((&json!(tables), is_certain), (expected, false));
            site.wait_for_metric(&site.nodes(), "kinfold_data_loss_possible", 1).await;
        });
    }
}

#[test]
fn removal_reports_the_tables_with_a_write_quorum_of_one() {
    simulate(0, async |cluster| {
        let site = Site::new(cluster, false);
        config_files::bootstrap_with(&site, 4, "1h", json!({"w1": {"w": 1}, "w2": {}})).await;
        site.cluster.crash(3, Crash::PowerLoss);
        site.remove_node(3);
        site.wait_for_success(0, &Request::new("DELETE", "/v1/cluster/members/n3")).await;
        assert_eq!(losses(&site).await, (vec![json!("w1")], false));
    });
}

#[test]
fn deleted_wal_stops_the_node_and_is_reported() {
    for (seed, deletes_wal) in (0..4).zip([true, false].into_iter().cycle()) {
        simulate(seed, async |cluster| {
            let site = Site::new(cluster, false);
            config_files::bootstrap_with(&site, 1, "1h", json!({"orders": {"n": 1}})).await;
            site.cluster.stop(0).await;
            site.cluster.start(0);
            let put = Request::new("PUT", "/v1/tables/orders/items/a").json(json!(1));
            site.wait_for_success(0, &put).await;
            if deletes_wal {
                site.cluster
                    .disk(0)
                    .replace(&site.cluster.data_dir(0).join("items-00.db-wal"), None);
                sleep(Duration::from_secs(3)).await;
                assert!(!site.cluster.is_running(0), "the node keeps acknowledging writes");
            }
            site.cluster.crash(0, Crash::PowerLoss);
            site.cluster.start(0);
            assert_eq!(losses(&site).await.1, deletes_wal);
        });
    }
}

/// The source replica misses writes, and the node with their hints fails.
#[test]
fn replication_lag_covers_the_writes_that_the_source_replica_missed() {
    let run = || {
        let mut is_true = true;
        simulate(0, async |cluster| {
            let east = Site::new(cluster, false);
            let (west, cluster) = (east.new_peer(), &east.cluster);
            config_files::bootstrap_with(&east, 3, "1h", json!({"carts": {"changes": "1h"}})).await;
            for node in east.nodes() {
                let mut file = config_files::read(&east, node);
                file["cluster"]["exchange_interval"] = json!("1h");
                config_files::write(&east, node, &file);
                cluster.reload(node);
            }
            config_files::bootstrap_with(&west, 1, "1h", json!({})).await;
            let from =
                json!({"from": [format!("http://{}", cluster.address(0))], "tables": ["carts"]});
            let path = "/v1/replications/east";
            west.wait_for_success(3, &Request::new("PUT", path).json(from)).await;
            sleep(Duration::from_secs(10)).await;

            cluster.stop(0).await;
            let put = Request::new("PUT", "/v1/tables/carts/items/a").json(json!(1));
            east.wait_for_success(1, &put).await;
            let written_at = Instant::now();
            cluster.stop(1).await;
            cluster.start(0);
            loop {
                let lag_ms = west.expect_success(&Request::get(path)).await["lag_ms"].as_u64();
                if lag_ms.is_some_and(|ms| Duration::from_millis(ms + 1_000) < written_at.elapsed())
                {
                    is_true = !scan(&west, "carts").await.is_empty();
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
        });
        is_true
    };
    assert!(run());
    assert!(!with_bug(PlantedBug::LagOmitsMissedWrites, run));
}
