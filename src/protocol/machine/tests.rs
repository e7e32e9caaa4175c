//! Tests the state machine of a single node, with a mock store and mock modules that the test
//! controls.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::catalog::{Consistency, QuorumSize, TableDefinition};
use crate::catalog::{Digest, Lawfulness, ModuleInfo, ModuleKind};
use crate::changes::Reached;
use crate::context::Context;
use crate::dot::{Actor, Dot, Epoch};
use crate::effect::{
    GuestCost, GuestReply, GuestRequest, JobId, RequestId, StoreError, StoreReply, StoreRequest,
};
use crate::groups::StrictItem;
use crate::id::{ItemKey, NodeId, Partition};
use crate::item::MAX_REQUEST_BYTES;
use crate::message::{Ask, ItemRequest, Refusal, Response};
use crate::replica::Row;
use crate::siblings::{SiblingSet, Version};
use crate::strict;
use crate::strict::storage::{StrictReply, StrictRequest};

/// A node without peers. Its mock store holds writes until the test completes them.
struct Alone {
    machine: Machine,
    now: Now,
    /// Writes that the mock store has not completed yet.
    stored_later: VecDeque<(JobId, StoreRequest)>,
    answers: Vec<(RequestId, Response)>,
    strict_answers: Vec<strict::request::Response>,
    /// Whether the node has sent any strict table request to the store.
    asked_for_strict: bool,
    /// The row that every store read returns.
    row: Option<Row>,
    /// Module calls that have not been completed yet.
    guests: VecDeque<(JobId, GuestRequest)>,
}

impl Alone {
    fn new() -> Self {
        let identity = Identity {
            name: "a".into(),
            node: NodeId::of("a"),
            address: "a:1".into(),
            weight_milli: 1000,
            zone: "z".into(),
            wire_version: 1,
            seeds: vec!["a:1".into()],
            partitions: 8,
            replicas: 1,
        };
        let now = Now::default();
        let mut number = 0;
        let dice = Box::new(move || {
            number += 1;
            number
        });
        let (machine, effects) = Machine::new(identity, Pace::new(100), None, 1, now, dice);
        let mut alone = Alone {
            machine,
            now,
            stored_later: VecDeque::new(),
            answers: Vec::new(),
            strict_answers: Vec::new(),
            asked_for_strict: false,
            row: None,
            guests: VecDeque::new(),
        };
        alone.carry_out(effects);
        let definition = TableDefinition {
            n: 1,
            r: QuorumSize::Count(1),
            w: QuorumSize::Count(1),
            ..TableDefinition::default()
        };
        let (_, effects) =
            alone.machine.change_catalog(alone.now, |catalog| catalog.set_table("t", definition));
        alone.carry_out(effects);
        while alone.machine.readiness().is_err() {
            assert!(alone.now.monotonic_ms < 60_000, "it never gets ready");
            alone.now.monotonic_ms += 100;
            alone.now.wall_us += 100_000;
            alone.step(Input::Tick);
        }
        alone
    }

    fn step(&mut self, input: Input) {
        let effects = self.machine.step(self.now, input);
        self.carry_out(effects);
    }

    fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Store { job, request } => match request {
                    StoreRequest::Update { .. } => self.stored_later.push_back((job, request)),
                    StoreRequest::Read { .. } | StoreRequest::Recall { .. } => {
                        let reply = Ok(StoreReply::Row(self.row.clone().map(|row| {
                            let hash = row.set.hash();
                            (row, hash)
                        })));
                        self.step(Input::Stored { job, reply });
                    }
                    StoreRequest::KeepChanges(_) => {
                        let reply = Ok(StoreReply::Kept(Reached::default()));
                        self.step(Input::Stored { job, reply });
                    }
                    StoreRequest::ReadState { .. } => {
                        let state = self.row.as_ref().map(|row| row.set.hash());
                        let reply = Ok(StoreReply::State(state));
                        self.step(Input::Stored { job, reply });
                    }
                    // The mock store leaves scans pending.
                    StoreRequest::Scan { .. } => {}
                    StoreRequest::CountHints => {
                        let reply = Ok(StoreReply::HintCounts(Vec::new()));
                        self.step(Input::Stored { job, reply });
                    }
                    StoreRequest::Derive { .. } => {
                        let reply = Ok(StoreReply::Leaves { leaves: Vec::new(), done: true });
                        self.step(Input::Stored { job, reply });
                    }
                    StoreRequest::Strict(request) => {
                        self.asked_for_strict = true;
                        let reply = match request {
                            StrictRequest::Read { .. } => {
                                StrictReply::Item { item: None, answer: None }
                            }
                            _ => StrictReply::Done,
                        };
                        let reply = Ok(StoreReply::Strict(reply));
                        self.step(Input::Stored { job, reply });
                    }
                    _ => {
                        let reply = Ok(StoreReply::Done);
                        self.step(Input::Stored { job, reply });
                    }
                },
                Effect::Respond { request, response } => self.answers.push((request, response)),
                Effect::Strict { response, .. } => self.strict_answers.push(*response),
                Effect::Guest { job, request } => self.guests.push_back((job, request)),
                _ => {}
            }
        }
    }

    fn put(&mut self, request: u64, bytes: usize) {
        let table = self.machine.tables()["t"].id;
        let item = ItemRequest {
            table,
            partition: Partition(0),
            key: ItemKey::new(table, format!("k{request}").as_bytes(), None),
            ask: Ask::Put {
                client: Context::default(),
                value: Bytes::from(vec![0; bytes]),
                content_type: Arc::from("a/b"),
                representation: false,
            },
            r: 1,
            w: 1,
            strict: false,
            timeout_ms: 1_000,
            once: None,
            ends_us: None,
        };
        let request = RequestId(request);
        self.step(Input::Client { request, item });
    }

    /// Fails the oldest pending write with a disk-full error.
    fn fail_one(&mut self) {
        let (job, _) = self.stored_later.pop_front().expect("a write waits");
        let reply = Err(StoreError::Full);
        self.step(Input::Stored { job, reply });
    }
}

