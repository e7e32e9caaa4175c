//! Shared helpers for the deliberately incorrect modules that test the law check.
//!
//! Each file in `examples/` is a module with exactly one mistake, described in its header. The
//! files also compile as native Rust.

use kinfold_reconciler::SampleRng;
pub use kinfold_reconciler::{Item, Outcome, Reconciler, Sibling};

/// Exports the calling file's `merge` module as a reconciler.
#[macro_export]
macro_rules! mistake {
    ($summary:literal) => {
        /// The reconciler that this example exports.
        pub struct Mistake;

        impl $crate::Reconciler for Mistake {
            const SUMMARY: &str = $summary;

            fn fold(
                _: &$crate::Item,
                siblings: &[$crate::Sibling],
            ) -> Result<$crate::Outcome, String> {
                merge::fold(siblings)
            }

            fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
                merge::samples(seed, count)
            }
        }

        kinfold_reconciler::export!(Mistake);
    };
}

/// Iterates over the siblings' values, skipping tombstones.
pub fn values(siblings: &[Sibling]) -> impl Iterator<Item = &[u8]> {
    siblings.iter().filter_map(|sibling| sibling.value.as_deref())
}

/// Picks `count` random samples from `choices`.
pub fn pick_samples(seed: u64, count: u32, choices: &[&str]) -> Vec<Vec<u8>> {
    let mut rng = SampleRng::new(seed);
    (0..count).map(|_| rng.pick(choices).as_bytes().to_vec()).collect()
}

/// Parses JSON. `expected` describes the format in the error message.
pub fn parse<T: serde::de::DeserializeOwned>(value: &[u8], expected: &str) -> Result<T, String> {
    serde_json::from_slice(value).map_err(|error| format!("expected {expected}: {error}"))
}

/// Serializes `value` as a JSON merge result.
pub fn merged_json<T: serde::Serialize>(value: &T) -> Outcome {
    Outcome::Merged(serde_json::to_vec(value).expect("JSON"))
}
