//! Finds out whether a module's results depend on the clock or on random bytes.
//!
//! Both are the same in every call, so such a module obeys the laws. It just does not do what its
//! author has tested outside the sandbox.

use bytes::Bytes;
use kinfold_cluster::catalog::ModuleKind;
use kinfold_laws::{Dot, Event, Failure, Outcome, Samples, Sibling, Subject};
use kinfold_protocol::effect::ValidatedWrite;

use super::{SandboxedModule, sample_item, to_law_failure};
use crate::wasm::Variation;

/// The number of samples to try. A dependency usually shows on the first.
const SAMPLE_COUNT: usize = 12;
/// The samples of a module that has none.
const GENERIC_SAMPLES: [&str; 4] = ["1", "2", r#"{"a":1}"#, r#"{"b":2}"#];

const WARNINGS: [(Variation, &str); 2] = [
    (
        Variation::LaterClock,
        "a result depends on the clock, which shows the start of the year 2000 in every call; use the \
         timestamps of the siblings, or a time in the value",
    ),
    (
        Variation::OtherRandomBytes,
        "a result depends on random bytes, which are the same in every call, so ids made from them are \
         not unique; if the cause is the order of a hash map, sort its keys",
    ),
];

type CallResult = Result<Vec<u8>, Failure>;

/// Returns a warning for each variation of the WASI stubs that changes a result.
pub(super) fn warnings(module: &SandboxedModule<'_>, samples: &Samples, seed: u64) -> Vec<String> {
    let mut samples = match samples {
        Samples::Given(samples) => samples.clone(),
        Samples::Module => {
            module.samples(seed, SAMPLE_COUNT as u32).ok().flatten().unwrap_or_default()
        }
    };
    if samples.is_empty() {
        samples = GENERIC_SAMPLES.map(Vec::from).into();
    }
    samples.truncate(SAMPLE_COUNT);

    let usual_results = results(module, &samples);
    let is_same = |pair: (&CallResult, CallResult)| match pair {
        (Err(Failure::Unavailable(_)), _)
        | (_, Err(Failure::Unavailable(_)))
        | (Err(_), Err(_)) => true,
        (Ok(one), Ok(other)) => *one == other || module.calls_equal(one, &other) == Ok(true),
        _ => false,
    };
    let changes_result = |variation: Variation| {
        let loaded_module = module.loaded_module.with_variation(variation);
        let varied_results = results(&SandboxedModule { loaded_module, ..*module }, &samples);
        !usual_results.iter().zip(varied_results).all(is_same)
    };
    let warnings = WARNINGS.into_iter().filter(|(variation, _)| changes_result(*variation));
    warnings.map(|(_, warning)| warning.to_owned()).collect()
}

/// Calls the module with each sample, independently of the results for the others.
fn results(module: &SandboxedModule<'_>, samples: &[Vec<u8>]) -> Vec<CallResult> {
    let (item, kind, mut results) = (sample_item(), module.loaded_module.kind(), Vec::new());
    let event = |counter| Event { dot: Dot { actor: vec![1], counter }, written_at_us: counter };
    for (sample, next) in samples.iter().zip(samples.iter().cycle().skip(1)) {
        if kind.takes_operations() {
            let state = module.apply(&item, None, sample, &event(1));
            let view = state.clone().and_then(|state| Ok(module.render(&state)?.body));
            results.extend([state, view]);
            continue;
        }
        if module.loaded_module.interfaces().validate {
            let write =
                ValidatedWrite { old: None, new: Some(Bytes::from(sample.clone())), ttl_ms: None };
            let result =
                module.sandbox.validate(module.loaded_module, &module.context(&item), &write);
            results.push(result.map(|()| Vec::new()).map_err(to_law_failure));
        }
        if kind == ModuleKind::Reconciler {
            let [one, other] =
                [(sample, event(1)), (next, event(2))].map(|(value, event)| Sibling {
                    value: Some(value.clone()),
                    content_type: "application/json".to_owned(),
                    written_at_us: event.written_at_us,
                    dot: event.dot,
                });
            results.push(module.fold(&item, &[&one, &other]).map(|outcome| match outcome {
                Outcome::Merged(value) => value,
                outcome => format!("{outcome:?}").into_bytes(),
            }));
        }
    }
    results
}
