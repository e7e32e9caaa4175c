//! The state, transitions and invariants of the transaction model: rows, coordinators and in-flight
//! requests.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::planted_bugs;

use crate::entry::{DedupRecord, Write};
use crate::evaluate::{self, Evaluation, EvaluationContext};
use crate::planted_bugs::PlantedBug;
use crate::request::{
    Condition, Item, Rejection, Request, RequestAttempt, RequestKind, Response, StrictRequestId,
    Version,
};
use crate::tests::requests::put;
use crate::transactions::coordinator::{Coordinator, CoordinatorAction, CoordinatorEnv, StepId};
use crate::transactions::intent::WriteIntent;
use crate::transactions::{
    StatusRequester, Transaction, TransactionAttempt, TransactionPart, TransactionRecord,
    TransactionStep, participant,
};

/// The time at which all transactions start, in microseconds.
const START_US: u64 = 1_000_000_000_000;
const AFTER_EXPIRY_US: u64 = 2 * START_US;
pub const ITEM_COUNT: usize = 2;

/// The transaction that a coordinator runs in the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum TransactionPlan {
    /// Writes this value to both items.
    WriteBoth(&'static str),
    /// Writes this value to the first item.
    WriteFirst(&'static str),
    /// Writes the second item, on the condition that the first still has its initial version.
    CheckFirstWriteSecond(&'static str),
    /// Reads both items in a read-only transaction.
    ReadBoth,
}

/// Limits on the events that the model checker explores.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ModelBounds {
    /// The transactions with their ids. A repeated id models a client retry with a second
    /// coordinator.
    pub transaction_plans: &'static [(u8, TransactionPlan)],
    /// The maximum number of duplicated requests.
    pub max_duplicates: u8,
    pub coordinator_crashes: u8,
    pub max_forced_aborts: u8,
    pub max_writes: u8,
    pub max_retries: u8,
    /// True to model a slow reader, which fetches the first item's row and only later looks up the
    /// transaction record.
    pub has_slow_reader: bool,
    /// True if the clock may advance far enough for deduplication records to expire.
    pub expires_dedup_records: bool,
}

pub const DEFAULT_BOUNDS: ModelBounds = ModelBounds {
    transaction_plans: &[
        (1, TransactionPlan::WriteBoth("a")),
        (2, TransactionPlan::WriteBoth("b")),
    ],
    max_duplicates: 0,
    coordinator_crashes: 0,
    max_forced_aborts: 0,
    max_writes: 0,
    max_retries: 0,
    has_slow_reader: false,
    expires_dedup_records: false,
};

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Row {
    item: Option<Item>,
    dedup_records: BTreeMap<StrictRequestId, HashableDedupRecord>,
}

/// A deduplication record that is hashed by its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
struct HashableDedupRecord(DedupRecord);

impl Hash for HashableDedupRecord {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.outcome.hash(state);
    }
}

/// The values of all items at one point in time.
type ItemValues = Vec<Option<Bytes>>;

/// An in-flight request as `(hash, waiting coordinator, request)`. The hash gives the requests a
/// canonical order.
type InFlightRequest = (u64, Option<(usize, StepId)>, Arc<Request>);

/// The row that a slow reader fetched, and every value that the item has had since.
type SlowRead = (Option<Item>, Vec<Option<Bytes>>);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    pub remaining_events: ModelBounds,
    rows: BTreeMap<ItemKey, Row>,
    last_item_version: u64,
    dedup_horizon_us: u64,
    now_ms: u64,
    pub coordinators: Vec<Option<Coordinator>>,
    pub in_flight_requests: Vec<InFlightRequest>,
    /// The item values implied by all commits so far.
    expected_values: ItemValues,
    /// Every past state of `expected_values`. A read-only transaction must return one of them.
    value_history: Vec<ItemValues>,
    pub slow_read: Option<SlowRead>,
    committed_txns: Vec<u8>,
    rejected_txns: Vec<u8>,
    pub violation: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ModelAction {
    Deliver(usize),
    /// Delivers a request, and leaves a duplicate in the network.
    DeliverAndDuplicate(usize),
    CrashCoordinator(usize),
    ForceAbort(usize),
    Write(usize),
    BackoffElapsed(usize),
    ReadBegins,
    ReadEnds,
    ExpireDedupRecords,
}

fn key(item: usize) -> ItemKey {
    ItemKey::new(TableId(7), &[b'a' + item as u8], None)
}

