//! Gives test nodes several serving threads and database files, as they have in production.

use std::collections::BTreeMap;

use kinfold_base::cores::MIN_CORES_ENV_VAR;

/// Yields three threads and three files, a number that does not divide the partition count.
const MIN_CORES: &str = "6";

/// Returns the environment of a test process, with `overrides` applied. The test runner's preloaded
/// libraries are kept, so that one of them can simulate a larger machine.
pub fn environment(overrides: &[(String, String)]) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::from([(MIN_CORES_ENV_VAR.to_owned(), MIN_CORES.to_owned())]);
    variables.extend(overrides.iter().cloned());
    if let Ok(inherited) = std::env::var("LD_PRELOAD") {
        *variables.entry("LD_PRELOAD".to_owned()).or_default() += &format!(" {inherited}");
    }
    variables
}
