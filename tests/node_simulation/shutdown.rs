//! A node that shuts down logs no errors because of that, whatever it was doing and however long it
//! takes. It still logs real faults as errors.

use std::rc::Rc;
use std::time::Duration;

use kinfold_node::host::{self, Delay, DelayCause, Scheduler};
use kinfold_simulated_host::Corruption;
use serde_json::json;
use tokio::time::sleep;
use tracing::Level;

use crate::client::Request;
use crate::cluster::{Cluster, simulate};
use crate::config_files;
use crate::site::Site;

/// Delays blocking work for so long that a node without connections considers its peers down.
#[derive(Default)]
struct SlowMachine {
    /// How long inputs wait for a serving thread.
    preemption: Option<Duration>,
}

impl Scheduler for SlowMachine {
    fn is_multi_threaded(&self) -> bool {
        true
    }

    fn delay(&self, cause: DelayCause) -> Option<Delay> {
        let duration = match cause {
            DelayCause::Blocking | DelayCause::Compilation => Duration::from_secs(10),
            DelayCause::Preemption => self.preemption?,
        };
        Some(Box::pin(sleep(duration)))
    }
}

async fn start_cluster(cluster: &Cluster) {
    config_files::bootstrap(&Site::new(cluster.clone(), false), 3).await;
    sleep(Duration::from_secs(2)).await;
}

/// Overwrites the item files of a stopped node, which must then rebuild them from its peers.
fn destroy_items(cluster: &Cluster, node: usize) {
    let disk = cluster.disk(node);
    for (path, size) in disk.files() {
        let name = path.file_name().expect("a file has a name").to_string_lossy();
        if name.starts_with("items-") && !name.contains(".damaged-") {
            disk.replace(&path, Some(&vec![0xa5; size as usize]));
        }
    }
}

#[test]
fn stop_at_any_point_of_a_rebuild_logs_no_error() {
    simulate(1, async |cluster| {
        start_cluster(&cluster).await;
        cluster.stop(2).await;
        cluster.set_exit_delay(2, Duration::from_secs(1));
        cluster.keep_logs(Level::INFO);
        for run_ms in (100..1_500).step_by(100) {
            destroy_items(&cluster, 2);
            cluster.start(2);
            sleep(Duration::from_millis(run_ms)).await;
            cluster.stop(2).await;
        }
        let [stops, rebuilds] =
            ["host 2 INFO draining", "rebuild finished"].map(|text| cluster.logs(text).len());
        assert!(0 < rebuilds && rebuilds < stops, "{rebuilds} rebuilds ended before {stops} stops");
        let (quarantines, others): (Vec<_>, Vec<_>) =
            cluster.error_logs().into_iter().partition(|line| line.contains("was quarantined"));
        assert!(!quarantines.is_empty(), "the node had nothing to rebuild");
        assert!(others.is_empty(), "{others:#?}");
    });
}

#[test]
fn node_that_closes_its_store_slowly_does_not_report_its_peers_down() {
    simulate(1, async |cluster| {
        start_cluster(&cluster).await;
        host::set_scheduler(Some(Rc::new(SlowMachine::default())));
        cluster.keep_logs(Level::INFO);
        cluster.stop(2).await;
        let events = cluster.logs("");
        let position = |text| events.iter().position(|line| line.contains(text)).expect(text);
        assert!(
            position("member n2: does not respond") < position("host 2 INFO stopped"),
            "the shutdown must outlast the failure detector"
        );
        assert_eq!(cluster.error_logs(), [""; 0]);
    });
}

#[test]
fn raft_groups_that_outlast_the_store_log_no_error() {
    let mut late_request_count = 0;
    for preemption_ms in [500, 750, 1_000, 1_250] {
        simulate(1, async |cluster| {
            let site = Site::new(cluster.clone(), false);
            config_files::bootstrap(&site, 1).await;
            // The first strict table starts the groups, which takes several rounds of writes.
            let create = Request::new("PUT", "/v1/tables/accounts");
            let create = create.json(json!({"consistency": "strict"}));
            let preemption = Some(Duration::from_millis(preemption_ms));
            cluster.keep_logs(Level::DEBUG);
            host::set_scheduler(Some(Rc::new(SlowMachine { preemption })));
            let (_unknown_outcome, ()) = tokio::join!(site.send(0, &create), async {
                sleep(Duration::from_secs(1)).await;
                cluster.stop(0).await;
            });
            assert_eq!(cluster.error_logs(), [""; 0], "preemptions of {preemption_ms} ms");
            late_request_count += cluster.logs("reached the closed store").len();
        });
    }
    assert!(late_request_count > 0, "the groups never outlasted the store");
}

#[test]
fn data_loss_that_is_found_during_a_shutdown_is_an_error() {
    const VALUE: &[u8] = b"the only copy";
    let mut late_report_count = 0;
    for run_ms in (10..100).step_by(10) {
        simulate(1, async |cluster| {
            let site = Site::new(cluster.clone(), false);
            config_files::bootstrap(&site, 1).await;
            site.create_table("notes", json!({"n": 1})).await;
            let path = "/v1/tables/notes/items/a";
            site.expect_success(&Request::new("PUT", path).body("text/plain", VALUE)).await;
            cluster.stop(0).await;
            let disk = cluster.disk(0);
            for (file, _) in disk.files() {
                if let Some(offset) =
                    disk.read(&file).windows(VALUE.len()).position(|bytes| bytes == VALUE)
                {
                    disk.corrupt(&file, offset as u64, Corruption::FlipBit(0));
                }
            }

            // The scrub finds the row soon after the start.
            cluster.keep_logs(Level::INFO);
            cluster.start(0);
            sleep(Duration::from_millis(run_ms)).await;
            host::set_scheduler(Some(Rc::new(SlowMachine {
                preemption: Some(Duration::from_millis(200)),
            })));
            cluster.stop(0).await;
            let during_shutdown =
                cluster.logs("").into_iter().skip_while(|line| !line.contains("draining"));
            for report in during_shutdown.filter(|line| line.contains("data loss")) {
                assert!(report.starts_with("host 0 ERROR"), "{report}");
                late_report_count += 1;
            }
        });
    }
    assert!(late_report_count > 0, "the loss was never found during the shutdown");
}
