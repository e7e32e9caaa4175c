//! How groups begin to exist: one decision founds all of them, for good.
//!
//! This is Paxos (Lamport, *Paxos Made Simple*, 2001) for a single value, with one difference: both
//! phases need *every* node of the layout. Nodes may know layouts of different sizes while others
//! join, and two of them share a node as long as nobody replaces all nodes at once, where two
//! majorities need not. Who comes later is told what was decided, or finishes what was accepted.
//!
//! When a majority of some groups' members is gone for good, those who are left decide in the same way
//! who founds these groups anew, see `recovering.rs`. Each such decision follows on the last one, and has
//! ballots of its own.
//!
//! Promises: no two nodes ever know different foundings that follow on the same one, whoever crashes.
//! What a node promised or accepted is on disk before it says so.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::super::sabotage::{Variant, broken};
use super::super::well_formed::{MAX_MEMBERS, in_range};
use super::looks::Holding;
use super::recovering::Anew;

/// How long a node waits for the others before it begins again, in milliseconds. Rounds take a few
/// syncs of each disk. The node with the lowest id begins, and each other one waits as much longer.
const PATIENCE_MS: u64 = 500;

/// What was decided.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) struct Founded {
    /// A random number that is a part of every message between groups.
    pub id: u64,
    /// The founding that this one follows on; 0 for the first.
    pub after: u64,
    /// The cluster that it is for.
    pub cluster: u64,
    /// Whether that cluster was made of copies of another one's disks. The copies may be of different
    /// moments, so each group has to be founded anew.
    pub is_copy: bool,
    /// By how much versions exceed the indexes of their entries: the microseconds since 1970, so
    /// that they exceed those of whatever was there before.
    pub offset: u64,
    /// Those who decided.
    pub members: Vec<Member>,
    /// The members of each partition that it founds, in the order of the partitions, as places in
    /// `members`, the preferred leader first.
    pub groups: Vec<(Partition, Vec<u16>)>,
    /// The groups that were founded anew, by this founding or an earlier one, in their order.
    pub anew: Vec<Anew>,
}

/// The number of an attempt to found: a later one has a greater number.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub(in super::super) struct Ballot {
    /// The id of the last founding. Only attempts that follow on the same one are compared.
    pub after: u64,
    pub number: u64,
    pub by: u64,
}

/// What a node must not forget.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub(super) struct Note {
    /// What was decided last.
    pub last: Option<Founded>,
    /// The node takes part in no lower ballot.
    pub promised: Ballot,
    /// What it accepted since `last`, if anything.
    pub accepted: Option<(Ballot, Founded)>,
}

/// What nodes say to each other about the founding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) enum Message {
    Prepare {
        ballot: Ballot,
    },
    Promise {
        ballot: Ballot,
        life: u64,
        accepted: Option<(Ballot, Founded)>,
        /// What the sender has of the groups that were founded before.
        holdings: Vec<Holding>,
    },
    Accept {
        ballot: Ballot,
        founded: Founded,
    },
    Accepted {
        ballot: Ballot,
    },
    /// The receiver's ballot is too low: this one was promised.
    Outbid {
        promised: Ballot,
    },
    Decided {
        founded: Founded,
    },
    /// Asks what the receiver holds of the groups that were founded, see `looks.rs`.
    Look {
        number: u64,
    },
    /// The answer, with the same number.
    Holds {
        number: u64,
        /// The id of the founding that the sender knows, or 0.
        founding: u64,
        life: u64,
        holdings: Vec<Holding>,
    },
}

impl Message {
    /// Returns true if all ballots, proposals and group reports in the message are within bounds.
    pub fn is_well_formed(&self) -> bool {
        self.ballot().is_none_or(|ballot| in_range(&[ballot.number]))
            && match self {
                Message::Promise { accepted, holdings, .. } => {
                    accepted.iter().all(|(_, founded)| founded.is_well_formed())
                        && holdings.iter().all(Holding::is_well_formed)
                }
                Message::Accept { founded, .. } | Message::Decided { founded } => {
                    founded.is_well_formed()
                }
                Message::Holds { holdings, .. } => holdings.iter().all(Holding::is_well_formed),
                Message::Prepare { .. }
                | Message::Accepted { .. }
                | Message::Outbid { .. }
                | Message::Look { .. } => true,
            }
    }

    /// The attempt that it belongs to.
    fn ballot(&self) -> Option<Ballot> {
        match self {
            Message::Prepare { ballot }
            | Message::Promise { ballot, .. }
            | Message::Accept { ballot, .. }
            | Message::Accepted { ballot }
            | Message::Outbid { promised: ballot } => Some(*ballot),
            Message::Decided { .. } | Message::Look { .. } | Message::Holds { .. } => None,
        }
    }

