//! Draws how long the work of a node's threads takes, and where they are preempted.

use std::rc::Rc;
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use kinfold_base::simulated;
use kinfold_node::host::{self, Delay, DelayCause, Scheduler};
use kinfold_reconcile::wasm::{WorkerStep, simulate_workers};

/// The longest compilation of a run: from cached code, of a small module, or on a busy machine.
const MAX_COMPILATION_MS: [u64; 3] = [20, 500, 3_000];
/// The longest handoff to or from another thread. Several in a row still fit a request timeout.
const MAX_HANDOFF_MS: u64 = 64;
/// The longest preemption, about one time slice. Longer stalls are faults.
const MAX_PREEMPTION_MS: u64 = 8;
/// How often a run preempts threads. Zero stands for a single serving thread.
const PREEMPTION_PERCENTS: [u64; 4] = [0, 2, 10, 30];
/// How many times all runnable tasks can overtake a thread while no time passes.
const MAX_YIELDS: u64 = 4;

/// The machines of one run.
struct RandomScheduler {
    max_compilation_ms: u64,
    preemption_percent: u64,
}

impl Scheduler for RandomScheduler {
    fn is_multi_threaded(&self) -> bool {
        self.preemption_percent > 0
    }

    fn delay(&self, cause: DelayCause) -> Option<Delay> {
        match cause {
            DelayCause::Blocking => Some(handoff()),
            DelayCause::Compilation => Some(sleep_up_to(self.max_compilation_ms)),
            DelayCause::Preemption if random(100) >= self.preemption_percent => None,
            DelayCause::Preemption if random(2) == 0 => Some(yield_to_others()),
            DelayCause::Preemption => Some(sleep_up_to(MAX_PREEMPTION_MS)),
        }
    }
}

/// Schedules the nodes of the run that starts on this thread.
pub fn install(seed: u64) {
    let mut rng = SeededRng::from_seed(seed);
    let mut choose = |values: &[u64]| values[rng.next_u64() as usize % values.len()];
    host::set_scheduler(Some(Rc::new(RandomScheduler {
        max_compilation_ms: choose(&MAX_COMPILATION_MS),
        preemption_percent: choose(&PREEMPTION_PERCENTS),
    })));
    let allows_inline_calls = rng.next_u64().is_multiple_of(2);
    simulate_workers(schedule_worker, allows_inline_calls);
}

fn schedule_worker(step: WorkerStep) {
    tokio::spawn(async move {
        handoff().await;
        step();
    });
}

fn handoff() -> Delay {
    match random(20) {
        0 => sleep_up_to(MAX_HANDOFF_MS),
        1..=5 => sleep_up_to(1),
        _ => yield_to_others(),
    }
}

fn sleep_up_to(max_ms: u64) -> Delay {
    Box::pin(tokio::time::sleep(Duration::from_millis(1 + random(max_ms))))
}

fn yield_to_others() -> Delay {
    Box::pin(async {
        for _ in 0..random(MAX_YIELDS + 1) {
            tokio::task::yield_now().await;
        }
    })
}

fn random(bound: u64) -> u64 {
    simulated::next_seed().expect("a node runs in a simulated process") % bound
}
