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
use kinfold::store::sqlite::Durability;

use scenes::Scene;
use scenes::processor::Processor;

mod scenes;

const MEASURED: Duration = Duration::from_secs(2);
const WARM_UP: Duration = Duration::from_millis(500);
/// Samples per benchmark. Criterion requires at least ten.
const SAMPLES: usize = 30;

fn main() {
    // `cargo test` also runs benchmarks, but without `--bench`; do nothing then.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    let mut criterion = Criterion::default()
        .with_measurement(Processor::new())
        .sample_size(SAMPLES)
        .warm_up_time(WARM_UP)
        .measurement_time(MEASURED)
        .configure_from_args();
    let mut scenes = scenes::counted();
    scenes.extend(scenes::protocol::ring_scenes());
    // Sequential puts with `Durability::Os` are already among the instruction-counted scenarios.
    scenes.push(scenes::storage::puts(Durability::Commit, 1));
    for at_once in [8, 64] {
        for durability in [Durability::Os, Durability::Commit] {
            scenes.push(scenes::storage::puts(durability, at_once));
        }
    }
    for scene in scenes {
        measure(&mut criterion, scene);
    }
    criterion.final_summary();
}

/// Benchmarks a scenario with Criterion, one batch at a time.
fn measure(criterion: &mut Criterion<Processor>, mut scene: Scene) {
    let name = scene.name.clone();
    criterion.bench_function(&name, |bencher| {
        bencher.iter_custom(|times| {
            let mut left = times as usize;
            let processor = Processor::new();
            let mut spent = processor.zero();
            while left > 0 {
                let batch = left.min(scene.batch);
                scene.run(batch, &mut |work| {
                    let begun = processor.start();
                    work();
                    spent += processor.end(begun);
                });
                left -= batch;
            }
            spent
        });
    });
}
