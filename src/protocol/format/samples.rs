//! Sample messages for tests: one of each kind, with every field set. The server does not use them.

mod exchanges;
mod expiries;
mod following;
pub mod release_0_3;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::access::limits::{ShareId, Usage};
use crate::access::{Key, KeyId, Limits, Maker, Mode, Posture, Secret};
use crate::catalog::{
    Catalog, CatalogChange, Digest, Lawfulness, ModuleInfo, ModuleKind, QuorumSize, Stamp,
    TableDefinition,
};
use crate::context::Context;
use crate::dot::{Actor, Dot, Epoch};
use crate::effect::{GuestCost, StoreError};
use crate::exchange;
use crate::id::{ClusterId, ItemKey, NodeId, Partition, TableId};
use crate::layout::{Candidate, Layout};
use crate::membership::{Answered, Member, News, Persisted, Pulse, Status, Summary, Wants};
use crate::merkle::Sum;
use crate::message::{
    Ask, Explanation, FoldOutcome, FoldReport, ItemRequest, Message, MessageId, ReadAnswer,
    Refusal, Response, Saw, ValueResponse, Witness,
};
use crate::once::Once;
use crate::questions::{Answer, Question};
use crate::scan::{self, Buckets, KeyRange, SortKeys};
use crate::siblings::{SiblingSet, StateHash, Version};

use self::exchanges::exchanges;
pub use self::expiries::expiring;

fn dot(counter: u64) -> Dot {
    let actor = Actor { node: NodeId::of("a"), epoch: Epoch(0xfeed_beef) };
    Dot { actor, counter }
}

fn key() -> ItemKey {
    ItemKey::new(TableId::of("carts", 1), b"alice\0", Some(b"\xff"))
}

fn context() -> Context {
    let mut context = Context::new();
    context.add(dot(1), 10);
    context.add(dot(7), 20);
    context
}

fn set(value: &[u8]) -> SiblingSet {
    let version = Version {
        value: Some(Bytes::copy_from_slice(value)),
        content_type: Arc::from("text/plain"),
        written_at_us: 30,
        stands_for: Some(dot(7)),
        expires: None,
    };
    SiblingSet::delta(&context(), dot(9), version)
}

/// Returns a replica write message with this value.
pub fn write(value: &[u8]) -> Message {
    Message::Write {
        id: MessageId(u64::MAX),
        partition: Partition(255),
        key: key(),
        set: set(value),
        hint_for: Some(NodeId::of("b")),
    }
}

/// Returns a module transfer message of the given size.
pub fn module(size_bytes: usize) -> Message {
    Message::Module {
        digest: Digest::of(b"module"),
        bytes: Some(Bytes::from(vec![0x61; size_bytes])),
    }
}

/// Returns a probe message. The id lets tests distinguish messages.
pub fn probe(id: u64) -> Message {
    Message::Probe { id: MessageId(id) }
}

fn forward(id: u64, ask: Ask) -> Message {
    Message::Forward {
        id: MessageId(id),
        item: Box::new(ItemRequest {
            table: TableId::of("carts", 1),
            partition: Partition(3),
            key: key(),
            ask,
            r: 2,
            w: 1,
            strict: true,
            timeout_ms: 5000,
            once: None,
            ends_us: None,
        }),
    }
}

fn forwarded(id: u64, response: Response) -> Message {
    Message::ForwardAnswer { id: MessageId(id), response: Box::new(response) }
}

fn pulse() -> Pulse {
    Pulse {
        node: NodeId::of("a"),
        born: 3,
        incarnation: u64::MAX,
        status: Status::Up,
        heartbeat: 4,
        layout_seen: 3,
        layout_synced: 2,
        synced_tag: u32::MAX,
        layout_read: 1,
        posture: Posture { mode: Mode::Enforce, secrets: [u32::MAX, 0, 0, 0] },
    }
}

