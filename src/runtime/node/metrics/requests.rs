//! Counts requests by kind, HTTP status and error code.
//!
//! A series appears only after its first increment. Series for successful item requests are cached
//! in an array, because hashing the labels would dominate the cost of recording.

use std::sync::OnceLock;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family as LabelledMetric;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The `kind` label of a request in the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndpointKind {
    Get,
    Head,
    Put,
    Delete,
    Operation,
    /// Any request other than a single-item request, with its endpoint's label value.
    Other(&'static str),
}

/// Number of single-item request kinds, whose metric series are cached.
const ITEM_ENDPOINT_COUNT: usize = 5;

impl EndpointKind {
    /// The label for requests that match no endpoint.
    pub const UNKNOWN: Self = EndpointKind::Other("unknown");

    /// Returns this request kind's index in the cache of metric series (`None` unless it is a
    /// single-item request), and its `kind` label value.
    fn index_and_label(self) -> (Option<usize>, &'static str) {
        match self {
            EndpointKind::Get => (Some(0), "get"),
            EndpointKind::Head => (Some(1), "head"),
            EndpointKind::Put => (Some(2), "put"),
            EndpointKind::Delete => (Some(3), "delete"),
            EndpointKind::Operation => (Some(4), "operation"),
            EndpointKind::Other(name) => (None, name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    kind: &'static str,
    status: u16,
    code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabels {
    kind: &'static str,
}

/// Lazily cached handles to the most frequently updated series of one request kind.
#[derive(Default)]
struct CachedSeries {
    ok_counter: OnceLock<Counter>,
    no_content_counter: OnceLock<Counter>,
    latency: OnceLock<Histogram>,
}

/// Counters and latency histograms of completed HTTP requests.
pub(super) struct RequestMetrics {
    request_counters: LabelledMetric<RequestLabels, Counter>,
    latencies: LabelledMetric<KindLabels, Histogram>,
    cached_series: [CachedSeries; ITEM_ENDPOINT_COUNT],
}

impl RequestMetrics {
    /// Registers the request metrics, initially without any series.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let request_counters = LabelledMetric::default();
        registry.register("requests", "HTTP requests served", request_counters.clone());
        let latencies =
            LabelledMetric::<KindLabels, Histogram>::new_with_constructor(super::latency_histogram);
        registry.register("request_seconds", "HTTP request latency", latencies.clone());
        RequestMetrics { request_counters, latencies, cached_series: Default::default() }
    }

    /// Increments the counter for a completed request.
    pub(super) fn count(&self, kind: EndpointKind, status: u16, code: &'static str) {
        let (cache_index, kind) = kind.index_and_label();
        let labels = RequestLabels { kind, status, code };
        let cached_counter = match (cache_index, status, code) {
            (Some(cache_index), 200, "") => &self.cached_series[cache_index].ok_counter,
            (Some(cache_index), 204, "") => &self.cached_series[cache_index].no_content_counter,
            _ => {
                self.request_counters.get_or_create(&labels).inc();
                return;
            }
        };
        cached_counter.get_or_init(|| self.request_counters.get_or_create_owned(&labels)).inc();
    }

    /// Records a request's latency.
    pub(super) fn observe(&self, kind: EndpointKind, seconds: f64) {
        let (cache_index, kind) = kind.index_and_label();
        let labels = KindLabels { kind };
        let Some(cache_index) = cache_index else {
            self.latencies.get_or_create(&labels).observe(seconds);
            return;
        };
        self.cached_series[cache_index]
            .latency
            .get_or_init(|| self.latencies.get_or_create_owned(&labels))
            .observe(seconds);
    }
}
