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

mod access;
mod machine;
pub mod plain;
mod requests;
mod state;
mod tables;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::{Arc, OnceLock};

use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::protocol::access::limits::Usage;
use crate::protocol::catalog::{Catalog, Digest, Table};
use crate::protocol::id::TableId;
use crate::reconcile::ModuleFigures;
use crate::reconcile::quarantine::Trouble;
use crate::store::{COMMIT_MS, Figures};

use self::access::Insufficient;
pub use self::machine::of_machine;
pub use self::requests::Kind;
use self::requests::Requests;
pub use self::state::{NodeState, max_files, of_node, of_process};
use self::tables::ByTable;

/// Bucket bounds of the latency histograms, in seconds. They grow roughly geometrically, from a
/// cached read to beyond the default timeout.
const LATENCY_SECONDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 2.5, 10.0,
];
/// Bucket bounds of the histogram of siblings per read.
const SIBLINGS: [f64; 8] = [1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 50.0, 100.0];

/// Decrements the gauge of open connections when dropped.
struct Connected(Gauge);

impl Drop for Connected {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The metrics registry of a node.
pub struct Metrics {
    registry: Registry,
    requests: Requests,
    in_flight: Gauge,
    read_siblings: Histogram,
    fold_seconds: Histogram,
    insufficient: Insufficient,
    connections: Gauge,
    tables: ByTable,
    /// Collects another component's metrics at scrape time.
    counted: OnceLock<Counted>,
}

/// Callback that returns another component's current metrics.
pub type Counted = Box<dyn Fn() -> Vec<Family> + Send + Sync>;

fn latency() -> Histogram {
    Histogram::new(LATENCY_SECONDS)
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
        let requests = Requests::new(&mut registry);
        let in_flight = Gauge::default();
        registry.register(
            "requests_in_flight",
            "HTTP requests being carried out",
            in_flight.clone(),
        );
        let read_siblings = Histogram::new(SIBLINGS);
        registry.register("read_siblings", "Siblings that reads met", read_siblings.clone());
        let fold_seconds = latency();
        registry.register(
            "fold_seconds",
            "How long folds took, waiting included",
            fold_seconds.clone(),
        );
        let insufficient = Insufficient::new(&mut registry);
        let connections = Gauge::default();
        registry.register(
            "connections",
            "Connections that clients and peers have open",
            connections.clone(),
        );
        Metrics {
            registry,
            requests,
            in_flight,
            read_siblings,
            fold_seconds,
            insufficient,
            connections,
            tables: ByTable::new(),
            counted: OnceLock::new(),
        }
    }

    /// Records the start of a request. Must be paired with [`Self::request_finished`].
    pub fn request_started(&self) {
        self.in_flight.inc();
    }

    /// Records a completed request. Status 499 means that the client disconnected.
    pub fn request_finished(&self, kind: Kind, status: u16, code: &'static str, seconds: f64) {
        self.in_flight.dec();
        self.requests.count(kind, status, code);
        self.requests.observe(kind, seconds);
    }

    /// Records a request that was rejected with 503 before any processing.
    pub fn request_refused(&self, kind: Kind, code: &'static str) {
        self.requests.count(kind, 503, code);
    }

    /// Records a request whose access key is missing or does not permit `action`.
    pub fn insufficient(&self, action: &'static str, reason: &'static str) {
        self.insufficient.count(action, reason);
    }

    /// Records the number of siblings found by a client read.
    pub fn read_siblings(&self, count: u64) {
        self.read_siblings.observe(count as f64);
    }

    /// Records the latency of a module call, including queueing.
    pub fn fold_finished(&self, seconds: f64) {
        self.fold_seconds.observe(seconds);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub fn connected(&self) -> impl Drop + Send + 'static {
        self.connections.inc();
        let connections = self.connections.clone();
        Connected(connections)
    }

    /// Adds a request's reads and writes to the table's counters.
    pub fn table_used(&self, table: TableId, name: &Arc<str>, used: Usage) {
        self.tables.count(table, name, used);
    }

