//! Tests nodes that are paused with SIGSTOP and resume with stale state.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::{Cluster, ClusterConfig};

/// A pause that must not trigger the failure detector.
const SHORT_PAUSE: Duration = Duration::from_secs(2);
/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 60;

/// Counts how often the observer nodes mark any member as down while `action` runs.
fn count_down_transitions(cluster: &Cluster, observers: &[usize], action: impl FnOnce()) -> u64 {
    let (stop, down_transitions) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for &observer in observers {
            let (stop, down_transitions) = (&stop, &down_transitions);
            scope.spawn(move || {
                let mut was_up = vec![true; cluster.nodes.len()];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok(view) = cluster.nodes[observer].try_cluster_status() {
                        let members = view["members"].as_array().cloned().unwrap_or_default();
                        for (previous, member) in was_up.iter_mut().zip(&members) {
                            let is_up = member["up"] == Value::Bool(true);
                            down_transitions
                                .fetch_add(u64::from(*previous && !is_up), Ordering::Relaxed);
                            *previous = is_up;
                        }
                    }
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }
        action();
        stop.store(true, Ordering::Relaxed);
    });
    down_transitions.into_inner()
}

/// A two-second process pause must not trigger the failure detector. Not run in CI, because a busy
/// machine can stretch the pause into a real failure.
#[test]
#[ignore = "long tier"]
fn short_pause_does_not_mark_node_down() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let mut down_transitions = 0;
    let history = run_workload(&cluster, |progress| {
        progress.wait_for(OPS_BETWEEN_FAULTS);
        down_transitions = count_down_transitions(&cluster, &[0, 1], || {
            cluster.nodes[2].pause();
            thread::sleep(SHORT_PAUSE);
            cluster.nodes[2].resume();
            progress.wait_for(OPS_BETWEEN_FAULTS);
        });
    });
    assert_eq!(down_transitions, 0, "a pause of {SHORT_PAUSE:?} made a node flap");
    converge_and_check("a pause of 2 s", &cluster, &history);
}

#[test]
fn node_resumed_after_long_pause_loses_no_writes() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let history = run_workload(&cluster, |progress| {
        for paused_index in 0..2 {
            progress.wait_for(OPS_BETWEEN_FAULTS);
            cluster.nodes[paused_index].pause();
            // The other nodes detect the failure and continue without the paused node.
            for other in (0..3).filter(|other| *other != paused_index) {
                cluster.wait_for_peer_status(other, paused_index, false);
            }
            progress.wait_for(OPS_BETWEEN_FAULTS);
            cluster.nodes[paused_index].resume();
            cluster.wait_for_peer_status(2, paused_index, true);
        }
        progress.wait_for(OPS_BETWEEN_FAULTS);
    });
    converge_and_check("pauses until a node is marked down", &cluster, &history);
}

/// A slow node is simulated by repeatedly pausing it for this long, then letting it run briefly.
const STALL_DURATION: Duration = Duration::from_millis(80);
const RUN_DURATION: Duration = Duration::from_millis(20);
const STALL_CYCLES: usize = 30;

#[test]
fn slow_node_does_not_reduce_availability() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let history = run_workload(&cluster, |progress| {
        progress.wait_for(OPS_BETWEEN_FAULTS);
        for _ in 0..STALL_CYCLES {
            cluster.nodes[1].pause();
            thread::sleep(STALL_DURATION);
            cluster.nodes[1].resume();
            thread::sleep(RUN_DURATION);
        }
        progress.wait_for(OPS_BETWEEN_FAULTS);
    });
    let (_, success_ratio) = history.availability();
    assert!(success_ratio > 0.95, "{success_ratio}: {:?}", history.operation_counts);
    converge_and_check("a slow node", &cluster, &history);
}
