//! Renders benchmark results as an SVG chart.
//!
//! Every line has its own label, so nothing depends on colour alone. Each panel has one y axis, and
//! latency axes are logarithmic. The file size is bounded regardless of the run's duration.

use std::cmp::Reverse;

use plotters::coord::Shift;
use plotters::coord::combinators::{LogCoord, WithKeyPoints};
use plotters::coord::ranged1d::ValueFormatter;
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

use super::BenchPlan;
use super::recorder::Outcome;
use super::report::format_thousands;
use super::run::{BenchResults, IntervalSample};
use super::workload::Operation;

/// Extracts one counter from a one-second sample.
type MetricFn = fn(&IntervalSample) -> u64;
type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type LatencyScale = WithKeyPoints<LogCoord<f64>>;
type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

const SIZE: (u32, u32) = (960, 920);
/// Vertical positions at which the three panels start. The header is above the first.
const PANEL_TOPS: [u32; 3] = [84, 440, 660];
/// Space to the right of the panels, for line labels.
const RIGHT_MARGIN: u32 = 160;
/// Minimum vertical distance between line labels.
const LABEL_HEIGHT: i32 = 15;
const FONT: &str = "sans-serif";
/// Maximum number of points per line. Longer runs are downsampled.
const MAX_POINTS: usize = 400;
/// Number of plotted points per factor of ten on the logarithmic percentile axis, for example
/// between p99 and p99.9.
const POINTS_PER_DECADE: u32 = 24;
/// Upper end of the percentile axis, expressed as `1 / (1 - quantile)`. One million corresponds to
/// p99.9999.
const MAX_TAIL_RATIO: f64 = 1e6;

/// The colour of each operation type. The palette is colour-blind safe.
const COLOURS: [RGBColor; Operation::ALL.len()] = [
    RGBColor(0x2a, 0x78, 0xd6),
    RGBColor(0xeb, 0x68, 0x34),
    RGBColor(0x1b, 0xaf, 0x7a),
    RGBColor(0xed, 0xa1, 0x00),
    RGBColor(0x4a, 0x3a, 0xa7),
    RGBColor(0xb8, 0x51, 0x7f),
];
const FAILURE_COLOUR: RGBColor = RGBColor(0xd0, 0x3b, 0x3b);
const TARGET_RATE_COLOUR: RGBColor = RGBColor(0xa0, 0xa0, 0xa0);

/// A labelled line in a chart panel.
struct Series {
    name: &'static str,
    colour: RGBColor,
    points: Vec<(f64, f64)>,
}

impl Series {
    /// Creates the line of an operation type. Raises latencies to 1 µs, because a logarithmic axis
    /// has no zero.
    fn of_latencies(operation: Operation, points: impl Iterator<Item = (f64, u64)>) -> Self {
        let points = points.map(|(x, latency_us)| (x, latency_us.max(1) as f64)).collect();
        Series { name: operation.name(), colour: COLOURS[operation as usize], points }
    }
}

/// The scale of an axis, and its texts.
struct Axis<Scale> {
    title: &'static str,
    scale: Scale,
    format_tick: fn(f64) -> String,
}

/// Renders the results of a run as an SVG document.
pub fn render_svg(plan: &BenchPlan, results: &BenchResults) -> String {
    let mut svg = String::new();
    draw_chart(SVGBackend::with_string(&mut svg, SIZE).into_drawing_area(), plan, results)
        .expect("drawing into a String cannot fail");
    svg
}

fn draw_chart(root: Area<'_>, plan: &BenchPlan, results: &BenchResults) -> DrawResult {
    root.fill(&WHITE)?;
    let areas = root.split_by_breakpoints::<u32, u32, _, _>([], PANEL_TOPS);
    draw_header(&areas[0], plan, results)?;
    draw_percentiles(&areas[1], results)?;
    draw_throughput(&areas[2], plan, results)?;
    draw_p99(&areas[3], results)?;
    root.present()
}

