//! The failure detector: this node's local view of which peers are up. The view is not gossiped.
//!
//! Guarantees:
//!
//! - After a failed request, a peer is marked down if a probe also fails.
//! - After a request timeout, a peer is marked down if it responds to no probe for a few seconds.
//! - A silent peer is marked down when phi, computed from its heartbeat history, exceeds 8.
//! - A down peer is probed at least once a second, and is marked up by any message from it.
//! - Neither a three-second gap in a peer's heartbeats nor any pause of this node marks a peer
//!   down.
//!
//! The detector can be wrong: a peer marked up may have just crashed, and one marked down may be
//! serving other nodes. A heartbeat relayed by another member never marks a peer up, because this
//! node may still be unable to reach it.
//!
//! Based on Hayashibara, Défago, Yared and Katayama, *The φ accrual failure detector* (SRDS 2004),
//! with the pause tolerance that Akka and Cassandra added.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::NodeId;

/// Number of standard deviations above the mean heartbeat interval at which the phi accrual
/// detector reaches phi = 8 (one false positive in 10^8). Precomputed to avoid a logarithm, whose
/// result differs slightly between C libraries.
const PHI_THRESHOLD_DEVIATIONS: f64 = 5.612;
/// Number of heartbeat intervals kept per peer: enough for a stable mean, and few enough to adapt
/// to network changes within minutes.
pub const HEARTBEAT_WINDOW_SIZE: usize = 64;
/// A heartbeat gap of this length is always tolerated, since garbage collection, a slow disk or a
/// VM migration can cause it. This is Akka's default.
pub const ACCEPTABLE_PAUSE_MS: u64 = 3_000;
/// Lower bound on the standard deviation of heartbeat intervals, so that very regular past arrivals
/// do not make the detector oversensitive.
const MIN_DEVIATION_MS: f64 = 100.0;
/// Heartbeat intervals are capped at this value, because a longer gap is an outage and not a useful
/// sample.
const MAX_INTERVAL_MS: u64 = 10_000;
/// A gap between ticks longer than this means that this process was paused.
const LOCAL_PAUSE_THRESHOLD_MS: u64 = 1_000;
/// Time to wait for a probe response before sending the next probe.
pub const PROBE_TIMEOUT_MS: u64 = 500;
/// How long a suspected peer may ignore probes before it is marked down. This exceeds typical
/// process pauses, so a two-second pause never marks a peer down, however many requests time out.
/// Other replicas cover for the peer in the meantime.
pub const SUSPICION_TIMEOUT_MS: u64 = 2_500;
/// Initial delay between probes of a down peer. It doubles after each probe, up to
/// `MAX_PROBE_BACKOFF_MS`.
pub const MIN_PROBE_BACKOFF_MS: u64 = 100;
/// Maximum delay between probes of a down peer: recovery is detected within a second, for one small
/// message per second.
pub const MAX_PROBE_BACKOFF_MS: u64 = 1_000;

/// A change in a peer's liveness as seen by this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LivenessEvent {
    /// A message arrived from a new or down peer. Work that was waiting for the peer can start.
    CameUp(NodeId),
    /// The peer was marked down and should receive no requests.
    WentDown(NodeId),
}

/// A phi accrual failure detector with active probing.
#[derive(Debug)]
pub struct FailureDetector {
    /// The heartbeat interval assumed for a peer without samples.
    expected_interval_ms: u64,
    peers: BTreeMap<NodeId, PeerState>,
    /// Liveness events waiting for `take_events`. Only the latest event per peer is kept.
    events: Vec<LivenessEvent>,
    last_tick_ms: Option<u64>,
}

#[derive(Debug)]
struct PeerState {
    state: PeerHealth,
    /// Whether a message has arrived directly from the peer since this process started.
    has_direct_contact: bool,
    /// Time of the last message from the peer, or of its last heartbeat relayed by another member.
    last_seen_ms: u64,
    /// Arrival time of the last heartbeat. Reset to `None` after an outage or local pause, so that
    /// the gap is not recorded as a heartbeat interval.
    last_heartbeat_ms: Option<u64>,
    /// Sliding window of recent heartbeat intervals.
    intervals_ms: VecDeque<u64>,
}

