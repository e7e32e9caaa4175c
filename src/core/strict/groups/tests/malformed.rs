//! Messages that decode but that no correct node sends. None of them may cause a panic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_attributes::item_write::{ItemWrite, ReturnValues, WriteAction};
use kinfold_attributes::schema::{ItemSchema, KeyAttribute, KeySchema};
use kinfold_attributes::{Attributes, Value};
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::random::Rng;
use kinfold_causality::range::KeyRange;
use serde::de::DeserializeOwned;

use super::clients::key;
use super::derived::derivation;
use super::outages::{call_node, call_with_key, is_success, item_value, three_node_cluster};
use super::test_cluster::{START_TIME_US, SimulationConfig, TestCluster, node_id};
use crate::derived::{Derivation, IndexTask, KeyPrefix};
use crate::entry::{Command, Entry};
use crate::groups::messages::MemberReply;
use crate::groups::{Effect, Event, Message};
use crate::raft;
use crate::request::{
    ChangeQuery, ChangeQueryStart, Condition, ExpiryPolicy, Item, RangeScan, RangeScanPage,
    Rejection, Request, RequestKind, Response, StrictRequestId, Version, WriteOutcome,
};
use crate::tests::requests::{attempt, put};
use crate::tests::seeded_tests;
use crate::transactions::{
    Transaction, TransactionAttempt, TransactionPart, TransactionRecord, TransactionStep,
};

/// How many earlier messages the message mutator keeps for splicing into later messages.
const SPLICE_POOL_SIZE: usize = 64;
/// How many times the mutator tries to find a mutation that decodes and passes validation.
const MAX_MUTATION_ATTEMPTS: usize = 20;

/// Randomly mutates messages in flight. Like the real frame decoder, the mutator lets only
/// well-formed messages through.
pub struct Mutator {
    rng: Rng,
    /// The number of messages mutated per thousand. Snapshot and bootstrap messages, which are
    /// rare, are mutated four times as often.
    mutation_rate_permille: u64,
    earlier_messages: Vec<Message>,
    mutation_count: u64,
}

impl Mutator {
    fn new(seed: u64, mutation_rate_permille: u64) -> Self {
        Mutator {
            rng: Rng(!seed),
            mutation_rate_permille,
            earlier_messages: Vec::new(),
            mutation_count: 0,
        }
    }

    /// Returns the message, or a mutation of it.
    pub fn mutate(&mut self, message: Message) -> Message {
        let is_rare = !message.snapshot.is_empty() || !message.bootstrap.is_empty();
        if !self.rng.chance(self.mutation_rate_permille * if is_rare { 4 } else { 1 }) {
            return message;
        }
        let mut candidates = (0..MAX_MUTATION_ATTEMPTS).filter_map(|_| {
            if self.rng.chance(200) { self.splice(&message) } else { self.mutate_varint(&message) }
        });
        let mutated_message =
            candidates.find(|candidate| *candidate != message && candidate.is_well_formed());
        self.mutation_count += u64::from(mutated_message.is_some());
        if self.earlier_messages.len() == SPLICE_POOL_SIZE {
            self.earlier_messages.swap_remove(self.rng.below(SPLICE_POOL_SIZE as u64) as usize);
        }
        self.earlier_messages.push(message.clone());
        mutated_message.unwrap_or(message)
    }

    /// Replaces a message's requests and replies with those of a random earlier message, and
    /// appends that earlier message's Raft, snapshot and bootstrap parts.
    fn splice(&mut self, message: &Message) -> Option<Message> {
        let other = self
            .earlier_messages
            .get(self.rng.below(self.earlier_messages.len() as u64) as usize)?;
        let mut message = message.clone();
        for ((_, reply), (_, other)) in message.replies.iter_mut().zip(&other.replies) {
            reply.clone_from(other);
        }
        for (forwarded, other) in message.requests.iter_mut().zip(&other.requests) {
            Arc::make_mut(&mut forwarded.request).kind = other.request.kind.clone();
        }
        message.raft.extend_from_slice(&other.raft);
        message.snapshot.extend_from_slice(&other.snapshot);
        message.bootstrap.extend_from_slice(&other.bootstrap);
        Some(message)
    }

