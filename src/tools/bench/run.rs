//! The measurement phase: runs the workload on all connections and records the outcomes.
//!
//! Guarantees: every operation that starts (in an open loop: is due) between the warm-up and the
//! deadline is awaited and counted once. A run that is stopped early still produces results. The
//! timeline has one sample per second.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::HeaderValue;
use kinfold_base::clock::{SeededRng, Stopwatch};
use tokio::sync::{Semaphore, watch};

use super::backlog::{Backlog, ScheduleStats};
use super::client::{BenchClient, CallResult, ContextCache, RECONNECT_DELAY, ValuePool};
use super::key_format::KeyFormatter;
use super::pacing::ArrivalSchedule;
use super::process::{cpu_seconds, own_cpu_seconds};
use super::recorder::{LatencyRecorder, Outcome};
use super::workload::{InsertWatermark, Operation, WorkloadGenerator, WorkloadStep};
use super::{BenchError, BenchPlan, workers};

const NS_PER_US: u64 = 1_000;
const NS_PER_SECOND: u64 = 1_000_000_000;
/// Minimum length of the last interval in the throughput timeline. A shorter interval counts only
/// towards the totals, because its rate would be noisy.
const MIN_SAMPLE_SECONDS: f64 = 0.5;

/// Throughput and latency during one second of a run.
#[derive(Clone, Debug)]
pub struct IntervalSample {
    /// End of the interval, in seconds after the warm-up.
    pub end_time_s: f64,
    /// Measured length of the interval, in seconds.
    pub duration_s: f64,
    /// Number of successful operations.
    pub success_count: u64,
    pub sibling_read_count: u64,
    pub failure_count: u64,
    /// Count and latency quantiles of each operation type that succeeded.
    pub latency_by_operation: Vec<(Operation, LatencyQuantiles)>,
}

/// Sample count, median and p99 latency of one operation type.
#[derive(Clone, Copy, Debug)]
pub struct LatencyQuantiles {
    pub sample_count: u64,
    pub p50_us: u64,
    pub p99_us: u64,
}

impl IntervalSample {
    fn from_recorder(
        recorder: &LatencyRecorder,
        end_time_s: f64,
        duration_s: f64,
    ) -> IntervalSample {
        let operations = Operation::ALL.into_iter().filter_map(|operation| {
            let latencies = recorder.latencies_us(operation, Outcome::Ok)?;
            let quantiles = LatencyQuantiles {
                sample_count: latencies.len(),
                p50_us: latencies.value_at_quantile(0.5),
                p99_us: latencies.value_at_quantile(0.99),
            };
            Some((operation, quantiles))
        });
        IntervalSample {
            end_time_s,
            duration_s,
            success_count: recorder.operation_count(Outcome::is_success),
            sibling_read_count: recorder.operation_count(|outcome| outcome == Outcome::Siblings),
            failure_count: recorder.operation_count(|outcome| !outcome.is_success()),
            latency_by_operation: operations.collect(),
        }
    }

    /// Returns the successful operations per second.
    pub fn successes_per_second(&self) -> f64 {
        self.success_count as f64 / self.duration_s
    }
}

/// A progress event of a benchmark run.
#[derive(Clone, Copy, Debug)]
pub enum BenchProgress<'a> {
    WarmingUp,
    Sample(&'a IntervalSample),
}

/// Results of a benchmark run.
pub struct BenchResults {
    pub recorder: LatencyRecorder,
    pub timeline: Vec<IntervalSample>,
    /// Length of the measurement window in seconds: the requested duration, unless the run was
    /// stopped early.
    pub duration_s: f64,
    pub ended_early: bool,
    /// Counts of scheduled and unsent requests. `None` for a closed loop.
    pub schedule_stats: Option<ScheduleStats>,
    /// Length of the CPU measurement window in seconds, which lasts until the last response.
    pub cpu_window_s: f64,
    /// CPU time of the load generator, or `None` if the system does not report it.
    pub client_cpu_s: Option<f64>,
    /// PID and CPU time of each monitored process. The time is `None` if the process has exited.
    pub servers_cpu_s: Vec<(u32, Option<f64>)>,
}

