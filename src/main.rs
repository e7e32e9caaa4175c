//! The binary: arguments in, exit code out.

use std::process::ExitCode;

/// See Cargo.toml for why.
#[cfg(all(feature = "jemalloc", not(target_env = "msvc")))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// How jemalloc is set. A commit gives back at once what dozens of requests had taken, and
/// the thread caches are to hold that: their usual two hundred places a size overflow, and
/// what overflows costs a lock and a search. Eight times as many objects as a slab has, at
/// most a thousand of a size: a node's memory under load is the same within a megabyte.
///
/// Memory comes in huge pages, where the system has them for the asking (`thp`): what a
/// node looks up lies strewn over its tables of hashes, keys and trees, and with small
/// pages the processor has to find out anew where each lies. That saves 6 to 10 percent of
/// a put and 3 of a get, and costs some forty megabytes, since a table takes its memory
/// whole.
///
/// jemalloc looks for this symbol. What the environment says in `MALLOC_CONF` goes before.
#[cfg(all(feature = "jemalloc", not(target_env = "msvc")))]
#[allow(unsafe_code)]
#[unsafe(export_name = "malloc_conf")]
pub static MALLOC_CONF: Option<&'static std::ffi::c_char> = {
    let text = c"lg_tcache_nslots_mul:3,tcache_nslots_small_max:1000,thp:always";
    // SAFETY: the text ends in a zero and lives for ever, which is all that jemalloc wants.
    Some(unsafe { &*text.as_ptr() })
};

/// Keeps the memory use of glibc's allocator close to that of jemalloc. By default it reserves 64 MiB
/// of address space for each thread, and each thread keeps the large values that it has freed.
#[cfg(all(not(feature = "jemalloc"), target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code)]
fn configure_system_allocator() {
    /// Few enough for `ulimit -v` of 1 GB; the busiest threads still get an arena each.
    const MAX_ARENAS: i32 = 4;
    /// Allocations of this size go back to the system when they are freed.
    const MMAP_THRESHOLD_BYTES: i32 = 1 << 20;
    /// How much free memory an arena keeps, so that ordinary requests cause no system calls.
    const TRIM_THRESHOLD_BYTES: i32 = 8 << 20;
    // SAFETY: `mallopt` takes only integers, and no other thread is running yet.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, MAX_ARENAS);
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
    }
}

fn main() -> ExitCode {
    #[cfg(all(not(feature = "jemalloc"), target_os = "linux", target_env = "gnu"))]
    configure_system_allocator();
    kinfold::cli::run(std::env::args_os())
}
