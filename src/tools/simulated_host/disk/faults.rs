//! Decides which calls fail, and counts and hashes all calls.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;

/// A way in which calls fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Reads fail with `EIO`.
    ReadError,
    /// Writes, truncations and directory changes fail with `EIO`. A failed write may be partial.
    WriteError,
    /// Fsyncs and `sync_file_range` fail with `EIO`. As on Linux, some dirty writes then never reach
    /// the disk, but stay readable until they are evicted from the cache.
    FsyncError,
    /// Writes fail with `ENOSPC`, even overwrites, as on a copy-on-write file system. The reported
    /// free space does not change.
    Full,
    /// The same with `EDQUOT`.
    Quota,
    /// Calls of any kind fail with `EIO`.
    AnyError,
    /// The disk halts, once, just before a call of any kind.
    Halt,
}

/// The kind of an intercepted call.
#[derive(Clone, Copy, PartialEq)]
pub enum Call {
    Open,
    Read,
    Write,
    Truncate,
    ChangeDirectory,
    Fsync,
    Advise,
    Statistics,
}

impl Fault {
    fn affects(self, call: Call) -> bool {
        match self {
            Fault::ReadError => call == Call::Read,
            Fault::WriteError => {
                matches!(call, Call::Write | Call::Truncate | Call::ChangeDirectory)
            }
            Fault::FsyncError => call == Call::Fsync,
            Fault::Full | Fault::Quota => call == Call::Write,
            Fault::AnyError | Fault::Halt => true,
        }
    }
}

struct Injection {
    fault: Fault,
    calls_to_skip: u64,
    calls_to_fail: u64,
}

/// The injected faults and the trace of one disk.
#[derive(Default)]
pub struct Faults {
    pub is_halted: bool,
    /// Whether an observer is making the calls.
    pub is_suspended: bool,
    pub call_count: u64,
    pub failed_call_count: u64,
    injections: Vec<Injection>,
    trace: DefaultHasher,
}

impl Faults {
    pub fn inject(&mut self, fault: Fault, calls_to_skip: u64, count: u64) {
        let calls_to_fail = if fault == Fault::Halt { count.min(1) } else { count };
        self.injections.push(Injection { fault, calls_to_skip, calls_to_fail });
    }

    pub fn heal(&mut self) {
        self.injections.clear();
    }

    /// Records a call, and returns its injected error, if any.
    pub fn check(&mut self, call: Call, arguments: &[usize]) -> io::Result<()> {
        if self.is_suspended {
            return Ok(());
        }
        if self.is_halted {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        self.call_count += 1;
        (call as u8, arguments).hash(&mut self.trace);

        let mut errno = None;
        for injection in &mut self.injections {
            if injection.calls_to_fail == 0 || !injection.fault.affects(call) {
                continue;
            }
            if injection.calls_to_skip > 0 {
                injection.calls_to_skip -= 1;
                continue;
            }
            injection.calls_to_fail -= 1;
            self.is_halted |= injection.fault == Fault::Halt;
            errno = Some(match injection.fault {
                Fault::Full => libc::ENOSPC,
                Fault::Quota => libc::EDQUOT,
                _ => libc::EIO,
            });
        }
        errno.map_or(Ok(()), |errno| Err(self.fail(errno)))
    }

    /// Records that the current call fails, and returns its error.
    pub fn fail(&mut self, errno: i32) -> io::Error {
        self.failed_call_count += 1;
        errno.hash(&mut self.trace);
        io::Error::from_raw_os_error(errno)
    }

    pub fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }
}
