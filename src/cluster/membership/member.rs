//! A member of the cluster, as the member list describes it and as its own configuration does.
//!
//! Promises: birth, removal, incarnation, status and heartbeat order two entries of one member, and
//! the greater entry is the later one, so entries merge like a maximum. A removal outranks whatever
//! a node does later with the removed disk: only a later birth, of a node with an empty disk,
//! brings the name back.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Address;
use crate::access::Posture;
use crate::format;
use crate::id::NodeId;

/// How many members a list holds, including removed ones: every summary names all of them, and a
/// thousand take some 40 kilobytes.
pub const MAX_MEMBERS: usize = 1024;
/// The status of a member. Within an incarnation, a later one in this order replaces an earlier
/// one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Status {
    /// It waits for a layout that names it, and then for the data that this layout gives it. It
    /// takes writes as soon as it is named.
    Joining,
    /// Takes part.
    Up,
    /// It hands over what it holds, and serves until that is done.
    Leaving,
    /// It is gone for good. Its entry stays, so that old gossip does not revive it.
    Removed,
}

impl Status {
    /// The name in the HTTP API.
    pub fn as_str(self) -> &'static str {
        match self {
            Status::Joining => "joining",
            Status::Up => "up",
            Status::Leaving => "leaving",
            Status::Removed => "removed",
        }
    }
}

/// One entry of the member list. Only the member itself changes its entry, except for `Removed`,
/// which any node may write for an operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub name: Arc<str>,
    /// The incarnation in which the node joined with an empty disk: the same for
    /// as long as it has that disk.
    pub born: u64,
    /// Grows with each start of the node. Name, address, weight, zone and wire version never change
    /// within one incarnation.
    pub incarnation: u64,
    pub status: Status,
    pub address: Address,
    pub weight_milli: u32,
    pub zone: Arc<str>,
    pub wire_version: u32,
    /// Grows by one with each gossip round, and with each change of the entry.
    pub heartbeat: u64,
    /// The latest layout version that the member knows.
    pub layout_seen: u64,
    /// The latest layout version whose data the member has; 0: none.
    pub layout_synced: u64,
    /// Which layout of that version it is: there may have been two, see [`tag_of`].
    pub synced_tag: u32,
    /// The version of the layout that the member reads from.
    pub layout_read: u64,
    /// How closed the member is.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub posture: Posture,
}

/// What decides between two entries of one member: birth, removal, incarnation,
/// status and heartbeat.
pub(super) type Rank = (u64, bool, u64, Status, u64);

/// Distinguishes two layouts of one version that were proposed at once. Thirty-two bits are enough
/// for that, and every summary carries them for every member.
pub fn tag_of(digest: u128) -> u32 {
    (digest >> 96) as u32
}

impl Member {
    /// The entry of a node that starts. `before` is its entry of the life before, and `layout_seen`
    /// the latest layout version that it remembers.
    pub(super) fn starting(
        identity: &Identity,
        incarnation: u64,
        layout_seen: u64,
        before: Option<&Member>,
    ) -> Self {
        Member {
            node: identity.node,
            name: identity.name.clone(),
            born: before.map_or(1, |entry| entry.born),
            incarnation,
            status: before.map_or(Status::Joining, |entry| entry.status),
            address: identity.address.clone(),
            weight_milli: identity.weight_milli,
            zone: identity.zone.clone(),
            wire_version: identity.wire_version,
            heartbeat: 0,
            layout_seen,
            layout_synced: before.map_or(0, |entry| entry.layout_synced),
            synced_tag: before.map_or(0, |entry| entry.synced_tag),
            layout_read: before.map_or(0, |entry| entry.layout_read),
            posture: Posture::default(),
        }
    }

    /// What decides between two entries of one member.
    pub(super) fn rank(&self) -> Rank {
        self.pulse().rank()
    }

    /// Whether the member says that it has the data of this very layout.
    pub(super) fn has_synced(&self, stamp: (u64, u128)) -> bool {
        self.layout_synced == stamp.0 && self.synced_tag == tag_of(stamp.1)
    }