    /// Whether the answer says what the receiver holds.
    pub fn asks_for_holdings(&self) -> bool {
        matches!(self, Message::Prepare { ballot } if ballot.after != 0)
    }
}

/// What the node should be founding, see [`Event::Wanted`](super::Event::Wanted).
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Wish {
    pub owners: Vec<(Partition, Vec<NodeId>)>,
    pub nodes: Vec<NodeId>,
    pub cluster: u64,
}

/// An attempt of this node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Attempt {
    ballot: Ballot,
    /// All that must take part.
    nodes: Vec<NodeId>,
    promises: BTreeMap<Member, Vec<Holding>>,
    /// The highest ballot that one of them had accepted something in.
    accepted: Option<(Ballot, Founded)>,
    proposed: Option<Founded>,
    accepted_by: BTreeSet<NodeId>,
}

impl Attempt {
    fn to_all(&self, message: &Message) -> Letters {
        let nodes = self.nodes.iter();
        nodes.map(|node| (*node, message.clone())).collect()
    }

    fn have_promised(&self) -> bool {
        let has_promised = |node: &NodeId| self.promises.keys().any(|it| it.node == *node);
        self.nodes.iter().all(has_promised)
    }
}

/// What a node needs to answer or to propose.
pub(super) struct Means {
    /// The present time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The same by the steady clock, in milliseconds.
    pub now_ms: u64,
    /// A random number, in case this node proposes.
    pub id: u64,
    /// What this node has, if the message [asks for that](Message::asks_for_holdings).
    pub holdings: Vec<Holding>,
}

/// The messages that a step asks for. They must wait until the note is on disk.
pub(super) type Letters = Vec<(NodeId, Message)>;

/// What a node knows of the founding.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Founding {
    me: Member,
    note: Note,
    wish: Wish,
    attempt: Option<Attempt>,
    /// The nodes that are gone for good, while this node has the others found groups anew.
    lost: Option<Vec<NodeId>>,
    /// When this node begins an attempt, if nothing was decided by then.
    next_ms: u64,
    highest: u64,
}

impl Founding {
    /// With the note that the store kept. An unreadable one is an error: whoever forgets what it
    /// accepted could take part in a second founding.
    pub fn new(me: Member, kept: Option<&Bytes>) -> Result<Self, String> {
        let note = match kept {
            None => Note::default(),
            Some(bytes) => postcard::from_bytes(bytes).map_err(|error| error.to_string())?,
        };
        Ok(Founding { note, ..Founding::unknown(me) })
    }

    /// For a node that has not heard of any founding.
    pub fn unknown(me: Member) -> Self {
        Founding {
            me,
            note: Note::default(),
            wish: Wish::default(),
            attempt: None,
            lost: None,
            next_ms: 0,
            highest: 0,
        }
    }

    /// What was decided last, if this node knows that.
    pub fn founded(&self) -> Option<&Founded> {
        self.note.last.as_ref()
    }

    /// The id of that, or 0.
    fn last(&self) -> u64 {
        self.founded().map_or(0, |founded| founded.id)
    }

    /// The note, as the store should keep it.
    pub fn note(&self) -> Bytes {
        let bytes = postcard::to_stdvec(&self.note).expect("a note can be written to memory");
        bytes.into()
    }

    /// Whether this node takes part in a cluster that wants strict tables.
    pub fn is_wanted(&self) -> bool {
        self.wish.nodes.contains(&self.me.node)
    }

    /// Whether something may be decided soon that this node does not know yet.
    pub fn is_open(&self) -> bool {
        let has_begun = self.lost.is_some() || self.note.accepted.is_some();
        self.is_wanted() && (self.note.last.is_none() || has_begun)
    }

    /// Whether it is time for [`Founding::on_time`]. `lags`: the groups do not know yet what was
    /// decided.
    pub fn is_due(&self, now_ms: u64, lags: bool) -> bool {
        (self.is_open() || lags) && now_ms >= self.next_ms
    }

    /// How many nodes take part in the present attempt, and how many there are.
    pub fn progress(&self) -> (usize, usize) {
        let attempt = self.attempt.as_ref();
        let promised = attempt.map_or(0, |attempt| attempt.promises.len());
        (promised, self.wish.nodes.len())
    }

    /// What the node should be founding, or has founded.
    pub fn wish(&self) -> &Wish {
        &self.wish
    }