fn summary() -> Summary {
    Summary {
        round: 9,
        cluster: Some(ClusterId(5)),
        address: Arc::from("127.0.0.1:8101"),
        wall_us: 1_000_000,
        may_found: true,
        members: vec![pulse()],
        layout: (1, u128::MAX),
        catalog: 3,
        parts: Some(4),
    }
}

fn member(name: &str, status: Status) -> Member {
    Member {
        node: NodeId::of(name),
        name: Arc::from(name),
        born: 1,
        incarnation: 2,
        status,
        address: Arc::from("127.0.0.1:8102"),
        weight_milli: 1000,
        zone: Arc::from("z1"),
        wire_version: 3,
        heartbeat: 99,
        layout_seen: 1,
        layout_synced: 1,
        synced_tag: 7,
        layout_read: 1,
        posture: Posture::default(),
    }
}

/// Returns the layout of a newly bootstrapped cluster.
fn layout() -> Layout {
    let founder = Candidate { node: NodeId::of("a"), weight_milli: 1000, zone: Arc::from("z1") };
    Layout::founding(4, 3, founder)
}

fn module_info(text: &str, kind: ModuleKind, lawfulness: Lawfulness) -> ModuleInfo {
    ModuleInfo {
        digest: Digest::of(text.as_bytes()),
        size_bytes: text.len() as u64,
        kind,
        eager: kind == ModuleKind::DataType,
        summary: Arc::from("Says what it does"),
        version: Arc::from(text),
        built_in: lawfulness == Lawfulness::BuiltIn,
        lawfulness,
    }
}

/// Returns a catalog with each kind of table and reconciler, using every setting.
pub fn catalog() -> Catalog {
    let mut catalog = Catalog::default();
    let mut at_us = 1_000_000;
    let mut change = |change| {
        at_us += 1;
        let by = Arc::from("a");
        catalog.apply(&change, &Stamp { at_us, by }).expect("a change that can be made");
    };
    let unlawful =
        Lawfulness::Unlawful { law: Arc::from("commutative"), counterexample: Arc::from("{}") };
    for (name, text, kind, lawfulness) in [
        ("mine", "1.0", ModuleKind::Reconciler, Lawfulness::Unchecked),
        ("mine", "1.1", ModuleKind::Reconciler, unlawful),
        ("counts", "2.0", ModuleKind::DataType, Lawfulness::NoCounterexample { cases: 1000 }),
        ("gone", "3.0", ModuleKind::Reconciler, Lawfulness::Unchecked),
    ] {
        change(CatalogChange::SetReconciler {
            name: Arc::from(name),
            module: module_info(text, kind, lawfulness),
        });
    }
    change(CatalogChange::RollBack { name: Arc::from("mine"), digest: None });
    change(CatalogChange::DeleteReconciler { name: Arc::from("gone") });
    let every_setting = TableDefinition {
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
        ("every", every_setting),
        ("plain", TableDefinition::default()),
        ("gone", TableDefinition::default()),
    ] {
        change(CatalogChange::SetTable { name: Arc::from(name), definition, seen: None });
    }
    change(CatalogChange::DeleteTable { name: Arc::from("gone") });
    catalog.propose_table("proposed", TableDefinition::default());
    let built_in = module_info("lww", ModuleKind::Reconciler, Lawfulness::BuiltIn);
    catalog.propose_reconciler("lww", built_in);
    catalog
}

/// Returns a catalog with two access keys, one of them revoked. Requires format version 4.
pub fn keys() -> Catalog {
    let mut catalog = Catalog::default();
    let by = || Stamp { at_us: 1, by: "a".into() };
    for number in [1, 2] {
        let key = Key {
            name: "shop".into(),
            hash: Secret([number; 32]).hash(),
            allow: vec!["read,write:carts/t1".parse().expect("a grant")],
            expires_us: Some(9_000_000),
            made_by: Maker::Key(KeyId([3; 10])),
            made_us: 1_000_000,
            limits: Limits { reads_per_second: Some(100), ..Limits::default() },
            is_revoked: false,
            keeps_made: false,
            signing: None,
        };
        let change =
            CatalogChange::SetKey { id: KeyId([number; 10]), key: Box::new(key), seen: None };
        catalog.apply(&change, &by()).expect("there is room");
    }
    catalog.revoke_unnamed(KeyId([2; 10]), by().at_us);
    catalog
}