fn draw_header(area: &Area<'_>, plan: &BenchPlan, results: &BenchResults) -> DrawResult {
    let title =
        format!("{}, workload {}: {}", plan.table, plan.workload.name(), plan.workload.describe());
    let loop_mode = match plan.rate {
        None => "closed loop".to_owned(),
        Some(rate) => format!(
            "open loop, {} per second ({})",
            format_thousands(rate.requests_per_second as u64),
            rate.arrival_process.name()
        ),
    };
    let throughput =
        results.recorder.operation_count(Outcome::is_success) as f64 / results.duration_s;
    let failed_count = results.recorder.operation_count(|outcome| !outcome.is_success());
    let unsent = results.schedule_stats.map_or(0, |schedule_stats| {
        schedule_stats.dropped_count + schedule_stats.still_queued_count
    });
    let unsent = match unsent {
        0 => String::new(),
        unsent => format!(", {} never sent", format_thousands(unsent)),
    };
    let summary = format!(
        "{loop_mode}, {} connections, {} bytes, {} keys ({}) · {} completed per second, {} \
             failed{unsent}",
        plan.connections,
        format_thousands(plan.value_bytes as u64),
        format_thousands(plan.key_count),
        plan.distribution.name(),
        format_thousands(throughput as u64),
        format_thousands(failed_count)
    );
    area.draw_text(&title, &(FONT, 24, FontStyle::Bold).into_text_style(area), (24, 20))?;
    area.draw_text(&summary, &(FONT, 15).into_text_style(area), (24, 50))
}

/// Draws the latency percentile curve of each operation type.
fn draw_percentiles(area: &Area<'_>, results: &BenchResults) -> DrawResult {
    let lines: Vec<Series> = Operation::ALL
        .into_iter()
        .filter_map(|operation| {
            let latencies = results.recorder.latencies_us(operation, Outcome::Ok)?;
            let points = tail_ratios(latencies.len(), MAX_TAIL_RATIO).map(|tail_ratio| {
                (tail_ratio, latencies.value_at_quantile(1.0 - 1.0 / tail_ratio))
            });
            Some(Series::of_latencies(operation, points))
        })
        .collect();
    let max_tail_ratio = all_points(&lines).map(|(tail_ratio, _)| tail_ratio).fold(100.0, f64::max);
    let mut ticks = vec![1.0, 2.0, 10.0, 100.0, 1e3, 1e4, 1e5, 1e6];
    ticks.retain(|tick| *tick <= max_tail_ratio.round());
    let x_axis = Axis {
        title: "percentile",
        scale: (1.0..max_tail_ratio).log_scale().with_key_points(ticks),
        format_tick: |tail_ratio| format!("{} %", (100.0 - 100.0 / tail_ratio) as f32),
    };
    draw_panel(area, x_axis, latency_axis("Latency of successful operations", &lines), &lines)
}

/// Draws throughput over time, the target rate of an open loop, and the failure rate if any request
/// failed.
fn draw_throughput(area: &Area<'_>, plan: &BenchPlan, results: &BenchResults) -> DrawResult {
    let mean_rates = |metric: MetricFn| {
        let points = downsample(&results.timeline).filter_map(|samples| {
            let count: u64 = samples.iter().map(metric).sum();
            let duration_s: f64 = samples.iter().map(|sample| sample.duration_s).sum();
            Some((samples.last()?.end_time_s, count as f64 / duration_s))
        });
        points.collect()
    };
    let x_axis = time_axis(results);
    let mut lines = Vec::new();
    if let Some(rate) = plan.rate {
        let points = [0.0, x_axis.scale.range().end].map(|at_s| (at_s, rate.requests_per_second));
        lines.push(Series { name: "due", colour: TARGET_RATE_COLOUR, points: points.into() });
    }
    let points = mean_rates(|sample| sample.success_count);
    lines.push(Series { name: "answered", colour: BLACK, points });
    if results.timeline.iter().any(|sample| sample.failure_count > 0) {
        let points = mean_rates(|sample| sample.failure_count);
        lines.push(Series { name: "failed", colour: FAILURE_COLOUR, points });
    }
    // A shorter axis would have fractional ticks.
    let max_rate = all_points(&lines).map(|(_, rate)| rate).fold(5.0, f64::max);
    let y_axis = Axis {
        title: "Operations per second",
        scale: RangedCoordf64::from(0.0..max_rate * 1.1),
        format_tick: |rate| format_thousands(rate.round() as u64),
    };
    draw_panel(area, x_axis, y_axis, &lines)
}

