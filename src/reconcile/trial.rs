//! Dry-runs modules on stored items, isolated from the modules that serve requests.
//!
//! A [`DryRunSandbox`] is a separate sandbox with the production limits.
//!
//! Guarantees: results match production, because the binary, limits and arguments are the same. A
//! dry run does not affect production statistics, uses no production instances and writes nothing
//! to disk. Dropping the sandbox frees everything. A call may consume its entire fuel limit, so do
//! not make calls on a thread that serves clients.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::laws::{self, Samples, Settings};
use super::registry::describe;
use super::wasm::{
    Call, Failure, InvalidModule, Loaded, Outcome, Sandbox, SandboxError, SandboxLimits,
    fuel_burnt, take_words,
};
use crate::clock::{Clock, SystemClock};
use crate::protocol::catalog::{Digest, Lawfulness, ModuleInfo};
use crate::protocol::dot::{Actor, Dot, Epoch};
use crate::protocol::effect::{GuestCost, GuestReply, GuestRequest, GuestSibling, Operation, View};
use crate::protocol::id::NodeId;

/// An error preparing a module for a dry run.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
}

/// An isolated sandbox for dry runs of modules.
pub struct Trial {
    sandbox: Sandbox,
    modules: BTreeMap<Digest, Arc<Loaded>>,
    clock: SystemClock,
}

impl Trial {
    /// Creates an empty sandbox with the given limits.
    pub fn new(limits: SandboxLimits) -> Result<Self, TrialError> {
        Ok(Trial {
            sandbox: Sandbox::new(limits, None)?,
            modules: BTreeMap::new(),
            clock: SystemClock::new(),
        })
    }

    /// Compiles a module and returns its metadata, without running the law check. Blocks during
    /// compilation.
    pub fn prepare(&mut self, bytes: &[u8]) -> Result<ModuleInfo, TrialError> {
        let loaded = self.sandbox.prepare(bytes)?;
        let info = describe(&loaded, Lawfulness::Unchecked);
        self.modules.insert(info.digest, loaded);
        Ok(info)
    }

    /// Runs the same law check as for an upload on a prepared module. May block for several
    /// seconds.
    pub fn judge(&self, digest: Digest, seed: u64) -> Lawfulness {
        let Some(loaded) = self.modules.get(&digest) else {
            return Lawfulness::Unchecked;
        };
        let report = laws::check(
            &self.sandbox,
            loaded,
            &Samples::Module,
            Settings::new(seed, laws::DEFAULT_CASES),
            &mut |_| ControlFlow::Continue(()),
        );
        laws::lawfulness(&report.verdict)
    }

    /// Computes the result that a read would return: merges multiple siblings, passes a single one
    /// through, and renders the result for a data type.
    pub fn run(&self, request: &GuestRequest) -> (GuestReply, GuestCost) {
        self.measured(request, |call, loaded| match &request.siblings[..] {
            [only] => self.render(request, loaded, only.version.value.clone()),
            siblings => self.fold(request, loaded, call, siblings),
        })
    }

    /// Drains the output and panic messages that modules have produced. Must be called on the
    /// thread that ran them.
    pub fn take_words(&self) -> String {
        take_words()
    }

    /// Works like [`Self::run`], but also merges a single sibling. A data type must accept its own
    /// stored state as merge input, because that occurs when a replica rejoins.
    pub fn refold(&self, request: &GuestRequest) -> (GuestReply, GuestCost) {
        self.measured(request, |call, loaded| self.fold(request, loaded, call, &request.siblings))
    }

    /// Applies `operations` in order to a nonexistent item and returns the rendered result.
    pub fn operate(
        &self,
        request: &GuestRequest,
        operations: impl Iterator<Item = Bytes>,
    ) -> GuestReply {
        let actor = Actor { node: NodeId::of("a trial"), epoch: Epoch(0) };
        let tried = self.measured(request, |call, loaded| {
            let mut state: Option<Bytes> = None;
            for (body, counter) in operations.zip(1..) {
                let operation = Operation {
                    basis: None,
                    body,
                    dot: Dot { actor, counter },
                    written_at_us: counter,
                    name: None,
                };
                let applied = self.sandbox.apply(loaded, call, state.as_deref(), &operation);
                state = Some(applied?);
            }
            self.render(request, loaded, state)
        });
        tried.0
    }

    fn measured(
        &self,
        request: &GuestRequest,
        work: impl FnOnce(&Call<'_>, &Loaded) -> Result<GuestReply, Failure>,
    ) -> (GuestReply, GuestCost) {
        let Some(loaded) = self.modules.get(&request.digest) else {
            return (GuestReply::Missing, GuestCost::default());
        };
        let call = Call::new(&request.table, &request.key, request.max_output_bytes);
        let (begun_us, burnt) = (self.clock.now().wall_us, fuel_burnt());
        let reply = match work(&call, loaded) {
            Ok(reply) => reply,
            Err(Failure::Busy) => GuestReply::Overloaded,
            Err(failure) => GuestReply::Failed(failure.to_string()),
        };
        let cost = GuestCost {
            fuel: fuel_burnt().wrapping_sub(burnt),
            time_us: self.clock.now().wall_us.saturating_sub(begun_us),
        };
        (reply, cost)
    }

    fn fold(
        &self,
        request: &GuestRequest,
        loaded: &Loaded,
        call: &Call<'_>,
        siblings: &[GuestSibling],
    ) -> Result<GuestReply, Failure> {
        match self.sandbox.fold(loaded, call, siblings)? {
            Outcome::Merged(value) => self.render(request, loaded, Some(value.into())),
            Outcome::Deleted => self.render(request, loaded, None),
            Outcome::Unresolved => Ok(GuestReply::Unresolved),
        }
    }

    fn render(
        &self,
        request: &GuestRequest,
        loaded: &Loaded,
        value: Option<Bytes>,
    ) -> Result<GuestReply, Failure> {
        let view: Option<View> = match &value {
            Some(state) if loaded.kind().takes_operations() => {
                Some(self.sandbox.render(loaded, state, request.max_output_bytes)?)
            }
            _ => None,
        };
        Ok(GuestReply::Done { value, view })
    }
}
