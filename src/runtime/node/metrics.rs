//! The node's Prometheus metrics, in the OpenMetrics text format.
//!
//! Names start with `kinfold_`, counters end in `_total`, and durations are in seconds. The manual
//! describes every metric.
//!
//! Requests are labelled with their endpoint's [`EndpointKind`] as `kind`, and with their error
//! `code`, which is empty on success. Other components keep their own counters and pass them to
//! [`Metrics::render`] as [`MetricFamily`] values.
//!
//! Guarantees: recording never fails or blocks for long. Label cardinality is bounded: paths and
//! keys are never labels.

pub(crate) mod exporter;
mod family;
mod jobs;
pub mod legacy_format;
mod machine;
mod requests;
mod state;
mod tables;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kinfold_causality::id::TableId;
use kinfold_cluster::access::limits::Usage;
use kinfold_cluster::catalog::{Catalog, Digest, Table};
use kinfold_reconcile::ModuleStats;
use kinfold_reconcile::quarantine::ModuleHealth;
use kinfold_store::{COMMIT_LATENCY_BUCKETS_MS, StoreStats};
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use self::family::Families;
pub use self::family::{Labels, MetricFamily, MetricSamples, gauge};
pub use self::jobs::job_metrics;
pub use self::machine::{protocol_metrics, strict_metrics};
pub use self::requests::EndpointKind;
use self::requests::RequestMetrics;
pub use self::state::{
    NodeState, config_metrics, key_expiry_metric, max_open_files, node_metrics, process_metrics,
};
use self::tables::TableMetrics;
use crate::{ModuleStatus, Modules};

/// Bucket bounds of the latency histograms, in seconds. They grow roughly geometrically, from a
/// cached read to beyond the default timeout.
const LATENCY_BUCKETS_SECONDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 10.0,
];
/// Bucket bounds of the histogram of siblings per read.
const SIBLING_COUNT_BUCKETS: [f64; 8] = [1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 50.0, 100.0];

/// Decrements the gauge of open connections when dropped.
struct ConnectionGuard(Gauge);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The metrics registry of a node.
pub struct Metrics {
    registry: Registry,
    requests: RequestMetrics,
    in_flight_requests: Gauge,
    read_siblings: Histogram,
    merge_latency: Histogram,
    unauthorized_requests: Family<[(&'static str, &'static str); 2], Counter>,
    background_failures: Family<[(&'static str, &'static str); 1], Counter>,
    connections: Gauge,
    tables: TableMetrics,
    /// Collects another component's metrics at scrape time.
    collector: OnceLock<MetricsCollector>,
}

/// Callback that returns another component's current metrics.
pub type MetricsCollector = Box<dyn Fn() -> Vec<MetricFamily> + Send + Sync>;