    /// Strict tables are wanted, on these nodes.
    pub fn on_wish(&mut self, now_ms: u64, wish: Wish) {
        if self.wish.nodes != wish.nodes {
            // The new nodes have to take part as well.
            self.attempt = None;
            let lower = wish.nodes.iter().filter(|node| **node < self.me.node);
            self.next_ms = now_ms + PATIENCE_MS * lower.count() as u64;
        }
        self.wish = wish;
    }

    /// If the last founding was for another cluster, this node has a copy of a disk there: what it
    /// knows is a founding of its own, which all such copies know. Returns whether that is so.
    pub fn set_apart(&mut self) -> bool {
        let cluster = self.wish.cluster;
        let last = self.note.last.take_if(|last| last.cluster != cluster);
        let Some(last) = last else {
            return false;
        };
        self.note = Note::default();
        self.decide(Founded {
            id: (last.id.rotate_left(17) ^ cluster).max(1),
            after: last.id,
            cluster,
            is_copy: true,
            groups: Vec::new(),
            anew: Vec::new(),
            ..last
        });
        true
    }

    /// These nodes are gone for good: has the others found anew what cannot go on without them. With
    /// none, it gives that up.
    pub fn recover(&mut self, now_ms: u64, lost: Option<Vec<NodeId>>) {
        self.lost = lost;
        self.attempt = None;
        self.next_ms = now_ms;
    }

    /// Whether that is under way.
    pub fn is_recovering(&self) -> bool {
        self.lost.is_some()
    }

    /// Another node knows of a founding: this one asks at once.
    pub fn on_rumour(&mut self, now_ms: u64) {
        if self.attempt.is_none() {
            self.next_ms = now_ms;
        }
    }

    /// The nodes that must take part in this node's next attempt.
    fn participants(&self) -> Option<Vec<NodeId>> {
        let nodes = self.wish.nodes.iter().copied();
        match (&self.lost, &self.note.accepted) {
            _ if self.note.last.is_none() => Some(nodes.collect()),
            (Some(lost), _) => Some(nodes.filter(|node| !lost.contains(node)).collect()),
            // Others may know already that this was decided.
            (None, Some((_, founded))) => {
                let members = founded.members.iter();
                Some(members.map(|member| member.node).collect())
            }
            (None, None) => None,
        }
    }

    /// Begins an attempt, unless the others were heard.
    pub fn on_time(&mut self, now_ms: u64, dice: &mut dyn FnMut() -> u64, letters: &mut Letters) {
        self.next_ms = now_ms + PATIENCE_MS + dice() % PATIENCE_MS;
        let Some(nodes) = self.participants() else {
            return;
        };
        self.highest = self.highest.max(self.note.promised.number) + 1;
        let ballot = Ballot { after: self.last(), number: self.highest, by: self.me.node.0 };
        let attempt = Attempt {
            ballot,
            nodes,
            promises: BTreeMap::new(),
            accepted: None,
            proposed: None,
            accepted_by: BTreeSet::new(),
        };
        letters.extend(attempt.to_all(&Message::Prepare { ballot }));
        self.attempt = Some(attempt);
    }

