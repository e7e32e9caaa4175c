//! Loads the module under test into the real sandbox and selects sample values for the clients.
//!
//! Calls run sequentially on the current thread, exactly as on a worker, and are limited by fuel,
//! so results are deterministic. The exception is the wall-clock limit, which may abort a call that
//! takes 30 seconds.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::{ModuleKind, ModuleOptions};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling};
use kinfold_reconcile::wasm::{
    CallContext, CallError, InvalidModule, LoadedModule, Sandbox, run_blocking,
};

use super::ModuleUnderTest;
use super::derivation::TestableModule;

/// Number of sample values or operations that the module is asked to generate. Kept small so that
/// equal values are often merged.
const SAMPLE_COUNT: u32 = 48;
/// Output size limit for the module calls that validate samples.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// Fallback values for a module without samples of its own: JSON with overlapping keys, and plain
/// text.
const GENERIC_SAMPLES: &[&str] = &[
    "{}",
    r#"{"a":1}"#,
    r#"{"a":2}"#,
    r#"{"b":1}"#,
    r#"{"a":1,"b":2}"#,
    r#"{"a":"x","c":[1]}"#,
    r#"{"a":{"b":1}}"#,
    r#"{"a":{"c":2}}"#,
    r#"{"a":null}"#,
    "[]",
    "[1,2]",
    "[2,3]",
    r#"["a","b"]"#,
    "0",
    "1",
    "2",
    "10",
    "-3",
    "2.5",
    r#""x""#,
    r#""y""#,
    "true",
    "null",
    "a",
    "b",
    "a\nb\n",
    "b\nc\n",
];

/// The reason that a module cannot be simulated.
#[derive(Debug, thiserror::Error)]
pub enum ModuleSetupError {
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    #[error("the module's own samples fail: {0}")]
    SampleGeneration(CallError),
    #[error("the module accepts none of the samples; provide valid values with --samples DIR")]
    NoSampleAccepted,
    #[error(
        "the module is for strict tables, where nothing is merged, so there is nothing to \
         simulate; `kinfold reconciler check` tests its operations"
    )]
    StrictModule,
    #[error(
        "the module only validates writes, so there is nothing to simulate; `kinfold reconciler \
         check` tests it"
    )]
    Validator,
}

struct SandboxedModule {
    sandbox: Arc<Sandbox>,
    loaded_module: Arc<LoadedModule>,
    options: Option<ModuleOptions>,
}

impl TestableModule for SandboxedModule {
    fn call(&self, request: &ModuleRequest) -> ModuleResponse {
        run_blocking(
            &self.sandbox,
            &ModuleRequest { options: self.options.clone(), ..request.clone() },
        )
    }

    fn fuel_used(&self) -> u64 {
        self.loaded_module.stats().fuel
    }

    fn considers_equal(&self, left: &[u8], right: &[u8]) -> bool {
        let module = self.loaded_module.with_options(self.options.as_ref());
        matches!(self.sandbox.values_equal(module, left, right), Ok(true))
    }
}

/// Loads a module and selects the values that clients write: `user_samples` if given, else the
/// module's own samples, else generic ones.
pub fn load_module_under_test(
    sandbox: &Arc<Sandbox>,
    bytes: &[u8],
    options: Option<ModuleOptions>,
    user_samples: Option<Vec<Vec<u8>>>,
    seed: u64,
) -> Result<ModuleUnderTest, ModuleSetupError> {
    let loaded_module = sandbox.load(bytes)?;
    let kind = loaded_module.kind();
    if kind == ModuleKind::StrictType {
        return Err(ModuleSetupError::StrictModule);
    }
    if kind == ModuleKind::Validator {
        return Err(ModuleSetupError::Validator);
    }
    let module = loaded_module.with_options(options.as_ref());
    let module_samples = || match kind {
        ModuleKind::Reconciler => sandbox.samples(module, seed, SAMPLE_COUNT),
        _ => sandbox.sample_operations(module, seed, SAMPLE_COUNT),
    };
    let (candidates, may_reject_samples) = match user_samples {
        Some(user_samples) => (user_samples, false),
        None => match module_samples().map_err(ModuleSetupError::SampleGeneration)? {
            Some(module_samples) if !module_samples.is_empty() => (module_samples, false),
            _ => {
                let generic_samples = GENERIC_SAMPLES.iter().map(|text| text.as_bytes().to_vec());
                (generic_samples.collect(), true)
            }
        },
    };
    let key = ItemKey::new(TableId::from_name("trial", 1), b"k0", None);
    let call_context = CallContext::new("trial", &key, MAX_OUTPUT_BYTES);
    let is_accepted_sample = |sample: &Bytes| {
        let sibling = ModuleSibling {
            dot: Dot { actor: Actor { node: NodeId(1), epoch: Epoch(0) }, counter: 1 },
            version: Version::new(Some(sample.clone()), super::content_type(sample).into(), 1),
        };
        match kind {
            ModuleKind::Reconciler => sandbox.fold(module, &call_context, &[sibling]).is_ok(),
            // Treat every sample of a data type as valid. These samples are operations, whose
            // validity can depend on earlier operations.
            _ => true,
        }
    };
    let samples: Vec<Bytes> =
        candidates.into_iter().map(Bytes::from).filter(is_accepted_sample).collect();
    if samples.is_empty() {
        return Err(ModuleSetupError::NoSampleAccepted);
    }
    Ok(ModuleUnderTest {
        digest: loaded_module.digest(),
        kind,
        merges_eagerly: loaded_module.description().eager,
        samples,
        may_reject_samples,
        module: Rc::new(SandboxedModule {
            sandbox: sandbox.clone(),
            loaded_module: loaded_module.clone(),
            options,
        }),
    })
}
