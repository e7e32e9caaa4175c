//! Bank test: clients transfer money between accounts while nodes fail.
//!
//! Every read-only transaction, scan and point-in-time restore must show the same total balance. An
//! acknowledged transfer is applied exactly once, and a rejected transfer is never applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::planted_bugs::assert_found;
use kinfold_causality::range::KeyRange;

use super::outages::is_success;
use super::point_in_time::items_as_of;
use super::test_cluster::{START_TIME_US, SimulationConfig, TestCluster};
use crate::derived::history::{HistoryDefinition, HistoryRecord};
use crate::derived::{Derivation, KeyPrefix};
use crate::groups::Event;
use crate::planted_bugs::PlantedBug;
use crate::request::{
    ChangeQuery, ChangeQueryStart, Condition, Item, ItemAfterChange, RangeScan, Rejection, Request,
    RequestAttempt, RequestKind, Response, StrictRequestId, Version,
};
use crate::tests::requests::{put, put_if};
use crate::tests::seeded_tests;
use crate::transactions::{
    MAX_TRANSACTION_ITEMS, TRANSACTION_RECORD_TABLE, Transaction, TransactionPart,
};

const TABLE: TableId = TableId(7);
const HISTORY_PREFIX: KeyPrefix = KeyPrefix([1; 8]);
const ACCOUNT_COUNT: u32 = 4;
const INITIAL_BALANCE: i64 = 100;
/// Time after which a client retries on another node, in milliseconds.
const TIMEOUT_MS: u64 = 2_000;

const BASE_CONFIG: SimulationConfig =
    SimulationConfig { clients: 0, ..SimulationConfig::WITH_FAULTS };

fn account_key(number: u32) -> ItemKey {
    ItemKey::new(TABLE, format!("account {number}").as_bytes(), None)
}

fn balance(item: &Item) -> i64 {
    let text = std::str::from_utf8(&item.value).expect("balance is UTF-8");
    text.parse().expect("balance is an integer")
}

/// The operation that a bank client is running.
#[derive(Clone, Debug)]
enum BankOperation {
    /// Reads the two accounts of a planned transfer, or all accounts.
    ReadAccounts(Vec<u32>),
    Transfer {
        number: u64,
    },
}

/// A client request that is retried until its outcome is known.
#[derive(Clone, Debug)]
struct PendingRequest {
    operation: BankOperation,
    kind: RequestKind,
    partition: Partition,
    key: ItemKey,
    request_id: StrictRequestId,
    sent_us: u64,
    attempts: u32,
    correlation_id: u64,
    deadline_ms: u64,
}

struct Bank {
    cluster: TestCluster,
    clients: Vec<Option<PendingRequest>>,
    transfer_count: u64,
    committed_transfers: BTreeSet<u64>,
    rejected_transfers: BTreeSet<u64>,
    snapshot_read_count: u64,
}

impl Bank {
    fn new(config: SimulationConfig, seed: u64) -> Self {
        let mut bank = Bank {
            cluster: TestCluster::new(config, seed),
            clients: vec![None; 5],
            transfer_count: 0,
            committed_transfers: BTreeSet::new(),
            rejected_transfers: BTreeSet::new(),
            snapshot_read_count: 0,
        };
        loop {
            let parts = (0..ACCOUNT_COUNT).map(|number| {
                let put = put_if(&INITIAL_BALANCE.to_string(), Condition::None);
                bank.transaction_part(account_key(number), number, put)
            });
            let parts = parts.collect();
            let initial_deposit = bank.transaction(parts);
            if let Response::Transaction { is_committed: true, .. } =
                bank.retry_until_response(initial_deposit, 20_000)
            {
                return bank;
            }
            assert!(bank.cluster.now_ms < 20_000, "timed out creating the accounts");
        }
    }

    fn transaction_part(&self, key: ItemKey, number: u32, kind: RequestKind) -> TransactionPart {
        TransactionPart { partition: Partition(number % self.cluster.config.partitions), key, kind }
    }

    fn transaction(&mut self, parts: Vec<TransactionPart>) -> PendingRequest {
        let (partition, key) = (parts[0].partition, parts[0].key.clone());
        let kind = RequestKind::Transact(Box::new(Transaction { parts }));
        self.new_request(BankOperation::ReadAccounts(Vec::new()), kind, partition, key)
    }

