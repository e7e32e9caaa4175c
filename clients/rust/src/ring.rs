//! Routes requests directly to an item's primaries. This saves a forwarding hop, which halved
//! latency in the Dynamo paper (section 6.4).
//!
//! Guarantees: no request waits for the ring or fails without it, and only the configured endpoints
//! are used. Behind a load balancer, nodes forward requests as usual.

use std::sync::{Mutex, PoisonError, RwLock};
use std::time::Duration;

use hyper::StatusCode;
use md5::{Digest, Md5};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use crate::endpoint_health::{MIN_DEMOTION, QuorumFailures};
use crate::{Client, Reply, Request};

/// Interval between ring refreshes. Membership changes are rare, and a stale ring costs only a
/// forwarding hop.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between hash ring refreshes while an endpoint is suspected to be down or is demoted, so
/// that it is used again soon after it recovers.
const REFRESH_INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Timeout for fetching the ring from one endpoint. A healthy node needs only milliseconds.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// An item's position on the hash ring, independent of cluster membership.
#[derive(Clone, Debug)]
pub struct RingPosition {
    /// The first 32 bits of the MD5 of the table name, a zero byte and the partition key.
    position: u32,
}

impl RingPosition {
    pub fn of(table: &str, partition_key: &[u8]) -> Self {
        let mut hash = Md5::new();
        hash.update(table);
        hash.update([0]);
        hash.update(partition_key);
        let mut hash_prefix = [0; 4];
        hash_prefix.copy_from_slice(&hash.finalize()[..4]);
        RingPosition { position: u32::from_be_bytes(hash_prefix) }
    }

    /// Returns the partition of this position. `partitions` must be a power of two.
    fn partition(&self, partitions: usize) -> usize {
        let bits = partitions.checked_ilog2().unwrap_or(0);
        self.position.checked_shr(u32::BITS - bits).unwrap_or(0) as usize
    }
}

/// Response body of `GET /v1/cluster/ring`.
#[derive(Deserialize)]
struct RingResponse {
    node: String,
    nodes: Vec<RingNode>,
    owners: Vec<Vec<usize>>,
}

#[derive(Deserialize)]
struct RingNode {
    node: String,
}

/// The client's cached copy of the hash ring.
#[derive(Default)]
pub struct RingCache {
    /// For each partition, the endpoint indices of its primaries in preference order.
    primaries: RwLock<Vec<Vec<usize>>>,
    /// The node name behind each endpoint, if known.
    node_names: Mutex<Vec<Option<String>>>,
    last_refresh: Mutex<Option<Instant>>,
}

impl RingCache {
    fn primaries_of(&self, position: &RingPosition) -> Vec<usize> {
        let primaries = self.primaries.read().unwrap_or_else(PoisonError::into_inner);
        let endpoints = primaries.get(position.partition(primaries.len()));
        endpoints.cloned().unwrap_or_default()
    }

    /// Returns true if a ring refresh is due, and resets the timer so that only one caller performs
    /// it.
    fn claim_refresh(&self, has_failed: bool) -> bool {
        let mut last_refresh = self.last_refresh.lock().unwrap_or_else(PoisonError::into_inner);
        let interval = if has_failed { REFRESH_INTERVAL_AFTER_FAILURE } else { REFRESH_INTERVAL };
        let is_due = last_refresh.is_none_or(|last_refresh| last_refresh.elapsed() >= interval);
        if is_due {
            *last_refresh = Some(Instant::now());
        }
        is_due
    }

    /// Returns the node name behind each endpoint, if known.
    fn node_names(&self, count: usize) -> Vec<Option<String>> {
        let mut node_names = self.node_names.lock().unwrap_or_else(PoisonError::into_inner);
        node_names.resize(count, None);
        node_names.clone()
    }

    /// Replaces the cached ring and node names.
    fn update(&self, ring: &RingResponse, node_names: Vec<Option<String>>) {
        let primaries = primaries_by_partition(ring, &node_names);
        *self.primaries.write().unwrap_or_else(PoisonError::into_inner) = primaries;
        *self.node_names.lock().unwrap_or_else(PoisonError::into_inner) = node_names;
    }
}

/// Maps each partition's primaries to endpoint indices, skipping nodes without an endpoint.
fn primaries_by_partition(ring: &RingResponse, node_names: &[Option<String>]) -> Vec<Vec<usize>> {
    let endpoint_of = |node: &RingNode| {
        let mut node_names = node_names.iter();
        node_names.position(|name| name.as_ref() == Some(&node.node))
    };
    let endpoint_indices: Vec<Option<usize>> = ring.nodes.iter().map(endpoint_of).collect();
    let to_endpoint = |primary: &usize| endpoint_indices.get(*primary).copied().flatten();
    let primaries = ring.owners.iter();
    let primaries: Vec<Vec<usize>> =
        primaries.map(|primaries| primaries.iter().filter_map(to_endpoint).collect()).collect();
    if primaries.len().is_power_of_two() { primaries } else { Vec::new() }
}

