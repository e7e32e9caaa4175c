//! Sample messages for tests: one of each kind, with every field set. The server does not use them.

mod change_feed;
mod expiries;
pub mod release_0_3;
mod repair_messages;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ClusterId, ItemKey, NodeId, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::merkle::MerkleHash;
use kinfold_causality::siblings::{SiblingSet, StateHash, Version};
use kinfold_cluster::access::limits::{BucketId, Usage};
use kinfold_cluster::access::{AuthMode, SecurityStatus};
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ChangeOrigin, Digest, LawCheckResult, ModuleInfo, ModuleKind,
    QuorumSize, TableDefinition,
};
use kinfold_cluster::layout::{Layout, PlacementCandidate};
use kinfold_cluster::membership::origin::ClusterOrigin;
use kinfold_cluster::membership::{
    DigestAck, GossipDelta, GossipDigest, HeartbeatState, Member, MemberStatus, MembershipRecord,
    RequestedState,
};

use crate::anti_entropy;
use crate::effect::{ModuleCost, StoreError};
use crate::message::{
    Explanation, ItemOperation, ItemRequest, MergeOutcome, MergeReport, Message, MessageId,
    ReadResponse, Rejection, ReplicaObservation, ReplicaReport, Response, ValueResponse,
};
use crate::rpc::{PeerRequest, PeerResponse};
use crate::scan::{self, BucketFilter, KeyRange, SortKeyBounds};

pub use self::expiries::{expiring_set, set_with_changed_expiry};
use self::repair_messages::anti_entropy_messages;

fn dot(counter: u64) -> Dot {
    let actor = Actor { node: NodeId::from_name("a"), epoch: Epoch(0xfeed_beef) };
    Dot { actor, counter }
}

fn key() -> ItemKey {
    ItemKey::new(TableId::from_name("carts", 1), b"alice\0", Some(b"\xff"))
}

fn context() -> Context {
    let mut context = Context::new();
    context.add(dot(1), 10);
    context.add(dot(7), 20);
    context
}

pub(super) fn sibling_set(value: &[u8]) -> SiblingSet {
    let version = Version {
        origin_dot: Some(dot(7)),
        lineage: None,
        ..Version::new(Some(Bytes::copy_from_slice(value)), Arc::from("text/plain"), 30)
    };
    SiblingSet::delta(&context(), dot(9), version)
}

/// Returns a replica write message with this value.
pub fn write_message(value: &[u8]) -> Message {
    Message::Write {
        id: MessageId(u64::MAX),
        partition: Partition(255),
        key: key(),
        set: sibling_set(value),
        hint_for: Some(NodeId::from_name("b")),
    }
}

/// Returns a module transfer message of the given size.
pub fn module_transfer_message(size_bytes: usize) -> Message {
    Message::FetchModuleResponse {
        digest: Digest::of(b"module"),
        bytes: Some(Bytes::from(vec![0x61; size_bytes])),
    }
}

/// Returns a probe message. The id lets tests distinguish messages.
pub fn probe(id: u64) -> Message {
    Message::Probe { id: MessageId(id) }
}

fn forward_message(id: u64, operation: ItemOperation) -> Message {
    Message::Forward {
        id: MessageId(id),
        item: Box::new(ItemRequest {
            table: TableId::from_name("carts", 1),
            partition: Partition(3),
            key: key(),
            operation,
            r: 2,
            w: 1,
            strict_quorum: true,
            timeout_ms: 5000,
            idempotency: None,
            expires: Default::default(),
        }),
    }
}

fn forward_response(id: u64, response: Response) -> Message {
    Message::ForwardResponse { id: MessageId(id), response: Box::new(response) }
}

fn heartbeat() -> HeartbeatState {
    HeartbeatState {
        node: NodeId::from_name("a"),
        join_incarnation: 3,
        incarnation: u64::MAX,
        status: MemberStatus::Up,
        heartbeat: 4,
        layout_seen: 3,
        layout_synced: 2,
        synced_fingerprint: u32::MAX,
        layout_read: 1,
        failing_repairs: 0,
        disk: Default::default(),
        has_hints: false,
        security_status: SecurityStatus {
            mode: AuthMode::Enforce,
            secret_fingerprints: [u32::MAX, 0, 0, 0],
        },
    }
}

