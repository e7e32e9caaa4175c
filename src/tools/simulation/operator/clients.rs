//! The clients of an operator's cluster. They write each item once, with the table's default quorum,
//! through the nodes that a load balancer would use.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, RingPosition};
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, RequestAttempt, RequestKind, Response as StrictResponse,
    StrictRequestId,
};

use super::Outcome;
use crate::Simulation;
use crate::random::Choose;

const REQUEST_TIMEOUT_MS: u64 = 3_000;
/// Number of attempts that a request to a healthy cluster may need. A leader election, or a peer
/// that has yet to notice a restart, can fail the first ones.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY_MS: u64 = 1_000;
/// Interval between background writes, which limits a run to a few hundred of them.
const WRITE_INTERVAL_MS: u64 = 200;

/// An item, whose value is its key.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub table: &'static str,
    pub key: String,
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.table, self.key)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    Read,
    Write,
}

enum Reply {
    Success,
    NotFound,
    Failure(String),
}

/// The clients' workload and the writes that were acknowledged to them.
pub(super) struct Clients {
    rng: SeededRng,
    tables: Vec<&'static str>,
    /// Whether requests are sent in the background.
    pub is_active: bool,
    /// Whether those requests include reads, whose read repair can mask a skipped transfer.
    pub sends_reads: bool,
    /// If set, the background reads that have a greater id must succeed.
    pub requires_reads_after: Option<RequestId>,
    /// The items whose write was acknowledged.
    pub items: Vec<Item>,
    pub request_count: u64,
    next_write_ms: u64,
    pending_requests: BTreeMap<RequestId, (Access, Item)>,
}

impl Clients {
    /// Creates inactive clients of these tables.
    pub fn new(rng: &mut SeededRng, tables: Vec<&'static str>) -> Self {
        Clients {
            rng: SeededRng::from_seed(rng.next_u64()),
            tables,
            is_active: false,
            sends_reads: rng.choose(&[false, true]),
            requires_reads_after: None,
            items: Vec::new(),
            request_count: 0,
            next_write_ms: 0,
            pending_requests: BTreeMap::new(),
        }
    }

    /// Sends the background requests that are due, runs the cluster for a tick and checks the
    /// responses.
    pub fn step(&mut self, sim: &mut Simulation) -> Outcome {
        if self.is_active && sim.now_ms >= self.next_write_ms {
            self.next_write_ms = sim.now_ms + WRITE_INTERVAL_MS;
            let table = self.rng.choose(&self.tables);
            let item = self.new_item(table);
            self.send_to_ready_node(sim, Access::Write, item);
        }
        if self.is_active && self.sends_reads {
            let item = self.rng.choose(&self.items);
            self.send_to_ready_node(sim, Access::Read, item);
        }
        sim.run(sim.settings.tick_ms);

        for (id, (access, item)) in std::mem::take(&mut self.pending_requests) {
            let must_succeed = self.requires_reads_after.is_some_and(|after| id > after);
            match (take_reply(sim, id), access) {
                (None, _) => drop(self.pending_requests.insert(id, (access, item))),
                (Some(Reply::Success), Access::Write) => self.items.push(item),
                (Some(Reply::NotFound), _) => return Err(format!("a read did not find {item}")),
                (Some(Reply::Failure(error)), Access::Read) if must_succeed => {
                    return Err(format!("a read of {item} failed: {error}"));
                }
                (Some(Reply::Success | Reply::Failure(_)), _) => {}
            }
        }
        Ok(())
    }

    /// Writes `count` new items to each table through `node`. All writes must succeed.
    pub fn write_to_every_table(
        &mut self,
        sim: &mut Simulation,
        node: usize,
        count: usize,
    ) -> Outcome {
        let tables = self.tables.repeat(count);
        let items: Vec<Item> = tables.into_iter().map(|table| self.new_item(table)).collect();
        self.execute(sim, node, Access::Write, items.clone())?;
        self.items.extend(items);
        Ok(())
    }

    /// Checks that every acknowledged write can be read.
    pub fn read_all_items(&mut self, sim: &mut Simulation) -> Outcome {
        self.execute(sim, sim.members()[0], Access::Read, self.items.clone())
    }

