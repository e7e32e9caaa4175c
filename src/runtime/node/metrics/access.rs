//! Counts requests whose access key is missing or lacks permission. A series appears only after its
//! first increment.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family as LabelledMetric;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct UnauthorizedLabels {
    action: &'static str,
    reason: &'static str,
}

/// Counter of unauthorized requests, by action and reason.
pub(super) struct UnauthorizedCounter(LabelledMetric<UnauthorizedLabels, Counter>);

impl UnauthorizedCounter {
    /// Registers the counter, initially without any series.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let counter = LabelledMetric::default();
        registry.register(
            "insufficient_keys",
            "Unauthorized requests, served or rejected",
            counter.clone(),
        );
        UnauthorizedCounter(counter)
    }

    pub(super) fn increment(&self, action: &'static str, reason: &'static str) {
        self.0.get_or_create(&UnauthorizedLabels { action, reason }).inc();
    }
}