    /// Records the lag of a table's change feed consumer, in seconds.
    pub fn changes_behind(&self, table: TableId, seconds: u64) {
        self.tables.set_behind(table, seconds);
    }

    /// Returns the per-table metrics. `tables` must list all existing tables, because the counters
    /// of others are discarded.
    pub fn of_tables<'t>(&self, tables: impl Iterator<Item = &'t Arc<Table>>) -> [Family; 2] {
        self.tables.families(tables)
    }

    /// Registers a collector for another component's metrics. Only the first call has an effect.
    pub fn show(&self, counted: Counted) {
        // A repeated call would register the same collector, so ignore it.
        let _first = self.counted.set(counted);
    }

    /// Renders all metrics, including `extra_families`, as OpenMetrics text.
    pub fn text(&self, others: &[Family]) -> String {
        let counted = self.counted.get().map(|counted| counted()).unwrap_or_default();
        let mut text = String::new();
        encode_registry(&mut text, &self.registry)
            .and_then(|()| {
                others.iter().chain(&counted).try_for_each(|family| family.encode(&mut text))
            })
            .and_then(|()| encode_eof(&mut text))
            .expect("writing to a String does not fail");
        text
    }
}

/// A metric maintained outside the registry, with its current samples.
#[derive(Clone, PartialEq, Debug)]
pub struct Family {
    /// The full metric name, without the `_total` suffix.
    pub name: &'static str,
    pub help: &'static str,
    pub samples: Samples,
}

/// The type and labelled values of a metric family.
#[derive(Clone, PartialEq, Debug)]
pub enum Samples {
    Counter(Vec<(Labels, u64)>),
    Gauge(Vec<(Labels, f64)>),
    /// A histogram. Each bucket has an upper bound and a non-cumulative count; `overflow_count`
    /// counts the values above all bounds.
    Histogram {
        buckets: Vec<(f64, u64)>,
        beyond: u64,
        sum: f64,
    },
}

