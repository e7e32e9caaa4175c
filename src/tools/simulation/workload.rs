//! The client workload of a simulation run. Clients write, read, delete, update and recreate a few
//! items through random nodes, reusing the causal contexts that they receive, while a [`Nemesis`]
//! injects faults.
//!
//! Every register value is unique within a run, so a value identifies the write that produced it.
//! Requests and responses are recorded in a [`ItemHistory`] per item; checks that need only one
//! response run immediately.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_causality::context::Context;
use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};

use crate::backup::BackupClient;
use crate::change_feed::FeedConsumer;
use crate::check::{check_absent_read, check_read};
use crate::client_requests::put_text;
use crate::faults::Nemesis;
use crate::history::{ClientWrite, ItemHistory, LateRetry, WriteSet};
use crate::plan::{MIN_DURABLE_ACKS, SimulationPlan};
use crate::random::Choose;
use crate::scans::ScanClient;
use crate::storage::StorageFactory;
use crate::strict::StrictClients;
use crate::tables::WorkloadKind;
use crate::{Simulation, expiry};

const BOOTSTRAP_TIMEOUT_MS: u64 = 60_000;
/// One in this many operations is directed at the hot (most contended) item. The other operations
/// pick a random item, which may also be the hot one.
const HOT_ITEM_ONE_IN: usize = 4;

/// Number of client requests sent while a node starts rebuilding its store.
const REQUESTS_DURING_REBUILD: usize = 60;

/// Items are cold (rarely accessed) if their table has at least this many keys.
const COLD_TABLE_MIN_KEYS: usize = 10;

/// A client's state for one item: the last causal context received and the writes that the context
/// covers.
#[derive(Clone, Debug, Default)]
struct ClientItemState {
    context: Context,
    observed_writes: WriteSet,
    lines: String,
}

impl ClientItemState {
    /// Creates a client's state for a register item, leaving the `lines` field of the shopping-cart
    /// workload empty.
    fn new(context: Context, observed_writes: WriteSet) -> Self {
        ClientItemState { context, observed_writes, lines: String::new() }
    }
}

#[derive(Clone)]
struct PendingRequest {
    item_index: usize,
    client_index: usize,
    sent_at_ms: u64,
    read_quorum: u32,
    write_quorum: u32,
    uses_strict_quorum: bool,
    kind: OperationKind,
}

#[derive(Clone)]
enum OperationKind {
    Write {
        write: usize,
        observed_writes: WriteSet,
    },
    Read,
    AddLine {
        line: String,
    },
    Increment {
        amount: i64,
        /// The operation's sequence number, if the client sends it twice.
        duplicate_id: Option<u64>,
    },
}

/// A client request, with everything needed to retry it later.
#[derive(Clone)]
struct RetryableRequest {
    retry_at_operation: u64,
    pending_request: PendingRequest,
    operation: ItemOperation,
    idempotency: Option<IdempotencyRecord>,
    expires_at_us: Option<u64>,
}

/// Number of operations between a write and its delayed retry. Large enough for a frequently
/// written item to have evicted the write's idempotency key by then.
const LATE_RETRY_DELAY_OPS: u64 = 150;

/// The state of one simulation run: cluster, clients, fault injector and item histories.
pub struct WorkloadRun {
    pub plan: SimulationPlan,
    pub sim: Simulation,
    pub items: Vec<ItemHistory>,
    pub nemesis: Nemesis,
    pub operation_count: u64,
    pub acknowledged_writes: u64,
    pub rejected_requests: u64,
    rng: SeededRng,
    /// Index of the most frequently accessed item.
    hot_item: usize,
    /// Indexes of the items in small tables, which are accessed often.
    warm_items: Vec<usize>,
    cold_items: Vec<usize>,
    client_states: Vec<Vec<ClientItemState>>,
    pending_requests: BTreeMap<RequestId, PendingRequest>,
    /// Writes waiting for a delayed retry. Each is paired with the item's primary replicas (node
    /// id, store incarnation) at the time of the first attempt.
    late_retries: VecDeque<(RetryableRequest, BTreeSet<(NodeId, u64)>)>,
    scanner: ScanClient,
    pub change_consumer: Option<FeedConsumer>,
    pub backup_client: Option<BackupClient>,
    pub strict_clients: Option<StrictClients>,
}