#[derive(Clone, Copy, Debug)]
enum PeerHealth {
    Up,
    /// A request failed, and the peer is being probed. Holds the times of the first and latest
    /// probes.
    Suspect {
        probe_times_ms: Option<(u64, u64)>,
    },
    Down {
        next_probe_ms: u64,
        backoff_ms: u64,
    },
}

impl PeerState {
    fn new(now_ms: u64) -> Self {
        PeerState {
            state: PeerHealth::Up,
            has_direct_contact: false,
            last_seen_ms: now_ms,
            last_heartbeat_ms: None,
            intervals_ms: VecDeque::new(),
        }
    }

    /// Returns how long the peer may stay silent before the phi accrual detector marks it down, in
    /// milliseconds.
    fn silence_threshold_ms(&self, expected_interval_ms: u64) -> u64 {
        let (mean_interval_ms, variance) = if self.intervals_ms.is_empty() {
            (expected_interval_ms as f64, 0.0)
        } else {
            let sample_count = self.intervals_ms.len() as f64;
            let mean_interval_ms = self.intervals_ms.iter().sum::<u64>() as f64 / sample_count;
            let squared_deviation = |interval: &u64| {
                (*interval as f64 - mean_interval_ms) * (*interval as f64 - mean_interval_ms)
            };
            let sum_of_squares: f64 = self.intervals_ms.iter().map(squared_deviation).sum();
            (mean_interval_ms, sum_of_squares / sample_count)
        };
        // Use a deviation of at least a quarter of the mean: gossip partners are random, so a few
        // samples underestimate the variance.
        let std_deviation_ms = variance.sqrt().max(MIN_DEVIATION_MS).max(mean_interval_ms / 4.0);
        ACCEPTABLE_PAUSE_MS
            + (mean_interval_ms + PHI_THRESHOLD_DEVIATIONS * std_deviation_ms) as u64
    }
}

impl FailureDetector {
    /// Creates a detector that expects a heartbeat about every `expected_interval_ms`.
    pub fn new(expected_interval_ms: u64) -> Self {
        FailureDetector {
            expected_interval_ms,
            peers: BTreeMap::new(),
            events: Vec::new(),
            last_tick_ms: None,
        }
    }

    /// Starts tracking a peer from the persisted member list. The peer starts as up, last seen at
    /// `now_ms`.
    pub fn add_peer(&mut self, peer: NodeId, now_ms: u64) {
        self.peers.entry(peer).or_insert_with(|| PeerState::new(now_ms));
    }

    /// Marks a peer as up, because a message arrived directly from it.
    pub fn on_message_from(&mut self, peer: NodeId, now_ms: u64) {
        let entry = self.peers.entry(peer).or_insert_with(|| PeerState::new(now_ms));
        entry.last_seen_ms = entry.last_seen_ms.max(now_ms);
        let was_down = matches!(entry.state, PeerHealth::Down { .. });
        entry.state = PeerHealth::Up;
        if was_down || !entry.has_direct_contact {
            entry.has_direct_contact = true;
            self.push_event(LivenessEvent::CameUp(peer));
        }
    }

    /// Records that a peer's heartbeat advanced, as reported directly or through gossip. An unknown
    /// peer starts as up; the first request to it will verify that.
    pub fn on_heartbeat(&mut self, peer: NodeId, now_ms: u64) {
        let entry = self.peers.entry(peer).or_insert_with(|| PeerState::new(now_ms));
        entry.last_seen_ms = entry.last_seen_ms.max(now_ms);
        if let Some(previous_ms) = entry.last_heartbeat_ms.replace(now_ms) {
            let interval_ms = now_ms.saturating_sub(previous_ms).min(MAX_INTERVAL_MS);
            entry.intervals_ms.push_back(interval_ms);
            if entry.intervals_ms.len() > HEARTBEAT_WINDOW_SIZE {
                entry.intervals_ms.pop_front();
            }
        }
    }

