//! Disks fill up or get bad sectors, and stay that way while an operator changes the cluster.
//!
//! With one bad disk, every request for a replicated item succeeds. With any number, no read misses an
//! acknowledged write, the status names each disk, and a procedure ends or is rejected.

use std::time::Duration;

use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_simulated_host::Fault;
use kinfold_store::planted_bugs::PlantedBug as StoreBug;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::backup_tool::BackupTool;
use crate::client::{Request, Response};
use crate::cluster::{Cluster, simulate};
use crate::items::elements;
use crate::site::Site;
use crate::{config_files, operator};

/// Enough rounds of writes to fill the largest disk.
const MAX_ROUNDS: usize = 20;
/// Items per table and round. With [`VALUE_BYTES`], they fill most pages of a file.
const ROUND_ITEMS: usize = 24;
const VALUE_BYTES: usize = 1_500;
const PAGE_BYTES: usize = 4_096;
/// Attempts per request, like the libraries.
const ATTEMPTS: usize = 6;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Damage {
    Full,
    BadSectors,
}

struct Run {
    site: Site,
    tables: Vec<&'static str>,
    /// The paths of the acknowledged items.
    items: Vec<String>,
    write_count: usize,
    /// Whether a replicated table has a quorum of good disks.
    has_quorums: bool,
}

/// Runs the damage and the procedure that the cluster's seed selects.
pub async fn run(cluster: Cluster) {
    let site = Site::new(cluster, false);
    let (damage, node_count, bad_count) = site.choose(&[
        (Damage::Full, 4, 1),
        (Damage::Full, 4, 2),
        (Damage::BadSectors, 3, 1),
        (Damage::BadSectors, 4, 1),
        (Damage::BadSectors, 1, 1),
    ]);
    site.cluster.trace(format_args!("{bad_count} of {node_count} disks: {damage:?}"));
    let n = node_count.min(3);
    let mut tables = vec![
        ("eventual", json!({"reconciler": "lww", "n": n})),
        ("strict", json!({"consistency": "strict"})),
    ];
    if damage == Damage::Full {
        tables.push(("weak", json!({"reconciler": "lww", "r": 1, "w": 1})));
        tables.push(("single", json!({"reconciler": "lww", "n": 1})));
    }
    config_files::bootstrap_with(&site, node_count, "1h", json!({})).await;
    for (name, settings) in &tables {
        site.create_table(name, settings.clone()).await;
    }
    let tables = tables.into_iter().map(|(name, _)| name).collect();
    let mut run =
        Run { site: site.clone(), tables, items: Vec::new(), write_count: 0, has_quorums: true };
    run.write().await;

    let victims = &site.nodes()[..bad_count];
    for &node in victims {
        run.damage(node, damage).await;
    }
    run.has_quorums = node_count > 1 && bad_count == 1;
    // A disk with some space left takes a few rounds to fill up.
    for round in 1.. {
        run.write().await;
        run.read().await;
        let status = site.wait_for_success(site.any_node(), &Request::get("/v1/cluster")).await;
        let warnings = status["warnings"].to_string();
        let is_named = |node: &usize| warnings.contains(&format!("the disk of n{node} "));
        assert!(!site.nodes()[bad_count..].iter().any(is_named), "a good disk is named: {status}");
        if victims.iter().all(is_named) {
            break;
        }
        assert!(round < MAX_ROUNDS, "the status does not name each disk: {status}");
    }

    match (node_count, bad_count) {
        (1, _) => run.back_up_the_rest().await,
        (_, 1) => {
            if node_count == 3 || site.one_in(2) {
                run.add_node().await;
            }
            operator::decommission(&site, victims[0]).await;
            for node in site.nodes() {
                site.cluster.wait_until_ready(node).await;
            }
        }
        _ => run.reject_leave().await,
    }
    run.read().await;

    for &node in victims {
        site.cluster.disk(node).set_free_bytes(None);
        site.cluster.disk(node).heal();
    }
    run.has_quorums = true;
    site.wait_until_healthy(|status| assert!(status["data_loss"].is_null(), "data was lost")).await;
    run.read().await;
}

impl Run {
    async fn damage(&self, node: usize, damage: Damage) {
        let (cluster, disk) = (&self.site.cluster, self.site.cluster.disk(node));
        if damage == Damage::Full {
            return disk.set_free_bytes(Some(self.site.choose(&[0, 200_000, 1 << 20])));
        }
        // A restart moves the rows from the WALs to the databases, and empties the caches.
        cluster.stop(node).await;
        let files = disk.files().into_iter().map(|(path, _)| path);
        let files = Vec::from_iter(files.filter(|path| path.extension() == Some("db".as_ref())));
        let mut pages = Vec::new();
        for path in files {
            let bytes = disk.read(&path);
            let has_value = |page: &[u8]| page.windows(8).any(|window| window == b"xxxxxxxx");
            let offsets = bytes.chunks(PAGE_BYTES).zip((0..).step_by(PAGE_BYTES));
            let offsets = offsets.filter(|(page, _)| has_value(page));
            pages.extend(offsets.map(|(_, offset)| (path.clone(), offset)));
        }
        cluster.start(node);
        self.site.wait_until_healthy(|_| ()).await;
        for (path, offset) in pages.iter().filter(|_| self.site.one_in(3)) {
            disk.add_bad_page(path, *offset);
        }
    }

