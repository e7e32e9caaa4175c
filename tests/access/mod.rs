//! Integration tests for authentication, TLS, CORS and rate limits, following docs/security.md.

mod alone;
mod browser;
mod road;
mod secure;
mod shares;

use std::path::Path;
use std::process::{Command, Output};

use crate::common::KINFOLD;

/// Runs the `kinfold` binary in `dir`, with only the given environment variables.
fn kinfold(dir: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    Command::new(KINFOLD)
        .args(arguments)
        .current_dir(dir)
        .env_clear()
        .envs(variables.iter().copied())
        .output()
        .expect("the program runs")
}

/// Runs the `kinfold` binary, asserts that it succeeds and returns its trimmed stdout.
#[track_caller]
fn run(dir: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let output = kinfold(dir, arguments, variables);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
    String::from_utf8(output.stdout).expect("text").trim().to_owned()
}
