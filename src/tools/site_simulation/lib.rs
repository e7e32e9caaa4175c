//! Simulates an operator who promotes, recovers, restores and clones linked clusters.
//!
//! The real nodes, jobs and replication run on one thread in virtual time. One site is the primary
//! of the strict tables, and the others are its standbys. All sites replicate one eventual table.
//!
//! - [`plan`] derives the sites and the operator's steps from a seed.
//! - `world` holds the `site`s. `clients` write their `items`, and record that in the `history`.
//! - `procedures` performs the steps, and `remedies` follows the advice in error messages.
//! - `invariants` checks that the sites converge, or report that they will not.
//!
//! Guarantees: a plan always produces the same trace.

mod clients;
mod history;
mod invariants;
mod items;
pub mod plan;
mod procedures;
mod remedies;
mod site;
#[cfg(test)]
mod tests;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::anyhow;

use self::plan::Plan;
use self::world::World;

/// The result of one run.
#[derive(Debug, Default, PartialEq)]
pub struct Report {
    /// The violated invariant, if any.
    pub violation: Option<String>,
    /// How often the operator completed each procedure.
    pub procedures: BTreeMap<&'static str, u64>,
    /// How often the operator applied each remedy.
    pub remedies: BTreeMap<&'static str, u64>,
    /// The operator's actions and the clients' writes, with their virtual times.
    pub trace: Vec<String>,
}

/// Runs a plan until it ends or violates an invariant. Must be called outside a Tokio runtime.
pub fn run(plan: &Plan) -> Report {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("it needs no I/O");
    let _context = runtime.enter();
    let world = World::new(plan);
    let simulation = async {
        world.link_sites().await?;
        tokio::select! {
            biased;
            result = world.run_monitor() => result,
            result = world.run_strict_client() => result,
            result = world.run_eventual_client() => result,
            result = world.run_operator(&plan.steps) => result,
        }
    };
    // Unwind safety: after a panic, only the report is read.
    let result = catch_unwind(AssertUnwindSafe(|| runtime.block_on(Box::pin(simulation))));
    let result = result.unwrap_or_else(|_| Err(anyhow!("the simulation panicked")));
    Report { violation: result.err().map(|error| format!("{error:#}")), ..world.report.take() }
}
