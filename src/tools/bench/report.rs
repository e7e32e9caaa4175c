//! Formats benchmark results as text and as JSON.
//!
//! Each row covers one operation and outcome, and every started operation is counted in exactly one
//! row. Warnings point out conditions that distort the results, such as a CPU-bound client, late
//! requests or load on only some nodes. The JSON keys are stable.

use hdrhistogram::Histogram;
use kinfold_client::DialTarget;
use serde_json::{Map, Value, json};

use super::load::LoadSummary;
use super::recorder::Outcome;
use super::run::{BenchResults, IntervalSample};
use super::workload::Operation;
use super::{BenchPlan, MAX_BACKLOG};

/// Reported quantiles, as (text label, JSON key, quantile).
const QUANTILES: [(&str, &str, f64); 4] =
    [("p50", "p50", 0.5), ("p90", "p90", 0.9), ("p99", "p99", 0.99), ("p99.9", "p999", 0.999)];
/// CPU utilization of the client threads above which the report warns that the client is the
/// bottleneck.
const CLIENT_CPU_WARNING_RATIO: f64 = 0.85;
/// Threshold for the p99 delay between a request's scheduled and actual send time, above which the
/// benchmark report shows a warning.
const SEND_DELAY_WARNING_US: u64 = 2_000;

/// Formats a number with thousands separators.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats microseconds with three significant digits and a suitable unit.
pub fn format_duration(duration_us: f64) -> String {
    let (value, unit) = if duration_us < 999.5 {
        (duration_us, "µs")
    } else if duration_us < 999_500.0 {
        (duration_us / 1e3, "ms")
    } else {
        (duration_us / 1e6, "s")
    };
    let digits = match value {
        value if unit == "µs" && value.fract() == 0.0 => 0,
        value if value < 9.995 => 2,
        value if value < 99.95 => 1,
        _ => 0,
    };
    format!("{value:.digits$} {unit}")
}

/// Formats a rate: with one decimal below 100, otherwise as an integer.
fn format_rate(per_second: f64) -> String {
    if per_second < 100.0 {
        format!("{per_second:.1}")
    } else {
        format_thousands(per_second.round() as u64)
    }
}

/// A human-readable benchmark report: heading, latency table and summary lines.
pub struct TextReport {
    pub heading: String,
    pub column_names: Vec<&'static str>,
    pub rows: Vec<Vec<String>>,
    /// Number of leading columns that hold labels rather than numbers.
    pub label_column_count: usize,
    pub summary_lines: Vec<String>,
}

/// Formats the run's settings as a two-line heading.
fn format_heading(plan: &BenchPlan, results: &BenchResults) -> String {
    let node_count = plan.servers.len();
    let loop_mode = match plan.rate {
        None => "closed loop".to_owned(),
        Some(target_rate) => format!(
            "open loop, {} per second ({})",
            format_rate(target_rate.requests_per_second),
            target_rate.arrival_process.name()
        ),
    };
    let keys_text = if plan.workload.needs_loaded_items(plan.blind_write_ratio) {
        format!("{} keys, {}; ", format_thousands(plan.key_count), plan.distribution.name())
    } else {
        String::new()
    };
    let blind_writes_text = if plan.blind_write_ratio > 0.0 {
        format!("{} % of writes blind; ", plan.blind_write_ratio * 100.0)
    } else {
        String::new()
    };
    format!(
        "{}, workload {}: {}, {:.1} s after {} s of warm-up{}\n{keys_text}{blind_writes_text}{} bytes; {} connections to {node_count} node{}, {loop_mode}; seed {}",
        plan.table,
        plan.workload.name(),
        plan.workload.describe(),
        results.duration_s,
        plan.warmup.as_secs_f64(),
        if results.ended_early { " (ended early)" } else { "" },
        format_thousands(plan.value_bytes as u64),
        format_thousands(plan.connections as u64),
        if node_count == 1 { "" } else { "s" },
        plan.seed,
    )
}

/// Builds the human-readable report.
pub fn to_text(plan: &BenchPlan, results: &BenchResults, cluster_size: usize) -> TextReport {
    let mut rows = Vec::new();
    for operation in Operation::ALL {
        let mut name = operation.name();
        for outcome in Outcome::ALL {
            let Some(latencies) = results.recorder.latencies_us(operation, outcome) else {
                continue;
            };
            let mut row = vec![
                name.to_owned(),
                outcome.name().to_owned(),
                format_thousands(latencies.len()),
                format_rate(latencies.len() as f64 / results.duration_s),
            ];
            row.extend(QUANTILES.iter().map(|(_, _, quantile)| {
                format_duration(latencies.value_at_quantile(*quantile) as f64)
            }));
            row.push(format_duration(latencies.max() as f64));
            rows.push(row);
            // Print the operation name only in its first row.
            name = "";
        }
    }
    let mut column_names = vec!["operation", "outcome", "count", "ops/s"];
    column_names.extend(QUANTILES.iter().map(|(name, _, _)| *name));
    column_names.push("max");
    TextReport {
        heading: format_heading(plan, results),
        column_names,
        rows,
        label_column_count: 2,
        summary_lines: summary_lines(plan, results, cluster_size),
    }
}

