//! Adapts the stored definitions to a recovery or a clone of this cluster.
//!
//! Every read of the definitions does so. No worker can therefore run with definitions from an
//! earlier timeline, even if the cluster cannot store the change yet.

use kinfold_node::Node;
use kinfold_strict::evaluate::MAX_VERSION_LEAD_US;

use super::definition::{Definitions, Failure, Mode};
use super::resync;

/// Pauses the replications of the cluster that this one was cloned from, and fails the standbys
/// that were added on an earlier timeline.
pub fn adapt(node: &Node, definitions: &mut Definitions) {
    let timeline = node.cluster.timeline();
    let cluster = node.cluster.id().map(|cluster| cluster.to_string());
    for (name, replication) in definitions {
        let is_inherited = match &replication.cluster {
            Some(_) => replication.cluster != cluster,
            // Release 0.4 records no cluster. A timeline's id is ahead of the time of its start.
            None => replication
                .tables
                .iter()
                .any(|entry| entry.added_us + MAX_VERSION_LEAD_US < timeline.id),
        };
        if timeline.is_clone && is_inherited {
            (replication.paused, replication.is_inherited) = (true, true);
            replication.cluster.clone_from(&cluster);
        }
        for entry in &mut replication.tables {
            if entry.mode == Mode::Standby && entry.timeline < timeline.id {
                let reason = format!(
                    "this cluster was recovered or cloned, so the standby may lack writes; {}",
                    resync::standby_remedy(name)
                );
                entry.failure.get_or_insert(Failure { reason, gap_at_us: None });
            }
        }
    }
}
