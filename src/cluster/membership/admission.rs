//! Startup admission check: decides whether a node may assume the identity stored in its data
//! directory.
//!
//! A data directory can be copied, moved, restored, or started under any name. A starting node
//! therefore compares it with reports from its peers *before* it writes to the directory. The
//! runtime collects the reports, [`AdmissionCheck::evaluate`] decides, and the runtime executes the
//! decision.
//!
//! Guarantees:
//!
//! - The decision is a deterministic function of the responses.
//! - A rejection needs no disk write and leaves the directory unchanged.
//! - A running node keeps its name.
//! - A node starts if no peer responds, because a cluster-wide power failure looks the same.
//! - Information that a 0.1 peer cannot report never causes a rejection.
//!
//! A copy is not detected while its original is unreachable. When the two meet, one withdraws: the
//! one whose directory was moved, or else the one that started later
//! ([`ProcessInstance::yields_to`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::lease::Lease;
use super::{Address, Fault, Identity, Persisted, Status, tag_of};
use crate::format;
use crate::id::{ClusterId, NodeId};
use crate::layout::{Candidate, Layout};
use crate::sabotage::{Variant, broken};

/// Maximum number of addresses queried before startup: all seeds that a config can list, and as
/// many members. A few responses are enough, and each query costs a connection.
pub const MAX_ASKED: usize = 128;

/// Identifies one run of a node's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Life {
    /// A random id chosen at startup, unique to this run.
    pub id: u64,
    /// Whether the data directory has been moved or copied from where it was created.
    pub moved: bool,
    /// Wall-clock time at which the process started.
    pub began_us: u64,
}

impl Life {
    /// Returns whether this process must withdraw in favour of `other`, which has the same node
    /// name. Both sides reach the same decision.
    pub fn yields_to(&self, other: &Life) -> bool {
        let order = |life: &Life| (life.moved, life.began_us, life.id);
        order(self) > order(other)
    }
}

/// A peer's membership record of the queried node name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Known {
    pub address: Address,
    pub status: Status,
    pub is_up: bool,
    pub born: u64,
    pub incarnation: u64,
    pub heartbeat: u64,
    /// The node's previous incarnation and the last heartbeat seen from it.
    #[serde(default)]
    pub before: Option<(u64, u64)>,
}

/// A peer's response to a starting node's query about a node name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// Name of the responding node.
    pub name: Arc<str>,
    /// The responder's process instance. `None` if it runs 0.1.
    pub life: Option<Life>,
    /// Whether the responder is active in a cluster. False during its own admission check.
    pub serves: bool,
    pub cluster: Option<ClusterId>,
    /// The responder's seeds, if it is a single-node cluster that would join their cluster instead.
    #[serde(default)]
    pub would_join: Vec<Address>,
    /// The minimum format version of the responder's cluster.
    #[serde(default)]
    pub oldest: u32,
    #[serde(default)]
    pub known: Option<Known>,
    /// Whether other fully synced members hold all data assigned to the queried node.
    #[serde(default)]
    pub could_refill: bool,
}

/// The result of querying one address for a peer report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    Says(Box<Testimony>),
    /// No process listens at the address.
    Nobody,
    /// The query timed out, or the response could not be parsed.
    Silent,
}

/// The query outcome for each address.
pub type Replies = BTreeMap<Address, Reply>;

/// The node identity and membership recorded in a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Past {
    pub node: NodeId,
    pub cluster: Option<ClusterId>,
    pub status: Status,
    /// The node's last recorded address.
    pub address: Option<Address>,
    pub born: u64,
    pub incarnation: u64,
    /// The recorded addresses of the other members.
    pub others: Vec<Address>,
    /// An upper bound on the heartbeats that the node has announced, if one was recorded.
    pub lease: Option<Lease>,
}

