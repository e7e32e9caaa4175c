//! Tests nodes that are paused with SIGSTOP and resume with stale state.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::workload::{TABLES, heal_and_judge, work_under};
use crate::common::{Cluster, Plan};

/// A pause that must not trigger the failure detector.
const SHORT: Duration = Duration::from_secs(2);
/// Number of operations that must succeed between two faults.
const BETWEEN: usize = 60;

/// Counts how often the observer nodes mark any member as down while `action` runs.
fn deaths_seen(cluster: &Cluster, watchers: &[usize], during: impl FnOnce()) -> u64 {
    let (stop, deaths) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for &watcher in watchers {
            let (stop, deaths) = (&stop, &deaths);
            scope.spawn(move || {
                let mut was_up = vec![true; cluster.nodes.len()];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok(view) = cluster.nodes[watcher].try_view() {
                        let members = view["members"].as_array().cloned().unwrap_or_default();
                        for (was, member) in was_up.iter_mut().zip(&members) {
                            let is_up = member["up"] == Value::Bool(true);
                            deaths.fetch_add(u64::from(*was && !is_up), Ordering::Relaxed);
                            *was = is_up;
                        }
                    }
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }
        during();
        stop.store(true, Ordering::Relaxed);
    });
    deaths.into_inner()
}

/// A busy machine can stretch the pause into a real failure, so CI relies on the failure detector's
/// tests in virtual time instead.
#[test]
#[ignore = "long tier"]
fn a_short_pause_is_no_death() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let mut deaths = 0;
    let history = work_under(&cluster, |progress| {
        progress.wait_for(BETWEEN);
        deaths = deaths_seen(&cluster, &[0, 1], || {
            cluster.nodes[2].pause();
            thread::sleep(SHORT);
            cluster.nodes[2].resume();
            progress.wait_for(BETWEEN);
        });
    });
    assert_eq!(deaths, 0, "a pause of {SHORT:?} made a node flap");
    heal_and_judge("a pause of 2 s", &cluster, &history);
}

#[test]
fn a_node_wakes_with_old_ideas() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let history = work_under(&cluster, |progress| {
        for paused in 0..2 {
            progress.wait_for(BETWEEN);
            cluster.nodes[paused].pause();
            // The other nodes detect the failure and continue without the paused node.
            for other in (0..3).filter(|other| *other != paused) {
                cluster.wait_seen(other, paused, false);
            }
            progress.wait_for(BETWEEN);
            cluster.nodes[paused].resume();
            cluster.wait_seen(2, paused, true);
        }
        progress.wait_for(BETWEEN);
    });
    heal_and_judge("pauses until a node is marked down", &cluster, &history);
}

/// A slow node is simulated by repeatedly pausing it for this long, then letting it run briefly.
const STANDS: Duration = Duration::from_millis(80);
const RUNS: Duration = Duration::from_millis(20);
const TURNS: usize = 30;

#[test]
fn a_slow_node_holds_nobody_up() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let history = work_under(&cluster, |progress| {
        progress.wait_for(BETWEEN);
        for _ in 0..TURNS {
            cluster.nodes[1].pause();
            thread::sleep(STANDS);
            cluster.nodes[1].resume();
            thread::sleep(RUNS);
        }
        progress.wait_for(BETWEEN);
    });
    let (_, available) = history.availability();
    assert!(available > 0.95, "{available}: {:?}", history.tally);
    heal_and_judge("a slow node", &cluster, &history);
}
