//! Chart axes and their ticks.
//!
//! Guarantees: every value maps to a position inside the panel. An axis has at least two ticks, all
//! at round numbers, and few enough to be legible.

/// Maps data values to pixel coordinates.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    min_value: f64,
    max_value: f64,
    is_logarithmic: bool,
    /// Pixel coordinate of the axis's minimum value.
    start_px: f64,
    end_px: f64,
}

impl Axis {
    /// Creates a linear axis from zero to `high`, rounded up to a tick.
    pub fn linear(high: f64, start_px: f64, end_px: f64) -> Self {
        let step = round_step(high.max(1e-9), 4.0);
        Axis {
            min_value: 0.0,
            max_value: (high.max(1e-9) / step).ceil() * step,
            is_logarithmic: false,
            start_px,
            end_px,
        }
    }

    /// Creates a linear axis from zero to exactly `high`.
    pub fn exact_linear(high: f64, start_px: f64, end_px: f64) -> Self {
        Axis { min_value: 0.0, max_value: high.max(1e-9), is_logarithmic: false, start_px, end_px }
    }

    /// Creates a logarithmic axis from `low` to `high`, widened to round values.
    pub fn logarithmic(low: f64, high: f64, start_px: f64, end_px: f64) -> Self {
        let low = low.max(1e-9);
        let high = high.max(low * 1.01);
        let encloses_range = |value: &f64| *value <= low;
        let floor = round_values(low / 10.0, low).into_iter().rfind(encloses_range).unwrap_or(low);
        let encloses_range = |value: &f64| *value >= high;
        let ceiling = round_values(high, high * 10.0).into_iter().find(encloses_range);
        Axis {
            min_value: floor,
            max_value: ceiling.unwrap_or(high),
            is_logarithmic: true,
            start_px,
            end_px,
        }
    }

    /// Creates a logarithmic axis from exactly `min_value` to `high`.
    pub fn exact_log(min_value: f64, high: f64, start_px: f64, end_px: f64) -> Self {
        Axis {
            min_value,
            max_value: high.max(min_value * 1.01),
            is_logarithmic: true,
            start_px,
            end_px,
        }
    }

    /// Returns the pixel coordinate of a value, clamped to the axis.
    pub fn position(&self, value: f64) -> f64 {
        let fraction = if self.is_logarithmic {
            (value.max(self.min_value) / self.min_value).ln()
                / (self.max_value / self.min_value).ln()
        } else {
            (value - self.min_value) / (self.max_value - self.min_value)
        };
        self.start_px + fraction.clamp(0.0, 1.0) * (self.end_px - self.start_px)
    }

    /// Returns the values at which to draw grid lines.
    pub fn ticks(&self) -> Vec<f64> {
        if self.is_logarithmic {
            let candidates = round_values(self.min_value, self.max_value);
            let powers_of_ten: Vec<f64> =
                candidates.iter().copied().filter(|value| is_power_of_ten(*value)).collect();
            return if powers_of_ten.len() >= 3 { powers_of_ten } else { candidates };
        }
        let step = round_step(self.max_value, if self.start_px < self.end_px { 10.0 } else { 4.0 });
        let count = (self.max_value / step + 1e-9) as u32;
        (0..=count).map(|tick| f64::from(tick) * step).collect()
    }
}

/// Returns the smallest step of 1, 2 or 5 times a power of ten that covers `high` in at most
/// `steps` steps.
fn round_step(high: f64, steps: f64) -> f64 {
    let min_step = high / steps;
    let power_of_ten = 10_f64.powf(min_step.log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .into_iter()
        .map(|multiplier| multiplier * power_of_ten)
        .find(|step| *step >= min_step * (1.0 - 1e-9))
        .unwrap_or(power_of_ten * 10.0)
}

/// Returns all values in `low..=high` that are 1, 2 or 5 times a power of ten.
fn round_values(low: f64, high: f64) -> Vec<f64> {
    let min_exponent = low.log10().floor() as i32;
    let max_exponent = high.log10().ceil() as i32;
    (min_exponent..=max_exponent)
        .flat_map(|exponent| [1.0, 2.0, 5.0].map(|multiplier| multiplier * 10_f64.powi(exponent)))
        .filter(|value| (low * (1.0 - 1e-9)..=high * (1.0 + 1e-9)).contains(value))
        .collect()
}

fn is_power_of_ten(value: f64) -> bool {
    (value.log10() - value.log10().round()).abs() < 1e-9
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ticks_are_round() {
        assert_eq!(Axis::linear(41_000.0, 100.0, 0.0).ticks(), [0.0, 20_000.0, 40_000.0, 60_000.0]);
        assert_eq!(
            Axis::exact_linear(30.0, 0.0, 100.0).ticks(),
            [0.0, 5.0, 10.0, 15.0, 20.0, 25.0, 30.0]
        );
        assert_eq!(
            Axis::logarithmic(300.0, 4_000.0, 0.0, 1.0).ticks(),
            [200.0, 500.0, 1_000.0, 2_000.0, 5_000.0]
        );
        assert_eq!(
            Axis::logarithmic(3.0, 40_000.0, 0.0, 1.0).ticks(),
            [10.0, 100.0, 1_000.0, 10_000.0]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn positions_are_monotonic_and_within_axis(low in 1.0..1e6_f64, ratio in 1.0..1e5_f64, fraction in 0.0..1.0) {
            let high = low * ratio;
            let value = low + (high - low) * fraction;
            for axis in [Axis::logarithmic(low, high, 10.0, 90.0), Axis::linear(high, 10.0, 90.0), Axis::exact_linear(high, 10.0, 90.0)] {
                let [first, middle, last] = [low, value, high].map(|value| axis.position(value));
                prop_assert!(10.0 <= first && first <= middle && middle <= last && last <= 90.0);
                let ticks = axis.ticks();
                prop_assert!((2..=12).contains(&ticks.len()), "{:?} {:?}", axis, ticks);
                prop_assert!(ticks.is_sorted());
            }
        }
    }
}