    /// Sends a request to random nodes until it needs no retry. Asserts that if it is possible.
    async fn send(&self, request: &Request, path: &str) -> Response {
        for attempt in 1.. {
            let node = self.site.any_node();
            let response = self.site.send(node, request).await.expect("the node responds");
            let must_succeed = self.has_quorums && !path.contains("single");
            if !response.is_retryable() || !must_succeed {
                return response;
            }
            assert!(attempt < ATTEMPTS, "one bad disk fails {request}: {response}");
            sleep(Duration::from_millis(100 << attempt)).await;
        }
        unreachable!()
    }

    async fn write(&mut self) {
        for table in self.tables.clone() {
            // Without a quorum, each strict write waits for its timeout.
            let count = if self.has_quorums || table != "strict" { ROUND_ITEMS } else { 2 };
            for _ in 0..count {
                self.write_count += 1;
                let path = format!("/v1/tables/{table}/items/k{}", self.write_count);
                let put = self.site.idempotent("PUT", &path).json(json!("x".repeat(VALUE_BYTES)));
                if self.send(&put, &path).await.is_success() {
                    self.items.push(path);
                }
            }
        }
        // A read of one replica may be stale until the write and the disk's state have spread.
        sleep(Duration::from_secs(2)).await;
    }

    async fn read(&self) {
        for path in &self.items {
            let response = self.send(&Request::get(path), path).await;
            assert!(
                response.is_success() || response.is_retryable(),
                "a read misses an acknowledged write: {path}: {response}"
            );
        }
    }

    async fn add_node(&self) {
        let (site, node) = (&self.site, self.site.cluster.add_host());
        config_files::start_from(site, node, config_files::read(site, site.any_node()));
        let has_joined = |status: &Value| {
            let members = elements(&status["members"]);
            members.len() == site.nodes().len()
                && members.iter().all(|member| member["status"] == "up")
        };
        site.wait_for_status(1, "the new node has joined", has_joined).await;
        let has_ended = |status: &Value| {
            status["layout_read"] == status["layout_version"]
                || status["warnings"].to_string().contains("delays a join")
        };
        site.wait_for_status(node, "the join ends, or names what blocks it", has_ended).await;
    }

    /// The full disks cannot take the data of a third node.
    async fn reject_leave(&self) {
        let (site, node) = (&self.site, self.site.nodes()[2]);
        let leave = site.send(node, &Request::new("POST", "/v1/cluster/leave")).await;
        assert_eq!(leave.expect("the node responds").status, 507);
    }

    async fn back_up_the_rest(&self) {
        let mut readable_count = 0;
        for path in &self.items {
            readable_count += u64::from(self.send(&Request::get(path), path).await.is_success());
        }
        let report = BackupTool::new(&self.site).back_up(&self.tables, true).await;
        assert_eq!(report.items + report.items_unreadable, self.items.len() as u64);
        // A connection's cache can still have a page that has gone bad.
        assert!(
            report.items > 0 && report.items_unreadable >= self.items.len() as u64 - readable_count
        );
    }
}

fn seeds() -> impl Iterator<Item = u64> {
    (0..1_000).filter(|seed| crate::has_bad_disks(*seed))
}

#[test]
fn fixed_seeds_pass() {
    for seed in seeds().take(4) {
        crate::SEEDS.assert_passes(seed);
    }
}

#[test]
#[ignore = "long tier"]
fn more_fixed_seeds_pass() {
    for seed in seeds().skip(4).take(6) {
        crate::SEEDS.assert_passes(seed);
    }
}

/// A single node must elect itself after a restart, although it can store neither its vote nor an entry.
#[test]
fn strict_items_stay_readable_when_no_write_succeeds() {
    simulate(1, async |cluster| {
        let site = Site::new(cluster.clone(), false);
        config_files::bootstrap_with(&site, 1, "1h", json!({"strict": {"consistency": "strict"}}))
            .await;
        let paths =
            Vec::from_iter((0..ROUND_ITEMS).map(|key| format!("/v1/tables/strict/items/{key}")));
        for path in &paths {
            site.expect_success(&site.idempotent("PUT", path).json(json!("stored"))).await;
        }
        cluster.stop(0).await;
        cluster.start(0);
        cluster.wait_until_ready(0).await;
        cluster.disk(0).inject(Fault::Full, 0, u64::MAX);
        for path in &paths {
            let read = site.send(0, &Request::get(path)).await.expect("the node responds");
            assert_eq!(read.json(), "stored", "{read}");
        }
        let put = site.idempotent("PUT", &paths[0]).json(json!("new"));
        assert!(!site.send(0, &put).await.expect("the node responds").is_success());
    });
}

