//! Simulated clients of the strict table. Register clients read and conditionally write single
//! items; bank clients transfer money between accounts in transactions. A request without a
//! response is retried on a random node.
//!
//! Checked guarantees: the history of each item is linearizable; the balances in every read-only
//! transaction sum to zero; a healed cluster responds to every request and accepts a write to every
//! item; the outcome reported for a write or a transfer agrees with what happened.

use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::linearizability::{self, Operation, RegisterRequest, RegisterResponse};
use kinfold_strict::request::{
    Condition, ExpiryPolicy, Item, Rejection, RequestAttempt, RequestKind, Response,
    StrictRequestId, Version, WriteOutcome,
};
use kinfold_strict::transactions::{Transaction, TransactionPart};

use super::outcomes::{Outcome, ReportedOutcomes, balance, value_after_transfer};
use super::{ACCOUNT_COUNT, REGISTER_COUNT, StrictItemLocation};
use crate::coverage::Check;
use crate::random::Choose;
use crate::{Simulation, Violation};

/// Number of clients that read and write single items.
const REGISTER_CLIENTS: usize = 4;
/// Number of clients that transfer money between accounts.
const BANK_CLIENTS: usize = 2;
/// Server-side request timeout. The client waits slightly longer.
const REQUEST_TIMEOUT_MS: u64 = 2_000;
const CLIENT_TIMEOUT_MS: u64 = REQUEST_TIMEOUT_MS + 200;
/// The client abandons one in this many attempts early, while the attempt is still in flight.
const EARLY_TIMEOUT_ONE_IN: u64 = 10;
/// The client retries one in this many completed transfers, as if the response had been lost.
const REDUNDANT_RETRY_ONE_IN: usize = 4;
/// Maximum time that a healed cluster may take to respond.
const RECOVERY_TIMEOUT_MS: u64 = 60_000;
const POLL_INTERVAL_MS: u64 = 20;

/// Invariant number under which strict-table consistency violations are reported.
const LINEARIZABILITY_INVARIANT: u8 = 11;

/// A request that a client retries until it gets a response.
struct PendingRequest {
    /// Index of the target item, or of a transaction's first item.
    item_index: usize,
    kind: RequestKind,
    attempt: RequestAttempt,
    /// The logical time of the invocation, which also identifies a transfer.
    started_at: u64,
    /// Request id and client-side deadline of the latest attempt.
    current_attempt: Option<(RequestId, u64)>,
    /// Whether an earlier attempt may have been applied or may still be in flight.
    may_be_applied: bool,
}

#[derive(Default)]
struct Client {
    pending_request: Option<PendingRequest>,
    /// The latest version that this client observed for each register.
    last_seen_versions: [Option<Version>; REGISTER_COUNT],
    /// The accounts as returned by this bank client's latest read-only transaction.
    account_snapshot: Option<Vec<Option<Item>>>,
}

/// All simulated clients of the strict table, with the operation history of each register.
pub struct StrictClients {
    rng: SeededRng,
    clients: Vec<Client>,
    histories: [Vec<Operation>; REGISTER_COUNT],
    /// Logical clock that gives every invocation and response a unique timestamp.
    logical_time: u64,
    /// Describes the first snapshot whose account balances did not sum to zero.
    balance_violation: Option<String>,
    reported_outcomes: ReportedOutcomes,
    /// Number of requests that completed with a definite read or write result.
    pub completed_requests: u64,
}

fn build_put_request(value: String, condition: Condition) -> RequestKind {
    RequestKind::Put {
        value: Bytes::from(value),
        content_type: "text/plain".into(),
        expiry: ExpiryPolicy::Never,
        condition,
    }
}

fn if_version_matches(version: Option<Version>) -> Condition {
    version.map_or(Condition::Absent, |version| Condition::VersionIn(vec![version]))
}

fn transaction_request(
    item_locations: &[StrictItemLocation],
    parts: impl Iterator<Item = (usize, RequestKind)>,
) -> RequestKind {
    let build_part = |(account_index, kind): (usize, RequestKind)| {
        let (partition, key) = item_locations[REGISTER_COUNT + account_index].clone();
        TransactionPart { partition, key, kind }
    };
    let parts = parts.map(build_part).collect();
    RequestKind::Transact(Box::new(Transaction { parts }))
}

fn read_all_accounts_request(item_locations: &[StrictItemLocation]) -> RequestKind {
    transaction_request(
        item_locations,
        (0..ACCOUNT_COUNT).map(|account| (account, RequestKind::Get)),
    )
}