#[test]
fn bytes_in_hand_are_bounded_and_given_back() {
    let mut alone = Alone::new();
    alone.put(1, MAX_REQUEST_BYTES - 10);
    alone.put(2, 11);
    let refused = Response::Refused(Refusal::Overloaded);
    assert_eq!(alone.answers, [(RequestId(2), refused)]);
    alone.put(3, 10);
    assert_eq!((alone.answers.len(), alone.stored_later.len()), (1, 2));
    alone.fail_one();
    alone.put(4, MAX_REQUEST_BYTES - 10);
    alone.fail_one();
    // Only ten bytes of capacity are free, so this write is rejected.
    alone.put(5, MAX_REQUEST_BYTES - 9);
    assert_eq!((alone.answers.len(), alone.stored_later.len()), (4, 1));
    alone.fail_one();
    // An idle node accepts a write of any size.
    alone.put(6, MAX_REQUEST_BYTES + 1);
    assert_eq!((alone.answers.len(), alone.stored_later.len()), (5, 1));
}

#[test]
fn a_node_takes_part_in_strict_tables_from_the_first_one_on() {
    let mut alone = Alone::new();
    alone.put(1, 10);
    assert!(!alone.asked_for_strict);
    let definition =
        TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
    let (_, effects) =
        alone.machine.change_catalog(alone.now, |catalog| catalog.set_table("s", definition));
    alone.carry_out(effects);
    let item = StrictItem {
        partition: Partition(3),
        key: ItemKey::new(alone.machine.tables()["s"].id, b"k", None),
        ask: strict::request::Ask::Put {
            value: Bytes::from_static(b"value"),
            content_type: "a/b".into(),
            ends: strict::request::Ends::Never,
            condition: strict::request::Condition::Absent,
        },
        attempt: None,
        timeout_ms: 5_000,
    };
    alone.step(Input::Strict { request: RequestId(2), item: Box::new(item) });
    assert_eq!(alone.machine.unanswered(), 1);
    for _ in 0..1_000 {
        alone.now.monotonic_ms += 10;
        alone.now.wall_us += 10_000;
        alone.step(Input::Tick);
    }
    assert!(alone.asked_for_strict);
    let told = &alone.strict_answers[..];
    let [strict::request::Response::Written { verdict, .. }] = told else {
        panic!("one answer to one write: {told:?}")
    };
    assert!(matches!(verdict, strict::request::Verdict::Done { .. }));
    assert_eq!(alone.machine.unanswered(), 0);
}

fn module(text: &str) -> ModuleInfo {
    ModuleInfo {
        digest: Digest::of(text.as_bytes()),
        size_bytes: 1,
        kind: ModuleKind::Reconciler,
        eager: false,
        summary: "".into(),
        version: text.into(),
        lawfulness: Lawfulness::Unchecked,
        built_in: false,
    }
}

/// Returns a row with two concurrent siblings.
fn conflict() -> Row {
    let sibling = |counter| {
        let actor = Actor { node: NodeId::of("a"), epoch: Epoch(counter) };
        let version = Version {
            value: Some(Bytes::from(counter.to_string())),
            content_type: "a/b".into(),
            written_at_us: 1,
            stands_for: None,
            expires: None,
        };
        SiblingSet::delta(&Context::new(), Dot { actor, counter: 1 }, version)
    };
    let mut set = sibling(1);
    set.sync(&sibling(2));
    let minted = None;
    Row { minted, set }
}

