//! Exports the protocol state machine's counters to `/metrics`.

use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::machine::{Counters, Machine, MetricKind};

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

/// Returns the metrics of the node's Raft groups.
pub fn strict_metrics(machine: &Machine) -> [MetricFamily; 6] {
    let metrics = machine.strict_metrics();
    let replica_lags = metrics.replica_lag_ms.iter().filter_map(|(node, lag_ms)| {
        let member = machine.membership().member(*node)?;
        // A removed member's name may be in use again, and label values must be unique.
        let is_current = member.status != MemberStatus::Removed;
        is_current.then(|| (vec![("node", member.name.to_string())], *lag_ms as f64 / 1e3))
    });
    [
        gauge("kinfold_strict_leaders", "Raft groups that this node leads", metrics.leader_count),
        MetricFamily {
            name: "kinfold_strict_load_transfers",
            help: "Leadership transfers that this node has started because it was overloaded",
            samples: MetricSamples::Counter(vec![(Vec::new(), metrics.load_transfer_count)]),
        },
        gauge(
            "kinfold_strict_blocked_replicas",
            "Local replicas whose store commits are failing or stalled",
            metrics.store_fault_count,
        ),
        MetricFamily {
            name: "kinfold_strict_invalid_messages",
            help: "Peer messages that were rejected because no correct node sends them",
            samples: MetricSamples::Counter(vec![(Vec::new(), metrics.invalid_message_count)]),
        },
        MetricFamily {
            name: "kinfold_strict_replica_lag_seconds",
            help: "How long each follower has been missing an entry that this node committed",
            samples: MetricSamples::Gauge(replica_lags.collect()),
        },
        MetricFamily {
            name: "kinfold_strict_index_lag_seconds",
            help: "How long the oldest undelivered global index update has waited",
            samples: MetricSamples::Gauge(vec![(Vec::new(), metrics.index_lag_ms as f64 / 1e3)]),
        },
    ]
}
