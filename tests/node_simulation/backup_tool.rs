//! The operator's backup and restore commands, which run the production tool.

use std::path::PathBuf;

use kinfold_backup::BackupError;
use kinfold_backup::cluster_client::ClusterClient;
use kinfold_backup::live_restore::{LiveRestorePlan, restore_items};
use kinfold_backup::restore::{RestorePlan, restore};
use kinfold_backup::run::{BackupPlan, BackupReport, run_backup};
use kinfold_backup::verify::verify;
use kinfold_client::Client;
use tempfile::TempDir;
use tokio::runtime::Handle;

use crate::client::eventually;
use crate::lockstep;
use crate::site::Site;

/// Maximum number of the tool's workers. Three can each prefer a different replica.
const MAX_WORKERS: u64 = 3;
/// How long the file keeps earlier backups: a day, which outlasts a run.
const RETENTION_US: u64 = 86_400_000_000;

/// The commands for one backup file. Each is repeated after a temporary failure, which resumes it.
pub struct BackupTool {
    site: Site,
    dir: TempDir,
}

impl BackupTool {
    /// Creates a directory for the file, on a disk without faults.
    pub fn new(site: &Site) -> Self {
        BackupTool { site: site.clone(), dir: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Backs up `tables`, incrementally unless the file is new or `is_full_backup` is set.
    pub async fn back_up(&self, tables: &[&str], is_full_backup: bool) -> BackupReport {
        let plan = BackupPlan {
            file: self.file(),
            tables: tables.iter().map(ToString::to_string).collect(),
            is_full_backup,
            retention_us: Some(RETENTION_US),
            ..BackupPlan::default()
        };
        let report =
            self.run("backup", move |clients| run_backup(&plan, clients, &mut |_| {})).await;
        self.site.cluster.trace(format_args!("{report:?}"));
        report
    }

    /// Asserts that the file is intact.
    pub async fn verify(&self) {
        let file = self.file();
        let report = self.run("backup verify", move |_| verify(&file, &mut |_| {})).await;
        assert_eq!(report.corrupt_items, [], "the backup is corrupt");
    }

    /// Restores `table` as `target`, from the latest backup that had finished by `at_us`.
    pub async fn restore_table(&self, table: &str, target: &str, at_us: Option<u64>) {
        let table = Some((table.to_owned(), target.to_owned()));
        let plan = RestorePlan { file: self.file(), table, at_us, ..RestorePlan::default() };
        self.run("restore", move |clients| restore(&plan, clients, &mut |_| {})).await;
        self.site.wait_for_table(target).await;
    }

    /// Restores one item into its live table.
    pub async fn restore_item(&self, table: &str, key: &str) {
        let plan = LiveRestorePlan {
            file: self.file(),
            table: table.to_owned(),
            partition_key: key.into(),
            target_table: table.to_owned(),
            ..LiveRestorePlan::default()
        };
        self.run("restore --into", move |clients| restore_items(&plan, clients, &mut |_| {})).await;
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("all.backup")
    }

    async fn run<T: Send + 'static>(
        &self,
        name: &str,
        command: impl FnOnce(&[ClusterClient]) -> Result<T, BackupError> + Clone + Send + 'static,
    ) -> T {
        let cluster = &self.site.cluster;
        eventually(name, async || {
            let clients = Vec::from_iter((0..=cluster.random(MAX_WORKERS)).map(|_| self.client()));
            let command = command.clone();
            cluster.trace(format_args!("kinfold {name}, with {} workers", clients.len()));
            let result = lockstep::run(cluster, move || command(&clients)).await;
            if let Err(error) = &result {
                cluster.trace(format_args!("kinfold {name} failed: {error}"));
                let is_injected = self.site.has_faults && is_disk_failure(error);
                assert!(error.is_unavailable() || is_injected, "kinfold {name} failed: {error}");
            }
            Ok(result?)
        })
        .await
    }

    /// Returns a client for all nodes that prefers a random one.
    fn client(&self) -> ClusterClient {
        let (cluster, nodes) = (&self.site.cluster, self.site.nodes());
        let mut endpoints =
            Vec::from_iter(nodes.iter().map(|node| cluster.address(*node).to_string()));
        endpoints.rotate_left(cluster.random(nodes.len() as u64) as usize);
        let client = Client::new(&endpoints.join(",")).expect("the endpoints are valid");
        ClusterClient::new(client, Handle::current())
    }
}

/// Returns whether a node has reported a failing or full disk, which the tool does not retry.
fn is_disk_failure(error: &BackupError) -> bool {
    matches!(error, BackupError::Rejected { problem, .. } if problem.code == "storage_failed" || problem.status == 507)
}

mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::client::Request;
    use crate::cluster::{Cluster, simulate};

    #[test]
    fn restore_waits_for_a_node_that_missed_the_new_table() {
        // The seed decides which worker loads the item.
        for seed in 0..4 {
            simulate(seed, restore_during_a_partition);
        }
    }

    async fn restore_during_a_partition(cluster: Cluster) {
        let site = Site::new(cluster.clone(), true);
        crate::config_files::bootstrap(&site, 3).await;
        site.create_table("old", json!({})).await;
        site.expect_success(&Request::new("PUT", "/v1/tables/old/items/k").json(json!(1))).await;
        let tool = BackupTool::new(&site);
        tool.back_up(&["old"], true).await;

        let clients = [0, 2, 2, 2].map(|node| {
            let client = Client::new(&cluster.address(node).to_string()).expect("a valid endpoint");
            ClusterClient::new(client, Handle::current())
        });
        let table = Some(("old".to_owned(), "new".to_owned()));
        let plan = RestorePlan { file: tool.file(), table, ..RestorePlan::default() };
        let isolate = |is_cut| (0..2).for_each(|peer| cluster.set_partitioned(2, peer, is_cut));
        isolate(true);
        tokio::join!(tool.run("restore", move |_| restore(&plan, &clients, &mut |_| {})), async {
            tokio::time::sleep(Duration::from_secs(8)).await;
            isolate(false);
        });
        site.wait_for_table("new").await;
        assert_eq!(site.expect_success(&Request::get("/v1/tables/new/items/k")).await, 1);
    }
}
