//! Renders benchmark results as an SVG chart.
//!
//! The chart follows the viewer's light or dark colour scheme. Every line has its own label, so
//! nothing depends on colour alone. Each panel has one y axis, and latency axes are logarithmic.
//! The file size is bounded regardless of the run's duration. The SVG is written directly, because
//! it is simple and no plotting crate supports both colour schemes.

mod axis;

use std::fmt::Write as _;

use axis::Axis;
use hdrhistogram::Histogram;

use super::BenchPlan;
use super::recorder::Outcome;
use super::report::format_thousands;
use super::run::{BenchResults, IntervalSample};
use super::workload::Operation;

/// Extracts one counter from a one-second sample.
type MetricFn = fn(&IntervalSample) -> u64;

const WIDTH: f64 = 960.0;
const LEFT_MARGIN: f64 = 76.0;
/// Space to the right of the panels, for line labels.
const RIGHT_MARGIN: f64 = 160.0;
const HEADER_HEIGHT: f64 = 84.0;
/// Vertical space between panels.
const PANEL_GAP: f64 = 76.0;
const PANEL_HEIGHTS: [f64; 3] = [250.0, 120.0, 150.0];
/// Minimum vertical distance between line labels.
const LABEL_HEIGHT: f64 = 15.0;
/// Maximum number of points per line. Longer runs are downsampled.
const MAX_POINTS: usize = 400;
/// Number of plotted points per factor of ten on the logarithmic percentile axis, for example
/// between p99 and p99.9.
const POINTS_PER_DECADE: u32 = 24;
/// Upper end of the percentile axis, expressed as `1 / (1 - quantile)`. One million corresponds to
/// p99.9999.
const MAX_TAIL_RATIO: f64 = 1e6;

/// Light-mode and dark-mode colour of each operation type. The palette is colour-blind safe.
const COLOURS: [(&str, &str); Operation::ALL.len()] = [
    ("#2a78d6", "#3987e5"),
    ("#eb6834", "#d95926"),
    ("#1baf7a", "#199e70"),
    ("#eda100", "#c98500"),
    ("#4a3aa7", "#9085e9"),
    ("#b8517f", "#d55181"),
];

/// Light-mode and dark-mode colour of the failure line.
const FAILURE_COLOURS: (&str, &str) = ("#d03b3b", "#e66767");

/// Vertical extent of a chart panel.
#[derive(Clone, Copy)]
struct Panel {
    top: f64,
    bottom: f64,
}

const PLOT_LEFT: f64 = LEFT_MARGIN;
const PLOT_RIGHT: f64 = WIDTH - RIGHT_MARGIN;

fn panels() -> [Panel; 3] {
    let mut top = HEADER_HEIGHT + 34.0;
    PANEL_HEIGHTS.map(|height| {
        let panel = Panel { top, bottom: top + height };
        top += height + PANEL_GAP;
        panel
    })
}

/// Renders the results of a run as an SVG document.
pub fn render_svg(plan: &BenchPlan, results: &BenchResults) -> String {
    let [percentile_panel, throughput_panel, p99_panel] = panels();
    let height = p99_panel.bottom + 56.0;
    let mut svg = Svg::new(height);
    svg.draw_header(plan, results);
    svg.draw_percentiles(percentile_panel, results);
    svg.draw_throughput(throughput_panel, plan, results);
    svg.draw_p99(p99_panel, results);
    svg.finish()
}

/// A labelled line in a chart panel.
struct Series {
    css_class: String,
    points: Vec<(f64, f64)>,
    name: String,
}

struct Svg {
    text: String,
}

