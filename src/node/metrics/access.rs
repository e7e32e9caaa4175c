//! Counts requests whose access key is missing or lacks permission. A series appears only after its
//! first increment.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family as Labelled;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    action: &'static str,
    reason: &'static str,
}

/// Counter of unauthorized requests, by action and reason.
pub(super) struct Insufficient(Labelled<Labels, Counter>);

impl Insufficient {
    /// Registers the counter, initially without any series.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let counted = Labelled::default();
        registry.register(
            "insufficient_keys",
            "Requests without a key that allows them, served or refused",
            counted.clone(),
        );
        Insufficient(counted)
    }

    pub(super) fn count(&self, action: &'static str, reason: &'static str) {
        self.0.get_or_create(&Labels { action, reason }).inc();
    }
}
