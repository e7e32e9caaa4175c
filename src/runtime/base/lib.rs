//! Utilities shared by all crates: clocks and random numbers, logging, shared file descriptors,
//! the core count, retry delays, text decoding, the cluster secret and request signing.

pub mod backoff;
pub mod clock;
pub mod cores;
pub mod logging;
pub mod secret;
pub mod shared_file;
pub mod signing;
pub mod simulated;
pub mod text;
