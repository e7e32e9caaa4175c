//! Tests nodes with differing config files, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_cluster::catalog::{CatalogChange, Digest, TableDefinition};
use kinfold_cluster::config_file::{MAX_REPORTED_DIFFERENCES, TableSection};
use kinfold_memory_cluster::{MemoryCluster, Setup, enter_simulation, wait_until};
use kinfold_node::config_file::{ConfigApplier, ConfigFile, ConfigModule};
use serde_json::{Value, json};
use tokio::time::sleep;

/// Longer than the timeouts and retry intervals of a config file's changes.
const SETTLE_TIME: Duration = Duration::from_secs(20);

fn file_with(tables: Value) -> ConfigFile {
    let tables = tables.as_object().expect("tables").iter().map(|(name, settings)| {
        let settings = settings.as_object().expect("settings");
        let definition = TableDefinition::from_json(settings.clone()).expect("a valid table");
        (name.as_str().into(), TableSection::new(definition, &settings.keys().cloned().collect()))
    });
    ConfigFile { tables: tables.collect(), ..ConfigFile::default() }
}

/// Returns a file with random versions of two modules, and of each kind of table.
fn random_file(rng: &mut SeededRng) -> ConfigFile {
    let mut number = || 1 + rng.next_u64() % 1_000_000;
    let modules = ["mine", "unused"].map(|name| {
        let bytes = Bytes::from(format!("\0asm {}", number()));
        ConfigModule { name: name.into(), path: name.into(), digest: Digest::of(&bytes), bytes }
    });
    let optional_setting = ["expire_after", "changes"][number() as usize % 2];
    let tables = json!({
        "plain": {"w": 1 + number() % 3, optional_setting: "1h"},
        "merged": {"reconciler": "mine", "max_value_bytes": number()},
        "checked": {"json_schema": {"maximum": number()}},
        "strict": {"consistency": "strict", "max_value_bytes": number()},
    });
    ConfigFile { modules: modules.into(), ..file_with(tables) }
}

/// Three nodes, and the tasks that apply their files.
struct Deployment {
    cluster: MemoryCluster,
    appliers: [Option<ConfigApplier>; 3],
}

impl Deployment {
    /// Creates nodes that are stopped and empty.
    fn new(seed: u64) -> Self {
        let mut cluster = MemoryCluster::new(Setup { seed, ..Setup::default() });
        for index in 0..3 {
            cluster.kill(index);
            cluster.wipe(index);
        }
        Deployment { cluster, appliers: Default::default() }
    }

    async fn with_file(file: &ConfigFile) -> Self {
        let mut deployment = Deployment::new(0);
        for index in 0..3 {
            deployment.start(index, file).await;
        }
        deployment.wait_ready().await;
        deployment
    }

    async fn start(&mut self, index: usize, file: &ConfigFile) {
        self.cluster.restart(index);
        let applier = self.cluster.nodes[index]
            .apply_config_file(file.clone(), Box::new(|_| Box::pin(async {})));
        self.appliers[index] = Some(applier.await.expect("a valid file"));
    }

    async fn replace_disk(&mut self, index: usize, file: &ConfigFile) {
        self.cluster.kill(index);
        self.cluster.wipe(index);
        self.start(index, file).await;
    }

    async fn reload(&self, index: usize, file: ConfigFile) {
        let applier = self.appliers[index].as_ref().expect("the node has started");
        applier.reload(file).expect("a valid file");
        sleep(SETTLE_TIME).await;
    }

    async fn publish(&self, change: CatalogChange) {
        self.cluster.nodes[0]
            .admin
            .publish_catalog_change(change, 60_000)
            .await
            .expect("a valid change");
    }

    /// Sets the table `t` through node a, without waiting for the nodes that are down.
    async fn set_max_siblings(&self, max_siblings: u32) {
        let definition = TableDefinition { max_siblings, ..TableDefinition::default() };
        self.publish(CatalogChange::SetTable {
            name: "t".into(),
            definition,
            base: self.cluster.nodes[0].catalog().table("t").cloned().map(Box::new),
            file_edit: None,
        })
        .await;
    }

    async fn wait_ready(&self) {
        wait_until("the cluster is ready", async || self.cluster.is_ready()).await;
    }

    async fn drifting_nodes(&self) -> Vec<Arc<str>> {
        let (mut reports, _) = self.cluster.nodes[1].diagnostics.config_reports(SETTLE_TIME).await;
        reports.retain(|_, report| report.difference_count > 0);
        reports.into_keys().collect()
    }
}

