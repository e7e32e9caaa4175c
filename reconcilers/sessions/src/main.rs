//! Benchmarks CRDTs on editing traces from <https://github.com/josephg/editing-traces>, and
//! verifies the final text.
//!
//! ```sh
//! cargo run --profile quick --package kinfold-sessions -- seph-blog1.json.gz friendsforever.json.gz
//! ```
//!
//! Modules are stateless, so kinfold decodes and encodes the full state for each edit. The other
//! libraries replay in memory; the "one edit" column shows what they would cost as a module.

mod crdts;
#[cfg(test)]
mod yjs;

use std::fs::File;
use std::io::BufReader;

use anyhow::{Context, ensure};
use flate2::read::GzDecoder;
use serde::Deserialize;

use self::crdts::{Crdt, DiamondTypes, Kinfold, Yrs};

#[global_allocator]
static MEMORY: peak_alloc::PeakAlloc = peak_alloc::PeakAlloc;

/// The number of runs per microbenchmark. The fastest run is reported.
const REPEATS: usize = 10;

#[derive(Deserialize)]
struct Session {
    txns: Vec<Edit>,
    #[serde(rename = "endContent")]
    final_text: String,
}

#[derive(Deserialize)]
struct Edit {
    /// Each patch is a position, a number of deleted characters, the inserted text and an optional
    /// timestamp.
    patches: Vec<Vec<serde_json::Value>>,
    #[serde(default)]
    agent: usize,
    /// The indexes of the parent edits. Absent in single-author traces.
    parents: Option<Vec<usize>>,
    /// The version vector of this edit: the number of edits seen per author.
    #[serde(skip)]
    seen: Vec<usize>,
}

impl Edit {
    fn patches(&self) -> impl Iterator<Item = (usize, usize, &str)> {
        self.patches.iter().map(|patch| {
            let number = |index: usize| patch[index].as_u64().unwrap_or(0) as usize;
            (number(0), number(1), patch[2].as_str().unwrap_or(""))
        })
    }
}

fn read(path: &str) -> anyhow::Result<Session> {
    let file = BufReader::new(GzDecoder::new(File::open(path)?));
    let mut session: Session = serde_json::from_reader(file)?;
    let edits = &mut session.txns;
    let author_count = edits.iter().map(|edit| edit.agent + 1).max().unwrap_or(0);
    for index in 0..edits.len() {
        let before = || index.checked_sub(1).into_iter().collect();
        let mut seen = vec![0; author_count];
        for parent in edits[index].parents.get_or_insert_with(before).clone() {
            let parent = &edits[parent];
            for (author, count) in seen.iter_mut().enumerate() {
                *count = (parent.seen[author] + usize::from(author == parent.agent)).max(*count);
            }
        }
        edits[index].seen = seen;
    }
    Ok(session)
}

/// Runs `job` and returns its result, duration in milliseconds and peak memory in bytes.
#[expect(clippy::disallowed_methods, reason = "the benchmark runs natively")]
fn measure<T>(job: impl FnOnce() -> T) -> (T, f64, usize) {
    MEMORY.reset_peak_usage();
    let (before, start) = (MEMORY.current_usage(), std::time::Instant::now());
    let result = job();
    let ms = start.elapsed().as_secs_f64() * 1e3;
    (result, ms, MEMORY.peak_usage() - before)
}

fn measure_fastest(job: impl Fn() -> Vec<u8>) -> (f64, usize) {
    let runs = (0..REPEATS).map(|_| measure(&job));
    runs.fold((f64::MAX, 0), |(fastest, _), (_, ms, bytes)| (fastest.min(ms), bytes))
}

fn print_benchmark_row<C: Crdt>(session: &Session) -> anyhow::Result<()> {
    let (state, replay_ms, _) = measure(|| C::replay(&session.txns));
    ensure!(C::text(&state) == session.final_text, "{} produced the wrong final text", C::NAME);
    let (edit_ms, _) = measure_fastest(|| C::insert_char(&state, 7, 100));
    let (one, other) = (C::insert_char(&state, 7, 100), C::insert_char(&state, 8, 200));
    let (fold_ms, fold_bytes) = measure_fastest(|| C::fold(&one, &other));
    ensure!(C::text(&C::fold(&one, &other)).len() == session.final_text.len() + 2);
    println!(
        "| {} | {:.2} s | {} kB | {:.2} | {edit_ms:.1} ms | {fold_ms:.1} ms | {} kB | {} |",
        C::NAME,
        replay_ms / 1e3,
        state.len() / 1_000,
        state.len() as f64 / session.final_text.len() as f64,
        fold_bytes / 1_000,
        if C::fold(&one, &other) == C::fold(&other, &one) { "yes" } else { "no" },
    );
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let paths: Vec<String> = std::env::args().skip(1).collect();
    ensure!(!paths.is_empty(), "expected gzipped JSON traces from josephg/editing-traces");
    for path in paths {
        let session = read(&path).with_context(|| format!("failed to read the trace {path}"))?;
        println!("\n{path}: {} edits, {} bytes\n", session.txns.len(), session.final_text.len());
        println!(
            "| | replay | state | times the text | one edit | a fold | its memory | same bytes \
             both ways |"
        );
        println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | --- |");
        print_benchmark_row::<Kinfold>(&session)?;
        print_benchmark_row::<Yrs>(&session)?;
        print_benchmark_row::<DiamondTypes>(&session)?;
    }
    Ok(())
}