impl WorkloadRun {
    /// Creates a simulated cluster, waits for it to form and sets up the clients.
    pub fn new(seed: u64, plan: SimulationPlan) -> Result<Self, String> {
        WorkloadRun::with_storage(seed, plan, None)
    }

    /// Does the same on the given storage, or on in-memory stores if it is `None`.
    pub(crate) fn with_storage(
        seed: u64,
        plan: SimulationPlan,
        storage: Option<StorageFactory>,
    ) -> Result<Self, String> {
        let mut sim = Simulation::with_storage(seed, plan.settings, storage);
        if plan.records_trace {
            sim.enable_tracing();
        }
        if !sim.run_until(BOOTSTRAP_TIMEOUT_MS, Simulation::is_stable) {
            return Err(format!("no cluster formed within {BOOTSTRAP_TIMEOUT_MS} ms"));
        }
        let items = ItemHistory::for_all_items(&sim);
        let (warm_items, cold_items): (Vec<usize>, Vec<usize>) =
            (0..items.len()).partition(|&item| items[item].table.key_count < COLD_TABLE_MIN_KEYS);
        let change_consumer =
            if plan.reads_change_feed { Some(FeedConsumer::new(seed, &mut sim)?) } else { None };
        let strict = plan.has_strict_table.then(|| StrictClients::new(seed, &mut sim));
        let strict_clients = strict.transpose()?;
        let nemesis = Nemesis::new(seed, plan.faults, plan.fault_interval_ms(), &mut sim);
        Ok(WorkloadRun {
            plan,
            sim,
            nemesis,
            operation_count: 0,
            acknowledged_writes: 0,
            rejected_requests: 0,
            rng: SeededRng::from_seed(seed ^ 0x6b69_6e66_6f6c_6421),
            hot_item: warm_items[(seed % warm_items.len() as u64) as usize],
            warm_items,
            cold_items,
            client_states: vec![vec![ClientItemState::default(); items.len()]; plan.client_count],
            items,
            pending_requests: BTreeMap::new(),
            late_retries: VecDeque::new(),
            scanner: ScanClient::new(seed),
            change_consumer,
            backup_client: plan.runs_backups.then(|| BackupClient::new(seed)),
            strict_clients,
        })
    }

    /// Runs the workload until the planned duration elapses or an invariant is violated. Then heals
    /// all faults and lets in-flight requests finish.
    pub fn run_workload(&mut self) {
        let end_ms = self.sim.now_ms + self.plan.duration_ms;
        // Stop client requests for the last quarter of the run while faults continue, so that nodes
        // must finish background work without requests triggering it.
        let clients_stop_ms = end_ms - self.plan.duration_ms / 4;
        while self.sim.now_ms < end_ms && self.sim.violation.is_none() {
            self.nemesis.step(&mut self.sim);
            if self.nemesis.needs_rebuild() {
                self.rebuild_node();
                continue;
            }
            if self.sim.now_ms < clients_stop_ms {
                self.send_random_request();
            }
            self.step_strict_clients(self.sim.now_ms < clients_stop_ms);
            if self.plan.runs_scans {
                self.scanner.step(&mut self.sim, &self.plan, &self.items);
            }
            if let Some(change_consumer) = &mut self.change_consumer {
                change_consumer.step(&mut self.sim);
            }
            if let Some(backup) = &mut self.backup_client {
                backup.step(&mut self.sim, &self.plan, &self.items);
            }
            let random_value = self.rng.next_u64();
            self.sim.run(self.plan.request_gap_ms(random_value));
            self.collect_responses();
        }
        self.nemesis.heal_all(&mut self.sim);
        self.sim.heal();
        self.sim.run(2_000);
        self.collect_responses();
    }

