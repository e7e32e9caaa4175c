//! Gauges for the node's cluster view and for its process.
//!
//! Process metrics use the standard names of the Prometheus client libraries.

use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::config_file::ConfigReport;

use super::{Labels, MetricFamily, MetricSamples, gauge};
use crate::ClusterView;

/// Maximum number of access keys whose expiry is exported, because each is a time series on every node.
const MAX_EXPIRING_KEYS: usize = 100;
const MICROSECONDS_PER_DAY: f64 = 86_400e6;

/// The node status that is exported as gauges.
pub struct NodeState {
    pub cluster: ClusterView,
    /// Whether load balancers should send clients to this node.
    pub is_ready: bool,
    /// The node's start time, in seconds since the Unix epoch.
    pub start_time_s: f64,
}

fn labelled_gauge(
    name: &'static str,
    help: &'static str,
    samples: Vec<(Labels, f64)>,
) -> MetricFamily {
    MetricFamily { name, help, samples: MetricSamples::Gauge(samples) }
}

/// Converts the drift of the node's config file to metric families.
pub fn config_metrics(report: &ConfigReport) -> [MetricFamily; 2] {
    let differences = report.differences.iter().map(|difference| {
        let labels = vec![
            ("key", difference.key()),
            ("file_value", difference.file.clone()),
            ("cluster_value", difference.cluster.clone()),
        ];
        (labels, 1.0)
    });
    [
        gauge(
            "kinfold_config_drift",
            "Settings, tables and modules in this node's config file that differ in the cluster",
            report.difference_count,
        ),
        labelled_gauge(
            "kinfold_config_drift_info",
            "Both values of each such difference; always 1",
            differences.collect(),
        ),
    ]
}

/// Returns the remaining lifetime of the valid access keys that expire first.
pub fn key_expiry_metric(catalog: &Catalog, now_us: u64) -> MetricFamily {
    let valid_keys = catalog.keys().filter(|(_, key)| !key.has_expired(now_us));
    let mut expiring_keys = Vec::from_iter(
        valid_keys.filter_map(|(id, key)| Some((key.expires_at_us?, id, &key.name))),
    );
    expiring_keys.sort_unstable();
    let samples = expiring_keys.into_iter().take(MAX_EXPIRING_KEYS).map(|(at_us, id, name)| {
        let labels = vec![("id", id.to_string()), ("name", name.to_string())];
        (labels, (at_us - now_us) as f64 / MICROSECONDS_PER_DAY)
    });
    labelled_gauge(
        "kinfold_access_key_days_left",
        "Days until an access key expires, for the 100 valid keys that expire first",
        samples.collect(),
    )
}

/// Converts the node's status and cluster view to metric families.
pub fn node_metrics(state: &NodeState) -> Vec<MetricFamily> {
    let NodeState { cluster, is_ready, start_time_s } = state;
    let info_labels = vec![
        ("node", cluster.node.to_string()),
        ("release", env!("CARGO_PKG_VERSION").to_owned()),
        ("cluster", cluster.cluster.clone().unwrap_or_default()),
    ];
    let clock_offsets = cluster.members.iter().filter_map(|member| {
        let offset_us = member.clock_offset_us?;
        let labels = vec![("node", member.node.to_string())];
        Some((labels, offset_us as f64 / 1e6))
    });
    let transfers = cluster.transfers.iter().map(|transfer| {
        let remaining_partitions =
            transfer.partition_count.saturating_sub(transfer.partitions_done);
        (vec![("from", transfer.from.to_string())], remaining_partitions as f64)
    });
    vec![
        labelled_gauge(
            "kinfold_info",
            "The node's release, and its cluster; always 1",
            vec![(info_labels, 1.0)],
        ),
        gauge(
            "kinfold_ready",
            "Whether the node is ready for client traffic",
            u64::from(*is_ready),
        ),
        labelled_gauge(
            "process_start_time_seconds",
            "When the node started, in seconds since 1970",
            vec![(Vec::new(), *start_time_s)],
        ),
        gauge(
            "kinfold_under_replicated_partitions",
            "Under-replicated partitions, as seen from this node",
            cluster.under_replicated_partitions,
        ),
        labelled_gauge(
            "kinfold_transfer_partitions_left",
            "Partitions that this node has yet to receive, by source",
            transfers.collect(),
        ),
        labelled_gauge(
            "kinfold_clock_offset_seconds",
            "How far each member's clock is ahead of this node's",
            clock_offsets.collect(),
        ),
    ]
}

/// Returns the process's memory and file descriptor metrics. Empty on systems without `/proc`.
pub fn process_metrics() -> Vec<MetricFamily> {
    let mut families = Vec::new();
    let mut add_gauge = |name, help, value: Option<u64>| {
        families.extend(value.map(|value| gauge(name, help, value)));
    };
    add_gauge("process_resident_memory_bytes", "Memory used by the process", resident_bytes());
    let files = std::fs::read_dir("/proc/self/fd").ok();
    add_gauge(
        "process_open_fds",
        "Files and connections that the process has open",
        files.map(|files| files.count() as u64),
    );
    add_gauge("process_max_fds", "Maximum number of open files and connections", max_open_files());
    families
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

/// Returns the process's limit on open files, or `None` if it is unknown or unlimited, as it is in
/// a simulation.
pub fn max_open_files() -> Option<u64> {
    if kinfold_base::simulated::is_active() {
        return None;
    }
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_report_memory_and_file_descriptors() {
        let families = process_metrics();
        assert_eq!(families.len(), 3, "{families:?}");
        for family in families {
            let MetricSamples::Gauge(samples) = &family.samples else { panic!("{family:?}") };
            assert!(samples[0].1 > 2.0, "{family:?}");
        }
    }
}
