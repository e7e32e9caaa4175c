//! Checks node logs for unexpected errors.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use super::Cluster;

/// Text that must not appear in any log, at any level, in a test of compatibility.
const FORBIDDEN_LOG_PATTERNS: &[&str] = &[
    "corrupt",
    "cannot be decoded",
    "reader task of a peer connection failed",
    "handshake with peer failed",
    "damaged",
    "panicked",
    "malformed",
    "not a message",
    "not hold a message",
    "could not be taken in",
    "will not talk",
];

/// The error that a node logs about unreachable peers. It is expected when a test has stopped them.
/// Upgrade tests also run earlier releases, which use the second wording.
const UNREACHABLE_PEERS_MESSAGES: [&str; 2] = ["members are unreachable", "members do not answer"];

/// Maximum number of error lines quoted per node.
const MAX_QUOTED_ERRORS: usize = 5;

/// Parts of the error messages that a test provokes on one node. Clones share the list.
#[derive(Clone, Default)]
pub struct ExpectedErrors(Arc<Mutex<Vec<&'static str>>>);

impl ExpectedErrors {
    /// Allows the errors that contain any of these texts.
    pub fn add(&self, texts: &[&'static str]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(texts);
    }

    fn is_unexpected(&self, line: &str) -> bool {
        let expected = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        [" ERROR ", r#""level":"ERROR""#, "panicked"].iter().any(|mark| line.contains(mark))
            && !expected.iter().chain(&UNREACHABLE_PEERS_MESSAGES).any(|text| line.contains(text))
    }
}

impl Cluster {
    /// Allows the nodes to log errors that contain any of these texts.
    pub fn expect_errors(&self, texts: &[&'static str]) {
        self.nodes.iter().for_each(|node| node.expected_errors.add(texts));
    }

    /// Quotes the logged errors and panics that the test does not expect, if there are any.
    pub(super) fn unexpected_errors(&self) -> Option<String> {
        let mut errors = Vec::new();
        for node in &self.nodes {
            let log = node.log_text();
            // The node may be writing the last line.
            let lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let lines = lines
                .filter(|line| node.expected_errors.is_unexpected(line))
                .take(MAX_QUOTED_ERRORS);
            errors.extend(lines.map(|line| format!("node {}: {line}", node.name)));
        }
        (!errors.is_empty()).then(|| errors.concat())
    }
}

/// Fails the test if there are unexpected errors, unless it is failing already.
#[track_caller]
pub(super) fn fail_on(errors: Option<String>) {
    if let Some(errors) = errors.filter(|_| !thread::panicking()) {
        panic!("unexpected errors; call `expect_errors` if the test provokes them:\n{errors}");
    }
}

/// Asserts that no node has logged corruption, an undecodable message or another unexpected error.
#[track_caller]
pub fn assert_no_logged_errors(cluster: &Cluster) {
    fail_on(cluster.unexpected_errors());
    let is_unexpected =
        |line: &&str| FORBIDDEN_LOG_PATTERNS.iter().any(|pattern| line.contains(pattern));
    for node in &cluster.nodes {
        let log = node.log_text();
        assert!(log.contains("ready"), "node {} never logged that it is ready", node.name);
        let lines: Vec<&str> = log.lines().filter(is_unexpected).collect();
        assert!(lines.is_empty(), "node {} logged:\n{}", node.name, lines.join("\n"));
    }
}
