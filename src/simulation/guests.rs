//! The modules of a simulated cluster, and how they fail.
//!
//! Promises: each node uses the modules of [`NativeGuests`], or in a trial the module under trial;
//! a fault makes those of one node trap, decline or be missing until it is over.

use std::rc::Rc;

use super::tables::{propose_followed_tables, propose_tables};
use super::trial::ledger::Ledger;
use super::{Event, World};
use crate::protocol::catalog::Catalog;
use crate::protocol::effect::{GuestReply, GuestRequest, JobId};
use crate::reconcile::native::NativeGuests;

/// How a node's modules behave.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Modules {
    #[default]
    Work,
    Trap,
    Decline,
    Missing,
}

/// The tables of a cluster, and the modules with which it folds.
pub(super) struct Scene {
    /// The tables that every node's config defines.
    pub tables: Rc<dyn Fn(&mut Catalog)>,
    /// Folds with the module under trial, and records that; none: the native modules.
    pub ledger: Option<Box<Ledger>>,
}

impl Scene {
    /// The usual scene, in which some tables keep their changes.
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
