//! Client requests on strict tables, Raft group health, and leadership transfer at shutdown.
//!
//! Guarantees: every request gets exactly one response. A write interrupted by shutdown is reported
//! as possibly applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Node, lock};
use crate::protocol::effect::{Input, RequestId};
use crate::protocol::groups::StrictItem;
use crate::protocol::groups::StrictLook;
use crate::protocol::id::NodeId;
use crate::protocol::strict::groups::Poor;
use crate::protocol::strict::request::{Refusal, Response};

/// Maximum wait for Raft leadership transfers at shutdown. Far more than they need, but short
/// compared with the grace period for in-flight requests.
const HAND_OVER: Duration = Duration::from_secs(2);
/// Interval between checks for the completion of a status query or leadership transfer.
const LOOK: Duration = Duration::from_millis(5);

/// Safety timeout for a cluster-wide status query. The state machine normally completes it within a
/// second.
const LOOK_AROUND: Duration = Duration::from_secs(3);

/// Cluster-wide availability and replication status of strict tables.
#[derive(Clone, Debug, Default)]
pub struct StrictView {
    /// The reason that strict tables are not ready yet, or `None` if they are.
    pub not_ready: Option<String>,
    /// The partitions that clients can neither read nor write.
    pub unusable: Lacking,
    /// The partitions with too few healthy replicas, including the unavailable ones.
    pub short: Lacking,
}

/// Partitions with missing replicas, and the nodes responsible.
#[derive(Clone, Debug, Default)]
pub struct Lacking {
    pub partitions: Vec<u32>,
    /// Names of the replica nodes that are down.
    pub away: BTreeSet<Arc<str>>,
    /// Names of the replica nodes that are up, but have lost their data or are still receiving a
    /// snapshot.
    pub empty: BTreeSet<Arc<str>>,
}

impl Lacking {
    fn add(&mut self, poor: &Poor, name_of: impl Fn(&NodeId) -> Arc<str>) {
        self.partitions.push(poor.partition.0);
        self.away.extend(poor.away.iter().map(&name_of));
        self.empty.extend(poor.empty.iter().map(&name_of));
    }
}

fn shuts_down() -> Response {
    Response::Refused(Refusal::NotReady("it is shutting down".to_owned()))
}

impl Node {
    /// Starts a request on a strict table immediately, and returns a future for its response.
    pub fn strict(&self, item: StrictItem) -> impl Future<Output = Response> + use<> {
        let answer = (!self.draining.load(Ordering::Relaxed)).then(|| {
            let (asked, answer) = self.expect_strict(item);
            self.begin(asked);
            answer
        });
        async move {
            match answer {
                Some(answer) => answer.await,
                None => shuts_down(),
            }
        }
    }

    /// Executes strict requests as a batch that shares network messages and commits. Returns the
    /// responses in request order.
    pub async fn stricts(&self, items: Vec<StrictItem>) -> Vec<Response> {
        if self.draining.load(Ordering::Relaxed) {
            return items.iter().map(|_| shuts_down()).collect();
        }
        let items = items.into_iter();
        let (asked, answers): (Vec<Input>, Vec<_>) =
            items.map(|item| self.expect_strict(item)).unzip();
        if !asked.is_empty() {
            self.step_all(asked);
        }
        let mut told = Vec::with_capacity(answers.len());
        for answer in answers {
            told.push(answer.await);
        }
        told
    }

    /// Assigns a request id, and returns the state machine input and a future for the response.
    fn expect_strict(&self, item: StrictItem) -> (Input, impl Future<Output = Response> + use<>) {
        let is_read = item.ask.is_read();
        let request = RequestId(self.next_request.fetch_add(1, Ordering::Relaxed));
        let (client, response) = oneshot::channel();
        lock(&self.strict).insert(request, client);
        let answer = async move {
            match response.await {
                Ok(response) => response,
                Err(_) if is_read => shuts_down(),
                Err(_) => Response::Refused(Refusal::QuorumUnmet { may_be_done: true }),
            }
        };
        let item = Box::new(item);
        (Input::Strict { request, item }, answer)
    }

    /// Completes a strict request. The response is discarded if the client has disconnected.
    pub(super) fn tell_strict(&self, request: RequestId, response: Response) {
        if let Some(client) = lock(&self.strict).remove(&request) {
            let _gone = client.send(response);
        }
    }

    /// Returns the effective replication factor of strict tables, limited by the node count, and
    /// the configured one.
    pub fn strict_copies(&self) -> (u32, u32) {
        let machine = self.machine.lock();
        let Some(layout) = machine.membership().layout() else {
            return (1, 1);
        };
        let nodes = u32::try_from(layout.nodes().len()).unwrap_or(u32::MAX);
        (layout.replicas().min(nodes), layout.replicas())
    }

    /// Queries all nodes for the health of their Raft groups. Returns `None` if there are no strict
    /// tables or the query times out.
    pub async fn strict_view(&self) -> Option<StrictView> {
        let (look, effects) = self.machine.lock().look_at_strict(self.ports.clock.now());
        self.perform(effects);
        let look = match look {
            StrictLook::Nothing => return None,
            StrictLook::NotReady(why) => {
                let not_ready = Some(why);
                return Some(StrictView { not_ready, ..StrictView::default() });
            }
            StrictLook::Asked(look) => look,
        };
        let seen = async {
            loop {
                if let Some(view) = self.strict_seen(look) {
                    return view;
                }
                tokio::time::sleep(LOOK).await;
            }
        };
        // The query completes quickly unless the node is shutting down.
        tokio::time::timeout(LOOK_AROUND, seen).await.ok()
    }

    /// Returns the result of a status query with node names resolved, or `None` while it is in
    /// progress.
    fn strict_seen(&self, look: u64) -> Option<StrictView> {
        let machine = self.machine.lock();
        let name_of = |node: &NodeId| {
            let member = machine.membership().member(*node);
            member.map_or_else(|| Arc::from(node.to_string()), |member| member.name.clone())
        };
        let mut view = StrictView::default();
        for poor in machine.strict_seen(look)? {
            view.short.add(poor, name_of);
            if !poor.is_usable {
                view.unusable.add(poor, name_of);
            }
        }
        Some(view)
    }

    /// Transfers leadership of this node's Raft groups before shutdown, so that clients need not
    /// wait for elections (Ongaro's thesis, §3.10).
    pub async fn hand_over(&self) {
        let effects = {
            let mut machine = self.machine.lock();
            machine.hand_over(self.ports.clock.now())
        };
        self.perform(effects);
        let handed_over = async {
            while !self.machine.lock().has_handed_over() {
                tokio::time::sleep(LOOK).await;
            }
        };
        if tokio::time::timeout(HAND_OVER, handed_over).await.is_err() {
            tracing::warn!("no other node took over strict tables within {HAND_OVER:?}");
        }
    }
}
