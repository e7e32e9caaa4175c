//! Tests the text and JSON reports with a synthetic run.

use super::*;
use crate::keys::Distribution;
use crate::pacing::ArrivalProcess;
use crate::recorder::LatencyRecorder;
use crate::workload::Workload;
use crate::{OpenLoopRate, ScheduleStats};
use std::time::Duration;

/// Returns a synthetic open-loop run that exercises every part of a report.
pub fn example_run() -> (BenchPlan, BenchResults) {
    let plan = BenchPlan {
        servers: vec![DialTarget::plain("n:1"), DialTarget::plain("n:2")],
        authorization: None,
        table: "t<1>".to_owned(),
        has_sort_keys: false,
        query_string: String::new(),
        workload: Workload::A,
        batch_size: 1,
        distribution: Distribution::Zipfian,
        key_count: 10_000,
        value_bytes: 900,
        connections: 4,
        threads: 1,
        duration: Duration::from_secs(10),
        warmup: Duration::ZERO,
        rate: Some(OpenLoopRate {
            requests_per_second: 50.0,
            arrival_process: ArrivalProcess::Even,
        }),
        blind_write_ratio: 0.0,
        shares_contexts: false,
        seed: 1,
        run_id: "r".to_owned(),
        timeout: Duration::from_secs(1),
        monitored_pids: vec![1, 2],
    };
    let mut recorder = LatencyRecorder::default();
    for latency_us in 1..=200 {
        recorder.record(Operation::Read, Outcome::Ok, latency_us);
        recorder.record_send_delay(5_000);
    }
    recorder.record(Operation::Read, Outcome::Siblings, 7);
    recorder.record(Operation::ReadForContext, Outcome::Ok, 7);
    recorder.record(Operation::Update, Outcome::Overloaded, 9);
    recorder.max_retry_after_s = 3;
    recorder.record_failure(|| "too much".to_owned());
    let results = BenchResults {
        recorder,
        timeline: Vec::new(),
        duration_s: 10.0,
        ended_early: true,
        schedule_stats: Some(ScheduleStats {
            scheduled_count: 500,
            dropped_count: 290,
            still_queued_count: 8,
        }),
        cpu_window_s: 10.0,
        client_cpu_s: Some(9.5),
        servers_cpu_s: vec![(1, Some(2.0)), (2, None)],
    };
    (plan, results)
}

#[test]
fn text_report_has_all_rows_and_warnings() {
    let (plan, results) = example_run();
    let report = to_text(&plan, &results, 3);
    let rows: Vec<Vec<&str>> =
        report.rows.iter().map(|row| row.iter().take(4).map(String::as_str).collect()).collect();
    assert_eq!(
        rows,
        [
            ["read", "ok", "200", "20.0"],
            ["", "siblings (300)", "1", "0.1"],
            ["update", "overloaded (503)", "1", "0.1"],
            ["read for context", "ok", "1", "0.1"],
        ]
    );
    assert!(report.rows.iter().all(|row| row.len() == report.column_names.len()));
    let text = [&report.heading, &report.summary_lines.join("\n")].map(String::as_str).join("\n");
    for expected in [
        "ended early",
        "open loop, 50.0 per second (even)",
        "20.1 operations per second completed, 1 failed",
        "500 requests, of which 298 were never sent",
        "waited   5.00 ms (p50)",
        "0.95 cores, in 1 thread",
        "1: 0.20 cores, 2: exited",
        "first error: too much",
        "--threads 2",
        "only 2 of 3 nodes",
        "Retry-After of 3 s",
        "290 requests were not sent because 65,536 were already queued",
        "no connection was free",
    ] {
        assert!(text.contains(expected), "{expected:?} is not in\n{text}");
    }
}

#[test]
fn json_report_has_counts_and_latencies() {
    let (plan, results) = example_run();
    let report = to_json(&plan, None, &results, 3);
    assert_eq!(report["total"]["count"], 202);
    assert_eq!(report["total"]["failed"], 1);
    assert_eq!(report["operations"]["read"]["count"], 201);
    assert_eq!(report["operations"]["read_for_context"]["count"], 1);
    let success_latency = &report["operations"]["read"]["outcomes"]["ok"]["latency_us"];
    assert_eq!((&success_latency["p50"], &success_latency["max"]), (&json!(100), &json!(200)));
    assert_eq!(
        report["open_loop"]["unsent"],
        json!({"backlog_full": 290, "not_before_the_end": 8})
    );
    assert_eq!(report["servers"]["processes"][1]["cpu_seconds"], Value::Null);
    assert_eq!(report["servers"]["cpu_us_per_operation"], Value::Null);
    assert_eq!(report["ended_early"], true);
}

#[test]
fn durations_have_three_significant_digits_and_unit() {
    for (duration_us, text) in [
        (0.0, "0 µs"),
        (7.0, "7 µs"),
        (7.25, "7.25 µs"),
        (52.34, "52.3 µs"),
        (999.0, "999 µs"),
        (999.6, "1.00 ms"),
        (1_234.0, "1.23 ms"),
        (12_345.0, "12.3 ms"),
        (123_456.0, "123 ms"),
        (999_499.0, "999 ms"),
        (999_500.0, "1.00 s"),
        (12_000_000.0, "12.0 s"),
    ] {
        assert_eq!(format_duration(duration_us), text, "{duration_us}");
    }
}

#[test]
fn numbers_have_thousands_separators_and_rates_are_rounded() {
    for (number, text) in [(0, "0"), (999, "999"), (1_000, "1,000")] {
        assert_eq!(format_thousands(number), text);
    }
    assert_eq!(format_rate(0.52), "0.5");
    assert_eq!(format_rate(41_234.6), "41,235");
}