#[test]
fn a_request_folds_with_the_digest_that_its_table_had_when_it_began() {
    let mut alone = Alone::new();
    let change = |alone: &mut Alone, text: &str| {
        let module = module(text);
        let (_, effects) = alone.machine.change_catalog(alone.now, |catalog| {
            catalog.set_reconciler("mine", module);
            let definition = TableDefinition {
                reconciler: Some("mine".into()),
                ..catalog.table("t").cloned().unwrap_or_default()
            };
            catalog.set_table("t", definition);
        });
        alone.carry_out(effects);
    };
    change(&mut alone, "first");
    alone.row = Some(conflict());
    let table = alone.machine.tables()["t"].id;
    let get = |alone: &mut Alone, request: u64| {
        let item = ItemRequest {
            table,
            partition: Partition(0),
            key: ItemKey::new(table, b"k", None),
            ask: Ask::Get { raw: false },
            r: 1,
            w: 1,
            strict: false,
            timeout_ms: 1_000,
            once: None,
            ends_us: None,
        };
        let request = RequestId(request);
        alone.step(Input::Client { request, item });
    };
    get(&mut alone, 1);
    change(&mut alone, "second");
    get(&mut alone, 2);
    for text in ["first", "second"] {
        let (job, request) = alone.guests.pop_front().expect("it folds");
        assert_eq!(request.digest, Digest::of(text.as_bytes()));
        let reply = GuestReply::Done { value: Some(Bytes::from_static(b"folded")), view: None };
        let cost = GuestCost::default();
        alone.step(Input::Guest { job, reply, cost });
        let Some((_, Response::Value(answer))) = alone.answers.pop() else {
            panic!("no value");
        };
        let by = answer.folded_by.expect("a module");
        assert_eq!(by.1, Digest::of(text.as_bytes()));
    }
}

#[test]
fn a_record_from_before_histories_is_read() {
    let mut alone = Alone::new();
    let (_, effects) = alone.machine.change_catalog(alone.now, |catalog| {
        catalog.set_reconciler("mine", module("first"));
    });
    alone.carry_out(effects);
    let mut record = alone.machine.record();
    assert_eq!((record[0], record.pop()), (3, Some(0)), "no history yet");
    record[0] = 2;
    let read = Machine::read_record(&record).expect("it is read");
    assert_eq!(read.catalog, *alone.machine.catalog());
    let mut merged = read.catalog;
    assert!(!merged.merge(alone.machine.catalog()), "nothing to tell");
    record.pop();
    assert!(Machine::read_record(&record).is_err(), "damaged");
}

/// Builds a get request for one item of table `t`.
fn read_of(alone: &Alone, partition: Partition) -> ItemRequest {
    let table = alone.machine.tables()["t"].id;
    ItemRequest {
        table,
        partition,
        key: ItemKey::new(table, b"k", None),
        ask: Ask::Get { raw: false },
        r: 1,
        w: 1,
        strict: false,
        timeout_ms: 1_000,
        once: None,
        ends_us: None,
    }
}

#[test]
fn peer_requests_for_a_nonexistent_partition_do_not_reach_the_store() {
    let mut alone = Alone::new();
    let (id, partition) = (MessageId(1), Partition(8));
    let item = Box::new(read_of(&alone, partition));
    let key = item.key.clone();
    for message in [
        Message::Forward { id, item },
        Message::Read { id, partition, key: key.clone(), hash_only: false, once: None },
        Message::Write { id, partition, key, set: conflict().set, hint_for: None },
    ] {
        let from = NodeId::of("b");
        let effects = alone.machine.step(alone.now, Input::Peer { from, message });
        assert!(!effects.iter().any(|it| matches!(it, Effect::Store { .. })));
    }
}

#[test]
fn response_from_another_node_leaves_the_request_pending() {
    let mut alone = Alone::new();
    let (asked, machine) = (NodeId::of("b"), &mut alone.machine);
    let id = io!(machine).ask(asked, crate::io::Asked::Nothing, |id| Message::Probe { id });
    // Drop the queued events, so that the request does not fail merely because the peer has no
    // address.
    while machine.desk.next_errand().is_some() {}
    let (from, message) = (NodeId::of("c"), Message::WriteAnswer { id, answer: Ok(()) });
    alone.step(Input::Peer { from, message });
    assert_eq!(alone.machine.desk.awaited_node(id), Some(asked));
}

#[test]
fn frames_that_would_overflow_are_rejected() {
    use crate::format::{NEWEST, frame};
    let decodes = |message: Message| {
        let mut bytes = bytes::BytesMut::new();
        frame::encode(&message, NEWEST, &mut bytes).expect("the message is small");
        frame::decode_one(&bytes, NEWEST).is_ok()
    };
    let (id, read) = (MessageId(1), read_of(&Alone::new(), Partition(0)));
    for (number, is_valid) in [(1_000, true), (u64::MAX, false)] {
        let item = Box::new(ItemRequest { timeout_ms: number, ..read.clone() });
        assert_eq!(decodes(Message::Forward { id, item }), is_valid);
        // The sender's clock is the third field of a strict message; the others stay empty.
        let bytes = postcard::to_stdvec(&(0, 0, number, [0_u8; 10])).expect("numbers encode");
        let message = postcard::from_bytes(&bytes).expect("the message decodes");
        assert_eq!(decodes(Message::Strict { id, message }), is_valid);
    }
}