#[test]
#[ignore = "planted bug"]
fn seeds_find_writes_that_full_disks_hide() {
    let check = "a read misses an acknowledged write";
    crate::SEEDS.assert_finds(PlantedBug::FullPrimaryReplaced, check, seeds());
}

#[test]
#[ignore = "planted bug"]
fn seeds_find_procedures_that_bad_sectors_block() {
    crate::SEEDS.assert_finds(StoreBug::BadPageRetried, "the node has left", seeds());
}

#[test]
#[ignore = "planted bug"]
fn seeds_find_a_deleted_last_copy() {
    let bug = kinfold_strict::planted_bugs::PlantedBug::UnreadableRowGivenUp;
    crate::SEEDS.assert_finds(bug, "a read misses an acknowledged write", seeds());
}

/// The other disks fill up during a decommission.
#[test]
fn leave_that_fills_the_disks_is_cancelled_or_finished_by_a_new_node() {
    for (seed, is_cancelled) in [(1, true), (2, false)] {
        crate::cluster::simulate(seed, async |cluster| {
            let site = Site::new(cluster, false);
            config_files::bootstrap_with(&site, 4, "1h", json!({"eventual": {}})).await;
            let (tables, items) = (vec!["eventual"], Vec::new());
            let mut run =
                Run { site: site.clone(), tables, items, write_count: 0, has_quorums: true };
            // The transfers must exceed the space that the WALs have already.
            for number in 0..32 {
                let path = format!("/v1/tables/eventual/items/large{number}");
                let put = Request::new("PUT", &path).json(json!("x".repeat(500_000)));
                site.wait_for_success(0, &put).await;
                run.items.push(path);
            }
            // The third replica of the last writes must be stored before the disks shrink.
            tokio::time::sleep(std::time::Duration::from_secs(20)).await;
            site.wait_for_success(3, &Request::new("POST", "/v1/cluster/leave")).await;
            (0..3).for_each(|node| site.cluster.disk(node).set_free_bytes(Some(3 << 20)));
            let names_remedy = |status: &Value| status["warnings"].to_string().contains("--cancel");
            site.wait_for_status(3, "the status names what blocks the leave", names_remedy).await;

            if is_cancelled {
                site.wait_for_success(3, &Request::new("DELETE", "/v1/cluster/leave")).await;
                site.cluster.crash(3, kinfold_simulated_host::Crash::PowerLoss);
                site.cluster.start(3);
                let has_ended = |status: &Value| {
                    status["members"][3]["status"] == "up"
                        && status["layout_read"] == status["layout_version"]
                };
                site.wait_for_status(0, "the leave is cancelled", has_ended).await;
            } else {
                let node = site.cluster.add_host();
                config_files::start_from(&site, node, config_files::read(&site, 0));
                operator::wait_until_left(&site, 3).await;
            }
            run.read().await;
            (0..3).for_each(|node| site.cluster.disk(node).set_free_bytes(None));
            site.wait_until_healthy(|_| ()).await;
        });
    }
}

#[test]
fn quota_is_a_full_disk() {
    crate::cluster::simulate(1, async |cluster| {
        let site = Site::new(cluster, false);
        config_files::bootstrap_with(&site, 1, "1h", json!({"orders": {"n": 1}})).await;
        let put = Request::new("PUT", "/v1/tables/orders/items/a").json(json!(1));
        site.cluster.disk(0).inject(kinfold_simulated_host::Fault::Quota, 0, u64::MAX);
        assert_eq!(site.send(0, &put).await.expect("the node runs").status, 507);
        let is_full = |status: &Value| status["members"][0]["disk"] == "full";
        site.wait_for_status(0, "the disk is full", is_full).await;
        site.cluster.disk(0).heal();
        site.wait_for_success(0, &put).await;
    });
}

/// Reads go to the only primary, so no other node may take its writes.
#[test]
fn overwrite_of_a_sole_replica_on_a_bad_page_is_visible_or_rejected() {
    crate::cluster::simulate(1, async |cluster| {
        let site = Site::new(cluster, false);
        let table = json!({"single": {"reconciler": "lww", "n": 1}});
        config_files::bootstrap_with(&site, 2, "1h", table).await;
        let (tables, items) = (vec!["single"], Vec::new());
        let mut run = Run { site: site.clone(), tables, items, write_count: 0, has_quorums: false };
        for _ in 0..3 {
            run.write().await;
        }
        run.damage(0, Damage::BadSectors).await;

        let mut rejected_count = 0;
        for path in &run.items {
            let put = site.idempotent("PUT", path).json(json!("new"));
            if run.send(&put, path).await.is_success() {
                assert_eq!(run.send(&Request::get(path), path).await.json(), json!("new"));
            } else {
                rejected_count += 1;
            }
        }
        assert!((1..run.items.len()).contains(&rejected_count), "{rejected_count} were rejected");
    });
}