/// Formats the lines below the latency table: throughput, CPU usage, failures and warnings.
fn summary_lines(plan: &BenchPlan, results: &BenchResults, cluster_size: usize) -> Vec<String> {
    let recorder = &results.recorder;
    let success_count = recorder.operation_count(Outcome::is_success);
    let failure_count = recorder.operation_count(|outcome| !outcome.is_success());
    let mut lines = vec![format!(
        "total    {} operations per second completed, {} failed",
        format_rate(success_count as f64 / results.duration_s),
        format_thousands(failure_count),
    )];
    if let Some(schedule) = &results.schedule_stats {
        lines.push(format!(
            "due      {} requests, of which {} were never sent",
            format_thousands(schedule.scheduled_count),
            format_thousands(schedule.dropped_count + schedule.still_queued_count)
        ));
        if let Some(send_delays) = recorder.send_delay_us() {
            let format_delay_quantile =
                |quantile| format_duration(send_delays.value_at_quantile(quantile) as f64);
            lines.push(format!(
                "waited   {} (p50), {} (p99) between scheduled and actual send time; latencies \
                 include it",
                format_delay_quantile(0.5),
                format_delay_quantile(0.99)
            ));
        }
    }
    let cpu_per_operation = |cpu_s: f64| match success_count + failure_count {
        0 => "no operation".to_owned(),
        operations => {
            format!("{} CPU per operation", format_duration(cpu_s * 1e6 / operations as f64))
        }
    };
    if let Some(client_cpu_s) = results.client_cpu_s {
        lines.push(format!(
            "client   {:.2} cores, in {} thread{}; {}",
            mean_cores_used(client_cpu_s, results),
            plan.threads,
            if plan.threads == 1 { "" } else { "s" },
            cpu_per_operation(client_cpu_s),
        ));
    }
    if !results.servers_cpu_s.is_empty() {
        let per_process_usage: Vec<String> = results
            .servers_cpu_s
            .iter()
            .map(|(pid, cpu_s)| match cpu_s {
                Some(cpu_s) => format!("{pid}: {:.2} cores", mean_cores_used(*cpu_s, results)),
                None => format!("{pid}: exited"),
            })
            .collect();
        let total_usage = servers_cpu_s(results).map_or_else(
            || "some processes have exited".to_owned(),
            |total_s| {
                format!(
                    "{:.2} cores; {}",
                    mean_cores_used(total_s, results),
                    cpu_per_operation(total_s)
                )
            },
        );
        lines.push(format!("servers  {total_usage} ({})", per_process_usage.join(", ")));
    }
    if let Some(failure) = &recorder.first_failure {
        lines.push(format!("failure  first error: {failure}"));
    }
    lines.extend(
        warnings(plan, results, cluster_size).iter().map(|warning| format!("note     {warning}")),
    );
    lines
}

/// Returns the total CPU time of the monitored server processes, or `None` if any has exited.
fn servers_cpu_s(results: &BenchResults) -> Option<f64> {
    results.servers_cpu_s.iter().map(|(_, cpu_s)| *cpu_s).sum()
}

fn mean_cores_used(cpu_s: f64, results: &BenchResults) -> f64 {
    if results.cpu_window_s > 0.0 { cpu_s / results.cpu_window_s } else { 0.0 }
}

