//! Runs the SQLite store deterministically: a [`Process`] replaces its threads and its clock, and a
//! [`Disk`] injects faults beneath SQLite's VFS.
//!
//! Only tests link this crate. Its own tests simulate a single store.

#![cfg(target_os = "linux")]

mod disk;
mod options;
mod seeds;
mod threads;

pub use self::disk::{Corruption, Crash, Disk, Fault};
pub use self::options::random_options;
pub use self::seeds::Seeds;
pub use self::threads::{Entered, Process};

#[cfg(test)]
mod tests;