/// Draws p99 latency over time.
fn draw_p99(area: &Area<'_>, results: &BenchResults) -> DrawResult {
    let lines = Operation::ALL.map(|operation| {
        // Downsample with the maximum, so that latency spikes stay visible.
        let points = downsample(&results.timeline).filter_map(|samples| {
            let p99_us = samples
                .iter()
                .flat_map(|sample| &sample.latency_by_operation)
                .filter(|(sampled_operation, _)| *sampled_operation == operation)
                .map(|(_, quantiles)| quantiles.p99_us)
                .max()?;
            Some((samples.last()?.end_time_s, p99_us))
        });
        Series::of_latencies(operation, points)
    });
    draw_panel(area, time_axis(results), latency_axis("p99 latency per second", &lines), &lines)
}

fn time_axis(results: &BenchResults) -> Axis<RangedCoordf64> {
    let end_s = results.timeline.last().map_or(1.0, |sample| sample.end_time_s);
    Axis {
        title: "seconds after the warm-up",
        scale: (0.0..end_s).into(),
        // The conversion hides rounding errors, as in 0.30000000000000004.
        format_tick: |at_s| (at_s as f32).to_string(),
    }
}

/// Returns a logarithmic axis from one power of ten to another, with a tick at each.
fn latency_axis(title: &'static str, lines: &[Series]) -> Axis<LatencyScale> {
    let exponents = || all_points(lines).map(|(_, latency_us)| latency_us.log10() as u32);
    let lowest = exponents().min().unwrap_or(2);
    let highest = exponents().max().unwrap_or(2) + 1;
    let power_of_ten = |exponent: u32| 10_f64.powf(exponent.into());
    let ticks = (lowest..=highest).map(power_of_ten);
    let minor_ticks = (lowest..highest)
        .flat_map(|exponent| (2..10).map(move |digit| f64::from(digit) * power_of_ten(exponent)));
    let scale = (power_of_ten(lowest)..power_of_ten(highest))
        .log_scale()
        .with_key_points(ticks.collect())
        .with_light_points(minor_ticks);
    Axis { title, scale, format_tick: format_latency }
}

