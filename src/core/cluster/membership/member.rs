//! Member list entries, and a node's own configured identity.
//!
//! Guarantees: two entries for a member are ordered by (join incarnation, removed, incarnation,
//! status, heartbeat), and merging takes the maximum. A removal therefore overrides any later
//! restart from the removed data directory. Only rejoining with an empty directory, which raises
//! the join incarnation, brings the name back.

use std::sync::Arc;

use kinfold_causality::id::NodeId;
use serde::{Deserialize, Serialize};

use super::Address;
use crate::access::SecurityStatus;
use crate::format;

/// Maximum size of the member list, including removed members. Every gossip digest lists them all,
/// at about 40 KB per thousand.
pub const MAX_MEMBERS: usize = 1024;
/// A member's lifecycle state. Within an incarnation, later variants supersede earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum MemberStatus {
    /// The member is waiting to be included in a layout, and then for its data. It accepts writes
    /// as soon as it is included.
    Joining,
    /// The member has fully joined. This is independent of the failure detector's view.
    Up,
    /// The member is handing off its data, and keeps serving until that is done.
    Leaving,
    /// The member is permanently gone. Its entry stays as a tombstone, so that stale gossip cannot
    /// revive it.
    Removed,
}

impl MemberStatus {
    /// Returns the status name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            MemberStatus::Joining => "joining",
            MemberStatus::Up => "up",
            MemberStatus::Leaving => "leaving",
            MemberStatus::Removed => "removed",
        }
    }
}

/// The state of a member's disk. Format 8 encodes the first two as a boolean.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum DiskHealth {
    #[default]
    Fine,
    /// A write recently failed for lack of space, so the member's replicas lack writes.
    Full,
    /// The disk has an unreadable page, or a read recently failed.
    ReadErrors,
}

impl DiskHealth {
    /// Returns the name used in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            DiskHealth::Fine => "fine",
            DiskHealth::Full => "full",
            DiskHealth::ReadErrors => "read_errors",
        }
    }
}

/// An entry of the member list. Only the member itself updates it, except that any node can set
/// `Removed` at an operator's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub name: Arc<str>,
    /// The incarnation at which the node joined with an empty data directory. Constant for the
    /// lifetime of that directory.
    pub join_incarnation: u64,
    /// Incremented at each start of the node, and when it cancels a leave. Name, address, weight,
    /// zone and wire version are constant within an incarnation.
    pub incarnation: u64,
    pub status: MemberStatus,
    pub address: Address,
    pub weight_milli: u32,
    pub zone: Arc<str>,
    pub wire_version: u32,
    /// Incremented on each gossip round and on each change to the entry.
    pub heartbeat: u64,
    /// The newest layout version that the member has received.
    pub layout_seen: u64,
    /// The newest layout version whose data the member holds, or 0 for none.
    pub layout_synced: u64,
    /// Fingerprint of the layout whose data the member holds. Distinguishes concurrently proposed
    /// layouts that have the same version; see [`layout_fingerprint`]. Zero while the member has
    /// [pending transfers](Member::has_pending_transfers).
    pub synced_fingerprint: u32,
    /// The version of the layout that the member reads from.
    pub layout_read: u64,
    /// The member's authentication mode and cluster secret fingerprints.
    #[serde(deserialize_with = "format::since::<4, _, _>")]
    pub security_status: SecurityStatus,
    /// Number of partitions whose repair keeps failing on the member.
    #[serde(deserialize_with = "format::since::<7, _, _>")]
    pub failing_repairs: u32,
    #[serde(deserialize_with = "format::since::<8, _, _>")]
    pub disk: DiskHealth,
    /// Whether the member holds writes that another replica has missed.
    #[serde(deserialize_with = "format::since::<9, _, _>")]
    pub has_hints: bool,
}

/// The sort key for merging two entries of a member: (join incarnation, removed, incarnation,
/// status, heartbeat).
pub(super) type EntryPrecedence = (u64, bool, u64, MemberStatus, u64);

