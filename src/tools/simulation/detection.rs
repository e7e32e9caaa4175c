//! Measures the failure detector: detection latency and false positives.
//!
//! Each node's view of its peers is sampled at every tick. Marking a peer as down is *correct* if
//! the peer is down. It is *excused* if a fault affects either node or did so within
//! [`FAULT_GRACE_MS`], not counting pauses of up to [`TOLERATED_PAUSE_MS`]. Otherwise it is a
//! *false positive*.

use std::collections::BTreeMap;

use crate::Simulation;

/// The longest process pause that must not trigger the failure detector.
pub const TOLERATED_PAUSE_MS: u64 = 2_000;
/// Period after a fault during which marking a live node as down is not counted as a false
/// positive. The failure detector reacts only after several seconds of silence.
pub const FAULT_GRACE_MS: u64 = 8_000;

/// Failure detector statistics of one or more runs.
#[derive(Clone, Debug, Default)]
pub struct FailureDetectorStats {
    /// Detection latency of killed processes, with one sample per observing node.
    pub kill_detection_ms: Vec<u64>,
    /// Detection latency of hosts that stopped responding without resetting their connections.
    pub silent_detection_ms: Vec<u64>,
    /// Number of times that a live node was marked down because a fault isolated or slowed it.
    pub fault_induced_suspicions: u64,
    /// Number of times that a healthy node was marked down.
    pub false_positives: u64,
    /// Number of injected pauses that the detector should tolerate.
    pub short_pauses: u64,
    liveness_views: BTreeMap<(usize, usize), bool>,
    /// Time of the latest fault that affected each pair of nodes.
    last_fault_ms: BTreeMap<(usize, usize), u64>,
}

/// When and how a node last crashed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CrashRecord {
    pub at_ms: u64,
    /// Whether the host drops packets instead of refusing connections.
    pub drops_packets: bool,
}

impl FailureDetectorStats {
    /// Adds the statistics of another run.
    pub fn merge(&mut self, other: &FailureDetectorStats) {
        self.kill_detection_ms.extend(&other.kill_detection_ms);
        self.silent_detection_ms.extend(&other.silent_detection_ms);
        self.fault_induced_suspicions += other.fault_induced_suspicions;
        self.false_positives += other.false_positives;
        self.short_pauses += other.short_pauses;
    }

    /// Returns the given percentile of the samples, or `None` if there are none.
    pub fn percentile_ms(times_ms: &[u64], percent: usize) -> Option<u64> {
        let mut sorted_times_ms = times_ms.to_vec();
        sorted_times_ms.sort_unstable();
        let last_index = sorted_times_ms.len().checked_sub(1)?;
        sorted_times_ms.get((sorted_times_ms.len() * percent / 100).min(last_index)).copied()
    }
}

impl Simulation {
    /// Records that a fault affects the link between two nodes.
    pub(super) fn record_link_fault(&mut self, first_node: usize, second_node: usize) {
        let link = (first_node.min(second_node), first_node.max(second_node));
        self.failure_detector_stats.last_fault_ms.insert(link, self.now_ms);
    }

    /// Records that a fault affects all links of a node.
    pub(super) fn record_node_fault(&mut self, node: usize) {
        for other in 0..self.nodes.len() {
            self.record_link_fault(node, other);
        }
    }

    /// Records that a fault affects all links.
    pub(super) fn record_cluster_fault(&mut self) {
        for node in 0..self.nodes.len() {
            self.record_node_fault(node);
        }
    }

    /// Samples which peers `observer` considers up, and classifies each new suspicion.
    pub(super) fn sample_failure_detector(&mut self, observer: usize) {
        let Some(machine) = &self.nodes[observer].machine else {
            return;
        };
        let liveness_views: Vec<bool> =
            self.nodes.iter().map(|other| machine.is_up(other.identity.node)).collect();
        for (peer, is_up) in liveness_views.into_iter().enumerate() {
            let was_up = self.failure_detector_stats.liveness_views.insert((observer, peer), is_up);
            if was_up == Some(true) && !is_up {
                self.classify_suspicion(observer, peer);
            }
        }
    }

    fn classify_suspicion(&mut self, observer: usize, peer: usize) {
        let now_ms = self.now_ms;
        let is_paused = |node: usize| {
            let sim_node = &self.nodes[node];
            sim_node.paused_events.is_some() && now_ms > sim_node.paused_at_ms + TOLERATED_PAUSE_MS
        };
        let has_active_fault = is_paused(observer)
            || is_paused(peer)
            || self.network.extra_loss_percent > 0
            || self.network.delay_max_ms.is_some()
            || self.network.is_blocked(observer, peer)
            || self.network.is_blocked(peer, observer)
            || self.slowdown_factor(observer) > 1
            || self.slowdown_factor(peer) > 1;
        let link = (observer.min(peer), observer.max(peer));
        let last_fault_ms = self.failure_detector_stats.last_fault_ms.get(&link).copied();
        let is_fault_induced = has_active_fault
            || last_fault_ms.is_some_and(|since_ms| now_ms < since_ms + FAULT_GRACE_MS);
        let (observer_name, peer_name) = (self.trace_name(observer), self.trace_name(peer));
        match self.nodes[peer].last_crash {
            Some(crash) if !self.is_up(peer) => {
                // Measure detection latency only for observers that are not themselves affected by
                // a fault.
                if !is_fault_induced && self.nodes[observer].started_ms < crash.at_ms {
                    let times_ms = if crash.drops_packets {
                        &mut self.failure_detector_stats.silent_detection_ms
                    } else {
                        &mut self.failure_detector_stats.kill_detection_ms
                    };
                    times_ms.push(now_ms - crash.at_ms);
                }
                self.trace_event(None, || {
                    format!("{observer_name} marks {peer_name} down (correct)")
                });
            }
            _ if is_fault_induced => {
                self.failure_detector_stats.fault_induced_suspicions += 1;
                self.trace_event(None, || format!("{observer_name} marks {peer_name} down"));
            }
            _ => {
                self.failure_detector_stats.false_positives += 1;
                self.trace_event(None, || {
                    format!("{observer_name} marks {peer_name} down (false positive)")
                });
            }
        }
    }

    /// Forgets which peers the restarting node `observer` last considered up.
    pub(super) fn reset_liveness_view(&mut self, observer: usize) {
        self.failure_detector_stats.liveness_views.retain(|(other, _), _| *other != observer);
    }
}
