//! The environment variables that every seeded test reads.
//!
//! | variable | sets |
//! | --- | --- |
//! | `KINFOLD_SEED` | the first seed |
//! | `KINFOLD_RUNS` | the number of seeds or cases |
//! | `KINFOLD_MINUTES` | the duration of a test that runs for a given time |
//!
//! The manifest has a second purpose, which it describes.

use std::ops::Range;
use std::time::Duration;

/// Returns the value of an environment variable, or `None` if it is unset.
///
/// # Panics
/// If it is not a whole number.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a whole number, not {text:?}")))
}

/// Returns `KINFOLD_SEED`, if it is set.
pub fn seed() -> Option<u64> {
    env_number("KINFOLD_SEED")
}

/// Returns `KINFOLD_RUNS`, if it is set.
pub fn runs() -> Option<u64> {
    env_number("KINFOLD_RUNS")
}

/// Returns `KINFOLD_MINUTES`, if it is set.
pub fn duration() -> Option<Duration> {
    env_number("KINFOLD_MINUTES").map(Duration::from_mins)
}

/// Returns the seeds to test: `default`, with the start and the length that the environment sets.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let first = seed().unwrap_or(default.start);
    first..first.saturating_add(runs().unwrap_or(default.end - default.start))
}
