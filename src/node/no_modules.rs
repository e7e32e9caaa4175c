//! Stub module registry and runner, for tests and for nodes that are excluded from their cluster.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::protocol::catalog::{Digest, ModuleInfo};
use crate::protocol::effect::{GuestReply, GuestRequest};
use crate::reconcile::trial::Trial;
use crate::reconcile::{self, Guests};
use crate::{ModuleError, ModuleFigures, Modules};

/// A module registry and runner that has no modules and rejects uploads.
pub struct NoModules;

fn nothing_here<T>() -> Result<T, ModuleError> {
    let why = "the node takes no part in the cluster; its /readyz says why";
    Err(ModuleError::Invalid(why.to_owned()))
}

impl Modules for NoModules {
    fn held(&self) -> Vec<Digest> {
        Vec::new()
    }

    fn bytes(&self, _: Digest) -> Result<Option<Bytes>, ModuleError> {
        Ok(None)
    }

    fn keep(&self, _: Digest, _: &Bytes) -> Result<(), ModuleError> {
        nothing_here()
    }

    fn unload(&self, _: Digest) {}

    fn counts_once(&self, _: Digest) -> bool {
        false
    }

    fn inspect(&self, _: &Bytes, _: bool) -> Result<ModuleInfo, ModuleError> {
        nothing_here()
    }

    fn new_trial(&self) -> Result<Trial, ModuleError> {
        nothing_here()
    }

    fn health(&self, _: Digest) -> ModuleFigures {
        ModuleFigures::default()
    }

    fn all_health(&self) -> BTreeMap<Digest, ModuleFigures> {
        BTreeMap::new()
    }
}

impl Guests for NoModules {
    fn submit(&self, _: GuestRequest, done: reconcile::Done) {
        done(GuestReply::Missing, 0);
    }
}
