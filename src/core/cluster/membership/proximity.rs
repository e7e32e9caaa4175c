//! How far away each peer is: its zone, and the round-trip times that gossip measures.

use kinfold_causality::id::NodeId;

use super::Membership;
use super::clock::CLOCK_SAMPLES;

/// Number of recent round trips whose minimum is the estimate for a peer in another zone. Enough to
/// ignore outliers, and few enough to follow a change of route.
const CROSS_ZONE_SAMPLES: usize = 3;
/// The fixed hedge delays and timeouts already allow for round trips shorter than this.
const MIN_ROUND_TRIP_MS: u64 = 20;
/// A longer round trip indicates a stall, not distance, and must not disable hedging.
const MAX_ROUND_TRIP_MS: u64 = 1_000;
/// Number of round trips allowed per request. A large value or a digest mismatch needs a second.
const ROUND_TRIPS_PER_REQUEST: u64 = 2;

impl Membership {
    /// Returns whether `node` is a member in this node's zone.
    pub fn is_in_local_zone(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.zone == self.identity.zone)
    }

    /// Returns the time to add to a hedge delay or timeout for the network latency to `node`.
    /// Returns 0 on a local network.
    pub fn latency_allowance_ms(&self, node: NodeId) -> u64 {
        match self.round_trip_us(node).unwrap_or(0) / 1_000 {
            ..MIN_ROUND_TRIP_MS => 0,
            round_trip_ms => ROUND_TRIPS_PER_REQUEST * round_trip_ms.min(MAX_ROUND_TRIP_MS),
        }
    }

    /// Estimates the round-trip time to `node`, or returns `None` if there are too few samples.
    fn round_trip_us(&self, node: NodeId) -> Option<u64> {
        let samples = |node| self.peer_clocks.get(&node).map(|clock| clock.round_trips_us());
        if self.is_in_local_zone(node) {
            // Within a zone, a slow response usually means overload, which hedging should bypass.
            // Accept the latency as normal only after a full window of samples.
            return samples(node).filter(|samples| samples.len() == CLOCK_SAMPLES)?.min();
        }
        let estimate = |node| samples(node)?.take(CROSS_ZONE_SAMPLES).min();
        // Gossip picks peers at random. Assume the longest known distance until it picks this one.
        estimate(node).or_else(|| self.peers().filter_map(|peer| estimate(peer.node)).max())
    }
}