    /// The fields of the entry on which layouts depend.
    pub(super) fn standing(&self) -> (u64, u64, Status, [u64; 3], u32) {
        let layouts = [self.layout_seen, self.layout_synced, self.layout_read];
        let status = self.status;
        (self.born, self.incarnation, status, layouts, self.synced_tag)
    }

    pub(super) fn pulse(&self) -> Pulse {
        Pulse {
            node: self.node,
            born: self.born,
            incarnation: self.incarnation,
            status: self.status,
            heartbeat: self.heartbeat,
            layout_seen: self.layout_seen,
            layout_synced: self.layout_synced,
            synced_tag: self.synced_tag,
            layout_read: self.layout_read,
            posture: self.posture,
        }
    }

    /// Takes over a later pulse of the same incarnation.
    pub(super) fn follow(&mut self, pulse: &Pulse) {
        self.status = pulse.status;
        self.heartbeat = pulse.heartbeat;
        self.layout_seen = pulse.layout_seen;
        self.layout_synced = pulse.layout_synced;
        self.synced_tag = pulse.synced_tag;
        self.layout_read = pulse.layout_read;
        self.posture = pulse.posture;
    }
}

/// The part of an entry that changes within an incarnation. A node that has the entry needs nothing
/// else to update it, so heartbeats cost a few bytes and no second message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pulse {
    pub node: NodeId,
    pub born: u64,
    pub incarnation: u64,
    pub status: Status,
    pub heartbeat: u64,
    pub layout_seen: u64,
    pub layout_synced: u64,
    pub synced_tag: u32,
    pub layout_read: u64,
    /// How closed the member is.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub posture: Posture,
}

impl Pulse {
    pub(super) fn rank(&self) -> Rank {
        (self.born, self.status == Status::Removed, self.incarnation, self.status, self.heartbeat)
    }

    /// Identifies one start of one birth: entries with the same life differ only in the fields of a
    /// pulse.
    pub(super) fn life(&self) -> (u64, u64) {
        (self.born, self.incarnation)
    }
}

/// What a node's configuration says about the node.
#[derive(Clone, Debug)]
pub struct Identity {
    pub name: Arc<str>,
    pub node: NodeId,
    /// The address at which other nodes reach it.
    pub address: Address,
    /// Its weight relative to the others, in thousandths. With zero it holds no data.
    pub weight_milli: u32,
    pub zone: Arc<str>,
    /// The latest version of the peer protocol that it speaks.
    pub wire_version: u32,
    /// The addresses to ask for a cluster. The node's own may be among them.
    pub seeds: Vec<Address>,
    /// The number of partitions of a cluster that this node founds; a power of two.
    pub partitions: u32,
    pub replicas: u32,
}

/// The speed of gossip and of all that depends on it. Everything follows from the gossip interval,
/// so that a cluster with a short one (in a test or a demonstration) is quick in everything.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The time between two rounds of a node.
    pub gossip_interval_ms: u64,
    /// The time between two attempts to find a cluster at the seeds: 500 ms at most.
    pub seek_interval_ms: u64,
    /// How long the first seed of a list waits for unreachable seeds before it founds a cluster (1
    /// s at most, twice that for seeds that neither answer nor refuse). Machines that start
    /// together do not begin to listen at the same moment, and a wiped seed must find the cluster
    /// that the others still remember.
    pub patience_ms: u64,
    /// The time between two extra rounds when something changed.
    pub urgent_interval_ms: u64,
}

impl Pace {
    /// The pace that belongs to this gossip interval.
    pub fn new(gossip_interval_ms: u64) -> Self {
        let gossip_interval_ms = gossip_interval_ms.max(1);
        Pace {
            gossip_interval_ms,
            seek_interval_ms: (gossip_interval_ms / 2).clamp(20, 500),
            patience_ms: gossip_interval_ms.clamp(100, 1_000),
            urgent_interval_ms: (gossip_interval_ms / 20).clamp(5, 50),
        }
    }
}

impl Default for Pace {
    /// A round each second.
    fn default() -> Self {
        Pace::new(1_000)
    }
}