    /// Records that a request was undeliverable or the connection broke. The first failure triggers
    /// a probe, and a failure after the probe marks the peer down. A full local send queue is not a
    /// peer failure.
    pub fn on_failure(&mut self, peer: NodeId, now_ms: u64) {
        let entry = self.peers.entry(peer).or_insert_with(|| PeerState::new(now_ms));
        match entry.state {
            PeerHealth::Up => entry.state = PeerHealth::Suspect { probe_times_ms: None },
            PeerHealth::Suspect { probe_times_ms: None } | PeerHealth::Down { .. } => {}
            PeerHealth::Suspect { probe_times_ms: Some(_) } => self.mark_down(peer, now_ms),
        }
    }

    /// Records a request timeout. Timeouts only trigger probes, however many there are, because one
    /// process pause times out all requests in flight together.
    pub fn on_timeout(&mut self, peer: NodeId, now_ms: u64) {
        let entry = self.peers.entry(peer).or_insert_with(|| PeerState::new(now_ms));
        if matches!(entry.state, PeerHealth::Up) {
            entry.state = PeerHealth::Suspect { probe_times_ms: None };
        }
    }

    /// Returns whether requests should be sent to the peer. An unknown peer counts as up.
    pub fn is_up(&self, peer: NodeId) -> bool {
        let state = self.peers.get(&peer).map(|entry| entry.state);
        !matches!(state, Some(PeerHealth::Down { .. }))
    }

    /// Returns whether the peer is down or has let a probe time out. A slow peer can be
    /// unresponsive and still count as up; callers should prefer another node if they can.
    pub fn is_unresponsive(&self, peer: NodeId, now_ms: u64) -> bool {
        match self.peers.get(&peer).map(|entry| entry.state) {
            Some(PeerHealth::Suspect { probe_times_ms }) => probe_times_ms
                .is_some_and(|(first_probe_ms, _)| now_ms >= first_probe_ms + PROBE_TIMEOUT_MS),
            Some(PeerHealth::Down { .. }) => true,
            Some(PeerHealth::Up) | None => false,
        }
    }

