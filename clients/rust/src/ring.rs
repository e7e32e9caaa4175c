//! Finds the endpoints that own an item: a request that goes to one of them need not be forwarded,
//! which halved latencies in the Dynamo paper (section 6.4).
//!
//! Promises: no request waits for the ring or fails without it; only endpoints that the client was
//! given are used. A load balancer hides the nodes, and requests then go the usual way.

use std::sync::{Mutex, PoisonError, RwLock};
use std::time::Duration;

use hyper::StatusCode;
use md5::{Digest, Md5};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use crate::{Client, Reply, Request};

/// How often the client asks for the ring: nodes join and leave rarely, and with an old ring
/// requests are only forwarded.
const REFRESH: Duration = Duration::from_secs(60);
/// How often it asks while an endpoint does not answer: the endpoint should be used soon after it
/// is back, and a small request a second costs nothing.
const REFRESH_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// How long an endpoint may take to answer: a live node takes milliseconds.
const PATIENCE: Duration = Duration::from_secs(3);

/// The position of an item on the ring, which does not depend on the cluster.
#[derive(Clone, Debug)]
pub struct Home {
    /// The start of the MD5 of the table's name, a zero and the partition key.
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

    /// The item's partition; `partitions` is a power of two.
    fn partition(&self, partitions: usize) -> usize {
        let bits = partitions.checked_ilog2().unwrap_or(0);
        self.position.checked_shr(u32::BITS - bits).unwrap_or(0) as usize
    }
}

/// The answer to `GET /v1/cluster/ring`.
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

/// What a client knows of the ring.
#[derive(Default)]
pub struct Ring {
    /// By partition, the places of the endpoints that own it, the preferred one first.
    owners: RwLock<Vec<Vec<usize>>>,
    /// The names of the endpoints' nodes, as far as they have said them.
    names: Mutex<Vec<Option<String>>>,
    asked: Mutex<Option<Instant>>,
}

impl Ring {
    fn owners_of(&self, home: &Home) -> Vec<usize> {
        let owners = self.owners.read().unwrap_or_else(PoisonError::into_inner);
        let of = owners.get(home.partition(owners.len()));
        of.cloned().unwrap_or_default()
    }

    /// Whether it is time to ask for the ring. Only one caller gets true.
    fn is_due(&self, has_failed: bool) -> bool {
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        let after = if has_failed { REFRESH_AFTER_FAILURE } else { REFRESH };
        let is_due = asked.is_none_or(|asked| asked.elapsed() >= after);
        if is_due {
            *asked = Some(Instant::now());
        }
        is_due
    }

    /// The known names, one for each endpoint.
    fn names(&self, count: usize) -> Vec<Option<String>> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.resize(count, None);
        names.clone()
    }

    /// Stores the ring and the names of the endpoints' nodes.
    fn learn(&self, ring: &Document, names: Vec<Option<String>>) {
        let owners = by_endpoint(ring, &names);
        *self.owners.write().unwrap_or_else(PoisonError::into_inner) = owners;
        *self.names.lock().unwrap_or_else(PoisonError::into_inner) = names;
    }
}

/// The owners of each partition as indices of endpoints, which have these names.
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
    /// The indices of all endpoints, in the order in which to try them: owners of the item first,
    /// and those that do not answer last.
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

    /// Asks for the ring in the background, when it is time.
    pub(crate) fn learn_if_due(&self) {
        let inner = &*self.inner;
        if inner.endpoints.len() > 1 && inner.ring.is_due(inner.standing.is_any_avoided()) {
            let client = self.clone();
            tokio::spawn(async move { client.learn().await });
        }
    }

    /// Asks the endpoints whose name is unknown, or which may be down. If there are none, it asks a
    /// single endpoint whether the ring has changed.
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
                // Another node may come back at this endpoint.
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

/// Whether a node, or a proxy in front of it, cannot serve requests at the moment.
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
        // The second endpoint gave no answer, and the client has no endpoint for b.
        let names = ["c", "", "a"].map(|name| (!name.is_empty()).then(|| name.to_owned()));
        assert_eq!(by_endpoint(&document, &names), [vec![2], vec![0, 2]]);
    }
}
