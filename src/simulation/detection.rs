//! Measures the failure detector: detection latency and false positives.
//!
//! Each node's view of its peers is sampled at every tick. Marking a peer as down is *correct* if
//! the peer is down. It is *excused* if a fault affects either node or did so within
//! [`FAULT_GRACE_MS`], not counting pauses of up to [`TOLERATED_PAUSE_MS`]. Otherwise it is a
//! *false positive*.

use std::collections::BTreeMap;

use super::World;

/// The longest process pause that must not trigger the failure detector.
pub const FORGIVEN_PAUSE_MS: u64 = 2_000;
/// How long after a fault a wrong suspicion is still attributed to it, since the detector reacts
/// only after several seconds of silence.
pub const AFTERMATH_MS: u64 = 8_000;

/// Failure detector statistics of one or more runs.
#[derive(Clone, Debug, Default)]
pub struct Detection {
    /// Detection latency of killed processes, with one sample per observing node.
    pub killed_ms: Vec<u64>,
    /// Detection latency of hosts that stopped responding without resetting their connections.
    pub silent_ms: Vec<u64>,
    /// Number of times that a live node was marked down because a fault isolated or slowed it.
    pub excused: u64,
    /// Number of times that a healthy node was marked down.
    pub false_positives: u64,
    /// Number of injected pauses that the detector should tolerate.
    pub short_pauses: u64,
    opinions: BTreeMap<(usize, usize), bool>,
    /// Time of the latest fault that affected each pair of nodes.
    troubled_ms: BTreeMap<(usize, usize), u64>,
}

/// When and how a node last crashed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct End {
    pub at_ms: u64,
    /// Whether the host drops packets instead of refusing connections.
    pub silent: bool,
}

impl Detection {
    /// Adds the statistics of another run.
    pub fn join(&mut self, other: &Detection) {
        self.killed_ms.extend(&other.killed_ms);
        self.silent_ms.extend(&other.silent_ms);
        self.excused += other.excused;
        self.false_positives += other.false_positives;
        self.short_pauses += other.short_pauses;
    }

    /// Returns the given percentile of the samples, or `None` if there are none.
    pub fn percentile_ms(times_ms: &[u64], percent: usize) -> Option<u64> {
        let mut sorted = times_ms.to_vec();
        sorted.sort_unstable();
        let last = sorted.len().checked_sub(1)?;
        sorted.get((sorted.len() * percent / 100).min(last)).copied()
    }
}

impl World {
    /// Records that a fault affects the link between two nodes.
    pub(super) fn trouble(&mut self, a: usize, b: usize) {
        let link = (a.min(b), a.max(b));
        self.detection.troubled_ms.insert(link, self.now_ms);
    }

    /// Records that a fault affects all links of a node.
    pub(super) fn trouble_node(&mut self, node: usize) {
        for other in 0..self.nodes.len() {
            self.trouble(node, other);
        }
    }

    /// Records that a fault affects all links.
    pub(super) fn trouble_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.trouble_node(node);
        }
    }

    /// Samples which peers `observer` considers up, and classifies each new suspicion.
    pub(super) fn observe(&mut self, observer: usize) {
        let Some(machine) = &self.nodes[observer].machine else {
            return;
        };
        let opinions: Vec<bool> =
            self.nodes.iter().map(|other| machine.is_up(other.identity.node)).collect();
        for (peer, is_up) in opinions.into_iter().enumerate() {
            let before = self.detection.opinions.insert((observer, peer), is_up);
            if before == Some(true) && !is_up {
                self.judge(observer, peer);
            }
        }
    }

    fn judge(&mut self, observer: usize, peer: usize) {
        let now_ms = self.now_ms;
        let is_paused = |node: usize| {
            let sim = &self.nodes[node];
            sim.paused.is_some() && now_ms > sim.paused_ms + FORGIVEN_PAUSE_MS
        };
        let broken = is_paused(observer)
            || is_paused(peer)
            || self.network.extra_loss > 0
            || self.network.delay_max_ms.is_some()
            || self.network.is_broken(observer, peer)
            || self.network.is_broken(peer, observer)
            || self.slowness(observer) > 1
            || self.slowness(peer) > 1;
        let link = (observer.min(peer), observer.max(peer));
        let troubled_ms = self.detection.troubled_ms.get(&link).copied();
        let excused =
            broken || troubled_ms.is_some_and(|since_ms| now_ms < since_ms + AFTERMATH_MS);
        let (from, to) = (self.name(observer), self.name(peer));
        match self.nodes[peer].end {
            Some(end) if !self.is_up(peer) => {
                // Measure detection latency only for observers that are not themselves affected by
                // a fault.
                if !excused && self.nodes[observer].started_ms < end.at_ms {
                    let times_ms = if end.silent {
                        &mut self.detection.silent_ms
                    } else {
                        &mut self.detection.killed_ms
                    };
                    times_ms.push(now_ms - end.at_ms);
                }
                self.tell(None, || format!("{from} takes {to} for down, rightly"));
            }
            _ if excused => {
                self.detection.excused += 1;
                self.tell(None, || format!("{from} takes {to} for down"));
            }
            _ => {
                self.detection.false_positives += 1;
                self.tell(None, || format!("{from} takes {to} for down, wrongly"));
            }
        }
    }

    /// Clears the sampled liveness view of a node that restarts.
    pub(super) fn forget_opinions(&mut self, observer: usize) {
        self.detection.opinions.retain(|(other, _), _| *other != observer);
    }
}