struct RunState {
    plan: BenchPlan,
    stopwatch: Stopwatch,
    /// End of the warm-up. Operations that started earlier are not recorded.
    measure_from_ns: AtomicU64,
    /// No operation starts after this time.
    deadline_ns: AtomicU64,
    next_insert_key: AtomicU64,
    completed_inserts: Mutex<InsertWatermark>,
    /// Number of items that reads can choose from. The inserts of all keys in `0..item_count` have
    /// completed.
    item_count: AtomicU64,
    backlog: Backlog,
    /// One latency recorder per worker thread.
    recorders: Vec<Mutex<LatencyRecorder>>,
    connected_workers: Semaphore,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RunState {
    fn new(plan: &BenchPlan) -> Arc<Self> {
        Arc::new(RunState {
            plan: plan.clone(),
            stopwatch: Stopwatch::start(),
            measure_from_ns: AtomicU64::new(u64::MAX),
            deadline_ns: AtomicU64::new(u64::MAX),
            next_insert_key: AtomicU64::new(plan.key_count),
            completed_inserts: Mutex::new(InsertWatermark::new(plan.key_count)),
            item_count: AtomicU64::new(plan.key_count),
            backlog: Backlog::new(),
            recorders: (0..plan.threads).map(|_| Mutex::default()).collect(),
            connected_workers: Semaphore::new(0),
        })
    }

    fn is_past_deadline(&self) -> bool {
        self.stopwatch.elapsed_ns() >= self.deadline_ns.load(Ordering::Relaxed)
    }

    fn stop(&self) {
        let now_ns = self.stopwatch.elapsed_ns();
        self.deadline_ns.fetch_min(now_ns, Ordering::Relaxed);
    }

    /// Drains and merges the samples that all threads have recorded since the last call.
    fn drain_recorders(&self, spare_recorder: &mut LatencyRecorder) -> LatencyRecorder {
        let mut total = LatencyRecorder::default();
        for recorder in &self.recorders {
            // Swap in an empty recorder, so that the worker is not blocked during the merge.
            std::mem::swap(&mut *lock(recorder), spare_recorder);
            total.merge(spare_recorder);
            spare_recorder.clear();
        }
        total
    }
}

/// Runs the workload on one connection.
struct Worker {
    run_state: Arc<RunState>,
    client: BenchClient,
    generator: WorkloadGenerator,
    context_cache: Arc<Mutex<ContextCache>>,
    /// Index of this worker's thread in the list of recorders.
    thread_index: usize,
}

impl Worker {
    async fn run_closed_loop(&mut self) {
        while !self.run_state.is_past_deadline() {
            let start_ns = self.run_state.stopwatch.elapsed_ns();
            self.run_next_operation(start_ns).await;
        }
    }

    async fn run_open_loop(&mut self) {
        let run_state = self.run_state.clone();
        while let Some(due_ns) = run_state.backlog.pop().await {
            let measure_from_ns = run_state.measure_from_ns.load(Ordering::Relaxed);
            let now_ns = run_state.stopwatch.elapsed_ns();
            if due_ns >= measure_from_ns {
                let delay_ns = now_ns.saturating_sub(due_ns);
                lock(&run_state.recorders[self.thread_index])
                    .record_send_delay(delay_ns / NS_PER_US);
            } else if now_ns >= measure_from_ns {
                // Drop requests left over from the warm-up, which would delay the measured ones.
                continue;
            }
            self.run_next_operation(due_ns).await;
        }
    }

