//! Samples of the messages and records that release 0.8 added or extended.

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_causality::format::token;
use kinfold_causality::id::{Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::outcomes::Outcome;
use kinfold_causality::tombstone::TombstoneRecord;
use kinfold_cluster::catalog::Digest;
use serde_json::json;

use super::{hex, sample_key};
use crate::editing::decimals;
use crate::editing::documents::{BodyFormat, DocumentBody, WriteWarning};
use crate::format::{self, samples};
use crate::message::{ItemOperation, ItemRequest, Message, MessageId, ReadResponse, Response};
use crate::module_violations::{ModuleViolation, ViolationsRequest};
use crate::rpc::{PeerRequest, PeerResponse};

/// Returns the messages that need format 10.
pub(super) fn messages() -> [Message; 5] {
    let (id, set) = (MessageId(1), samples::sibling_set(b"value"));
    let warned = Response::Written { context: set.context().clone() }.with_warnings(vec![
        WriteWarning::FieldKept("/status".into()),
        WriteWarning::Unused,
        WriteWarning::PartialRead,
    ]);
    let decimal_patch_that_keeps_the_expiry = ItemRequest {
        table: TableId(3),
        partition: Partition(2),
        key: sample_key(),
        operation: ItemOperation::ApplyOperation {
            operation: DocumentBody {
                format: Some(BodyFormat::MergePatch),
                has_decimals: true,
                json: b"{}",
            }
            .encode()
            .expect("it is JSON"),
            minimal_response: false,
            incarnation: None,
        },
        r: 2,
        w: 1,
        strict_quorum: false,
        timeout_ms: 500,
        idempotency: None,
        expires: RequestedExpiry::Keep,
    };
    let digest = Digest::of(b"module");
    let violation = ModuleViolation {
        at_us: 4,
        digest,
        table: "t".into(),
        options: Some(serde_json::from_value(json!({"a": 1})).expect("valid options")),
        key: sample_key(),
        law: "commutative".into(),
        count: 5,
        description: "d".into(),
        siblings: set.siblings().map(|(dot, version)| (dot, version.clone())).collect(),
    };
    let violations_request = ViolationsRequest { with_siblings: vec![digest] };
    [
        Message::InDoubtReadResponse {
            id,
            response: Box::new(ReadResponse::State(set)),
            key_hashes: vec![6],
        },
        Message::ForwardResponse { id, response: Box::new(warned) },
        Message::Forward { id, item: Box::new(decimal_patch_that_keeps_the_expiry) },
        Message::PeerRequest { id, request: PeerRequest::Violations(violations_request).into() },
        Message::PeerResponse { id, response: PeerResponse::Violations(Ok(vec![violation])) },
    ]
}

/// Returns the name and the encoding of each sample that stores or clients keep.
pub(super) fn records(version: u32) -> [(&'static str, String); 5] {
    let context = samples::sibling_set(b"value").context().clone();
    let outcomes = [
        Outcome::Absent,
        Outcome::BadOperation,
        Outcome::PatchConflict,
        Outcome::ValueRejected,
        Outcome::VersionTooOld,
        Outcome::ItemDeleted,
    ]
    .map(|outcome| IdempotencyRecord::from_hashes(4, 5).with_outcome(Some(&context), outcome));
    [
        ("outcomes", hex(&format::encode(&outcomes, version).expect("they encode"))),
        ("token absent", token::encode_for_read(&sample_key(), &ClientBase::Absent.to_context())),
        ("token lost", token::encode_for_read(&sample_key(), &ClientBase::Lost.to_context())),
        (
            "media-type tombstone",
            TombstoneRecord::Incarnation(ItemIncarnation(1_000)).encode().to_string(),
        ),
        ("media-type decimals", decimals::STATE_CONTENT_TYPE.to_owned()),
    ]
}
