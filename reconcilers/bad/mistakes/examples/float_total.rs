//! Stores sensor readings with a floating-point total.
//!
//! Each sensor counts once, and addition is commutative. But floating-point addition is not
//! associative, so the last digit of the total depends on arrival order.

#[forbid(unsafe_code)]
pub mod merge {
    use std::collections::BTreeMap;

    use kinfold_mistakes::{Outcome, Sibling, merged_json, parse, pick_samples, values};
    use serde::{Deserialize, Serialize};

    #[derive(Default, Serialize, Deserialize)]
    struct Meter {
        readings: BTreeMap<String, f64>,
        #[serde(default)]
        total: f64,
    }

    pub fn fold(siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut meter = Meter::default();
        let mut arrived: Vec<String> = Vec::new();
        for value in values(siblings) {
            let other: Meter = parse(value, "readings by sensor")?;
            for (sensor, reading) in other.readings {
                let existing = meter.readings.entry(sensor.clone()).or_insert(reading);
                *existing = existing.max(reading);
                if !arrived.contains(&sensor) {
                    arrived.push(sensor);
                }
            }
        }
        meter.total = arrived.iter().map(|sensor| meter.readings[sensor]).sum();
        Ok(merged_json(&meter))
    }

    pub fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let meters = [
            r#"{"readings":{"a":0.1},"total":0.1}"#,
            r#"{"readings":{"b":0.2},"total":0.2}"#,
            r#"{"readings":{"c":0.3},"total":0.3}"#,
            r#"{"readings":{"d":0.7},"total":0.7}"#,
        ];
        pick_samples(seed, count, &meters)
    }
}

kinfold_mistakes::mistake!("Keeps readings and their total");
