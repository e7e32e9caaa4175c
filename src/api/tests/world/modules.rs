//! Fake merge modules in native Rust. They wrap the simulator's modules and fail on specific
//! values.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;

use crate::node::{ModuleError, ModuleFigures, Modules};
use crate::protocol::catalog::{Digest, Lawfulness, ModuleInfo, ModuleKind};
use crate::protocol::effect::{GuestReply, GuestRequest};
use crate::reconcile::native::{COUNTER, NativeGuests};
use crate::reconcile::trial::Trial;
use crate::reconcile::{Done, Guests};

/// The fake WASM bytes of the `lines` reconciler, which every node has.
const LINES: &[u8] = b"\0asm lines";

/// An in-memory module store and runner for one test node.
pub struct Shelf(Mutex<BTreeMap<Digest, Bytes>>);

impl Default for Shelf {
    fn default() -> Self {
        let lines = (Digest::of(LINES), Bytes::from_static(LINES));
        Shelf(Mutex::new(BTreeMap::from([lines])))
    }
}

fn info(digest: Digest, size: usize, kind: ModuleKind) -> ModuleInfo {
    ModuleInfo {
        digest,
        size_bytes: size as u64,
        kind,
        eager: false,
        summary: "".into(),
        version: "1.0.0".into(),
        lawfulness: Lawfulness::NoCounterexample { cases: 100 },
        built_in: false,
    }
}

/// Returns the test cluster's built-in modules: the reconciler `lines` and the CRDT `sum`.
pub fn built_in() -> Vec<(&'static str, ModuleInfo)> {
    let lines = info(Digest::of(LINES), LINES.len(), ModuleKind::Reconciler);
    vec![("lines", lines), ("sum", info(COUNTER, 100, ModuleKind::DataType))]
}

impl Modules for Shelf {
    fn held(&self) -> Vec<Digest> {
        let kept = self.0.lock().unwrap();
        kept.keys().copied().chain([COUNTER]).collect()
    }

    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError> {
        Ok(self.0.lock().unwrap().get(&digest).cloned())
    }

    fn keep(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError> {
        self.0.lock().unwrap().insert(digest, bytes.clone());
        Ok(())
    }

    fn unload(&self, _: Digest) {}

    fn counts_once(&self, _: Digest) -> bool {
        false
    }

    /// Derives the module's kind and law check result from the suffix of `bytes`.
    fn inspect(&self, bytes: &Bytes, accept_unlawful: bool) -> Result<ModuleInfo, ModuleError> {
        if !bytes.starts_with(b"\0asm") {
            return Err(ModuleError::Invalid("it does not begin with \\0asm".into()));
        }
        let kind = match bytes.ends_with(b"data type") {
            true => ModuleKind::DataType,
            false => ModuleKind::Reconciler,
        };
        let mut module = info(Digest::of(bytes), bytes.len(), kind);
        if bytes.ends_with(b"unlawful") {
            if !accept_unlawful {
                return Err(ModuleError::Unlawful {
                    text: "the module is not order-free".into(),
                    counterexample: serde_json::json!({"law": "order-free", "inputs": ["a", "b"]}),
                });
            }
            module.lawfulness =
                Lawfulness::Unlawful { law: "order-free".into(), counterexample: "a, b".into() };
        }
        Ok(module)
    }

    fn new_trial(&self) -> Result<Trial, ModuleError> {
        Err(ModuleError::Invalid("there is no sandbox here".into()))
    }

    fn health(&self, _: Digest) -> ModuleFigures {
        ModuleFigures { folds: 9, failures: 3, refusals: 2, fuel: 0 }
    }

    fn all_health(&self) -> BTreeMap<Digest, ModuleFigures> {
        BTreeMap::new()
    }
}

impl Guests for Shelf {
    fn submit(&self, request: GuestRequest, done: Done) {
        let has = |text: &[u8]| {
            let mut siblings = request.siblings.iter();
            siblings
                .any(|one| one.version.value.as_ref().is_some_and(|value| value.starts_with(text)))
        };
        let reply = if has(b"poison") {
            GuestReply::Failed("trap: unreachable\nat café".into())
        } else if has(b"delete us") {
            GuestReply::Done { value: None, view: None }
        } else {
            NativeGuests::answer(&request)
        };
        done(reply, 0);
    }
}
