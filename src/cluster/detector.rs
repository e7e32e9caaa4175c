//! Failure detection: which peers this node believes to be alive. It does not tell other nodes.
//!
//! Promises: a peer that refuses requests is down once it refuses a probe as well; a peer that
//! leaves requests unanswered is down when it answered no probe for some seconds; a peer that falls
//! silent is down when its silence is too improbable for its own past (phi over 8); a peer that is
//! down gets a probe at least once a second, and is up again as soon as this node hears anything
//! from it. A peer's pause of three seconds, or any pause of this node itself, does not make a peer
//! count as down.
//!
//! Does not promise to be right: a node that counts as up may have just crashed, and one that
//! counts as down may serve others. If other members report a sign of life of a peer, the peer is
//! alive, but this node may not reach it: such a report never makes the peer count as up.
//!
//! Hayashibara, Défago, Yared and Katayama, *The φ accrual failure detector* (SRDS 2004), with the
//! allowance for pauses that Akka and Cassandra added.

use std::collections::{BTreeMap, VecDeque};

use super::id::NodeId;

/// The longest accepted silence has phi 8: one wrong verdict in 10^8 arrivals if they are normally
/// distributed. This constant says how many standard deviations beyond the mean that is: the
/// quantile of the normal distribution for 1 − 10^−8. Comparing a silence with it is the same as
/// comparing phi with its threshold, without a logarithm whose last bit differs between C
/// libraries.
const PHI_THRESHOLD_DEVIATIONS: f64 = 5.612;
/// How many intervals of a peer's past the detector keeps: enough for a mean, and few enough to
/// follow a network that changes within minutes.
pub const WINDOW: usize = 64;
/// A silence of this length is always accepted: garbage collection, a slow disk, or a virtual
/// machine that is moved can cause it. This is Akka's default.
pub const FORGIVEN_PAUSE_MS: u64 = 3_000;
/// The least deviation that is assumed: regular arrivals in the past do not guarantee regular ones
/// in the future.
const MIN_DEVIATION_MS: f64 = 100.0;
/// A longer interval is a gap that says little about the peer's rhythm, so it counts as this long.
const MAX_INTERVAL_MS: u64 = 10_000;
/// If two ticks are further apart than this, this node itself slept.
const OWN_PAUSE_MS: u64 = 1_000;
/// How long a probe may go unanswered before the next one goes out.
pub const PROBE_TIMEOUT_MS: u64 = 500;
/// How long a peer that left a request unanswered may leave probes unanswered. This is longer than
/// the usual pauses of a process, so that a pause of two seconds does not make a peer count as
/// down, however many requests it delays. Other replicas stand in for the peer meanwhile.
pub const SUSPECTED_FOR_MS: u64 = 2_500;
/// The first recovery probe goes out after this time, and each further one after twice the time
/// before, up to `PROBE_LONGEST_MS`.
pub const PROBE_SHORTEST_MS: u64 = 100;
/// So this node notices within a second that a peer is back, at the cost of one small message a
/// second.
pub const PROBE_LONGEST_MS: u64 = 1_000;

/// A change in what this node believes about a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    /// The peer was heard for the first time, or again: work that waits for it may begin.
    CameUp(NodeId),
    /// The peer is down: send it no requests.
    WentDown(NodeId),
}

/// What this node believes about its peers.
#[derive(Debug)]
pub struct Detector {
    /// The interval that is assumed for a peer without a past.
    expected_interval_ms: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// At most two per peer between two calls of `events`: see `push`.
    events: Vec<Liveness>,
    ticked_ms: Option<u64>,
}

#[derive(Debug)]
struct Peer {
    state: Health,
    /// Whether anything came from the peer itself since this process began.
    heard: bool,
    /// The last sign of life, from the peer itself or reported by another member.
    sign_ms: u64,
    /// The last heartbeat.
    heartbeat_ms: Option<u64>,
    /// The last intervals between heartbeats.
    intervals_ms: VecDeque<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Health {
    Up,
    /// A request failed, and probes decide. These are the times of the first and the last probe.
    Suspect {
        probes_ms: Option<(u64, u64)>,
    },
    Down {
        next_probe_ms: u64,
        backoff_ms: u64,
    },
}

impl Peer {
    fn new(now_ms: u64) -> Self {
        Peer {
            state: Health::Up,
            heard: false,
            sign_ms: now_ms,
            heartbeat_ms: None,
            intervals_ms: VecDeque::new(),
        }
    }