    /// Advances the strict table's clients, if any. They only start requests if
    /// `start_new_requests` is set.
    fn step_strict_clients(&mut self, start_new_requests: bool) {
        if let Some(clients) = &mut self.strict_clients {
            clients.step(&mut self.sim, start_new_requests);
        }
    }

    /// Heals all faults and lets a node that lost data rebuild from its peers. Clients send
    /// requests at the start of the rebuild, then wait for it to finish.
    fn rebuild_node(&mut self) {
        self.nemesis.heal_all(&mut self.sim);
        self.sim.heal();
        // Keep sending client requests, so that they overlap with the start of the rebuild.
        for _ in 0..REQUESTS_DURING_REBUILD {
            self.send_random_request();
            self.step_strict_clients(true);
            let random_value = self.rng.next_u64();
            self.sim.run(self.plan.request_gap_ms(random_value));
            self.collect_responses();
        }
        self.sim.run(2_000);
        self.collect_responses();
        let raft_state_lost = crate::check::raft_state_may_be_lost(self);
        match crate::check::wait_for_convergence(&mut self.sim, raft_state_lost) {
            Ok(()) => self.nemesis.mark_rebuilt(),
            Err(violation) => {
                let violation = crate::check::describe_divergence(self, violation);
                self.sim.violation = self.sim.violation.take().or(Some(violation))
            }
        }
        self.sim.settings = self.plan.settings;
        self.sim.set_repair_settings(self.plan.settings.repair);
    }

    /// Picks the item for the next request, favoring one hot item to provoke write conflicts.
    fn choose_item(&mut self) -> usize {
        match self.rng.index(HOT_ITEM_ONE_IN) {
            // In runs with scans, favor the items of the scanned table, so that they change during
            // a scan.
            random_choice if self.plan.runs_scans && random_choice % 2 == 1 => {
                let index = self.rng.index(self.cold_items.len());
                self.cold_items[index]
            }
            0 => self.hot_item,
            1 => self.rng.index(self.items.len()),
            _ => {
                let index = self.rng.index(self.warm_items.len());
                self.warm_items[index]
            }
        }
    }

    /// Sends a random request from a random client to a random node, unless that node is down.
    pub(crate) fn send_random_request(&mut self) {
        let client_index = self.rng.index(self.plan.client_count);
        let item_index = self.choose_item();
        let node = self.rng.index(self.sim.len());
        if !self.sim.is_up(node) {
            return;
        }
        let replica_count = self.items[item_index]
            .table
            .replication_factor
            .min(self.plan.settings.node_count as u32) as usize;
        let (read_quorum, write_quorum) =
            (1 + self.rng.index(replica_count) as u32, 1 + self.rng.index(replica_count) as u32);
        let uses_strict_quorum = self.rng.index(3) == 0;
        self.operation_count += 1;
        let (operation, kind) = match self.items[item_index].table.workload_kind {
            WorkloadKind::Register { .. } => self.next_register_operation(client_index, item_index),
            WorkloadKind::Lines => self.next_lines_operation(client_index, item_index),
            WorkloadKind::Set => {
                let line = format!("{client_index}.{}", self.operation_count);
                self.items[item_index].lines_sent.insert(line.clone());
                let body = Bytes::from(line.clone());
                (
                    ItemOperation::ApplyOperation {
                        operation: body,
                        minimal_response: false,
                        incarnation: None,
                    },
                    OperationKind::AddLine { line },
                )
            }
            WorkloadKind::Counter => self.next_counter_operation(),
        };
        let sent_at_ms = self.sim.now_ms;
        let idempotency = self.idempotency_record(item_index, &kind);
        let pending_request = PendingRequest {
            item_index,
            client_index,
            sent_at_ms,
            read_quorum,
            write_quorum,
            uses_strict_quorum,
            kind,
        };
        // Send the retry concurrently to another node, like a client that never saw the first
        // response.
        let retry_node = idempotency.map(|_| (node + 1) % self.sim.len());
        let expires_at_us = match pending_request.kind {
            OperationKind::Write { write, .. } if self.plan.uses_ttl => {
                Some(expiry::to_expiry_us(self.items[item_index].writes[write].expires_at_ms))
            }
            _ => None,
        };
        let retryable_request = RetryableRequest {
            retry_at_operation: self.operation_count + LATE_RETRY_DELAY_OPS,
            pending_request,
            operation,
            idempotency,
            expires_at_us,
        };
        for node in retry_node.into_iter().chain([node]) {
            self.send(node, retryable_request.clone());
        }
        if self.plan.late_retries && idempotency.is_some() {
            self.late_retries.push_back((retryable_request, self.primary_store_ids(item_index)));
        }
        self.send_due_retry(node);
    }

