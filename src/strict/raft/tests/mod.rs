//! Shows that groups agree: random runs, a model, and broken variants that both must find.

mod absent;
mod disk;
mod model;
mod mutants;
mod pauses;
mod promises;
mod runs;
pub(crate) mod samples;
mod world;