    /// The longest silence that is accepted: where phi reaches its threshold.
    fn longest_silence_ms(&self, expected_interval_ms: u64) -> u64 {
        let (mean, variance) = if self.intervals_ms.is_empty() {
            (expected_interval_ms as f64, 0.0)
        } else {
            let count = self.intervals_ms.len() as f64;
            let mean = self.intervals_ms.iter().sum::<u64>() as f64 / count;
            let spread = |interval: &u64| (*interval as f64 - mean) * (*interval as f64 - mean);
            let squares: f64 = self.intervals_ms.iter().map(spread).sum();
            (mean, squares / count)
        };
        // At least a quarter of the mean: peers choose their partners at random, so a few arrivals
        // say little about the rhythm.
        let deviation = variance.sqrt().max(MIN_DEVIATION_MS).max(mean / 4.0);
        FORGIVEN_PAUSE_MS + (mean + PHI_THRESHOLD_DEVIATIONS * deviation) as u64
    }
}

impl Detector {
    /// A detector for peers whose heartbeats arrive about this often.
    pub fn new(expected_interval_ms: u64) -> Self {
        Detector {
            expected_interval_ms,
            peers: BTreeMap::new(),
            events: Vec::new(),
            ticked_ms: None,
        }
    }

    /// Adds a member from this node's memory. It counts as up, and its silence begins at this time.
    pub fn expect(&mut self, peer: NodeId, now_ms: u64) {
        self.peers.entry(peer).or_insert_with(|| Peer::new(now_ms));
    }

    /// Something came from the peer itself: it is up.
    pub fn on_heard(&mut self, peer: NodeId, now_ms: u64) {
        let known = self.peers.entry(peer).or_insert_with(|| Peer::new(now_ms));
        known.sign_ms = known.sign_ms.max(now_ms);
        let was_down = matches!(known.state, Health::Down { .. });
        known.state = Health::Up;
        if was_down || !known.heard {
            known.heard = true;
            self.push(Liveness::CameUp(peer));
        }
    }

    /// The peer's heartbeat advanced, as the peer or another member reports. An unknown peer counts
    /// as up: the first request will show whether it is.
    pub fn on_heartbeat(&mut self, peer: NodeId, now_ms: u64) {
        let known = self.peers.entry(peer).or_insert_with(|| Peer::new(now_ms));
        known.sign_ms = known.sign_ms.max(now_ms);
        if let Some(before_ms) = known.heartbeat_ms.replace(now_ms) {
            let interval_ms = now_ms.saturating_sub(before_ms).min(MAX_INTERVAL_MS);
            known.intervals_ms.push_back(interval_ms);
            if known.intervals_ms.len() > WINDOW {
                known.intervals_ms.pop_front();
            }
        }
    }

    /// A request to the peer certainly failed: it was not delivered, or the connection broke. (A
    /// full queue is no failure of the peer.) The first failure causes a probe; a failure after the
    /// probe makes the peer count as down.
    pub fn on_failure(&mut self, peer: NodeId, now_ms: u64) {
        let known = self.peers.entry(peer).or_insert_with(|| Peer::new(now_ms));
        match known.state {
            Health::Up => known.state = Health::Suspect { probes_ms: None },
            Health::Suspect { probes_ms: None } | Health::Down { .. } => {}
            Health::Suspect { probes_ms: Some(_) } => self.take_down(peer, now_ms),
        }
    }

    /// A request to the peer went unanswered. That only causes probes, however many requests there
    /// are: when a process pauses, all requests that are under way time out at the same moment.
    pub fn on_timeout(&mut self, peer: NodeId, now_ms: u64) {
        let known = self.peers.entry(peer).or_insert_with(|| Peer::new(now_ms));
        if matches!(known.state, Health::Up) {
            known.state = Health::Suspect { probes_ms: None };
        }
    }

    /// Whether requests should go to the peer. An unknown peer counts as up.
    pub fn is_up(&self, peer: NodeId) -> bool {
        let state = self.peers.get(&peer).map(|known| known.state);
        !matches!(state, Some(Health::Down { .. }))
    }

