//! Table features and background checks that build on the replicated log.

pub(super) mod audit;
pub(super) mod change_feed;
pub(super) mod coordinators;
pub(super) mod derived;
pub(super) mod drop_table;
pub(super) mod expiry;
pub(super) mod intents;
pub(super) mod outbox;
pub(super) mod scrub;
pub(super) mod single_group;
