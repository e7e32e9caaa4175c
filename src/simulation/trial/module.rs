//! Loads the module under test into the real sandbox and selects sample values for the clients.
//!
//! Calls run sequentially on the current thread, exactly as on a worker, and are limited by fuel,
//! so results are deterministic. The exception is the wall-clock limit, which may abort a call that
//! takes 30 seconds.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::Subject;
use super::derivation::Guest;
use crate::protocol::catalog::ModuleKind;
use crate::protocol::dot::{Actor, Dot, Epoch};
use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling};
use crate::protocol::id::{ItemKey, NodeId, TableId};
use crate::protocol::siblings::Version;
use crate::reconcile::wasm::{Call, Failure, InvalidModule, Loaded, Sandbox, run_now};

/// Number of samples to generate. Kept small so that equal values are often merged.
const POOL: u32 = 48;
/// Output size limit for the module calls that validate samples.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// Fallback values for a module without samples of its own: JSON with overlapping keys, and plain
/// text.
const GENERAL: &[&str] = &[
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
pub enum Untried {
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    #[error("the module's own samples fail: {0}")]
    Samples(Failure),
    #[error(
        "the module accepts none of the samples; give it values that it accepts with --samples DIR"
    )]
    NothingAccepted,
    #[error(
        "the module is for strict tables, where nothing is merged, so there is nothing to play; \
         `kinfold reconciler check` tries its operations"
    )]
    Strict,
}

struct Sandboxed {
    sandbox: Arc<Sandbox>,
    loaded: Arc<Loaded>,
}

impl Guest for Sandboxed {
    fn answer(&self, request: &GuestRequest) -> GuestReply {
        run_now(&self.sandbox, request)
    }

    fn fuel(&self) -> u64 {
        self.loaded.figures().fuel
    }

    fn calls_equal(&self, one: &[u8], other: &[u8]) -> bool {
        matches!(self.sandbox.calls_equal(&self.loaded, one, other), Ok(true))
    }
}

/// Loads a module and selects the values that clients write: `user_samples` if given, else the
/// module's own samples, else generic ones.
pub fn subject(
    sandbox: &Arc<Sandbox>,
    bytes: &[u8],
    given: Option<Vec<Vec<u8>>>,
    seed: u64,
) -> Result<Subject, Untried> {
    let loaded = sandbox.load(bytes)?;
    let kind = loaded.kind();
    if kind == ModuleKind::StrictType {
        return Err(Untried::Strict);
    }
    let own = || match kind {
        ModuleKind::Reconciler => sandbox.samples(&loaded, seed, POOL),
        _ => sandbox.operations(&loaded, seed, POOL),
    };
    let (drawn, lenient) = match given {
        Some(given) => (given, false),
        None => match own().map_err(Untried::Samples)? {
            Some(own) if !own.is_empty() => (own, false),
            _ => {
                let general = GENERAL.iter().map(|text| text.as_bytes().to_vec());
                (general.collect(), true)
            }
        },
    };
    let key = ItemKey::new(TableId::of("trial", 1), b"k0", None);
    let call = Call::new("trial", &key, MAX_OUTPUT_BYTES);
    let accepts = |sample: &Bytes| {
        let alone = GuestSibling {
            dot: Dot { actor: Actor { node: NodeId(1), epoch: Epoch(0) }, counter: 1 },
            version: Version::new(Some(sample.clone()), super::content_type(sample).into(), 1),
        };
        match kind {
            ModuleKind::Reconciler => sandbox.fold(&loaded, &call, &[alone]).is_ok(),
            // Operations cannot be validated in isolation, because they may depend on earlier
            // operations.
            _ => true,
        }
    };
    let pool: Vec<Bytes> = drawn.into_iter().map(Bytes::from).filter(accepts).collect();
    if pool.is_empty() {
        return Err(Untried::NothingAccepted);
    }
    Ok(Subject {
        digest: loaded.digest(),
        kind,
        eager: loaded.description().eager,
        pool,
        lenient,
        guest: Rc::new(Sandboxed { sandbox: sandbox.clone(), loaded: loaded.clone() }),
    })
}
