//! Replication of strict tables to a standby in another cluster.
//!
//! The standby pulls the source's history, and selects a consistent cut from the records. It
//! appends the cut's changes to a redo log of numbered batches, commits them with a checkpoint, and
//! only then applies them. A forced promotion therefore undoes nothing: it applies the rest of the
//! last cut.
//!
//! | module | contents |
//! | --- | --- |
//! | [`messages`] | requests and responses between the clusters |
//! | [`follower`] | the state machine that copies tables and follows their histories |
//! | `cut` | selection of consistent cuts |
//! | [`checkpoint`] | the follower's durable state, and the stages of a promotion |
//! | [`batch`] | batches of changes, and how a Raft group applies them |
//! | [`promotion`] | the state machine that makes the standby tables writable |
//! | [`successor`] | the source's record of the standby that takes over |
//! | [`timeline`] | detection of recoveries and rollbacks |
//!
//! # Guarantees
//!
//! 1. A cut has every transaction whole or not at all, and a prefix of each item's changes. This
//!    does not depend on clocks.
//! 2. Each Raft group applies a batch at most once, and none after a promotion. A stale worker can
//!    only resend committed batches, so it changes nothing.
//! 3. Memory use does not depend on the backlog.

pub mod batch;
pub mod checkpoint;
mod cut;
pub mod follower;
pub mod messages;
pub mod promotion;
pub mod successor;
#[cfg(test)]
mod tests;
pub mod timeline;
mod trailer;
