//! Runs `kinfold` commands and checks their output.

use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStdout, Command, Output, Stdio};

use serde_json::Value;

use super::{KINFOLD_BIN, cores, module_cache, reaper, signals, wait_for_child};

/// Returns a `kinfold` command that the test runner's environment does not configure.
pub fn kinfold_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(KINFOLD_BIN);
    command
        .env_clear()
        .envs(cores::environment(&[]))
        .envs(module_cache::ENV)
        .args(arguments)
        .stdin(Stdio::null());
    command
}

/// Returns a `kinfold` command that connects to `endpoint`.
pub fn cli_command(endpoint: &str, arguments: &[&str]) -> Command {
    let mut command = kinfold_command(arguments);
    command.env("KINFOLD_ENDPOINT", endpoint);
    command
}

/// Runs a command to completion.
pub fn output_of(command: &mut Command) -> CommandOutput {
    command.output().expect("run command").into()
}

/// Runs a `kinfold` command that needs no server.
pub fn run_offline(arguments: &[&str]) -> CommandOutput {
    output_of(&mut cli_command("http://127.0.0.1:1", arguments))
}

/// The exit code and captured output of a command.
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        let stderr = String::from_utf8(output.stderr).expect("text");
        CommandOutput { code: output.status.code(), stdout: output.stdout, stderr }
    }
}

impl CommandOutput {
    /// Asserts the exit code. For a failure, also asserts that stderr is a single error line.
    #[track_caller]
    pub fn assert_exit_code(self, code: i32) -> Self {
        let output = self.assert_code_only(code);
        if code != 0 {
            assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
            assert!(output.stderr.starts_with("kinfold: "), "{}", output.stderr);
        }
        output
    }

    /// Asserts the exit code of a command that may also print progress to stderr.
    #[track_caller]
    pub fn assert_code_only(self, code: i32) -> Self {
        let stdout = String::from_utf8_lossy(&self.stdout);
        assert_eq!(self.code, Some(code), "stderr: {}\nstdout: {stdout}", self.stderr);
        self
    }

    #[track_caller]
    pub fn assert_stderr_contains(self, expected: &str) -> Self {
        assert!(self.stderr.contains(expected), "{expected:?} is not in {}", self.stderr);
        self
    }

    /// Asserts that the command failed with this exit code and one line that contains `expected`.
    #[track_caller]
    pub fn assert_fails(self, code: i32, expected: &str) -> Self {
        self.assert_exit_code(code).assert_stderr_contains(expected)
    }

    /// Returns stdout as text.
    pub fn text(&self) -> String {
        String::from_utf8(self.stdout.clone()).expect("text")
    }

    /// Parses stdout as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).expect("one JSON document")
    }
}

/// A running `kinfold dev` process.
pub struct DevCluster {
    /// The document that the command printed when it was ready.
    pub info: Value,
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl DevCluster {
    /// Starts a `kinfold dev` command on free ports, and waits until it is ready.
    pub fn start(command: &mut Command) -> Self {
        command.args(["--port-base", "0", "--json"]).stdout(Stdio::piped());
        let mut child = command.spawn().expect("run kinfold");
        reaper::kill_on_exit(&child);
        let mut stdout = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let line = stdout.next().expect("a line").expect("UTF-8");
        DevCluster { info: serde_json::from_str(&line).expect("JSON"), child, stdout }
    }

    /// Stops the process with SIGTERM, and asserts that it exits cleanly.
    pub fn stop(&mut self) {
        signals::terminate(&self.child);
        assert_eq!(wait_for_child(&mut self.child).code(), Some(0));
        reaper::cancel_kill_on_exit(&self.child);
        assert!(self.stdout.next().is_none(), "--json prints one line");
    }
}