fn latency_histogram() -> Histogram {
    Histogram::new(LATENCY_BUCKETS_SECONDS)
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates a registry with all counters at zero.
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("kinfold");
        let requests = RequestMetrics::new(&mut registry);
        let in_flight_requests = Gauge::default();
        registry.register(
            "requests_in_flight",
            "HTTP requests in flight",
            in_flight_requests.clone(),
        );
        let read_siblings = Histogram::new(SIBLING_COUNT_BUCKETS);
        registry.register("read_siblings", "Siblings per read", read_siblings.clone());
        let merge_latency = latency_histogram();
        registry.register(
            "fold_seconds",
            "Merge latency, including queue time",
            merge_latency.clone(),
        );
        let unauthorized_requests = Family::default();
        registry.register(
            "insufficient_keys",
            "Unauthorized requests, served or rejected",
            unauthorized_requests.clone(),
        );
        let background_failures = Family::default();
        registry.register(
            "background_failures",
            "Repeated failures of background tasks",
            background_failures.clone(),
        );
        let connections = Gauge::default();
        registry.register(
            "connections",
            "Connections that clients and peers have open",
            connections.clone(),
        );
        Metrics {
            registry,
            requests,
            in_flight_requests,
            read_siblings,
            merge_latency,
            unauthorized_requests,
            background_failures,
            connections,
            tables: TableMetrics::new(),
            collector: OnceLock::new(),
        }
    }

    /// Records the start of a request. Must be paired with [`Self::request_finished`].
    pub fn request_started(&self) {
        self.in_flight_requests.inc();
    }

    /// Records a completed request. Status 499 means that the client disconnected.
    pub fn request_finished(
        &self,
        kind: EndpointKind,
        status: u16,
        code: &'static str,
        seconds: f64,
    ) {
        self.in_flight_requests.dec();
        self.requests.count(kind, status, code);
        self.requests.observe(kind, seconds);
    }

    /// Records a request that was rejected with 503 before any processing.
    pub fn request_rejected(&self, kind: EndpointKind, code: &'static str) {
        self.requests.count(kind, 503, code);
    }

    /// Records a repeated failure of a background task.
    pub fn record_background_failure(&self, task: &'static str) {
        self.background_failures.get_or_create(&[("task", task)]).inc();
    }

    /// Records a request whose access key is missing or does not permit `action`.
    pub fn record_unauthorized(&self, action: &'static str, reason: &'static str) {
        self.unauthorized_requests.get_or_create(&[("action", action), ("reason", reason)]).inc();
    }

    /// Records the number of siblings found by a client read.
    pub fn record_read_siblings(&self, count: u64) {
        self.read_siblings.observe(count as f64);
    }

    /// Records the latency of a module call, including queueing.
    pub fn record_module_latency(&self, seconds: f64) {
        self.merge_latency.observe(seconds);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub fn track_connection(&self) -> impl Drop + Send + 'static {
        self.connections.inc();
        let connections = self.connections.clone();
        ConnectionGuard(connections)
    }

    /// Adds a request's reads and writes to the table's counters.
    pub fn record_table_usage(&self, table: TableId, name: &Arc<str>, usage: Usage) {
        self.tables.record_usage(table, name, usage);
    }

    /// Records the lag of a table's change feed consumer, in seconds.
    pub fn record_change_feed_lag(&self, table: TableId, seconds: u64) {
        self.tables.record_lag(table, seconds);
    }

    /// Returns the per-table metrics. `tables` must list all existing tables, because the counters
    /// of unlisted tables are discarded.
    pub fn table_metrics<'t>(
        &self,
        tables: impl Iterator<Item = &'t Arc<Table>>,
    ) -> [MetricFamily; 2] {
        self.tables.metric_families(tables)
    }

    /// Registers a collector for another component's metrics. Only the first call has an effect.
    pub fn register_collector(&self, collector: MetricsCollector) {
        // Ignore the error of a repeated call, which would register the same collector again.
        let _ignored = self.collector.set(collector);
    }

    /// Renders all metrics, including `extra_families`, as OpenMetrics text.
    pub fn render(&self, mut extra_families: Vec<MetricFamily>) -> String {
        extra_families.extend(self.collector.get().into_iter().flat_map(|collector| collector()));
        let mut extra = Registry::default();
        extra.register_collector(Box::new(Families(extra_families)));
        let mut text = String::new();
        encode_registry(&mut text, &self.registry)
            .and_then(|()| encode(&mut text, &extra))
            .expect("writing to a String does not fail");
        text
    }
}

fn commit_latency_metric(stats: &StoreStats) -> MetricFamily {
    let counts = COMMIT_LATENCY_BUCKETS_MS.iter().zip(&stats.commit_latency_histogram);
    MetricFamily {
        name: "kinfold_store_commit_seconds",
        help: "Commit latency, which is mostly fsync time",
        samples: MetricSamples::Histogram {
            buckets: counts.map(|(bound_ms, count)| (f64::from(*bound_ms) / 1e3, *count)).collect(),
            overflow_count: stats.commit_latency_histogram[COMMIT_LATENCY_BUCKETS_MS.len()],
            sum: stats.total_commit_us as f64 / 1e6,
        },
    }
}

/// Converts the store's statistics to metric families.
pub fn store_metrics(stats: &StoreStats) -> Vec<MetricFamily> {
    let depth = |queue: &str, depth: u64| (vec![("queue", queue.to_owned())], depth as f64);
    let buckets = stats
        .batch_size_histogram
        .iter()
        .enumerate()
        .map(|(size_exponent, count)| ((1_u64 << size_exponent) as f64, *count))
        .collect();
    vec![
        MetricFamily {
            name: "kinfold_store_queue_depth",
            help: "Requests that wait for the store",
            samples: MetricSamples::Gauge(vec![
                depth("write", stats.write_queue_depth),
                depth("read", stats.read_queue_depth),
            ]),
        },
        gauge(
            "kinfold_disk_free_bytes",
            "Free space on the disk of the data directory",
            stats.disk_free_bytes,
        ),
        gauge(
            "kinfold_disk_size_bytes",
            "Size of the disk of the data directory",
            stats.disk_size_bytes,
        ),
        gauge(
            "kinfold_store_file_bytes",
            "Size of the store's files, excluding WALs",
            stats.file_bytes,
        ),
        gauge(
            "kinfold_store_room_bytes",
            "Reusable free space in the store's files",
            stats.reusable_bytes,
        ),
        commit_latency_metric(stats),
        gauge(
            "kinfold_store_unfiled_rows",
            "New rows that the store has not indexed yet",
            stats.unindexed_rows,
        ),
        gauge(
            "kinfold_store_log_bytes",
            "Size of the store's write-ahead logs on disk",
            stats.wal_bytes,
        ),
        MetricFamily {
            name: "kinfold_store_batch_changes",
            help: "Changes in each transaction",
            samples: MetricSamples::Histogram {
                buckets,
                overflow_count: 0,
                sum: stats.committed_writes as f64,
            },
        },
    ]
}

