//! The core count from which a node derives its numbers of serving threads and database files.

/// The environment variable with which tests give a node on a small machine several threads and
/// files, as in production.
pub const MIN_CORES_ENV_VAR: &str = "KINFOLD_TEST_MIN_CORES";

/// Returns the number of cores that the process may use, or [`MIN_CORES_ENV_VAR`] if that is more.
pub fn core_count() -> usize {
    let minimum = std::env::var(MIN_CORES_ENV_VAR).ok().and_then(|count| count.parse().ok());
    std::thread::available_parallelism().map_or(1, usize::from).max(minimum.unwrap_or(1))
}
