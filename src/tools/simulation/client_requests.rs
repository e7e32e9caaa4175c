//! Client requests and their deadlines.
//!
//! A node that resumes after a pause handles queued requests as the server does, taking their age
//! into account. A write that reaches the store after its client has timed out is an invariant
//! violation.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, RingPosition};
use kinfold_causality::planted_bugs::is_planted;
use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_protocol::effect::{Input, RequestId, StoreRequest};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use kinfold_protocol::planted_bugs::PlantedBug;
use kinfold_protocol::replica::{ClientWrite, Mutation};

use crate::coverage::Check;
use crate::{NodeEvent, SimEvent, Simulation, trace};

/// How long after the client's deadline a write may still start. Covers clock drift and pauses too
/// short for a node to detect.
const DEADLINE_GRACE_MS: u64 = PAUSE_THRESHOLD_MS + 10;

/// The time at which each write's client times out, keyed by the written value, which is unique per
/// write.
#[derive(Debug, Default)]
pub(super) struct WriteDeadlines {
    deadline_by_value: BTreeMap<Bytes, u64>,
}

impl WriteDeadlines {
    fn register(&mut self, item_request: &ItemRequest, now_ms: u64) {
        if let ItemOperation::Put { value, .. } = &item_request.operation {
            let deadline_ms = now_ms + item_request.timeout_ms;
            let latest_deadline_ms = self.deadline_by_value.entry(value.clone()).or_default();
            *latest_deadline_ms = deadline_ms.max(*latest_deadline_ms);
        }
    }

    /// Returns how far a write is past its deadline and grace period, or `None` if it is on time or
    /// unknown.
    fn overdue_ms(&self, write: &ClientWrite, now_ms: u64) -> Option<u64> {
        let deadline_ms = self.deadline_by_value.get(write.value.as_ref()?)?;
        now_ms.checked_sub(deadline_ms + DEADLINE_GRACE_MS)
    }
}

/// Creates a put of a `text/plain` value.
pub(super) fn put_text(client_context: Context, value: Bytes) -> ItemOperation {
    let content_type = "text/plain".into();
    ItemOperation::Put { client_context, value, content_type, return_item: false }
}

impl Simulation {
    /// Sends an item request to a node. The closure customizes the default request, which reads the
    /// unmerged siblings and has quorums `r = w = 2`.
    pub fn send_request(
        &mut self,
        node: usize,
        table: &str,
        key: &[u8],
        customize_request: impl FnOnce(ItemRequest) -> ItemRequest,
    ) -> RequestId {
        let id = self.next_request_id();
        let Some(machine) = &self.nodes[node].machine else {
            // The node is down, so the request never gets a response.
            return id;
        };
        let (Some(table), Some(ring)) = (machine.tables().get(table).cloned(), machine.ring())
        else {
            return id;
        };
        let position = RingPosition::from_key(&table.name, key);
        let item = customize_request(ItemRequest {
            table: table.id,
            partition: ring.partition(position),
            key: ItemKey::new(table.id, key, None),
            operation: ItemOperation::Get { raw: true },
            r: 2,
            w: 2,
            strict_quorum: false,
            timeout_ms: 1_000,
            idempotency: None,
            expires: Default::default(),
        });
        if let Some(tracer) = &mut self.tracer {
            tracer.on_request(id, &item.key);
            let (r, w, strict_label) =
                (item.r, item.w, if item.strict_quorum { ", strict" } else { "" });
            let operation = trace::describe_operation(&item.operation);
            let text = format!("n{node} receives {operation} (r={r}, w={w}{strict_label})");
            tracer.record(self.now_ms, Some(&item.key), text);
        }
        self.write_deadlines.register(&item, self.now_ms);
        let sent_at_ms = self.now_ms;
        let sim_node = &mut self.nodes[node];
        if let Some(buffered_events) = &mut sim_node.paused_events {
            let event = SimEvent::ClientRequest { request: id, item: Box::new(item), sent_at_ms };
            buffered_events.push(NodeEvent { node, incarnation: sim_node.incarnation, event });
            return id;
        }
        self.step(node, Input::Client { request: id, item });
        id
    }

    /// Handles a request that arrived while the node was paused. Rejects writes that have waited
    /// too long.
    pub(super) fn on_delayed_request(
        &mut self,
        node: usize,
        request: RequestId,
        item: ItemRequest,
        sent_at_ms: u64,
    ) {
        let is_stale = self.now_ms >= sent_at_ms + PAUSE_THRESHOLD_MS;
        if is_stale && !item.operation.is_read() && !is_planted(PlantedBug::ProcessPauseIgnored) {
            let rejection = Rejection::NotReady("the node was paused".to_owned());
            self.responses.insert(request, Response::Rejected(rejection));
            return;
        }
        self.step(node, Input::Client { request, item });
    }

    /// Reports a violation if a store request starts a write whose client has already timed out.
    pub(super) fn check_write_deadline(&mut self, request: &StoreRequest) {
        let StoreRequest::Update { key, mutation, .. } = request else {
            return;
        };
        let Mutation::Write { write, .. } = mutation else {
            return;
        };
        self.coverage.record(Check::WriteDeadline);
        if let Some(late_ms) = self.write_deadlines.overdue_ms(write, self.now_ms) {
            let key: ItemKey = key.clone();
            self.report_violation(10, Some(&key), || {
                format!("a write started {late_ms} ms after its client timed out")
            });
        }
    }
}