/// A sample's label names and values.
pub type Labels = Vec<(&'static str, String)>;

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

fn write_labels(out: &mut String, labels: &Labels) -> std::fmt::Result {
    for (index, (name, value)) in labels.iter().enumerate() {
        let before = if index == 0 { '{' } else { ',' };
        write!(out, "{before}{name}=\"{}\"", escape(value))?;
    }
    out.write_str(if labels.is_empty() { "" } else { "}" })
}

impl Family {
    fn encode(&self, out: &mut String) -> std::fmt::Result {
        let Family { name, help, .. } = self;
        let kind = match self.samples {
            Samples::Counter(_) => "counter",
            Samples::Gauge(_) => "gauge",
            Samples::Histogram { .. } => "histogram",
        };
        writeln!(out, "# HELP {name} {help}.")?;
        writeln!(out, "# TYPE {name} {kind}")?;
        match &self.samples {
            Samples::Counter(samples) => samples.iter().try_for_each(|(labels, value)| {
                write!(out, "{name}_total")?;
                write_labels(out, labels)?;
                writeln!(out, " {value}")
            }),
            Samples::Gauge(samples) => samples.iter().try_for_each(|(labels, value)| {
                out.write_str(name)?;
                write_labels(out, labels)?;
                writeln!(out, " {value}")
            }),
            Samples::Histogram { buckets, beyond, sum } => {
                let mut count = 0;
                for (bound, here) in buckets {
                    count += here;
                    writeln!(out, "{name}_bucket{{le=\"{bound:?}\"}} {count}")?;
                }
                count += beyond;
                writeln!(out, "{name}_bucket{{le=\"+Inf\"}} {count}")?;
                writeln!(out, "{name}_sum {sum}")?;
                writeln!(out, "{name}_count {count}")
            }
        }
    }
}

/// Builds a gauge without labels.
pub fn gauge(name: &'static str, help: &'static str, value: u64) -> Family {
    Family { name, help, samples: Samples::Gauge(vec![(Vec::new(), value as f64)]) }
}

fn commits(figures: &Figures) -> Family {
    let counts = COMMIT_MS.iter().zip(&figures.commits_by_ms);
    Family {
        name: "kinfold_store_commit_seconds",
        help: "How long commits took, which is mostly how long the disk took to sync",
        samples: Samples::Histogram {
            buckets: counts.map(|(bound_ms, count)| (f64::from(*bound_ms) / 1e3, *count)).collect(),
            beyond: figures.commits_by_ms[COMMIT_MS.len()],
            sum: figures.commits_us as f64 / 1e6,
        },
    }
}

/// Converts the store's statistics to metric families.
pub fn of_store(figures: &Figures) -> Vec<Family> {
    let depth = |queue: &str, depth: u64| (vec![("queue", queue.to_owned())], depth as f64);
    let buckets = figures
        .batch_sizes
        .iter()
        .enumerate()
        .map(|(power, count)| ((1_u64 << power) as f64, *count))
        .collect();
    vec![
        Family {
            name: "kinfold_store_queue_depth",
            help: "Requests that wait for the store",
            samples: Samples::Gauge(vec![
                depth("write", figures.write_queue_depth),
                depth("read", figures.read_queue_depth),
            ]),
        },
        gauge(
            "kinfold_disk_free_bytes",
            "How much room the disk under the data directory has",
            figures.disk_free_bytes,
        ),
        gauge("kinfold_disk_size_bytes", "How large that disk is", figures.disk_size_bytes),
        gauge(
            "kinfold_store_file_bytes",
            "How long the store's files are, without their logs",
            figures.file_bytes,
        ),
        gauge(
            "kinfold_store_room_bytes",
            "How much of these files deleted rows have left for new ones",
            figures.room_bytes,
        ),
        commits(figures),
        gauge(
            "kinfold_store_unfiled_rows",
            "New rows that the store's indices do not know yet",
            figures.unfiled_rows,
        ),
        gauge(
            "kinfold_store_log_bytes",
            "How long the store's write-ahead logs are on the disk",
            figures.log_bytes,
        ),
        Family {
            name: "kinfold_store_batch_changes",
            help: "Changes in each transaction",
            samples: Samples::Histogram { buckets, beyond: 0, sum: figures.changes as f64 },
        },
    ]
}

/// Converts the per-module execution statistics to metric families.
pub fn of_modules(health: &BTreeMap<Digest, ModuleFigures>) -> Vec<Family> {
    let by = |pick: fn(&ModuleFigures) -> u64| {
        let label = |digest: &Digest| vec![("digest", digest.to_string())];
        health.iter().map(|(digest, health)| (label(digest), pick(health))).collect()
    };
    vec![
        Family {
            name: "kinfold_module_runs",
            help: "What each module was run for: folds, operations, views",
            samples: Samples::Counter(by(|health| health.folds)),
        },
        Family {
            name: "kinfold_module_failures",
            help: "Runs of each module that failed",
            samples: Samples::Counter(by(|health| health.failures)),
        },
        Family {
            name: "kinfold_module_refusals",
            help: "Of the runs that failed, those in which the module refused a value",
            samples: Samples::Counter(by(|health| health.refusals)),
        },
    ]
}

/// Returns metrics by reconciler name. Counters are summed over all module versions; gauges
/// describe the current version.
pub fn of_reconcilers(
    catalog: &Catalog,
    health: &BTreeMap<Digest, ModuleFigures>,
    troubles: &BTreeMap<Digest, Trouble>,
) -> Vec<Family> {
    let label = |name: &str| vec![("name", name.to_owned())];
    let sum = |pick: &dyn Fn(Digest) -> u64| {
        let reconcilers = catalog.reconcilers();
        let samples = reconcilers.map(|(name, definition)| {
            let digests = definition.modules.iter().map(|module| module.digest);
            (label(name), digests.map(pick).sum())
        });
        Samples::Counter(samples.collect())
    };
    let figure = |digest, pick: fn(&ModuleFigures) -> u64| health.get(&digest).map_or(0, pick);
    let is_quarantined = |digest: Digest| {
        let trouble = troubles.get(&digest);
        trouble.is_some_and(|trouble| trouble.quarantined_since_us.is_some())
    };
    let regressed = catalog.reconcilers().map(|(name, definition)| {
        let items = troubles.get(&definition.current);
        let items = items.map_or(0, |trouble| trouble.regressed.len());
        (label(name), items as f64)
    });
    let quarantined = catalog.reconcilers().map(|(name, definition)| {
        let quarantined = is_quarantined(definition.current);
        (label(name), f64::from(u8::from(quarantined)))
    });
    vec![
        Family {
            name: "kinfold_reconciler_runs",
            help: "What each reconciler was run for on this node: folds, operations, views",
            samples: sum(&|digest| figure(digest, |figures| figures.folds)),
        },
        Family {
            name: "kinfold_reconciler_failures",
            help: "Runs of each reconciler that failed",
            samples: sum(&|digest| figure(digest, |figures| figures.failures)),
        },
        Family {
            name: "kinfold_reconciler_fuel",
            help: "Fuel that each reconciler burnt",
            samples: sum(&|digest| figure(digest, |figures| figures.fuel)),
        },
        Family {
            name: "kinfold_reconciler_spared",
            help: "Requests that were answered without running a reconciler that fails",
            samples: sum(&|digest| troubles.get(&digest).map_or(0, |trouble| trouble.spared)),
        },
        Family {
            name: "kinfold_reconciler_quarantined",
            help: "Whether the current module of each reconciler is quarantined on this node",
            samples: Samples::Gauge(quarantined.collect()),
        },
        Family {
            name: "kinfold_reconciler_regressed_items",
            help: "Items that the current module of each reconciler does not take on this node, and \
                   another version of it does",
            samples: Samples::Gauge(regressed.collect()),
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::machine::Counters;

    #[test]
    fn what_is_counted_is_shown() {
        let metrics = Metrics::new();
        metrics.request_started();
        metrics.request_started();
        metrics.request_finished(Kind::Put, 503, "quorum_unmet", 0.02);
        let spent = [(Kind::Get, 200), (Kind::Get, 204), (Kind::Get, 200)];
        for (kind, status) in spent {
            metrics.request_started();
            metrics.request_finished(kind, status, "", 0.02);
        }
        metrics.request_started();
        metrics.request_finished(Kind::UNKNOWN, 200, "", 0.02);
        metrics.request_refused(Kind::Get, "overloaded");
        metrics.read_siblings(3);
        metrics.fold_finished(0.001);
        let figures = Figures {
            write_queue_depth: 7,
            commits: 3,
            changes: 6,
            batch_sizes: [1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0],
            unfiled_rows: 21,
            log_bytes: 4096,
            ..Figures::default()
        };
        let mut others = of_store(&figures);
        others.extend(of_machine(&Counters {
            quorum_met: 6,
            folds_of_writes: 4,
            read_repairs: 1,
            hints_noted: 3,
            hints_delivered: 2,
            ..Counters::default()
        }));
        let digest = Digest::of(b"module");
        let fared = ModuleFigures { folds: 9, failures: 8, ..ModuleFigures::default() };
        others.extend(of_modules(&BTreeMap::from([(digest, fared)])));
        let module = format!("kinfold_module_failures_total{{digest=\"{digest}\"}} 8");
        others.push(Family {
            name: "kinfold_escaped",
            help: "Names that need escapes",
            samples: Samples::Gauge(vec![(vec![("node", "b\"\n\\".into())], 4.0)]),
        });
        others.push(Family {
            name: "kinfold_dropped",
            help: "Dropped",
            samples: Samples::Counter(vec![(Vec::new(), 5)]),
        });
        let text = metrics.text(&others);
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
            &module,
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
            assert!(text.lines().any(|shown| shown == line), "{line}\n{text}");
        }
        // Series that were never incremented are omitted.
        assert_eq!(text.matches("kinfold_requests_total{").count(), 5, "{text}");
        assert_eq!(text.matches("kinfold_request_seconds_count{").count(), 3);
        assert!(text.ends_with("# EOF\n"));
        assert_eq!(text.matches("# EOF").count(), 1);
    }
}
