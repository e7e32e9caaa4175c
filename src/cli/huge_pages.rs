//! Has commands take small pages of memory.
//!
//! The allocator asks for huge pages, which make a node faster (`main.rs`). A command ends soon, and
//! each of its threads would take megabytes to hold some kilobytes: a restore takes a third of the
//! memory without them.

/// Refuses huge pages to this process and to the threads and programs that it starts later.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub fn refuse() {
    // SAFETY: this request takes integers alone, and the unused ones must be zero.
    let outcome = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
    if outcome != 0 {
        let error = std::io::Error::last_os_error();
        tracing::debug!(%error, "this command uses huge pages, and more memory");
    }
}

/// Other systems have no such means.
#[cfg(not(target_os = "linux"))]
pub fn refuse() {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn a_command_has_small_pages() {
        super::refuse();
        let status = std::fs::read_to_string("/proc/self/status").expect("this process's status");
        let enabled = status.lines().find(|line| line.starts_with("THP_enabled"));
        // Older kernels do not tell.
        assert!(enabled.is_none_or(|line| line.ends_with('0')), "{enabled:?}");
    }
}
