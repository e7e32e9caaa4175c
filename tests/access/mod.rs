//! Closing a cluster, and what comes after: the road of docs/security.md.

mod alone;
mod browser;
mod road;
mod secure;
mod shares;

use std::path::Path;
use std::process::{Command, Output};

use crate::common::KINFOLD;

/// Runs the program with these arguments, and nothing of the tests' own environment.
fn kinfold(dir: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    Command::new(KINFOLD)
        .args(arguments)
        .current_dir(dir)
        .env_clear()
        .envs(variables.iter().copied())
        .output()
        .expect("the program runs")
}

/// The same, and what it says on standard output when all went well.
#[track_caller]
fn run(dir: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let output = kinfold(dir, arguments, variables);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
    String::from_utf8(output.stdout).expect("text").trim().to_owned()
}