impl TransactionPlan {
    fn transaction(self) -> Transaction {
        let kinds = match self {
            TransactionPlan::WriteBoth(value) => vec![put(value), put(value)],
            TransactionPlan::WriteFirst(value) => vec![put(value)],
            TransactionPlan::CheckFirstWriteSecond(value) => {
                let condition = Condition::VersionIn(vec![Version(1)]);
                vec![RequestKind::Check { condition }, put(value)]
            }
            TransactionPlan::ReadBoth => vec![RequestKind::Get, RequestKind::Get],
        };
        let parts = kinds.into_iter().enumerate().map(|(item, kind)| TransactionPart {
            partition: Partition(item as u32),
            key: key(item),
            kind,
        });
        Transaction { parts: parts.collect() }
    }
}

impl State {
    pub fn new(remaining_events: ModelBounds) -> Self {
        let initial_row = |item: usize| {
            let row = Row {
                item: Some(Item {
                    version: Version(1),
                    value: Bytes::from_static(b"0"),
                    content_type: Arc::from("text/plain"),
                    expires_at_us: None,
                    written_us: 0,
                    state: None,
                }),
                ..Row::default()
            };
            (key(item), row)
        };
        let expected_values = vec![Some(Bytes::from_static(b"0")); ITEM_COUNT];
        let mut state = State {
            remaining_events,
            rows: (0..ITEM_COUNT).map(initial_row).collect(),
            last_item_version: 1,
            dedup_horizon_us: 0,
            now_ms: 0,
            coordinators: Vec::new(),
            in_flight_requests: Vec::new(),
            value_history: vec![expected_values.clone()],
            expected_values,
            slow_read: None,
            committed_txns: Vec::new(),
            rejected_txns: Vec::new(),
            violation: None,
        };
        for (coordinator_id, (txn_id, plan)) in
            remaining_events.transaction_plans.iter().enumerate()
        {
            let is_first = remaining_events.transaction_plans[..coordinator_id]
                .iter()
                .all(|(other, _)| other != txn_id);
            let attempt = RequestAttempt {
                request_id: StrictRequestId([*txn_id; 16]),
                digest: u64::from(*txn_id),
                sent_us: START_US,
                is_first,
            };
            let mut actions = Vec::new();
            let coordinator = Coordinator::begin(
                plan.transaction(),
                &attempt,
                1_000_000,
                &mut coordinator_env(0, &mut || 0),
                &mut actions,
            );
            state.coordinators.push(Some(coordinator));
            state.execute_actions(coordinator_id, actions);
        }
        state
    }

    fn send(&mut self, reply_to: Option<(usize, StepId)>, request: Arc<Request>) {
        let mut hasher = DefaultHasher::new();
        (&reply_to, &request).hash(&mut hasher);
        let in_flight = (hasher.finish(), reply_to, request);
        let position = self.in_flight_requests.partition_point(|other| other.0 < in_flight.0);
        self.in_flight_requests.insert(position, in_flight);
    }

    fn execute_actions(&mut self, coordinator_id: usize, actions: Vec<CoordinatorAction>) {
        for action in actions {
            match action {
                CoordinatorAction::SendRequest { step_id, request, .. } => {
                    self.send(Some((coordinator_id, step_id)), request)
                }
                CoordinatorAction::Respond(response) => {
                    self.check_response(coordinator_id, &response)
                }
            }
        }
        if self.coordinators[coordinator_id].as_ref().is_some_and(Coordinator::is_finished) {
            self.coordinators[coordinator_id] = None;
        }
    }

    fn check_response(&mut self, coordinator_id: usize, response: &Response) {
        let (txn_id, plan) = self.remaining_events.transaction_plans[coordinator_id];
        let Response::Transaction { is_committed, responses } = response else {
            return;
        };
        if plan == TransactionPlan::ReadBoth {
            let value_of = |response: &Option<Response>| match response {
                Some(Response::Item(item)) => item.as_ref().map(|item| item.value.clone()),
                other => panic!("a read-only transaction returned {other:?}"),
            };
            let observed_values: ItemValues = responses.iter().map(value_of).collect();
            if !self.value_history.contains(&observed_values) {
                self.violation = Some(format!("the snapshot {observed_values:?} never existed"));
            }
        } else if *is_committed && !self.committed_txns.contains(&txn_id) {
            self.violation = Some(format!("{txn_id} was acknowledged but is not committed"));
        } else if !is_committed {
            self.rejected_txns.push(txn_id);
        }
    }

