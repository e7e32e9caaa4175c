//! Admission: whether a starting node may be the node that its data directory says it is.
//!
//! A directory can be copied, moved, restored and started under any name. So a starting node
//! compares what the directory says with what the other nodes say *before* it writes anything
//! there. The shell asks them (transport/http/ask.rs), [`Applicant::judge`] decides, and the shell
//! carries the decision out. Promises: the same answers give the same verdict; a refusal needs
//! nothing on disk, and leaves the disk as it is; a node that runs under a name keeps it; where no
//! node answers, a node starts, because a power cut looks the same; nothing that a node of 0.1
//! cannot say counts against another node.
//!
//! Does not promise to recognise a copy whose original is out of reach. When the two meet, one
//! stays out: the one whose directory was moved, otherwise the one that began later
//! ([`Life::yields_to`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::lease::Lease;
use super::{Address, Fault, Identity, Persisted, Status, tag_of};
use crate::format;
use crate::id::{ClusterId, NodeId};
use crate::layout::{Candidate, Layout};
use crate::sabotage::{Variant, broken};

/// How many addresses a node asks before a start at most: all seeds that a config may name, and as
/// many members. A few answers are enough, and each costs a connection.
pub const MAX_ASKED: usize = 128;

/// One run of a node's process, as the node describes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Life {
    /// A random number from the beginning of the process: no two runs have the same.
    pub id: u64,
    /// Whether the data directory is in another place than where it was made.
    pub moved: bool,
    /// The wall clock when the process began.
    pub began_us: u64,
}

impl Life {
    /// Decides which of two nodes with one name stays out. Both come to the same decision.
    pub fn yields_to(&self, other: &Life) -> bool {
        let order = |life: &Life| (life.moved, life.began_us, life.id);
        order(self) > order(other)
    }
}

/// What a member knows about a name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Known {
    pub address: Address,
    pub status: Status,
    pub is_up: bool,
    pub born: u64,
    pub incarnation: u64,
    pub heartbeat: u64,
    /// The incarnation before this one, and the last heartbeat that was heard of it.
    #[serde(default)]
    pub before: Option<(u64, u64)>,
}

/// What a node answers when a starting node asks about a name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// The name of the node that answers.
    pub name: Arc<str>,
    /// None from a node of 0.1.
    pub life: Option<Life>,
    /// Whether it takes part in a cluster; a node that is still asking does not.
    pub serves: bool,
    pub cluster: Option<ClusterId>,
    /// Its seeds, if it is the only member of its cluster and would rather join theirs.
    #[serde(default)]
    pub would_join: Vec<Address>,
    /// The oldest format version that its cluster speaks.
    #[serde(default)]
    pub oldest: u32,
    #[serde(default)]
    pub known: Option<Known>,
    /// Whether other members hold everything that this name should hold, and are filled.
    #[serde(default)]
    pub could_refill: bool,
}

/// The result of asking at an address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    Says(Box<Testimony>),
    /// Nothing listens there.
    Nobody,
    /// No answer in time, or none that can be understood.
    Silent,
}

/// The reply from each address.
pub type Replies = BTreeMap<Address, Reply>;

/// What a data directory remembers of its node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Past {
    pub node: NodeId,
    pub cluster: Option<ClusterId>,
    pub status: Status,
    /// The node's address.
    pub address: Option<Address>,
    pub born: u64,
    pub incarnation: u64,
    /// The addresses of the other members, as the directory remembers them.
    pub others: Vec<Address>,
    /// The last heartbeats that the node may have announced, if that was noted.
    pub lease: Option<Lease>,
}

impl Past {
    /// The past that this record and the lease beside it describe.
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
            // A run of 0.1 after the lease was written made no new one.
            lease: lease.filter(|lease| lease.incarnation == memory.incarnation),
        }
    }

    /// Whether the member has heard something from this node that the directory does not know of.
    fn is_before(&self, known: &Known) -> bool {
        let later = |incarnation: u64, heartbeat: u64| {
            let lease = self.lease.filter(|_| incarnation == self.incarnation);
            lease.is_some_and(|lease| heartbeat > lease.heartbeat)
        };
        later(known.incarnation, known.heartbeat)
            || known.before.is_some_and(|(life, beat)| later(life, beat))
    }
}