impl Svg {
    fn new(height: f64) -> Self {
        let mut text = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
             width=\"{WIDTH}\" height=\"{height}\" role=\"img\" \
             font-family=\"system-ui, -apple-system, 'Segoe UI', 'DejaVu Sans', sans-serif\">\n<style>\n"
        );
        text.push_str(&stylesheet(|(light, _)| light, "#fcfcfb", "#0b0b0b", "#52514e", "#e1e0d9"));
        text.push_str("@media (prefers-color-scheme: dark) {\n");
        text.push_str(&stylesheet(|(_, dark)| dark, "#1a1a19", "#ffffff", "#c3c2b7", "#383835"));
        text.push_str("}\n</style>\n<rect class=\"ground\" width=\"100%\" height=\"100%\"/>\n");
        Svg { text }
    }

    fn finish(mut self) -> String {
        self.text.push_str("</svg>\n");
        self.text
    }

    fn append(&mut self, markup: std::fmt::Arguments<'_>) {
        self.text.write_fmt(markup).expect("writing to a String cannot fail");
    }

    fn draw_text(&mut self, css_class: &str, anchor: &str, x: f64, y: f64, text: &str) {
        let text = escape_xml(text);
        self.append(format_args!(
            "<text class=\"{css_class}\" text-anchor=\"{anchor}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>\n"
        ));
    }

    fn draw_header(&mut self, plan: &BenchPlan, results: &BenchResults) {
        let title = format!(
            "{}, workload {}: {}",
            plan.table,
            plan.workload.name(),
            plan.workload.describe()
        );
        self.append(format_args!("<title>{}</title>\n", escape_xml(&title)));
        self.draw_text("title", "start", 24.0, 36.0, &title);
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
        let text = format!(
            "{loop_mode}, {} connections, {} bytes, {} keys ({}) · {} completed per second, {} \
             failed{unsent}",
            plan.connections,
            format_thousands(plan.value_bytes as u64),
            format_thousands(plan.key_count),
            plan.distribution.name(),
            format_thousands(throughput as u64),
            format_thousands(failed_count)
        );
        self.draw_text("words", "start", 24.0, 60.0, &text);
    }

    /// Draws a panel's title, horizontal grid lines and y-axis labels.
    fn draw_y_axis(
        &mut self,
        panel: Panel,
        title: &str,
        y_axis: &Axis,
        format_label: impl Fn(f64) -> String,
    ) {
        self.draw_text("name", "start", 24.0, panel.top - 16.0, title);
        for tick in y_axis.ticks() {
            let position = y_axis.position(tick);
            self.append(format_args!(
                "<path class=\"grid\" d=\"M{PLOT_LEFT} {position:.1}H{PLOT_RIGHT}\"/>\n"
            ));
            self.draw_text("words", "end", PLOT_LEFT - 8.0, position + 4.0, &format_label(tick));
        }
    }

    fn draw_x_axis(&mut self, panel: Panel, ticks: &[(f64, String)], text: &str) {
        for (position, label) in ticks {
            self.append(format_args!(
                "<path class=\"grid\" d=\"M{position:.1} {:.1}V{:.1}\"/>\n",
                panel.top, panel.bottom
            ));
            self.draw_text("words", "middle", *position, panel.bottom + 18.0, label);
        }
        self.draw_text("words", "end", PLOT_RIGHT, panel.bottom + 36.0, text);
    }

    /// Draws each series with a label after its last point, shifting the labels so that they do not
    /// overlap.
    fn draw_series(&mut self, panel: Panel, lines: &[Series]) {
        let mut labels = Vec::new();
        for line in lines {
            let mut path = String::new();
            for (index, (x, y)) in line.points.iter().enumerate() {
                let path_command = if index == 0 { 'M' } else { 'L' };
                path.push_str(&format!("{path_command}{x:.1} {y:.1}"));
            }
            self.append(format_args!("<path class=\"line {}\" d=\"{path}\"/>\n", line.css_class));
            if let Some((x, y)) = line.points.last() {
                self.append(format_args!(
                    "<circle class=\"{}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.5\"/>\n",
                    line.css_class
                ));
                labels.push((*x, *y, line));
            }
        }
        labels.sort_by(|(_, left_y, _), (_, right_y, _)| left_y.total_cmp(right_y));
        let label_area_top = panel.bottom - LABEL_HEIGHT * labels.len() as f64;
        let mut previous_y = panel.top - LABEL_HEIGHT;
        for (index, (x, y, line)) in labels.iter().enumerate() {
            let max_label_y = label_area_top + LABEL_HEIGHT * (index as f64 + 1.0);
            let label_y = (y + 4.0)
                .max(previous_y + LABEL_HEIGHT)
                .min(max_label_y.max(previous_y + LABEL_HEIGHT));
            previous_y = label_y;
            self.draw_text("name", "start", x + 9.0, label_y, &line.name);
        }
    }

    /// Draws the latency percentile curve of each operation type.
    fn draw_percentiles(&mut self, panel: Panel, results: &BenchResults) {
        let success_latencies: Vec<(Operation, &Histogram<u64>)> = Operation::ALL
            .into_iter()
            .filter_map(|operation| {
                let latencies = results.recorder.latencies_us(operation, Outcome::Ok)?;
                Some((operation, latencies))
            })
            .collect();
        let max_sample_count = success_latencies.iter().map(|(_, latencies)| latencies.len()).max();
        let max_tail_ratio = (max_sample_count.unwrap_or(1) as f64).clamp(100.0, MAX_TAIL_RATIO);
        let x_axis = Axis::exact_log(1.0, max_tail_ratio, PLOT_LEFT, PLOT_RIGHT);
        let min_latency_us = success_latencies.iter().map(|(_, latencies)| latencies.min()).min();
        let max_latency_us = success_latencies.iter().map(|(_, latencies)| latencies.max()).max();
        let y_axis = Axis::logarithmic(
            min_latency_us.unwrap_or(100).max(1) as f64,
            max_latency_us.unwrap_or(1_000) as f64,
            panel.bottom,
            panel.top,
        );
        self.draw_y_axis(panel, "Latency of successful operations", &y_axis, format_latency);
        let percentiles = [
            (1.0, "0 %"),
            (2.0, "50 %"),
            (10.0, "90 %"),
            (100.0, "99 %"),
            (1e3, "99.9 %"),
            (1e4, "99.99 %"),
            (1e5, "99.999 %"),
            (1e6, "99.9999 %"),
        ];
        let ticks: Vec<(f64, String)> = percentiles
            .iter()
            .filter(|(tail_ratio, _)| *tail_ratio <= max_tail_ratio)
            .map(|(tail_ratio, label)| (x_axis.position(*tail_ratio), (*label).to_owned()))
            .collect();
        self.draw_x_axis(panel, &ticks, "percentile");
        let lines: Vec<Series> = success_latencies
            .iter()
            .map(|(operation, latencies)| {
                let points = tail_ratios(latencies.len(), max_tail_ratio).map(|tail_ratio| {
                    let latency_us = latencies.value_at_quantile(1.0 - 1.0 / tail_ratio);
                    (x_axis.position(tail_ratio), y_axis.position(latency_us as f64))
                });
                Series {
                    css_class: operation_css_class(*operation),
                    points: points.collect(),
                    name: operation.name().to_owned(),
                }
            })
            .collect();
        self.draw_series(panel, &lines);
    }

    fn draw_time_axis(&mut self, panel: Panel, timeline: &[Vec<&IntervalSample>]) -> Axis {
        let last_sample = timeline.last().and_then(|sample_group| sample_group.last());
        let x_axis = Axis::exact_linear(
            last_sample.map_or(1.0, |sample| sample.end_time_s),
            PLOT_LEFT,
            PLOT_RIGHT,
        );
        let ticks: Vec<(f64, String)> =
            x_axis.ticks().iter().map(|tick| (x_axis.position(*tick), format!("{tick}"))).collect();
        self.draw_x_axis(panel, &ticks, "seconds after the warm-up");
        x_axis
    }

    /// Draws throughput over time, and the failure rate if any request failed.
    fn draw_throughput(&mut self, panel: Panel, plan: &BenchPlan, results: &BenchResults) {
        let timeline = downsample(&results.timeline);
        let mean_rate = |sample_group: &[&IntervalSample], metric: fn(&IntervalSample) -> u64| {
            let count: u64 = sample_group.iter().map(|sample| metric(sample)).sum();
            let duration_s: f64 = sample_group.iter().map(|sample| sample.duration_s).sum();
            count as f64 / duration_s
        };
        let metrics: [(&str, &str, MetricFn); 2] = [
            ("all", "answered", |sample| sample.success_count),
            ("bad", "failed", |sample| sample.failure_count),
        ];
        let target_rate = plan.rate.map_or(0.0, |rate| rate.requests_per_second);
        let max_value = metrics
            .iter()
            .flat_map(|(_, _, metric)| {
                timeline.iter().map(|sample_group| mean_rate(sample_group, *metric))
            })
            .fold(target_rate, f64::max);
        // Keep the axis non-empty even if the run has no samples.
        let y_axis = Axis::linear(max_value.max(1.0), panel.bottom, panel.top);
        let format_label = |rate: f64| format_thousands(rate as u64);
        self.draw_y_axis(panel, "Operations per second", &y_axis, format_label);
        let x_axis = self.draw_time_axis(panel, &timeline);
        if plan.rate.is_some() {
            let position = y_axis.position(target_rate);
            self.append(format_args!(
                "<path class=\"due\" d=\"M{PLOT_LEFT} {position:.1}H{PLOT_RIGHT}\"/>\n"
            ));
            self.draw_text("words", "start", PLOT_LEFT + 6.0, position - 6.0, "due");
        }
        let has_failures = results.timeline.iter().any(|sample| sample.failure_count > 0);
        let lines: Vec<Series> = metrics
            .iter()
            .filter(|(css_class, _, _)| *css_class == "all" || has_failures)
            .map(|(css_class, name, metric)| {
                let points = timeline.iter().filter_map(|sample_group| {
                    let at_s = sample_group.last()?.end_time_s;
                    Some((x_axis.position(at_s), y_axis.position(mean_rate(sample_group, *metric))))
                });
                Series {
                    css_class: (*css_class).to_owned(),
                    points: points.collect(),
                    name: (*name).to_owned(),
                }
            })
            .collect();
        self.draw_series(panel, &lines);
    }

    /// Draws p99 latency over time.
    fn draw_p99(&mut self, panel: Panel, results: &BenchResults) {
        let timeline = downsample(&results.timeline);
        // Downsample with the maximum, so that latency spikes stay visible.
        let max_p99 = |sample_group: &[&IntervalSample], selected_operation: Operation| {
            let values = sample_group.iter().flat_map(|sample| &sample.latency_by_operation);
            values
                .filter(|(operation, _)| *operation == selected_operation)
                .map(|(_, quantiles)| quantiles.p99_us)
                .max()
        };
        let p99_values = Operation::ALL.into_iter().flat_map(|operation| {
            let pairs = timeline.iter().map(move |sample_group| (sample_group, operation));
            pairs.filter_map(|(sample_group, operation)| max_p99(sample_group, operation))
        });
        let values: Vec<u64> = p99_values.collect();
        let y_axis = Axis::logarithmic(
            values.iter().copied().min().unwrap_or(100).max(1) as f64,
            values.iter().copied().max().unwrap_or(1_000) as f64,
            panel.bottom,
            panel.top,
        );
        self.draw_y_axis(panel, "p99 latency per second", &y_axis, format_latency);
        let x_axis = self.draw_time_axis(panel, &timeline);
        let lines: Vec<Series> = Operation::ALL
            .into_iter()
            .filter_map(|operation| {
                let points: Vec<(f64, f64)> = timeline
                    .iter()
                    .filter_map(|sample_group| {
                        let p99_us = max_p99(sample_group, operation)?;
                        Some((
                            x_axis.position(sample_group.last()?.end_time_s),
                            y_axis.position(p99_us as f64),
                        ))
                    })
                    .collect();
                (!points.is_empty()).then(|| Series {
                    css_class: operation_css_class(operation),
                    points,
                    name: operation.name().to_owned(),
                })
            })
            .collect();
        self.draw_series(panel, &lines);
    }
}

