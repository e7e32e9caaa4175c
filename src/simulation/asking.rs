//! Client requests and their deadlines.
//!
//! A node that resumes after a pause handles queued requests as the server does, taking their age
//! into account. A write that reaches the store after its client has timed out is an invariant
//! violation.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::coverage::Check;
use super::{Event, World, trace};
use crate::protocol::effect::StoreRequest;
use crate::protocol::effect::{Input, RequestId};
use crate::protocol::id::{ItemKey, Position};
use crate::protocol::message::{Ask, ItemRequest, Refusal, Response};
use crate::protocol::replica::{Draft, Mutation};
use crate::protocol::sabotage::{Variant, broken};
use crate::protocol::time::STANDSTILL_MS;

/// How long after the client's deadline a write may still start. Covers clock drift and pauses too
/// short for a node to detect.
const GRACE_MS: u64 = STANDSTILL_MS + 10;

/// The client deadline of each write, keyed by its unique value.
#[derive(Debug, Default)]
pub(super) struct Patience {
    until_ms: BTreeMap<Bytes, u64>,
}

impl Patience {
    fn begin(&mut self, item: &ItemRequest, now_ms: u64) {
        if let Ask::Put { value, .. } = &item.ask {
            let until_ms = now_ms + item.timeout_ms;
            let known_ms = self.until_ms.entry(value.clone()).or_default();
            *known_ms = until_ms.max(*known_ms);
        }
    }

    /// Returns how far a write is past its deadline and grace period, or `None` if it is on time or
    /// unknown.
    fn is_over_since(&self, draft: &Draft, now_ms: u64) -> Option<u64> {
        let until_ms = self.until_ms.get(draft.value.as_ref()?)?;
        now_ms.checked_sub(until_ms + GRACE_MS)
    }
}

impl World {
    /// Sends an item request to a node. The `request` closure customizes a default raw read with `r
    /// = w = 2`.
    pub fn ask(
        &mut self,
        node: usize,
        table: &str,
        key: &[u8],
        request: impl FnOnce(ItemRequest) -> ItemRequest,
    ) -> RequestId {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let Some(machine) = &self.nodes[node].machine else {
            // The node is down, so the request never gets a response.
            return id;
        };
        let (Some(table), Some(ring)) = (machine.tables().get(table).cloned(), machine.ring())
        else {
            return id;
        };
        let position = Position::of(&table.name, key);
        let item = request(ItemRequest {
            table: table.id,
            partition: ring.partition(position),
            key: ItemKey::new(table.id, key, None),
            ask: Ask::Get { raw: true },
            r: 2,
            w: 2,
            strict: false,
            timeout_ms: 1_000,
            once: None,
            ends_us: None,
        });
        if let Some(tracer) = &mut self.tracer {
            tracer.on_request(id, &item.key);
            let (r, w, strict) = (item.r, item.w, if item.strict { ", strict" } else { "" });
            let what = trace::ask(&item.ask);
            let text = format!("n{node} is asked for {what} (r={r}, w={w}{strict})");
            tracer.tell(self.now_ms, Some(&item.key), text);
        }
        self.patience.begin(&item, self.now_ms);
        let asked_ms = self.now_ms;
        let sim = &mut self.nodes[node];
        if let Some(held) = &mut sim.paused {
            held.push(Event::Asked {
                node,
                life: sim.life,
                request: id,
                item: Box::new(item),
                asked_ms,
            });
            return id;
        }
        self.step(node, Input::Client { request: id, item });
        id
    }

    /// Handles a request that arrived while the node was paused. Rejects writes that have waited
    /// too long.
    pub(super) fn on_asked(
        &mut self,
        node: usize,
        request: RequestId,
        item: ItemRequest,
        asked_ms: u64,
    ) {
        let has_waited = self.now_ms >= asked_ms + STANDSTILL_MS;
        if has_waited && !item.ask.is_read() && !broken(Variant::StandstillUnnoticed) {
            let refusal = Refusal::NotReady("it stood still".to_owned());
            self.responses.insert(request, Response::Refused(refusal));
            return;
        }
        self.step(node, Input::Client { request, item });
    }

    /// Reports a violation if a store request starts a write whose client has already timed out.
    pub(super) fn check_patience(&mut self, request: &StoreRequest) {
        let StoreRequest::Update { key, mutation, .. } = request else {
            return;
        };
        let Mutation::Write { draft, .. } = mutation else {
            return;
        };
        self.coverage.record(Check::WriteDeadline);
        if let Some(late_ms) = self.patience.is_over_since(draft, self.now_ms) {
            let key: ItemKey = key.clone();
            self.violated(10, Some(&key), || {
                format!("a write begins to count {late_ms} ms after its client gave up")
            });
        }
    }
}
