//! Crashes the workers' nodes, cuts the link, and checks what the nodes report.

use kinfold_protocol::jobs::{JobState, JobStatus};

use super::*;
use crate::Error;
use crate::memory_source::Traffic;

impl Sites {
    /// Waits until the worker's job satisfies `condition`. Returns its node and its status.
    async fn wait_for_job(&self, condition: impl Fn(&JobStatus) -> bool) -> (usize, JobStatus) {
        self.destination.wait_for_job("replication", condition).await
    }
}

#[tokio::test(start_paused = true)]
async fn replication_survives_a_crash_after_each_step() {
    let _simulation = enter_simulation(0);
    for table in [STRICT, EVENTUAL] {
        // Enough steps to cover the initial copy, and some changes after it.
        for steps in 1..=7 {
            let mut sites = Sites::start(table, steps).await;
            let mut owner = 0;
            for step in 1..=steps {
                sites.write().await;
                (owner, _) = sites.wait_for_job(|job| job.steps >= step).await;
            }
            sites.destination.kill(owner);
            sites.write().await;
            // The check of the items reads every replica that this node takes to be up.
            let reader = &sites.destination.nodes[(owner + 1) % 3];
            wait_until("the crash is detected", async || {
                reader.cluster.serving_members().len() == 2
            })
            .await;
            sites.wait_caught_up((owner + 1) % 3).await;

            sites.destination.restart(owner);
            wait_until("the cluster is ready", async || sites.destination.is_ready()).await;
            sites.write().await;
            sites.wait_caught_up(owner).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_is_stalled_only_while_the_source_fails() {
    let _simulation = enter_simulation(0);
    for table in [STRICT, EVENTUAL] {
        let sites = Sites::start(table, 0).await;
        for traffic in [&[Traffic::Items][..], &[Traffic::Items, Traffic::Metadata]] {
            sites.link.fail(&[]);
            sites.wait_for_job(|job| job.state == JobState::Idle).await;
            sites.link.fail(traffic);
            let (_, first) = sites.wait_for_job(|job| job.state == JobState::Failing).await;
            sleep(Duration::from_secs(30)).await;
            let (_, later) = sites.wait_for_job(|_| true).await;
            assert!(later.steps == first.steps && later.stalled_seconds >= 30, "{later:?}");
        }

        let (node, replicator) = sites.node(0);
        let pause = replicator.update(&node, |definitions| {
            definitions.get_mut(NAME).unwrap().paused = true;
            Ok::<(), Error>(())
        });
        pause.await.expect("a quorum");
        sites.wait_for_job(|job| job.state == JobState::Idle && job.stalled_seconds == 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn state_and_lag_survive_a_restart_of_all_nodes_without_the_source() {
    let _simulation = enter_simulation(0);
    for table in [STRICT, EVENTUAL] {
        let mut sites = Sites::start(table, 0).await;
        sites.wait_caught_up(0).await;
        sites.link.fail(&[Traffic::Items, Traffic::Metadata]);
        sleep(Duration::from_secs(10)).await;
        (0..3).for_each(|index| sites.destination.kill(index));
        (0..3).for_each(|index| sites.destination.restart(index));
        for index in 0..3 {
            let has_error = async || sites.status(index)["error"].to_string().contains("is cut");
            wait_until("the node reports the error", has_error).await;
            let status = sites.status(index);
            assert!(
                status["state"] == "following" && status["lag_ms"].as_u64() > Some(10_000),
                "{status}"
            );
        }
        sites.write().await;
        sites.link.fail(&[]);
        sites.wait_caught_up(0).await;
        assert_eq!(sites.status(0)["error"], Value::Null);
    }
}

#[tokio::test(start_paused = true)]
async fn rebuilt_node_never_reports_that_there_is_no_replication() {
    let _simulation = enter_simulation(0);
    for index in 0..3 {
        let mut sites = Sites::start(EVENTUAL, index as u64).await;
        sites.wait_caught_up(0).await;
        sites.destination.kill(index);
        sites.destination.wipe(index);
        sites.destination.restart(index);
        let (node, replicator) = sites.node(index);
        wait_until("the node lists the replications", async || {
            let definitions = replicator.definitions(&node).await;
            definitions.inspect(|definitions| assert!(definitions.contains_key(NAME))).is_ok()
        })
        .await;
    }
}