impl Past {
    /// Extracts the identity from a membership record and its heartbeat lease.
    pub fn of(memory: &Persisted, lease: Option<Lease>) -> Self {
        let me = memory.members.iter().find(|m| m.node == memory.node);
        let others =
            memory.members.iter().filter(|m| m.node != memory.node && m.status != Status::Removed);
        Past {
            node: memory.node,
            cluster: memory.cluster,
            status: me.map_or(Status::Joining, |me| me.status),
            address: me.map(|me| me.address.clone()),
            born: me.map_or(1, |me| me.born),
            incarnation: memory.incarnation,
            others: others.map(|member| member.address.clone()).collect(),
            // Ignore a lease from an earlier incarnation: release 0.1 runs without renewing it.
            lease: lease.filter(|lease| lease.incarnation == memory.incarnation),
        }
    }

    /// Returns whether a peer has seen a heartbeat beyond the stored lease, which shows that the
    /// directory is an old copy.
    fn is_before(&self, known: &Known) -> bool {
        let later = |incarnation: u64, heartbeat: u64| {
            let lease = self.lease.filter(|_| incarnation == self.incarnation);
            lease.is_some_and(|lease| heartbeat > lease.heartbeat)
        };
        later(known.incarnation, known.heartbeat)
            || known.before.is_some_and(|(life, beat)| later(life, beat))
    }
}

/// The inputs of the admission check, for a starting node or for a running node that rechecks.
#[derive(Clone, Debug)]
pub struct Applicant<'a> {
    pub identity: &'a Identity,
    pub life: Life,
    /// The identity in the data directory, or `None` if the directory is empty.
    pub past: Option<&'a Past>,
    /// Whether an operator created this cluster as an independent copy of another.
    pub is_apart: bool,
    /// Whether the node bootstrapped its cluster with no other seeds configured. Such a cluster is
    /// not an accident of start order, so the node never abandons it to join another.
    pub is_own: bool,
    /// Minimum age of a tombstone before it may be purged.
    pub reap_after_us: u64,
    pub now_us: u64,
    /// Whether the node is already active in its cluster.
    pub serves: bool,
}

/// The result of the admission check, for the runtime to execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Query these addresses too, then evaluate again.
    Ask(Vec<Address>),
    /// Start the node. If `is_stale`, the directory predates the node's last activity, so it must
    /// be rebuilt before its replicas count.
    Enter { behind: bool },
    /// The directory is so old that tombstones may have been purged since. Move its items aside and
    /// rebuild from the other members.
    Renew { behind_us: u64 },
    /// Abandon this single-node cluster and join a seed's cluster, keeping the data that clients
    /// wrote.
    Join { address: Address, theirs: ClusterId },
    /// Do not start yet, and retry: the fault may be transient.
    Wait(Fault),
    /// Do not start until an operator intervenes.
    Refuse(Fault),
}