    fn primary_store_ids(&self, item_index: usize) -> BTreeSet<(NodeId, u64)> {
        let history = &self.items[item_index];
        self.sim.primary_store_ids(history.table, &history.key)
    }

    /// Retries the oldest queued write on `node`, if the retry is due.
    fn send_due_retry(&mut self, node: usize) {
        let operation_count = self.operation_count;
        let Some((retry, original_primaries)) = self
            .late_retries
            .pop_front_if(|(retry, _)| retry.retry_at_operation <= operation_count)
        else {
            return;
        };
        let item_index = retry.pending_request.item_index;
        if let OperationKind::Write { write, .. } = retry.pending_request.kind {
            self.items[item_index].writes[write].late_retry = Some(LateRetry {
                sent_ms: self.sim.now_ms,
                has_new_primaries: original_primaries
                    .is_disjoint(&self.primary_store_ids(item_index)),
            });
        }
        self.send(node, retry);
    }

    /// Sends the first attempt or a retry of a request to a node.
    fn send(&mut self, node: usize, retryable_request: RetryableRequest) {
        let history = &self.items[retryable_request.pending_request.item_index];
        let (table, key) = (history.table.name, history.key.clone());
        let PendingRequest { read_quorum, write_quorum, uses_strict_quorum: strict_quorum, .. } =
            retryable_request.pending_request;
        let id = self.sim.send_request(node, table, &key, |request| ItemRequest {
            operation: retryable_request.operation,
            r: read_quorum,
            w: write_quorum,
            strict_quorum,
            idempotency: retryable_request.idempotency,
            expires: retryable_request.expires_at_us.into(),
            ..request
        });
        self.pending_requests.insert(id, retryable_request.pending_request);
    }

    /// Returns true if the current operation is to be sent twice: every third one, if the plan
    /// enables retries.
    fn should_duplicate(&self) -> bool {
        self.plan.duplicate_writes && self.operation_count.is_multiple_of(3)
    }

    /// Returns the idempotency record for a write that will be retried, or `None` for other
    /// requests.
    fn idempotency_record(&self, item: usize, kind: &OperationKind) -> Option<IdempotencyRecord> {
        let needs_idempotency_key = match kind {
            OperationKind::Write { .. } | OperationKind::AddLine { .. } => {
                self.plan.late_retries || self.should_duplicate()
            }
            OperationKind::Increment { .. } => self.should_duplicate(),
            OperationKind::Read => false,
        };
        let idempotency_key = self.operation_count.to_be_bytes();
        needs_idempotency_key.then(|| {
            IdempotencyRecord::new(&self.items[item].item_key, &idempotency_key, &[b"write"])
        })
    }

