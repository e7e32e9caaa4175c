//! Metrics of the background jobs that have unfinished work on this node.

use kinfold_protocol::jobs::JobStatus;

use super::{MetricFamily, MetricSamples};

/// Converts the status of a node's jobs to metric families.
pub fn job_metrics(jobs: &[JobStatus]) -> [MetricFamily; 3] {
    let family = |name, help, value: fn(&JobStatus) -> Option<f64>| {
        let samples = jobs.iter().filter(|job| job.state.is_active()).filter_map(|job| {
            // Prometheus reserves the label `job`.
            Some((vec![("task", job.name.clone()), ("subject", job.subject.clone())], value(job)?))
        });
        MetricFamily { name, help, samples: MetricSamples::Gauge(samples.collect()) }
    };
    [
        family("kinfold_job_progress_ratio", "Completed part of a job's work", |job| {
            job.progress.map(|progress| progress.done as f64 / progress.total.max(1) as f64)
        }),
        family("kinfold_job_remaining_seconds", "Estimated time until a job is done", |job| {
            job.remaining_seconds.map(|seconds| seconds as f64)
        }),
        family("kinfold_job_stalled_seconds", "Time for which a job has made no progress", |job| {
            Some(job.stalled_seconds as f64)
        }),
    ]
}