impl StrictClients {
    /// Creates the strict table and its clients. The cluster must already have formed.
    pub fn new(seed: u64, sim: &mut Simulation) -> Result<Self, String> {
        sim.create_strict_table()?;
        Ok(StrictClients {
            rng: SeededRng::from_seed(seed ^ 0x7374_7269_6374_2121),
            clients: (0..REGISTER_CLIENTS + BANK_CLIENTS).map(|_| Client::default()).collect(),
            histories: Default::default(),
            logical_time: 0,
            balance_violation: None,
            reported_outcomes: ReportedOutcomes::default(),
            completed_requests: 0,
        })
    }

    /// Handles received responses and retries timed-out requests. With `start_new_requests`, idle
    /// clients may also start a request.
    pub fn step(&mut self, sim: &mut Simulation, start_new_requests: bool) {
        let mut responses = std::mem::take(&mut sim.strict_responses);
        for client_index in 0..self.clients.len() {
            let Some(mut pending_request) = self.clients[client_index].pending_request.take()
            else {
                if start_new_requests && self.rng.index(2) == 0 {
                    let (item_index, kind) = self.choose_request(client_index, &sim.strict_items);
                    self.start_request(sim, client_index, item_index, kind);
                }
                continue;
            };
            if let Some((request, deadline_ms)) = pending_request.current_attempt {
                let response = responses.remove(&request);
                if response.is_some() || sim.now_ms >= deadline_ms {
                    pending_request.current_attempt = None;
                }
                match response {
                    Some(response)
                        if self.handle_response(client_index, &mut pending_request, &response) =>
                    {
                        continue;
                    }
                    Some(_) => {}
                    None => {
                        pending_request.may_be_applied |= pending_request.current_attempt.is_none()
                    }
                }
            }
            if pending_request.current_attempt.is_none() {
                self.send_attempt(sim, &mut pending_request);
            }
            self.clients[client_index].pending_request = Some(pending_request);
        }
    }

    /// Picks a client's next request at random. Returns the item index and the request.
    fn choose_request(
        &mut self,
        client_index: usize,
        item_locations: &[StrictItemLocation],
    ) -> (usize, RequestKind) {
        if client_index >= REGISTER_CLIENTS {
            let Some(accounts) = self.clients[client_index].account_snapshot.take() else {
                return (REGISTER_COUNT, read_all_accounts_request(item_locations));
            };
            let source_account = self.rng.index(ACCOUNT_COUNT);
            let target_account =
                (source_account + 1 + self.rng.index(ACCOUNT_COUNT - 1)) % ACCOUNT_COUNT;
            let amount = 1 + self.rng.index(100) as i64;
            let parts =
                [(source_account, -amount), (target_account, amount)].map(|(account, delta)| {
                    let item = accounts[account].as_ref();
                    let condition = if_version_matches(item.map(|item| item.version));
                    let value = value_after_transfer(item, self.logical_time + 1, delta);
                    (account, build_put_request(value, condition))
                });
            return (
                REGISTER_COUNT + source_account,
                transaction_request(item_locations, parts.into_iter()),
            );
        }
        let item = self.rng.index(REGISTER_COUNT);
        let condition = match self.rng.index(6) {
            0 | 1 => Condition::None,
            2 => Condition::Exists,
            3 => Condition::Absent,
            _ => if_version_matches(self.clients[client_index].last_seen_versions[item]),
        };
        let kind = match self.rng.index(10) {
            0..4 => RequestKind::Get,
            4 => RequestKind::GetStale,
            5 => RequestKind::Delete { condition },
            _ => build_put_request(format!("{client_index}/{}", self.logical_time), condition),
        };
        (item, kind)
    }

    fn start_request(
        &mut self,
        sim: &mut Simulation,
        client_index: usize,
        item_index: usize,
        kind: RequestKind,
    ) {
        self.logical_time += 1;
        let unique_id = u128::from(self.logical_time) << 64 | u128::from(self.rng.next_u64());
        let mut pending_request = PendingRequest {
            item_index,
            kind,
            attempt: RequestAttempt {
                request_id: StrictRequestId(unique_id.to_be_bytes()),
                digest: 1,
                sent_us: 0,
                is_first: true,
            },
            started_at: self.logical_time,
            current_attempt: None,
            may_be_applied: false,
        };
        self.send_attempt(sim, &mut pending_request);
        self.clients[client_index].pending_request = Some(pending_request);
    }