impl Applicant<'_> {
    /// Returns the addresses to query first: this node's previous address, the seeds and the
    /// recorded members.
    pub fn first(&self) -> Vec<Address> {
        let past = self.past.into_iter();
        let was = past.clone().filter_map(|past| past.address.as_ref());
        let members = past.flat_map(|past| past.others.iter());
        let mut asked = BTreeSet::from([&self.identity.address]);
        let all = was.chain(&self.identity.seeds).chain(members);
        let all = all.filter(|address| asked.insert(*address)).cloned();
        all.take(MAX_ASKED).collect()
    }

    /// Decides on admission from the query outcomes so far.
    pub fn judge(&self, replies: &Replies) -> Verdict {
        if let Some(refusal) = self.disown() {
            return refusal;
        }
        if let Some(verdict) = self.yield_name(replies) {
            return verdict;
        }
        if let Some(verdict) = self.compare_clusters(replies) {
            return verdict;
        }
        self.compare_deeds(replies)
    }

    /// Rejects a directory that belongs to another node or to a removed one. Returns `None` if the
    /// check passes.
    fn disown(&self) -> Option<Verdict> {
        let past = self.past.filter(|_| !self.serves)?;
        if past.node != self.identity.node {
            if broken(Variant::AnyonesMemory) {
                return None;
            }
            return Some(Verdict::Refuse(Fault::ForeignMemory));
        }
        (past.status == Status::Removed).then_some(Verdict::Refuse(Fault::Removed))
    }

    fn is_me(&self, testimony: &Testimony) -> bool {
        testimony.life.is_some_and(|life| life.id == self.life.id)
    }

    /// Returns the other addresses at which this node reached itself.
    pub fn aliases<'r>(&self, replies: &'r Replies) -> impl Iterator<Item = &'r Address> {
        let (id, me) = (self.life.id, self.identity.address.clone());
        said(replies)
            .filter(move |(address, said)| {
                **address != me && said.life.is_some_and(|life| life.id == id)
            })
            .map(|(address, _)| address)
    }

    /// Checks whether another running process has a better claim to this node's name. Returns
    /// `None` if there is no conflict.
    fn yield_name(&self, replies: &Replies) -> Option<Verdict> {
        if broken(Variant::NamesakeIgnored) {
            return None;
        }
        let in_use = |address: &Address| Fault::NameInUse { address: address.clone() };
        let ours = self.past.and_then(|past| past.cluster);
        // The same name in a different cluster is not a conflict.
        let elsewhere = |said: &Testimony| {
            ours.is_some() && said.cluster != ours && (self.is_apart || said.cluster.is_some())
        };
        let namesake =
            |said: &Testimony| NodeId::of(&said.name) == self.identity.node && !elsewhere(said);
        for (address, said) in said(replies) {
            if !namesake(said) || self.is_me(said) || !said.serves {
                continue;
            }
            let yields = match said.life {
                Some(life) => !self.serves || self.life.yields_to(&life),
                // A node running 0.1 never withdraws.
                None => !self.serves || self.life.moved,
            };
            if yields {
                return Some(Verdict::Refuse(in_use(address)));
            }
        }
        let mut ask = BTreeSet::new();
        for known in said(replies).filter_map(|(_, said)| self.known(said)) {
            if known.address == self.identity.address || known.status == Status::Removed {
                continue;
            }
            match replies.get(&known.address) {
                None if replies.len() < MAX_ASKED => {
                    ask.insert(known.address.clone());
                }
                // The other process may only be slow, so trust the members that still see it as up.
                Some(Reply::Silent) if known.is_up && !self.serves => {
                    return Some(Verdict::Wait(in_use(&known.address)));
                }
                _ => {}
            }
        }
        (!ask.is_empty()).then(|| Verdict::Ask(ask.into_iter().collect()))
    }

    /// Returns the peer's record of this node. Returns `None` if it has none, or if this node
    /// belongs to a different cluster than the peer.
    fn known<'t>(&self, said: &'t Testimony) -> Option<&'t Known> {
        let ours = self.past.and_then(|past| past.cluster);
        let known = said.known.as_ref()?;
        (ours.is_none() || said.cluster == ours).then_some(known)
    }

    /// Checks that this node is in the cluster that its peers expect and supports its format.
    /// Returns `None` if the check passes.
    fn compare_clusters(&self, replies: &Replies) -> Option<Verdict> {
        let past = self.past?;
        let ours = past.cluster?;
        if let Some((address, _)) = said(replies)
            .find(|(_, said)| said.cluster == Some(ours) && said.oldest > format::NEWEST)
        {
            let address = address.clone();
            return Some(Verdict::Wait(Fault::ReleaseTooOld { address }));
        }
        if self.is_apart {
            return None;
        }
        let is_ours = |said: &Testimony| said.cluster == Some(ours) && !self.is_me(said);
        let is_alone = past.others.is_empty();
        let has_company = said(replies).any(|(_, said)| is_ours(said));
        for (address, said) in said(replies) {
            let Some(theirs) = said.cluster.filter(|theirs| *theirs != ours) else {
                continue;
            };
            let (me, address) = (&self.identity.address, address.clone());
            if is_alone && !has_company && self.identity.seeds.contains(&address) {
                // If both nodes would join each other, the cluster with the smaller id survives.
                let would_come = said.would_join.contains(me);
                if self.is_own {
                    // A running node keeps running, because the other node's config may be the
                    // wrong one.
                    match self.serves || would_come {
                        true => continue,
                        false => {
                            return Some(Verdict::Wait(Fault::OwnCluster {
                                address,
                                theirs,
                                ours,
                            }));
                        }
                    }
                }
                let comes = would_come && ours < theirs;
                if comes || broken(Variant::SecondClusterStays) {
                    continue;
                }
                return Some(Verdict::Join { address, theirs });
            }
            let expects_me = said.known.as_ref().is_some_and(|known| known.address == *me);
            if expects_me && !has_company {
                return Some(Verdict::Wait(Fault::OtherCluster { address, theirs, ours }));
            }
        }
        None
    }

    /// Checks whether peers have seen later activity from this node than its data directory
    /// records.
    fn compare_deeds(&self, replies: &Replies) -> Verdict {
        let ahead = Verdict::Enter { behind: false };
        let Some(past) = self.past.filter(|past| past.cluster.is_some()) else {
            return ahead;
        };
        let witnesses = || said(replies).filter(|(_, said)| self.known(said).is_some());
        let known = || witnesses().filter_map(|(_, said)| self.known(said));
        let is_removed = |known: &Known| known.status == Status::Removed && known.born >= past.born;
        if !self.serves && known().any(is_removed) {
            return Verdict::Refuse(Fault::Removed);
        }
        let has_later_life = |known: &Known| {
            (known.born, known.incarnation) > (past.born, past.incarnation) && !self.serves
        };
        if !known().any(|known| has_later_life(known) || past.is_before(known))
            || broken(Variant::SnapshotUnnoticed)
        {
            return ahead;
        }
        let behind_us = past.lease.map_or(0, |lease| self.now_us.saturating_sub(lease.alive_us));
        if behind_us <= self.reap_after_us || broken(Variant::OldCopyMerged) {
            return Verdict::Enter { behind: true };
        }
        if witnesses().all(|(_, said)| said.could_refill) {
            Verdict::Renew { behind_us }
        } else {
            let hours = behind_us / 3_600_000_000;
            Verdict::Wait(Fault::TooOld { hours })
        }
    }
}