    fn new_request(
        &mut self,
        operation: BankOperation,
        kind: RequestKind,
        partition: Partition,
        key: ItemKey,
    ) -> PendingRequest {
        let request_id =
            u128::from(self.cluster.now_ms) << 64 | u128::from(self.cluster.rng.next_u64());
        PendingRequest {
            operation,
            kind,
            partition,
            key,
            request_id: StrictRequestId(request_id.to_be_bytes()),
            sent_us: START_TIME_US + self.cluster.now_ms * 1_000,
            attempts: 0,
            correlation_id: 0,
            deadline_ms: 0,
        }
    }

    /// Sends one attempt of the request to a random node. Schedules a retry if that node is down.
    fn send(&mut self, pending_request: &mut PendingRequest) {
        let cluster = &mut self.cluster;
        pending_request.correlation_id = 1 + cluster.rng.next_u64() / 2;
        pending_request.deadline_ms = cluster.now_ms + TIMEOUT_MS + 500;
        let node = cluster.rng.below(cluster.config.nodes as u64) as usize;
        if !cluster.is_up(node) {
            pending_request.deadline_ms = cluster.now_ms + 20;
            return;
        }
        pending_request.attempts += 1;
        let request = Request {
            partition: pending_request.partition,
            key: pending_request.key.clone(),
            kind: pending_request.kind.clone(),
            attempt: RequestAttempt {
                request_id: pending_request.request_id,
                digest: 1,
                sent_us: pending_request.sent_us,
                is_first: pending_request.attempts == 1,
            },
        };
        let derivation = Derivation {
            table: TABLE,
            revision: 1,
            history: Some(HistoryDefinition {
                key_prefix: HISTORY_PREFIX,
                retention_us: 3_600_000_000,
            }),
            indexes: Vec::new(),
        };
        cluster.step(node, Event::SetDerivations(vec![Arc::new(derivation)]));
        cluster.submit(node, pending_request.correlation_id, request, TIMEOUT_MS);
    }

    /// Retries the request until a response other than a rejection arrives, and returns that
    /// response. Panics after `timeout_ms`.
    fn retry_until_response(
        &mut self,
        mut pending_request: PendingRequest,
        timeout_ms: u64,
    ) -> Response {
        let until_ms = self.cluster.now_ms + timeout_ms;
        while self.cluster.now_ms < until_ms {
            self.send(&mut pending_request);
            while self.cluster.now_ms < pending_request.deadline_ms {
                self.cluster.run_until(self.cluster.now_ms + 1);
                match self.cluster.responses.remove(&pending_request.correlation_id) {
                    None => {}
                    Some(Response::Rejected(_)) => break,
                    Some(response) => return response,
                }
            }
        }
        panic!("no response to {pending_request:?}");
    }

    /// Generates a client's next read: a scan, or a read-only transaction on two or all accounts.
    fn next_read_request(&mut self) -> PendingRequest {
        let partitions = self.cluster.config.partitions;
        let choice = self.cluster.rng.below(10);
        if choice == 0 && partitions == 1 {
            let scan = RequestKind::Scan(RangeScan::new(KeyRange::for_table(TABLE), 100, 10_000));
            return self.new_request(
                BankOperation::ReadAccounts(Vec::new()),
                scan,
                Partition(0),
                account_key(0),
            );
        }
        let first_account = self.cluster.rng.below(u64::from(ACCOUNT_COUNT)) as u32;
        let second_account =
            (first_account + 1 + self.cluster.rng.below(u64::from(ACCOUNT_COUNT) - 1) as u32)
                % ACCOUNT_COUNT;
        let accounts_to_read = match choice {
            0..5 => (0..ACCOUNT_COUNT).collect(),
            _ => vec![first_account, second_account],
        };
        let read_parts = accounts_to_read.iter();
        let read_parts = read_parts
            .map(|number| self.transaction_part(account_key(*number), *number, RequestKind::Get));
        let mut pending_request = self.transaction(read_parts.collect());
        pending_request.operation = BankOperation::ReadAccounts(accounts_to_read);
        pending_request
    }

