//! A compiled-module cache shared by all test nodes. Without it, each node would spend a CPU second
//! compiling the same modules.
//!
//! Sharing is safe, because a node only loads code that an identical compiler produced from
//! identical module bytes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};

const SHARED: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/kinfold/compiled");

/// Copies the shared cache into a node's data directory before it starts.
pub fn lend(data_dir: &Path) {
    static BUILT_INS: Once = Once::new();
    BUILT_INS.call_once(compile_built_ins);
    copy(Path::new(SHARED), &data_dir.join("compiled"));
}

/// Fills the cache with the built-in modules, which the first nodes would otherwise all compile at once.
fn compile_built_ins() {
    let mut child = Command::new(super::KINFOLD)
        .args(["dev", "--nodes", "1", "--port-base", "0", "--json"])
        .env_clear()
        .env("XDG_CACHE_HOME", env!("CARGO_TARGET_TMPDIR"))
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program runs");
    super::watch(&child);
    // `kinfold dev` prints one line once its modules are compiled.
    let mut stdout = BufReader::new(child.stdout.take().expect("a pipe"));
    stdout.read_line(&mut String::new()).expect("UTF-8");
    super::signals::terminate(&child);
    super::wait(&mut child);
    super::forget(&child);
}

/// Adds the modules that a node has compiled to the shared cache.
pub fn keep(data_dir: &Path) {
    copy(&data_dir.join("compiled"), Path::new(SHARED));
}

/// Copies the compiled files that are missing from `to`. Errors are ignored, because a node can
/// always recompile.
fn copy(from: &Path, to: &Path) {
    let Ok(files) = fs::read_dir(from) else {
        return;
    };
    for file in files.flatten() {
        let (name, made) = (file.file_name(), to.join(file.file_name()));
        let is_code = made.extension().is_some_and(|kind| kind == "code");
        if !is_code || made.exists() || fs::create_dir_all(to).is_err() {
            continue;
        }
        // Copy to a temporary name and rename, so that concurrent readers never see a partial file.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let (process, number) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let unique = format!("{}.{process}.{number}", name.to_string_lossy());
        let part = to.join(unique);
        if fs::copy(file.path(), &part).is_err() || fs::rename(&part, &made).is_err() {
            drop(fs::remove_file(part));
        }
    }
}
