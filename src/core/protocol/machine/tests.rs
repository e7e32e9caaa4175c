//! Tests the state machine of a single node, with a mock store and mock modules that the test
//! controls.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::{
    Consistency, Digest, ModuleInfo, ModuleKind, QuorumSize, TableDefinition,
};
use kinfold_cluster::membership::Member;
use kinfold_strict::storage::{StrictStoreReply, StrictStoreRequest};

use super::*;
use crate::changes::ChangeLogPosition;
use crate::effect::{
    JobId, ModuleCost, ModuleRequest, ModuleResponse, RequestId, StoreError, StoreReply,
    StoreRequest,
};
use crate::io::tests::test_node::{counting_rng, identity};
use crate::item::MAX_IN_FLIGHT_BYTES;
use crate::message::{ItemOperation, ItemRequest, Rejection, Response};
use crate::replica::Row;
use crate::strict_tables::StrictItemRequest;

/// A node without peers. Its mock store holds writes until the test completes them.
struct TestNode {
    machine: Machine,
    now: Now,
    /// Writes that the mock store has not completed yet.
    pending_writes: VecDeque<(JobId, StoreRequest)>,
    responses: Vec<(RequestId, Response)>,
    strict_responses: Vec<kinfold_strict::request::Response>,
    /// Whether the node has sent any strict table request to the store.
    used_strict_store: bool,
    /// The timestamps of the strict writes in the Raft logs.
    strict_write_times_us: Vec<u64>,
    /// The row that every store read returns.
    stored_row: Option<Row>,
    /// Module calls that have not been completed yet.
    module_requests: VecDeque<(JobId, ModuleRequest)>,
}

impl TestNode {
    fn new() -> Self {
        let now = Now::default();
        let (machine, effects) =
            Machine::new(identity(), GossipTiming::new(100), None, 1, now, counting_rng());
        let mut node = TestNode {
            machine,
            now,
            pending_writes: VecDeque::new(),
            responses: Vec::new(),
            strict_responses: Vec::new(),
            used_strict_store: false,
            strict_write_times_us: Vec::new(),
            stored_row: None,
            module_requests: VecDeque::new(),
        };
        node.execute_effects(effects);
        let definition = TableDefinition {
            n: 1,
            r: QuorumSize::Count(1),
            w: QuorumSize::Count(1),
            ..TableDefinition::default()
        };
        let (_, effects) =
            node.machine.change_catalog(node.now, |catalog| catalog.set_table("t", definition));
        node.execute_effects(effects);
        while node.machine.readiness().is_err() {
            assert!(node.now.monotonic_ms < 60_000, "the node did not become ready");
            node.now.monotonic_ms += 100;
            node.now.wall_us += 100_000;
            node.step(Input::Tick);
        }
        node
    }

    fn step(&mut self, input: Input) {
        let effects = self.machine.step(self.now, input);
        self.execute_effects(effects);
    }

