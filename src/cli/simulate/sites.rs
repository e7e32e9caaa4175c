//! Runs the simulated operator of linked sites for `kinfold simulate --sites`, and sums its results.

use std::cell::RefCell;
use std::collections::BTreeMap;

use kinfold_base::logging;
use kinfold_simulation::coverage::format_counts;
use kinfold_site_simulation::Report;
use kinfold_site_simulation::plan::Plan;

use super::{CliError, FailedSeed, Output};

thread_local! {
    /// The command that reproduces the run on this thread, if one is in progress.
    static REPLAY_COMMAND: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Prints each panic during a run immediately, because a node exits the process if its state
/// machine panics. Other panics go to the previous hook.
pub fn print_panics() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        REPLAY_COMMAND.with_borrow(|command| match command {
            Some(command) => logging::print_to_stderr(&format!("`{command}` {panic}")),
            None => previous_hook(panic),
        })
    }));
}

/// A finished run.
pub struct SiteRun {
    seed: u64,
    command: String,
    report: Report,
}

/// Runs one seed.
pub fn run_seed(seed: u64, site_count: u64) -> SiteRun {
    // The tempo and the faults only shorten the seed's other run.
    let command = format!(
        "kinfold simulate --seed {seed} --sites {site_count} --tempo hectic --faults none --trace"
    );
    REPLAY_COMMAND.set(Some(command.clone()));
    let report = kinfold_site_simulation::run(&Plan::from_seed(seed, site_count as usize));
    REPLAY_COMMAND.set(None);
    SiteRun { seed, command, report }
}

/// The results of all runs.
#[derive(Default)]
pub(super) struct SiteTotals {
    pub procedures: BTreeMap<&'static str, u64>,
    pub remedies: BTreeMap<&'static str, u64>,
    pub failures: Vec<FailedSeed>,
}

impl SiteTotals {
    /// Adds the results of a run.
    pub fn add(&mut self, SiteRun { seed, command, report }: SiteRun) {
        for (name, count) in report.procedures {
            *self.procedures.entry(name).or_default() += count;
        }
        for (name, count) in report.remedies {
            *self.remedies.entry(name).or_default() += count;
        }
        if let Some(description) = report.violation {
            self.failures.push(FailedSeed { seed, description, command, trace: report.trace });
        }
    }

    /// Prints the counts, unless there are none.
    pub fn print(&self, output: &Output) -> Result<(), CliError> {
        for (title, counts) in [("procedures", &self.procedures), ("remedies", &self.remedies)] {
            if !counts.is_empty() {
                let counts = format_counts(counts.iter().map(|(name, count)| (*name, *count)));
                output.line(&format!("{title} at linked sites: {counts}"))?;
            }
        }
        Ok(())
    }
}