    /// Records the outcome of a transfer, or checks the total balance after a read of all accounts.
    /// After a read of two accounts, returns a transfer between them to send next.
    fn handle_response(
        &mut self,
        pending_request: &PendingRequest,
        response: Response,
    ) -> Result<Option<PendingRequest>, String> {
        let items = match (&pending_request.operation, response) {
            (_, Response::Rejected(rejection)) => {
                if let BankOperation::Transfer { number } = &pending_request.operation
                    && rejection != Rejection::DedupRecordExpired
                {
                    self.rejected_transfers.insert(*number);
                }
                return Ok(None);
            }
            (BankOperation::Transfer { number }, Response::Transaction { is_committed, .. }) => {
                if is_committed {
                    self.committed_transfers.insert(*number);
                } else {
                    self.rejected_transfers.insert(*number);
                }
                return Ok(None);
            }
            (_, Response::ScanPage(page)) => {
                let items = page.items.into_iter();
                let accounts = (0..ACCOUNT_COUNT).map(account_key).collect::<BTreeSet<ItemKey>>();
                let items = items.filter(|(key, _)| accounts.contains(key));
                items.map(|(_, item)| item).collect()
            }
            (_, Response::Transaction { responses, .. }) => {
                let items = responses.into_iter().map(|response| match response {
                    Some(Response::Item(Some(item))) => Ok(item),
                    other => Err(format!("an account is {other:?}")),
                });
                items.collect::<Result<Vec<Item>, String>>()?
            }
            (_, other) => return Err(format!("{other:?}")),
        };
        if items.len() == ACCOUNT_COUNT as usize {
            self.snapshot_read_count += 1;
            let sum: i64 = items.iter().map(balance).sum();
            return if sum == INITIAL_BALANCE * i64::from(ACCOUNT_COUNT) {
                Ok(None)
            } else {
                Err(format!("the accounts add up to {sum}: {items:?}"))
            };
        }
        let BankOperation::ReadAccounts(accounts) = &pending_request.operation else {
            return Ok(None);
        };
        let (&[from, to], [source_account, target_account]) = (&accounts[..], &items[..]) else {
            return Err(format!("a list has {} accounts", items.len()));
        };
        self.transfer_count += 1;
        let (number, amount) = (self.transfer_count, 1 + self.cluster.rng.below(30) as i64);
        let version_equals = |version: Version| Condition::VersionIn(vec![version]);
        let adjust_balance = |item: &Item, amount: i64| {
            put_if(&(balance(item) + amount).to_string(), version_equals(item.version))
        };
        let journal_key = ItemKey::new(TABLE, format!("move {number}").as_bytes(), None);
        let parts = vec![
            self.transaction_part(account_key(from), from, adjust_balance(source_account, -amount)),
            self.transaction_part(account_key(to), to, adjust_balance(target_account, amount)),
            self.transaction_part(journal_key, number as u32, put_if("done", Condition::Absent)),
        ];
        let mut pending_request = self.transaction(parts);
        pending_request.operation = BankOperation::Transfer { number };
        Ok(Some(pending_request))
    }

    /// Runs all clients until `until_ms`. Idle clients start new requests only if `starts_requests`
    /// is set.
    fn run_clients(&mut self, until_ms: u64, starts_requests: bool) -> Result<(), String> {
        while self.cluster.now_ms < until_ms {
            self.cluster.run_until(self.cluster.now_ms + 1);
            for client in 0..self.clients.len() {
                let Some(mut pending_request) = self.clients[client].take() else {
                    if starts_requests && self.cluster.rng.chance(50) {
                        let mut pending_request = self.next_read_request();
                        self.send(&mut pending_request);
                        self.clients[client] = Some(pending_request);
                    }
                    continue;
                };
                let response = self.cluster.responses.remove(&pending_request.correlation_id);
                let needs_retry = match &response {
                    None => self.cluster.now_ms >= pending_request.deadline_ms,
                    Some(Response::Rejected(rejection)) => rejection.may_have_applied(),
                    Some(_) => false,
                };
                if needs_retry {
                    self.send(&mut pending_request);
                    self.clients[client] = Some(pending_request);
                    continue;
                }
                let Some(response) = response else {
                    self.clients[client] = Some(pending_request);
                    continue;
                };
                if let Some(mut next_request) = self.handle_response(&pending_request, response)? {
                    self.send(&mut next_request);
                    self.clients[client] = Some(next_request);
                }
            }
        }
        Ok(())
    }

