//! Counts requests by kind, status and code.
//!
//! Promises: a series is shown once something was counted in it, not before. The counters for the
//! usual outcomes of requests for items are found by index, since hashing labels takes longer than
//! all other counting of a request.

use std::sync::OnceLock;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family as Labelled;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The kind under which a request is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Get,
    Head,
    Put,
    Delete,
    Operation,
    /// A request that is not for a single item. Its endpoint gives the label's value.
    Other(&'static str),
}

/// How many kinds of requests for single items there are.
const OF_ITEMS: usize = 5;

impl Kind {
    /// The kind of a request for which there is no endpoint.
    pub const UNKNOWN: Self = Kind::Other("unknown");

    /// The index among requests for items, and the label's value.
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

/// Counters for the usual outcomes of one kind, looked up when they are first needed.
#[derive(Default)]
struct Usual {
    ok: OnceLock<Counter>,
    no_content: OnceLock<Counter>,
    seconds: OnceLock<Histogram>,
}

/// All requests that were answered.
pub(super) struct Requests {
    counted: Labelled<RequestLabels, Counter>,
    seconds: Labelled<KindLabels, Histogram>,
    usual: [Usual; OF_ITEMS],
}

impl Requests {
    /// Begins with no series.
    pub(super) fn new(registry: &mut Registry) -> Self {
        let counted = Labelled::default();
        registry.register("requests", "HTTP requests answered", counted.clone());
        let seconds = Labelled::<KindLabels, Histogram>::new_with_constructor(super::latency);
        registry.register("request_seconds", "How long HTTP requests took", seconds.clone());
        Requests { counted, seconds, usual: Default::default() }
    }

    /// Counts a request that was answered.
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

    /// Notes how long a request took.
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
