//! Clients that send one request at a time, see the API's status, and retry as the libraries do.

use bytes::Bytes;
use hyper::HeaderMap;
use kinfold_api::headers::{CONTEXT, HeaderFlags};
use kinfold_api::items::{ItemTarget, edits};
use kinfold_api::problem::Problem;
use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use super::TABLE;
use super::workload::{Expected, GET, Session, Workload};
use crate::Simulation;
use crate::random::Choose;
use crate::tests::item_cluster::{TIMEOUT_MS, keyed, wait_for};

/// The libraries' limits on one request.
const MAX_ATTEMPTS: usize = 5;
const MAX_REQUEST_MS: u64 = 3 * TIMEOUT_MS;
/// How long the libraries wait for a node that fails its health check: for a plain request, and for an
/// operation.
const HUNG_NODE_MS: [u64; 2] = [25, 1_500];
const CLIENT_COUNT: usize = 12;
const MAX_REQUESTS_PER_CLIENT: u64 = 100;

struct Request {
    /// Determines the idempotency key.
    number: u64,
    operation: ItemOperation,
    expected_statuses: &'static [u16],
    started_ms: u64,
    /// The nodes whose attempts have failed.
    failed_nodes: Vec<usize>,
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
    session: Session,
}

/// The settings in which the clients' requests differ from the defaults.
#[derive(Clone, Copy)]
pub struct Quorums {
    pub w: u32,
    pub is_strict: bool,
}

pub struct Clients {
    workload: Workload,
    quorums: Quorums,
    clients: Vec<Client>,
    items: Vec<Expected>,
    /// The nodes that the clients know.
    node_count: usize,
    last_number: u64,
    /// Whether operations are retried as impatiently as plain requests, as an application may do.
    is_impatient: bool,
}

/// What an HTTP client receives.
struct Reply {
    status: u16,
    context: Option<Context>,
    value: Option<Bytes>,
}

fn item_key(item: usize) -> Vec<u8> {
    format!("item-{item}").into_bytes()
}

/// Converts a node's response with the API's own code.
fn to_reply(sim: &Simulation, item: usize, operation: &ItemOperation, response: Response) -> Reply {
    let machine = (0..sim.len()).find_map(|node| sim.machine(node)).unwrap();
    let (table, partition_key) = (machine.tables()[TABLE].clone(), item_key(item));
    let key = ItemKey::new(table.id, &partition_key, None);
    let has_copy = matches!(operation, ItemOperation::Edit(edit) if edit.is_full_document);
    let target =
        ItemTarget { table, key, partition_key: partition_key.into(), is_operation: false };
    let (response, _) = response.split_warnings();
    let value = if let Response::Value(read) = &response { Some(read.value.clone()) } else { None };
    let request_headers = HeaderMap::new();
    let request = (HeaderFlags::from_headers(&request_headers), &request_headers);
    let response = edits::edit_response(&target, request, response, has_copy, None)
        .unwrap_or_else(Problem::into_response);
    let token = response.headers().get(CONTEXT).map(|token| token.to_str().unwrap());
    let context =
        token.map(|token| kinfold_api::context_token::decode(&target.key, token).unwrap());
    Reply { status: response.status().as_u16(), context, value }
}

