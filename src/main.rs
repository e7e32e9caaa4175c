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

fn main() -> ExitCode {
    kinfold::cli::run(std::env::args_os())
}
