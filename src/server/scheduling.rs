//! Sets the OS scheduling policy of a node's threads.
//!
//! Guarantees: on Linux, after [`apply`] with [`Scheduling::Batch`], the calling thread and the
//! threads it spawns do not preempt other threads when they wake up. If the kernel rejects the
//! policy, that is logged and the default applies, as it does on other platforms.

use crate::config::Scheduling;

/// Sets the scheduling policy of the calling thread. Threads that it spawns later inherit the
/// policy.
#[cfg(target_os = "linux")]
pub fn apply(scheduling: Scheduling) {
    match scheduling {
        // Keep the inherited OS scheduling policy, which the operator may have chosen deliberately.
        Scheduling::Normal => {}
        Scheduling::Batch => {
            if let Err(error) = set_policy(libc::SCHED_BATCH) {
                tracing::info!(%error, "failed to set SCHED_BATCH; using the default policy, which costs slightly more CPU time");
            }
        }
    }
}

/// Switches the calling thread, and the threads it spawns, to `SCHED_IDLE`, so that a CLI command
/// does not take CPU time from a node on the same machine. Does nothing if a non-default policy is
/// already set, for example with chrt(1).
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub fn use_idle_priority() {
    // SAFETY: `sched_getscheduler` only takes and returns integers. PID 0 is the calling thread.
    let is_default_policy = unsafe { libc::sched_getscheduler(0) } == libc::SCHED_OTHER;
    if is_default_policy && let Err(error) = set_policy(libc::SCHED_IDLE) {
        tracing::debug!(%error, "failed to set SCHED_IDLE; using the default policy");
    }
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn set_policy(policy: libc::c_int) -> std::io::Result<()> {
    // SAFETY: `sched_param` contains only integers, so all zeros is a valid value. It means
    // priority 0, the only priority these policies allow.
    let parameters: libc::sched_param = unsafe { std::mem::zeroed() };
    // SAFETY: `parameters` outlives the call. PID 0 is the calling thread.
    match unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Does nothing: scheduling policies are only supported on Linux.
#[cfg(not(target_os = "linux"))]
pub fn apply(_: Scheduling) {}

/// Does nothing: idle scheduling is only supported on Linux.
#[cfg(not(target_os = "linux"))]
pub fn use_idle_priority() {}