    /// Returns whether a message has arrived from `peer` since this process started.
    pub fn has_had_contact(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.has_direct_contact)
    }

    /// Returns whether a message has arrived from any peer since this process started.
    pub fn has_any_contact(&self) -> bool {
        self.peers.values().any(|peer| peer.has_direct_contact)
    }

    /// Returns the latest time at which any peer was seen alive, or `None` if there are no peers.
    pub fn last_seen_any_ms(&self) -> Option<u64> {
        self.peers.values().map(|peer| peer.last_seen_ms).max()
    }

    /// Marks a peer down if it has been silent beyond the phi threshold, or has not answered probes
    /// for [`SUSPICION_TIMEOUT_MS`]. Call every few tens of milliseconds.
    pub fn tick(&mut self, now_ms: u64) {
        let tick_gap_ms = now_ms.saturating_sub(self.last_tick_ms.unwrap_or(now_ms));
        self.last_tick_ms = Some(now_ms);
        if tick_gap_ms > LOCAL_PAUSE_THRESHOLD_MS {
            // This process was paused. Do not count the pause as peer silence, because the peers'
            // messages may still be buffered.
            for peer in self.peers.values_mut() {
                peer.last_seen_ms += tick_gap_ms;
                peer.last_heartbeat_ms = None;
                if let PeerHealth::Suspect { probe_times_ms } = &mut peer.state {
                    *probe_times_ms = None;
                }
            }
        }
        let expected_ms = self.expected_interval_ms;
        let failed_peers: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| match peer.state {
                PeerHealth::Up => {
                    // Compute the phi threshold only if the silence exceeds the acceptable pause.
                    let silence_ms = now_ms.saturating_sub(peer.last_seen_ms);
                    silence_ms > ACCEPTABLE_PAUSE_MS
                        && silence_ms > peer.silence_threshold_ms(expected_ms)
                }
                PeerHealth::Suspect { probe_times_ms } => {
                    probe_times_ms.is_some_and(|(first_probe_ms, _)| {
                        now_ms >= first_probe_ms + SUSPICION_TIMEOUT_MS
                    })
                }
                PeerHealth::Down { .. } => false,
            })
            .map(|(&node, _)| node)
            .collect();
        failed_peers.into_iter().for_each(|node| self.mark_down(node, now_ms));
    }

    /// Returns the peers to probe now, and assumes that the caller sends the probes. Any response
    /// marks a peer up.
    pub fn due_probes(&mut self, now_ms: u64) -> Vec<NodeId> {
        let mut due_peers = Vec::new();
        for (&node, peer) in &mut self.peers {
            match &mut peer.state {
                PeerHealth::Suspect { probe_times_ms }
                    if probe_times_ms.is_none_or(|(_, last_probe_ms)| {
                        now_ms >= last_probe_ms + PROBE_TIMEOUT_MS
                    }) =>
                {
                    let first_probe_ms =
                        probe_times_ms.map_or(now_ms, |(first_probe_ms, _)| first_probe_ms);
                    *probe_times_ms = Some((first_probe_ms, now_ms));
                    due_peers.push(node);
                }
                PeerHealth::Down { next_probe_ms, backoff_ms } if *next_probe_ms <= now_ms => {
                    *next_probe_ms = now_ms + *backoff_ms;
                    *backoff_ms = (*backoff_ms * 2).min(MAX_PROBE_BACKOFF_MS);
                    due_peers.push(node);
                }
                _ => {}
            }
        }
        due_peers
    }

    /// Returns the liveness events since the last call, in order.
    pub fn take_events(&mut self) -> Vec<LivenessEvent> {
        std::mem::take(&mut self.events)
    }

    /// Stops tracking a peer that is no longer a member.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    fn mark_down(&mut self, peer: NodeId, now_ms: u64) {
        if let Some(entry) = self.peers.get_mut(&peer) {
            entry.state =
                PeerHealth::Down { next_probe_ms: now_ms, backoff_ms: MIN_PROBE_BACKOFF_MS };
            // Do not sample the outage as a heartbeat interval.
            entry.last_heartbeat_ms = None;
            self.push_event(LivenessEvent::WentDown(peer));
        }
    }

    /// Queues an event, replacing any earlier one for the same peer. This bounds the queue even if
    /// it is never drained.
    fn push_event(&mut self, event: LivenessEvent) {
        let node_of = |event: &LivenessEvent| match *event {
            LivenessEvent::CameUp(node) | LivenessEvent::WentDown(node) => node,
        };
        let node = node_of(&event);
        self.events.retain(|queued_event| node_of(queued_event) != node);
        self.events.push(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(7);

    /// Returns a detector that was ticked every 50 ms and got a heartbeat every second until
    /// `until_ms`.
    fn detector_with_heartbeats(until_ms: u64) -> FailureDetector {
        let mut detector = FailureDetector::new(1_000);
        for now_ms in (0..=until_ms).step_by(50) {
            if now_ms.is_multiple_of(1_000) {
                detector.on_heartbeat(PEER, now_ms);
                detector.on_message_from(PEER, now_ms);
            }
            detector.tick(now_ms);
            assert!(detector.is_up(PEER));
        }
        detector
    }

    /// Ticks the detector and returns when the peer was marked down, or `None` if it is still up at
    /// `until_ms`.
    fn tick_until_down(detector: &mut FailureDetector, from_ms: u64, until_ms: u64) -> Option<u64> {
        (from_ms..until_ms).step_by(50).find(|&now_ms| {
            detector.tick(now_ms);
            !detector.is_up(PEER)
        })
    }

    #[test]
    fn short_pause_is_tolerated_but_long_silence_marks_peer_down() {
        let mut detector = detector_with_heartbeats(60_000);
        assert_eq!(detector.take_events(), [LivenessEvent::CameUp(PEER)]);
        assert_eq!(tick_until_down(&mut detector, 60_000, 62_900), None);
        let marked_down_at_ms =
            tick_until_down(&mut detector, 62_900, 90_000).expect("silence is noticed");
        assert!((64_000..67_000).contains(&marked_down_at_ms), "{marked_down_at_ms}");
        assert_eq!(detector.take_events(), [LivenessEvent::WentDown(PEER)]);
        // A heartbeat relayed by another member does not mark the peer up. Two direct messages mark
        // the peer up and emit a single `CameUp` event.
        detector.on_heartbeat(PEER, 70_000);
        assert!(!detector.is_up(PEER));
        detector.on_message_from(PEER, 70_000);
        detector.on_message_from(PEER, 70_001);
        assert!(detector.is_up(PEER));
        assert_eq!(detector.take_events(), [LivenessEvent::CameUp(PEER)]);
    }

    #[test]
    fn local_pause_does_not_mark_peer_down() {
        let mut detector = detector_with_heartbeats(10_000);
        detector.tick(60_000);
        assert!(detector.is_up(PEER));
        assert!(tick_until_down(&mut detector, 60_050, 80_000).is_some());
    }

    #[test]
    fn failed_request_and_failed_probe_mark_peer_down() {
        let mut detector = detector_with_heartbeats(1_000);
        detector.on_failure(PEER, 1_000);
        detector.on_failure(PEER, 1_000);
        assert!(detector.is_up(PEER), "the probe decides");
        assert_eq!(detector.due_probes(1_010), [PEER]);
        assert!(detector.due_probes(1_020).is_empty());
        detector.on_failure(PEER, 1_030);
        assert!(!detector.is_up(PEER));
    }

    #[test]
    fn probe_response_clears_suspicion_and_timeout_confirms_it() {
        let mut detector = detector_with_heartbeats(1_000);
        detector.on_failure(PEER, 1_000);
        detector.due_probes(1_000);
        detector.on_message_from(PEER, 1_005);
        assert_eq!(tick_until_down(&mut detector, 1_010, 2_000), None);
        detector.on_failure(PEER, 2_000);
        detector.due_probes(2_000);
        assert_eq!(detector.due_probes(2_450), []);
        assert!(!detector.is_unresponsive(PEER, 2_450));
        assert_eq!(detector.due_probes(2_500), [PEER], "the probe is retried");
        assert!(detector.is_unresponsive(PEER, 2_500) && detector.is_up(PEER));
        assert_eq!(tick_until_down(&mut detector, 2_000, 6_000), Some(4_500));
    }

    /// A peer pauses for two seconds and many requests to it time out, but it is never marked down.
    #[test]
    fn timeouts_during_short_pause_do_not_mark_peer_down() {
        let mut detector = detector_with_heartbeats(1_000);
        for timeout_at_ms in [1_500, 1_550, 1_600, 2_900] {
            detector.on_timeout(PEER, timeout_at_ms);
            detector.due_probes(timeout_at_ms);
            detector.tick(timeout_at_ms);
        }
        assert!(detector.is_up(PEER));
        detector.on_message_from(PEER, 3_000);
        assert_eq!(tick_until_down(&mut detector, 3_000, 5_500), None);
    }

    #[test]
    fn probes_back_off_to_one_a_second() {
        let mut detector = detector_with_heartbeats(1_000);
        detector.on_failure(PEER, 1_000);
        detector.due_probes(1_000);
        detector.on_failure(PEER, 1_000);
        let probe_times_ms: Vec<u64> = (1_000..8_000)
            .step_by(10)
            .filter(|&now_ms| !detector.due_probes(now_ms).is_empty())
            .collect();
        assert_eq!(probe_times_ms[..5], [1_000, 1_100, 1_300, 1_700, 2_500]);
        assert!(
            probe_times_ms[4..].windows(2).all(|pair| pair[1] - pair[0] == MAX_PROBE_BACKOFF_MS)
        );
    }
}
