//! Simulated clients and the fault injector. The clients contend for a few items, retry on timeout,
//! and record their operation histories.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, Partition, TableId};

use super::test_cluster::{START_TIME_US, SimulationConfig, TestCluster};
use crate::groups::Event;
use crate::linearizability::{Operation, RegisterRequest, RegisterResponse};
use crate::request::{
    Condition, Rejection, Request, RequestAttempt, RequestKind, Response, StrictRequestId, Version,
    WriteOutcome,
};
use crate::tests::requests::put_if;

/// How long a client waits for a node, in milliseconds.
const CLIENT_TIMEOUT_MS: u64 = 2_000;

/// A scheduled client, fault or recovery event in the simulation.
#[derive(Debug)]
pub enum ScenarioEvent {
    /// A client starts its next operation, or retries the current one.
    Client(usize),
    /// The client's timeout for this request fires.
    ClientTimeout(u64),
    InjectFault,
    Restart(usize),
    /// A node that is shutting down exits, and restarts shortly afterwards.
    ProcessExit(usize),
    RestoreLink(usize, usize),
    FreeDiskSpace(usize),
    /// A node learns the current layout.
    DeliverLayout(usize),
}

/// A client's current operation, across its retries.
#[derive(Clone, Debug)]
struct ClientOperation {
    item_number: u32,
    kind: RequestKind,
    request_id: StrictRequestId,
    invoked_at: u64,
    sent_us: u64,
    attempt_count: u32,
    /// The id of the latest attempt. Rejections of earlier attempts are ignored.
    latest_attempt_id: u64,
    /// True if an attempt may have been executed, or may still be.
    may_have_applied: bool,
}

#[derive(Debug, Default)]
struct Client {
    client_operation: Option<ClientOperation>,
    /// The version of each item that this client last observed.
    last_seen_versions: BTreeMap<u32, Version>,
}

#[derive(Debug)]
pub struct Clients {
    clients: Vec<Client>,
    /// Maps the id of each outstanding request to the index of the client that sent it.
    clients_by_request: BTreeMap<u64, usize>,
    last_id: u64,
    pub histories: BTreeMap<u32, Vec<Operation>>,
    pub completed_count: u64,
    pub is_stopped: bool,
}

impl Clients {
    pub fn new(config: &SimulationConfig) -> Self {
        Clients {
            clients: (0..config.clients).map(|_| Client::default()).collect(),
            clients_by_request: BTreeMap::new(),
            last_id: 0,
            histories: BTreeMap::new(),
            completed_count: 0,
            is_stopped: false,
        }
    }
}

pub fn key(number: u32) -> ItemKey {
    ItemKey::new(TableId(7), format!("item {number}").as_bytes(), None)
}

impl TestCluster {
    pub fn start_workload(&mut self) {
        for client in 0..self.config.clients {
            self.schedule_action(client as u64, ScenarioEvent::Client(client));
        }
        if self.config.fault_interval_ms > 0 {
            self.schedule_action(self.config.fault_interval_ms, ScenarioEvent::InjectFault);
        }
    }

    pub fn handle_scenario_event(&mut self, event: ScenarioEvent) {
        match event {
            ScenarioEvent::Client(client) => {
                if self.clients.clients[client].client_operation.is_none() {
                    if self.clients.is_stopped {
                        return;
                    }
                    let client_operation = self.generate_operation(client);
                    self.clients.clients[client].client_operation = Some(client_operation);
                }
                self.send_operation(client);
            }
            ScenarioEvent::ClientTimeout(request) => {
                // The node did not respond, so the client retries on a random node.
                let Some(client) = self.clients.clients_by_request.get(&request).copied() else {
                    return;
                };
                let client_operation = self.clients.clients[client].client_operation.as_mut();
                if let Some(client_operation) = client_operation
                    .filter(|client_operation| client_operation.latest_attempt_id == request)
                {
                    client_operation.may_have_applied = true;
                    let delay_ms = self.rng.below(self.config.max_retry_delay_ms);
                    self.schedule_action(delay_ms, ScenarioEvent::Client(client));
                }
            }
            ScenarioEvent::InjectFault => self.inject_fault(),
            ScenarioEvent::Restart(node) => {
                if !self.is_up(node) {
                    self.start(node);
                }
            }
            ScenarioEvent::ProcessExit(node) => {
                self.crash(node);
                self.schedule_action(50, ScenarioEvent::Restart(node));
            }
            ScenarioEvent::RestoreLink(from, to) => {
                self.blocked_links.remove(&(from, to));
            }
            ScenarioEvent::FreeDiskSpace(node) => self.nodes[node].store.is_full = false,
            ScenarioEvent::DeliverLayout(node) => self.send_layout(node),
        }
    }