/// Draws a panel's grid and lines. Each line has a label after its last point, which is shifted if
/// it would overlap another.
fn draw_panel<X, Y>(area: &Area<'_>, x: Axis<X>, y: Axis<Y>, lines: &[Series]) -> DrawResult
where
    X: Ranged<ValueType = f64> + ValueFormatter<f64>,
    Y: Ranged<ValueType = f64> + ValueFormatter<f64>,
{
    let bold_text = (FONT, 16, FontStyle::Bold).into_text_style(area);
    area.draw_text(y.title, &bold_text, (24, 8))?;
    let mut chart = ChartBuilder::on(area)
        .margin_top(36)
        .margin_bottom(12)
        .margin_right(RIGHT_MARGIN)
        .x_label_area_size(40)
        .y_label_area_size(76)
        .build_cartesian_2d(x.scale, y.scale)?;
    chart
        .configure_mesh()
        .x_desc(x.title)
        .x_label_formatter(&|tick| (x.format_tick)(*tick))
        .y_label_formatter(&|tick| (y.format_tick)(*tick))
        .y_labels(6)
        .max_light_lines(0)
        .light_line_style(BLACK.mix(0.05))
        .label_style((FONT, 15))
        .draw()?;
    let mut labels = Vec::new();
    for line in lines {
        let Some(&end) = line.points.last() else { continue };
        chart.draw_series(LineSeries::new(line.points.clone(), line.colour.stroke_width(2)))?;
        chart.draw_series([Circle::new(end, 3, line.colour.filled())])?;
        labels.push((chart.backend_coord(&end), line.name));
    }
    labels.sort_by_key(|((_, end_y), _)| Reverse(*end_y));
    let (_, area_top) = area.get_base_pixel();
    let mut max_y = i32::MAX;
    for ((end_x, end_y), name) in labels {
        let label_y = end_y.min(max_y);
        area.draw_text(name, &bold_text, (end_x + 9, label_y - area_top - LABEL_HEIGHT / 2))?;
        max_y = label_y - LABEL_HEIGHT;
    }
    Ok(())
}

fn all_points(lines: &[Series]) -> impl Iterator<Item = (f64, f64)> {
    lines.iter().flat_map(|line| line.points.iter().copied())
}

/// Returns the x values of a percentile curve: log-spaced numbers `n`, each standing for the
/// quantile `1 - 1/n`. No `n` exceeds the sample count or `max_tail_ratio`.
fn tail_ratios(sample_count: u64, max_tail_ratio: f64) -> impl Iterator<Item = f64> {
    let last_tail_ratio = (sample_count as f64).clamp(1.0, max_tail_ratio);
    let decades = last_tail_ratio.log10();
    let steps = (decades * f64::from(POINTS_PER_DECADE)).ceil().max(1.0) as u32;
    (0..=steps).map(move |step| 10_f64.powf(decades * f64::from(step) / f64::from(steps)))
}

/// Splits the timeline into at most `MAX_POINTS` groups, each drawn as one point.
fn downsample(timeline: &[IntervalSample]) -> impl Iterator<Item = &[IntervalSample]> {
    timeline.chunks(timeline.len().div_ceil(MAX_POINTS).max(1))
}

/// Formats microseconds as a short axis label.
fn format_latency(latency_us: f64) -> String {
    let (value, unit) = if latency_us < 999.5 {
        (latency_us, "µs")
    } else if latency_us < 999_500.0 {
        (latency_us / 1e3, "ms")
    } else {
        (latency_us / 1e6, "s")
    };
    format!("{} {unit}", (value * 10.0).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_curve_is_limited_by_sample_count() {
        let values: Vec<f64> = tail_ratios(1_000, MAX_TAIL_RATIO).collect();
        assert_eq!(values[0], 1.0);
        assert!((values[values.len() - 1] - 1_000.0).abs() < 1e-6);
        assert!(values.is_sorted() && values.len() < 100);
        assert_eq!(tail_ratios(1, MAX_TAIL_RATIO).count(), 2);
        assert!(
            tail_ratios(u64::MAX, MAX_TAIL_RATIO)
                .all(|tail_ratio| tail_ratio <= MAX_TAIL_RATIO * 1.001)
        );
    }

    #[test]
    fn empty_run_renders_valid_svg() {
        let (plan, results) = crate::report::tests::example_run();
        let results =
            BenchResults { timeline: Vec::new(), recorder: Default::default(), ..results };
        let svg = render_svg(&plan, &results);
        assert!(svg.ends_with("</svg>\n"));
        assert!(!svg.contains("NaN") && !svg.contains("inf"));
    }

    #[test]
    fn long_timeline_is_downsampled() {
        let sample_at = |end_time_s| IntervalSample {
            end_time_s,
            duration_s: 1.0,
            success_count: 1,
            sibling_read_count: 0,
            failure_count: 0,
            latency_by_operation: Vec::new(),
        };
        for count in [0, 1, MAX_POINTS, MAX_POINTS + 1, 86_400] {
            let timeline: Vec<IntervalSample> =
                (0..count).map(|position| sample_at(position as f64)).collect();
            let groups: Vec<&[IntervalSample]> = downsample(&timeline).collect();
            assert!(groups.len() <= MAX_POINTS);
            assert_eq!(groups.iter().map(|group| group.len()).sum::<usize>(), count);
        }
    }

    #[test]
    fn latency_axis_has_round_ticks_around_all_values() {
        let cases: [(&[u64], &[f64]); 4] = [
            (&[], &[100.0, 1e3]),
            (&[0], &[1.0, 10.0]),
            (&[1_000], &[1e3, 1e4]),
            (&[300, 4_000], &[100.0, 1e3, 1e4]),
        ];
        for (latencies_us, ticks) in cases {
            let points = latencies_us.iter().map(|latency_us| (1.0, *latency_us));
            let axis = latency_axis("", &[Series::of_latencies(Operation::Read, points)]);
            assert_eq!(axis.scale.bold_points(), ticks);
            assert_eq!(axis.scale.range(), ticks[0]..ticks[ticks.len() - 1]);
        }
    }

    #[test]
    fn latency_labels_use_suitable_units() {
        let texts = [0.5, 20.0, 500.0, 1e3, 5e4, 1e6, 2e7].map(format_latency);
        assert_eq!(texts, ["0.5 µs", "20 µs", "500 µs", "1 ms", "50 ms", "1 s", "20 s"]);
    }

    #[test]
    fn labels_are_xml_escaped() {
        let (plan, results) = crate::report::tests::example_run();
        let svg = render_svg(&BenchPlan { table: "<a & b>".to_owned(), ..plan }, &results);
        assert!(svg.contains("\n&lt;a &amp; b&gt;, workload a"), "{svg}");
    }
}