    fn next_register_operation(
        &mut self,
        client_index: usize,
        item_index: usize,
    ) -> (ItemOperation, OperationKind) {
        if self.rng.index(5) < 2 {
            return (ItemOperation::Get { raw: true }, OperationKind::Read);
        }
        let client_state = match self.rng.index(4) {
            0 => ClientItemState::default(),
            _ => self.client_states[client_index][item_index].clone(),
        };
        // Delete more often in runs with scans, so that scans often encounter replicas that missed
        // a delete.
        let delete_one_in = if self.plan.runs_scans { 2 } else { 8 };
        let value = (self.rng.index(delete_one_in) > 0)
            .then(|| format!("{client_index}.{}", self.operation_count));
        let value = value.map(Bytes::from);
        let expires_at_ms = if self.plan.uses_ttl {
            expiry::random_expiry_ms(self.sim.now_ms, self.rng.next_u64())
        } else {
            None
        };
        let write_index = self.items[item_index].add_write(ClientWrite {
            value: value.clone(),
            observed_writes: client_state.observed_writes.clone(),
            acknowledged: false,
            must_survive: false,
            sent_at_ms: self.sim.now_ms,
            expires_at_ms,
            late_retry: None,
        });
        let observed_writes = client_state.observed_writes;
        let operation = match value {
            Some(value) => put_text(client_state.context, value),
            None => ItemOperation::Delete { client_context: Some(client_state.context) },
        };
        (operation, OperationKind::Write { write: write_index, observed_writes })
    }

    /// Picks the next shopping-cart operation: a read, a blind write of a new line, or a write that
    /// appends a line to the value last read.
    fn next_lines_operation(
        &mut self,
        client_index: usize,
        item_index: usize,
    ) -> (ItemOperation, OperationKind) {
        if self.rng.index(4) == 0 {
            return (ItemOperation::Get { raw: false }, OperationKind::Read);
        }
        let client_state = match self.rng.index(2) {
            0 => ClientItemState::default(),
            _ => self.client_states[client_index][item_index].clone(),
        };
        let line = format!("{client_index}.{}", self.operation_count);
        self.items[item_index].lines_sent.insert(line.clone());
        let value = Bytes::from(format!("{}\n{line}", client_state.lines));
        let operation = put_text(client_state.context, value);
        (operation, OperationKind::AddLine { line })
    }

    fn next_counter_operation(&mut self) -> (ItemOperation, OperationKind) {
        let amount = self.rng.index(20) as i64 - 5;
        let operation = Bytes::from(amount.to_string());
        let duplicate_id = self.should_duplicate().then_some(self.operation_count);
        let kind = OperationKind::Increment { amount, duplicate_id };
        match self.rng.index(4) {
            0 => (ItemOperation::Get { raw: false }, OperationKind::Read),
            _ => (
                ItemOperation::ApplyOperation {
                    operation,
                    minimal_response: false,
                    incarnation: None,
                },
                kind,
            ),
        }
    }

    /// Delivers the responses to the clients, and returns those to other requests.
    pub(crate) fn collect_responses(&mut self) -> Vec<(RequestId, Response)> {
        let mut other_responses = Vec::new();
        for (id, response) in std::mem::take(&mut self.sim.responses) {
            if let Some(pending) = self.pending_requests.remove(&id) {
                self.on_response(pending, response.split_warnings().0);
            } else {
                other_responses.push((id, response));
            }
        }
        other_responses
    }

    fn on_rejection(&mut self, pending_request: &PendingRequest, rejection: &Rejection) {
        self.rejected_requests += 1;
        if let OperationKind::Increment { amount, duplicate_id } = pending_request.kind
            && may_be_stored(rejection)
        {
            self.items[pending_request.item_index].record_increment(amount, duplicate_id, false);
        }
    }

