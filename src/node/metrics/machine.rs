//! Exports the protocol state machine's counters to `/metrics`.

use super::{Family, Samples, gauge};
use crate::protocol::machine::{Counters, Kind};

/// Converts the state machine's counters to metric families.
pub fn of_machine(counters: &Counters) -> Vec<Family> {
    let mut families: Vec<Family> = Vec::new();
    for measure in counters.measures() {
        if measure.kind == Kind::Gauge {
            families.push(gauge(measure.name, measure.help, measure.value));
            continue;
        }
        let labels = measure.label.into_iter();
        let labels = labels.map(|(label, which)| (label, which.to_owned()));
        let sample = (labels.collect(), measure.value);
        match families.last_mut() {
            Some(Family { name, samples: Samples::Counter(samples), .. })
                if *name == measure.name =>
            {
                samples.push(sample)
            }
            _ => families.push(Family {
                name: measure.name,
                help: measure.help,
                samples: Samples::Counter(vec![sample]),
            }),
        }
    }
    families
}
