//! Clients that send one request at a time, retry as the libraries do, and know the expected values.

use std::collections::BTreeSet;

use kinfold_causality::context::Context;
use kinfold_protocol::editing::DocumentEdit;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use serde_json::{Value, json};

use super::TABLE;
use crate::Simulation;
use crate::client_requests::put_text;
use crate::random::Choose;
use crate::tests::item_cluster::{TIMEOUT_MS, add_one, keyed, operation, put, wait_for};

/// The libraries' limits on one request.
const MAX_ATTEMPTS: usize = 5;
const MAX_REQUEST_MS: u64 = 3 * TIMEOUT_MS;
/// How long the libraries wait for a node that fails its health check: for a plain request, and for an
/// operation.
const HUNG_NODE_MS: [u64; 2] = [25, 1_500];
const CLIENT_COUNT: usize = 12;
const MAX_REQUESTS_PER_CLIENT: u64 = 100;
const GET: ItemOperation = ItemOperation::Get { raw: false };

/// What each client does in a loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    Counter,
    /// Adds unique elements, removes some, and deletes or clears what it has read.
    Set,
    Map,
    Cart,
    /// Appends unique elements.
    List,
    Text,
    /// Puts values without a context.
    Overwrite,
    /// Puts values with the context of its previous write.
    Update,
}

struct Request {
    /// Determines the idempotency key.
    number: u64,
    operation: ItemOperation,
    started_ms: u64,
    attempt_count: usize,
    /// The current attempt, with its node and its start.
    attempt: Option<(RequestId, usize, u64)>,
    next_attempt_ms: u64,
}

#[derive(Default)]
struct Client {
    item: usize,
    remaining_requests: u64,
    request: Option<Request>,
    /// The node that has failed most recently.
    avoided_node: Option<usize>,
    /// The last element that the client has added and not removed.
    last_element: Option<String>,
    last_write: Context,
    /// The context of a read whose elements the client will remove next.
    read: Option<Context>,
}

/// What an item must contain once all requests have succeeded.
#[derive(Default)]
struct Expected {
    count: u64,
    elements: BTreeSet<String>,
    last_value: String,
}

pub struct Clients {
    workload: Workload,
    w: u32,
    clients: Vec<Client>,
    items: Vec<Expected>,
    last_number: u64,
    /// Whether operations are retried as impatiently as plain requests, as an application may do.
    is_impatient: bool,
}

fn item_key(item: usize) -> Vec<u8> {
    format!("item-{item}").into_bytes()
}

impl Clients {
    pub fn new(sim: &mut Simulation, workload: Workload, w: u32) -> Self {
        let is_hot =
            sim.rng.below(2) == 0 && !matches!(workload, Workload::Overwrite | Workload::Update);
        let item_count = if is_hot { 1 } else { CLIENT_COUNT };
        let client = |index| Client {
            item: index % item_count,
            remaining_requests: MAX_REQUESTS_PER_CLIENT,
            ..Client::default()
        };
        Clients {
            workload,
            w,
            clients: (0..CLIENT_COUNT).map(client).collect(),
            items: (0..item_count).map(|_| Expected::default()).collect(),
            last_number: 0,
            is_impatient: sim.rng.below(2) == 0,
        }
    }

    pub fn first_primary(&self, sim: &Simulation) -> usize {
        let primary = sim.preference_list(TABLE, &item_key(0))[0];
        (0..sim.len()).find(|node| sim.node_id(*node) == primary).unwrap()
    }

    pub fn has_request_older_than(&self, at_ms: u64) -> bool {
        self.clients
            .iter()
            .flat_map(|client| &client.request)
            .any(|request| request.started_ms < at_ms)
    }

    pub fn limit_remaining_requests(&mut self, count: u64) {
        self.clients.iter_mut().for_each(|client| client.remaining_requests = count);
    }

    pub fn run(&mut self, sim: &mut Simulation, duration_ms: u64) -> Result<(), String> {
        for _ in 0..duration_ms {
            (0..CLIENT_COUNT).try_for_each(|client| self.step(sim, client))?;
            sim.run(1);
        }
        Ok(())
    }

