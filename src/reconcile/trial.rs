//! Runs modules on stored items to try them, apart from the modules that serve.
//!
//! A [`Trial`] has a sandbox of its own, with the same limits. Promises: a module gives the same
//! results here as for requests, because the bytes, the limits and the arguments are the same; a
//! trial does not appear in the figures of the modules that serve, takes no instance from them, and
//! leaves nothing on the disk; dropping it frees everything. Not promised: that a call is short. It
//! may take all its fuel, so calls belong on a thread for which no client waits.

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

/// Why a module cannot be tried.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
}

/// A sandbox in which modules are tried.
pub struct Trial {
    sandbox: Sandbox,
    modules: BTreeMap<Digest, Arc<Loaded>>,
    clock: SystemClock,
}

impl Trial {
    /// An empty sandbox with these limits.
    pub fn new(limits: SandboxLimits) -> Result<Self, TrialError> {
        Ok(Trial {
            sandbox: Sandbox::new(limits, None)?,
            modules: BTreeMap::new(),
            clock: SystemClock::new(),
        })
    }

    /// Prepares a module, and returns its description. The laws are not checked yet. Blocks while
    /// the module compiles.
    pub fn prepare(&mut self, bytes: &[u8]) -> Result<ModuleInfo, TrialError> {
        let loaded = self.sandbox.prepare(bytes)?;
        let info = describe(&loaded, Lawfulness::Unchecked);
        self.modules.insert(info.digest, loaded);
        Ok(info)
    }

    /// Checks whether a prepared module keeps the laws, in the same way as for an upload. Blocks,
    /// up to some seconds.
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

    /// The module's result for the siblings, as a read gives it: several are folded, a single one
    /// is taken as it is, and a data type renders the result.
    pub fn run(&self, request: &GuestRequest) -> (GuestReply, GuestCost) {
        self.measured(request, |call, loaded| match &request.siblings[..] {
            [only] => self.render(request, loaded, only.version.value.clone()),
            siblings => self.fold(request, loaded, call, siblings),
        })
    }

    /// The text that modules have printed here since the last call, and why they panicked. Call
    /// this on the thread that ran them.
    pub fn take_words(&self) -> String {
        take_words()
    }

    /// Does the same, but also folds a single sibling. A data type folds its own stored state in
    /// this way when a replica comes back, so it has to accept it.
    pub fn refold(&self, request: &GuestRequest) -> (GuestReply, GuestCost) {
        self.measured(request, |call, loaded| self.fold(request, loaded, call, &request.siblings))
    }

    /// The module's result for operations on an item that does not exist, one after the other.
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
