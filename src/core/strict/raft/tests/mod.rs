//! Raft safety and liveness tests: randomized simulation, model checking, and planted bugs that
//! these must detect.

mod disk;
mod failover;
mod invariants;
mod model;
mod planted_bugs;
mod probing;
mod randomized;
pub(crate) mod samples;
mod simulation;
mod transcripts;
mod violations;
mod witness;