    /// Evaluates and applies a request as the item's leader would. Returns `None` if the request
    /// has to wait.
    fn execute_request(&mut self, request: &Request, is_expired: bool) -> Option<Response> {
        let row = self.rows.entry(request.key.clone()).or_default();
        let record = row.dedup_records.get(&request.attempt.request_id);
        let current = EvaluationContext {
            item: row.item.as_ref(),
            is_expired,
            dedup_record: record.map(|record| &record.0),
            dedup_horizon_us: self.dedup_horizon_us,
            dedup_complete_since_us: None,
            now_us: if self.dedup_horizon_us == 0 { START_US } else { AFTER_EXPIRY_US },
            next_version: Version(self.last_item_version + 1),
            module_run: None,
            validation: None,
            coordinator_timed_out: true,
        };
        let (write, response) = match evaluate::evaluate(request, &current) {
            Evaluation::Respond(response) => return Some(response),
            Evaluation::Propose { write, returned_item: current } => {
                let outcome = write.dedup_record.outcome.clone();
                (write, Response::Written { outcome, returned_item: current, expires_at_us: None })
            }
            Evaluation::Expired => {
                row.item = None;
                return None;
            }
            Evaluation::BlockedByIntent(_) | Evaluation::UnresolvedIntents(_) => return None,
            other => panic!("{other:?}"),
        };
        self.apply(&write);
        Some(response)
    }

    fn apply(&mut self, write: &Write) {
        self.last_item_version += 1;
        let new_item = write.resulting_item(Version(self.last_item_version));
        let row = self.rows.entry(write.key.clone()).or_default();
        if let Some(item) = new_item {
            row.item = item;
        }
        let record = HashableDedupRecord(write.dedup_record.clone());
        row.dedup_records.insert(write.dedup_record.request_id, record);
    }

    /// Returns the transaction's commit or abort record, or `None` if the transaction is undecided.
    fn decision(&self, txn: &TransactionAttempt) -> Option<TransactionRecord> {
        participant::decode_record(self.rows.get(&txn.record_key())?.item.as_ref())
    }

    /// Returns the value that a reader sees for this row. If the row is a write intent, the
    /// transaction record determines the value.
    fn visible_value(&self, row: Option<&Item>) -> Option<Bytes> {
        let item = match row.and_then(WriteIntent::from_row) {
            None => row.cloned(),
            Some(intent) => {
                let decision = self.decision(&intent.txn);
                participant::visible_item(intent, decision.as_ref())
            }
        };
        item.map(|item| item.value)
    }

    pub fn row(&self, item: usize) -> Option<&Item> {
        self.rows[&key(item)].item.as_ref()
    }

    /// Delivers the in-flight request at `position`, and passes the response to its coordinator.
    fn deliver(&mut self, position: usize, is_duplicated: bool) {
        let (_, reply_to, request) = self.in_flight_requests[position].clone();
        let step = match &request.kind {
            RequestKind::TransactionStep(step) => &**step,
            RequestKind::Transact(transaction) => {
                let response = self.execute_single_group(&request, transaction);
                self.in_flight_requests.remove(position);
                return self.deliver_response(reply_to, response);
            }
            other => panic!("coordinators do not send {other:?}"),
        };
        let response = match step {
            TransactionStep::Read => {
                let row = self.rows[&request.key].item.clone();
                let value = match row.as_ref().and_then(WriteIntent::from_row) {
                    Some(intent) if participant::must_query_status(&request.kind) => {
                        let decision = self.decision(&intent.txn);
                        participant::visible_item(intent, decision.as_ref())
                    }
                    Some(intent) => participant::visible_item(intent, None),
                    None => row,
                };
                let group_version = Version(self.last_item_version);
                Some(Response::VersionedRead { item: value, group_version })
            }
            TransactionStep::Decide { txn, decision } => {
                let was_undecided = self.decision(txn).is_none();
                let response = self.execute_request(&request, false);
                let is_committed = self.decision(txn).is_some_and(|current| current.committed);
                if was_undecided && is_committed && decision.committed {
                    self.commit(txn);
                }
                response
            }
            _ => self.execute_request(&request, false),
        };
        let Some(response) = response else {
            return;
        };
        self.in_flight_requests.remove(position);
        if is_duplicated {
            self.remaining_events.max_duplicates -= 1;
            self.send(None, request);
        }
        self.deliver_response(reply_to, response);
    }