    /// Runs until every client has completed its requests.
    pub fn finish(&mut self, sim: &mut Simulation) -> Result<(), String> {
        while self.clients.iter().any(|client| {
            client.remaining_requests > 0 || client.request.is_some() || client.read.is_some()
        }) {
            self.run(sim, 1)?;
        }
        Ok(())
    }

    fn step(&mut self, sim: &mut Simulation, index: usize) -> Result<(), String> {
        let Some(mut request) =
            self.clients[index].request.take().or_else(|| self.next_request(sim, index))
        else {
            return Ok(());
        };
        if let Some((id, node, sent_ms)) = request.attempt {
            let is_operation = matches!(
                request.operation,
                ItemOperation::ApplyOperation { .. } | ItemOperation::Edit(_)
            );
            let hung_node_ms = HUNG_NODE_MS[usize::from(is_operation && !self.is_impatient)];
            let is_hung = !sim.is_up(node) || sim.nodes[node].paused_events.is_some();
            let is_reset = sim.nodes[node].started_ms > sent_ms
                || !sim.is_up(node)
                    && sim.nodes[node].last_crash.is_some_and(|crash| !crash.drops_packets);
            let error = match sim.responses.remove(&id) {
                Some(Response::Rejected(
                    error @ (Rejection::QuorumUnmet { .. } | Rejection::NotReady(_)),
                )) => Some(error.to_string()),
                Some(response) => return self.on_response(index, &request.operation, response),
                None if is_reset || is_hung && sim.now_ms >= sent_ms + hung_node_ms => {
                    Some("the node is down".to_owned())
                }
                None => (sim.now_ms > sent_ms + TIMEOUT_MS + 100).then(|| "no response".to_owned()),
            };
            if let Some(error) = error {
                if request.attempt_count == MAX_ATTEMPTS
                    || sim.now_ms > request.started_ms + MAX_REQUEST_MS
                {
                    return Err(format!(
                        "{:?} has failed after {} attempts: {error}",
                        request.operation, request.attempt_count
                    ));
                }
                self.clients[index].avoided_node = Some(node);
                request.attempt = None;
                request.next_attempt_ms =
                    sim.now_ms + 50 * ((1 << (request.attempt_count - 1)) - 1);
            }
        }
        let client = &mut self.clients[index];
        if request.attempt.is_none() && sim.now_ms >= request.next_attempt_ms {
            let nodes =
                Vec::from_iter((0..sim.len()).filter(|node| Some(*node) != client.avoided_node));
            let node = sim.rng.choose(&nodes);
            let id = sim.send_request(node, TABLE, &item_key(client.item), |item| ItemRequest {
                w: self.w,
                ..keyed(item, request.number, request.operation.clone())
            });
            request.attempt = Some((id, node, sim.now_ms));
            request.attempt_count += 1;
        }
        client.request = Some(request);
        Ok(())
    }

