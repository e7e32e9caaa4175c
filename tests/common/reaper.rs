//! Cleans up child processes and temporary directories when a test binary exits.
//!
//! `Drop` is not enough: shared clusters live in statics, and the binary may be killed. A helper
//! shell therefore reads a pipe that only this process holds. When the pipe closes, the shell kills
//! the registered processes and removes the registered directories.

use std::io::Write;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

const CLEANUP_SCRIPT: &str = r#"
trap '' INT TERM HUP
pids=' '
dirs=
while read -r what which; do
  case $what in
    +) pids="$pids$which " ;;
    -) pids="${pids%% $which *} ${pids#* $which }" ;;
    d) dirs="$dirs $which" ;;
  esac
done
[ "$pids" = ' ' ] || kill -9 $pids 2>/dev/null
[ -z "$dirs" ] || rm -rf $dirs
"#;

// The cleanup shell must outlive this process, so it is never waited for.
#[allow(clippy::zombie_processes)]
fn send_to_reaper(line: &str) {
    static REAPER_STDIN: OnceLock<Mutex<ChildStdin>> = OnceLock::new();
    let pipe = REAPER_STDIN.get_or_init(|| {
        let mut reaper = Command::new("sh")
            .args(["-c", CLEANUP_SCRIPT])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("a shell");
        Mutex::new(reaper.stdin.take().expect("stdin is piped"))
    });
    let mut pipe = pipe.lock().unwrap_or_else(PoisonError::into_inner);
    // Cleanup is best effort, so ignore write errors.
    let _result = writeln!(pipe, "{line}");
}

/// Registers a process to be killed when the test binary exits.
pub fn kill_on_exit(child: &Child) {
    send_to_reaper(&format!("+ {}", child.id()));
}

/// Unregisters a process that has exited or is about to be reaped, because its pid may be reused.
pub fn cancel_kill_on_exit(child: &Child) {
    send_to_reaper(&format!("- {}", child.id()));
}

/// Registers a directory to be removed when the test binary exits.
pub fn remove_on_exit(dir: &Path) {
    send_to_reaper(&format!("d {}", dir.display()));
}

/// Sets a stop flag on drop, so that scoped threads exit even if the test panics.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
