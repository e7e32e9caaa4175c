//! Entry point of the `kinfold` binary: configures the allocator and runs the CLI.

use std::process::ExitCode;

/// Uses jemalloc as the global allocator. Cargo.toml explains the choice.
#[cfg(all(feature = "jemalloc", not(target_env = "msvc")))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc options. jemalloc reads this symbol at startup, and the `MALLOC_CONF` environment
/// variable overrides it.
///
/// Transparent huge pages (`thp`), where available: lookups are scattered over hash tables and
/// trees, so small pages cause many TLB misses. Huge pages save 6 to 10% of the cost of a put and
/// 3% of a get. They use about 40 MB more, because each table becomes fully resident.
#[cfg(all(feature = "jemalloc", not(target_env = "msvc")))]
#[allow(unsafe_code)]
#[unsafe(export_name = "malloc_conf")]
pub static MALLOC_CONF: Option<&'static std::ffi::c_char> = {
    let text = c"thp:always";
    // SAFETY: the string is NUL-terminated and has static lifetime, as jemalloc requires.
    Some(unsafe { &*text.as_ptr() })
};

/// Tunes glibc's allocator so that its memory use is close to jemalloc's. By default it reserves 64
/// MiB of address space per thread, and each thread retains its large freed allocations.
#[cfg(all(not(feature = "jemalloc"), target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code)]
fn configure_system_allocator() {
    /// Arena limit, low enough to run under a 1 GB `ulimit -v` while the busiest threads still get
    /// one arena each.
    const MAX_ARENAS: i32 = 4;
    /// Allocations of at least this size use mmap and are returned to the OS when freed.
    const MMAP_THRESHOLD_BYTES: i32 = 1 << 20;
    /// Free memory that an arena retains, so that ordinary requests cause no system calls.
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