/// Returns warnings about conditions that may distort the results, each with advice.
fn warnings(plan: &BenchPlan, results: &BenchResults, cluster_size: usize) -> Vec<String> {
    let recorder = &results.recorder;
    let mut warnings = Vec::new();
    let client_cores =
        results.client_cpu_s.map_or(0.0, |client_cpu_s| mean_cores_used(client_cpu_s, results));
    if client_cores > CLIENT_CPU_WARNING_RATIO * plan.threads as f64 {
        warnings.push(format!(
            "the client was CPU-bound: use --threads {}, or run it on a dedicated machine",
            plan.threads * 2
        ));
    }
    if plan.servers.len() < cluster_size {
        warnings.push(format!(
            "only {} of {cluster_size} nodes received requests: add the others with --server \
             A,B,C",
            plan.servers.len()
        ));
    }
    let sibling_read_count = recorder.operation_count(|outcome| outcome == Outcome::Siblings);
    if sibling_read_count > 0 {
        let cause = if plan.blind_write_ratio > 0.0 {
            "as requested by --conflicts"
        } else if !plan.workload.caches_contexts() {
            "earlier runs left them, or two writes were concurrent; loading again resolves them"
        } else {
            "concurrent writes from different connections create them; --contexts shared shares \
             causal contexts between connections"
        };
        warnings.push(format!(
            "{} operations returned unresolved siblings: {cause}",
            format_thousands(sibling_read_count)
        ));
    }
    if recorder.max_retry_after_s > 0 {
        warnings.push(format!(
            "rejections had a Retry-After of {} s, which the load generator deliberately ignores",
            recorder.max_retry_after_s
        ));
    }
    let not_found_count = recorder.operation_count(|outcome| outcome == Outcome::Absent);
    if not_found_count > 0 {
        warnings.push(format!(
            "{} reads found nothing: check that --keys matches the number of loaded keys",
            format_thousands(not_found_count)
        ));
    }
    if let Some(schedule) = &results.schedule_stats {
        if schedule.dropped_count > 0 {
            warnings.push(format!(
                "{} requests were not sent because {} were already queued: the rate exceeds the \
                 capacity of the cluster with {} connections",
                format_thousands(schedule.dropped_count),
                format_thousands(MAX_BACKLOG as u64),
                plan.connections
            ));
        }
        let p99_delay_us =
            recorder.send_delay_us().map_or(0, |send_delays| send_delays.value_at_quantile(0.99));
        if p99_delay_us > SEND_DELAY_WARNING_US {
            warnings.push(
                "requests waited to be sent: no connection was free, or this machine was too busy to send; try more --connections, or another machine"
                    .to_owned(),
            );
        }
    }
    warnings
}

/// Formats the progress line for one second of the run.
pub fn format_sample(sample: &IntervalSample) -> String {
    let mut text = format!(
        "{:>5.0} s  {:>9}/s",
        sample.end_time_s.round(),
        format_rate(sample.successes_per_second())
    );
    for (operation, quantiles) in &sample.latency_by_operation {
        text.push_str(&format!(
            "   {} p50 {} p99 {}",
            operation.name(),
            format_duration(quantiles.p50_us as f64),
            format_duration(quantiles.p99_us as f64)
        ));
    }
    if sample.sibling_read_count > 0 {
        text.push_str(&format!("   siblings {}", format_thousands(sample.sibling_read_count)));
    }
    text.push_str(&format!("   failed {}", format_thousands(sample.failure_count)));
    text
}

/// Formats the result of the load phase as text.
pub fn format_load_summary(load_summary: &LoadSummary) -> String {
    let per_second = (load_summary.written_count + load_summary.reused_count) as f64
        / load_summary.elapsed_s.max(1e-9);
    format!(
        "loaded {} items in {:.1} s ({} per second); {} already existed",
        format_thousands(load_summary.written_count),
        load_summary.elapsed_s,
        format_rate(per_second),
        format_thousands(load_summary.reused_count)
    )
}

/// Formats the result of the load phase as JSON.
pub fn load_summary_to_json(load_summary: &LoadSummary) -> Value {
    json!({
        "written": load_summary.written_count,
        "there_already": load_summary.reused_count,
        "seconds": load_summary.elapsed_s,
    })
}

/// Formats the run's settings as JSON.
pub fn config_to_json(plan: &BenchPlan) -> Value {
    let servers: Vec<&str> = plan.servers.iter().map(DialTarget::address).collect();
    json!({
        "servers": servers,
        "table": plan.table,
        "workload": plan.workload.name(),
        "batch": plan.batch_size,
        "distribution": plan.distribution.name(),
        "keys": plan.key_count,
        "value_bytes": plan.value_bytes,
        "connections": plan.connections,
        "threads": plan.threads,
        "seconds": plan.duration.as_secs_f64(),
        "warmup_seconds": plan.warmup.as_secs_f64(),
        "loop": if plan.rate.is_some() { "open" } else { "closed" },
        "rate": plan.rate.map(|rate| rate.requests_per_second),
        "arrivals": plan.rate.map(|rate| rate.arrival_process.name()),
        "conflicts": plan.blind_write_ratio,
        "contexts": if plan.shares_contexts { "shared" } else { "connection" },
        "query": plan.query_string,
        "seed": plan.seed,
        "run": plan.run_id,
    })
}