    /// Whether the peer has left probes unanswered for a while. It may only be slow, and counts as
    /// up, but a part that can ask another node should do so.
    pub fn is_silent(&self, peer: NodeId, now_ms: u64) -> bool {
        match self.peers.get(&peer).map(|known| known.state) {
            Some(Health::Suspect { probes_ms }) => {
                probes_ms.is_some_and(|(first_ms, _)| now_ms >= first_ms + PROBE_TIMEOUT_MS)
            }
            Some(Health::Down { .. }) => true,
            Some(Health::Up) | None => false,
        }
    }

    /// Whether any peer was heard since this process began.
    pub fn has_heard(&self) -> bool {
        self.peers.values().any(|peer| peer.heard)
    }

    /// When there was last a sign of life from any peer; none where there is no peer.
    pub fn last_sign_ms(&self) -> Option<u64> {
        self.peers.values().map(|peer| peer.sign_ms).max()
    }

    /// Decides about silences and unanswered probes. Call it every few dozen milliseconds.
    pub fn tick(&mut self, now_ms: u64) {
        let slept_ms = now_ms.saturating_sub(self.ticked_ms.unwrap_or(now_ms));
        self.ticked_ms = Some(now_ms);
        if slept_ms > OWN_PAUSE_MS {
            // Messages that peers sent meanwhile wait in a buffer: this node was silent, not the
            // peers.
            for peer in self.peers.values_mut() {
                peer.sign_ms += slept_ms;
                peer.heartbeat_ms = None;
                if let Health::Suspect { probes_ms } = &mut peer.state {
                    *probes_ms = None;
                }
            }
        }
        let expected_ms = self.expected_interval_ms;
        let lost: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| match peer.state {
                Health::Up => {
                    // The peer's past matters only for longer silences.
                    let silence_ms = now_ms.saturating_sub(peer.sign_ms);
                    silence_ms > FORGIVEN_PAUSE_MS
                        && silence_ms > peer.longest_silence_ms(expected_ms)
                }
                Health::Suspect { probes_ms } => {
                    probes_ms.is_some_and(|(first_ms, _)| now_ms >= first_ms + SUSPECTED_FOR_MS)
                }
                Health::Down { .. } => false,
            })
            .map(|(&node, _)| node)
            .collect();
        lost.into_iter().for_each(|node| self.take_down(node, now_ms));
    }