    /// Takes a message, also one of this node to itself.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: Message,
        means: Means,
        letters: &mut Letters,
    ) {
        let is_outdated = |ballot: Ballot| ballot.after != self.last();
        if message.ballot().is_some_and(is_outdated) {
            let asks = matches!(message, Message::Prepare { .. } | Message::Accept { .. });
            let founded = self.founded().filter(|_| asks).cloned();
            letters.extend(founded.map(|founded| (from, Message::Decided { founded })));
            return;
        }
        match message {
            Message::Prepare { ballot } if ballot >= self.note.promised => {
                self.note.promised = ballot;
                let promise = Message::Promise {
                    ballot,
                    life: self.me.life,
                    accepted: self.note.accepted.clone(),
                    holdings: means.holdings,
                };
                letters.push((from, promise));
            }
            Message::Accept { ballot, founded } if ballot >= self.note.promised => {
                self.note.promised = ballot;
                self.note.accepted = Some((ballot, founded));
                // Whoever proposed it needs a moment.
                self.next_ms = self.next_ms.max(means.now_ms + PATIENCE_MS);
                letters.push((from, Message::Accepted { ballot }));
            }
            Message::Prepare { .. } | Message::Accept { .. } => {
                let promised = self.note.promised;
                letters.push((from, Message::Outbid { promised }));
            }
            Message::Promise { ballot, life, accepted, holdings } => {
                let member = Member { node: from, life };
                let attempt = self.attempt.as_mut();
                let attempt = attempt.filter(|it| it.ballot == ballot && it.proposed.is_none());
                if let Some(attempt) = attempt {
                    attempt.promises.retain(|other, _| other.node != from);
                    attempt.promises.insert(member, holdings);
                    if !broken(Variant::FoundedAnew) {
                        attempt.accepted = attempt.accepted.take().max(accepted);
                    }
                    self.propose(&means, letters);
                }
            }
            Message::Accepted { ballot } => self.on_accepted(ballot, from, letters),
            Message::Outbid { promised } => self.highest = self.highest.max(promised.number),
            Message::Decided { founded } => self.decide(founded),
            // These change nothing.
            Message::Look { .. } | Message::Holds { .. } => {}
        }
    }

    /// Proposes something, if all have promised.
    fn propose(&mut self, means: &Means, letters: &mut Letters) {
        let Some(attempt) = self.attempt.as_mut().filter(|it| it.have_promised()) else {
            return;
        };
        let (promises, wish) = (&attempt.promises, &self.wish);
        let founded = match (&attempt.accepted, &self.note.last) {
            (Some((_, founded)), _) => Some(founded.clone()),
            (None, None) => Some(Founded::new(means, promises, wish)),
            (None, Some(last)) => last.renewed(means, promises, &wish.owners),
        };
        let Some(founded) = founded else {
            // All groups can go on as they are.
            self.recover(self.next_ms, None);
            return;
        };
        attempt.proposed = Some(founded.clone());
        let ballot = attempt.ballot;
        letters.extend(attempt.to_all(&Message::Accept { ballot, founded }));
    }

    fn on_accepted(&mut self, ballot: Ballot, from: NodeId, letters: &mut Letters) {
        let attempt = self.attempt.as_mut();
        let Some(attempt) = attempt.filter(|attempt| attempt.ballot == ballot) else {
            return;
        };
        attempt.accepted_by.insert(from);
        let by = &attempt.accepted_by;
        if attempt.nodes.iter().all(|node| by.contains(node))
            && let Some(founded) = attempt.proposed.clone()
        {
            letters.extend(attempt.to_all(&Message::Decided { founded: founded.clone() }));
            self.decide(founded);
        }
    }

    /// This was decided. It counts if it follows on what this node knows, or if that is nothing, or no
    /// more than every copy of a disk knows: those that came earlier may have founded groups many times.
    fn decide(&mut self, founded: Founded) {
        let is_late_copy = |last: &Founded| {
            let is_later = founded.cluster == last.cluster && !founded.anew.is_empty();
            last.is_copy && last.anew.is_empty() && is_later
        };
        let follows = |last: &Founded| founded.after == last.id || is_late_copy(last);
        if !self.founded().is_none_or(follows) {
            return;
        }
        self.note = Note {
            promised: Ballot { after: founded.id, ..Ballot::default() },
            last: Some(founded),
            accepted: None,
        };
        self.attempt = None;
        self.highest = 0;
    }
}

impl Founded {
    fn is_well_formed(&self) -> bool {
        // The id 0 means that no bootstrap has happened.
        self.id != 0
            && in_range(&[self.offset])
            && self.groups.iter().all(|(_, voters)| voters.len() <= MAX_MEMBERS)
            && self.anew.iter().all(Anew::is_well_formed)
    }

    fn new(means: &Means, promises: &BTreeMap<Member, Vec<Holding>>, wish: &Wish) -> Self {
        let members: Vec<Member> = promises.keys().copied().collect();
        let place = |node: &NodeId| members.iter().position(|member| member.node == *node);
        let places = |nodes: &Vec<NodeId>| {
            let places = nodes.iter().filter_map(place);
            places.filter_map(|place| u16::try_from(place).ok()).collect()
        };
        let mut groups: Vec<_> =
            (wish.owners.iter()).map(|(group, nodes)| (*group, places(nodes))).collect();
        groups.sort_unstable();
        Founded {
            id: means.id,
            after: 0,
            cluster: wish.cluster,
            is_copy: false,
            offset: means.now_us,
            groups,
            members,
            anew: Vec::new(),
        }
    }

    /// The members of a partition at its founding, the preferred leader first.
    pub fn members(&self, group: Partition) -> impl Iterator<Item = Member> + Clone {
        let found = (self.groups).binary_search_by_key(&group, |(partition, _)| *partition);
        let places = found.map_or(&[][..], |found| &self.groups[found].1);
        places.iter().filter_map(|place| self.members.get(usize::from(*place))).copied()
    }

    /// The partitions that this member got, with all their members.
    pub fn groups_of(&self, member: Member) -> Vec<(Partition, Members)> {
        let all = self.groups.iter().map(|(group, _)| {
            let members = Members { voters: self.members(*group).collect(), ..Members::default() };
            (*group, members)
        });
        all.filter(|(_, members)| members.voters.contains(&member)).collect()
    }
}
