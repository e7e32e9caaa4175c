//! Unit and model tests of derived rows (such as secondary index entries). The tests of the
//! `groups` module cover whole nodes.

mod model;
mod order;
