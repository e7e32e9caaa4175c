//! Prints the instructions per iteration of each microbenchmark scenario, summed over all threads.
//!
//! Unlike times, instruction counts barely depend on machine load. They exclude the kernel, timers
//! and the cost of cache misses. The benchmark runs itself under Callgrind, and leaves one profile
//! per scenario in `target/instructions`. It is skipped if Valgrind is not installed.
//!
//! Run it with `scripts/count-instructions.sh`. `--only TEXT` filters the scenarios by name.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

mod scenarios;

/// Maximum measured iterations per scenario: enough to amortize one-time costs.
const ITERATIONS: usize = 256;
/// Unmeasured iterations that fill caches and buffers.
const WARM_UP_ITERATIONS: usize = 16;
const FILTER_FLAG: &str = "--only";
/// Marks the child process, which runs the scenarios.
const CHILD_FLAG: &str = "--under-callgrind";
/// Functions excluded from the counts, because wall time decides how often they run and Callgrind
/// slows the program about fifty-fold.
const TIMER_FUNCTIONS: [&str; 2] =
    ["kinfold_node::tasks::run_ticker::*", "tokio::runtime::time::Driver::park_internal*"];

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let position = |flag: &str| arguments.iter().position(|argument| argument == flag);
    let filter = match position(FILTER_FLAG) {
        Some(index) => arguments.get(index + 1).context("--only requires a value")?.as_str(),
        None => "",
    };
    if position(CHILD_FLAG).is_some() {
        run_scenarios(filter);
        return Ok(());
    }
    // `cargo test` also runs benchmarks, but without `--bench`; do nothing then.
    if position("--bench").is_none() {
        return Ok(());
    }
    if Command::new("valgrind").arg("--version").output().is_err() {
        println!("SKIPPED: counting instructions requires Valgrind (`apt-get install valgrind`).");
        return Ok(());
    }
    print_counts(filter)
}

/// Runs the matching scenarios under Callgrind and prints their instruction counts.
fn print_counts(filter: &str) -> anyhow::Result<()> {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from);
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(target).join("instructions");
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("failed to remove {}", dir.display()))?;
    }
    fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let output = Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind"])
        .arg(format!("--callgrind-out-file={}", dir.join("profile").display()))
        .args(["--dump-before=*callgrind_start_marker*", "--dump-before=*callgrind_end_marker*"])
        .args(TIMER_FUNCTIONS.map(|name| format!("--toggle-collect={name}")))
        .arg("--collect-atstart=yes")
        .arg(std::env::current_exe()?)
        .args([CHILD_FLAG, FILTER_FLAG, filter])
        .stderr(Stdio::inherit())
        .output()
        .context("failed to start valgrind")?;
    ensure!(output.status.success(), "valgrind failed: {}", output.status);
    let stdout = String::from_utf8(output.stdout)?;
    ensure!(!stdout.is_empty(), "no scenario name contains {filter:?}");
    println!("instructions  scenario");
    for (index, line) in stdout.lines().enumerate() {
        let (name, iterations) =
            line.split_once('\t').with_context(|| format!("unexpected output: {line:?}"))?;
        // Callgrind writes two dumps per scenario.
        let [setup, measured] =
            [1, 2].map(|offset: usize| dir.join(format!("profile.{}", 2 * index + offset)));
        let profile = dir.join(name.replace([' ', '/'], "_").replace(',', ""));
        let total = save_profile(&measured, &profile)
            .with_context(|| format!("failed to process {}", measured.display()))?;
        fs::remove_file(setup)?;
        fs::remove_file(measured)?;
        println!("{:>12}  {name}", total / iterations.parse::<u64>()?);
    }
    println!("To see a profile: callgrind_annotate {}/SCENARIO", dir.display());
    Ok(())
}

/// Copies a Callgrind dump to `destination`, and returns its total instruction count.
fn save_profile(dump: &Path, destination: &Path) -> anyhow::Result<u64> {
    let text = fs::read_to_string(dump)?;
    // Drop calls that began before the measurement. They have a call count of zero, so
    // `callgrind_annotate` would report their cost as the caller's self cost.
    let mut lines = text.lines();
    let mut profile = String::with_capacity(text.len());
    while let Some(line) = lines.next() {
        if line.starts_with("calls=0 ") {
            lines.next();
        } else {
            profile.push_str(line);
            profile.push('\n');
        }
    }
    fs::write(destination, profile)?;
    let total = text.lines().find_map(|line| line.strip_prefix("summary:"));
    Ok(total.context("the dump has no summary line")?.trim().parse()?)
}

/// Runs the matching scenarios, and prints each name and iteration count for the parent process.
fn run_scenarios(filter: &str) {
    let all = scenarios::instruction_count_scenarios().into_iter();
    for mut scenario in all.filter(|scenario| scenario.name.contains(filter)) {
        let mut unmeasured = |work: &mut dyn FnMut()| work();
        scenario.run(WARM_UP_ITERATIONS.min(scenario.batch_size), &mut unmeasured);
        let iterations = ITERATIONS.min(scenario.batch_size);
        scenario.run(iterations, &mut |work| {
            callgrind_start_marker();
            work();
            callgrind_end_marker();
        });
        println!("{}\t{iterations}", scenario.name);
    }
}

// Callgrind finds the markers by name. Their bodies differ so that they are not merged.
#[inline(never)]
fn callgrind_start_marker() {
    black_box("start");
}

#[inline(never)]
fn callgrind_end_marker() {
    black_box("end");
}
