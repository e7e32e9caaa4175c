//! Prevents commands that run at idle priority from being starved by concurrent tests.

use std::fs;
use std::process::Command;

/// Gives the current thread, and the processes that it starts, the batch scheduling policy.
///
/// `kinfold backup` lowers the default policy to idle, but keeps one that was set explicitly.
pub fn use_batch_scheduling() {
    // Set the scheduling policy only on Linux, and ignore failures: without `chrt`, a backup merely
    // takes longer.
    if let Ok(thread) = fs::read_link("/proc/thread-self") {
        let id = thread.file_name().expect("a thread id");
        drop(Command::new("chrt").args(["--batch", "--pid", "0"]).arg(id).status());
    }
}
