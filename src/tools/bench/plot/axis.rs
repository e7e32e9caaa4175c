//! Chart axes and their ticks.
//!
//! Guarantees: every value maps to a position inside the panel. An axis has at least two ticks, all
//! at round numbers, and few enough to be legible.

/// Maps data values to pixel coordinates.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    low: f64,
    high: f64,
    is_log: bool,
    /// Pixel coordinate of the axis's minimum value.
    start_px: f64,
    end_px: f64,
}

impl Axis {
    /// Creates a linear axis from zero to `high`, rounded up to a tick.
    pub fn linear(high: f64, start_px: f64, end_px: f64) -> Self {
        let step = round_step(high.max(1e-9), 4.0);
        Axis {
            low: 0.0,
            high: (high.max(1e-9) / step).ceil() * step,
            is_log: false,
            start_px,
            end_px,
        }
    }

    /// Creates a linear axis from zero to exactly `high`.
    pub fn exact_linear(high: f64, start_px: f64, end_px: f64) -> Self {
        Axis { low: 0.0, high: high.max(1e-9), is_log: false, start_px, end_px }
    }

    /// Creates a logarithmic axis from `low` to `high`, widened to round values.
    pub fn log(low: f64, high: f64, start_px: f64, end_px: f64) -> Self {
        let low = low.max(1e-9);
        let high = high.max(low * 1.01);
        let fits = |value: &f64| *value <= low;
        let floor = round_values(low / 10.0, low).into_iter().rfind(fits).unwrap_or(low);
        let fits = |value: &f64| *value >= high;
        let ceiling = round_values(high, high * 10.0).into_iter().find(fits);
        Axis { low: floor, high: ceiling.unwrap_or(high), is_log: true, start_px, end_px }
    }

    /// Creates a logarithmic axis from exactly `low` to `high`.
    pub fn exact_log(low: f64, high: f64, start_px: f64, end_px: f64) -> Self {
        Axis { low, high: high.max(low * 1.01), is_log: true, start_px, end_px }
    }

    /// Returns the pixel coordinate of a value, clamped to the axis.
    pub fn position(&self, value: f64) -> f64 {
        let fraction = if self.is_log {
            (value.max(self.low) / self.low).ln() / (self.high / self.low).ln()
        } else {
            (value - self.low) / (self.high - self.low)
        };
        self.start_px + fraction.clamp(0.0, 1.0) * (self.end_px - self.start_px)
    }

    /// Returns the values at which to draw grid lines.
    pub fn ticks(&self) -> Vec<f64> {
        if self.is_log {
            let candidates = round_values(self.low, self.high);
            let decades: Vec<f64> =
                candidates.iter().copied().filter(|value| is_decade(*value)).collect();
            return if decades.len() >= 3 { decades } else { candidates };
        }
        let step = round_step(self.high, if self.start_px < self.end_px { 10.0 } else { 4.0 });
        let count = (self.high / step + 1e-9) as u32;
        (0..=count).map(|tick| f64::from(tick) * step).collect()
    }
}

/// Returns the smallest step of 1, 2 or 5 times a power of ten that covers `high` in at most
/// `steps` steps.
fn round_step(high: f64, steps: f64) -> f64 {
    let min_step = high / steps;
    let decade = 10_f64.powf(min_step.log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .into_iter()
        .map(|digit| digit * decade)
        .find(|step| *step >= min_step * (1.0 - 1e-9))
        .unwrap_or(decade * 10.0)
}

/// Returns all values in `low..=high` that are 1, 2 or 5 times a power of ten.
fn round_values(low: f64, high: f64) -> Vec<f64> {
    let first = low.log10().floor() as i32;
    let last = high.log10().ceil() as i32;
    (first..=last)
        .flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)))
        .filter(|value| (low * (1.0 - 1e-9)..=high * (1.0 + 1e-9)).contains(value))
        .collect()
}

fn is_decade(value: f64) -> bool {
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
            Axis::log(300.0, 4_000.0, 0.0, 1.0).ticks(),
            [200.0, 500.0, 1_000.0, 2_000.0, 5_000.0]
        );
        assert_eq!(Axis::log(3.0, 40_000.0, 0.0, 1.0).ticks(), [10.0, 100.0, 1_000.0, 10_000.0]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn positions_are_monotonic_and_within_axis(low in 1.0..1e6_f64, ratio in 1.0..1e5_f64, fraction in 0.0..1.0) {
            let high = low * ratio;
            let value = low + (high - low) * fraction;
            for axis in [Axis::log(low, high, 10.0, 90.0), Axis::linear(high, 10.0, 90.0), Axis::exact_linear(high, 10.0, 90.0)] {
                let [first, middle, last] = [low, value, high].map(|value| axis.position(value));
                prop_assert!(10.0 <= first && first <= middle && middle <= last && last <= 90.0);
                let ticks = axis.ticks();
                prop_assert!((2..=12).contains(&ticks.len()), "{:?} {:?}", axis, ticks);
                prop_assert!(ticks.is_sorted());
            }
        }
    }
}
