//! Microbenchmarks of the components of a put and a get: sibling merges, context tokens, frames,
//! rows, the store, the ring and the protocol state machines.
//!
//! They measure the CPU time of all threads instead of wall time, because CPU efficiency is the
//! goal and other processes do not distort it. Disk waits are not included.
//!
//! `cargo bench --features bench --bench parts` runs all of them in a few minutes; an argument (`--
//! sync`) filters by name. Criterion reports the change from the previous run. The `instructions`
//! benchmark, which the long test tier runs, counts instructions for the same scenarios, because
//! times are not comparable across machines.

use std::time::Duration;

use criterion::Criterion;
use criterion::measurement::Measurement;
use kinfold_store::sqlite::Durability;

use scenarios::Scenario;
use scenarios::cpu_time::CpuTime;

mod scenarios;

const MEASUREMENT_TIME: Duration = Duration::from_secs(2);
const WARM_UP_TIME: Duration = Duration::from_millis(500);
/// Samples per benchmark. Criterion requires at least ten.
const SAMPLE_COUNT: usize = 30;

fn main() {
    // `cargo test` also runs benchmarks, but without `--bench`; do nothing then.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let mut criterion = Criterion::default()
        .with_measurement(CpuTime::new())
        .sample_size(SAMPLE_COUNT)
        .warm_up_time(WARM_UP_TIME)
        .measurement_time(MEASUREMENT_TIME)
        .configure_from_args();
    let mut scenarios = scenarios::instruction_count_scenarios();
    scenarios.extend(scenarios::protocol::ring_scenarios());
    // Add sequential puts only with `Durability::Commit`: the list already contains the
    // `Durability::Os` variant.
    scenarios.push(scenarios::storage::put_scenario(Durability::Commit, 1));
    for concurrency in [8, 64] {
        for durability in [Durability::Os, Durability::Commit] {
            scenarios.push(scenarios::storage::put_scenario(durability, concurrency));
        }
    }
    for scenario in scenarios {
        measure(&mut criterion, scenario);
    }
    criterion.final_summary();
}

/// Benchmarks a scenario with Criterion, one batch at a time.
fn measure(criterion: &mut Criterion<CpuTime>, mut scenario: Scenario) {
    let name = scenario.name.clone();
    criterion.bench_function(&name, |bencher| {
        bencher.iter_custom(|iterations| {
            let mut remaining = iterations as usize;
            let cpu_time = CpuTime::new();
            let mut total = cpu_time.zero();
            while remaining > 0 {
                let batch = remaining.min(scenario.batch_size);
                scenario.run(batch, &mut |work| {
                    let start = cpu_time.start();
                    work();
                    total += cpu_time.end(start);
                });
                remaining -= batch;
            }
            total
        });
    });
}