impl Client {
    /// Returns all endpoint indices in the order to try them: the item's primaries or the feed's
    /// endpoint first, and last those that are demoted, failed to reach a quorum for this request,
    /// or are suspected.
    pub(crate) fn endpoint_order(
        &self,
        request: &Request,
        quorum_failures: &QuorumFailures,
    ) -> Vec<usize> {
        let inner = &*self.inner;
        let count = inner.endpoints.len();
        let first = match &request.feed_table {
            Some(table) => inner.feed_endpoints.get(table),
            None => self.preferred_endpoint(),
        };
        let mut order = Vec::with_capacity(count);
        if let Some(position) = &request.ring_position {
            order = inner.ring.primaries_of(position);
        }
        for endpoint_index in (first..first + count).map(|index| index % count) {
            if !order.contains(&endpoint_index) {
                order.push(endpoint_index);
            }
        }
        // Read each endpoint's health once, because other calls may change it during the sort.
        order.sort_by_cached_key(|index| {
            let is_avoided = quorum_failures.contains(index) || request.avoid.contains(index);
            (
                inner.health.is_suspected(*index),
                is_avoided,
                inner.health.demoted_at(*index).is_some(),
            )
        });
        order
    }

    /// Starts a background ring refresh if one is due.
    pub(crate) fn refresh_ring_if_due(&self) {
        let inner = &*self.inner;
        let has_failed = || inner.health.is_any_suspected() || inner.health.is_any_demoted();
        if inner.endpoints.len() > 1 && inner.ring.claim_refresh(has_failed()) {
            let client = self.clone();
            tokio::spawn(crate::simulated::inherit(async move {
                client.refresh_ring().await;
                client.restore_ready_endpoints(Instant::now()).await;
            }));
        }
    }

    /// Ends each demotion that has lasted [`MIN_DEMOTION`] at `now` if the node reports ready.
    pub(crate) async fn restore_ready_endpoints(&self, now: Instant) {
        let health = &self.inner.health;
        for endpoint_index in 0..self.inner.endpoints.len() {
            let demoted_at = health.demoted_at(endpoint_index);
            let Some(demoted_at) = demoted_at.filter(|since| now >= *since + MIN_DEMOTION) else {
                continue;
            };
            let request = Request::get("/readyz");
            let response =
                timeout(FETCH_TIMEOUT, self.send_to(endpoint_index, &request, None)).await;
            // Accept a 4xx, because a proxy may not expose this route.
            if matches!(response, Ok(Ok(reply)) if !reply.status.is_server_error()) {
                health.restore(endpoint_index, demoted_at);
            }
        }
    }

    /// Fetches the hash ring from every endpoint whose node name is unknown or that is suspected to
    /// be down. If there is no such endpoint and none is demoted, asks the preferred endpoint.
    async fn refresh_ring(&self) {
        let (ring, health) = (&self.inner.ring, &self.inner.health);
        let mut node_names = ring.node_names(self.inner.endpoints.len());
        let needs_query = |endpoint_index: &usize| {
            node_names[*endpoint_index].is_none() || health.is_suspected(*endpoint_index)
        };
        let mut endpoints_to_query: Vec<usize> =
            (0..node_names.len()).filter(needs_query).collect();
        if endpoints_to_query.is_empty() && !health.is_any_demoted() {
            endpoints_to_query.push(self.preferred_endpoint());
        }
        let mut latest_ring = None;
        for endpoint_index in endpoints_to_query {
            let request = Request::get("/v1/cluster/ring");
            let response =
                timeout(FETCH_TIMEOUT, self.send_to(endpoint_index, &request, None)).await;
            let Ok(Ok(reply)) = response else {
                // Forget this endpoint's node name, because a different node may come up at the
                // same address.
                node_names[endpoint_index] = None;
                health.record_failure(endpoint_index, Instant::now());
                continue;
            };
            if !is_busy(&reply) {
                health.record_response(endpoint_index, Instant::now(), None);
            }
            let parsed = reply.status.is_success().then(|| reply.json::<RingResponse>());
            if let Some(Ok(document)) = parsed {
                node_names[endpoint_index] = Some(document.node.clone());
                latest_ring = Some(document);
            }
        }
        if let Some(document) = latest_ring {
            ring.update(&document, node_names);
        }
    }
}

/// Returns true if the node or its proxy is temporarily unable to serve requests.
fn is_busy(reply: &Reply) -> bool {
    matches!(reply.status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: u32 = 0x32e3_d9c4;

    #[test]
    fn ring_position_matches_server_hash() {
        // The position comes from `printf 'profiles\0alice' | md5sum`.
        let position = RingPosition::of("profiles", b"alice");
        assert_eq!(position.position, POSITION);
        assert_eq!(position.partition(256), POSITION as usize >> 24);
        assert_eq!(position.partition(2), POSITION as usize >> 31);
        assert_eq!((position.partition(1), position.partition(0)), (0, 0));
    }

    #[test]
    fn primaries_map_to_endpoint_indices() {
        let document = RingResponse {
            node: "c".to_owned(),
            nodes: ["a", "b", "c"].map(|node| RingNode { node: node.to_owned() }).into(),
            owners: vec![vec![0, 1], vec![2, 0]],
        };
        // The second endpoint did not respond, so node b has no known endpoint.
        let node_names = ["c", "", "a"].map(|name| (!name.is_empty()).then(|| name.to_owned()));
        assert_eq!(primaries_by_partition(&document, &node_names), [vec![2], vec![0, 2]]);
    }
}
