//! Disables transparent huge pages for short-lived commands.
//!
//! The allocator requests huge pages because they make a node faster. In a client command, each
//! thread would use megabytes to hold a few kilobytes: a restore needs only a third of the memory
//! without them.

/// Disables transparent huge pages for this process and its future threads and child processes.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub fn disable() {
    // SAFETY: `PR_SET_THP_DISABLE` takes only integers, and the unused arguments are zero as
    // required.
    let outcome = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
    if outcome != 0 {
        let error = std::io::Error::last_os_error();
        tracing::debug!(%error, "failed to disable huge pages; this command will use more memory");
    }
}

/// Does nothing: transparent huge pages only exist on Linux.
#[cfg(not(target_os = "linux"))]
pub fn disable() {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn huge_pages_are_disabled() {
        super::disable();
        let status = std::fs::read_to_string("/proc/self/status").expect("this process's status");
        let enabled = status.lines().find(|line| line.starts_with("THP_enabled"));
        // Older kernels do not report `THP_enabled`.
        assert!(enabled.is_none_or(|line| line.ends_with('0')), "{enabled:?}");
    }
}
