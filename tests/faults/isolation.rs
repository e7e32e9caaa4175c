//! Runs a test in private mount and network namespaces, which disappear with their last process.
//!
//! [`enter_namespaces`] re-executes the test once in fresh namespaces, or reports why it was
//! skipped. The host's mounts and network are never changed.

use std::fs;
use std::process::Command;

use crate::common::report_skipped;

/// Environment variable that is set when a test is re-executed in private namespaces. The value is
/// the path of a marker file that the child creates to prove that the test ran.
const ISOLATION_MARKER_ENV: &str = "KINFOLD_TEST_INSIDE";

/// The result of trying to run a test in private namespaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IsolationState {
    /// This is the child process inside the namespaces, which runs the test body.
    Inside,
    /// This is the parent process, and the child has already run the test.
    CompletedInChild,
    /// This machine does not support the namespaces; a skip has been reported.
    Unsupported,
}

/// Re-executes the named test (its path within `faults`) in private namespaces. Returns true in the
/// child, and false in the parent once the test has run or was skipped.
#[track_caller]
pub fn enter_namespaces(test: &str, probe_commands: &[&[&str]]) -> bool {
    try_isolate(test, probe_commands) == IsolationState::Inside
}

/// Re-executes a test in private namespaces. Unlike [`enter_namespaces`], reports whether
/// namespaces are unsupported, so that the caller can run part of the test without them.
#[track_caller]
pub fn try_isolate(test: &str, probe_commands: &[&[&str]]) -> IsolationState {
    if let Some(marker) = std::env::var_os(ISOLATION_MARKER_ENV) {
        fs::write(marker, test).expect("write marker file");
        return IsolationState::Inside;
    }
    let flags = ["--mount", "--net"];
    for probe in probe_commands {
        let result = Command::new("unshare").args(flags).args(*probe).output();
        let reason = match result {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        report_skipped(&format!("`unshare … {}`: {reason}", probe.join(" ")));
        return IsolationState::Unsupported;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let marker = dir.path().join("ran");
    let status = Command::new("unshare")
        .args(flags)
        .arg(std::env::current_exe().expect("this binary"))
        .arg(format!("faults::{test}"))
        .args(["--exact", "--include-ignored", "--nocapture"])
        .env(ISOLATION_MARKER_ENV, &marker)
        .status()
        .expect("run unshare");
    assert!(status.success(), "{test} failed in its own namespaces");
    assert!(marker.exists(), "no test is named faults::{test}");
    IsolationState::CompletedInChild
}

/// Brings up the loopback interface, which is down in a new network namespace.
pub fn enable_loopback() {
    run_command("ip", &["link", "set", "lo", "up"]);
}

/// Runs a command that must succeed and returns its trimmed stdout.
#[track_caller]
pub fn run_command(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {stderr}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
