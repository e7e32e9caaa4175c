//! Tests the rate and the status of a strict table's rebuild, which is reported as a job.

use kinfold_protocol::jobs::REBUILD_JOB;
use kinfold_protocol::machine::RepairSettings;
use tokio::time::Instant;

use super::*;

#[tokio::test(start_paused = true)]
async fn strict_rebuild_keeps_to_the_rate_of_either_side_and_is_visible_on_every_node() {
    const TOTAL_BYTES: u64 = 40_000_000;
    let _simulation = enter_simulation(0);
    for (limited_nodes, bytes_per_second) in [(2..3, 2_000_000), (0..2, 1_000_000)] {
        let mut cluster = MemoryCluster::start(setup(2)).await;
        cluster.set_table("orders", definition(json!({}))).await;
        let value = put(json!("x".repeat(TOTAL_BYTES as usize / 2_000)));
        write_items(&cluster.nodes[0], "orders", 0..2_000, |_| value.clone()).await;
        cluster.kill(2);
        cluster.wipe(2);
        cluster.restart(2);
        let settings =
            RepairSettings { transfer_bytes_per_second: bytes_per_second, ..Default::default() };
        cluster.nodes[limited_nodes]
            .iter()
            .for_each(|node| node.storage.set_repair_settings(settings));

        let started_at = Instant::now();
        let is_mostly_done =
            |job: &JobStatus| job.progress.is_some_and(|bytes| bytes.done > TOTAL_BYTES * 3 / 4);
        cluster.wait_for_job(REBUILD_JOB, is_mostly_done).await;
        let elapsed = started_at.elapsed();
        assert!((14..30).contains(&elapsed.as_secs()), "{elapsed:?}");
        let jobs = cluster.nodes[0].diagnostics.jobs(Duration::from_secs(1)).await.0;
        let (node, job) = jobs.iter().find(|(_, job)| job.name == REBUILD_JOB).expect("a rebuild");
        assert_eq!(&**node, "c");
        let total = job.progress.expect("bytes").total;
        assert!(total.abs_diff(TOTAL_BYTES) < TOTAL_BYTES / 4, "{job:?}");
        assert!(matches!(job.remaining_seconds, Some(1..=12)), "{job:?}");

        let is_finished = async || local_statuses(&cluster, REBUILD_JOB).is_empty();
        wait_until("the rebuild is finished", is_finished).await;
        wait_until("the cluster is ready", async || cluster.is_ready()).await;
    }
}
