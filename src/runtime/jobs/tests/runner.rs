//! Tests the runner's scheduling with jobs that follow a script.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use kinfold_protocol::jobs::MAX_REPORTED_JOBS;
use tokio::time::Instant;

use super::*;
use crate::{Job, JobProgress, Policy, Runner, Step};

/// The subject and the start time of each step.
type StepLog = Arc<Mutex<Vec<(String, Instant)>>>;

/// A job whose subject is its script. Each step takes a second, and one character of the script.
struct Scripted(Vec<String>, StepLog);

impl Job for Scripted {
    const NAME: &'static str = "scripted";
    const POLICY: Policy = Policy { is_leader_only: false, throttle_factor: 1, ..Policy::DEFAULT };
    type Target = String;
    type State = u64;

    fn targets(&self) -> BTreeMap<String, String> {
        assert!(!self.0.is_empty(), "planted panic");
        self.0.iter().map(|script| (script.clone(), script.clone())).collect()
    }

    async fn step(&self, script: &String, done: &mut u64) -> anyhow::Result<Step> {
        let number = self.1.lock().unwrap().iter().filter(|(other, _)| other == script).count();
        self.1.lock().unwrap().push((script.clone(), Instant::now()));
        sleep(Duration::from_secs(1)).await;
        match script.chars().nth(number) {
            Some('e') => anyhow::bail!("{}", "€".repeat(1_000)),
            Some('p') => panic!("planted panic"),
            Some('h') => std::future::pending().await,
            Some('b') => return Ok(Step::Blocked("blocked".to_owned())),
            Some(_) => *done += 1,
            None => return Ok(Step::Done),
        }
        Ok(Step::Continue)
    }

    fn progress(&self, script: &String, done: &u64) -> Option<JobProgress> {
        Some(JobProgress { done: *done, total: script.len() as u64 })
    }
}

async fn start(
    scripts: impl IntoIterator<Item = impl ToString>,
) -> (MemoryCluster, Runner, StepLog) {
    let cluster = MemoryCluster::start(Setup { names: vec!["a"], ..Setup::default() }).await;
    let (mut runner, log) = (Runner::new(&cluster.nodes[0]), StepLog::default());
    runner
        .add(Scripted(scripts.into_iter().map(|script| script.to_string()).collect(), log.clone()));
    (cluster, runner, log)
}

/// Returns the time between the end of each step and the start of the next one.
fn pauses_ms(log: &StepLog) -> Vec<u128> {
    log.lock()
        .unwrap()
        .windows(2)
        .map(|steps| (steps[1].1 - steps[0].1).as_millis() - 1_000)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn subjects_take_turns_and_share_the_throttle() {
    let _simulation = enter_simulation(0);
    let (cluster, _runner, log) = start(["..........", "----------"]).await;
    let (_, job) = cluster.wait_for_job("scripted", |job| job.steps == 4).await;
    assert_eq!(job.remaining_seconds, Some(6 * 4));
    assert_eq!(pauses_ms(&log), [1_000; 6]);
    assert!(log.lock().unwrap().windows(2).all(|steps| steps[0].0 != steps[1].0));
}

#[tokio::test(start_paused = true)]
async fn failed_and_blocked_steps_back_off_and_count_as_stalled() {
    let _simulation = enter_simulation(0);
    let (cluster, _runner, log) = start(["eeeebbbb.e"]).await;
    let (_, job) = cluster.wait_for_job("scripted", |job| job.stalled_seconds == 20).await;
    assert_eq!((job.state, job.last_error.as_deref()), (JobState::Waiting, Some("blocked")));
    let (_, job) = cluster.wait_for_job("scripted", |job| job.state == JobState::Done).await;
    assert_eq!((job.stalled_seconds, job.last_error), (0, Some("€".repeat(333))));
    assert_eq!(pauses_ms(&log), [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000, 1_000, 100]);
    let metric = r#"kinfold_background_failures_total{task="scripted"} 2"#;
    assert!(cluster.nodes[0].exporter.render().contains(metric));
}

#[tokio::test(start_paused = true)]
async fn state_survives_an_error_but_not_a_panic_or_a_hung_step() {
    let _simulation = enter_simulation(0);
    for (script, done, error) in
        [("..e.", 3, "€"), ("..p.", 1, "panicked"), ("..h.", 1, "took over")]
    {
        let (cluster, _runner, _) = start([script]).await;
        let (_, job) = cluster.wait_for_job("scripted", |job| job.steps == 3).await;
        assert_eq!(job.progress, Some(JobProgress { done, total: 4 }));
        assert!(job.last_error.is_some_and(|text| text.contains(error)), "{script}");
    }
    // Without scripts, the job panics when it lists its targets.
    let (cluster, _runner, _) = start([""; 0]).await;
    let (_, job) = cluster.wait_for_job("scripted", |job| job.stalled_seconds == 1).await;
    assert_eq!(job.state, JobState::Failing);
}

#[tokio::test(start_paused = true)]
async fn status_is_bounded_and_shutdown_cancels_all_steps() {
    let _simulation = enter_simulation(0);
    let (cluster, _runner, log) = start(0..=MAX_REPORTED_JOBS).await;
    sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.nodes[0].diagnostics.local_jobs().len(), MAX_REPORTED_JOBS);
    cluster.nodes[0].begin_shutdown();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(
        (cluster.nodes[0].diagnostics.local_jobs().len(), log.lock().unwrap().len()),
        (0, 1)
    );
}

/// A job with 500 subjects, which counts how often they are listed.
struct ManySubjects(Arc<Mutex<u32>>);

impl Job for ManySubjects {
    const NAME: &'static str = "many_subjects";
    const POLICY: Policy =
        Policy { is_leader_only: false, caches_targets: true, ..Policy::DEFAULT };
    type Target = ();
    type State = ();

    fn targets(&self) -> BTreeMap<String, ()> {
        *self.0.lock().unwrap() += 1;
        (0..500).map(|number| (number.to_string(), ())).collect()
    }

    async fn step(&self, (): &(), (): &mut ()) -> anyhow::Result<Step> {
        Ok(Step::Done)
    }
}

#[tokio::test(start_paused = true)]
async fn cached_targets_are_listed_rarely_unless_a_table_changes() {
    let _simulation = enter_simulation(0);
    let ((cluster, mut runner, _), count) = (start([""]).await, Arc::new(Mutex::new(0)));
    runner.add(ManySubjects(count.clone()));
    sleep(Duration::from_secs(15)).await;
    assert_eq!(*count.lock().unwrap(), 2);
    cluster.set_table("new", Default::default()).await;
    sleep(Duration::from_millis(300)).await;
    assert_eq!(*count.lock().unwrap(), 3);
}
