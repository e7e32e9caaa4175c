//! Runs a test in private mount and network namespaces, which disappear with their last process.
//!
//! [`enter_namespaces`] re-executes the test once in fresh namespaces, or reports why it was
//! skipped. The host's mounts and network are never changed.

use std::fs;
use std::process::Command;

use crate::common::skipped;

/// Environment variable set in the re-executed test. It names a marker file that the test creates,
/// so that a wrong test name is detected.
const INSIDE: &str = "KINFOLD_TEST_INSIDE";

/// The result of trying to run a test in private namespaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// This is the child process inside the namespaces, which runs the test body.
    Inside,
    /// This is the parent process, and the child has already run the test.
    Done,
    /// This machine does not support the namespaces; a skip has been reported.
    Impossible,
}

/// Re-executes the named test (its path within `faults`) in private namespaces. Returns true in the
/// child, and false in the parent once the test has run or was skipped.
#[track_caller]
pub fn isolated(test: &str, needs: &[&[&str]]) -> bool {
    place(test, needs) == Place::Inside
}

/// Re-executes a test like [`enter_namespaces`], but distinguishes a skip, for tests that can
/// partly run without namespaces.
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

/// Brings up the loopback interface, which is down in a new network namespace.
pub fn loopback() {
    run("ip", &["link", "set", "lo", "up"]);
}

/// Runs a command and asserts that it succeeds.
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
