//! Runs the SQLite store deterministically.

#![cfg(target_os = "linux")]

mod disk;

pub use disk::{Corruption, Crash, Disk, Fault};