/// Converts the per-module execution statistics to metric families.
pub fn module_metrics(module_stats: &BTreeMap<Digest, ModuleStats>) -> Vec<MetricFamily> {
    let per_module = |select_counter: fn(&ModuleStats) -> u64| {
        let label = |digest: &Digest| vec![("digest", digest.to_string())];
        module_stats
            .iter()
            .map(|(digest, module_stats)| (label(digest), select_counter(module_stats)))
            .collect()
    };
    vec![
        MetricFamily {
            name: "kinfold_module_runs",
            help: "Calls of each module: merges, operations, views",
            samples: MetricSamples::Counter(per_module(|module_stats| module_stats.calls)),
        },
        MetricFamily {
            name: "kinfold_module_failures",
            help: "Runs of each module that failed",
            samples: MetricSamples::Counter(per_module(|module_stats| module_stats.failures)),
        },
        MetricFamily {
            name: "kinfold_module_refusals",
            help: "Failed runs in which the module rejected a value",
            samples: MetricSamples::Counter(per_module(|module_stats| module_stats.rejections)),
        },
    ]
}

/// Returns metrics by reconciler name. Counters are summed over all module versions; gauges
/// describe the current version.
pub fn reconciler_metrics(catalog: &Catalog, modules: &Modules) -> Vec<MetricFamily> {
    let reconcilers = Vec::from_iter(catalog.reconcilers().map(|(name, definition)| {
        (vec![("name", name.to_string())], definition.current, modules.status(catalog, name))
    }));
    let sum_over_versions = |counter: fn(&ModuleStatus) -> u64| {
        let samples = reconcilers
            .iter()
            .map(|(labels, _, versions)| (labels.clone(), versions.values().map(counter).sum()));
        MetricSamples::Counter(samples.collect())
    };
    let of_current_version = |gauge: fn(&ModuleHealth) -> usize| {
        let samples = reconcilers.iter().map(|(labels, current, versions)| {
            (labels.clone(), versions.get(current).map_or(0, |status| gauge(&status.health)) as f64)
        });
        MetricSamples::Gauge(samples.collect())
    };
    let unlawful_tables = reconcilers.iter().map(|(labels, _, versions)| {
        let counts = versions.values().map(|status| status.unlawful_tables);
        (labels.clone(), counts.sum::<usize>() as f64)
    });
    vec![
        MetricFamily {
            name: "kinfold_reconciler_audits",
            help: "Merges of each reconciler that this node repeated to check the laws",
            samples: sum_over_versions(|status| status.stats.audits),
        },
        MetricFamily {
            name: "kinfold_reconciler_unlawful_tables",
            help: "Tables in which this node saw the version in use violate a merge law",
            samples: MetricSamples::Gauge(unlawful_tables.collect()),
        },
        MetricFamily {
            name: "kinfold_reconciler_runs",
            help: "Calls of each reconciler on this node: merges, operations, views",
            samples: sum_over_versions(|status| status.stats.calls),
        },
        MetricFamily {
            name: "kinfold_reconciler_failures",
            help: "Runs of each reconciler that failed",
            samples: sum_over_versions(|status| status.stats.failures),
        },
        MetricFamily {
            name: "kinfold_reconciler_fuel",
            help: "Fuel that each reconciler consumed",
            samples: sum_over_versions(|status| status.stats.fuel),
        },
        MetricFamily {
            name: "kinfold_reconciler_spared",
            help: "Requests that skipped a failing reconciler",
            samples: sum_over_versions(|status| status.health.short_circuit_count),
        },
        MetricFamily {
            name: "kinfold_reconciler_quarantined",
            help: "Whether the current module of each reconciler is quarantined on this node",
            samples: of_current_version(|health| health.quarantined_since_us.is_some().into()),
        },
        MetricFamily {
            name: "kinfold_reconciler_regressed_items",
            help: "Items that the current module of each reconciler rejects on this node, but \
                 another version accepts",
            samples: of_current_version(|health| health.regressed_items.len()),
        },
    ]
}