fn gossip_digest() -> GossipDigest {
    GossipDigest {
        round: 9,
        cluster: Some(ClusterId(5)),
        address: Arc::from("127.0.0.1:8101"),
        wall_us: 1_000_000,
        may_bootstrap: true,
        members: vec![heartbeat()],
        layout: (1, u128::MAX),
        legacy_catalog_digest: 3,
        catalog_digest: Some(4),
    }
}

fn member(name: &str, status: MemberStatus) -> Member {
    Member {
        node: NodeId::from_name(name),
        name: Arc::from(name),
        join_incarnation: 1,
        incarnation: 2,
        status,
        address: Arc::from("127.0.0.1:8102"),
        weight_milli: 1000,
        zone: Arc::from("z1"),
        wire_version: 3,
        heartbeat: 99,
        layout_seen: 1,
        layout_synced: 1,
        synced_fingerprint: 7,
        layout_read: 1,
        failing_repairs: 0,
        disk: Default::default(),
        has_hints: false,
        security_status: SecurityStatus::default(),
    }
}

/// Returns the layout of a newly bootstrapped cluster.
fn layout() -> Layout {
    let first_node = PlacementCandidate {
        node: NodeId::from_name("a"),
        weight_milli: 1000,
        zone: Arc::from("z1"),
    };
    Layout::bootstrap(4, 3, first_node)
}

fn module_info(version_text: &str, kind: ModuleKind, law_check: LawCheckResult) -> ModuleInfo {
    ModuleInfo {
        digest: Digest::of(version_text.as_bytes()),
        size_bytes: version_text.len() as u64,
        kind,
        eager: kind == ModuleKind::DataType,
        summary: Arc::from("Says what it does"),
        version: Arc::from(version_text),
        built_in: law_check == LawCheckResult::BuiltIn,
        interfaces: Default::default(),
        is_law_check_cut_short: false,
        law_check,
    }
}

/// Returns a catalog with each kind of table and reconciler, using every setting.
pub fn catalog() -> Catalog {
    let mut catalog = Catalog::default();
    let mut at_us = 1_000_000;
    let mut change = |change| {
        at_us += 1;
        let node_name = Arc::from("a");
        catalog.apply(&change, &ChangeOrigin { at_us, node_name }).expect("the change is valid");
    };
    let law_violation =
        LawCheckResult::Unlawful { law: Arc::from("commutative"), counterexample: Arc::from("{}") };
    for (name, text, kind, law_check) in [
        ("mine", "1.0", ModuleKind::Reconciler, LawCheckResult::Unchecked),
        ("mine", "1.1", ModuleKind::Reconciler, law_violation),
        ("counts", "2.0", ModuleKind::DataType, LawCheckResult::NoCounterexample { cases: 1000 }),
        ("gone", "3.0", ModuleKind::Reconciler, LawCheckResult::Unchecked),
    ] {
        change(CatalogChange::SetReconciler {
            name: Arc::from(name),
            module: module_info(text, kind, law_check),
        });
    }
    change(CatalogChange::RollBack { name: Arc::from("mine"), digest: None });
    change(CatalogChange::DeleteReconciler { name: Arc::from("gone") });
    let table_with_all_settings = TableDefinition {
        n: 5,
        r: QuorumSize::Count(2),
        w: QuorumSize::All,
        reconciler: Some(Arc::from("mine")),
        reconciler_digest: Some(Digest::of(b"1.1")),
        max_value_bytes: 1 << 16,
        fold_above: Some(7),
        max_siblings: 9,
        max_actors: 11,
        strict: true,
        sort_keys: true,
        ..TableDefinition::default()
    };
    for (name, definition) in [
        ("every", table_with_all_settings),
        ("plain", TableDefinition::default()),
        ("gone", TableDefinition::default()),
    ] {
        change(CatalogChange::SetTable {
            name: Arc::from(name),
            definition,
            base: None,
            file_edit: None,
        });
    }
    change(CatalogChange::DeleteTable { name: Arc::from("gone") });
    catalog.propose_table("proposed", TableDefinition::default());
    let built_in_module = module_info("lww", ModuleKind::Reconciler, LawCheckResult::BuiltIn);
    catalog.propose_reconciler("lww", built_in_module);
    catalog
}