    /// Replaces one varint of the encoding by a nearby or an extreme number.
    fn mutate_varint(&mut self, message: &Message) -> Option<Message> {
        let bytes = postcard::to_vec(message).ok()?;
        let varint_offsets =
            (0..bytes.len()).filter(|offset| *offset == 0 || bytes[offset - 1] < 0x80);
        let varint_offsets: Vec<usize> = varint_offsets.collect();
        let (head, rest) =
            bytes.split_at(varint_offsets[self.rng.below(varint_offsets.len() as u64) as usize]);
        let (old_number, tail) = postcard::take_from_bytes::<u64>(rest).ok()?;
        let replacement = match self.rng.below(8) {
            0 => 0,
            1 => old_number.wrapping_add(1),
            2 => old_number.wrapping_sub(1),
            3 => self.rng.below(16),
            4 => old_number.wrapping_add(self.rng.below(1_000)),
            5 => u64::from(u32::MAX),
            6 => 1 << 60,
            _ => u64::MAX,
        };
        let replacement = postcard::to_vec(&replacement).ok()?;
        postcard::from_bytes(&[head, &replacement, tail].concat()).ok()
    }
}

fn request(partition: Partition, key: ItemKey, kind: RequestKind, request_id: u64) -> Request {
    let attempt = attempt(StrictRequestId((u128::from(request_id) << 64).to_be_bytes()), true);
    Request { partition, key, kind, attempt }
}