fn said(replies: &Replies) -> impl Iterator<Item = (&Address, &Testimony)> {
    replies.iter().filter_map(|(address, reply)| match reply {
        Reply::Says(said) => Some((address, &**said)),
        Reply::Nobody | Reply::Silent => None,
    })
}

/// Derives the id of a cluster forked from `original`. All copies forked under the same `name` get
/// the same id.
pub fn cluster_of_copy(original: ClusterId, name: &str) -> ClusterId {
    ClusterId(NodeId::of(&format!("copy\0{original}\0{name}")).0)
}

impl Persisted {
    /// Converts this record into that of a new single-node cluster. Keeps the catalog, and drops
    /// the other members and the layouts. Returns false if the record has no cluster.
    pub fn set_apart(&mut self, name: &str) -> bool {
        let (Some(original), Some(last)) = (self.cluster, self.layouts.last()) else {
            return false;
        };
        let node = self.node;
        self.members.retain(|member| member.node == node);
        let Some(me) = self.members.first_mut() else {
            return false;
        };
        let founder = Candidate { node, weight_milli: me.weight_milli, zone: me.zone.clone() };
        let layout = Layout::founding(last.partitions(), last.replicas(), founder);
        me.status = Status::Up;
        (me.layout_seen, me.layout_synced, me.layout_read) = (1, 1, 1);
        me.synced_tag = tag_of(layout.digest());
        self.layouts = vec![layout];
        self.cluster = Some(cluster_of_copy(original, name));
        true
    }
}

#[cfg(test)]
mod tests;