    /// Executes a single-group transaction, which needs no write intents.
    fn execute_single_group(&mut self, request: &Request, transaction: &Transaction) -> Response {
        let txn = TransactionAttempt::from_request(request);
        if self.decision(&txn).is_some() {
            return Response::Rejected(Rejection::TransactionConflict);
        }
        let mut responses = Vec::new();
        for (position, part) in transaction.parts.iter().enumerate() {
            let row = &self.rows[&part.key];
            let has_intent = row.item.as_ref().and_then(WriteIntent::from_row).is_some();
            if has_intent || row.dedup_records.contains_key(&txn.intent_request_id(position)) {
                return Response::Rejected(Rejection::TransactionConflict);
            }
            let mut single_request = request.clone();
            (single_request.key, single_request.kind) = (part.key.clone(), part.kind.clone());
            single_request.attempt.request_id = txn.intent_request_id(position);
            responses.push(self.execute_request(&single_request, false));
        }
        self.commit(&txn);
        Response::Transaction { is_committed: true, responses }
    }

    fn deliver_response(&mut self, reply_to: Option<(usize, StepId)>, response: Response) {
        let Some((coordinator_id, step_id)) = reply_to else {
            return;
        };
        self.with_coordinator(coordinator_id, |coordinator, env, actions| {
            coordinator.on_response(step_id, response, env, actions);
        });
    }