/// Returns a sample of the membership state that a node persists.
pub fn persisted() -> Persisted {
    let statuses =
        [("a", Status::Up), ("b", Status::Joining), ("c", Status::Leaving), ("d", Status::Removed)];
    Persisted {
        node: NodeId::of("a"),
        incarnation: 8,
        cluster: Some(ClusterId(5)),
        members: statuses.map(|(name, status)| member(name, status)).into_iter().collect(),
        layouts: vec![layout()],
        catalog: catalog(),
    }
}

/// Returns one of each rejection that release 0.1 supports.
fn refusals() -> Vec<Refusal> {
    vec![
        Refusal::NoSuchTable,
        Refusal::QuorumUnmet { needed: 2, got: 1, may_be_stored: true },
        Refusal::Overloaded,
        Refusal::NotReady("joining".into()),
        Refusal::TooManySiblings { siblings: 101 },
        Refusal::BadOperation("no such field".into()),
        Refusal::ReconcileFailed("trap".into()),
        Refusal::Storage(StoreError::Overloaded),
        Refusal::Storage(StoreError::Full),
        Refusal::Storage(StoreError::Corrupt("row 3".into())),
        Refusal::Storage(StoreError::Io("sync".into())),
        Refusal::Quarantined("trap".into()),
    ]
}

/// Returns explain responses that cover each merge outcome and each replica result without a state.
fn explanations() -> Vec<Response> {
    let outcomes = [
        FoldOutcome::Done,
        FoldOutcome::Deleted,
        FoldOutcome::Unresolved,
        FoldOutcome::Failed,
        FoldOutcome::Missing,
        FoldOutcome::Overloaded,
        FoldOutcome::Quarantined,
    ];
    let saw = [Saw::Silent, Saw::Failed, Saw::Nothing];
    let witness = |saw: &Saw| Witness { node: NodeId::of("c"), primary: false, saw: saw.clone() };
    let explain = |outcome| Explanation {
        told: Response::Absent { context: None },
        set: SiblingSet::new(),
        witnesses: saw.iter().map(witness).collect(),
        module: None,
        fold: Some(FoldReport { outcome, cost: GuestCost { fuel: 300, time_us: 0 } }),
    };
    let explained = |outcome| Response::Explained(Box::new(explain(outcome)));
    outcomes.into_iter().map(explained).collect()
}

