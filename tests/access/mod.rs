//! Integration tests for authentication, TLS, CORS and rate limits, following docs/security.md.

mod browser;
mod minority;
mod rate_limits;
mod rejections;
mod rollout;
mod secure_dev;

use std::path::Path;
use std::process::{Command, Output};

use crate::common::KINFOLD_BIN;

/// Runs the `kinfold` binary in `dir`, with only the given environment variables.
fn run_cli(dir: &Path, arguments: &[&str], env_vars: &[(&str, &str)]) -> Output {
    Command::new(KINFOLD_BIN)
        .args(arguments)
        .current_dir(dir)
        .env_clear()
        .envs(crate::common::module_cache::ENV)
        .envs(env_vars.iter().copied())
        .output()
        .expect("run kinfold")
}

/// Runs the `kinfold` binary, asserts that it succeeds and returns its trimmed stdout.
#[track_caller]
fn run_cli_ok(dir: &Path, arguments: &[&str], env_vars: &[(&str, &str)]) -> String {
    let output = run_cli(dir, arguments, env_vars);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {stderr}");
    String::from_utf8(output.stdout).expect("text").trim().to_owned()
}
