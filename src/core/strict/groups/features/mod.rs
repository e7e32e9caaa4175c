//! Table features and background checks that build on the replicated log.
//!
//! | module | contents |
//! | --- | --- |
//! | `scrub` | background scan for corrupt rows |
//! | `audit` | consistency check between replicas |
//! | `expiry` | TTL expiry |
//! | `drop_table` | purging of dropped tables |
//! | `change_feed` | the change feed |
//! | `derived`, `outbox` | histories, indexes and delivery of global index updates |
//! | `history_reads`, `history_trim` | reading a history, and removing its old records |
//! | `history_ends` | the last record of every history |
//! | `coordinators` | transaction coordinators |
//! | `single_group` | transactions within one group |
//! | `standby` | batches of changes from another cluster |
//! | `intents` | handling of write intents on the leader |
//!
//! `group/features.rs` connects features to the group where a step needs more than its `GroupCore`.

pub(super) mod audit;
pub(super) mod change_feed;
pub(super) mod coordinators;
pub(super) mod derived;
pub(super) mod drop_table;
pub(super) mod expiry;
pub(super) mod history_ends;
pub(super) mod history_reads;
pub(super) mod history_trim;
pub(super) mod intents;
pub(super) mod outbox;
pub(super) mod scrub;
pub(super) mod single_group;
mod standby;
