//! Runs merge modules in the simulation and injects module failures.
//!
//! Nodes use the native reconcilers or the user's module under test. During a module fault, all of
//! one node's module calls trap, decline to merge, or find the module missing or its queue full.
//!
//! Invariant: a module call that did not run never causes a response with unmerged siblings.

use std::rc::Rc;

use kinfold_cluster::catalog::Catalog;
use kinfold_protocol::effect::{Effect, Input, JobId, ModuleRequest, ModuleResponse};
use kinfold_protocol::message::{Message, Response};

use crate::module_simulation::ledger::VersionLedger;
use crate::random::Choose;
use crate::tables::{propose_replicated_tables, propose_tables, propose_tables_with_change_feed};
use crate::{SimEvent, Simulation};

/// How a node's module calls behave: normally, or with an injected failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ModuleBehavior {
    #[default]
    Normal,
    Trap,
    Decline,
    Missing,
    Overloaded,
}

/// The tables and merge modules of a simulated cluster.
pub(super) struct Scenario {
    /// Callback that adds the scenario's table definitions to a starting node's catalog.
    pub define_tables: Rc<dyn Fn(&mut Catalog)>,
    /// Runs the user's module under test and records its merges. `None` selects the native Rust
    /// merge implementations.
    pub ledger: Option<Box<VersionLedger>>,
}

impl Scenario {
    /// Returns the default scenario with change feeds enabled on all tables.
    pub fn replicated() -> Self {
        Scenario { define_tables: Rc::new(propose_replicated_tables), ledger: None }
    }

    /// Returns the default scenario with change feeds enabled on some tables.
    pub fn with_change_feeds() -> Self {
        Scenario { define_tables: Rc::new(propose_tables_with_change_feed), ledger: None }
    }
}

impl Default for Scenario {
    fn default() -> Self {
        Scenario { define_tables: Rc::new(propose_tables), ledger: None }
    }
}

/// Returns whether this input reports that a module call did not run.
pub(super) fn is_module_unavailable(input: &Input) -> bool {
    matches!(
        input,
        Input::ModuleResult { reply: ModuleResponse::Missing | ModuleResponse::Overloaded, .. }
    )
}

impl Simulation {
    /// Checks the effects of a module call that did not run.
    pub(super) fn check_no_conflict_reported(&mut self, node: usize, effects: &[Effect]) {
        let is_conflict =
            |response: &Response| matches!(response, Response::Siblings { raw: false, .. });
        let reports_conflict = |effect: &Effect| match effect {
            Effect::Respond { response, .. } => is_conflict(response),
            Effect::Send { message: Message::ForwardResponse { response, .. }, .. } => {
                is_conflict(response)
            }
            _ => false,
        };
        if effects.iter().any(reports_conflict) {
            self.report_violation(0, None, || {
                format!("n{node} reported a conflict because it could not run the module")
            });
        }
    }

    pub(super) fn run_module(&mut self, node: usize, job: JobId, request: &ModuleRequest) {
        let (incarnation, at_ms) = (self.nodes[node].incarnation, self.now_ms);
        let reply = match self.nodes[node].module_behavior {
            ModuleBehavior::Normal => match &mut self.scenario.ledger {
                Some(ledger) => {
                    ledger.handle_module_request(node, incarnation, at_ms, job, request)
                }
                None => (self.execute_module)(request),
            },
            ModuleBehavior::Trap => ModuleResponse::Failed("a simulated trap".to_owned(), None),
            ModuleBehavior::Decline => ModuleResponse::Unresolved,
            ModuleBehavior::Missing => ModuleResponse::Missing,
            ModuleBehavior::Overloaded => ModuleResponse::Overloaded,
        };
        let delay_ms = self.rng.below(5) * self.slowdown_factor(node);
        self.schedule(delay_ms, node, SimEvent::ModuleCompleted(job, reply));
    }
}