    fn execute_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Store { job, request } => self.execute_store_request(job, request),
                Effect::Respond { request, response } => self.responses.push((request, response)),
                Effect::Strict { response, .. } => self.strict_responses.push(*response),
                Effect::RunModule { job, request } => {
                    self.module_requests.push_back((job, request))
                }
                _ => {}
            }
        }
    }

    fn execute_store_request(&mut self, job: JobId, request: StoreRequest) {
        self.used_strict_store |= matches!(request, StoreRequest::Strict(_));
        let hash = self.stored_row.as_ref().map(|row| row.set.hash());
        let reply = match request {
            StoreRequest::Update { .. } => return self.pending_writes.push_back((job, request)),
            // The mock store leaves scans pending.
            StoreRequest::Scan { .. } | StoreRequest::Scrub { .. } => return,
            StoreRequest::Read { .. } | StoreRequest::ReadForDedup { .. } => {
                StoreReply::Row(self.stored_row.clone().zip(hash))
            }
            StoreRequest::SetChangeRetention(_) => StoreReply::RetentionApplied {
                position: ChangeLogPosition::default(),
                has_backlog: false,
            },
            StoreRequest::ReadStateHash { .. } => StoreReply::StateHash(hash),
            StoreRequest::CountHints => StoreReply::HintCounts(Vec::new()),
            StoreRequest::LoadTree { .. } => StoreReply::Tree(crate::effect::TreePage::Loaded {
                tree: None,
                corrupt_keys: Vec::new(),
            }),
            StoreRequest::Strict(StrictStoreRequest::Read { .. }) => {
                StoreReply::Strict(StrictStoreReply::Item { item: None, dedup_record: None })
            }
            StoreRequest::Strict(StrictStoreRequest::Commit(commit)) => {
                for entry in &commit.entries_to_append {
                    let writes = entry.command.writes().iter();
                    self.strict_write_times_us.extend(writes.map(|write| write.written_at_us));
                }
                StoreReply::Strict(StrictStoreReply::Done)
            }
            StoreRequest::Strict(_) => StoreReply::Strict(StrictStoreReply::Done),
            _ => StoreReply::Done,
        };
        self.step(Input::StoreResult { job, reply: Ok(reply) });
    }

    fn put(&mut self, request_id: u64, value_bytes: usize) {
        let table = self.machine.tables()["t"].id;
        let item_request = ItemRequest {
            key: ItemKey::new(table, format!("k{request_id}").as_bytes(), None),
            operation: ItemOperation::Put {
                client_context: Context::default(),
                value: Bytes::from(vec![0; value_bytes]),
                content_type: Arc::from("a/b"),
                return_item: false,
            },
            ..build_get_request(self, Partition(0))
        };
        let request_id = RequestId(request_id);
        self.step(Input::Client { request: request_id, item: item_request });
    }

    /// Fails the oldest pending write with a disk-full error.
    fn fail_next_write(&mut self) {
        let (job, _) = self.pending_writes.pop_front().expect("a pending write");
        let reply = Err(StoreError::Full);
        self.step(Input::StoreResult { job, reply });
    }
}

#[test]
fn in_flight_bytes_are_bounded_and_released() {
    let mut node = TestNode::new();
    node.put(1, MAX_IN_FLIGHT_BYTES - 10);
    node.put(2, 11);
    let overloaded_response = Response::Rejected(Rejection::Overloaded);
    assert_eq!(node.responses, [(RequestId(2), overloaded_response)]);
    node.put(3, 10);
    assert_eq!((node.responses.len(), node.pending_writes.len()), (1, 2));
    node.fail_next_write();
    node.put(4, MAX_IN_FLIGHT_BYTES - 10);
    node.fail_next_write();
    // Only ten bytes of capacity are free, so this write is rejected.
    node.put(5, MAX_IN_FLIGHT_BYTES - 9);
    assert_eq!((node.responses.len(), node.pending_writes.len()), (4, 1));
    node.fail_next_write();
    // An idle node accepts a write of any size.
    node.put(6, MAX_IN_FLIGHT_BYTES + 1);
    assert_eq!((node.responses.len(), node.pending_writes.len()), (5, 1));
}

#[test]
fn raft_groups_start_with_first_strict_table() {
    let mut node = TestNode::new();
    node.put(1, 10);
    assert!(!node.used_strict_store);
    let definition =
        TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
    let (_, effects) =
        node.machine.change_catalog(node.now, |catalog| catalog.set_table("s", definition));
    node.execute_effects(effects);
    let item = StrictItemRequest {
        partition: Partition(3),
        key: ItemKey::new(node.machine.tables()["s"].id, b"k", None),
        kind: kinfold_strict::request::RequestKind::Put {
            value: Bytes::from_static(b"value"),
            content_type: "a/b".into(),
            expiry: kinfold_strict::request::ExpiryPolicy::Never,
            condition: kinfold_strict::request::Condition::Absent,
        },
        attempt: None,
        timeout_ms: 5_000,
    };
    node.step(Input::Strict { request: RequestId(2), item: Box::new(item) });
    assert_eq!(node.machine.pending_request_count(), 1);
    for _ in 0..1_000 {
        node.now.monotonic_ms += 10;
        node.now.wall_us += 10_000;
        node.step(Input::Tick);
    }
    assert!(node.used_strict_store);
    let responses = &node.strict_responses[..];
    let [kinfold_strict::request::Response::Written { outcome, .. }] = responses else {
        panic!("expected one write response: {responses:?}")
    };
    assert!(matches!(outcome, kinfold_strict::request::WriteOutcome::Done { .. }));
    assert_eq!(node.machine.pending_request_count(), 0);
}

