//! The metrics of a node's rooms and sockets.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use kinfold_node::metrics::{MetricFamily, MetricSamples};

use crate::lock;
use crate::outbox::CloseCause;

/// The counters of the Yjs API.
#[derive(Default)]
pub struct YjsMetrics {
    pub(crate) rooms: AtomicU64,
    pub(crate) sockets: AtomicU64,
    pub(crate) updates: AtomicU64,
    pub(crate) unstored_updates: AtomicU64,
    closes: Mutex<BTreeMap<&'static str, u64>>,
}

impl YjsMetrics {
    pub(crate) fn record_close(&self, cause: CloseCause) {
        *lock(&self.closes).entry(cause.label()).or_default() += 1;
    }

    /// Returns the current values.
    pub fn families(&self) -> [MetricFamily; 5] {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let gauge = |gauge| MetricSamples::Gauge(vec![(Vec::new(), value(gauge) as f64)]);
        let counter = |counter| MetricSamples::Counter(vec![(Vec::new(), value(counter))]);
        let closes = lock(&self.closes);
        let closes =
            closes.iter().map(|(cause, count)| (vec![("cause", (*cause).to_owned())], *count));
        [
            ("kinfold_yjs_rooms", "Yjs rooms with clients on this node", gauge(&self.rooms)),
            ("kinfold_yjs_sockets", "Open WebSockets", gauge(&self.sockets)),
            ("kinfold_yjs_updates", "Yjs updates accepted from sockets", counter(&self.updates)),
            (
                "kinfold_yjs_unstored_updates",
                "Accepted Yjs updates that could not be stored",
                counter(&self.unstored_updates),
            ),
            (
                "kinfold_yjs_closed_sockets",
                "WebSockets that this node closed",
                MetricSamples::Counter(closes.collect()),
            ),
        ]
        .map(|(name, help, samples)| MetricFamily { name, help, samples })
    }
}