/// Returns a read, or a write of any kind, for one of four items.
fn random_part(rng: &mut Rng, item: u32, is_read: bool) -> TransactionPart {
    let condition = Condition::None;
    let kind = match rng.below(6) {
        _ if is_read => RequestKind::Get,
        0 => RequestKind::Delete { condition },
        1 => RequestKind::Check { condition },
        2 => RequestKind::ApplyOperation {
            operation: "1".into(),
            expiry: ExpiryPolicy::Unchanged,
            condition,
        },
        choice => RequestKind::Put {
            value: format!(r#"{{"colour":{}}}"#, rng.below(5)).into(),
            content_type: "application/json".into(),
            expiry: if choice == 3 { ExpiryPolicy::After(200_000) } else { ExpiryPolicy::Never },
            condition,
        },
    };
    let key = ItemKey::new(derivation().table, &[1 + item as u8], None);
    TransactionPart { partition: Partition(item % 2), key, kind }
}

/// Returns a request of any kind that a client or a node's background tasks send.
fn random_request(rng: &mut Rng) -> Request {
    let (item, is_read) = (rng.below(4) as u32, rng.chance(200));
    let first_part = random_part(rng, item, is_read);
    let query =
        ChangeQuery { start: ChangeQueryStart::Oldest, limit: 3, max_bytes: 1_000, until: None };
    let (mut key, partition) = (first_part.key.clone(), first_part.partition);
    let kind = match rng.below(20) {
        0 => RequestKind::GetStale,
        1 => RequestKind::Scan(RangeScan {
            reverse: is_read,
            ..RangeScan::new(KeyRange::for_table(key.table()), 3, 1_000)
        }),
        2 => RequestKind::ReadChanges(query),
        3 => RequestKind::ReadHistory(KeyPrefix([1; 8]), query),
        4 => RequestKind::IndexTask(Box::new(IndexTask::SetDerivation { built_index: None })),
        5 => {
            key = ItemKey::new(TableId(100 + rng.below(3)), b"dropped", None);
            RequestKind::DropTable
        }
        6 => RequestKind::Restore {
            item: Box::new(Item {
                version: Version(START_TIME_US + rng.below(1 << 30)),
                value: "restored".into(),
                content_type: "text/plain".into(),
                expires_at_us: None,
                written_us: 1,
                state: None,
            }),
            keeps_version: true,
        },
        7..12 => {
            let other_item = (item + 1 + rng.below(2) as u32) % 4;
            let parts = vec![first_part, random_part(rng, other_item, is_read)];
            RequestKind::Transact(Box::new(Transaction { parts }))
        }
        _ => first_part.kind,
    };
    request(partition, key, kind, rng.next_u64())
}

/// Runs a cluster with faults and mutated messages, and returns the number of mutated messages.
/// Asserts that every client response has the kind that its request expects.
fn run_with_mutations(seed: u64) -> u64 {
    let config = SimulationConfig {
        clients: 0,
        changes_membership: seed.is_multiple_of(2),
        corrupts_rows: seed.is_multiple_of(3),
        ..SimulationConfig::WITH_FAULTS
    };
    let mut cluster = TestCluster::new(config, seed);
    cluster.allows_divergence = true;
    cluster.mutator = Some(Mutator::new(seed, [10, 30, 100][seed as usize % 3]));
    cluster.start_workload();
    let mut sent_requests = BTreeMap::new();
    for request_number in 1..=400 {
        let node = cluster.rng.below(config.nodes as u64) as usize;
        cluster.step(node, Event::SetDerivations(vec![derivation()]));
        match cluster.rng.below(200) {
            0 => cluster.step(
                node,
                Event::Recover {
                    lost_nodes: Some(vec![node_id((node + 1) % 4), node_id((node + 2) % 4)]),
                },
            ),
            1..5 => cluster.step(node, Event::CheckStatus),
            _ => {}
        }
        let sent_request = random_request(&mut cluster.rng);
        sent_requests.insert(request_number, sent_request.clone());
        cluster.submit(node, request_number, sent_request, 1_000);
        cluster.run_until(cluster.now_ms + 15);
    }
    cluster.run_until(cluster.now_ms + 2_000);
    for (request_number, response) in &cluster.responses {
        let sent_request = &sent_requests[request_number].kind;
        assert!(response.matches_request(sent_request), "{response:?} for {sent_request:?}");
    }
    cluster.mutator.map_or(0, |mutator| mutator.mutation_count)
}

fn mutated_messages_cause_no_panic(seeds: Range<u64>) {
    let run = |seed| {
        println!("seed {seed}");
        run_with_mutations(seed)
    };
    assert!(seeds.map(run).sum::<u64>() > 0, "no message was mutated");
}

seeded_tests!(mutated_messages_cause_no_panic, quick: 12, full: 60);

/// Reinterprets a value as another type with the same encoding, to reach private fields.
fn convert_via_encoding<T: DeserializeOwned>(value: &impl serde::Serialize) -> T {
    let bytes = postcard::to_vec(value).expect("the value encodes");
    postcard::from_bytes(&bytes).expect("the encodings agree")
}

/// Returns an AppendEntries message with no-op entries at these indexes.
fn append_entries_message(prev_index: u64, indexes: &[u64]) -> raft::Message {
    let entry = |index: &u64| Entry { term: 1, index: *index, command: Command::Noop };
    let entries: Vec<Entry> = indexes.iter().map(entry).collect();
    convert_via_encoding(&(1_u64, 0_u8, (prev_index, 1_u64), entries, [0_u8; 4]))
}

/// Returns an empty message from this node.
fn message_from(cluster: &TestCluster, node: usize) -> Message {
    let ctx = &cluster.nodes[node].groups.as_ref().expect("the node runs").ctx;
    Message {
        bootstrap_id: ctx.bootstrap_id,
        store_id: ctx.me.store_id,
        wall_us: cluster.now(node).wall_us,
        ..Message::default()
    }
}

#[test]
fn entries_must_be_consecutive() {
    assert!(append_entries_message(4, &[5, 6]).is_well_formed());
    for indexes in [&[6][..], &[4], &[5, 7], &[5, 5]] {
        assert!(!append_entries_message(4, indexes).is_well_formed(), "{indexes:?}");
    }
    assert!(!append_entries_message(u64::MAX, &[]).is_well_formed());
}

#[test]
fn peer_cannot_create_a_group_outside_the_layout() {
    let mut cluster = three_node_cluster();
    let mut message = message_from(&cluster, 0);
    message.raft.push((Partition(1), append_entries_message(0, &[1])));
    cluster.step(1, Event::Peer { from: node_id(0), message });
    cluster.run_until(cluster.now_ms + 100);
    assert_eq!(cluster.nodes[1].store.groups.len(), 1);
}

#[test]
fn mismatched_response_is_ignored_and_the_request_completes() {
    // The first response has the wrong kind, and the second comes from a node that never got the
    // request.
    for (sender, response) in
        [(0, Response::ScanPage(RangeScanPage::default())), (2, Response::Item(None))]
    {
        let mut cluster = three_node_cluster();
        cluster.mutator = Some(Mutator::new(0, 0));
        let (now, mut effects) = (cluster.now(1), Vec::new());
        let event = Event::Client {
            client_request_id: 1,
            request: Arc::new(request(Partition(0), key(0), RequestKind::Get, 1)),
            timeout_ms: 5_000,
        };
        let groups = cluster.nodes[1].groups.as_mut().expect("the node runs");
        groups.step(now, event, &mut effects);
        let [Effect::Send { message: sent, .. }] = &effects[..] else {
            panic!("expected one request to the leader: {effects:?}");
        };
        let mut message = message_from(&cluster, sender);
        message.replies.push((sent.requests[0].rpc_id, MemberReply::Response(response)));
        cluster.step(1, Event::Peer { from: node_id(sender), message });
        cluster.execute_effects(1, effects);
        cluster.run_until(cluster.now_ms + 5_000);
        let response = cluster.responses.remove(&1).expect("the request completes");
        assert_eq!(item_value(response), Some("first".into()));
        assert_eq!(cluster.logged_faults.len(), 1, "{:?}", cluster.logged_faults);
    }
}

/// Stores a transaction record with arbitrary contents, as a faulty coordinator could. Returns the
/// transaction attempt that the record belongs to.
fn store_transaction_record(
    cluster: &mut TestCluster,
    started_us: u64,
    responses: Option<Vec<Option<Response>>>,
) -> TransactionAttempt {
    let txn = TransactionAttempt {
        request_id: StrictRequestId([9; 16]),
        digest: 1,
        record_partition: Partition(0),
        started_us,
    };
    let decision =
        TransactionRecord { committed: true, responses, ..TransactionRecord::aborted(&txn) };
    let decide_request =
        RequestKind::TransactionStep(Box::new(TransactionStep::Decide { txn, decision }));
    assert!(is_success(&call_with_key(
        cluster,
        1,
        (&txn.record_key(), &decide_request),
        1_000,
        (txn.request_id, true)
    )));
    txn
}

#[test]
fn transaction_record_with_too_few_responses_yields_an_unknown_outcome() {
    let mut cluster = three_node_cluster();
    let txn = store_transaction_record(&mut cluster, 1, Some(Vec::new()));
    let parts =
        vec![TransactionPart { partition: txn.record_partition, key: key(0), kind: put("second") }];
    let transaction_request = RequestKind::Transact(Box::new(Transaction { parts }));
    let response = call_with_key(
        &mut cluster,
        1,
        (&key(0), &transaction_request),
        1_000,
        (txn.request_id, false),
    );
    assert_eq!(response, Response::Rejected(Rejection::QuorumUnmet { may_have_applied: true }));
}

#[test]
fn transaction_record_from_the_future_does_not_block_writes() {
    for started_us in [START_TIME_US + 3_600_000_000, u64::MAX - 1, u64::MAX] {
        let mut cluster = three_node_cluster();
        let txn = store_transaction_record(&mut cluster, started_us, None);
        cluster.run_until(cluster.now_ms + 21 * 60_000);
        let replica = &cluster.nodes[0].store.groups[&txn.record_partition];
        assert!(replica.items.contains_key(&txn.record_key()), "a retry still needs the record");
        assert!(replica.state.dedup_horizon_us < cluster.now(0).wall_us);
        assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 1_000)));
    }
}

