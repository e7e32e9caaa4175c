//! The state and lag of replications, as any node of the destination reports them.
//!
//! Guarantees: lag is measured from the latest time up to which all changes are known to be
//! applied. A lost report or an unreachable source can therefore only increase it. It is at least
//! the monotonic time since the last progress, so a clock step cannot hide a stall.

use std::collections::BTreeMap;
use std::time::Duration;

use kinfold_node::Node;
use kinfold_node::metrics::{MetricFamily, MetricSamples};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::time::Instant;

use super::definition::{Mode, Replication, TableEntry, entries};
use super::{Replicator, scheduler};

/// A time further in the future than this is from a clock that has since been corrected.
pub const MAX_CLOCK_SKEW_US: u64 = 1_000_000;

/// The state of a replicated table. A replication has the greatest state of its tables.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "ReplicationState")]
pub enum State {
    Following,
    Copying,
    Paused,
    Failed,
    /// Only for a replication: all of its tables were promoted.
    Promoted,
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
    /// Whether `error` fails the table until its cause is gone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_blocked: bool,
    pub error: Option<String>,
    pub warning: Option<String>,
    /// `applied_until_us` on the monotonic clock, or when this record was created. Sent as an age.
    #[serde(
        rename = "stalled_ms",
        serialize_with = "write_age",
        deserialize_with = "read_age",
        skip_serializing_if = "Option::is_none"
    )]
    pub advanced_at: Option<Instant>,
}

fn write_age<S: Serializer>(time: &Option<Instant>, out: S) -> Result<S::Ok, S::Error> {
    time.map(|time| time.elapsed().as_millis() as u64).serialize(out)
}

fn read_age<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Instant>, D::Error> {
    Ok(Instant::now().checked_sub(Duration::from_millis(u64::deserialize(input)?)))
}

impl Progress {
    /// Merges a peer's record. The newer one wins, but applied changes stay applied, unless their
    /// time is in the future.
    pub fn merge(&mut self, mut other: Progress, now_us: u64) {
        if other.updated_us > self.updated_us {
            std::mem::swap(self, &mut other);
        }
        if other.applied_until_us == self.applied_until_us {
            self.advanced_at = self.advanced_at.into_iter().chain(other.advanced_at).min();
        } else if (self.applied_until_us..now_us + MAX_CLOCK_SKEW_US)
            .contains(&other.applied_until_us)
        {
            (self.applied_until_us, self.advanced_at) = (other.applied_until_us, other.advanced_at);
        }
        self.advanced_at.get_or_insert_with(Instant::now);
    }

