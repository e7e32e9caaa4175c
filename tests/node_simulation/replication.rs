//! Links a second cluster of one node, which has its own faults, over a faulty link.
//!
//! Checks that counters that both sites increment converge to the exact totals, and that a planned
//! promotion of a standby loses no write and makes the source read-only.

use std::cell::RefCell;

use anyhow::ensure;
use serde_json::json;

use crate::client::{Request, eventually};
use crate::eventual::{increment, overwrite};
use crate::items::{Items, scan, wait_for_items};
use crate::site::Site;
use crate::{config_files, faults};

const COUNTERS: &str = "linked-counters";
const STRICT: &str = "linked-strict";
/// The replication's path at both sites.
const REPLICATION: &str = "/v1/replications/peer";

/// Runs the activity.
pub async fn run(east: Site) {
    let west = east.new_peer();
    tokio::join!(
        config_files::bootstrap(&west, 1),
        east.create_table(COUNTERS, json!({"reconciler": "pn-counter", "changes": "1h"})),
        east.create_table(STRICT, json!({"consistency": "strict", "history": "1h"})),
    );

    let totals = RefCell::default();
    let use_west = async {
        // Link the sites under load, so that the initial copy races with writes.
        west.sleep_up_to_ms(4_000).await;
        link(&west, &east, &[COUNTERS, STRICT]).await;
        link(&east, &west, &[COUNTERS]).await;
        tokio::join!(
            increment(&west, COUNTERS, &totals),
            faults::run(west.clone()),
            interrupt_link(&east, &west),
        );
    };
    let (items, (), ()) =
        tokio::join!(overwrite(&east, STRICT), increment(&east, COUNTERS, &totals), use_west);

    east.settled().await;
    promote(&west, &east, &items).await;
    let totals = totals.take();
    wait_for_items(&east, COUNTERS, &totals).await;
    wait_for_items(&west, COUNTERS, &totals).await;
}

async fn link(destination: &Site, source: &Site, tables: &[&str]) {
    let url = |node| format!("http://{}", source.cluster.address(node));
    let urls = Vec::from_iter(source.nodes().into_iter().map(url));
    let request = Request::new("PUT", REPLICATION).json(json!({"from": urls, "tables": tables}));
    destination.wait_for_success(destination.any_node(), &request).await;
}

async fn interrupt_link(east: &Site, west: &Site) {
    while east.has_faults && east.is_active() {
        let cut_nodes = Vec::from_iter(east.nodes().into_iter().filter(|_| east.one_in(2)));
        for is_cut in [true, false] {
            east.sleep_up_to_ms(4_000).await;
            for &node in &cut_nodes {
                east.cluster.set_partitioned(node, west.nodes()[0], is_cut);
            }
        }
    }
}

async fn promote(standby: &Site, source: &Site, expected: &Items) {
    eventually("the standby follows its source", async || {
        let status = standby.expect_success(&Request::get(REPLICATION)).await;
        ensure!(status["state"] == "following", "{status}");
        Ok(())
    })
    .await;
    let request = Request::new("POST", format!("{REPLICATION}/promote"));
    standby.wait_for_success(standby.any_node(), &request).await;
    assert_eq!(scan(standby, STRICT).await, *expected, "the promoted table differs");

    let write = Request::new("PUT", format!("/v1/tables/{STRICT}/items/new")).json(json!(1));
    standby.expect_success(&write).await;
    let response = source.retry(&write).await;
    assert_eq!(response.json()["code"], "read_only", "both sites are writable: {response}");
}