#[test]
fn second_leader_is_rejected_logged_and_counted() {
    let mut cluster = three_node_cluster();
    cluster.mutator = Some(Mutator::new(0, 0));
    for _ in 0..3 {
        let mut message = message_from(&cluster, 2);
        message.raft.push((Partition(0), append_entries_message(0, &[])));
        cluster.step(0, Event::Peer { from: node_id(2), message });
    }
    let metrics = cluster.nodes[0].groups.as_ref().expect("the node runs").metrics();
    assert_eq!((metrics.invalid_message_count, metrics.leader_count), (3, 1));
    let [fault] = &cluster.logged_faults[..] else { panic!("{:?}", cluster.logged_faults) };
    assert!(fault.contains("term 1 already has another leader"), "{fault}");
    assert!(is_success(&call_node(&mut cluster, 1, &put("second"), 1_000)));
}

#[test]
fn extreme_request_time_and_history_retention_do_not_overflow() {
    let mut cluster = three_node_cluster();
    let mut definition = Derivation::clone(&derivation());
    definition.history.as_mut().expect("the table has a history").retention_us = u64::MAX;
    let key = ItemKey::new(definition.table, b"key", None);
    cluster.step(1, Event::SetDerivations(vec![Arc::new(definition)]));
    cluster.nodes[2].groups.as_mut().expect("the node runs").dedup_limiter.max_bytes = 0;
    let mut write = request(Partition(0), key, put("second"), 1);
    write.attempt.sent_us = u64::MAX;
    cluster.submit(1, 1, write, 1_000);
    cluster.run_until(cluster.now_ms + 3_000);
    assert!(is_success(&cluster.responses[&1]));
}