    /// The peers that should get a probe at this time; any answer makes them count as up. The
    /// detector assumes that the caller sends the probes.
    pub fn due_probes(&mut self, now_ms: u64) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (&node, peer) in &mut self.peers {
            match &mut peer.state {
                Health::Suspect { probes_ms }
                    if probes_ms
                        .is_none_or(|(_, last_ms)| now_ms >= last_ms + PROBE_TIMEOUT_MS) =>
                {
                    let first_ms = probes_ms.map_or(now_ms, |(first_ms, _)| first_ms);
                    *probes_ms = Some((first_ms, now_ms));
                    due.push(node);
                }
                Health::Down { next_probe_ms, backoff_ms } if *next_probe_ms <= now_ms => {
                    *next_probe_ms = now_ms + *backoff_ms;
                    *backoff_ms = (*backoff_ms * 2).min(PROBE_LONGEST_MS);
                    due.push(node);
                }
                _ => {}
            }
        }
        due
    }

    /// What changed since the last call, in order.
    pub fn events(&mut self) -> Vec<Liveness> {
        std::mem::take(&mut self.events)
    }

    /// The peer is not a member any more.
    pub fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    fn take_down(&mut self, peer: NodeId, now_ms: u64) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.state = Health::Down { next_probe_ms: now_ms, backoff_ms: PROBE_SHORTEST_MS };
            // The gap that follows says nothing about the peer's rhythm.
            known.heartbeat_ms = None;
            self.push(Liveness::WentDown(peer));
        }
    }

    /// Keeps only the last event of each peer, so that there are never more events than peers if no
    /// part takes them.
    fn push(&mut self, event: Liveness) {
        let node_of = |event: &Liveness| match *event {
            Liveness::CameUp(node) | Liveness::WentDown(node) => node,
        };
        let node = node_of(&event);
        self.events.retain(|earlier| node_of(earlier) != node);
        self.events.push(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(7);

    /// Ticks every 50 ms, with a heartbeat every second up to `until_ms`.
    fn beating(until_ms: u64) -> Detector {
        let mut detector = Detector::new(1_000);
        for now_ms in (0..=until_ms).step_by(50) {
            if now_ms.is_multiple_of(1_000) {
                detector.on_heartbeat(PEER, now_ms);
                detector.on_heard(PEER, now_ms);
            }
            detector.tick(now_ms);
            assert!(detector.is_up(PEER));
        }
        detector
    }

    /// The first tick at which the peer counts as down, if it is before `until_ms`.
    fn falls(detector: &mut Detector, from_ms: u64, until_ms: u64) -> Option<u64> {
        (from_ms..until_ms).step_by(50).find(|&now_ms| {
            detector.tick(now_ms);
            !detector.is_up(PEER)
        })
    }

    #[test]
    fn a_pause_is_forgiven_and_silence_is_not() {
        let mut detector = beating(60_000);
        assert_eq!(detector.events(), [Liveness::CameUp(PEER)]);
        assert_eq!(falls(&mut detector, 60_000, 62_900), None);
        let down_ms = falls(&mut detector, 62_900, 90_000).expect("silence is noticed");
        assert!((64_000..67_000).contains(&down_ms), "{down_ms}");
        assert_eq!(detector.events(), [Liveness::WentDown(PEER)]);
        // A report about the peer does not make it count as up; a message from it does, once.
        detector.on_heartbeat(PEER, 70_000);
        assert!(!detector.is_up(PEER));
        detector.on_heard(PEER, 70_000);
        detector.on_heard(PEER, 70_001);
        assert!(detector.is_up(PEER));
        assert_eq!(detector.events(), [Liveness::CameUp(PEER)]);
    }

    #[test]
    fn own_sleep_takes_nobody_down() {
        let mut detector = beating(10_000);
        detector.tick(60_000);
        assert!(detector.is_up(PEER));
        assert!(falls(&mut detector, 60_050, 80_000).is_some());
    }

    #[test]
    fn a_failed_request_and_a_failed_probe_take_it_down() {
        let mut detector = beating(1_000);
        detector.on_failure(PEER, 1_000);
        detector.on_failure(PEER, 1_000);
        assert!(detector.is_up(PEER), "the probe decides");
        assert_eq!(detector.due_probes(1_010), [PEER]);
        assert!(detector.due_probes(1_020).is_empty());
        detector.on_failure(PEER, 1_030);
        assert!(!detector.is_up(PEER));
    }

    #[test]
    fn an_answered_probe_clears_it_and_an_unanswered_one_does_not() {
        let mut detector = beating(1_000);
        detector.on_failure(PEER, 1_000);
        detector.due_probes(1_000);
        detector.on_heard(PEER, 1_005);
        assert_eq!(falls(&mut detector, 1_010, 2_000), None);
        detector.on_failure(PEER, 2_000);
        detector.due_probes(2_000);
        assert_eq!(detector.due_probes(2_450), []);
        assert!(!detector.is_silent(PEER, 2_450));
        assert_eq!(detector.due_probes(2_500), [PEER], "one may have been lost");
        assert!(detector.is_silent(PEER, 2_500) && detector.is_up(PEER));
        assert_eq!(falls(&mut detector, 2_000, 6_000), Some(4_500));
    }

    /// A process pauses for two seconds, and hundreds of requests to it time out. It counts as up
    /// again when the pause ends.
    #[test]
    fn requests_that_a_pause_makes_late_take_nobody_down() {
        let mut detector = beating(1_000);
        for late_ms in [1_500, 1_550, 1_600, 2_900] {
            detector.on_timeout(PEER, late_ms);
            detector.due_probes(late_ms);
            detector.tick(late_ms);
        }
        assert!(detector.is_up(PEER));
        detector.on_heard(PEER, 3_000);
        assert_eq!(falls(&mut detector, 3_000, 5_500), None);
    }

    #[test]
    fn probes_back_off_to_one_a_second() {
        let mut detector = beating(1_000);
        detector.on_failure(PEER, 1_000);
        detector.due_probes(1_000);
        detector.on_failure(PEER, 1_000);
        let probes: Vec<u64> = (1_000..8_000)
            .step_by(10)
            .filter(|&now_ms| !detector.due_probes(now_ms).is_empty())
            .collect();
        assert_eq!(probes[..5], [1_000, 1_100, 1_300, 1_700, 2_500]);
        assert!(probes[4..].windows(2).all(|pair| pair[1] - pair[0] == PROBE_LONGEST_MS));
    }
}
