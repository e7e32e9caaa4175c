//! Requests of clients for strict tables, and what becomes of these tables when the node stops.
//!
//! Promises: each request is answered once, also when the node ends before it is carried out; a
//! write is then answered as perhaps done.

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

/// How long a stopping node waits until others lead its groups: many times what that takes, and
/// little beside the time that requests in hand get.
const HAND_OVER: Duration = Duration::from_secs(2);
/// How often it looks.
const LOOK: Duration = Duration::from_millis(5);

/// How long a look at the whole cluster may take: the machine ends it after a second.
const LOOK_AROUND: Duration = Duration::from_secs(3);

/// How strict tables are in the whole cluster.
#[derive(Clone, Debug, Default)]
pub struct StrictView {
    /// Why they cannot be used yet; none if they can.
    pub not_ready: Option<String>,
    /// The partitions that clients can neither read nor write.
    pub unusable: Lacking,
    /// Those that have fewer copies than they should, with the unusable ones.
    pub short: Lacking,
}

/// Partitions that lack copies, and the nodes whose copies are missed.
#[derive(Clone, Debug, Default)]
pub struct Lacking {
    pub partitions: Vec<u32>,
    /// Nodes that are away.
    pub away: BTreeSet<Arc<str>>,
    /// Nodes that are there, and are being filled or have lost their copies.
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
    /// Carries out a client's request for an item of a strict table, as [`Node::item`] does.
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

    /// Carries out several requests, whose messages and commits are shared. The answers come in
    /// their order.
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

    /// Registers a request, and returns what waits for its answer.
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

    /// Answers a client, which may have gone.
    pub(super) fn tell_strict(&self, request: RequestId, response: Response) {
        if let Some(client) = lock(&self.strict).remove(&request) {
            let _gone = client.send(response);
        }
    }

    /// How many copies the items of strict tables have at present, and how many they should have.
    pub fn strict_copies(&self) -> (u32, u32) {
        let machine = self.machine.lock();
        let Some(layout) = machine.membership().layout() else {
            return (1, 1);
        };
        let nodes = u32::try_from(layout.nodes().len()).unwrap_or(u32::MAX);
        (layout.replicas().min(nodes), layout.replicas())
    }

    /// How strict tables are in the whole cluster, which asks the other nodes; none if there are none.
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
        // It ends at once, unless the node is about to stop.
        tokio::time::timeout(LOOK_AROUND, seen).await.ok()
    }

    /// What a look found, with the nodes' names; none while it is under way.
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

    /// Has other nodes lead what this one leads of strict tables, so that clients there go on at
    /// once when it stops.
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
