//! Runs the runner and the real jobs on an in-memory cluster, in virtual time.

mod maintenance;
mod rebuild;
mod runner;

use std::ops::Range;
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::range::KeyRange;
use kinfold_cluster::catalog::{CatalogChange, TableDefinition};
use kinfold_memory_cluster::{MemoryCluster, Setup, enter_simulation, paused_runtime, wait_until};
use kinfold_node::Node;
use kinfold_node::strict_client::{PageOptions, Pager};
use kinfold_protocol::jobs::{JobState, JobStatus};
use kinfold_strict::request::{Condition, ExpiryPolicy, Item, RequestKind};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::Cluster;

/// Number of seeds per test, unless `KINFOLD_RUNS` sets another.
const DEFAULT_RUNS: u64 = 3;

/// Runs `test` in a new simulation for each seed, starting at `KINFOLD_SEED`.
fn for_each_seed(test: impl AsyncFn(u64)) {
    for seed in kinfold_test_support::seeds(0..DEFAULT_RUNS) {
        println!("seed {seed}");
        paused_runtime().block_on(async {
            let _simulation = enter_simulation(seed);
            test(seed).await;
        });
    }
}

/// Returns a setup with all maintenance jobs. The seed selects the size and the latency.
fn setup(seed: u64) -> Setup {
    Setup {
        names: ["a", "b", "c", "d"][..3 + seed as usize % 2].to_vec(),
        partitions: [4, 1, 32][seed as usize % 3],
        latency: Duration::from_millis(1 + seed * 7 % 20),
        seed,
        on_start: Box::new(|node| Box::new(crate::maintenance::start(node, None))),
        ..Setup::default()
    }
}

/// Returns a strict table's definition. Its large size limit makes a step read only eight items.
fn definition(mut settings: Value) -> TableDefinition {
    settings["consistency"] = json!("strict");
    let definition = TableDefinition::from_json(settings.as_object().expect("settings").clone());
    TableDefinition { max_value_bytes: 16 << 20, ..definition.expect("valid settings") }
}

fn put(value: Value) -> RequestKind {
    let (value, content_type) = (value.to_string().into(), "application/json".into());
    RequestKind::Put {
        value,
        content_type,
        expiry: ExpiryPolicy::Never,
        condition: Condition::None,
    }
}

/// Sends `write` for the item with each of the numbers.
async fn write_items(
    node: &Node,
    table: &str,
    numbers: Range<u32>,
    write: impl Fn(u32) -> RequestKind,
) {
    let table = &node.tables()[table];
    for number in numbers {
        let key = ItemKey::new(table.id, number.to_string().as_bytes(), None);
        let request = vec![node.strict().item_request(table, &key, write(number))];
        let is_written = async || node.strict().request_all(request.clone(), Some).await.is_ok();
        wait_until("the item is written", is_written).await;
    }
}

/// Reads all rows in `range`.
async fn read_rows(node: &Node, range: KeyRange) -> Vec<(Partition, ItemKey, Item)> {
    let mut pager =
        Pager::new(range.first_table().expect("a table"), range, node.strict().groups());
    let (options, mut rows) =
        (PageOptions { groups: 32, rows: 10, ..PageOptions::default() }, Vec::new());
    wait_until("the rows are read", async || {
        for page in pager.next(node.strict(), options).await.unwrap_or_default() {
            rows.extend(page.items.into_iter().map(|(key, item)| (page.group, key, item)));
        }
        pager.is_done()
    })
    .await;
    rows
}

/// Returns the status of a job on each running node that has it.
fn local_statuses(cluster: &MemoryCluster, name: &str) -> Vec<(usize, JobStatus)> {
    let nodes =
        cluster.nodes.iter().enumerate().filter(|(_, node)| !node.readiness.is_shutting_down());
    let jobs = nodes.flat_map(|(index, node)| {
        node.diagnostics.local_jobs().into_iter().map(move |job| (index, job))
    });
    jobs.filter(|(_, job)| job.name == name).collect()
}

/// Runs a job until it finishes, and kills its node after each step or during the following one. The job
/// can finish only if each node resumes where the previous one stopped.
async fn finish_despite_crashes(cluster: &mut MemoryCluster, name: &str, seed: u64) {
    /// Far more than the number of steps in any test.
    const MAX_CRASHES: usize = 150;
    let (mut rng, mut dead_node) = (SeededRng::from_seed(seed), None);
    cluster.wait_for_job(name, |job| job.state.is_active()).await;
    for crashes in 0..MAX_CRASHES {
        let mut busy_node = None;
        wait_until(&format!("{name} has run a step"), async || {
            let jobs = local_statuses(cluster, name);
            let has_run = |(_, job): &&(usize, JobStatus)| job.steps > 0;
            busy_node = jobs
                .iter()
                .filter(has_run)
                .find(|(_, job)| job.state.is_active())
                .map(|(node, _)| *node);
            busy_node.is_some() || !jobs.is_empty() && jobs.iter().all(|job| has_run(&job))
        })
        .await;
        if let Some(node) = dead_node.take() {
            cluster.restart(node);
        }
        let Some(node) = busy_node else {
            assert!(crashes > 0, "no crash interrupted {name}");
            wait_until("the cluster is ready", async || cluster.is_ready()).await;
            return wait_until_finished(cluster, name).await;
        };
        sleep(Duration::from_millis(rng.next_u64() % (1 + seed % 4 * 15))).await;
        cluster.kill(node);
        dead_node = Some(node);
    }
    panic!("{name} does not resume after a crash");
}

/// Waits until no node has had work left for a job for longer than a shard takes to move.
async fn wait_until_finished(cluster: &MemoryCluster, name: &str) {
    sleep(Duration::from_secs(3)).await;
    let is_finished = |(_, job): &(usize, JobStatus)| !job.state.is_active();
    wait_until("the job is finished", async || {
        local_statuses(cluster, name).iter().all(is_finished)
    })
    .await;
}
