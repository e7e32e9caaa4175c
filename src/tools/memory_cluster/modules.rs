//! Fake merge modules in native Rust. They wrap the simulator's modules and fail on specific
//! values.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use kinfold_cluster::catalog::{Digest, LawCheckResult, ModuleInfo, ModuleKind};
use kinfold_node::{ModuleError, ModuleRegistry, ModuleStats, UploadCheck, ValidatedUpload};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};
use kinfold_protocol::module_logs::LogEntry;
use kinfold_reconcile::dry_run::DryRunSandbox;
use kinfold_reconcile::module_log::ModuleLog;
use kinfold_reconcile::native::{COUNTER_DIGEST, NativeModuleRunner};
use kinfold_reconcile::{ModuleCallback, ModuleRunner};

/// The fake WASM bytes of the `lines` reconciler, which every node has.
const LINES_MODULE_BYTES: &[u8] = b"\0asm lines";

/// An in-memory module store and runner for one test node.
pub struct FakeModules(Mutex<BTreeMap<Digest, Bytes>>, ModuleLog);

impl Default for FakeModules {
    fn default() -> Self {
        let lines = (Digest::of(LINES_MODULE_BYTES), Bytes::from_static(LINES_MODULE_BYTES));
        FakeModules(Mutex::new(BTreeMap::from([lines])), ModuleLog::default())
    }
}

fn module_info(digest: Digest, size: usize, kind: ModuleKind) -> ModuleInfo {
    let law_check = LawCheckResult::NoCounterexample { cases: 100 };
    ModuleInfo { law_check, ..ModuleInfo::new(digest, size as u64, kind, "1.0.0") }
}

/// Returns the test cluster's built-in modules: the reconciler `lines` and the CRDT `sum`.
pub fn built_in_modules() -> Vec<(&'static str, ModuleInfo)> {
    let lines = module_info(
        Digest::of(LINES_MODULE_BYTES),
        LINES_MODULE_BYTES.len(),
        ModuleKind::Reconciler,
    );
    vec![("lines", lines), ("sum", module_info(COUNTER_DIGEST, 100, ModuleKind::DataType))]
}

impl ModuleRegistry for FakeModules {
    fn loaded_digests(&self) -> Vec<Digest> {
        let stored = self.0.lock().unwrap();
        stored.keys().copied().chain([COUNTER_DIGEST]).collect()
    }

    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError> {
        Ok(self.0.lock().unwrap().get(&digest).cloned())
    }

    fn install(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError> {
        self.0.lock().unwrap().insert(digest, bytes.clone());
        Ok(())
    }

    fn unload(&self, _: Digest) {}

    fn is_idempotent(&self, _: Digest) -> bool {
        false
    }

    /// Fakes module validation: `bytes` ending in "data type" count as a CRDT, and `bytes` ending
    /// in "unlawful" violate the merge laws. The check of those ending in "slow" is cut short.
    fn inspect(&self, bytes: &Bytes, check: &UploadCheck) -> Result<ValidatedUpload, ModuleError> {
        if !bytes.starts_with(b"\0asm") {
            return Err(ModuleError::Invalid("it does not begin with \\0asm".into()));
        }
        let kind = if bytes.ends_with(b"data type") {
            ModuleKind::DataType
        } else {
            ModuleKind::Reconciler
        };
        let mut module = module_info(Digest::of(bytes), bytes.len(), kind);
        if bytes.ends_with(b"unlawful") {
            if !check.accept_unlawful {
                return Err(ModuleError::LawViolation {
                    text: "the module is not order-free".into(),
                    counterexample: serde_json::json!({"law": "order-free", "inputs": ["a", "b"]}),
                });
            }
            module.law_check = LawCheckResult::Unlawful {
                law: "order-free".into(),
                counterexample: "a, b".into(),
            };
        }
        Ok(ValidatedUpload {
            info: module,
            is_cut_short: bytes.ends_with(b"slow"),
            notes: Vec::new(),
        })
    }

    fn inspect_use(&self, bytes: &Bytes, check: &UploadCheck) -> Result<Vec<String>, ModuleError> {
        self.inspect(bytes, check).map(|upload| upload.notes)
    }

    fn new_dry_run_sandbox(&self) -> Result<DryRunSandbox, ModuleError> {
        Err(ModuleError::Invalid("there is no sandbox here".into()))
    }

    fn stats(&self, _: Digest, _: &dyn Fn(&str) -> bool) -> ModuleStats {
        ModuleStats {
            audits: 0,
            calls: 9,
            failures: 3,
            rejections: 2,
            validator_rejections: 0,
            fuel: 0,
        }
    }

    fn log_entries(&self, digest: Digest) -> Vec<LogEntry> {
        self.1.entries().into_iter().filter(|entry| entry.digest == digest).collect()
    }

    fn all_stats(&self) -> BTreeMap<Digest, ModuleStats> {
        BTreeMap::new()
    }
}

impl ModuleRunner for FakeModules {
    fn submit(&self, request: ModuleRequest, on_complete: ModuleCallback) {
        let has_value = |text: &[u8]| {
            let mut siblings = request.siblings.iter();
            siblings.any(|sibling| {
                sibling.version.value.as_ref().is_some_and(|value| value.starts_with(text))
            })
        };
        let reply = if has_value(b"poison") {
            ModuleResponse::Failed("trap: unreachable\nat café".into(), None)
        } else if has_value(b"delete us") {
            ModuleResponse::Done { value: None, view: None, report: None }
        } else {
            NativeModuleRunner::execute(&request)
        };
        self.1.record(0, &request, &reply, "");
        on_complete(reply, 0);
    }
}
