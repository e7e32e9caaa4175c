//! The lock around the protocol state machine. A panic while the state machine processes an input
//! stops the process.
//!
//! Such a panic leaves the state machine half-updated. A Raft member could then vote or acknowledge
//! entries in a way that contradicts its persisted state. A restart recovers from disk, as after a
//! crash.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};

use kinfold_base::{logging, simulated};
use kinfold_protocol::machine::Machine;

/// The process exit code after a panic in the state machine: `EX_SOFTWARE` of `sysexits.h`.
const EXIT_INTERNAL_ERROR: i32 = 70;

/// Gives one thread at a time access to the state machine.
pub(crate) struct MachineLock(Mutex<Machine>);

/// Lock guard for the state machine. Tracks mutable borrows, to detect whether a panic may have
/// interrupted an update.
pub(crate) struct MachineGuard<'m> {
    machine: MutexGuard<'m, Machine>,
    was_mutably_borrowed: bool,
}

impl MachineLock {
    pub fn new(machine: Machine) -> Self {
        MachineLock(Mutex::new(machine))
    }

    /// Locks the state machine. Poisoning is ignored, because the process survives only panics that
    /// modified nothing.
    pub fn lock(&self) -> MachineGuard<'_> {
        MachineGuard { machine: crate::lock(&self.0), was_mutably_borrowed: false }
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
        // Record the mutable access, unless the thread is already unwinding: an access from a
        // destructor cannot have caused the panic.
        self.was_mutably_borrowed |= !std::thread::panicking();
        &mut self.machine
    }
}

impl Drop for MachineGuard<'_> {
    fn drop(&mut self) {
        // A simulation reports the panic itself, with its seed.
        if self.was_mutably_borrowed && std::thread::panicking() && !simulated::is_active() {
            // Exit while still holding the lock, so that no other thread sees the inconsistent
            // state machine.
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