    /// Records that the changes before `applied_until_us` are applied. Ignores a time in the future,
    /// and replaces one.
    pub fn advance(&mut self, applied_until_us: u64, now_us: u64) {
        let limit_us = now_us + MAX_CLOCK_SKEW_US;
        let previous_us = if self.applied_until_us > limit_us { 0 } else { self.applied_until_us };
        if previous_us < applied_until_us && applied_until_us <= limit_us {
            (self.applied_until_us, self.error) = (applied_until_us, None);
            let lag = Duration::from_micros(now_us.saturating_sub(applied_until_us));
            self.advanced_at = Instant::now().checked_sub(lag);
        }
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

/// A replication's definition and status, without its key.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Replication")]
pub struct ReplicationStatus {
    pub name: String,
    pub from: Vec<String>,
    pub ca: Option<String>,
    pub has_key: bool,
    pub source_cluster: String,
    pub paused: bool,
    pub state: State,
    /// The greatest lag of any table.
    pub lag_ms: u64,
    pub error: Option<String>,
    pub tables: Vec<TableStatus>,
}

/// A replicated table's status.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ReplicatedTable")]
pub struct TableStatus {
    pub name: String,
    pub mode: Mode,
    pub state: State,
    /// The age of the oldest change that may not be applied yet.
    pub lag_ms: u64,
    pub error: Option<String>,
    pub warning: Option<String>,
    /// The names of the settings that differ from the source's.
    pub differences: Vec<String>,
    /// The node that replicates the table.
    pub node: Option<String>,
}

fn dropped_table_error(node: &Node, replication: &str, entry: &TableEntry) -> String {
    let name = &entry.name;
    let remedy = match (node.catalog().table(name), entry.mode) {
        (Some(_), Mode::Active) => format!(
            "add the replication again to merge the new table with the source's. If it was restored \
             from a backup, first resynchronize {name} at the source, whose deletes would undo the restore"
        ),
        (Some(table), Mode::Standby) if table.standby.is_none() => {
            "to keep the new table, remove it from the replication; otherwise delete it".to_owned()
        }
        _ => format!(
            "unless you will restore it from a backup, copy it from the source with \
             `kinfold replication resync {replication} --table {name}`"
        ),
    };
    format!("the table was dropped at the destination; {remedy}")
}

impl Replicator {
    /// Returns a table's status as this node knows it.
    pub(super) fn table_status(
        &self,
        node: &Node,
        name: &str,
        replication: &Replication,
        entry: &TableEntry,
    ) -> TableStatus {
        let progress = self.cache().progress.get(&entry.id).cloned().unwrap_or_default();
        let (state, error) = if entry.is_dropped(node) {
            (State::Failed, Some(dropped_table_error(node, name, entry)))
        } else if replication.paused && replication.is_inherited {
            let error = format!(
                "this cluster is a clone, and has inherited the replication; to pull from the \
                 original's source, run `kinfold replication resume {name}`"
            );
            (State::Paused, Some(error))
        } else if let Some(failure) = &entry.failure {
            (State::Failed, Some(failure.reason.clone()))
        } else if let Some(reason) = &entry.comparison.superseded {
            (State::Failed, Some(reason.clone()))
        } else if progress.is_blocked {
            (State::Failed, progress.error)
        } else if replication.paused {
            (State::Paused, None)
        } else if progress.is_paused {
            (State::Paused, progress.error)
        } else if progress.is_copying.unwrap_or(!entry.is_copied) || entry.needs_new_copy(node) {
            (State::Copying, progress.error)
        } else {
            (State::Following, progress.error)
        };
        let since_us =
            Some(progress.applied_until_us).filter(|time| *time > 0).unwrap_or(entry.added_us);
        let lag_ms = node.cluster.cluster_time_us().saturating_sub(since_us).div_ceil(1_000);
        let stalled = progress.advanced_at.map_or(Duration::ZERO, |time| time.elapsed());
        let members = node.cluster.serving_members();
        let owner = scheduler::owner(&members, entry.worker_id).filter(|_| state != State::Failed);
        TableStatus {
            name: entry.name.clone(),
            mode: entry.mode,
            state,
            lag_ms: lag_ms.max(stalled.as_millis() as u64),
            error,
            warning: entry.comparison.status_warning(name).or(progress.warning),
            differences: entry.comparison.settings.clone(),
            node: owner.map(str::to_owned),
        }
    }

    /// Returns a replication's definition and status, without its key.
    pub fn status(&self, node: &Node, name: &str, replication: &Replication) -> ReplicationStatus {
        let entries = replication.tables.iter();
        let tables: Vec<_> =
            entries.map(|entry| self.table_status(node, name, replication, entry)).collect();
        let errors = tables.iter().rev().filter_map(|table| Some((table, table.error.as_ref()?)));
        let error = errors.max_by_key(|(table, _)| table.state);
        ReplicationStatus {
            name: name.to_owned(),
            from: replication.from.clone(),
            ca: replication.ca.clone(),
            has_key: replication.key.is_some(),
            source_cluster: replication.source_cluster.clone(),
            paused: replication.paused,
            state: tables.iter().map(|table| table.state).max().unwrap_or(State::Promoted),
            lag_ms: tables.iter().map(|table| table.lag_ms).max().unwrap_or(0),
            error: error.map(|(table, error)| format!("{}: {error}", table.name)),
            tables,
        }
    }

    /// Returns the status of every table, with the name of its replication. Needs no quorum.
    fn all_tables(&self, node: &Node) -> Vec<(String, TableStatus)> {
        let Some(definitions) = self.cache().definitions.clone() else { return Vec::new() };
        let mut statuses = Vec::new();
        for (name, replication) in definitions.iter() {
            for entry in &replication.tables {
                statuses.push((name.clone(), self.table_status(node, name, replication, entry)));
            }
        }
        // A recovery can lose a replication's definition, but not the catalog.
        for (table, definition) in node.catalog().tables() {
            if let Some(name) = &definition.standby
                && entries(&definitions).all(|entry| entry.name != **table)
            {
                let error = "the standby belongs to no replication; back it up, delete it, and add the \
                             replication again";
                let status = TableStatus {
                    name: table.to_string(),
                    mode: Mode::Standby,
                    state: State::Failed,
                    lag_ms: 0,
                    error: Some(error.to_owned()),
                    warning: None,
                    differences: Vec::new(),
                    node: None,
                };
                statuses.push((name.to_string(), status));
            }
        }
        statuses
    }

    /// Returns a warning for the cluster status about each replication that has failed.
    pub fn failure_warnings(&self, node: &Node) -> Vec<String> {
        let mut failed = self.all_tables(node);
        failed.retain(|(_, table)| table.state == State::Failed);
        failed.dedup_by(|(next, _), (previous, _)| next == previous);
        let warnings = failed.into_iter().map(|(replication, TableStatus { name, error, .. })| {
            format!(
                "the replication {replication} has failed: {name}: {}",
                error.unwrap_or_default()
            )
        });
        warnings.collect()
    }

    /// Returns the metrics of all replicated tables, including those that other nodes replicate.
    pub fn metric_families(&self) -> Vec<MetricFamily> {
        let Some(node) = self.node.upgrade() else { return Vec::new() };
        let (mut lag, mut failed, mut differing) = (Vec::new(), Vec::new(), Vec::new());
        for (name, status) in self.all_tables(&node) {
            let labels = vec![("replication", name), ("table", status.name)];
            lag.push((labels.clone(), status.lag_ms as f64 / 1e3));
            differing.push((labels.clone(), status.differences.len() as f64));
            failed.push((labels, f64::from(status.state == State::Failed)));
        }
        vec![
            MetricFamily {
                name: "kinfold_replication_lag_seconds",
                help: "Age of the oldest change at the source cluster that may not be applied yet",
                samples: MetricSamples::Gauge(lag),
            },
            MetricFamily {
                name: "kinfold_replication_failed",
                help: "Whether a table's replication has failed and needs an operator",
                samples: MetricSamples::Gauge(failed),
            },
            MetricFamily {
                name: "kinfold_replication_differing_settings",
                help: "Number of a replicated table's settings that differ from the source's",
                samples: MetricSamples::Gauge(differing),
            },
        ]
    }
}