    fn generate_operation(&mut self, client: usize) -> ClientOperation {
        let item_number = self.rng.below(u64::from(self.config.item_count)) as u32;
        let last_seen_version =
            self.clients.clients[client].last_seen_versions.get(&item_number).copied();
        let condition = match self.rng.below(6) {
            0 | 1 => Condition::None,
            2 => Condition::Exists,
            3 => Condition::Absent,
            _ => last_seen_version
                .map_or(Condition::Absent, |version| Condition::VersionIn(vec![version])),
        };
        self.clients.last_id += 1;
        let value = format!("{client}/{}", self.clients.last_id);
        let kind = match self.rng.below(10) {
            0..4 => RequestKind::Get,
            4 => RequestKind::GetStale,
            5 | 6 => RequestKind::Delete { condition },
            _ => put_if(&value, condition),
        };
        let request_id = u128::from(self.clients.last_id) << 64 | u128::from(self.rng.next_u64());
        ClientOperation {
            item_number,
            kind,
            request_id: StrictRequestId(request_id.to_be_bytes()),
            invoked_at: self.logical_time,
            sent_us: START_TIME_US + self.now_ms * 1_000,
            attempt_count: 0,
            latest_attempt_id: 0,
            may_have_applied: false,
        }
    }

    /// Sends the next attempt of a client's operation to a random node.
    fn send_operation(&mut self, client: usize) {
        self.clients.last_id += 1;
        let client_request_id = self.clients.last_id;
        let node = self.rng.below(self.config.nodes as u64) as usize;
        let Some(client_operation) = &mut self.clients.clients[client].client_operation else {
            return;
        };
        client_operation.latest_attempt_id = client_request_id;
        client_operation.attempt_count += 1;
        let is_first = client_operation.attempt_count == 1;
        let payload = Request {
            partition: Partition(client_operation.item_number % self.config.partitions),
            key: key(client_operation.item_number),
            kind: client_operation.kind.clone(),
            attempt: RequestAttempt {
                request_id: client_operation.request_id,
                digest: 1,
                sent_us: if is_first { 0 } else { client_operation.sent_us },
                is_first,
            },
        };
        self.log_trace(|| {
            format!("client {client} asks {node} ({client_request_id}): {payload:?}")
        });
        if !self.is_up(node) {
            // Retry after a short delay: the node is down, so the connection is refused.
            return self.schedule_action(20, ScenarioEvent::Client(client));
        }
        self.clients.clients_by_request.insert(client_request_id, client);
        // One attempt in ten uses a very short timeout.
        let timeout_ms =
            if self.rng.chance(100) { self.rng.below(100) } else { CLIENT_TIMEOUT_MS + 200 };
        self.schedule_action(timeout_ms, ScenarioEvent::ClientTimeout(client_request_id));
        self.submit(node, client_request_id, payload, CLIENT_TIMEOUT_MS);
    }

    pub fn on_response(&mut self, request_id: u64, response: Response) {
        self.log_trace(|| format!("response to {request_id}: {response:?}"));
        let Some(client) = self.clients.clients_by_request.remove(&request_id) else {
            let earlier_response = self.responses.insert(request_id, response);
            assert!(
                earlier_response.is_none() && request_id > self.clients.last_id,
                "a second response"
            );
            return;
        };
        let Some(mut client_operation) = self.clients.clients[client].client_operation.clone()
        else {
            return;
        };
        let has_succeeded =
            matches!(response, Response::Written { outcome: WriteOutcome::Done { .. }, .. });
        if !self.is_attempt_of(&client_operation, request_id)
            || (client_operation.latest_attempt_id != request_id && !has_succeeded)
        {
            // Ignore responses to earlier operations, and rejections of earlier attempts.
            return;
        }
        match response {
            Response::Rejected(rejection) => {
                assert_ne!(rejection, Rejection::IdempotencyKeyReused, "request ids are unique");
                client_operation.may_have_applied |= rejection.may_have_applied();
                if client_operation.may_have_applied
                    && rejection != Rejection::DedupRecordExpired
                    && client_operation.attempt_count < 6
                {
                    let delay_ms = self.rng.below(self.config.max_retry_delay_ms);
                    self.clients.clients[client].client_operation = Some(client_operation);
                    return self.schedule_action(delay_ms, ScenarioEvent::Client(client));
                }
                if client_operation.may_have_applied {
                    self.record_operation(client, &client_operation, None);
                }
            }
            Response::Item(item) => {
                let item = item.map(|item| (item.version, item.value));
                self.record_operation(
                    client,
                    &client_operation,
                    Some(RegisterResponse::Item(item)),
                );
            }
            Response::Written { outcome, returned_item, .. } => {
                if let Some(item) = returned_item.filter(|_| client_operation.attempt_count == 1) {
                    let get =
                        ClientOperation { kind: RequestKind::Get, ..client_operation.clone() };
                    let item = Some((item.version, item.value));
                    self.record_operation(client, &get, Some(RegisterResponse::Item(item)));
                }
                self.record_operation(
                    client,
                    &client_operation,
                    Some(RegisterResponse::Write(outcome)),
                );
            }
            other => unreachable!("unexpected response {other:?}"),
        }
        self.clients.completed_count += 1;
        self.clients.clients[client].client_operation = None;
        let delay_ms = self.rng.below(self.config.max_think_time_ms);
        self.schedule_action(delay_ms, ScenarioEvent::Client(client));
    }

