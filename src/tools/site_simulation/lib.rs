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
//! Guarantees: a plan always produces the same trace, and the same messages at the same times.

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
use kinfold_memory_cluster::{MessageTrace, enter_simulation, paused_runtime};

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
    /// The hash of all messages within and between the sites, if it was requested.
    message_hash: Option<u64>,
}

/// Runs a plan until it ends or violates an invariant. Must be called outside a Tokio runtime.
pub fn run(plan: &Plan) -> Report {
    run_plan(plan, false)
}

fn run_plan(plan: &Plan, hashes_messages: bool) -> Report {
    let runtime = paused_runtime();
    let _context = runtime.enter();
    let _simulation = enter_simulation(plan.seed);
    let world = World::new(plan, hashes_messages.then(MessageTrace::start));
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
    Report {
        violation: result.err().map(|error| format!("{error:#}")),
        message_hash: world.message_trace.as_ref().map(MessageTrace::hash),
        ..world.report.take()
    }
}
