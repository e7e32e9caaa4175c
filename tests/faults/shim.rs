//! Injects clock and disk faults into a node through an `LD_PRELOAD` library built from `shim.c`.
//!
//! Each [`FaultShim`] controls one node. Changes take effect immediately, even while the node is
//! running. A new shim injects no faults.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::common::{ExpectedErrors, LaunchOptions, Node, report_skipped};

const SHIM_SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/faults/shim.c");

/// Byte offset of the clock skew (in microseconds) in the shim's control file. The disk faults
/// follow it.
const CLOCK_SKEW_SLOT: u64 = 0;
const FSYNC_SLOT: u64 = 8;
const NO_SPACE_SLOT: u64 = 16;

/// The errors that a node logs while its disk is full.
pub const DISK_FULL_ERRORS: &[&str] = &["disk is full", "follows a failed write"];
/// The errors that a node logs between a failed fsync and its exit.
pub const FAILED_FSYNC_ERRORS: &[&str] =
    &["disk I/O error", "failed to flush checkpointed pages", "fatal store error"];

/// What an fsync of a database file does. Mirrors `enum fsync_mode` in `shim.c`.
#[derive(Clone, Copy)]
pub enum Fsync {
    Works,
    /// Fails with `EIO`.
    Fails,
    /// Blocks until the mode changes.
    Hangs,
    /// Reports success, but makes nothing durable.
    IsIgnored,
}

/// Compiles the shim once and returns the library's path, or the compiler error.
fn shim_library_path() -> Result<&'static Path, &'static str> {
    static LIBRARY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let compile_result = LIBRARY.get_or_init(|| {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
        // Compile to a temporary name and rename, so that concurrent test binaries never load a
        // partial file.
        let temp_path = dir.join(format!("shim-{}.so", std::process::id()));
        let output = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-Wall", "-o"])
            .arg(&temp_path)
            .args([SHIM_SOURCE, "-ldl"])
            .output()
            .map_err(|error| format!("cc: {error}"))?;
        if !output.status.success() {
            return Err(format!("cc: {}", String::from_utf8_lossy(&output.stderr)));
        }
        let library = dir.join("shim.so");
        fs::rename(&temp_path, &library).map_err(|error| error.to_string())?;
        Ok(library)
    });
    compile_result.as_deref().map_err(String::as_str)
}

/// Returns true if the shim can be built on this machine, and reports a skip otherwise.
pub fn shim_available() -> bool {
    match shim_library_path() {
        Ok(_) => true,
        Err(reason) => {
            report_skipped(reason);
            false
        }
    }
}

/// Controls the clock and disk faults injected into one node.
pub struct FaultShim {
    file: File,
    path: PathBuf,
    expected_errors: ExpectedErrors,
}

impl FaultShim {
    /// Attaches a shim to a node. It is loaded at the node's next start.
    pub fn attach(node: &Node, dir: &Path) -> Self {
        FaultShim::attach_with_wrapper(node, dir, Vec::new())
    }

    /// Attaches a shim to a node that is started through a wrapper command.
    pub fn attach_with_wrapper(node: &Node, dir: &Path, wrapper: Vec<String>) -> Self {
        let path = dir.join(format!("{}.faults", node.name));
        let file = File::options()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .open(&path)
            .expect("a file");
        file.set_len(24).expect("resize control file");
        let shim = FaultShim { file, path, expected_errors: node.expected_errors.clone() };
        node.set_launch(shim.launch_options(wrapper));
        shim
    }

    fn launch_options(&self, wrapper: Vec<String>) -> LaunchOptions {
        let text = |path: &Path| path.to_str().expect("a UTF-8 path").to_owned();
        let library = shim_library_path().expect("the shim is available");
        LaunchOptions {
            wrapper,
            env: vec![
                ("LD_PRELOAD".to_owned(), text(library)),
                ("KINFOLD_SHIM".to_owned(), text(&self.path)),
            ],
            ..LaunchOptions::default()
        }
    }

    fn write_slot(&self, offset: u64, value: i64) {
        let bytes = value.to_ne_bytes();
        self.file.write_all_at(&bytes, offset).expect("write control file");
    }

    /// Offsets the node's wall clock by the given number of seconds.
    pub fn set_clock_offset(&self, seconds: i64) {
        self.write_slot(CLOCK_SKEW_SLOT, seconds * 1_000_000);
    }

    /// Sets whether the node's fsync calls fail.
    pub fn set_fsync_failure(&self, fails: bool) {
        self.set_fsync(if fails { Fsync::Fails } else { Fsync::Works });
    }

    /// Sets what the node's fsync calls do.
    pub fn set_fsync(&self, mode: Fsync) {
        if matches!(mode, Fsync::Fails) {
            self.expected_errors.add(FAILED_FSYNC_ERRORS);
        }
        self.write_slot(FSYNC_SLOT, mode as i64);
    }

    /// Returns the path of the log of what the node's database writes have overwritten.
    pub fn undo_log_path(&self) -> PathBuf {
        self.path.with_added_extension("undo")
    }

    /// Enables the undo log from the node's next start.
    pub fn track_unsynced_writes(&self) {
        File::create(self.undo_log_path()).expect("an undo log");
    }

    /// Sets whether the node's disk writes fail with `ENOSPC`.
    pub fn set_disk_full(&self, full: bool) {
        self.expected_errors.add(DISK_FULL_ERRORS);
        self.write_slot(NO_SPACE_SLOT, i64::from(full));
    }
}