#[test]
fn clocks_of_removed_nodes_do_not_decide_the_strict_cluster_time() {
    use kinfold_strict::request as strict;
    const HOUR_US: u64 = 3_600_000_000;
    let run_ten_seconds = |node: &mut TestNode| {
        for _ in 0..1_000 {
            node.now.monotonic_ms += 10;
            node.now.wall_us += 10_000;
            node.step(Input::Tick);
        }
    };
    // Restart the node with two removed members and a strict table.
    let mut node = TestNode::new();
    let mut record = node.machine.membership().to_record();
    let removed_members = ["b", "c"].map(|name| Member {
        node: NodeId::from_name(name),
        name: name.into(),
        address: format!("{name}:1").into(),
        status: MemberStatus::Removed,
        ..record.members[0].clone()
    });
    record.members.extend(removed_members.clone());
    let definition =
        TableDefinition { consistency: Consistency::Strict, ..TableDefinition::default() };
    record.catalog.set_table("s", definition);
    let (machine, mut effects) =
        Machine::new(identity(), GossipTiming::new(100), Some(record), 1, node.now, counting_rng());
    node.machine = machine;
    effects.extend(node.machine.load_raft_state(Default::default()));
    node.execute_effects(effects);
    run_ten_seconds(&mut node);
    assert!(node.used_strict_store, "the Raft groups are running");

    // Their last messages are empty, except for a clock that is an hour ahead.
    let bytes = postcard::to_vec(&(0, 0, node.now.wall_us + HOUR_US, [0_u8; 12]));
    let bytes = bytes.expect("numbers encode");
    for member in removed_members {
        let message = postcard::from_bytes(&bytes).expect("the message decodes");
        let message = Message::Strict { id: MessageId(1), message };
        node.step(Input::Peer { from: member.node, message });
    }
    run_ten_seconds(&mut node);

    let item = StrictItemRequest {
        partition: Partition(3),
        key: ItemKey::new(node.machine.tables()["s"].id, b"k", None),
        kind: strict::RequestKind::Put {
            value: Bytes::from_static(b"value"),
            content_type: "a/b".into(),
            expiry: strict::ExpiryPolicy::Never,
            condition: strict::Condition::None,
        },
        attempt: None,
        timeout_ms: 5_000,
    };
    node.step(Input::Strict { request: RequestId(1), item: Box::new(item) });
    run_ten_seconds(&mut node);
    let [written_at_us] = node.strict_write_times_us[..] else {
        panic!("expected one write: {:?}", node.strict_responses)
    };
    assert!(written_at_us <= node.now.wall_us, "the write is from the future: {written_at_us}");
}

#[test]
fn pending_strict_write_has_unknown_outcome_after_disk_rollback() {
    use kinfold_strict::request as strict;
    let mut node = TestNode::new();
    let item = StrictItemRequest {
        partition: Partition(3),
        key: ItemKey::new(node.machine.tables()["t"].id, b"k", None),
        kind: strict::RequestKind::Delete { condition: strict::Condition::None },
        attempt: None,
        timeout_ms: 5_000,
    };
    let machine = &mut node.machine;
    machine.strict.on_client_request(io!(machine), RequestId(1), item);
    machine.strict.stop_after_rollback(io!(machine));
    node.step(Input::Tick);
    let unknown = strict::Rejection::QuorumUnmet { may_have_applied: true };
    assert_eq!(node.strict_responses, [strict::Response::Rejected(unknown)]);
    assert_eq!(node.machine.pending_request_count(), 0);
}

fn module_info(module_content: &str) -> ModuleInfo {
    let digest = Digest::of(module_content.as_bytes());
    ModuleInfo::new(digest, 1, ModuleKind::Reconciler, module_content)
}

/// Returns a row with two concurrent siblings.
fn row_with_siblings() -> Row {
    let make_sibling = |counter| {
        let actor = Actor { node: NodeId::from_name("a"), epoch: Epoch(counter) };
        let version = Version::new(Some(Bytes::from(counter.to_string())), "a/b".into(), 1);
        SiblingSet::delta(&Context::new(), Dot { actor, counter: 1 }, version)
    };
    let mut set = make_sibling(1);
    set.sync(&make_sibling(2));
    let last_minted = None;
    Row { last_minted, set }
}