    fn with_coordinator(
        &mut self,
        coordinator_id: usize,
        callback: impl FnOnce(&mut Coordinator, &mut CoordinatorEnv<'_>, &mut Vec<CoordinatorAction>),
    ) {
        let mut actions = Vec::new();
        if let Some(coordinator) = &mut self.coordinators[coordinator_id] {
            callback(coordinator, &mut coordinator_env(self.now_ms, &mut || 0), &mut actions);
            self.execute_actions(coordinator_id, actions);
        }
    }

    /// Updates the expected values at a transaction's commit point, and checks that it was allowed
    /// to commit.
    fn commit(&mut self, txn: &TransactionAttempt) {
        let txn_id = txn.digest as u8;
        if self.committed_txns.contains(&txn_id) {
            // Ignore a repeated commit: a second coordinator committed the same transaction, and
            // all its writes were deduplicated.
            return;
        }
        let plans = self.remaining_events.transaction_plans.iter();
        let coordinator_count = plans.clone().filter(|(other, _)| *other == txn_id).count();
        let mut plans = plans.filter(|(other, _)| *other == txn_id);
        let (_, plan) = plans.next().expect("the transaction has a plan");
        match plan {
            TransactionPlan::WriteBoth(value) => {
                self.expected_values = vec![Some(Bytes::from_static(value.as_bytes())); ITEM_COUNT];
            }
            TransactionPlan::WriteFirst(value) => {
                self.expected_values[0] = Some(Bytes::from_static(value.as_bytes()))
            }
            TransactionPlan::CheckFirstWriteSecond(value) => {
                if self.expected_values[0].as_deref() != Some(b"0") {
                    self.violation = Some("a checked item changed before the commit".to_owned());
                }
                self.expected_values[1] = Some(Bytes::from_static(value.as_bytes()));
            }
            TransactionPlan::ReadBoth => {}
        }
        if coordinator_count == 1 && self.rejected_txns.contains(&txn_id) {
            self.violation = Some(format!("{txn_id} committed after it was rejected"));
        }
        self.committed_txns.push(txn_id);
    }

    pub fn apply_action(&mut self, action: &ModelAction) {
        match *action {
            ModelAction::Deliver(position) => self.deliver(position, false),
            ModelAction::DeliverAndDuplicate(position) => self.deliver(position, true),
            ModelAction::CrashCoordinator(coordinator_id) => {
                self.remaining_events.coordinator_crashes -= 1;
                self.coordinators[coordinator_id] = None;
            }
            ModelAction::ForceAbort(item) => self.force_abort(item),
            ModelAction::Write(item) => {
                let request = request(item, put("w"));
                if self.execute_request(&request, false).is_some() {
                    self.remaining_events.max_writes -= 1;
                    self.expected_values[item] = Some(Bytes::from_static(b"w"));
                }
            }
            ModelAction::BackoffElapsed(coordinator_id) => {
                self.remaining_events.max_retries -= 1;
                self.now_ms += 10;
                self.with_coordinator(coordinator_id, Coordinator::tick);
            }
            ModelAction::ReadBegins => {
                self.remaining_events.has_slow_reader = false;
                self.slow_read =
                    Some((self.row(0).cloned(), vec![self.expected_values[0].clone()]));
            }
            ModelAction::ReadEnds => {
                let (row, allowed_values) = self.slow_read.take().expect("a slow read is pending");
                let observed_value = self.visible_value(row.as_ref());
                if !allowed_values.contains(&observed_value) {
                    self.violation = Some(format!(
                        "read {observed_value:?}, but the item only held {allowed_values:?}"
                    ));
                }
            }
            ModelAction::ExpireDedupRecords => self.expire_dedup_records(),
        }
        self.check_invariants();
    }

    /// Models a blocked writer that aborts the transaction if it is undecided, and then resolves
    /// the item's intent.
    fn force_abort(&mut self, item: usize) {
        let Some(intent) = self.row(item).and_then(WriteIntent::from_row) else {
            return;
        };
        self.remaining_events.max_forced_aborts -= 1;
        let (txn, requester) = (intent.txn, StatusRequester::BlockedWriter);
        let mut query = request(
            item,
            RequestKind::TransactionStep(Box::new(TransactionStep::QueryStatus { txn, requester })),
        );
        query.key = txn.record_key();
        // With the planted bug enabled, report the transaction as undecided, as if its coordinator
        // had just sent a heartbeat.
        let response = if planted_bugs::is_planted(PlantedBug::PendingIntentDropped) {
            Some(Response::TransactionStatus(None))
        } else {
            self.execute_request(&query, false)
        };
        if let Some(is_committed) =
            response.and_then(|response| participant::commit_status(&txn, &response))
        {
            let resolve_step = TransactionStep::ResolveIntent { txn, committed: is_committed };
            self.send(
                None,
                Arc::new(request(item, RequestKind::TransactionStep(Box::new(resolve_step)))),
            );
        }
    }

    /// Advances time past the retention periods: expires deduplication records and eligible
    /// transaction records, and drops all in-flight requests except those of paused coordinators.
    fn expire_dedup_records(&mut self) {
        self.remaining_events.expires_dedup_records = false;
        self.in_flight_requests.retain(|(_, reply_to, _)| reply_to.is_some());
        self.slow_read = None;
        self.dedup_horizon_us = START_US + 1;
        for row in self.rows.values_mut() {
            row.dedup_records.clear();
        }
        let keys: Vec<ItemKey> = self.rows.keys().cloned().collect();
        for record_key in keys
            .into_iter()
            .filter(|key| key.table() == crate::transactions::TRANSACTION_RECORD_TABLE)
        {
            let mut read = request(0, RequestKind::Get);
            read.key = record_key;
            self.execute_request(&read, true);
        }
    }

    /// Checks that the visible values match the committed history, and records the current values.
    fn check_invariants(&mut self) {
        for item in 0..ITEM_COUNT {
            let observed_value = self.visible_value(self.row(item));
            if observed_value != self.expected_values[item] && self.violation.is_none() {
                let expected_values = &self.expected_values[item];
                self.violation = Some(format!(
                    "item {item} is {observed_value:?}, and should be {expected_values:?}"
                ));
            }
        }
        if self.value_history.last() != Some(&self.expected_values) {
            self.value_history.push(self.expected_values.clone());
        }
        let current_value = self.expected_values[0].clone();
        if let Some((_, values)) =
            self.slow_read.as_mut().filter(|(_, values)| !values.contains(&current_value))
        {
            values.push(current_value);
        }
    }
}

fn coordinator_env(now_ms: u64, rng: &mut dyn FnMut() -> u64) -> CoordinatorEnv<'_> {
    CoordinatorEnv { now_ms, cluster_time_us: START_US, rng }
}

/// Builds a request that does not come from a coordinator.
fn request(item: usize, kind: RequestKind) -> Request {
    Request {
        partition: Partition(item as u32),
        key: key(item),
        attempt: RequestAttempt {
            // Give non-transactional puts their own request id. All other requests here can share
            // id 0.
            request_id: StrictRequestId([u8::from(matches!(kind, RequestKind::Put { .. })); 16]),
            digest: 0,
            sent_us: AFTER_EXPIRY_US,
            is_first: true,
        },
        kind,
    }
}