    fn on_response(&mut self, pending_request: PendingRequest, response: Response) {
        if let Response::Rejected(rejection) = &response {
            return self.on_rejection(&pending_request, rejection);
        }
        let history = &mut self.items[pending_request.item_index];
        let client_state =
            &mut self.client_states[pending_request.client_index][pending_request.item_index];
        let must_survive =
            !self.plan.may_lose_data() || pending_request.write_quorum >= MIN_DURABLE_ACKS;
        match (pending_request.kind, response) {
            (
                OperationKind::Write { write: write_index, mut observed_writes },
                Response::Written { context },
            ) => {
                self.acknowledged_writes += 1;
                history.writes[write_index].acknowledged = true;
                history.writes[write_index].must_survive = must_survive;
                if pending_request.uses_strict_quorum {
                    let (w, at_ms) = (pending_request.write_quorum, self.sim.now_ms);
                    history.record_quorum_write(write_index, w, at_ms);
                }
                observed_writes.insert(write_index);
                *client_state = ClientItemState::new(context, observed_writes);
            }
            (OperationKind::Read, Response::Siblings { set, raw: true, .. }) => {
                let (r, strict, sent_at_ms) = (
                    pending_request.read_quorum,
                    pending_request.uses_strict_quorum,
                    pending_request.sent_at_ms,
                );
                check_read(&mut self.sim, &self.plan, history, &set, r, strict, sent_at_ms);
                let observed_writes = history.writes_observed_in(&set);
                *client_state = ClientItemState::new(set.context().clone(), observed_writes);
            }
            (OperationKind::Read, Response::Value(value))
                if history.table.workload_kind == WorkloadKind::Lines =>
            {
                *client_state = ClientItemState {
                    context: value.context,
                    observed_writes: WriteSet::default(),
                    lines: String::from_utf8_lossy(&value.value).into_owned(),
                };
            }
            (OperationKind::Read, Response::Absent { context: None }) => {
                check_absent_read(&mut self.sim, &self.plan, history, pending_request.sent_at_ms);
            }
            (OperationKind::Read, Response::Absent { context: Some(context) })
                if matches!(history.table.workload_kind, WorkloadKind::Register { .. }) =>
            {
                let observed_writes = expiry::covered_writes(&self.sim, history, &context);
                expiry::check_expired_read(
                    &mut self.sim,
                    history,
                    &observed_writes,
                    pending_request.sent_at_ms,
                );
                *client_state = ClientItemState::new(context, observed_writes);
            }
            (OperationKind::AddLine { line }, Response::Written { .. } | Response::Value(_)) => {
                self.acknowledged_writes += 1;
                if must_survive {
                    history.lines_acknowledged.insert(line);
                }
            }
            // Treat a response with siblings as a successful increment too: a retried increment
            // returns unmerged siblings if the node's merge module is failing.
            (
                OperationKind::Increment { amount, duplicate_id },
                Response::Value(_) | Response::Siblings { .. },
            ) => {
                self.acknowledged_writes += 1;
                history.record_increment(amount, duplicate_id, must_survive);
            }
            _ => {}
        }
    }

    /// Records the requests still pending at the end of the run as indeterminate.
    pub fn abandon_pending_requests(&mut self) {
        self.abandon_pending_increments();
        self.items.iter_mut().for_each(ItemHistory::finalize_duplicates);
    }

    /// Drops the pending requests, and records the increments among them as indeterminate.
    pub(crate) fn abandon_pending_increments(&mut self) {
        for (_, pending) in std::mem::take(&mut self.pending_requests) {
            if let OperationKind::Increment { amount, duplicate_id } = pending.kind {
                self.items[pending.item_index].record_increment(amount, duplicate_id, false);
            }
        }
    }
}

/// Returns true if a write may have been stored despite being rejected.
fn may_be_stored(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::QuorumUnmet { may_be_stored, .. } => *may_be_stored,
        Rejection::NoSuchTable
        | Rejection::Overloaded
        | Rejection::NotReady(_)
        | Rejection::TooManySiblings { .. }
        | Rejection::BadOperation(_)
        | Rejection::ReconcileFailed(_)
        | Rejection::Quarantined(_)
        | Rejection::KeyReused
        | Rejection::CursorExpired
        | Rejection::MergeTimedOut
        | Rejection::PatchConflict(_)
        | Rejection::VersionTooOld
        | Rejection::ItemDeleted
        | Rejection::PreconditionRequired(_)
        | Rejection::ValueRejected(_)
        | Rejection::Storage(_) => false,
    }
}