    /// Sends or retries a request on a random node. Does nothing if that node is down.
    fn send_attempt(&mut self, sim: &mut Simulation, pending_request: &mut PendingRequest) {
        let node = self.rng.index(sim.len());
        let Some(machine) = sim.machine(node) else {
            return;
        };
        if pending_request.attempt.is_first {
            // Timestamp the first attempt with the node's cluster time, which real clients learn
            // from responses.
            pending_request.attempt.sent_us = machine.cluster_time_us(sim.now(node));
        }
        let (partition, key) = sim.strict_items[pending_request.item_index].clone();
        let item_request = StrictItemRequest {
            partition,
            key,
            kind: pending_request.kind.clone(),
            attempt: Some(pending_request.attempt),
            timeout_ms: REQUEST_TIMEOUT_MS,
        };
        let Some(request) = sim.send_strict_request(node, item_request) else {
            return;
        };
        pending_request.attempt.is_first = false;
        let timeout_ms = match self.rng.next_u64() % EARLY_TIMEOUT_ONE_IN {
            0 => self.rng.index(100) as u64,
            _ => CLIENT_TIMEOUT_MS,
        };
        pending_request.current_attempt = Some((request, sim.now_ms + timeout_ms));
    }

    /// Handles the response to a request's latest attempt. Returns false if the request must be
    /// retried.
    fn handle_response(
        &mut self,
        client_index: usize,
        pending_request: &mut PendingRequest,
        response: &Response,
    ) -> bool {
        let outcome = match response {
            Response::Rejected(Rejection::DedupRecordExpired) => None,
            Response::Rejected(rejection) => {
                assert_ne!(*rejection, Rejection::IdempotencyKeyReused, "request ids are unique");
                let outcome = Outcome::of_rejection(rejection, pending_request.may_be_applied);
                pending_request.may_be_applied = outcome == Outcome::Unknown;
                // Rely on the latest response alone, as an SDK does: abandon a request that was
                // reported as not done half of the time, instead of retrying.
                let is_abandoned = outcome == Outcome::NotDone && self.rng.index(2) == 0;
                let is_transaction = matches!(pending_request.kind, RequestKind::Transact(_));
                if is_transaction && (is_abandoned || outcome == Outcome::Unknown) {
                    self.reported_outcomes.record(pending_request.started_at, outcome);
                }
                return is_abandoned;
            }
            Response::Item(item) => {
                let item = item.clone().map(|item| (item.version, item.value));
                Some(RegisterResponse::Item(item))
            }
            Response::Written { outcome, .. } => Some(RegisterResponse::Write(outcome.clone())),
            Response::Transaction { is_committed, responses } => {
                self.completed_requests += 1;
                if !pending_request.kind.is_read() {
                    return self.on_transfer_result(pending_request, *is_committed, responses);
                }
                self.check_account_snapshot(client_index, responses);
                return true;
            }
            other => unreachable!("unexpected response: {other:?}"),
        };
        self.record_operation(client_index, pending_request, outcome);
        true
    }

    /// Records that a transfer committed or aborted. Returns false to retry it nevertheless.
    fn on_transfer_result(
        &mut self,
        transfer: &mut PendingRequest,
        is_committed: bool,
        responses: &[Option<Response>],
    ) -> bool {
        self.reported_outcomes.check_parts(is_committed, responses);
        let is_final = self.rng.index(REDUNDANT_RETRY_ONE_IN) != 0;
        transfer.may_be_applied = is_committed;
        if is_committed {
            self.reported_outcomes.record(transfer.started_at, Outcome::Done);
        } else if is_final {
            // Only the last abort counts, because a retry may be evaluated again.
            self.reported_outcomes.record(transfer.started_at, Outcome::NotDone);
        }
        is_final
    }

    fn check_account_snapshot(&mut self, client: usize, responses: &[Option<Response>]) {
        let item = |response: &Option<Response>| match response {
            Some(Response::Item(item)) => item.clone(),
            other => unreachable!("expected an item from a read-only transaction, got {other:?}"),
        };
        let accounts: Vec<Option<Item>> = responses.iter().map(item).collect();
        if accounts.iter().map(|account| balance(account.as_ref())).sum::<i64>() != 0 {
            let describe_violation = || format!("the accounts do not add up: {accounts:?}");
            self.balance_violation.get_or_insert_with(describe_violation);
        }
        self.clients[client].account_snapshot = Some(accounts);
    }

