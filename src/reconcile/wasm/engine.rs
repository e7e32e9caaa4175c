//! Makes the engine: how guests are compiled, and where their memories lie.
//!
//! Promises: a module that runs with one [`Room`] runs with the other, and gives the same bytes.

use wasmtime::{Config, Engine, InstanceAllocationStrategy, OptLevel, PoolingAllocationConfig};

use super::lanes::MAX_SLOW_CALLS;
use super::limits::{MAX_WORKERS, SandboxLimits};

/// How many calls may run at once besides those of the workers: law checks and dry runs. A further
/// one gets [`Failure::Busy`](super::Failure::Busy).
const MAX_OTHER_CALLS: usize = 16;
/// A component that wit-component makes of one core module has one instance of it and at most two
/// further ones. A component that contains its own engine, with stubs for the engine's imports, has
/// an instance for each stubbed interface: 13 with QuickJS.
pub(super) const MAX_CORE_INSTANCES: u32 = 16;
/// Such a component has a memory for its engine, and empty ones for the adapters of the stubs: 3
/// with QuickJS. All of a component's memories count against one limit, so a guest gains nothing by
/// having more.
pub(super) const MAX_MEMORIES: u32 = 4;
/// Tables hold the functions that a guest calls by pointer.
pub(super) const MAX_TABLES: u32 = 8;
pub(super) const MAX_TABLE_ELEMENTS: usize = 20_000;

/// The size of a WebAssembly page.
pub(super) const WASM_PAGE_BYTES: usize = 64 << 10;

/// How much address space memories get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Room {
    /// All addresses that a guest could use, so that the processor itself detects an access beyond
    /// the memory: some 600 GB of address space for all memories, which take no real memory.
    Usual,
    /// What one call may have, while it runs, and nothing before. Each access is checked, which
    /// costs a guest some of its speed.
    Little,
}

/// How many calls may run at once.
pub(super) const MAX_CALLS: usize = MAX_WORKERS + MAX_SLOW_CALLS + MAX_OTHER_CALLS;

/// Makes an engine for these limits. If the process may not have so much address space (because of
/// `ulimit -v`, or a processor with 39-bit addresses), the memories get less room.
pub(super) fn engine(limits: &SandboxLimits) -> wasmtime::Result<Engine> {
    engine_with(limits, Room::Usual).or_else(|error| {
        let engine = engine_with(limits, Room::Little)?;
        tracing::warn!(
            %error,
            "this process has few addresses for its memory (see ulimit -v); modules run slower"
        );
        Ok(engine)
    })
}

pub(super) fn engine_with(limits: &SandboxLimits, room: Room) -> wasmtime::Result<Engine> {
    let mut config = Config::new();
    match room {
        Room::Usual => {
            config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool(limits)))
        }
        Room::Little => config
            .allocation_strategy(InstanceAllocationStrategy::OnDemand)
            .memory_reservation(limits.memory_bytes.next_multiple_of(WASM_PAGE_BYTES) as u64)
            .memory_guard_size(WASM_PAGE_BYTES as u64)
            .memory_reservation_for_growth(0),
    };
    config
        .memory_init_cow(true)
        .cranelift_opt_level(OptLevel::Speed)
        .cranelift_nan_canonicalization(true)
        .wasm_relaxed_simd(false)
        .wasm_memory64(false)
        .consume_fuel(true)
        .epoch_interruption(true)
        // Backtraces are not read, and unwinding for them would cost more than most folds.
        .wasm_backtrace_max_frames(None);
    // Threads and shared memories are not compiled in: the crate's feature `threads` is off.
    Engine::new(&config)
}

/// Room for all calls, made once.
fn pool(limits: &SandboxLimits) -> PoolingAllocationConfig {
    let calls = MAX_CALLS as u32;
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(calls)
        .total_core_instances(calls * MAX_CORE_INSTANCES)
        .total_memories(calls * MAX_MEMORIES)
        .total_tables(calls * MAX_TABLES)
        .max_core_instances_per_component(MAX_CORE_INSTANCES)
        .max_memories_per_component(MAX_MEMORIES)
        .max_tables_per_component(MAX_TABLES)
        .max_memories_per_module(1)
        .max_tables_per_module(MAX_TABLES)
        .table_elements(MAX_TABLE_ELEMENTS)
        .max_memory_size(limits.memory_bytes);
    pool
}