fn latencies_to_json(latencies: &Histogram<u64>) -> Value {
    let mut document = Map::new();
    for (_, key, quantile) in QUANTILES {
        document.insert(key.to_owned(), json!(latencies.value_at_quantile(quantile)));
    }
    document.insert("max".to_owned(), json!(latencies.max()));
    document.insert("mean".to_owned(), json!(latencies.mean()));
    Value::Object(document)
}

fn operations_to_json(results: &BenchResults) -> Value {
    let mut operations = Map::new();
    for operation in Operation::ALL {
        let mut outcomes = Map::new();
        let mut count = 0;
        for outcome in Outcome::ALL {
            let Some(latencies) = results.recorder.latencies_us(operation, outcome) else {
                continue;
            };
            count += latencies.len();
            let outcome_stats = json!({
                "count": latencies.len(),
                "per_second": latencies.len() as f64 / results.duration_s,
                "latency_us": latencies_to_json(latencies),
            });
            outcomes.insert(outcome.json_key().to_owned(), outcome_stats);
        }
        if count > 0 {
            let total = json!({
                "count": count,
                "per_second": count as f64 / results.duration_s,
                "outcomes": outcomes,
            });
            operations.insert(operation.json_key().to_owned(), total);
        }
    }
    Value::Object(operations)
}

fn sample_to_json(sample: &IntervalSample) -> Value {
    let operations: Map<String, Value> = sample
        .latency_by_operation
        .iter()
        .map(|(operation, quantiles)| {
            let stats = json!({
                "ok": quantiles.sample_count,
                "p50_us": quantiles.p50_us,
                "p99_us": quantiles.p99_us,
            });
            (operation.json_key().to_owned(), stats)
        })
        .collect();
    json!({
        "at_seconds": sample.end_time_s,
        "per_second": sample.successes_per_second(),
        "answered": sample.success_count,
        "siblings": sample.sibling_read_count,
        "failed": sample.failure_count,
        "operations": operations,
    })
}

/// Builds the JSON report.
pub fn to_json(
    plan: &BenchPlan,
    load_summary: Option<&LoadSummary>,
    results: &BenchResults,
    cluster_size: usize,
) -> Value {
    let recorder = &results.recorder;
    let success_count = recorder.operation_count(Outcome::is_success);
    let operation_count = recorder.operation_count(|_| true);
    let cpu_us_per_operation =
        |cpu_s: f64| (operation_count > 0).then(|| cpu_s * 1e6 / operation_count as f64);
    let open_loop_json = results.schedule_stats.map(|schedule| {
        json!({
            "due": schedule.scheduled_count,
            "sent": operation_count,
            "unsent": {"backlog_full": schedule.dropped_count, "not_before_the_end": schedule.still_queued_count},
            "waited_us": recorder.send_delay_us().map(latencies_to_json),
        })
    });
    let servers = (!results.servers_cpu_s.is_empty()).then(|| {
        let total_s = servers_cpu_s(results);
        let processes: Vec<Value> = results
            .servers_cpu_s
            .iter()
            .map(|(pid, cpu_s)| json!({"pid": pid, "cpu_seconds": cpu_s}))
            .collect();
        json!({
            "processes": processes,
            "cpu_seconds": total_s,
            "cores": total_s.map(|total_s| mean_cores_used(total_s, results)),
            "cpu_us_per_operation": total_s.and_then(cpu_us_per_operation),
        })
    });
    json!({
        "config": config_to_json(plan),
        "loaded": load_summary.map(load_summary_to_json),
        "ended_early": results.ended_early,
        "seconds": results.duration_s,
        "total": {
            "count": operation_count,
            "answered": success_count,
            "failed": operation_count - success_count,
            "per_second": success_count as f64 / results.duration_s,
            "first_failure": recorder.first_failure,
            "retry_after_seconds": recorder.max_retry_after_s,
        },
        "operations": operations_to_json(results),
        "open_loop": open_loop_json,
        "timeline": results.timeline.iter().map(sample_to_json).collect::<Vec<_>>(),
        "client": {
            "threads": plan.threads,
            "cpu_seconds": results.client_cpu_s,
            "cores": results.client_cpu_s.map(|client_cpu_s| mean_cores_used(client_cpu_s, results)),
            "cpu_us_per_operation": results.client_cpu_s.and_then(cpu_us_per_operation),
        },
        "servers": servers,
        "notes": warnings(plan, results, cluster_size),
    })
}

#[cfg(test)]
pub(super) mod tests;
