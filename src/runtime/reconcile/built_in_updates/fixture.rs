//! Calls the exports of one build of a built-in module, for tests.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::siblings::Version;
use kinfold_protocol::effect::{ModuleSibling, Operation};

use crate::registry::built_ins;
use crate::samples;
use crate::wasm::{CallContext, CallError, LoadedModule, MergeOutcome, Sandbox, SandboxLimits};

/// An empty WebAssembly custom section. Appending it changes a built-in module's digest, so the
/// sandbox runs the released binary instead of substituting the latest build.
pub const EMPTY_CUSTOM_SECTION: &[u8] = &[0, 2, 1, b'x'];
/// A realistic timestamp, because its size affects the encodings.
pub const START_US: u64 = 1_700_000_000_000_000;
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// A compiled module. Its methods panic on any failure other than a rejection.
pub struct Build {
    pub sandbox: Sandbox,
    pub module: Arc<LoadedModule>,
}

impl Build {
    pub fn load(bytes: &[u8]) -> Self {
        let sandbox =
            Sandbox::new(SandboxLimits::default(), crate::user_cache::open()).expect("a sandbox");
        Build { module: sandbox.load(bytes).expect("it runs"), sandbox }
    }

    /// Loads the build that runs for a table with the released digest.
    pub fn latest(name: &str) -> Self {
        Build::load(released_binary(name))
    }

    pub fn first_released(name: &str) -> Self {
        Build::load(&[released_binary(name), EMPTY_CUSTOM_SECTION].concat())
    }

    pub fn apply(&self, state: Option<&[u8]>, operation: &Operation) -> Result<Bytes, String> {
        self.sandbox.apply(&self.module, &context(), state, operation).map_err(rejection)
    }

    pub fn render(&self, state: &[u8]) -> Result<Bytes, String> {
        let view = self.sandbox.render(&self.module, state, MAX_OUTPUT_BYTES);
        view.map(|view| view.body).map_err(rejection)
    }

    /// Merges `values`, where `None` is a tombstone.
    pub fn fold(&self, values: &[Option<Bytes>]) -> Result<Option<Bytes>, String> {
        let siblings = Vec::from_iter(values.iter().zip(1..).map(|(value, node)| ModuleSibling {
            dot: dot(node, 1),
            version: Version::new(value.clone(), "".into(), node % 2),
        }));
        match self.sandbox.fold(&self.module, &context(), &siblings).map_err(rejection)? {
            MergeOutcome::Merged(value) => Ok(Some(value.into())),
            MergeOutcome::Deleted => Ok(None),
            MergeOutcome::Unresolved => panic!("built-in modules resolve every conflict"),
        }
    }
}

/// Builds an operation of `node` at [`START_US`].
pub fn operation(body: &str, node: u64, counter: u64, operation_id: Option<u64>) -> Operation {
    Operation {
        operation_id,
        written_at_us: START_US,
        ..samples::operation(body, dot(node, counter))
    }
}

/// Encodes a `clear` of a read that saw each node's writes up to its counter in `seen`.
pub fn clear_scope(seen: &[u64]) -> Bytes {
    let mut scope = b"\0clear\x01".to_vec();
    for (node, counter) in (0..).zip(seen) {
        scope.extend(dot(node, *counter).actor.to_bytes());
        scope.extend(counter.to_be_bytes().repeat(2));
    }
    scope.into()
}

fn dot(node: u64, counter: u64) -> Dot {
    Dot { actor: Actor { node: NodeId(node), epoch: Epoch(9) }, counter }
}

fn context() -> CallContext<'static> {
    CallContext::new("t", &ItemKey::new(TableId(1), b"k", None), MAX_OUTPUT_BYTES)
}

fn released_binary(name: &str) -> &'static [u8] {
    built_ins().iter().find(|(candidate, _)| *candidate == name).expect("it is built in").1
}

fn rejection(error: CallError) -> String {
    match error {
        CallError::Rejected(reason) | CallError::BadOperation(_, reason) => reason,
        failure => panic!("{failure}"),
    }
}