/// The `synced_fingerprint` of a member that has data left to fetch. It matches no layout, so nodes
/// of every release delay a layout change for this member.
pub(super) const PENDING_TRANSFERS: u32 = 0;

/// Truncates a layout digest to 32 bits. That is enough to distinguish concurrent proposals of one
/// version, and small enough to gossip for every member.
pub fn layout_fingerprint(digest: u128) -> u32 {
    ((digest >> 96) as u32).max(PENDING_TRANSFERS + 1)
}

impl Member {
    /// Creates the entry of a starting node from its `persisted_entry` and the newest persisted
    /// layout version.
    pub(super) fn at_startup(
        identity: &NodeIdentity,
        incarnation: u64,
        layout_seen: u64,
        persisted_entry: Option<&Member>,
    ) -> Self {
        Member {
            node: identity.node,
            name: identity.name.clone(),
            join_incarnation: persisted_entry.map_or(1, |entry| entry.join_incarnation),
            incarnation,
            status: persisted_entry.map_or(MemberStatus::Joining, |entry| entry.status),
            address: identity.address.clone(),
            weight_milli: identity.weight_milli,
            zone: identity.zone.clone(),
            wire_version: identity.wire_version,
            heartbeat: 0,
            layout_seen,
            layout_synced: persisted_entry.map_or(0, |entry| entry.layout_synced),
            synced_fingerprint: persisted_entry.map_or(0, |entry| entry.synced_fingerprint),
            layout_read: persisted_entry.map_or(0, |entry| entry.layout_read),
            security_status: SecurityStatus::default(),
            failing_repairs: 0,
            disk: DiskHealth::Fine,
            has_hints: false,
        }
    }

    /// Returns a leaving member to `Up`. Within an incarnation, the status could only advance.
    pub(super) fn cancel_leave(&mut self) {
        self.incarnation += 1;
        self.status = MemberStatus::Up;
    }

    /// Returns the sort key that decides which of two entries for a member is newer.
    pub(super) fn precedence(&self) -> EntryPrecedence {
        self.heartbeat_state().precedence()
    }

    /// Returns whether the member reports having synced the layout with this version and digest.
    pub(super) fn has_synced(&self, layout_id: (u64, u128)) -> bool {
        self.layout_synced == layout_id.0
            && self.synced_fingerprint == layout_fingerprint(layout_id.1)
    }

    /// Returns whether the member may lack data of the layout that it has synced, because it has yet
    /// to fetch a table or to sync with a node that is down.
    pub fn has_pending_transfers(&self) -> bool {
        self.synced_fingerprint == PENDING_TRANSFERS
    }

    /// Returns the fields that affect the progress of a layout change.
    pub(super) fn layout_progress(&self) -> (u64, u64, MemberStatus, [u64; 3], u32) {
        let layout_versions = [self.layout_seen, self.layout_synced, self.layout_read];
        let status = self.status;
        (self.join_incarnation, self.incarnation, status, layout_versions, self.synced_fingerprint)
    }

    pub(super) fn heartbeat_state(&self) -> HeartbeatState {
        HeartbeatState {
            node: self.node,
            join_incarnation: self.join_incarnation,
            incarnation: self.incarnation,
            status: self.status,
            heartbeat: self.heartbeat,
            layout_seen: self.layout_seen,
            layout_synced: self.layout_synced,
            synced_fingerprint: self.synced_fingerprint,
            layout_read: self.layout_read,
            security_status: self.security_status,
            failing_repairs: self.failing_repairs,
            disk: self.disk,
            has_hints: self.has_hints,
        }
    }

    /// Updates this member entry from a more recent heartbeat of the same incarnation.
    pub(super) fn apply_heartbeat(&mut self, state: &HeartbeatState) {
        self.status = state.status;
        self.heartbeat = state.heartbeat;
        self.layout_seen = state.layout_seen;
        self.layout_synced = state.layout_synced;
        self.synced_fingerprint = state.synced_fingerprint;
        self.layout_read = state.layout_read;
        self.security_status = state.security_status;
        self.failing_repairs = state.failing_repairs;
        self.disk = state.disk;
        self.has_hints = state.has_hints;
    }
}

