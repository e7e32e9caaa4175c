//! The state and lag of replications, as any node of the destination reports them.
//!
//! Guarantees: lag is measured from the latest time up to which all changes are known to be
//! applied. A lost report or an unreachable source can therefore only increase it.

use std::collections::BTreeMap;

use kinfold_node::Node;
use kinfold_node::metrics::{MetricFamily, MetricSamples};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::definition::{Mode, Replication, TableEntry};
use super::{Replicator, scheduler};

/// The state of a replicated table. A replication has the greatest state of its tables.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Following,
    Copying,
    Paused,
    Failed,
}

/// A worker's progress with one table. Times are cluster times of the destination.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// When the worker last changed this record.
    pub updated_us: u64,
    /// All source changes before this time are applied. 0 during the initial copy.
    pub applied_until_us: u64,
    /// Whether the table is being copied, or `None` if no worker has reported that.
    pub is_copying: Option<bool>,
    /// Whether `error` is a difference between the clusters that pauses the table.
    pub is_paused: bool,
    pub error: Option<String>,
    pub warning: Option<String>,
}

impl Progress {
    /// Merges a peer's record. The newer one wins, but applied changes stay applied.
    pub fn merge(&mut self, other: Progress) {
        let applied_until_us = self.applied_until_us.max(other.applied_until_us);
        if other.updated_us > self.updated_us {
            *self = other;
        }
        self.applied_until_us = applied_until_us;
    }
}

/// The message that a node broadcasts to its peers, as JSON.
#[derive(Serialize, Deserialize)]
pub struct Report {
    /// The version of the definitions that the node's workers use.
    pub version: u64,
    /// The progress of tables, by the id of their entry.
    pub progress: BTreeMap<u64, Progress>,
}

/// A replicated table's status in the API.
#[derive(Serialize)]
pub struct TableStatus {
    pub name: String,
    pub mode: Mode,
    pub state: State,
    pub lag_ms: u64,
    pub error: Option<String>,
    pub warning: Option<String>,
    /// The node that runs the table's worker.
    pub node: Option<String>,
}

impl Replicator {
    /// Returns a table's status as this node knows it.
    pub(super) fn table_status(
        &self,
        node: &Node,
        replication: &Replication,
        entry: &TableEntry,
    ) -> TableStatus {
        let progress = self.cache().progress.get(&entry.id).cloned().unwrap_or_default();
        let (state, error) = if entry.is_dropped(node) {
            let error = "the table was dropped at the destination, and a table that is created again \
                         is a different table; add the replication again to copy it";
            (State::Failed, Some(error.to_owned()))
        } else if let Some(failure) = &entry.failure {
            (State::Failed, Some(failure.reason.clone()))
        } else if replication.paused {
            (State::Paused, None)
        } else if progress.is_paused {
            (State::Paused, progress.error)
        } else if progress.is_copying.unwrap_or(!entry.is_copied) {
            (State::Copying, progress.error)
        } else {
            (State::Following, progress.error)
        };
        let since_us =
            Some(progress.applied_until_us).filter(|time| *time > 0).unwrap_or(entry.added_us);
        let members = node.serving_members();
        let owner = scheduler::owner(&members, entry.worker_id).filter(|_| state != State::Failed);
        TableStatus {
            name: entry.name.clone(),
            mode: entry.mode,
            state,
            lag_ms: node.cluster_time_us().saturating_sub(since_us).div_ceil(1_000),
            error,
            warning: progress.warning,
            node: owner.map(str::to_owned),
        }
    }

    /// Returns a replication's definition and status, without its key.
    pub fn status_json(&self, node: &Node, name: &str, replication: &Replication) -> Value {
        let entries = replication.tables.iter();
        let tables: Vec<_> =
            entries.map(|entry| self.table_status(node, replication, entry)).collect();
        let base_state = if replication.paused { State::Paused } else { State::Following };
        let errors = tables.iter().rev().filter_map(|table| Some((table, table.error.as_ref()?)));
        let error = errors.max_by_key(|(table, _)| table.state);
        json!({
            "name": name,
            "from": replication.from,
            "ca": replication.ca,
            "has_key": replication.key.is_some(),
            "source_cluster": replication.source_cluster,
            "paused": replication.paused,
            "state": tables.iter().map(|table| table.state).fold(base_state, State::max),
            "lag_ms": tables.iter().map(|table| table.lag_ms).max().unwrap_or(0),
            "error": error.map(|(table, error)| format!("{}: {error}", table.name)),
            "tables": tables,
        })
    }

    /// Returns the metrics of all replicated tables, including those that other nodes replicate.
    pub fn metric_families(&self) -> Vec<MetricFamily> {
        let Some(node) = self.node.upgrade() else { return Vec::new() };
        let (mut lag, mut failed) = (Vec::new(), Vec::new());
        for (name, replication) in self.cached_definitions().0.iter() {
            for entry in &replication.tables {
                let status = self.table_status(&node, replication, entry);
                let labels = vec![("replication", name.clone()), ("table", status.name)];
                lag.push((labels.clone(), status.lag_ms as f64 / 1e3));
                failed.push((labels, f64::from(status.state == State::Failed)));
            }
        }
        vec![
            MetricFamily {
                name: "kinfold_replication_lag_seconds",
                help: "Age of the oldest change at the source cluster that may not be applied yet",
                samples: MetricSamples::Gauge(lag),
            },
            MetricFamily {
                name: "kinfold_replication_failed",
                help: "Whether a table's replication has failed and must be added again",
                samples: MetricSamples::Gauge(failed),
            },
        ]
    }
}
