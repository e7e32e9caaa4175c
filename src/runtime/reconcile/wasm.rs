//! The WebAssembly sandbox in which all modules run. No other part of the server imports wasmtime
//! or wit-component.
//!
//! - [`Sandbox`] compiles modules and runs each call in a fresh instance;
//! - [`WorkerPool`] is the thread pool, with a bounded queue, to which the node submits requests;
//! - [`allow_inline_calls`] lets a thread run the small requests that it submits;
//! - [`SandboxLimits`] sets the resource limits of a call;
//! - [`link_wasi`] replaces the WASI imports of a module file with stubs.
//!
//! Guarantees: a module sees only its arguments (no clock, randomness, files or network), keeps no
//! state between calls and cannot exceed its limits. The fuel and memory limits are deterministic
//! across hosts; the wall-clock timeout is only a backstop. NaNs are canonicalised, and relaxed
//! SIMD and threads are disabled, so nodes that merge the same siblings get identical bytes.
//!
//! Stack overflow is not deterministic, because frame sizes differ between CPU architectures. A
//! module that uses about half a megabyte of stack may trap on only some nodes, which fails only
//! that merge.

mod abi;
mod code_cache;
mod debug_output;
mod document_abi;
mod engine;
mod epochs;
mod failure;
mod host_imports;
mod host_memory;
mod inline;
mod limits;
mod merge_steps;
mod module;
mod output_limits;
mod request;
mod result_cache;
mod sandbox;
mod scheduler;
mod shared_memory;
mod simulated;
#[cfg(test)]
mod tests;
mod wasi;
mod wit_metadata;
mod workers;

pub use abi::{MergeOutcome, ModuleDescription};
pub use debug_output::take_debug_output;
pub(crate) use failure::PANIC_PREFIX;
pub use failure::{CallError, InvalidModule, MAX_REASON_CHARS};
pub use inline::{INLINE_STACK_BYTES, allow_inline_calls};
pub use limits::{MAX_WORKERS, SMALL_INPUT_BYTES, SandboxLimits, ScaledLimits};
pub use module::{ConfiguredModule, LoadedModule, MAX_MODULE_BYTES};
pub use request::run_blocking;
pub use result_cache::MAX_CACHE_BYTES as RESULT_CACHE_BYTES;
pub use sandbox::{CallContext, MAX_LOADED_MODULES, Sandbox, SandboxError, thread_fuel_consumed};
pub use shared_memory::POOL_BYTES as MEMORY_POOL_BYTES;
pub use simulated::{WorkerStep, simulate_workers};
pub use wasi::{LinkedModule, Variation, link_wasi};
pub use workers::WorkerPool;
