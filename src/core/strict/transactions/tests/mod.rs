//! Tests of the transaction protocol without Raft: each item and transaction record is a single
//! linearizable row. The tests of the `groups` module cover whole nodes.

mod model;
mod state;
