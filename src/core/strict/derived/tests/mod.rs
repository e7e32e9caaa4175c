//! Unit and model tests of derived rows. The tests of the `groups` module cover whole nodes.

mod model;
mod order;