    /// Chooses a client's next request, and records its effect, because it must succeed.
    fn next_request(&mut self, sim: &mut Simulation, index: usize) -> Option<Request> {
        let client = &mut self.clients[index];
        let is_collection = matches!(self.workload, Workload::Set | Workload::Map | Workload::Cart);
        let read = client.read.take();
        if read.is_none() {
            client.remaining_requests = client.remaining_requests.checked_sub(1)?;
        }
        self.last_number += 1;
        let (expected, new) = (&mut self.items[client.item], format!("e{}", self.last_number));
        let apply = |body: Value| operation(&body.to_string());
        let operation = match (self.workload, read, sim.rng.below(12)) {
            (_, Some(client_context), 0..4) => {
                let body = r#"{"clear":true}"#.into();
                ItemOperation::Edit(DocumentEdit {
                    body,
                    client_context,
                    ..DocumentEdit::default()
                })
            }
            (_, client_context @ Some(_), _) => ItemOperation::Delete { client_context },
            (_, _, 0) if is_collection => GET,
            (workload, _, 1..8) if is_collection && client.last_element.is_some() => {
                let old = client.last_element.take().unwrap();
                expected.elements.remove(&old);
                apply(if workload == Workload::Map {
                    json!({"unset": [old]})
                } else {
                    json!({"remove": old})
                })
            }
            (Workload::Counter, ..) => {
                expected.count += 1;
                add_one()
            }
            (Workload::Overwrite, ..) => {
                expected.last_value = new;
                put(&expected.last_value)
            }
            (Workload::Update, ..) => {
                expected.last_value = new.clone();
                put_text(client.last_write.clone(), new.into())
            }
            (workload, ..) => {
                expected.elements.insert(new.clone());
                client.last_element = Some(new.clone());
                apply(match workload {
                    Workload::Map => json!({"set": {new: 1}}),
                    Workload::List => json!({"insert": new}),
                    Workload::Text => json!({"insert": new + " "}),
                    _ => json!({"add": new}),
                })
            }
        };
        Some(Request {
            number: self.last_number,
            operation,
            started_ms: sim.now_ms,
            attempt_count: 0,
            attempt: None,
            next_attempt_ms: 0,
        })
    }

    fn on_response(
        &mut self,
        index: usize,
        operation: &ItemOperation,
        response: Response,
    ) -> Result<(), String> {
        let client = &mut self.clients[index];
        match (operation, response) {
            (ItemOperation::Get { .. }, Response::Value(read)) => {
                for element in elements(self.workload, &read.value) {
                    self.items[client.item].elements.remove(&element);
                }
                client.read = Some(read.context);
            }
            (ItemOperation::Get { .. }, Response::Absent { .. }) => {}
            (ItemOperation::Put { .. }, Response::Written { context }) => {
                client.last_write = context
            }
            (_, Response::Written { .. } | Response::Value(_)) => {}
            (_, response) => return Err(format!("{operation:?} has returned {response:?}")),
        }
        Ok(())
    }

    /// Reads each item from `r` replicas, and compares it with the expected value.
    pub fn check(&self, sim: &mut Simulation, r: u32) -> Result<(), String> {
        for (item, expected) in self.items.iter().enumerate() {
            let node = sim.rng.index(sim.len());
            let id = sim.send_request(node, TABLE, &item_key(item), |request| ItemRequest {
                operation: GET,
                r,
                ..request
            });
            let value = match wait_for(sim, id) {
                Response::Value(read) => read.value,
                Response::Absent { .. } => "[]".into(),
                response => return Err(format!("the value is {response:?}")),
            };
            let text = String::from_utf8_lossy(&value);
            match self.workload {
                Workload::Counter if text != expected.count.to_string() => {
                    return Err(format!(
                        "the counter is {text} after {} additions",
                        expected.count
                    ));
                }
                Workload::Overwrite | Workload::Update if text != expected.last_value => {
                    return Err(format!("the value is {text}, not {}", expected.last_value));
                }
                Workload::Counter | Workload::Overwrite | Workload::Update => {}
                workload => {
                    let (mut missing, mut unexpected) =
                        (expected.elements.clone(), elements(workload, &value));
                    unexpected.retain(|element| !missing.remove(element));
                    if !unexpected.is_empty() {
                        return Err(format!(
                            "item {item} has the unexpected elements {unexpected:?}"
                        ));
                    } else if !missing.is_empty() {
                        return Err(format!("item {item} lacks {missing:?}"));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns each element of a view as often as the view has it.
fn elements(workload: Workload, view: &[u8]) -> Vec<String> {
    if workload == Workload::Text {
        return String::from_utf8_lossy(view).split_whitespace().map(str::to_owned).collect();
    }
    match serde_json::from_slice(view).unwrap() {
        Value::Object(counts) => {
            let repeat =
                |(element, count): (String, Value)| vec![element; count.as_u64().unwrap() as usize];
            counts.into_iter().flat_map(repeat).collect()
        }
        list => serde_json::from_value(list).unwrap(),
    }
}