    /// Heals all faults, then checks the final state against the responses that clients received.
    fn heal_and_verify(&mut self) -> Result<(), String> {
        self.cluster.heal_and_drain();
        self.run_clients(self.cluster.now_ms + 10_000, false)?;
        let pending_request = self.clients.iter().flatten().next();
        if let Some(pending_request) = pending_request {
            return Err(format!("a request is still pending: {pending_request:?}"));
        }
        let mut final_items = BTreeMap::new();
        for partition in 0..self.cluster.config.partitions {
            let replicas = self.cluster.nodes.iter();
            let replicas = replicas.filter_map(|node| node.store.groups.get(&Partition(partition)));
            let freshest_replica = replicas
                .filter(|replica| replica.missing_state.is_none())
                .max_by_key(|replica| replica.state.applied)
                .ok_or("no replica has the full state")?;
            for (key, item) in &freshest_replica.items {
                let (_, partition_key, _) = key.parts();
                if item.content_type.starts_with('\u{1}') {
                    return Err(format!("unresolved write intent: {key:?}"));
                }
                if key.table() != TRANSACTION_RECORD_TABLE {
                    final_items
                        .insert(String::from_utf8_lossy(&partition_key).into_owned(), item.clone());
                }
            }
        }
        let accounts = final_items.iter().filter(|(key, _)| key.starts_with("account"));
        let sum: i64 = accounts.map(|(_, item)| balance(item)).sum();
        if sum != INITIAL_BALANCE * i64::from(ACCOUNT_COUNT) {
            return Err(format!("the final total balance is {sum}"));
        }
        let has_transfer_record =
            |number: &&u64| final_items.contains_key(&format!("move {number}"));
        if let Some(lost_transfer) =
            self.committed_transfers.iter().find(|number| !has_transfer_record(number))
        {
            return Err(format!("transfer {lost_transfer} was acknowledged but lost"));
        }
        if let Some(applied_transfer) = self.rejected_transfers.iter().find(has_transfer_record) {
            return Err(format!("transfer {applied_transfer} was rejected but applied"));
        }
        let current_account =
            |number| (account_key(number), final_items[&format!("account {number}")].clone());
        self.check_point_in_time_restores(&(0..ACCOUNT_COUNT).map(current_account).collect())
    }

    /// Reads all history records of a Raft group, with their timestamps.
    fn read_history(&mut self, partition: Partition) -> Vec<(u64, HistoryRecord)> {
        let (mut records, mut start) = (Vec::new(), ChangeQueryStart::Oldest);
        loop {
            let feed_request = ChangeQuery { start, limit: 100, max_bytes: 100_000, until: None };
            let kind = RequestKind::ReadHistory(HISTORY_PREFIX, feed_request);
            let pending_request = self.new_request(
                BankOperation::ReadAccounts(Vec::new()),
                kind,
                partition,
                account_key(0),
            );
            let Response::Changes(page) = self.retry_until_response(pending_request, 20_000) else {
                panic!("the history of {partition:?} cannot be read");
            };
            for change in page.changes {
                let ItemAfterChange::Item(row) = change.new_state else { panic!("{change:?}") };
                records.push((
                    change.changed_at_us,
                    HistoryRecord::decode(&row.value).expect("a record"),
                ));
            }
            if page.is_caught_up {
                return records;
            }
            start = ChangeQueryStart::After(page.cursor);
        }
    }

