//! Runs the WebAssembly modules that merge siblings (concurrent versions of an item), and validates
//! uploaded modules.
//!
//! The node submits requests through the [`ModuleRunner`] trait. A worker pool implements it on top
//! of the sandbox, and several wrappers add request coalescing, quarantine and version fallback.
//!
//! - [`wasm`]: the sandbox and its worker threads;
//! - [`registry`]: stores module binaries and validates uploads;
//! - [`dry_run`]: runs candidate modules in a separate sandbox;
//! - [`extra_validation`]: rejects invalid operations that released built-in modules accept;
//! - [`built_in_updates`]: newer builds of the built-in modules;
//! - [`laws`]: property-tests merges for commutativity, associativity and idempotence;
//! - [`audit`]: checks the same laws on a sample of real merges;
//! - [`cancellation`]: stops a check on timeout or client disconnect;
//! - [`module_log`]: the recent failures and messages of a module;
//! - [`quarantine`]: circuit breakers for failing items and modules;
//! - [`version_fallback`]: tries other versions of a module on items that the current one rejects;
//! - [`single_flight`]: coalesces identical merges;
//! - [`user_cache`]: keeps compiled modules between runs of a command;
//! - [`native`]: native Rust reconcilers for the simulator.
//!
//! Every [`ModuleRunner`] guarantees that each request gets exactly one response, that the same
//! request to the same module gives the same response on every node unless it hits the wall-clock
//! timeout, and that a module failure affects only its own request.

use std::collections::BTreeMap;

use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};

use quarantine::ModuleHealth;

pub mod audit;
pub mod built_in_updates;
pub mod cancellation;
pub mod dry_run;
pub mod extra_validation;
pub mod laws;
pub mod module_log;
pub mod native;
pub mod quarantine;
pub mod registry;
#[cfg(test)]
mod samples;
pub mod single_flight;
pub mod user_cache;
pub mod version_fallback;
pub mod wasm;

/// Receives a module's response and the fuel that it consumed. Called on a sandbox worker thread,
/// or on the submitting thread before [`ModuleRunner::submit`] returns.
pub type ModuleCallback = Box<dyn FnOnce(ModuleResponse, u64) + Send>;

/// Selects the calls of a module by the name of their table.
pub type TableFilter<'a> = &'a dyn Fn(Digest, &str) -> bool;

/// Executes requests to WebAssembly modules.
pub trait ModuleRunner: Send + Sync + 'static {
    /// Runs a request, on another thread unless it is small. Responds immediately with
    /// [`ModuleResponse::Overloaded`] if the queue is full.
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback);

    /// Returns the failure and quarantine status of each module that has failed in the selected tables.
    fn module_health(&self, _: TableFilter<'_>) -> BTreeMap<Digest, ModuleHealth> {
        BTreeMap::new()
    }
}

/// A module's execution statistics on this node since it was loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ModuleStats {
    /// The number of executed requests. Each merges siblings, applies an operation, renders a
    /// state, or does several of these. Cache hits are not counted.
    pub calls: u64,
    /// The number of requests in which the module failed or rejected a value.
    pub failures: u64,
    /// The number of requests in which the module rejected a value. These are also counted in
    /// `failures`.
    pub rejections: u64,
    /// The number of writes and deletes that the module rejected as a validator. These are not
    /// counted in `failures` or `rejections`.
    pub validator_rejections: u64,
    /// Total fuel consumed, at about one unit per WebAssembly instruction.
    pub fuel: u64,
    /// The number of merges that the [`audit`] has repeated. They count in no other field.
    pub audits: u64,
}

impl std::ops::Add for ModuleStats {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        ModuleStats {
            calls: self.calls + other.calls,
            failures: self.failures + other.failures,
            rejections: self.rejections + other.rejections,
            validator_rejections: self.validator_rejections + other.validator_rejections,
            fuel: self.fuel + other.fuel,
            audits: self.audits + other.audits,
        }
    }
}