/// Returns a sample of the membership state that a node persists.
pub fn persisted_membership() -> MembershipRecord {
    let statuses = [
        ("a", MemberStatus::Up),
        ("b", MemberStatus::Joining),
        ("c", MemberStatus::Leaving),
        ("d", MemberStatus::Removed),
    ];
    MembershipRecord {
        node: NodeId::from_name("a"),
        incarnation: 8,
        cluster: Some(ClusterId(5)),
        members: statuses.map(|(name, status)| member(name, status)).into_iter().collect(),
        layouts: vec![layout()],
        catalog: catalog(),
    }
}

/// Returns one of each rejection that release 0.1 supports.
fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::NoSuchTable,
        Rejection::QuorumUnmet { needed: 2, got: 1, may_be_stored: true },
        Rejection::Overloaded,
        Rejection::NotReady("joining".into()),
        Rejection::TooManySiblings { siblings: 101 },
        Rejection::BadOperation("no such field".into()),
        Rejection::ReconcileFailed("trap".into()),
        Rejection::Storage(StoreError::Overloaded),
        Rejection::Storage(StoreError::Full),
        Rejection::Storage(StoreError::Corrupt("row 3".into())),
        Rejection::Storage(StoreError::Io("sync".into())),
        Rejection::Quarantined("trap".into()),
    ]
}

/// Returns sample responses to an explain request, covering every `MergeOutcome` and every
/// `ReplicaObservation` except `State`.
fn explanations() -> Vec<Response> {
    let outcomes = [
        MergeOutcome::Done,
        MergeOutcome::Deleted,
        MergeOutcome::Unresolved,
        MergeOutcome::Failed,
        MergeOutcome::Missing,
        MergeOutcome::Overloaded,
        MergeOutcome::Quarantined,
    ];
    let observation =
        [ReplicaObservation::NoResponse, ReplicaObservation::Failed, ReplicaObservation::Empty];
    let replica_report = |observation: &ReplicaObservation| ReplicaReport {
        node: NodeId::from_name("c"),
        is_primary: false,
        observation: observation.clone(),
    };
    let build_explanation = |outcome| Explanation {
        response: Response::Absent { context: None },
        set: SiblingSet::new(),
        replicas: observation.iter().map(replica_report).collect(),
        module: None,
        merge: Some(MergeReport { outcome, cost: ModuleCost { fuel: 300, time_us: 0 } }),
    };
    let explain_response = |outcome| Response::Explained(Box::new(build_explanation(outcome)));
    outcomes.into_iter().map(explain_response).collect()
}

