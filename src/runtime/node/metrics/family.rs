//! Metrics that other components maintain, and report at each scrape.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

/// A metric maintained outside the registry, with its current samples.
#[derive(Clone, PartialEq, Debug)]
pub struct MetricFamily {
    /// The full metric name, without the `_total` suffix.
    pub name: &'static str,
    pub help: &'static str,
    pub samples: MetricSamples,
}

/// The type and labelled values of a metric family.
#[derive(Clone, PartialEq, Debug)]
pub enum MetricSamples {
    Counter(Vec<(Labels, u64)>),
    Gauge(Vec<(Labels, f64)>),
    /// A histogram. Each bucket has an upper bound and a non-cumulative count; `overflow_count`
    /// counts the values above all bounds.
    Histogram {
        buckets: Vec<(f64, u64)>,
        overflow_count: u64,
        sum: f64,
    },
}

/// A sample's label names and values.
pub type Labels = Vec<(&'static str, String)>;

/// Builds a gauge without labels.
pub fn gauge(name: &'static str, help: &'static str, value: u64) -> MetricFamily {
    MetricFamily { name, help, samples: MetricSamples::Gauge(vec![(Vec::new(), value as f64)]) }
}

/// The families of one scrape.
#[derive(Debug)]
pub(super) struct Families(pub Vec<MetricFamily>);

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for MetricFamily { name, help, samples } in &self.0 {
            let kind = match samples {
                MetricSamples::Counter(_) => MetricType::Counter,
                MetricSamples::Gauge(_) => MetricType::Gauge,
                MetricSamples::Histogram { .. } => MetricType::Histogram,
            };
            let mut family = encoder.encode_descriptor(name, &format!("{help}."), None, kind)?;
            match samples {
                MetricSamples::Counter(samples) => {
                    for (labels, value) in samples {
                        ConstCounter::new(*value).encode(family.encode_family(labels)?)?;
                    }
                }
                MetricSamples::Gauge(samples) => {
                    for (labels, value) in samples {
                        let (mut sample, integer) = (family.encode_family(labels)?, *value as i64);
                        // Scripts compare counts as integers, and a float would end in `.0`.
                        if integer as f64 == *value {
                            sample.encode_gauge(&integer)?;
                        } else {
                            sample.encode_gauge(value)?;
                        }
                    }
                }
                MetricSamples::Histogram { buckets, overflow_count, sum } => {
                    let buckets = [buckets, &[(f64::INFINITY, *overflow_count)][..]].concat();
                    let count = buckets.iter().map(|(_, count)| count).sum();
                    family.encode_histogram::<NoLabelSet>(*sum, count, &buckets, None)?;
                }
            }
        }
        Ok(())
    }
}