#[tokio::test(start_paused = true)]
async fn first_seed_decides_at_bootstrap_and_wiped_nodes_change_nothing() {
    let _simulation = enter_simulation(0);
    for seed in 0..12 {
        let (mut deployment, mut rng) = (Deployment::new(seed), SeededRng::from_seed(seed));
        let files = [(); 3].map(|()| random_file(&mut rng));
        let mut start_order = [0, 1, 2];
        start_order.sort_by_cached_key(|_| rng.next_u64());
        for index in start_order {
            sleep(Duration::from_millis([0, 300, 15_000][rng.next_u64() as usize % 3])).await;
            deployment.start(index, &files[index]).await;
        }
        deployment.wait_ready().await;
        for node in &deployment.cluster.nodes {
            for (name, section) in &files[0].tables {
                assert_eq!(node.catalog().table(name), Some(section.definition()), "seed {seed}");
            }
        }
        assert_eq!(deployment.drifting_nodes().await, ["b".into(), "c".into()], "seed {seed}");

        deployment.publish(CatalogChange::DeleteTable { name: "checked".into() }).await;
        deployment.publish(CatalogChange::DeleteReconciler { name: "unused".into() }).await;
        let expected = deployment.cluster.nodes[0].catalog();
        deployment.replace_disk(start_order[0], &random_file(&mut rng)).await;
        deployment.wait_ready().await;
        for node in &deployment.cluster.nodes {
            assert_eq!(node.catalog(), expected, "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wiped_node_creates_no_table_that_a_stopped_node_may_have() {
    let _simulation = enter_simulation(0);
    let empty = ConfigFile::default();
    let mut deployment = Deployment::with_file(&empty).await;
    // Only a and c store the table. Then c loses it, and meets only b.
    deployment.cluster.kill(1);
    deployment.set_max_siblings(7).await;
    let expected = deployment.cluster.nodes[0].catalog();
    deployment.cluster.kill(0);
    deployment.replace_disk(2, &file_with(json!({"t": {"expire_after": "1h"}}))).await;
    deployment.start(1, &empty).await;
    sleep(3 * SETTLE_TIME).await;
    assert!(deployment.cluster.nodes[2].readiness.blocked_table_reason("t").is_some());

    deployment.start(0, &empty).await;
    deployment.wait_ready().await;
    sleep(SETTLE_TIME).await;
    assert_eq!(deployment.cluster.nodes[2].catalog(), expected);
}

#[tokio::test(start_paused = true)]
async fn isolated_node_applies_only_new_edits_when_it_returns() {
    let _simulation = enter_simulation(0);
    let mut deployment = Deployment::with_file(&file_with(json!({"t": {}}))).await;
    deployment.cluster.kill(2);
    deployment.reload(0, file_with(json!({"t": {"max_siblings": 9}}))).await;
    assert_eq!(deployment.cluster.nodes[1].tables()["t"].definition.max_siblings, 9);
    deployment.set_max_siblings(7).await;

    deployment.cluster.set_partitioned(true);
    deployment.start(2, &file_with(json!({"t": {"max_siblings": 9, "max_actors": 5}}))).await;
    sleep(SETTLE_TIME).await;
    deployment.cluster.set_partitioned(false);
    for node in &deployment.cluster.nodes {
        wait_until("the new edit is applied", async || {
            node.tables()["t"].definition.max_actors == 5
        })
        .await;
        assert_eq!(node.tables()["t"].definition.max_siblings, 7);
    }
}

#[tokio::test(start_paused = true)]
async fn differences_beyond_the_limit_are_only_counted() {
    let _simulation = enter_simulation(0);
    let tables = (0..=MAX_REPORTED_DIFFERENCES)
        .map(|number| (format!("t{number}"), json!({"reconciler": "absent"})));
    let deployment = Deployment::with_file(&file_with(tables.collect())).await;
    let (reports, _) = deployment.cluster.nodes[0].diagnostics.config_reports(SETTLE_TIME).await;
    assert_eq!(reports["c"].differences.len(), MAX_REPORTED_DIFFERENCES);
    assert_eq!(reports["c"].difference_count, MAX_REPORTED_DIFFERENCES as u64 + 1);
}

#[tokio::test(start_paused = true)]
async fn nodes_are_ready_only_with_all_tables_of_a_large_file() {
    let _simulation = enter_simulation(0);
    let file = file_with((0..300).map(|number| (format!("t{number}"), json!({}))).collect());
    for node in &Deployment::with_file(&file).await.cluster.nodes {
        assert_eq!(node.tables().len(), file.tables.len());
    }
}