/// Returns one message of each kind, including each peer request and response.
pub fn all_message_kinds() -> Vec<Message> {
    let id = MessageId(128);
    let mut messages = vec![
        Message::Read {
            id,
            partition: Partition(0),
            key: key(),
            hash_only: true,
            idempotency: Some(IdempotencyRecord::from_hashes(300, 2)),
        },
        Message::ReadResponse { id, response: Ok(ReadResponse::State(sibling_set(b"value"))) },
        Message::ReadResponse {
            id,
            response: Ok(ReadResponse::Hash { hash: StateHash([7; 16]), is_empty: false }),
        },
        Message::ReadResponse {
            id,
            response: Err(Rejection::Storage(StoreError::Corrupt("row 3".into()))),
        },
        write_message(b"\0\xff"),
        Message::WriteResponse { id, response: Ok(()) },
        Message::WriteResponse { id, response: Err(Rejection::Overloaded) },
        forward_message(1, ItemOperation::Get { raw: true }),
        forward_message(
            2,
            ItemOperation::Put {
                client_context: context(),
                value: Bytes::from_static(b"value"),
                content_type: Arc::from("text/plain"),
                return_item: true,
            },
        ),
        forward_message(3, ItemOperation::Delete { client_context: Some(context()) }),
        forward_message(
            4,
            ItemOperation::ApplyOperation {
                operation: Bytes::from_static(b"{}"),
                minimal_response: false,
                incarnation: None,
            },
        ),
        forward_response(
            5,
            Response::Value(ValueResponse {
                conflicts: 0,
                value: Bytes::from_static(b"value"),
                content_type: Arc::from("text/plain"),
                context: context(),
                siblings: 2,
                hash: StateHash([9; 16]),
                merged_by: Some((Arc::from("cart-union"), Digest::of(b"module"))),
                expires_at_us: None,
                written_at_us: None,
            }),
        ),
        forward_response(
            6,
            Response::Siblings {
                set: sibling_set(b"value"),
                reason: Some("trap".into()),
                raw: false,
            },
        ),
        forward_response(7, Response::Absent { context: Some(context()) }),
        forward_response(8, Response::Written { context: context() }),
        forward_response(
            9,
            Response::Rejected(Rejection::QuorumUnmet { needed: 2, got: 1, may_be_stored: true }),
        ),
        forward_message(10, ItemOperation::Explain),
        forward_response(
            11,
            Response::Explained(Box::new(Explanation {
                response: Response::Absent { context: Some(context()) },
                set: sibling_set(b"value"),
                replicas: vec![ReplicaReport {
                    node: NodeId::from_name("b"),
                    is_primary: true,
                    observation: ReplicaObservation::State {
                        hash: StateHash([9; 16]),
                        siblings: vec![dot(9)],
                    },
                }],
                module: Some((Arc::from("cart-union"), Digest::of(b"module"))),
                merge: Some(MergeReport {
                    outcome: MergeOutcome::Deleted,
                    cost: ModuleCost { fuel: 7, time_us: 8 },
                }),
            })),
        ),
        probe(10),
        Message::ProbeResponse { id },
        Message::GossipSummary(Box::new(gossip_digest())),
        Message::GossipUpdate(Box::new(GossipDelta {
            cluster: Some(ClusterId(5)),
            address: Arc::from("127.0.0.1:8102"),
            wall_us: 2_000_000,
            may_bootstrap: false,
            in_reply_to: Some(DigestAck { round: 9, wall_us: 1_000_000 }),
            members: vec![member("b", MemberStatus::Leaving)],
            heartbeats: vec![heartbeat()],
            layouts: vec![layout()],
            catalog: Some(catalog()),
            requested: RequestedState {
                members: vec![NodeId::from_name("c")],
                layouts: true,
                full_catalog: false,
                catalog_entries: [7, u64::MAX].into(),
            },
            entry_digests: Some(vec![(7, 8)]),
            origin: Some(ClusterOrigin {
                cluster: ClusterId(5),
                bootstrap_node: NodeId::from_name("a"),
                bootstrapped_at_us: 500_000,
                missing_seeds: [Arc::from("127.0.0.1:8103")].into(),
            }),
        })),
        Message::FetchModule { digest: Digest::of(b"module") },
        module_transfer_message(3),
        Message::FetchModuleResponse { digest: Digest::of(b"module"), bytes: None },
    ];
    messages.extend([
        Message::OfferModules { id, digests: vec![Digest::of(b"module")] },
        Message::CatalogUpdate { id, catalog: Box::new(catalog()) },
        Message::CatalogAck { id },
    ]);
    let rejection_responses = rejections().into_iter().map(Response::Rejected);
    messages.extend(
        rejection_responses.chain(explanations()).map(|response| forward_response(12, response)),
    );
    messages.extend(anti_entropy_messages());
    messages.push(Message::UnsupportedMessage { id, kind: 99, reason: "upgrade it".to_owned() });
    messages.push(Message::RateLimitUsage {
        id,
        usage: vec![(BucketId(7), Usage { reads: 300, writes: 1, bytes: 70_000 })],
    });
    let sort_keys = SortKeyBounds { end: Some(vec![0xff]), ..SortKeyBounds::default() };
    messages.push(Message::PeerRequest {
        id,
        request: PeerRequest::Scan(scan::ScanRequest {
            partition: Partition(3),
            range: KeyRange::for_partition_key(key().table(), b"alice", &sort_keys),
            buckets: Some(BucketFilter::new(4096, BTreeSet::from([7, 4095]))),
            reverse: true,
            limit: 101,
            background: true,
            hashes_only: true,
        })
        .into(),
    });
    messages.push(Message::PeerResponse {
        id,
        response: PeerResponse::Scan(Ok(scan::ScanResponse {
            rows: vec![scan::ScanRow {
                key: key(),
                state_hash: sibling_set(b"value").hash(),
                set: Some(sibling_set(b"value")),
                visible_until_us: Some(5_000_000),
            }],
            done: true,
        })),
    });
    messages.extend(expiries::messages(id));
    messages.extend(change_feed::messages(id));
    messages.push(Message::Strict { id, message: Box::default() });
    messages
}
