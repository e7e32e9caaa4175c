//! Tests that need a system of their own: mounts and networks that nobody else
//! sees, and that are gone with the last process.
//!
//! Promises: [`isolated`] runs the test's body once, in fresh namespaces, or says
//! why it cannot; nothing outside is changed, whatever happens inside.

use std::fs;
use std::process::Command;

use crate::common::skipped;

/// Set where the body runs: a file that it makes, so that a test that was not found is noticed.
const INSIDE: &str = "KINFOLD_TEST_INSIDE";

/// Where a test finds itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// In namespaces of its own.
    Inside,
    /// Outside, and it was run inside.
    Done,
    /// Outside, and this machine has no inside; it was told so.
    Impossible,
}

/// True in namespaces of the test's own. False outside, after the test of this
/// name (its path in `faults`) was run there, or skipped.
#[track_caller]
pub fn isolated(test: &str, needs: &[&[&str]]) -> bool {
    place(test, needs) == Place::Inside
}

/// The same, for a test that can do something outside too.
#[track_caller]
pub fn place(test: &str, needs: &[&[&str]]) -> Place {
    if let Some(mark) = std::env::var_os(INSIDE) {
        fs::write(mark, test).expect("a folder for files");
        return Place::Inside;
    }
    let flags = ["--mount", "--net"];
    for need in needs {
        let tried = Command::new("unshare").args(flags).args(*need).output();
        let why = match tried {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        skipped(&format!("`unshare … {}`: {why}", need.join(" ")));
        return Place::Impossible;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let mark = folder.path().join("ran");
    let status = Command::new("unshare")
        .args(flags)
        .arg(std::env::current_exe().expect("this binary"))
        .arg(format!("faults::{test}"))
        .args(["--exact", "--include-ignored", "--nocapture"])
        .env(INSIDE, &mark)
        .status()
        .expect("it was there a moment ago");
    assert!(status.success(), "{test} failed in its own namespaces");
    assert!(mark.exists(), "no test is named faults::{test}");
    Place::Done
}

/// Makes 127.0.0.1 work, which a fresh network namespace does not have.
pub fn loopback() {
    run("ip", &["link", "set", "lo", "up"]);
}

/// Runs a command that has to succeed.
#[track_caller]
pub fn run(program: &str, args: &[&str]) {
    let output = Command::new(program)
        .args(args)
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(
        output.status.success(),
        "{program} {}: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
}
