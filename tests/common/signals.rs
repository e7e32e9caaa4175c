//! Helpers for sending Unix signals to child processes.

use std::fs;
use std::process::{Child, Command};

use super::wait_until;

/// Sends the named signal, such as `HUP`, to a process.
pub fn signal(child: &Child, name: &str) {
    let status = Command::new("kill").args(["-s", name, &child.id().to_string()]).status();
    assert!(status.expect("run kill").success(), "the process is gone");
}

/// Sends SIGTERM to a process.
pub fn terminate(child: &Child) {
    signal(child, "TERM");
}

/// Sends SIGSTOP and waits until every thread of the process has stopped.
pub fn stop(child: &Child) {
    signal(child, "STOP");
    let tasks = format!("/proc/{}/task", child.id());
    let is_stopped = |stat: String| {
        // In `stat`, the state field follows the parenthesized thread name.
        let state = stat.rsplit_once(") ");
        state.is_some_and(|(_, state)| state.starts_with('T'))
    };
    wait_until("all threads have stopped", || {
        let mut tasks = fs::read_dir(&tasks).expect("its threads");
        tasks.all(|task| {
            let stat = task.and_then(|task| fs::read_to_string(task.path().join("stat")));
            stat.is_ok_and(is_stopped)
        })
    });
}
