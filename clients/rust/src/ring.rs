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

use crate::{Client, Reply, Request};

/// Interval between ring refreshes. Membership changes are rare, and a stale ring costs only a
/// forwarding hop.
const REFRESH: Duration = Duration::from_secs(60);
/// Refresh interval while an endpoint is suspected, so that it is used again soon after it
/// recovers.
const REFRESH_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Timeout for fetching the ring from one endpoint. A healthy node needs only milliseconds.
const PATIENCE: Duration = Duration::from_secs(3);

/// An item's position on the hash ring, independent of cluster membership.
#[derive(Clone, Debug)]
pub struct Home {
    /// The first 32 bits of the MD5 of the table name, a zero byte and the partition key.
    position: u32,
}

impl Home {
    pub fn of(table: &str, partition_key: &[u8]) -> Self {
        let mut hash = Md5::new();
        hash.update(table);
        hash.update([0]);
        hash.update(partition_key);
        let mut first = [0; 4];
        first.copy_from_slice(&hash.finalize()[..4]);
        Home { position: u32::from_be_bytes(first) }
    }

    /// Returns the partition of this position. `partitions` must be a power of two.
    fn partition(&self, partitions: usize) -> usize {
        let bits = partitions.checked_ilog2().unwrap_or(0);
        self.position.checked_shr(u32::BITS - bits).unwrap_or(0) as usize
    }
}

/// Response body of `GET /v1/cluster/ring`.
#[derive(Deserialize)]
struct Document {
    node: String,
    nodes: Vec<Named>,
    owners: Vec<Vec<usize>>,
}

#[derive(Deserialize)]
struct Named {
    node: String,
}

/// The client's cached copy of the hash ring.
#[derive(Default)]
pub struct Ring {
    /// For each partition, the endpoint indices of its primaries in preference order.
    owners: RwLock<Vec<Vec<usize>>>,
    /// The node name behind each endpoint, if known.
    names: Mutex<Vec<Option<String>>>,
    asked: Mutex<Option<Instant>>,
}

impl Ring {
    fn owners_of(&self, home: &Home) -> Vec<usize> {
        let owners = self.owners.read().unwrap_or_else(PoisonError::into_inner);
        let of = owners.get(home.partition(owners.len()));
        of.cloned().unwrap_or_default()
    }

    /// Returns true if a ring refresh is due, and resets the timer so that only one caller performs
    /// it.
    fn is_due(&self, has_failed: bool) -> bool {
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        let after = if has_failed { REFRESH_AFTER_FAILURE } else { REFRESH };
        let is_due = asked.is_none_or(|asked| asked.elapsed() >= after);
        if is_due {
            *asked = Some(Instant::now());
        }
        is_due
    }

    /// Returns the node name behind each endpoint, if known.
    fn names(&self, count: usize) -> Vec<Option<String>> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.resize(count, None);
        names.clone()
    }

    /// Replaces the cached ring and node names.
    fn learn(&self, ring: &Document, names: Vec<Option<String>>) {
        let owners = by_endpoint(ring, &names);
        *self.owners.write().unwrap_or_else(PoisonError::into_inner) = owners;
        *self.names.lock().unwrap_or_else(PoisonError::into_inner) = names;
    }
}

/// Maps each partition's primaries to endpoint indices, skipping nodes without an endpoint.
fn by_endpoint(ring: &Document, names: &[Option<String>]) -> Vec<Vec<usize>> {
    let is_at = |node: &Named| {
        let mut names = names.iter();
        names.position(|name| name.as_ref() == Some(&node.node))
    };
    let places: Vec<Option<usize>> = ring.nodes.iter().map(is_at).collect();
    let known = |owner: &usize| places.get(*owner).copied().flatten();
    let owners = ring.owners.iter();
    let owners: Vec<Vec<usize>> =
        owners.map(|owners| owners.iter().filter_map(known).collect()).collect();
    match owners.len().is_power_of_two() {
        true => owners,
        false => Vec::new(),
    }
}

impl Client {
    /// Returns all endpoint indices in the order to try them: the item's primaries first and
    /// suspected endpoints last.
    pub(crate) fn order(&self, request: &Request) -> Vec<usize> {
        let inner = &*self.inner;
        let count = inner.endpoints.len();
        let first = self.preferred();
        let mut order = Vec::with_capacity(count);
        if let Some(home) = &request.home {
            order = inner.ring.owners_of(home);
        }
        for place in (first..first + count).map(|turn| turn % count) {
            if !order.contains(&place) {
                order.push(place);
            }
        }
        order.sort_by_key(|place| inner.standing.is_avoided(*place));
        order
    }

    /// Starts a background ring refresh if one is due.
    pub(crate) fn learn_if_due(&self) {
        let inner = &*self.inner;
        if inner.endpoints.len() > 1 && inner.ring.is_due(inner.standing.is_any_avoided()) {
            let client = self.clone();
            tokio::spawn(async move { client.learn().await });
        }
    }

    /// Fetches the ring from every endpoint that is unidentified or suspected, or from the
    /// preferred endpoint if there are none.
    async fn learn(&self) {
        let (ring, standing) = (&self.inner.ring, &self.inner.standing);
        let mut names = ring.names(self.inner.endpoints.len());
        let is_open = |place: &usize| names[*place].is_none() || standing.is_avoided(*place);
        let mut open: Vec<usize> = (0..names.len()).filter(is_open).collect();
        if open.is_empty() {
            open.push(self.preferred());
        }
        let mut newest = None;
        for place in open {
            let request = Request::get("/v1/cluster/ring");
            let answer = timeout(PATIENCE, self.send_to(place, &request, None)).await;
            let Ok(Ok(reply)) = answer else {
                // Forget the name, because a different node may come up at this address.
                names[place] = None;
                standing.failed(place, Instant::now());
                continue;
            };
            if !is_busy(&reply) {
                standing.answered(place, Instant::now(), None);
            }
            let said = reply.status.is_success().then(|| reply.json::<Document>());
            if let Some(Ok(document)) = said {
                names[place] = Some(document.node.clone());
                newest = Some(document);
            }
        }
        if let Some(document) = newest {
            ring.learn(&document, names);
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
    fn items_lie_where_nodes_say() {
        // The position comes from `printf 'profiles\0alice' | md5sum`.
        let home = Home::of("profiles", b"alice");
        assert_eq!(home.position, POSITION);
        assert_eq!(home.partition(256), POSITION as usize >> 24);
        assert_eq!(home.partition(2), POSITION as usize >> 31);
        assert_eq!((home.partition(1), home.partition(0)), (0, 0));
    }

    #[test]
    fn owners_are_found_among_endpoints() {
        let document = Document {
            node: "c".to_owned(),
            nodes: ["a", "b", "c"].map(|node| Named { node: node.to_owned() }).into(),
            owners: vec![vec![0, 1], vec![2, 0]],
        };
        // The second endpoint did not respond, so node b has no known endpoint.
        let names = ["c", "", "a"].map(|name| (!name.is_empty()).then(|| name.to_owned()));
        assert_eq!(by_endpoint(&document, &names), [vec![2], vec![0, 2]]);
    }
}