/// A node that wants to start, or that runs and checks whether it still may.
#[derive(Clone, Debug)]
pub struct Applicant<'a> {
    pub identity: &'a Identity,
    pub life: Life,
    /// None for an empty directory.
    pub past: Option<&'a Past>,
    /// Whether an operator made the cluster from a copy of another one, to be separate from it.
    pub is_apart: bool,
    /// Whether the node founded its cluster without other seeds. Then it is no seed that booted in
    /// the wrong order, and never gives its cluster up for another one.
    pub is_own: bool,
    /// How old a deletion must be before it may be forgotten.
    pub reap_after_us: u64,
    pub now_us: u64,
    /// Whether the node takes part already.
    pub serves: bool,
}

/// What the shell is to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Ask at these addresses, too, then judge again.
    Ask(Vec<Address>),
    /// Start. `behind`: the directory is older than the node's last deeds, so the node is filled
    /// before its copies count.
    Enter { behind: bool },
    /// Deletions may have been forgotten since the directory was copied: set its items aside, and
    /// have the other members fill the node.
    Renew { behind_us: u64 },
    /// Give up this cluster of one node for that of a seed, and take along what clients wrote to
    /// it.
    Join { address: Address, theirs: ClusterId },
    /// Do not start yet: the fault may pass.
    Wait(Fault),
    /// Do not start until an operator has acted.
    Refuse(Fault),
}

impl Applicant<'_> {
    /// The addresses to ask first: the one at which the directory says that this node was, the
    /// seeds, and the members that the directory remembers.
    pub fn first(&self) -> Vec<Address> {
        let past = self.past.into_iter();
        let was = past.clone().filter_map(|past| past.address.as_ref());
        let members = past.flat_map(|past| past.others.iter());
        let mut asked = BTreeSet::from([&self.identity.address]);
        let all = was.chain(&self.identity.seeds).chain(members);
        let all = all.filter(|address| asked.insert(*address)).cloned();
        all.take(MAX_ASKED).collect()
    }

    /// Decides by the replies that have arrived.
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

    /// What speaks against this start in the directory itself.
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

    /// The addresses at which this node reached itself.
    pub fn aliases<'r>(&self, replies: &'r Replies) -> impl Iterator<Item = &'r Address> {
        let (id, me) = (self.life.id, self.identity.address.clone());
        said(replies)
            .filter(move |(address, said)| {
                **address != me && said.life.is_some_and(|life| life.id == id)
            })
            .map(|(address, _)| address)
    }

    /// Decides whether this node must leave its name to another one that runs under it.
    fn yield_name(&self, replies: &Replies) -> Option<Verdict> {
        if broken(Variant::NamesakeIgnored) {
            return None;
        }
        let in_use = |address: &Address| Fault::NameInUse { address: address.clone() };
        let ours = self.past.and_then(|past| past.cluster);
        // In another cluster, the name belongs to another node.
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
                // A node of 0.1 never yields.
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
                // The node may only be slow: the members that hear it know better.
                Some(Reply::Silent) if known.is_up && !self.serves => {
                    return Some(Verdict::Wait(in_use(&known.address)));
                }
                _ => {}
            }
        }
        (!ask.is_empty()).then(|| Verdict::Ask(ask.into_iter().collect()))
    }

    /// What a member knows of this node, if it belongs to this node's cluster or to the one that
    /// this node would join.
    fn known<'t>(&self, said: &'t Testimony) -> Option<&'t Known> {
        let ours = self.past.and_then(|past| past.cluster);
        let known = said.known.as_ref()?;
        (ours.is_none() || said.cluster == ours).then_some(known)
    }

    /// Decides whether this node's cluster is the one in which the other nodes expect it.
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
                // If each of two nodes would join the other, the one whose cluster has the smaller
                // id stays.
                let would_come = said.would_join.contains(me);
                if self.is_own {
                    // A running node goes on: the mistake may be in the other node's config.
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

    /// Decides whether the node did things that its directory does not remember.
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

/// The id of the cluster that is made from a copy of another one: the same for all copies that get
/// one name.
pub fn cluster_of_copy(original: ClusterId, name: &str) -> ClusterId {
    ClusterId(NodeId::of(&format!("copy\0{original}\0{name}")).0)
}

impl Persisted {
    /// Turns this memory into that of a separate cluster, of which the node is the only member at
    /// first: it keeps the catalog, and forgets members, addresses and layouts. Returns false when
    /// there is no cluster to copy.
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
