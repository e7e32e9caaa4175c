//! A compiled-module cache shared by all test nodes. Without it, each node would spend a CPU second
//! compiling the same modules.
//!
//! Sharing is safe, because a node only loads code that an identical compiler produced from
//! identical module bytes.

use std::fs;
use std::path::Path;
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};

use kinfold_reconcile::registry::{YJS, built_ins};
use kinfold_reconcile::wasm::{Sandbox, SandboxLimits};

const SHARED_CACHE_DIR: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/kinfold/compiled");

/// The environment that makes a command use the shared cache.
pub const ENV: [(&str, &str); 1] = [("XDG_CACHE_HOME", env!("CARGO_TARGET_TMPDIR"))];

/// Copies the shared cache into a node's data directory before it starts.
pub fn copy_to_node(data_dir: &Path) {
    static COMPILE_BUILT_INS: Once = Once::new();
    COMPILE_BUILT_INS.call_once(compile_built_ins);
    copy_missing_files(Path::new(SHARED_CACHE_DIR), &data_dir.join("compiled"));
}

/// Fills the cache with the built-in modules, which the first nodes would otherwise all compile at once.
fn compile_built_ins() {
    let sandbox = Sandbox::new(SandboxLimits::default(), Some(SHARED_CACHE_DIR.into()));
    let sandbox = sandbox.expect("a sandbox");
    // Few tests need the largest module.
    for (_, bytes) in built_ins().iter().filter(|(name, _)| *name != YJS) {
        sandbox.prepare(bytes).expect("a valid module");
    }
}

/// Adds the modules that a node has compiled to the shared cache.
pub fn save_from_node(data_dir: &Path) {
    copy_missing_files(&data_dir.join("compiled"), Path::new(SHARED_CACHE_DIR));
}

/// Copies the compiled files that are missing from `to`. Errors are ignored, because a node can
/// always recompile.
fn copy_missing_files(from: &Path, to: &Path) {
    let Ok(files) = fs::read_dir(from) else {
        return;
    };
    for file in files.flatten() {
        let (name, destination) = (file.file_name(), to.join(file.file_name()));
        let is_code = destination.extension().is_some_and(|kind| kind == "code");
        if !is_code || destination.exists() || fs::create_dir_all(to).is_err() {
            continue;
        }
        // The cache has tens of megabytes, and nodes never change a file in place.
        if fs::hard_link(file.path(), &destination).is_ok() {
            continue;
        }
        // Copy to a temporary name and rename, so that concurrent readers never see a partial file.
        static NEXT_TEMP_ID: AtomicU32 = AtomicU32::new(0);
        let (process, number) = (std::process::id(), NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed));
        let temp_name = format!("{}.{process}.{number}", name.to_string_lossy());
        let temp_path = to.join(temp_name);
        if fs::copy(file.path(), &temp_path).is_err()
            || fs::rename(&temp_path, &destination).is_err()
        {
            drop(fs::remove_file(temp_path));
        }
    }
}