    /// Appends a single-item operation to the item's history. `outcome` is `None` if the result is
    /// indeterminate.
    fn record_operation(
        &mut self,
        client_index: usize,
        pending_request: &PendingRequest,
        outcome: Option<RegisterResponse>,
    ) {
        let kind = match pending_request.kind.clone() {
            RequestKind::Get | RequestKind::GetStale => RegisterRequest::Get,
            RequestKind::Put { value, condition, .. } => RegisterRequest::Put { value, condition },
            RequestKind::Delete { condition } => RegisterRequest::Delete { condition },
            _ => return,
        };
        self.logical_time += 1;
        self.completed_requests += u64::from(outcome.is_some());
        self.clients[client_index].last_seen_versions[pending_request.item_index] = match &outcome {
            Some(
                RegisterResponse::Item(Some((version, _)))
                | RegisterResponse::Write(WriteOutcome::Done { version }),
            ) => Some(*version),
            Some(RegisterResponse::Write(WriteOutcome::ConditionFailed { version })) => *version,
            _ => None,
        };
        let is_stale_read = pending_request.kind == RequestKind::GetStale;
        self.histories[pending_request.item_index].push(Operation {
            client: format!("client {client_index}"),
            invoked_at: if is_stale_read { 0 } else { pending_request.started_at },
            request: kind,
            response: outcome.map(|outcome| (self.logical_time, outcome)),
        });
    }

    /// Runs the simulation until no client has a pending request. Fails on timeout.
    fn drain_pending_requests(&mut self, sim: &mut Simulation) -> Result<(), String> {
        let deadline_ms = sim.now_ms + RECOVERY_TIMEOUT_MS;
        while let Some(pending) =
            self.clients.iter().find_map(|client| client.pending_request.as_ref())
        {
            if sim.now_ms >= deadline_ms {
                return Err(format!("a healed cluster does not respond to {:?}", pending.kind));
            }
            sim.run(POLL_INTERVAL_MS);
            self.step(sim, false);
        }
        Ok(())
    }

    /// Retries a request on a healed cluster until the request succeeds. Fails on timeout.
    fn retry_until_success(
        &mut self,
        sim: &mut Simulation,
        item_index: usize,
        kind: &RequestKind,
    ) -> Result<(), String> {
        let (completed_before, deadline_ms) =
            (self.completed_requests, sim.now_ms + RECOVERY_TIMEOUT_MS);
        while self.completed_requests == completed_before {
            if sim.now_ms >= deadline_ms {
                return Err(format!("a healed cluster rejects {kind:?}"));
            }
            self.start_request(sim, 0, item_index, kind.clone());
            self.drain_pending_requests(sim)?;
        }
        Ok(())
    }

    /// Reads all registers and accounts in a healed cluster. With `include_writes`, also writes
    /// each register.
    fn access_all_items(
        &mut self,
        sim: &mut Simulation,
        include_writes: bool,
    ) -> Result<(), String> {
        self.drain_pending_requests(sim)?;
        for item in 0..REGISTER_COUNT {
            self.retry_until_success(sim, item, &RequestKind::Get)?;
            if include_writes {
                self.retry_until_success(
                    sim,
                    item,
                    &build_put_request("last".to_owned(), Condition::None),
                )?;
            }
        }
        self.retry_until_success(sim, REGISTER_COUNT, &read_all_accounts_request(&sim.strict_items))
    }

    /// Checks availability, linearizability, account balances, reported outcomes and replica
    /// equality in a healed cluster.
    ///
    /// Set `expect_linearizable` if no disk has silently lost data. Set `clocks_are_accurate` if
    /// most clocks were correct; only then must the cluster accept writes, because skewed clocks
    /// can make a request look expired.
    pub fn check(
        &mut self,
        sim: &mut Simulation,
        expect_linearizable: bool,
        clocks_are_accurate: bool,
    ) -> Result<(), Violation> {
        let availability_result = self.access_all_items(sim, clocks_are_accurate);
        sim.coverage.record(Check::StrictAvailability);
        if expect_linearizable {
            sim.coverage.record(Check::Linearizability);
            sim.coverage.record(Check::Transactions);
            sim.coverage.record(Check::StrictReplicas);
        }
        let new_violation = |invariant, item: Option<usize>, message| Violation {
            invariant,
            item: item.map(|item| sim.strict_items[item].1.clone()),
            at_ms: sim.now_ms,
            message,
        };
        availability_result.map_err(|message| new_violation(0, None, message))?;
        if !expect_linearizable {
            return Ok(());
        }
        for (item, operations) in self.histories.iter().enumerate() {
            let result = linearizability::check(operations);
            result.map_err(|error| {
                new_violation(LINEARIZABILITY_INVARIANT, Some(item), error.to_string())
            })?;
        }
        let balance_check = self.balance_violation.take().map_or(Ok(()), Err);
        let accounts = self.clients[0].account_snapshot.as_ref().expect("all accounts were read");
        let result = balance_check
            .and_then(|()| self.reported_outcomes.check(accounts))
            .and_then(|()| sim.compare_strict_replicas());
        result.map_err(|message| new_violation(LINEARIZABILITY_INVARIANT, None, message))
    }
}
