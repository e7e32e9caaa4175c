//! Creation, placement and repair of the replicas of each Raft group.

pub(super) mod bootstrap;
pub(super) mod bootstrap_driver;
pub(super) mod layout;
pub(super) mod recovery;
pub(super) mod row_repair;
pub(super) mod snapshot;
pub(super) mod status;
pub(super) mod witness;