#[cfg(test)]
mod tests {
    use kinfold_protocol::machine::Counters;

    use super::*;

    #[test]
    fn recorded_metrics_are_rendered() {
        let metrics = Metrics::new();
        metrics.request_started();
        metrics.request_started();
        metrics.request_finished(EndpointKind::Put, 503, "quorum_unmet", 0.02);
        let completed_requests =
            [(EndpointKind::Get, 200), (EndpointKind::Get, 204), (EndpointKind::Get, 200)];
        for (kind, status) in completed_requests {
            metrics.request_started();
            metrics.request_finished(kind, status, "", 0.02);
        }
        metrics.request_started();
        metrics.request_finished(EndpointKind::UNKNOWN, 200, "", 0.02);
        metrics.request_rejected(EndpointKind::Get, "overloaded");
        metrics.record_read_siblings(3);
        metrics.record_module_latency(0.001);
        let stats = StoreStats {
            write_queue_depth: 7,
            commits: 3,
            committed_writes: 6,
            batch_size_histogram: [1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0],
            unindexed_rows: 21,
            wal_bytes: 4096,
            ..StoreStats::default()
        };
        let mut extra_families = store_metrics(&stats);
        extra_families.extend(protocol_metrics(&Counters {
            quorum_met: 6,
            write_merges: 4,
            read_repairs: 1,
            hints_stored: 3,
            hints_delivered: 2,
            ..Counters::default()
        }));
        let digest = Digest::of(b"module");
        let module_stats = ModuleStats { calls: 9, failures: 8, ..ModuleStats::default() };
        extra_families.extend(module_metrics(&BTreeMap::from([(digest, module_stats)])));
        let module_line = format!("kinfold_module_failures_total{{digest=\"{digest}\"}} 8");
        extra_families.push(MetricFamily {
            name: "kinfold_escaped",
            help: "Names that need escapes",
            samples: MetricSamples::Gauge(vec![(vec![("node", "b\"\n\\".into())], 4.0)]),
        });
        extra_families.push(MetricFamily {
            name: "kinfold_dropped",
            help: "Dropped",
            samples: MetricSamples::Counter(vec![(Vec::new(), 5)]),
        });
        let text = metrics.render(extra_families);
        for line in [
            "kinfold_requests_total{kind=\"put\",status=\"503\",code=\"quorum_unmet\"} 1",
            "kinfold_request_seconds_bucket{le=\"0.025\",kind=\"put\"} 1",
            "kinfold_requests_total{kind=\"get\",status=\"200\",code=\"\"} 2",
            "kinfold_requests_total{kind=\"get\",status=\"204\",code=\"\"} 1",
            "kinfold_requests_total{kind=\"get\",status=\"503\",code=\"overloaded\"} 1",
            "kinfold_requests_total{kind=\"unknown\",status=\"200\",code=\"\"} 1",
            "kinfold_request_seconds_count{kind=\"get\"} 3",
            "kinfold_requests_in_flight 1",
            "kinfold_quorums_total{outcome=\"met\"} 6",
            "kinfold_folds_total{for=\"write\"} 4",
            &module_line,
            "kinfold_read_siblings_bucket{le=\"3.0\"} 1",
            "kinfold_read_repairs_total 1",
            "kinfold_hints_stored_total 3",
            "kinfold_hints_delivered_total 2",
            "kinfold_fold_seconds_count 1",
            "kinfold_store_queue_depth{queue=\"write\"} 7",
            "kinfold_store_unfiled_rows 21",
            "kinfold_store_log_bytes 4096",
            "kinfold_store_batch_changes_bucket{le=\"2.0\"} 2",
            "kinfold_store_batch_changes_bucket{le=\"+Inf\"} 3",
            "kinfold_store_batch_changes_count 3",
            "kinfold_escaped{node=\"b\\\"\\n\\\\\"} 4",
            "kinfold_dropped_total 5",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}\n{text}");
        }
        // Series that were never incremented are omitted.
        assert_eq!(text.matches("kinfold_requests_total{").count(), 5, "{text}");
        assert_eq!(text.matches("kinfold_request_seconds_count{").count(), 3);
        assert!(text.ends_with("# EOF\n"));
        assert_eq!(text.matches("# EOF").count(), 1);
    }
}