#[test]
fn request_merges_with_module_version_current_at_its_start() {
    let mut node = TestNode::new();
    let set_module = |node: &mut TestNode, module_content: &str| {
        let module = module_info(module_content);
        let (_, effects) = node.machine.change_catalog(node.now, |catalog| {
            catalog.set_reconciler("mine", module);
            let definition = TableDefinition {
                reconciler: Some("mine".into()),
                ..catalog.table("t").cloned().unwrap_or_default()
            };
            catalog.set_table("t", definition);
        });
        node.execute_effects(effects);
    };
    set_module(&mut node, "first");
    node.stored_row = Some(row_with_siblings());
    let send_get = |node: &mut TestNode, request: u64| {
        let item = build_get_request(node, Partition(0));
        node.step(Input::Client { request: RequestId(request), item });
    };
    send_get(&mut node, 1);
    set_module(&mut node, "second");
    send_get(&mut node, 2);
    for module_content in ["first", "second"] {
        let (job, request) = node.module_requests.pop_front().expect("a merge request");
        assert_eq!(request.digest, Digest::of(module_content.as_bytes()));
        let reply = ModuleResponse::Done {
            value: Some(Bytes::from_static(b"folded")),
            view: None,
            report: None,
        };
        let cost = ModuleCost::default();
        node.step(Input::ModuleResult { job, reply, cost });
        let Some((_, Response::Value(response))) = node.responses.pop() else {
            panic!("no value");
        };
        let merged_by = response.merged_by.expect("a module");
        assert_eq!(merged_by.1, Digest::of(module_content.as_bytes()));
    }
}

/// Builds a get request for one item of table `t`.
fn build_get_request(node: &TestNode, partition: Partition) -> ItemRequest {
    let table = node.machine.tables()["t"].id;
    ItemRequest {
        table,
        partition,
        key: ItemKey::new(table, b"k", None),
        operation: ItemOperation::Get { raw: false },
        r: 1,
        w: 1,
        strict_quorum: false,
        timeout_ms: 1_000,
        idempotency: None,
        expires: Default::default(),
    }
}

#[test]
fn peer_requests_for_a_nonexistent_partition_do_not_reach_the_store() {
    let mut node = TestNode::new();
    let (id, partition) = (MessageId(1), Partition(8));
    let item = Box::new(build_get_request(&node, partition));
    let key = item.key.clone();
    for message in [
        Message::Forward { id, item },
        Message::Read { id, partition, key: key.clone(), hash_only: false, idempotency: None },
        Message::Write { id, partition, key, set: row_with_siblings().set, hint_for: None },
    ] {
        let from = NodeId::from_name("b");
        let effects = node.machine.step(node.now, Input::Peer { from, message });
        assert!(!effects.iter().any(|effect| matches!(effect, Effect::Store { .. })));
    }
}

#[test]
fn response_from_another_node_leaves_the_request_pending() {
    let mut node = TestNode::new();
    let (peer, machine) = (NodeId::from_name("b"), &mut node.machine);
    let id =
        io!(machine).send_rpc(peer, crate::io::PendingRpc::ReadRepair, |id| Message::Probe { id });
    // Drop the queued events, so that the request does not fail merely because the peer has no
    // address.
    while machine.node_state.next_internal_event().is_some() {}
    let (from, message) = (NodeId::from_name("c"), Message::WriteResponse { id, response: Ok(()) });
    node.step(Input::Peer { from, message });
    assert_eq!(node.machine.node_state.pending_rpc_target(id), Some(peer));
}

#[test]
fn frames_that_would_overflow_are_rejected() {
    use crate::format::{NEWEST, frame};
    let is_decodable = |message: Message| {
        let mut bytes = bytes::BytesMut::new();
        frame::encode(&message, NEWEST, &mut bytes).expect("the message is small");
        frame::decode_one(&bytes, NEWEST).is_ok()
    };
    let (id, read_request) = (MessageId(1), build_get_request(&TestNode::new(), Partition(0)));
    for (time_value, is_valid) in [(1_000, true), (u64::MAX, false)] {
        let item = Box::new(ItemRequest { timeout_ms: time_value, ..read_request.clone() });
        assert_eq!(is_decodable(Message::Forward { id, item }), is_valid);
        // Encode a strict table message by hand, with `time_value` as the sender's clock (the third
        // field) and all other fields empty.
        let bytes = postcard::to_vec(&(0, 0, time_value, [0_u8; 12])).expect("numbers encode");
        let message = postcard::from_bytes(&bytes).expect("the message decodes");
        assert_eq!(is_decodable(Message::Strict { id, message }), is_valid);
    }
}