/// The fields of a member entry that change within an incarnation. They are enough to update a
/// known entry, so a heartbeat costs a few bytes and no extra round trip.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeartbeatState {
    pub node: NodeId,
    pub join_incarnation: u64,
    pub incarnation: u64,
    pub status: MemberStatus,
    pub heartbeat: u64,
    pub layout_seen: u64,
    pub layout_synced: u64,
    pub synced_fingerprint: u32,
    pub layout_read: u64,
    /// The member's authentication mode and cluster secret fingerprints.
    pub security_status: SecurityStatus,
    /// Number of partitions whose repair keeps failing on the member.
    pub failing_repairs: u32,
    pub disk: DiskHealth,
    /// Whether the member holds writes that another replica has missed.
    pub has_hints: bool,
}

impl HeartbeatState {
    pub(super) fn precedence(&self) -> EntryPrecedence {
        (
            self.join_incarnation,
            self.status == MemberStatus::Removed,
            self.incarnation,
            self.status,
            self.heartbeat,
        )
    }

    /// Returns (join incarnation, incarnation). Entries with the same pair differ only in their
    /// heartbeat state.
    pub(super) fn incarnation_id(&self) -> (u64, u64) {
        (self.join_incarnation, self.incarnation)
    }
}

/// A node's identity and cluster settings from its configuration.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    pub name: Arc<str>,
    pub node: NodeId,
    /// The address that the node advertises to its peers.
    pub address: Address,
    /// Relative capacity in thousandths. A node with weight 0 holds no data.
    pub weight_milli: u32,
    pub zone: Arc<str>,
    /// The newest peer protocol version that the node supports.
    pub wire_version: u32,
    /// The seed addresses for cluster discovery. May include the node's own address.
    pub seeds: Vec<Address>,
    /// The partition count to use if this node bootstraps the cluster. A power of two.
    pub partitions: u32,
    pub replicas: u32,
}

/// Membership intervals and timeouts. All derive from the gossip interval, so that a short interval
/// speeds up everything in tests and demos.
#[derive(Clone, Copy, Debug)]
pub struct GossipTiming {
    /// Interval between a node's regular gossip rounds.
    pub gossip_interval_ms: u64,
    /// Interval between polls of the seeds during discovery. At most 500 ms.
    pub seed_poll_interval_ms: u64,
    /// How long the first seed waits for unreachable seeds before it bootstraps a cluster: by
    /// default at most 1 s, doubled for seeds that time out instead of refusing the connection.
    /// Nodes started together do not begin listening simultaneously, and a wiped seed must find the
    /// existing cluster.
    pub seed_timeout_ms: u64,
    /// Minimum interval between the extra gossip rounds that spread a change.
    pub urgent_interval_ms: u64,
}

impl GossipTiming {
    /// Derives all timings from the gossip interval.
    pub fn new(gossip_interval_ms: u64) -> Self {
        let gossip_interval_ms = gossip_interval_ms.max(1);
        GossipTiming {
            gossip_interval_ms,
            seed_poll_interval_ms: (gossip_interval_ms / 2).clamp(20, 500),
            seed_timeout_ms: gossip_interval_ms.clamp(100, 1_000),
            urgent_interval_ms: (gossip_interval_ms / 20).clamp(5, 50),
        }
    }

    /// Extends the seed timeout for a node whose admission check has found an existing cluster. A
    /// starting seed reports its cluster long before it can gossip.
    pub fn expecting_cluster(self) -> Self {
        /// Covers a slow startup, but is finite because the seed may never start.
        const EXISTING_CLUSTER_TIMEOUT_MS: u64 = 60_000;
        GossipTiming { seed_timeout_ms: EXISTING_CLUSTER_TIMEOUT_MS, ..self }
    }
}

impl Default for GossipTiming {
    /// Returns the timings for one gossip round per second.
    fn default() -> Self {
        GossipTiming::new(1_000)
    }
}