    /// Restores the accounts to the timestamp of every history record, and checks the total
    /// balance.
    fn check_point_in_time_restores(
        &mut self,
        accounts: &BTreeMap<ItemKey, Item>,
    ) -> Result<(), String> {
        let groups = (0..self.cluster.config.partitions).map(Partition);
        let records: Vec<_> = groups.flat_map(|group| self.read_history(group)).collect();
        // Check the history's length: each transfer writes three items, and the initial deposit
        // writes one per account.
        if records.len() < 3 * self.committed_transfers.len() + ACCOUNT_COUNT as usize {
            return Err(format!("the history has only {} records", records.len()));
        }
        for at_us in records.iter().map(|(at_us, _)| *at_us).collect::<BTreeSet<_>>() {
            let restored_accounts = items_as_of(accounts, &records, at_us);
            let sum: i64 = restored_accounts.values().map(balance).sum();
            // Accept an empty result: with clock skew a transfer can predate the initial deposit,
            // and undoing both leaves no accounts.
            if sum != INITIAL_BALANCE * i64::from(ACCOUNT_COUNT) && !restored_accounts.is_empty() {
                return Err(format!(
                    "as of {at_us} the accounts add up to {sum}: {restored_accounts:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Runs one simulation. Returns the numbers of committed transfers and snapshot reads, or the
/// violation.
fn run_seed(config: SimulationConfig, seed: u64) -> Result<(usize, u64), String> {
    let mut bank = Bank::new(config, seed);
    bank.cluster.start_workload();
    let until_ms = bank.cluster.now_ms + 5_000;
    let result = bank.run_clients(until_ms, true).and_then(|()| bank.heal_and_verify());
    if let (Err(_), Some(trace)) = (&result, bank.cluster.trace.take()) {
        println!("{}", trace.join("\n"));
    }
    result.map_err(|reason| format!("seed {seed}: {reason}"))?;
    Ok((bank.committed_transfers.len(), bank.snapshot_read_count))
}

fn config_for_seed(seed: u64) -> SimulationConfig {
    SimulationConfig {
        partitions: 1 + (seed % 3) as u32,
        // Change the membership in every fourth run: write intents must survive when a Raft group
        // moves to other nodes.
        nodes: if seed % 4 == 3 { 5 } else { 4 },
        changes_membership: seed % 4 == 3,
        ..BASE_CONFIG
    }
}

fn total_balance_is_preserved_under_faults(seeds: Range<u64>) {
    let (mut committed_count, mut snapshot_reads) = (0, 0);
    for seed in seeds.clone() {
        let counts =
            run_seed(config_for_seed(seed), seed).unwrap_or_else(|error| panic!("{error}"));
        (committed_count, snapshot_reads) = (committed_count + counts.0, snapshot_reads + counts.1);
    }
    let runs = seeds.count();
    println!("{committed_count} transfers and {snapshot_reads} snapshot reads in {runs} runs");
    assert!(committed_count > 5 * runs && snapshot_reads > 10 * runs as u64);
}
seeded_tests!(total_balance_is_preserved_under_faults, quick: 2, full: 20);

#[test]
fn transfers_make_progress_without_faults() {
    let config = SimulationConfig { partitions: 2, ..SimulationConfig::NO_FAULTS };
    let config = SimulationConfig { clients: 0, ..config };
    let (committed_count, snapshot_reads) =
        run_seed(config, 1).unwrap_or_else(|error| panic!("{error}"));
    assert!(
        committed_count > 50 && snapshot_reads > 100,
        "{committed_count} transfers, {snapshot_reads} snapshot reads"
    );
}

#[test]
#[ignore = "planted bug"]
fn planted_transaction_bugs_are_detected() {
    for bug in [
        PlantedBug::ReadOnlySkipsValidation,
        PlantedBug::ReadOnlyIgnoresIntents,
        PlantedBug::PendingIntentDropped,
        PlantedBug::ForeignIntentResolved,
    ] {
        assert_found(bug, "the accounts add up to", 0..100, |seed| {
            run_seed(config_for_seed(seed), seed).err()
        });
    }
}

#[test]
fn write_blocked_by_abandoned_intent_eventually_succeeds() {
    let mut bank = Bank::new(SimulationConfig { clients: 0, ..SimulationConfig::NO_FAULTS }, 3);
    // Crash the coordinator in the middle of a transaction.
    let parts = (0..ACCOUNT_COUNT)
        .map(|number| bank.transaction_part(account_key(number), number, put("0")));
    let parts = parts.collect();
    let mut pending_request = bank.transaction(parts);
    bank.send(&mut pending_request);
    let has_intent = |cluster: &TestCluster| {
        let replicas = cluster.nodes.iter().flat_map(|node| node.store.groups.values());
        let mut items = replicas.flat_map(|replica| replica.items.values());
        items.any(|item| item.content_type.starts_with('\u{1}'))
    };
    while !has_intent(&bank.cluster) {
        bank.cluster.run_until(bank.cluster.now_ms + 1);
    }
    let is_coordinator = |cluster: &TestCluster, node: usize| {
        let groups = cluster.nodes[node].groups.as_ref();
        groups.is_some_and(|groups| groups.coordinators.is_busy())
    };
    let node = (0..3)
        .find(|node| is_coordinator(&bank.cluster, *node))
        .expect("a node coordinates the transaction");
    bank.cluster.crash(node);
    let started_ms = bank.cluster.now_ms;
    let key = account_key(1);
    let put = put_if("7", Condition::None);
    let pending_request =
        bank.new_request(BankOperation::ReadAccounts(Vec::new()), put, Partition(1), key);
    let response = bank.retry_until_response(pending_request, 20_000);
    assert!(is_success(&response), "{response:?}");
    let elapsed_ms = bank.cluster.now_ms - started_ms;
    assert!(elapsed_ms < 5_000, "the write took {elapsed_ms} ms");
    assert_eq!(MAX_TRANSACTION_ITEMS, 100);
}
