//! Exports the protocol state machine's counters to `/metrics`.

use kinfold_protocol::machine::{Counters, MetricKind};

use super::{MetricFamily, MetricSamples, gauge};

/// Converts the state machine's counters to metric families.
pub fn protocol_metrics(counters: &Counters) -> Vec<MetricFamily> {
    let mut families: Vec<MetricFamily> = Vec::new();
    for metric in counters.measures() {
        if metric.kind == MetricKind::Gauge {
            families.push(gauge(metric.name, metric.help, metric.value));
            continue;
        }
        let labels = metric.label.into_iter();
        let labels = labels.map(|(label, value)| (label, value.to_owned()));
        let sample = (labels.collect(), metric.value);
        match families.last_mut() {
            Some(MetricFamily { name, samples: MetricSamples::Counter(samples), .. })
                if *name == metric.name =>
            {
                samples.push(sample)
            }
            _ => families.push(MetricFamily {
                name: metric.name,
                help: metric.help,
                samples: MetricSamples::Counter(vec![sample]),
            }),
        }
    }
    families
}
