//! An operator follows the [procedures](Procedure) of the protocol simulator over HTTP.
//!
//! The operator proceeds as soon as every node is ready and its status is healthy. Every table must
//! then have all items and accept writes on all replicas, and no node may report a loss.

use std::time::Duration;

use anyhow::ensure;
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_simulated_host::Crash;
use kinfold_simulation::Procedure;
use serde_json::json;
use tokio::time::sleep;

use crate::client::{Request, eventually};
use crate::cluster::{Cluster, Snapshot};
use crate::config_files;
use crate::items::{Items, scan};
use crate::site::Site;

const TABLES: [&str; 2] = ["eventual", "strict"];
/// Number of procedures per run. The second starts from the state that the first left.
const PROCEDURE_COUNT: usize = 2;
/// Age of a restored disk snapshot. Peers cannot detect a much younger one.
const SNAPSHOT_AGE: Duration = Duration::from_secs(15);
/// Time after a clock correction within which writes must succeed again.
const CLOCK_RECOVERY: Duration = Duration::from_secs(60);

struct Operator {
    site: Site,
    /// The items of each of the [`TABLES`].
    items: Items,
}

/// Runs the procedures that the cluster's seed selects.
pub async fn run(cluster: Cluster) {
    let site = Site::new(cluster, false);
    config_files::bootstrap(&site, site.choose(&[3, 3, 4])).await;
    // With `w = 1`, the declared tables would report a possible loss after every new disk.
    for table in config_files::DECLARED_TABLES {
        site.expect_success(
            &Request::new("PATCH", format!("/v1/tables/{table}")).json(json!({"w": 2})),
        )
        .await;
    }
    // With `r = 1`, no replica can hide that another one is incomplete.
    site.create_table(
        "eventual",
        json!({"reconciler": "lww", "r": 1, "w": "all", "quorum": "strict"}),
    )
    .await;
    site.create_table("strict", json!({"consistency": "strict"})).await;

    let mut operator = Operator { site, items: Items::new() };
    operator.end_step().await;
    for _ in 0..PROCEDURE_COUNT {
        operator.follow(operator.site.choose(&Procedure::ALL)).await;
        operator.end_step().await;
    }
}

impl Operator {
    async fn follow(&mut self, procedure: Procedure) {
        let site = self.site.clone();
        let (cluster, nodes, node) = (&site.cluster, site.nodes(), site.any_node());
        cluster.trace(format_args!("the operator begins {procedure:?}"));
        match procedure {
            Procedure::RollingRestart | Procedure::ReplaceEachDisk => {
                for node in nodes {
                    cluster.stop(node).await;
                    if procedure == Procedure::ReplaceEachDisk {
                        cluster.restore(node, Snapshot::new());
                    }
                    self.start_later(node).await;
                    self.end_step().await;
                }
            }
            Procedure::ReplaceEachMachine => {
                for node in nodes {
                    cluster.crash(node, Crash::PowerLoss);
                    forget(&site, node);
                    let remove = Request::new("DELETE", format!("/v1/cluster/members/n{node}"));
                    site.wait_for_success(site.any_node(), &remove).await;
                    self.add_node();
                    self.end_step().await;
                }
            }
            Procedure::ScaleOut => self.add_node(),
            Procedure::ScaleIn => {
                self.add_node();
                self.end_step().await;
                decommission(&site, node).await;
            }
            Procedure::ChangeN => {
                let settings = json!({"n": site.choose(&[2, nodes.len()])});
                site.expect_success(&Request::new("PATCH", "/v1/tables/eventual").json(settings))
                    .await;
            }
            Procedure::RestoreSnapshot => {
                let snapshot = cluster.snapshot(node);
                self.end_step().await;
                sleep(SNAPSHOT_AGE).await;
                cluster.crash(node, Crash::PowerLoss);
                cluster.restore(node, snapshot);
                self.start_later(node).await;
            }
            Procedure::ColdStart => {
                nodes.iter().for_each(|&node| cluster.crash(node, Crash::PowerLoss));
                cluster.restore(node, Snapshot::new());
                self.add_node();
                for node in nodes {
                    self.start_later(node).await;
                }
            }
            Procedure::RestartAfterDiskStall => {
                // A simulated disk cannot stall, so the whole process does.
                cluster.set_paused(node, true);
                site.sleep_up_to_ms(15_000).await;
                cluster.crash(node, Crash::Process);
                self.start_later(node).await;
            }
            Procedure::CorrectClocks => {
                let error_ms = site.choose(&[-3_600_000, 3_600_000]);
                nodes.iter().for_each(|&node| cluster.set_clock_offset_ms(node, error_ms));
                site.sleep_up_to_ms(10_000).await;
                nodes.iter().for_each(|&node| cluster.set_clock_offset_ms(node, 0));
                sleep(CLOCK_RECOVERY).await;
            }
        }
    }

    async fn start_later(&self, node: usize) {
        self.site.sleep_up_to_ms(self.site.choose(&[1, 500, 7_000])).await;
        self.site.cluster.start(node);
    }

    fn add_node(&self) {
        let site = &self.site;
        config_files::start_node(
            site,
            site.cluster.add_host(),
            config_files::read(site, site.any_node()),
        );
    }

    /// Waits for a healthy status, checks what it promises, and adds items.
    async fn end_step(&mut self) {
        let site = &self.site;
        site.wait_until_healthy(|status| {
            assert!(
                status["data_loss"].is_null(),
                "no last copy was lost: {}",
                status["data_loss"]
            );
        })
        .await;
        for table in TABLES {
            assert_eq!(scan(site, table).await, self.items, "the healthy table {table} differs");
        }
        for node in site.nodes() {
            let (key, value) = (format!("k{}", self.items.len()), json!(node));
            for table in TABLES {
                let write = site.idempotent("PUT", format!("/v1/tables/{table}/items/{key}"));
                let response =
                    site.send(node, &write.json(value.clone())).await.expect("a response");
                assert!(
                    response.is_success(),
                    "healthy node {node} rejects a write to {table}: {response}"
                );
            }
            self.items.insert(key, value);
        }
    }
}

/// Decommissions and stops a node.
pub async fn decommission(site: &Site, node: usize) {
    site.wait_for_success(node, &Request::new("POST", "/v1/cluster/leave")).await;
    wait_until_left(site, node).await;
}

/// Waits until a node has been decommissioned, and stops it.
pub async fn wait_until_left(site: &Site, node: usize) {
    eventually("the node has left", async || {
        let response = site.send(node, &Request::get("/readyz")).await?;
        // Operators wait for this text, as in the manual.
        ensure!(response.to_string().contains("may be stopped"), "{response}");
        Ok(())
    })
    .await;
    site.cluster.stop(node).await;
    forget(site, node);
}

/// Removes a node from the clients' endpoints, and from the seeds of the others.
fn forget(site: &Site, node: usize) {
    site.remove_node(node);
    let seeds = Vec::from_iter(site.nodes().into_iter().map(|node| site.cluster.address(node)));
    for node in site.nodes() {
        let mut file = config_files::read(site, node);
        file["node"]["seeds"] = json!(seeds);
        config_files::write(site, node, &file);
    }
}

#[test]
#[ignore = "planted bug"]
fn seeds_find_a_skipped_rebuild() {
    let seeds = (0..500).filter(|seed| crate::has_operator(*seed));
    crate::SEEDS.assert_finds(
        PlantedBug::RebuildSkipped,
        "the healthy table eventual differs",
        seeds,
    );
}
