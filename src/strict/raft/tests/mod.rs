//! Raft safety and liveness tests: randomized simulation, model checking, and planted bugs that
//! these must detect.

mod absent;
mod disk;
mod model;
mod mutants;
mod pauses;
mod promises;
mod runs;
pub(crate) mod samples;
mod world;
