//! Module requests for this crate's tests.

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot};
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleSibling, ModuleTask, Operation};

/// Builds a request to merge the siblings of item `k` in table `t`.
pub fn merge(digest: Digest, siblings: Vec<ModuleSibling>) -> ModuleRequest {
    ModuleRequest {
        options: None,
        digest,
        table: "t".into(),
        key: ItemKey::new(TableId(1), b"k", None),
        siblings,
        operation: None,
        task: ModuleTask::Merge,
        render: false,
        max_output_bytes: 1 << 20,
        fallback_digests: Default::default(),
        is_fallback_module: false,
        is_associative: false,
    }
}

/// Builds a sibling from each JSON value, written by different actors.
pub fn siblings(values: &[impl AsRef<str>]) -> Vec<ModuleSibling> {
    let sibling = |(value, actor): (&str, u8)| {
        let value = Bytes::copy_from_slice(value.as_bytes());
        ModuleSibling {
            dot: Dot { actor: Actor::from_bytes([actor; 16]), counter: 1 },
            version: Version::new(Some(value), "application/json".into(), actor.into()),
        }
    };
    values.iter().map(AsRef::as_ref).zip(1..).map(sibling).collect()
}

/// Builds an operation without an idempotency key.
pub fn operation(body: &str, dot: Dot) -> Operation {
    let body = Bytes::copy_from_slice(body.as_bytes());
    Operation { edit_base: None, body, dot, written_at_us: 1, operation_id: None }
}
