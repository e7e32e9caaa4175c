//! Checks the logs of nodes, of whichever release, for signs of incompatibility.

use super::Cluster;

/// What no node may say, however mixed its company is. Every line of the level
/// `ERROR` counts too, but for [`SILENCE`].
const TROUBLE: &[&str] = &[
    "damaged",
    "panicked",
    "malformed",
    "not a message",
    "not hold a message",
    "could not be taken in",
    "will not talk",
];

/// What a node says of others that do not answer. It is true, and no trouble, when
/// a test stops them first.
const SILENCE: &str = "members do not answer";

/// No node has met anything that it took for damage or could not read.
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