    /// Returns true if the request is an attempt of this operation rather than of an earlier one.
    fn is_attempt_of(&self, client_operation: &ClientOperation, client_request_id: u64) -> bool {
        client_request_id
            > u128::from_be_bytes(client_operation.request_id.0).wrapping_shr(64) as u64
    }

    /// Appends an operation to its item's history. `response` is `None` if the outcome is unknown.
    fn record_operation(
        &mut self,
        client: usize,
        client_operation: &ClientOperation,
        response: Option<RegisterResponse>,
    ) {
        self.logical_time += 1;
        let last_seen_version = match &response {
            Some(RegisterResponse::Item(Some((version, _)))) => Some(*version),
            Some(RegisterResponse::Write(WriteOutcome::Done { version })) => Some(*version),
            Some(RegisterResponse::Write(WriteOutcome::ConditionFailed { version })) => *version,
            _ => None,
        };
        if let Some(version) = last_seen_version {
            self.clients.clients[client]
                .last_seen_versions
                .insert(client_operation.item_number, version);
        }
        let kind = match client_operation.kind.clone() {
            RequestKind::Get | RequestKind::GetStale => RegisterRequest::Get,
            RequestKind::Put { value, condition, .. } => RegisterRequest::Put { value, condition },
            RequestKind::Delete { condition } => RegisterRequest::Delete { condition },
            other => unreachable!("these clients do not send {other:?}"),
        };
        let is_stale_read = client_operation.kind == RequestKind::GetStale;
        let operation = Operation {
            client: format!("client {client}"),
            invoked_at: if is_stale_read { 0 } else { client_operation.invoked_at },
            request: kind,
            response: response.map(|response| (self.logical_time, response)),
        };
        let history = self.clients.histories.entry(client_operation.item_number).or_default();
        history.push(operation);
    }

    /// Injects a random fault, and schedules its recovery and the next fault.
    fn inject_fault(&mut self) {
        if self.clients.is_stopped {
            return;
        }
        let node_count = self.config.nodes as u64;
        let node = self.rng.below(node_count) as usize;
        let other_node = (node + 1 + self.rng.below(node_count - 1) as usize) % self.config.nodes;
        let duration_ms = self.rng.between(20, self.config.max_fault_duration_ms);
        if self.config.corrupts_rows {
            self.corrupt_random_rows(node);
        }
        match self.rng.below(if self.config.changes_membership { 10 } else { 6 }) {
            6 | 7 => self.randomize_layout(),
            8 | 9 => self.lose_disk(node, duration_ms),
            0 if self.is_up(node) => {
                self.crash(node);
                self.schedule_action(duration_ms, ScenarioEvent::Restart(node));
            }
            1 => {
                self.blocked_links.insert((node, other_node));
                self.schedule_action(duration_ms, ScenarioEvent::RestoreLink(node, other_node));
            }
            2 => {
                for from in (0..self.config.nodes).filter(|from| *from != node) {
                    self.blocked_links.extend([(from, node), (node, from)]);
                    self.schedule_action(duration_ms, ScenarioEvent::RestoreLink(from, node));
                    self.schedule_action(duration_ms, ScenarioEvent::RestoreLink(node, from));
                }
            }
            3 => self.pause(node, duration_ms),
            4 => {
                self.nodes[node].store.is_full = true;
                self.schedule_action(duration_ms, ScenarioEvent::FreeDiskSpace(node));
            }
            _ => {
                self.step(node, Event::Stopping);
                self.schedule_action(duration_ms, ScenarioEvent::ProcessExit(node));
            }
        }
        let delay_ms = self.rng.between(1, 2 * self.config.fault_interval_ms);
        self.schedule_action(delay_ms, ScenarioEvent::InjectFault);
    }

    /// Heals all faults, and waits for the clients to complete their current operations.
    pub fn heal_and_drain(&mut self) {
        self.clients.is_stopped = true;
        self.blocked_links.clear();
        for node in 0..self.config.nodes {
            self.nodes[node].store.is_full = false;
            if !self.is_up(node) {
                self.start(node);
            }
        }
        self.config.loss_per_mille = 0;
        self.layout_nodes = (0..self.config.nodes).collect();
        for node in 0..self.config.nodes {
            self.send_layout(node);
        }
        self.run_until(self.now_ms + 20_000 + 6 * self.config.max_retry_delay_ms);
        for client in &self.clients.clients {
            assert!(client.client_operation.is_none(), "a client still waits: {client:?}");
        }
    }

    /// Adds a final read of every item to the histories.
    pub fn read_all_items(&mut self) {
        for key in 0..self.config.item_count {
            let mut client_operation = self.generate_operation(0);
            client_operation.item_number = key;
            client_operation.kind = RequestKind::Get;
            self.clients.clients[0].client_operation = Some(client_operation);
            self.send_operation(0);
            self.run_until(self.now_ms + 3_000);
            assert!(
                self.clients.clients[0].client_operation.is_none(),
                "the final read got no response"
            );
        }
    }
}
