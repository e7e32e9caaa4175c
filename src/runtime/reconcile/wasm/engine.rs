//! Configures the wasmtime engine: compiler settings and memory allocation.
//!
//! Guarantees: a module behaves identically under either [`MemoryStrategy`].

use wasmtime::{
    Config, Enabled, Engine, InstanceAllocationStrategy, OptLevel, PoolingAllocationConfig,
};

use super::limits::{MAX_WORKERS, SandboxLimits};
use super::scheduler::MAX_SLOW_CALLS;
use super::wasi::Variation;

/// Maximum number of concurrent module calls outside the worker pool, such as merge property tests
/// and dry runs. Further calls fail with [`CallError::Busy`](super::CallError::Busy).
const MAX_NON_WORKER_CALLS: usize = 16;
/// Maximum number of core WebAssembly instances per component. A wrapped core module needs up to
/// three. A component that embeds an interpreter needs one per stubbed import interface (for
/// example, 13 for QuickJS), or one per shared library (17 for Python).
pub(super) const MAX_CORE_INSTANCES: u32 = 32;
/// Maximum number of linear memories per component. An embedded interpreter needs extra empty
/// memories for its import stubs (for example, QuickJS has 3 in total). All memories of a call
/// share one size limit.
pub(super) const MAX_MEMORIES: u32 = 4;
/// Maximum WebAssembly tables per component. Tables hold the targets of indirect calls.
pub(super) const MAX_TABLES: u32 = 8;
pub(super) const MAX_TABLE_ELEMENTS: usize = 20_000;

/// Maximum native stack of a module call.
pub(super) const MAX_WASM_STACK_BYTES: usize = 512 << 10;
/// How many bytes of a memory's dirty pages are reset in place after a call. The rest is returned
/// to the kernel, and costs the next call a page fault per page. This fits an operation on a set of
/// 10,000 ids. More would slow down later small calls, because a resident page stays dirty.
const RESIDENT_MEMORY_BYTES: usize = 1 << 20;
/// How many bytes of a table are reset in place. This fits 8,192 functions.
const RESIDENT_TABLE_BYTES: usize = 64 << 10;

/// The spare address space of an on-demand memory that outgrows its reservation. Each such move
/// copies the memory.
const GROWTH_RESERVATION_BYTES: u64 = 64 << 20;

/// The size of a WebAssembly page.
pub(super) const WASM_PAGE_BYTES: usize = 64 << 10;

/// How virtual address space is reserved for module memories.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MemoryStrategy {
    /// Reserves each memory's full address range up front, so that guard pages replace bounds
    /// checks. Needs about 900 GB of virtual address space, but no physical memory.
    Pooled,
    /// Reserves only the base limit, and only during a call. Needs explicit bounds checks, which
    /// slow modules down.
    OnDemand,
}

/// Maximum number of concurrent module calls in one sandbox: those of the workers for small and for
/// large requests, the others, and one inline call.
pub(super) const MAX_CONCURRENT_CALLS: usize =
    2 * (MAX_WORKERS + MAX_SLOW_CALLS) + MAX_NON_WORKER_CALLS + 1;

/// Creates an engine for `limits`. Falls back to on-demand allocation if address space is limited,
/// by `ulimit -v` or a CPU with 39-bit addresses.
pub(super) fn build_engine(limits: &SandboxLimits) -> wasmtime::Result<Engine> {
    engine_with_strategy(limits, MemoryStrategy::Pooled).or_else(|error| {
        let engine = engine_with_strategy(limits, MemoryStrategy::OnDemand)?;
        tracing::warn!(
            %error,
            "not enough virtual address space (see ulimit -v); modules run slower"
        );
        Ok(engine)
    })
}

pub(super) fn engine_with_strategy(
    limits: &SandboxLimits,
    strategy: MemoryStrategy,
) -> wasmtime::Result<Engine> {
    let mut config = Config::new();
    match strategy {
        MemoryStrategy::Pooled => {
            config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool_config(limits)))
        }
        MemoryStrategy::OnDemand => config
            .allocation_strategy(InstanceAllocationStrategy::OnDemand)
            .memory_reservation(limits.memory_bytes.next_multiple_of(WASM_PAGE_BYTES) as u64)
            .memory_guard_size(WASM_PAGE_BYTES as u64)
            .memory_reservation_for_growth(if limits.scaled.memory {
                GROWTH_RESERVATION_BYTES
            } else {
                0
            }),
    };
    config
        .memory_init_cow(true)
        .cranelift_opt_level(OptLevel::Speed)
        .cranelift_nan_canonicalization(true)
        .wasm_relaxed_simd(false)
        .wasm_memory64(false)
        .max_wasm_stack(MAX_WASM_STACK_BYTES)
        .consume_fuel(true)
        .epoch_interruption(true)
        // Disable backtraces: they are unused, and capturing one would cost more than most merges.
        .wasm_backtrace_max_frames(None);
    // WebAssembly threads and shared memories are unavailable, because wasmtime's `threads` feature
    // is disabled.
    Engine::new(&config)
}

/// Configures an instance pool sized for the maximum number of concurrent calls.
fn pool_config(limits: &SandboxLimits) -> PoolingAllocationConfig {
    let max_calls = MAX_CONCURRENT_CALLS as u32;
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(max_calls)
        .total_core_instances(max_calls * MAX_CORE_INSTANCES)
        .total_memories(max_calls * MAX_MEMORIES)
        .total_tables(max_calls * MAX_TABLES)
        .max_core_instances_per_component(MAX_CORE_INSTANCES)
        .max_memories_per_component(MAX_MEMORIES)
        .max_tables_per_component(MAX_TABLES)
        .max_memories_per_module(1)
        .max_tables_per_module(MAX_TABLES)
        .table_elements(Variation::MAX_TABLE_SIZE)
        .table_keep_resident(RESIDENT_TABLE_BYTES)
        .max_memory_size(limits.for_call(usize::MAX, 0).memory_bytes);
    // Finding the dirty pages needs Linux 6.7. Without it, wasmtime would reset the start of the
    // memory, which in a Rust module is a megabyte of mostly untouched stack.
    if PoolingAllocationConfig::is_pagemap_scan_available() {
        pool.pagemap_scan(Enabled::Auto).linear_memory_keep_resident(RESIDENT_MEMORY_BYTES);
    }
    pool
}
