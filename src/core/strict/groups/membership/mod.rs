//! Creation, placement and repair of the replicas of each Raft group.
//!
//! | module | contents |
//! | --- | --- |
//! | `layout` | reconciliation of memberships with the cluster layout |
//! | `witness` | witnesses that replace members that are down |
//! | `snapshot` | snapshot transfer |
//! | `row_repair` | repair of corrupt rows from other replicas |
//! | `bootstrap`, `bootstrap_driver` | the Paxos decision that creates all groups, and its execution |
//! | `recovery` | forced reconfiguration after the permanent loss of a majority |
//! | `status` | reports of under-replicated and leaderless partitions |

pub(super) mod bootstrap;
pub(super) mod bootstrap_driver;
pub(super) mod layout;
pub(super) mod recovery;
pub(super) mod row_repair;
pub(super) mod snapshot;
pub(super) mod status;
pub(super) mod witness;
