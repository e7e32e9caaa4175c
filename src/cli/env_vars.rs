//! Warns about unrecognized `KINFOLD_*` environment variables.
//!
//! Such a variable is probably misspelled, and a node that misses its seeds bootstraps a separate
//! cluster. Variables that Kubernetes injects for a service called `kinfold` are ignored.

use std::collections::BTreeSet;

use clap::{Command, CommandFactory};

use super::reconciler::TOOLCHAIN_DIR_ENV_VAR;
use super::{ACCESS_KEY_ENV_VAR, Cli};

const ENV_VAR_PREFIX: &str = "KINFOLD_";

/// Variables that commands read directly, instead of through a flag.
const OTHER_ENV_VARS: &[&str] = &[ACCESS_KEY_ENV_VAR, TOOLCHAIN_DIR_ENV_VAR];

/// Documented variables of the clients' test fixtures, the module SDK, and kinfold's own tests and
/// build scripts. Commands inherit them from the shell.
const TOOL_ENV_VARS: &[&str] = &[
    "KINFOLD_BIN",
    "KINFOLD_BLESS",
    "KINFOLD_BROKEN",
    "KINFOLD_BUILD_JOBS",
    "KINFOLD_CASES",
    "KINFOLD_MINUTES",
    "KINFOLD_PIN",
    "KINFOLD_PROXIES",
    "KINFOLD_RELEASES",
    "KINFOLD_RUNS",
    "KINFOLD_TRACE",
    kinfold_base::cores::MIN_CORES_ENV_VAR,
];

/// Returns the names of all environment variables that any command reads.
fn recognized_env_vars() -> BTreeSet<String> {
    fn collect(command: &Command, recognized: &mut BTreeSet<String>) {
        let variables = command.get_arguments().filter_map(|argument| argument.get_env());
        recognized.extend(variables.map(|name| name.to_string_lossy().into_owned()));
        for command in command.get_subcommands() {
            collect(command, recognized);
        }
    }
    let mut names = OTHER_ENV_VARS.iter().map(|name| (*name).to_owned()).collect();
    collect(&Cli::command(), &mut names);
    names
}

/// Returns whether this is a service discovery variable injected by Kubernetes (see "Discovering
/// services" in its documentation).
fn is_kubernetes_service_var(name: &str, value: &str) -> bool {
    name.contains("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.contains("_TCP") && name.contains("_PORT_")
        || name.contains("_UDP") && name.contains("_PORT_")
        || name.ends_with("_PORT") && value.contains("://")
}

/// Returns whether another kinfold tool reads this variable. A `KINFOLD_SEED` that is not a number
/// is a misspelled `KINFOLD_SEEDS`.
fn is_tool_var(name: &str, value: &str) -> bool {
    TOOL_ENV_VARS.contains(&name) || name == "KINFOLD_SEED" && value.parse::<u64>().is_ok()
}

fn unknown_var_warnings(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let kinfold_vars = variables.filter(|(name, value)| {
        name.starts_with(ENV_VAR_PREFIX)
            && !is_kubernetes_service_var(name, value)
            && !is_tool_var(name, value)
    });
    let mut kinfold_vars = kinfold_vars.map(|(name, _)| name).peekable();
    if kinfold_vars.peek().is_none() {
        return Vec::new();
    }
    let recognized_names = recognized_env_vars();
    let names: Vec<&str> = recognized_names.iter().map(String::as_str).collect();
    let unknown_names = kinfold_vars.filter(|name| !recognized_names.contains(name));
    let warning = |name| {
        format!("ignoring unknown variable {name}; supported variables: {}", names.join(", "))
    };
    unknown_names.map(warning).collect()
}

/// Returns a warning for each `KINFOLD_*` variable in the environment that no command reads.
pub fn warnings() -> Vec<String> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    unknown_var_warnings(std::env::vars_os().map(|(name, value)| (text(name), text(value))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings_for(variables: &[(&str, &str)]) -> Vec<String> {
        let owned_vars =
            variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        unknown_var_warnings(owned_vars)
    }

    #[test]
    fn misspelled_variables_cause_warnings() {
        for recognized in ["KINFOLD_SEEDS", "KINFOLD_ENDPOINT", "KINFOLD_LOG", "KINFOLD_CONFIG"] {
            assert_eq!(warnings_for(&[(recognized, "x"), ("HOME", "/")]), [""; 0], "{recognized}");
        }
        for unknown in ["KINFOLD_SEED", "KINFOLD_PORT", "KINFOLD_DATADIR"] {
            let warnings = warnings_for(&[(unknown, "a:8101"), ("KINFOLD_NAME", "a")]);
            assert_eq!(warnings.len(), 1, "{unknown}");
            assert!(warnings[0].contains(&format!("unknown variable {unknown};")), "{warnings:?}");
            assert!(warnings[0].contains("KINFOLD_SEEDS"), "{warnings:?}");
        }
    }

    #[test]
    fn variables_in_the_manual_cause_no_warnings() {
        for page in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs")).unwrap() {
            let text = std::fs::read_to_string(page.unwrap().path()).unwrap_or_default();
            let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let names = words.filter(|word| !word.ends_with('_'));
            assert_eq!(warnings_for(&Vec::from_iter(names.map(|name| (name, "1")))), [""; 0]);
        }
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        let service_vars = [
            ("KINFOLD_SERVICE_HOST", "10.0.0.11"),
            ("KINFOLD_SERVICE_PORT", "8101"),
            ("KINFOLD_SERVICE_PORT_HTTP", "8101"),
            ("KINFOLD_PORT", "tcp://10.0.0.11:8101"),
            ("KINFOLD_PORT_8101_TCP", "tcp://10.0.0.11:8101"),
            ("KINFOLD_PORT_8101_TCP_PROTO", "tcp"),
            ("KINFOLD_PORT_8101_TCP_PORT", "8101"),
            ("KINFOLD_PORT_8101_TCP_ADDR", "10.0.0.11"),
            ("KINFOLD_PEERS_SERVICE_HOST", "10.0.0.12"),
            ("KINFOLD_PEERS_PORT", "tcp://10.0.0.12:8101"),
        ];
        assert_eq!(warnings_for(&service_vars), [""; 0]);
    }
}
