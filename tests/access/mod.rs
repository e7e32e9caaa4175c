//! Integration tests for authentication, TLS, CORS and rate limits, following docs/security.md.

mod browser;
mod defaults;
mod file_modes;
mod key_expiry;
mod minority;
mod new_cluster;
pub mod peer_tls;
mod rate_limits;
mod rejections;
mod rollout;
mod secure_dev;
mod stored_states;

use std::path::Path;

use crate::common::{CommandOutput, kinfold_command, output_of};

/// Runs the `kinfold` binary in `dir`, with only the given environment variables.
fn run_cli(dir: &Path, arguments: &[&str], env_vars: &[(&str, &str)]) -> CommandOutput {
    output_of(kinfold_command(arguments).current_dir(dir).envs(env_vars.iter().copied()))
}

/// Runs the `kinfold` binary, asserts that it succeeds and returns its trimmed stdout.
#[track_caller]
fn run_cli_ok(dir: &Path, arguments: &[&str], env_vars: &[(&str, &str)]) -> String {
    run_cli(dir, arguments, env_vars).assert_exit_code(0).text().trim().to_owned()
}
