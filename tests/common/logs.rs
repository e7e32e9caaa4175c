//! Checks node logs for errors that indicate an incompatibility between releases.

use super::Cluster;

/// Text that must not appear in any log, even in a mixed-version cluster. `ERROR` lines are also
/// forbidden, except [`UNREACHABLE_PEERS_MESSAGE`].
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

/// Asserts that no node has logged corruption, an undecodable message or another unexpected error.
#[track_caller]
pub fn assert_no_logged_errors(cluster: &Cluster) {
    let is_unexpected = |line: &&str| {
        let error = line.contains(" ERROR ")
            && !UNREACHABLE_PEERS_MESSAGES.iter().any(|message| line.contains(message));
        error || FORBIDDEN_LOG_PATTERNS.iter().any(|pattern| line.contains(pattern))
    };
    for node in &cluster.nodes {
        let log = node.log_text();
        assert!(log.contains("ready"), "node {} never logged that it is ready", node.name);
        let lines: Vec<&str> = log.lines().filter(is_unexpected).collect();
        assert!(lines.is_empty(), "node {} logged:\n{}", node.name, lines.join("\n"));
    }
}