    fn new_item(&mut self, table: &'static str) -> Item {
        Item { table, key: format!("{:016x}", self.rng.next_u64()) }
    }

    /// Sends one request per item, and retries those that fail.
    fn execute(
        &mut self,
        sim: &mut Simulation,
        node: usize,
        access: Access,
        mut items: Vec<Item>,
    ) -> Outcome {
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let ids: Option<Vec<RequestId>> =
                items.iter().map(|item| self.send(sim, node, access, item)).collect();
            let ids = ids.ok_or(format!("n{node} is down or lacks a table"))?;
            sim.run_until(2 * REQUEST_TIMEOUT_MS, |sim| {
                ids.iter().all(|id| {
                    sim.responses.contains_key(id) || sim.strict_responses.contains_key(id)
                })
            });
            for (id, item) in ids.into_iter().zip(std::mem::take(&mut items)) {
                match take_reply(sim, id).ok_or(format!("a request for {item} got no response"))? {
                    Reply::Success => {}
                    Reply::NotFound => return Err(format!("the acknowledged {item} is lost")),
                    Reply::Failure(error) => {
                        last_error = format!("a {access:?} of {item} keeps failing: {error}");
                        items.push(item);
                    }
                }
            }
            if items.is_empty() {
                return Ok(());
            }
            sim.run(RETRY_DELAY_MS);
        }
        Err(last_error)
    }

    fn send_to_ready_node(&mut self, sim: &mut Simulation, access: Access, item: Item) {
        let node = self.rng.choose(&sim.members());
        if sim.machine(node).is_some_and(|machine| machine.traffic_readiness().is_ok())
            && let Some(id) = self.send(sim, node, access, &item)
        {
            self.pending_requests.insert(id, (access, item));
        }
    }

    /// Sends a request. Returns `None` if the node is down or does not know the table.
    fn send(
        &mut self,
        sim: &mut Simulation,
        node: usize,
        access: Access,
        item: &Item,
    ) -> Option<RequestId> {
        let machine = sim.machine(node)?;
        let table = machine.tables().get(item.table)?.clone();
        let key = item.key.as_bytes();
        let (value, content_type) = (Bytes::copy_from_slice(key), "text/plain".into());
        self.request_count += 1;
        if table.definition.is_strict() {
            let request = StrictItemRequest {
                partition: machine.ring()?.partition(RingPosition::from_key(item.table, key)),
                key: ItemKey::new(table.id, key, None),
                kind: match access {
                    Access::Read => RequestKind::Get,
                    Access::Write => RequestKind::Put {
                        value,
                        content_type,
                        expiry: ExpiryPolicy::Never,
                        condition: Condition::None,
                    },
                },
                attempt: Some(RequestAttempt {
                    request_id: StrictRequestId(self.rng.bytes()),
                    digest: 1,
                    sent_us: machine.cluster_time_us(sim.now(node)),
                    is_first: true,
                }),
                timeout_ms: REQUEST_TIMEOUT_MS,
            };
            return sim.send_strict_request(node, request);
        }
        let quorum = table.definition.w.resolve(table.definition.n)?;
        Some(sim.send_request(node, item.table, key, |request| ItemRequest {
            operation: match access {
                Access::Read => ItemOperation::Get { raw: true },
                Access::Write => ItemOperation::Put {
                    client_context: Context::new(),
                    value,
                    content_type,
                    return_item: false,
                },
            },
            r: quorum,
            w: quorum,
            strict_quorum: true,
            timeout_ms: REQUEST_TIMEOUT_MS,
            ..request
        }))
    }
}

/// Consumes the response to a request. Returns `None` if it has not arrived.
fn take_reply(sim: &mut Simulation, id: RequestId) -> Option<Reply> {
    if let Some(response) = sim.strict_responses.remove(&id) {
        return Some(match response {
            StrictResponse::Written { .. } | StrictResponse::Item(Some(_)) => Reply::Success,
            StrictResponse::Item(None) => Reply::NotFound,
            other => Reply::Failure(format!("{other:?}")),
        });
    }
    Some(match sim.responses.remove(&id)?.split_warnings().0 {
        Response::Written { .. } | Response::Siblings { .. } => Reply::Success,
        Response::Absent { .. } => Reply::NotFound,
        other => Reply::Failure(format!("{other:?}")),
    })
}