/// Returns one message of each kind, including each peer request and response.
pub fn one_of_each() -> Vec<Message> {
    let id = MessageId(128);
    let mut all = vec![
        Message::Read {
            id,
            partition: Partition(0),
            key: key(),
            hash_only: true,
            once: Some(Once::of_numbers(300, 2)),
        },
        Message::ReadAnswer { id, answer: Ok(ReadAnswer::State(set(b"value"))) },
        Message::ReadAnswer {
            id,
            answer: Ok(ReadAnswer::Hash { hash: StateHash([7; 16]), is_empty: false }),
        },
        Message::ReadAnswer {
            id,
            answer: Err(Refusal::Storage(StoreError::Corrupt("row 3".into()))),
        },
        write(b"\0\xff"),
        Message::WriteAnswer { id, answer: Ok(()) },
        Message::WriteAnswer { id, answer: Err(Refusal::Overloaded) },
        forward(1, Ask::Get { raw: true }),
        forward(
            2,
            Ask::Put {
                client: context(),
                value: Bytes::from_static(b"value"),
                content_type: Arc::from("text/plain"),
                representation: true,
            },
        ),
        forward(3, Ask::Delete { client: Some(context()) }),
        forward(4, Ask::Operate { operation: Bytes::from_static(b"{}") }),
        forwarded(
            5,
            Response::Value(ValueResponse {
                value: Bytes::from_static(b"value"),
                content_type: Arc::from("text/plain"),
                context: context(),
                siblings: 2,
                hash: StateHash([9; 16]),
                folded_by: Some((Arc::from("cart-union"), Digest::of(b"module"))),
                ends_us: None,
                written_at_us: None,
            }),
        ),
        forwarded(
            6,
            Response::Siblings { set: set(b"value"), reason: Some("trap".into()), raw: false },
        ),
        forwarded(7, Response::Absent { context: Some(context()) }),
        forwarded(8, Response::Written { context: context() }),
        forwarded(
            9,
            Response::Refused(Refusal::QuorumUnmet { needed: 2, got: 1, may_be_stored: true }),
        ),
        forward(10, Ask::Explain),
        forwarded(
            11,
            Response::Explained(Box::new(Explanation {
                told: Response::Absent { context: Some(context()) },
                set: set(b"value"),
                witnesses: vec![Witness {
                    node: NodeId::of("b"),
                    primary: true,
                    saw: Saw::State { hash: StateHash([9; 16]), siblings: vec![dot(9)] },
                }],
                module: Some((Arc::from("cart-union"), Digest::of(b"module"))),
                fold: Some(FoldReport {
                    outcome: FoldOutcome::Deleted,
                    cost: GuestCost { fuel: 7, time_us: 8 },
                }),
            })),
        ),
        probe(10),
        Message::ProbeAnswer { id },
        Message::GossipSummary(Box::new(summary())),
        Message::GossipNews(Box::new(News {
            cluster: Some(ClusterId(5)),
            address: Arc::from("127.0.0.1:8102"),
            wall_us: 2_000_000,
            may_found: false,
            answers: Some(Answered { round: 9, wall_us: 1_000_000 }),
            members: vec![member("b", Status::Leaving)],
            pulses: vec![pulse()],
            layouts: vec![layout()],
            catalog: Some(catalog()),
            wants: Wants {
                members: vec![NodeId::of("c")],
                layouts: true,
                catalog: false,
                parts: [7, u64::MAX].into(),
            },
            parts: Some(vec![(7, 8)]),
        })),
        Message::FetchModule { digest: Digest::of(b"module") },
        module(3),
        Message::Module { digest: Digest::of(b"module"), bytes: None },
    ];
    all.extend([
        Message::Offer { id, digests: vec![Digest::of(b"module")] },
        Message::Adopt { id, catalog: Box::new(catalog()) },
        Message::Accepted { id },
    ]);
    let refused = refusals().into_iter().map(Response::Refused);
    all.extend(refused.chain(explanations()).map(|response| forwarded(12, response)));
    all.extend(exchanges());
    all.push(Message::NotUnderstood { id, kind: 99, why: "upgrade it".to_owned() });
    all.push(Message::Used {
        id,
        used: vec![(ShareId(7), Usage { reads: 300, writes: 1, bytes: 70_000 })],
    });
    let sort_keys = SortKeys { end: Some(vec![0xff]), ..SortKeys::default() };
    all.push(Message::Ask {
        id,
        question: Question::Scan(scan::Ask {
            partition: Partition(3),
            range: KeyRange::of_partition_key(key().table(), b"alice", &sort_keys),
            buckets: Some(Buckets::new(4096, BTreeSet::from([7, 4095]))),
            reverse: true,
            limit: 101,
            background: true,
            brief: true,
        })
        .into(),
    });
    all.push(Message::Answer {
        id,
        answer: Answer::Scan(Ok(scan::Rows {
            rows: vec![scan::Row {
                key: key(),
                state: set(b"value").hash(),
                set: Some(set(b"value")),
                until_us: Some(5_000_000),
            }],
            done: true,
        })),
    });
    all.extend(expiries::messages(id));
    all.extend(following::messages(id));
    all.push(Message::Strict { id, message: Box::default() });
    all
}
