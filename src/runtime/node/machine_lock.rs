//! The lock around the state machine. A panic inside a step stops the process.
//!
//! A step that panics leaves the machine half-updated. A Raft member could then vote or acknowledge
//! entries in a way that contradicts what it persisted. A restart recovers from disk, as after a crash.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};

use kinfold_base::logging;
use kinfold_protocol::machine::Machine;

/// The exit code after a panic inside a step: `EX_SOFTWARE` of `sysexits.h`.
const EXIT_INTERNAL_ERROR: i32 = 70;

/// Gives one thread at a time access to the state machine.
pub(crate) struct MachineLock(Mutex<Machine>);

/// Lock guard for the state machine. Every step needs a mutable borrow, so the guard knows whether
/// a panic may have interrupted one.
pub(crate) struct MachineGuard<'m> {
    machine: MutexGuard<'m, Machine>,
    is_stepping: bool,
}

impl MachineLock {
    pub fn new(machine: Machine) -> Self {
        MachineLock(Mutex::new(machine))
    }

    /// Locks the state machine. Poisoning is ignored, because the process survives only panics that
    /// modified nothing.
    pub fn lock(&self) -> MachineGuard<'_> {
        MachineGuard { machine: crate::lock(&self.0), is_stepping: false }
    }
}

impl Deref for MachineGuard<'_> {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl DerefMut for MachineGuard<'_> {
    fn deref_mut(&mut self) -> &mut Machine {
        // A step that a destructor starts during unwinding is not the one that panicked.
        self.is_stepping |= !std::thread::panicking();
        &mut self.machine
    }
}

impl Drop for MachineGuard<'_> {
    fn drop(&mut self) {
        if self.is_stepping && std::thread::panicking() {
            // The lock is still held, so no other thread sees the inconsistent state machine.
            tracing::error!(
                "the state machine panicked (see the previous message), so the node stops; \
                 acknowledged writes are not affected. Restart the node, and please report this bug \
                 with the log"
            );
            logging::flush();
            std::process::exit(EXIT_INTERNAL_ERROR);
        }
    }
}