    /// Runs the next operation. Latency is measured from `start_ns`, which in an open loop is the
    /// scheduled send time.
    async fn run_next_operation(&mut self, start_ns: u64) {
        let item_count = self.run_state.item_count.load(Ordering::Relaxed);
        if self.run_state.plan.batch_size > 1 {
            return self.run_batch(item_count, start_ns).await;
        }
        let step = self.generator.next(item_count);
        let reply = match step.operation {
            Operation::Read => self.read(step, start_ns).await,
            Operation::Update => self.update(step, start_ns).await,
            Operation::Insert => self.insert(start_ns).await,
            Operation::Scan => {
                let reply = self.client.list(step.key, step.scan_length).await;
                self.record(Operation::Scan, reply.outcome, start_ns, &reply);
                reply
            }
            Operation::ReadModifyWrite => self.read_modify_write(step, start_ns).await,
            Operation::ReadForContext => {
                unreachable!("context reads are only issued as part of an update")
            }
        };
        if reply.is_connect_error() {
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Reads or inserts one batch of items.
    async fn run_batch(&mut self, readable_item_count: u64, start_ns: u64) {
        let run_state = self.run_state.clone();
        let batch_size = run_state.plan.batch_size;
        let is_write = run_state.plan.workload.has_writes();
        let (operation, reply, item_count) = if is_write {
            let first_key = run_state.next_insert_key.fetch_add(batch_size, Ordering::Relaxed);
            let reply = self.client.send_batch(first_key..first_key + batch_size, true).await;
            (Operation::Insert, reply, batch_size)
        } else {
            // Deduplicate the sampled item keys, because a batch must not contain a key twice.
            let keys: BTreeSet<u64> =
                (0..batch_size).map(|_| self.generator.next(readable_item_count).key).collect();
            let item_count = keys.len() as u64;
            let reply = self.client.send_batch(keys.into_iter(), false).await;
            (Operation::Read, reply, item_count)
        };
        self.record_n(operation, reply.outcome, start_ns, &reply, item_count);
        if reply.is_connect_error() {
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    fn record(&self, operation: Operation, outcome: Outcome, start_ns: u64, reply: &CallResult) {
        self.record_n(operation, outcome, start_ns, reply, 1);
    }

    fn record_n(
        &self,
        operation: Operation,
        outcome: Outcome,
        start_ns: u64,
        reply: &CallResult,
        count: u64,
    ) {
        if start_ns < self.run_state.measure_from_ns.load(Ordering::Relaxed) {
            return;
        }
        let latency_ns = self.run_state.stopwatch.elapsed_ns().saturating_sub(start_ns);
        let mut recorder = lock(&self.run_state.recorders[self.thread_index]);
        recorder.record_n(operation, outcome, latency_ns / NS_PER_US, count);
        if !outcome.is_success() {
            recorder.max_retry_after_s = recorder.max_retry_after_s.max(reply.retry_after_s);
            recorder.record_failure(|| reply.error_message());
        }
    }

    fn cache_context(&self, key: u64, context: Option<&HeaderValue>) {
        if let Some(context) = context {
            lock(&self.context_cache).insert(key, context);
        }
    }

    async fn read(&mut self, step: WorkloadStep, start_ns: u64) -> CallResult {
        let reply = self.client.read(step.key).await;
        self.record(Operation::Read, reply.outcome, start_ns, &reply);
        self.cache_context(step.key, reply.context.as_ref());
        reply
    }

    /// Overwrites an item using its cached causal context. On a cache miss, first reads the item
    /// and records that read separately. A blind write (sent without a context) evicts the cached
    /// context, so that the next update resolves the resulting siblings.
    async fn update(&mut self, step: WorkloadStep, start_ns: u64) -> CallResult {
        let mut start_ns = start_ns;
        let mut context = None;
        if step.is_blind_write {
            lock(&self.context_cache).remove(step.key);
        } else {
            context = lock(&self.context_cache).get(step.key);
            if context.is_none() {
                let sent_ns = self.run_state.stopwatch.elapsed_ns();
                let read_result = self.client.read(step.key).await;
                self.record(Operation::ReadForContext, read_result.outcome, start_ns, &read_result);
                if !read_result.outcome.is_success() {
                    self.record(Operation::Update, read_result.outcome, start_ns, &read_result);
                    return read_result;
                }
                // Exclude the causal context read from the update's latency, while still counting
                // any earlier queueing delay.
                start_ns += self.run_state.stopwatch.elapsed_ns() - sent_ns;
                context = read_result.context;
            }
        }
        let reply = self.client.write(step.key, context).await;
        self.record(Operation::Update, reply.outcome, start_ns, &reply);
        match reply.outcome {
            Outcome::Ok if !step.is_blind_write => {
                self.cache_context(step.key, reply.context.as_ref())
            }
            Outcome::Ok => {}
            // Evict the cached causal context after a failed write: the item may have siblings that
            // the context does not cover.
            _ => lock(&self.context_cache).remove(step.key),
        }
        reply
    }

    async fn insert(&mut self, start_ns: u64) -> CallResult {
        let run_state = self.run_state.clone();
        let key = run_state.next_insert_key.fetch_add(1, Ordering::Relaxed);
        let reply = self.client.write(key, None).await;
        self.record(Operation::Insert, reply.outcome, start_ns, &reply);
        // Mark the insert as completed even if it failed. Otherwise the contiguous range of
        // readable keys would stop growing at this key.
        let readable_item_count = lock(&run_state.completed_inserts).complete(key);
        run_state.item_count.fetch_max(readable_item_count, Ordering::Relaxed);
        reply
    }

    async fn read_modify_write(&mut self, step: WorkloadStep, start_ns: u64) -> CallResult {
        let read_result = self.client.read(step.key).await;
        if !read_result.outcome.is_success() {
            self.record(Operation::ReadModifyWrite, read_result.outcome, start_ns, &read_result);
            return read_result;
        }
        let context = read_result.context.filter(|_| !step.is_blind_write);
        let reply = self.client.write(step.key, context).await;
        // Record a separate outcome if the read returned siblings, because such responses are
        // larger and need conflict resolution.
        let outcome = match (reply.outcome, read_result.outcome) {
            (Outcome::Ok, Outcome::Siblings) => Outcome::Siblings,
            (outcome, _) => outcome,
        };
        self.record(Operation::ReadModifyWrite, outcome, start_ns, &reply);
        reply
    }
}

/// Spawns one worker per connection. Each connects, waits for the start signal and runs until the
/// deadline.
fn spawn_workers(
    run_state: &Arc<RunState>,
    start_receiver: &watch::Receiver<bool>,
) -> tokio::task::JoinSet<Result<(), BenchError>> {
    let plan = &run_state.plan;
    let formatter = Arc::new(KeyFormatter::new(
        &plan.table,
        plan.has_sort_keys,
        &plan.query_string,
        plan.key_count,
        &plan.run_id,
    ));
    let values = ValuePool::new(plan.value_bytes, plan.seed);
    let shared_contexts =
        Arc::new(Mutex::new(ContextCache::with_slots(plan.context_cache_capacity())));
    let (run_state, start_receiver) = (run_state.clone(), start_receiver.clone());
    workers::spawn(plan.threads, plan.connections, move |connection_index| {
        let run_state = run_state.clone();
        let (formatter, values, shared_contexts) =
            (formatter.clone(), values.clone(), shared_contexts.clone());
        let mut start_receiver = start_receiver.clone();
        async move {
            let plan = &run_state.plan;
            // Mix the seed, so that runs with adjacent seeds do not share per-connection seeds.
            let seed =
                SeededRng::from_seed(plan.seed ^ ((connection_index as u64 + 1) << 32)).next_u64();
            let context_cache = if plan.shares_contexts {
                shared_contexts
            } else {
                Arc::new(Mutex::new(ContextCache::with_slots(plan.context_cache_capacity())))
            };
            let (node, authorization) = (plan.server(connection_index), plan.authorization.clone());
            let client =
                BenchClient::open(node, authorization, formatter, values, plan.timeout, seed)
                    .await
                    .map_err(|error| BenchError::Unreachable(error.to_string()))?;
            let mut worker = Worker {
                client,
                generator: WorkloadGenerator::new(
                    plan.workload,
                    plan.distribution,
                    plan.key_count,
                    plan.blind_write_ratio,
                    seed,
                ),
                context_cache,
                thread_index: connection_index % plan.threads,
                run_state: run_state.clone(),
            };
            run_state.connected_workers.add_permits(1);
            if start_receiver.wait_for(|start_receiver| *start_receiver).await.is_err() {
                // The run was aborted before it started.
                return Ok(());
            }
            match plan.rate {
                None => worker.run_closed_loop().await,
                Some(_) => worker.run_open_loop().await,
            }
            Ok(())
        }
    })
}

/// Fails unless the CPU time of every given process can be read.
pub fn check_pids(pids: &[u32]) -> Result<(), BenchError> {
    pids.iter().try_for_each(|pid| match cpu_seconds(*pid) {
        Ok(_) => Ok(()),
        Err(source) => Err(BenchError::Pid { pid: *pid, source }),
    })
}

/// CPU times of the client and the monitored servers at one instant.
struct CpuSnapshot {
    at_ns: u64,
    client_cpu_s: Option<f64>,
    /// CPU time of each monitored process, in the order of the PIDs in `BenchPlan`. `None` if the
    /// process has exited.
    servers_cpu_s: Vec<Option<f64>>,
}

impl CpuSnapshot {
    fn read(run_state: &RunState) -> CpuSnapshot {
        let servers_cpu_s = run_state.plan.monitored_pids.iter().map(|pid| cpu_seconds(*pid).ok());
        CpuSnapshot {
            at_ns: run_state.stopwatch.elapsed_ns(),
            client_cpu_s: own_cpu_seconds(),
            servers_cpu_s: servers_cpu_s.collect(),
        }
    }
}

fn cpu_delta_s(begin_s: Option<f64>, end_s: Option<f64>) -> Option<f64> {
    Some(end_s? - begin_s?)
}

/// Accumulates the totals and the per-second timeline of a run.
struct SampleCollector {
    total: LatencyRecorder,
    timeline: Vec<IntervalSample>,
    spare_recorder: LatencyRecorder,
    last_sample_ns: u64,
}

impl SampleCollector {
    fn new(measure_from_ns: u64) -> Self {
        SampleCollector {
            total: LatencyRecorder::default(),
            timeline: Vec::new(),
            spare_recorder: LatencyRecorder::default(),
            last_sample_ns: measure_from_ns,
        }
    }

    fn take_sample(
        &mut self,
        run_state: &RunState,
        measure_from_ns: u64,
        min_duration_s: f64,
    ) -> Option<&IntervalSample> {
        let now_ns = run_state.stopwatch.elapsed_ns();
        let recorder = run_state.drain_recorders(&mut self.spare_recorder);
        self.total.merge(&recorder);
        let ns_to_seconds = |ns: u64| ns as f64 / NS_PER_SECOND as f64;
        let duration_s = ns_to_seconds(now_ns.saturating_sub(self.last_sample_ns));
        self.last_sample_ns = now_ns;
        if duration_s < min_duration_s {
            return None;
        }
        let at_s = ns_to_seconds(now_ns.saturating_sub(measure_from_ns));
        self.timeline.push(IntervalSample::from_recorder(&recorder, at_s, duration_s));
        self.timeline.last()
    }
}

/// Runs the measurement phase and calls `on_progress` once per second. Ends early if `stop`
/// resolves.
pub async fn run(
    plan: &BenchPlan,
    on_progress: &mut dyn FnMut(BenchProgress<'_>),
    stop: impl Future<Output = ()>,
) -> Result<BenchResults, BenchError> {
    let run_state = RunState::new(plan);
    let (start_signal, start_receiver) = watch::channel(false);
    let mut workers = spawn_workers(&run_state, &start_receiver);
    let result = run_measurement(&run_state, &start_signal, &mut workers, on_progress, stop).await;
    if result.is_err() {
        // Stop the remaining workers, whose results are no longer needed.
        run_state.stop();
    }
    result
}

/// Waits until every connection is open.
async fn wait_for_connections(
    run_state: &RunState,
    workers: &mut tokio::task::JoinSet<Result<(), BenchError>>,
) -> Result<(), BenchError> {
    let connection_count = u32::try_from(run_state.plan.connections).unwrap_or(u32::MAX);
    tokio::select! {
        result = workers::join_all(workers) => result.and(Err(BenchError::NoOperationsStarted)),
        permits = run_state.connected_workers.acquire_many(connection_count) => {
            permits.expect("the semaphore is never closed").forget();
            Ok(())
        }
    }
}

/// Spawns the thread that schedules open-loop requests. Returns `None` for a closed loop.
fn spawn_pacer(
    run_state: &Arc<RunState>,
    start_ns: u64,
    measure_from_ns: u64,
) -> Option<tokio::task::JoinHandle<ScheduleStats>> {
    run_state.plan.rate.map(|rate| {
        let run_state = run_state.clone();
        let schedule = ArrivalSchedule::new(
            rate.arrival_process,
            rate.requests_per_second,
            run_state.plan.seed,
        );
        tokio::task::spawn_blocking(move || {
            let deadline_ns = || run_state.deadline_ns.load(Ordering::Relaxed);
            run_state.backlog.run_pacer(
                schedule,
                run_state.stopwatch,
                start_ns,
                measure_from_ns,
                &deadline_ns,
            )
        })
    })
}

async fn run_measurement(
    run_state: &Arc<RunState>,
    start_signal: &watch::Sender<bool>,
    workers: &mut tokio::task::JoinSet<Result<(), BenchError>>,
    on_progress: &mut dyn FnMut(BenchProgress<'_>),
    stop: impl Future<Output = ()>,
) -> Result<BenchResults, BenchError> {
    let plan = &run_state.plan;
    wait_for_connections(run_state, workers).await?;
    let to_nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    let start_ns = run_state.stopwatch.elapsed_ns();
    let measure_from_ns = start_ns.saturating_add(to_nanos(plan.warmup));
    let planned_end_ns = measure_from_ns.saturating_add(to_nanos(plan.duration));
    run_state.measure_from_ns.store(measure_from_ns, Ordering::Relaxed);
    run_state.deadline_ns.store(planned_end_ns, Ordering::Relaxed);
    start_signal.send_replace(true);
    let pacer = spawn_pacer(run_state, start_ns, measure_from_ns);
    let mut cpu_at_start = CpuSnapshot::read(run_state);
    let mut collector = SampleCollector::new(measure_from_ns);
    let mut stop = std::pin::pin!(stop);
    let mut ended_early = false;
    let mut next_sample_ns = measure_from_ns;
    if start_ns < measure_from_ns {
        on_progress(BenchProgress::WarmingUp);
    }
    loop {
        let now_ns = run_state.stopwatch.elapsed_ns();
        tokio::select! {
            result = workers::join_all(workers) => {
                result?;
                break;
            }
            () = &mut stop, if !ended_early => {
                ended_early = true;
                run_state.stop();
            }
            () = tokio::time::sleep(Duration::from_nanos(next_sample_ns.saturating_sub(now_ns))) => {
                if next_sample_ns == measure_from_ns {
                    cpu_at_start = CpuSnapshot::read(run_state);
                } else if let Some(sample) = collector.take_sample(run_state, measure_from_ns, 0.0) {
                    on_progress(BenchProgress::Sample(sample));
                }
                next_sample_ns += NS_PER_SECOND;
            }
        }
    }
    if let Some(sample) = collector.take_sample(run_state, measure_from_ns, MIN_SAMPLE_SECONDS) {
        on_progress(BenchProgress::Sample(sample));
    }
    let schedule_stats = match pacer {
        None => None,
        Some(pacer) => Some(pacer.await?),
    };
    let deadline_ns = run_state.deadline_ns.load(Ordering::Relaxed);
    let cpu_at_end = CpuSnapshot::read(run_state);
    let server_cpu_pairs = cpu_at_start.servers_cpu_s.iter().zip(&cpu_at_end.servers_cpu_s);
    let servers_cpu_s = server_cpu_pairs.map(|(begin_s, end_s)| cpu_delta_s(*begin_s, *end_s));
    Ok(BenchResults {
        recorder: collector.total,
        timeline: collector.timeline,
        duration_s: deadline_ns.saturating_sub(measure_from_ns) as f64 / NS_PER_SECOND as f64,
        ended_early,
        schedule_stats,
        cpu_window_s: cpu_at_end.at_ns.saturating_sub(cpu_at_start.at_ns) as f64
            / NS_PER_SECOND as f64,
        client_cpu_s: cpu_delta_s(cpu_at_start.client_cpu_s, cpu_at_end.client_cpu_s),
        servers_cpu_s: plan.monitored_pids.iter().copied().zip(servers_cpu_s).collect(),
    })
}
