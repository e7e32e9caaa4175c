//! Counts requests by kind, HTTP status and error code.
//!
//! A series appears only after its first increment. Series for successful item requests are cached
//! in an array, because hashing the labels would dominate the cost of recording.

use std::sync::OnceLock;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family as Labelled;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The `kind` label of a request in the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Get,
    Head,
    Put,
    Delete,
    Operation,
    /// Any request other than a single-item request, with its endpoint's label value.
    Other(&'static str),
}

/// Number of single-item request kinds, whose metric series are cached.
const OF_ITEMS: usize = 5;

impl Kind {
    /// The label for requests that match no endpoint.
    pub const UNKNOWN: Self = Kind::Other("unknown");

    /// Returns the index of the cached series (single-item requests only) and the label value.
    fn place(self) -> (Option<usize>, &'static str) {
        match self {
            Kind::Get => (Some(0), "get"),
            Kind::Head => (Some(1), "head"),
            Kind::Put => (Some(2), "put"),
            Kind::Delete => (Some(3), "delete"),
            Kind::Operation => (Some(4), "operation"),
            Kind::Other(name) => (None, name),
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
struct Usual {
    ok: OnceLock<Counter>,
    no_content: OnceLock<Counter>,
    seconds: OnceLock<Histogram>,
}

/// Counters and latency histograms of completed HTTP requests.
pub(super) struct Requests {
    counted: Labelled<RequestLabels, Counter>,
    seconds: Labelled<KindLabels, Histogram>,
    usual: [Usual; OF_ITEMS],
}

impl Requests {
    /// Registers the request metrics, initially without any series.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let counted = Labelled::default();
        registry.register("requests", "HTTP requests answered", counted.clone());
        let seconds = Labelled::<KindLabels, Histogram>::new_with_constructor(super::latency);
        registry.register("request_seconds", "How long HTTP requests took", seconds.clone());
        Requests { counted, seconds, usual: Default::default() }
    }

    /// Increments the counter for a completed request.
    pub(super) fn count(&self, kind: Kind, status: u16, code: &'static str) {
        let (place, kind) = kind.place();
        let labels = RequestLabels { kind, status, code };
        let usual = match (place, status, code) {
            (Some(place), 200, "") => &self.usual[place].ok,
            (Some(place), 204, "") => &self.usual[place].no_content,
            _ => {
                self.counted.get_or_create(&labels).inc();
                return;
            }
        };
        usual.get_or_init(|| self.counted.get_or_create_owned(&labels)).inc();
    }

    /// Records a request's latency.
    pub(super) fn observe(&self, kind: Kind, seconds: f64) {
        let (place, kind) = kind.place();
        let labels = KindLabels { kind };
        let Some(place) = place else {
            self.seconds.get_or_create(&labels).observe(seconds);
            return;
        };
        self.usual[place]
            .seconds
            .get_or_init(|| self.seconds.get_or_create_owned(&labels))
            .observe(seconds);
    }
}
