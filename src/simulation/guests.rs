//! Runs merge modules in the simulation and injects module failures.
//!
//! Nodes use [`NativeModuleRunner`] or the user's module under test. During a module fault, all of
//! one node's module calls trap, decline to merge or report a missing module.

use std::rc::Rc;

use super::tables::{propose_followed_tables, propose_tables};
use super::trial::ledger::Ledger;
use super::{Event, World};
use crate::protocol::catalog::Catalog;
use crate::protocol::effect::{GuestReply, GuestRequest, JobId};
use crate::reconcile::native::NativeGuests;

/// How a node's module calls behave: normally, or with an injected failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Modules {
    #[default]
    Work,
    Trap,
    Decline,
    Missing,
}

/// The tables and merge modules of a simulated cluster.
pub(super) struct Scene {
    /// Adds the tables that every node's config defines to a catalog.
    pub tables: Rc<dyn Fn(&mut Catalog)>,
    /// Runs the user's module under test and records its merges. `None` selects the native modules.
    pub ledger: Option<Box<Ledger>>,
}

impl Scene {
    /// Returns the default scenario with change feeds enabled on some tables.
    pub fn followed() -> Self {
        Scene { tables: Rc::new(propose_followed_tables), ledger: None }
    }
}

impl Default for Scene {
    fn default() -> Self {
        Scene { tables: Rc::new(propose_tables), ledger: None }
    }
}

impl World {
    pub(super) fn run_guest(&mut self, node: usize, job: JobId, request: &GuestRequest) {
        let (life, at_ms) = (self.nodes[node].life, self.now_ms);
        let reply = match self.nodes[node].modules {
            Modules::Work => match &mut self.scene.ledger {
                Some(ledger) => ledger.answer(node, life, at_ms, job, request),
                None => NativeGuests::answer(request),
            },
            Modules::Trap => GuestReply::Failed("a simulated trap".to_owned()),
            Modules::Decline => GuestReply::Unresolved,
            Modules::Missing => GuestReply::Missing,
        };
        let in_ms = self.below(5) * self.slowness(node);
        self.plan(in_ms, Event::Guest { node, life, job, reply });
    }
}