fn operation_css_class(operation: Operation) -> String {
    format!("c{}", operation as usize)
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
fn downsample(timeline: &[IntervalSample]) -> Vec<Vec<&IntervalSample>> {
    let samples_per_point = timeline.len().div_ceil(MAX_POINTS).max(1);
    timeline.chunks(samples_per_point).map(|samples| samples.iter().collect()).collect()
}

fn stylesheet(
    select_colour: impl Fn((&'static str, &'static str)) -> &'static str,
    background: &str,
    foreground: &str,
    muted_colour: &str,
    grid: &str,
) -> String {
    let failure_colour = select_colour(FAILURE_COLOURS);
    let mut text = format!(
        ".ground {{ fill: {background} }}\n\
         .title {{ fill: {foreground}; font-size: 19px; font-weight: 600 }}\n\
         .name {{ fill: {foreground}; font-size: 13px; font-weight: 600; paint-order: stroke; stroke: {background}; stroke-width: 4px }}\n\
         .words {{ fill: {muted_colour}; font-size: 12px }}\n\
         .grid {{ stroke: {grid}; fill: none }}\n\
         .due {{ stroke: {muted_colour}; fill: none; stroke-dasharray: 4 4 }}\n\
         .all {{ stroke: {foreground}; fill: {foreground} }}\n\
         .bad {{ stroke: {failure_colour}; fill: {failure_colour} }}\n"
    );
    for (index, colours) in COLOURS.into_iter().enumerate() {
        let colour = select_colour(colours);
        text.push_str(&format!(".c{index} {{ stroke: {colour}; fill: {colour} }}\n"));
    }
    text.push_str(".line { fill: none; stroke-width: 2; stroke-linejoin: round }\n");
    text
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

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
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
            let groups = downsample(&timeline);
            assert!(groups.len() <= MAX_POINTS);
            assert_eq!(groups.iter().map(Vec::len).sum::<usize>(), count);
        }
    }

    #[test]
    fn latency_labels_use_suitable_units() {
        let texts = [0.5, 20.0, 500.0, 1e3, 5e4, 1e6, 2e7].map(format_latency);
        assert_eq!(texts, ["0.5 µs", "20 µs", "500 µs", "1 ms", "50 ms", "1 s", "20 s"]);
    }

    #[test]
    fn labels_are_xml_escaped() {
        assert_eq!(escape_xml("<a & b>"), "&lt;a &amp; b&gt;");
    }
}