#[test]
fn edit_with_an_invalid_number_is_rejected() {
    let number = Value::Number("77".parse().expect("a number"));
    let partition = KeyAttribute { name: "n".into(), type_name: "N".into() };
    let item_write = ItemWrite {
        schema: ItemSchema {
            keys: KeySchema { partition, sort: None },
            indexes: Vec::new(),
            expires_by: None,
        },
        condition: None,
        action: WriteAction::Put(Attributes::from([("n".to_owned(), number)])),
        return_values: ReturnValues::Nothing,
        returns_capacity: false,
    };
    let mut cluster = three_node_cluster();
    let mut bytes = item_write.encode();
    let digits_offset = bytes.windows(2).position(|pair| pair == b"77").expect("the digits");
    bytes[digits_offset..digits_offset + 2].copy_from_slice("é".as_bytes());
    let item_write = RequestKind::DynamoDbWrite(Bytes::from(bytes));
    let response = call_with_key(
        &mut cluster,
        1,
        (&key(1), &item_write),
        1_000,
        (StrictRequestId([9; 16]), true),
    );
    assert!(
        matches!(
            response,
            Response::Written { outcome: WriteOutcome::OperationRejected { .. }, .. }
        ),
        "{response:?}"
    );
}

/// Checks that a value nested once by `wrap` decodes, and that a value nested 100,000 times is
/// rejected without a stack overflow.
fn check_nesting<T: serde::Serialize + DeserializeOwned>(inner: T, wrap: impl Fn(T) -> T) {
    let encode = |value: &T| postcard::to_vec(value).expect("the value encodes");
    let wrapped_once = wrap(inner);
    let depth_one_bytes = encode(&wrapped_once);
    let depth_two_bytes = encode(&wrap(wrapped_once));
    assert!(postcard::from_bytes::<T>(&depth_one_bytes).is_ok());
    // Find the bytes that open one nesting level: they are the common prefix of the depth-1 and
    // depth-2 encodings.
    let prefix_len =
        depth_one_bytes.iter().zip(&depth_two_bytes).take_while(|(a, b)| a == b).count();
    let deeply_nested_bytes = depth_one_bytes[..prefix_len].repeat(100_000);
    assert!(postcard::from_bytes::<T>(&deeply_nested_bytes).is_err());
}

#[test]
fn deep_nesting_fails_to_decode() {
    let txn = TransactionAttempt {
        request_id: StrictRequestId([9; 16]),
        digest: 1,
        record_partition: Partition(0),
        started_us: 1,
    };
    check_nesting(RequestKind::Get, |kind| {
        RequestKind::TransactionStep(Box::new(TransactionStep::WriteIntent {
            txn,
            kind,
            waits_on_conflict: false,
        }))
    });
    check_nesting(RequestKind::Get, |kind| {
        let parts = vec![TransactionPart { partition: txn.record_partition, key: key(0), kind }];
        RequestKind::Transact(Box::new(Transaction { parts }))
    });
    check_nesting(Response::Item(None), |response| Response::Transaction {
        is_committed: true,
        responses: vec![Some(response)],
    });
    check_nesting(Response::Item(None), |response| {
        Response::TransactionStatus(Some(Box::new(TransactionRecord {
            responses: Some(vec![Some(response)]),
            ..TransactionRecord::aborted(&txn)
        })))
    });
}
