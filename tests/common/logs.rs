//! Checks node logs for errors that indicate an incompatibility between releases.

use super::Cluster;

/// Text that must not appear in any log, even in a mixed-version cluster. `ERROR` lines are also
/// forbidden, except [`UNREACHABLE_PEERS_MESSAGE`].
const TROUBLE: &[&str] = &[
    "damaged",
    "panicked",
    "malformed",
    "not a message",
    "not hold a message",
    "could not be taken in",
    "will not talk",
];

/// The error that a node logs about unreachable peers. It is expected when a test has stopped them.
const SILENCE: &str = "members do not answer";

/// Asserts that no node has logged corruption, an undecodable message or another unexpected error.
#[track_caller]
pub fn assert_untroubled(cluster: &Cluster) {
    let troubled = |line: &&str| {
        let error = line.contains(" ERROR ") && !line.contains(SILENCE);
        error || TROUBLE.iter().any(|trouble| line.contains(trouble))
    };
    for node in &cluster.nodes {
        let said = node.said();
        assert!(said.contains("ready"), "node {} logs", node.name);
        let lines: Vec<&str> = said.lines().filter(troubled).collect();
        assert!(lines.is_empty(), "node {} says:\n{}", node.name, lines.join("\n"));
    }
}
