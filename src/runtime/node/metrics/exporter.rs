//! Assembles the response of `/metrics`.

use std::sync::Arc;

use kinfold_base::logging;
use kinfold_store::Store;

use crate::metrics::{MetricFamily, MetricSamples, Metrics, NodeState};
use crate::{ClusterState, Diagnostics, Modules, Readiness, metrics};

/// Collects the metrics of the other components.
pub struct MetricsExporter {
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    diagnostics: Arc<Diagnostics>,
    modules: Arc<Modules>,
    store: Arc<dyn Store>,
    metrics: Arc<Metrics>,
    /// The node's start time, in microseconds since the Unix epoch.
    started_us: u64,
}

impl MetricsExporter {
    pub(crate) fn new(
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
        diagnostics: &Arc<Diagnostics>,
        modules: &Arc<Modules>,
        store: &Arc<dyn Store>,
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        Arc::new(MetricsExporter {
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            diagnostics: diagnostics.clone(),
            modules: modules.clone(),
            store: store.clone(),
            metrics: metrics.clone(),
            started_us: cluster.clock.now().wall_us,
        })
    }

    /// Renders the response body of `/metrics`.
    pub fn render(&self) -> String {
        let counters = self.cluster.machine().counters();
        let cluster = self.cluster.view();
        let member_gauge = |name, help, samples| MetricFamily {
            name,
            help,
            samples: MetricSamples::Gauge(samples),
        };
        let members = cluster.members.iter();
        let auth_mode_samples = members.clone().map(|member| {
            let mode = member.security_status.mode.to_string();
            let labels = vec![("node", member.node.to_string()), ("mode", mode)];
            (labels, 1.0)
        });
        let liveness_samples = members.map(|member| {
            let labels = vec![("node", member.node.to_string())];
            (labels, f64::from(u8::from(member.is_up)))
        });
        let member_families = [
            member_gauge(
                "kinfold_member_access",
                "How each member handles unauthenticated requests",
                auth_mode_samples.collect(),
            ),
            member_gauge(
                "kinfold_member_up",
                "Whether each member seems to be up from here",
                liveness_samples.collect(),
            ),
        ];
        let mut families = metrics::node_metrics(&NodeState {
            cluster,
            is_ready: self.readiness.check_for_load_balancer().is_ok(),
            start_time_s: self.started_us as f64 / 1e6,
        });
        families.extend(metrics::process_metrics());
        let now_us = self.cluster.clock.now().wall_us;
        families.push(metrics::key_expiry_metric(&self.cluster.catalog(), now_us));
        families.extend(metrics::config_metrics(&self.diagnostics.local_config_report()));
        families.extend(metrics::job_metrics(&self.diagnostics.local_jobs()));
        families.extend(self.metrics.table_metrics(self.cluster.tables().values()));
        families.extend(metrics::protocol_metrics(&counters));
        families.extend(metrics::strict_metrics(&self.cluster.machine()));
        families.extend(metrics::store_metrics(&self.store.stats()));
        families.extend(metrics::module_metrics(&self.modules.all_stats()));
        families.extend(metrics::reconciler_metrics(&self.cluster.catalog(), &self.modules));
        families.push(MetricFamily {
            name: "kinfold_log_lines_dropped",
            help: "Log lines dropped because the output was too slow",
            samples: MetricSamples::Counter(vec![(Vec::new(), logging::dropped_lines())]),
        });
        families.extend(member_families);
        self.metrics.render(families)
    }
}