impl Clients {
    pub fn new(sim: &mut Simulation, workload: Workload, quorums: Quorums) -> Self {
        let is_hot = sim.rng.below(2) == 0 && workload.can_share_items();
        let item_count = if is_hot { 1 } else { CLIENT_COUNT };
        for (item, creation) in
            (0..item_count).filter_map(|item| Some((item, workload.creation()?)))
        {
            let id =
                sim.send_request(0, TABLE, &item_key(item), |request| keyed(request, 0, creation));
            assert!(matches!(wait_for(sim, id), Response::Written { .. }));
        }
        let client = |index| Client {
            item: index % item_count,
            remaining_requests: MAX_REQUESTS_PER_CLIENT,
            ..Client::default()
        };
        Clients {
            workload,
            quorums,
            clients: (0..CLIENT_COUNT).map(client).collect(),
            items: (0..item_count).map(|_| Expected::default()).collect(),
            node_count: sim.len(),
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
            client.remaining_requests > 0
                || client.request.is_some()
                || client.session.read.is_some()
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
        let item = self.clients[index].item;
        if let Some((id, node, sent_ms)) = request.attempt {
            let is_patient = request.operation.is_operation() && !self.is_impatient;
            let hung_node_ms = HUNG_NODE_MS[usize::from(is_patient)];
            let is_hung = !sim.is_up(node) || sim.nodes[node].paused_events.is_some();
            let is_reset = sim.nodes[node].started_ms > sent_ms
                || !sim.is_up(node)
                    && sim.nodes[node].last_crash.is_some_and(|crash| !crash.drops_packets);
            let response = sim.responses.remove(&id);
            let error = match response.map(|it| to_reply(sim, item, &request.operation, it)) {
                Some(Reply { status: status @ (503 | 504), .. }) => Some(status.to_string()),
                Some(reply) => return self.on_reply(index, &request, reply),
                None if is_reset || is_hung && sim.now_ms >= sent_ms + hung_node_ms => {
                    Some("the node is down".to_owned())
                }
                None => (sim.now_ms > sent_ms + TIMEOUT_MS + 100).then(|| "no response".to_owned()),
            };
            if let Some(error) = error {
                request.failed_nodes.push(node);
                let attempt_count = request.failed_nodes.len();
                if attempt_count == MAX_ATTEMPTS || sim.now_ms > request.started_ms + MAX_REQUEST_MS
                {
                    let operation = &request.operation;
                    return Err(format!(
                        "{operation:?} has failed after {attempt_count} attempts: {error}"
                    ));
                }
                self.clients[index].avoided_node = Some(node);
                request.attempt = None;
                request.next_attempt_ms = sim.now_ms + 50 * ((1 << (attempt_count - 1)) - 1);
            }
        }
        let client = &mut self.clients[index];
        if request.attempt.is_none() && sim.now_ms >= request.next_attempt_ms {
            let mut nodes = Vec::from_iter(
                (0..self.node_count).filter(|node| Some(*node) != client.avoided_node),
            );
            if nodes.iter().any(|node| !request.failed_nodes.contains(node)) {
                nodes.retain(|node| !request.failed_nodes.contains(node));
            }
            let node = sim.rng.choose(&nodes);
            let id = sim.send_request(node, TABLE, &item_key(item), |item| ItemRequest {
                w: self.quorums.w,
                strict_quorum: self.quorums.is_strict,
                ..keyed(item, request.number, request.operation.clone())
            });
            request.attempt = Some((id, node, sim.now_ms));
        }
        client.request = Some(request);
        Ok(())
    }

    fn next_request(&mut self, sim: &mut Simulation, index: usize) -> Option<Request> {
        let client = &mut self.clients[index];
        if client.session.read.is_none() {
            client.remaining_requests = client.remaining_requests.checked_sub(1)?;
        }
        self.last_number += 1;
        let choice = (format!("e{}", self.last_number), sim.rng.below(12));
        let (operation, expected_statuses) =
            self.workload.next_step(&mut client.session, &mut self.items[client.item], choice);
        Some(Request {
            number: self.last_number,
            operation,
            expected_statuses,
            started_ms: sim.now_ms,
            failed_nodes: Vec::new(),
            attempt: None,
            next_attempt_ms: 0,
        })
    }

    fn on_reply(&mut self, index: usize, request: &Request, reply: Reply) -> Result<(), String> {
        let Client { item, session, .. } = &mut self.clients[index];
        if !request.expected_statuses.contains(&reply.status) {
            return Err(format!("{:?} has returned {}", request.operation, reply.status));
        }
        match (&request.operation, reply.value) {
            (ItemOperation::Get { .. }, Some(view)) => {
                self.workload.on_read(&mut self.items[*item], &view);
                session.read = reply.context;
            }
            (ItemOperation::Put { .. }, _) => session.last_write = reply.context.unwrap(),
            _ => {}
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
            match wait_for(sim, id) {
                Response::Value(read) => self.workload.check(expected, Some(&read.value))?,
                Response::Absent { .. } => self.workload.check(expected, None)?,
                response => return Err(format!("the value is {response:?}")),
            }
        }
        Ok(())
    }
}
