//! Bootstrap: a single, permanent decision that creates all Raft groups.
//!
//! This is single-decree Paxos (Lamport, *Paxos Made Simple*, 2001), except that both phases
//! require *every* node of the layout. While nodes join, they may know layouts of different sizes.
//! Majorities of two such layouts need not intersect, but the full layouts do, unless all nodes are
//! replaced at once. A later proposer learns the decision, or completes an accepted proposal.
//!
//! After the permanent loss of a group's majority, the surviving nodes use the same protocol to
//! decide a forced reconfiguration (see the `recovery` module). Each such decision names its
//! predecessor and has its own ballots.
//!
//! Guarantees: despite crashes, no two nodes ever learn different decisions with the same
//! predecessor. A node persists its promises and accepted proposals before it responds.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::super::sabotage::{Variant, broken};
use super::super::well_formed::{MAX_MEMBERS, in_range};
use super::looks::Holding;
use super::recovering::Anew;

/// How long a proposer waits before starting a new round, in milliseconds. A round takes a few
/// fsyncs per node. The node with the lowest id starts first, and the others are staggered by this
/// interval.
const PATIENCE_MS: u64 = 500;

/// The value that the bootstrap Paxos decides: the initial or forced membership of the Raft groups.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) struct Founded {
    /// The random bootstrap id, which every message between groups carries.
    pub id: u64,
    /// The id of the preceding decision, or 0 for the initial bootstrap.
    pub after: u64,
    /// The id of the cluster that the decision belongs to.
    pub cluster: u64,
    /// True if the cluster was cloned from another cluster's disks. The disk copies may date from
    /// different times, so every group needs a forced reconfiguration.
    pub is_copy: bool,
    /// The offset between log indexes and item versions. Based on the Unix time in microseconds, so
    /// that versions exceed all earlier ones.
    pub offset: u64,
    /// The members that took part in the decision.
    pub members: Vec<Member>,
    /// The voters of each created group, as indexes into `members` with the preferred leader first.
    /// Sorted by partition.
    pub groups: Vec<(Partition, Vec<u16>)>,
    /// The groups that this or an earlier decision forcibly reconfigured, sorted by partition.
    pub anew: Vec<Anew>,
}

/// A Paxos ballot. Later rounds have higher ballots.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub(in super::super) struct Ballot {
    /// The id of the last decision. Only ballots with the same predecessor are compared.
    pub after: u64,
    pub number: u64,
    pub by: u64,
}

/// A node's durable Paxos state for the bootstrap.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub(super) struct Note {
    /// The latest decision that this node has learned.
    pub last: Option<Founded>,
    /// The highest promised ballot. The node rejects lower ones.
    pub promised: Ballot,
    /// The proposal accepted since `last_decision`, if any.
    pub accepted: Option<(Ballot, Founded)>,
}

/// A message of the bootstrap Paxos or of a replication status check.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(in super::super) enum Message {
    Prepare {
        ballot: Ballot,
    },
    Promise {
        ballot: Ballot,
        life: u64,
        accepted: Option<(Ballot, Founded)>,
        /// The state of the sender's replicas of existing groups.
        holdings: Vec<Holding>,
    },
    Accept {
        ballot: Ballot,
        founded: Founded,
    },
    Accepted {
        ballot: Ballot,
    },
    /// Sent by an acceptor that has already promised this higher ballot.
    Outbid {
        promised: Ballot,
    },
    Decided {
        founded: Founded,
    },
    /// Sent by a node that runs a status check, to request the state of the receiver's replicas.
    Look {
        number: u64,
    },
    /// Sent in response to `StatusRequest`, with the same id.
    Holds {
        number: u64,
        /// The sender's bootstrap id, or 0 before the bootstrap.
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

    /// Returns the message's ballot, or `None` if it is not part of a Paxos round.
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

    /// Returns true for the `Prepare` of a forced reconfiguration, whose response must include
    /// replica reports.
    pub fn asks_for_holdings(&self) -> bool {
        matches!(self, Message::Prepare { ballot } if ballot.after != 0)
    }
}

/// The desired placement of partitions, see [`Event::LayoutChanged`](super::Event::LayoutChanged).
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Wish {
    pub owners: Vec<(Partition, Vec<NodeId>)>,
    pub nodes: Vec<NodeId>,
    pub cluster: u64,
}

/// The proposer's state for one Paxos round.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Attempt {
    ballot: Ballot,
    /// The nodes that must all take part in the round.
    nodes: Vec<NodeId>,
    promises: BTreeMap<Member, Vec<Holding>>,
    /// The accepted proposal with the highest ballot among the promises.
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

/// The inputs that the bootstrap state machine needs to handle a message.
pub(super) struct Means {
    /// The current time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The monotonic clock, in milliseconds.
    pub now_ms: u64,
    /// A random bootstrap id, used if this node makes a new proposal.
    pub id: u64,
    /// The state of the local replicas, if the message [requests
    /// it](BootstrapMessage::requests_reports).
    pub holdings: Vec<Holding>,
}

/// Bootstrap messages with their recipients. They must not be sent before the bootstrap record is
/// durable.
pub(super) type Letters = Vec<(NodeId, Message)>;

/// A node's bootstrap state machine: Paxos proposer, acceptor and learner.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Founding {
    me: Member,
    note: Note,
    wish: Wish,
    attempt: Option<Attempt>,
    /// The permanently lost nodes, while this node is proposing a forced reconfiguration.
    lost: Option<Vec<NodeId>>,
    /// When this node starts a Paxos round, unless a decision is reached first.
    next_ms: u64,
    highest: u64,
}

impl Founding {
    /// Restores the state machine from its stored record. Fails if the record cannot be decoded,
    /// because an acceptor that lost its state could allow a second decision.
    pub fn new(me: Member, kept: Option<&Bytes>) -> Result<Self, String> {
        let note = match kept {
            None => Note::default(),
            Some(bytes) => postcard::from_bytes(bytes).map_err(|error| error.to_string())?,
        };
        Ok(Founding { note, ..Founding::unknown(me) })
    }

    /// Creates the state machine of a node that knows of no bootstrap.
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

    /// Returns the latest known decision, or `None` before the bootstrap.
    pub fn founded(&self) -> Option<&Founded> {
        self.note.last.as_ref()
    }

    /// Returns the id of the latest decision, or 0 before the bootstrap.
    fn last(&self) -> u64 {
        self.founded().map_or(0, |founded| founded.id)
    }

    /// Encodes the durable Paxos state for the store.
    pub fn note(&self) -> Bytes {
        let bytes = postcard::to_stdvec(&self.note).expect("a note can be written to memory");
        bytes.into()
    }

    /// Returns true if the cluster has strict tables and its layout includes this node.
    pub fn is_wanted(&self) -> bool {
        self.wish.nodes.contains(&self.me.node)
    }

    /// Returns true if a bootstrap or forced reconfiguration is still undecided, as far as this
    /// node knows.
    pub fn is_open(&self) -> bool {
        let has_begun = self.lost.is_some() || self.note.accepted.is_some();
        self.is_wanted() && (self.note.last.is_none() || has_begun)
    }

    /// Returns true if [`Bootstrap::start_round`] is due. `has_unapplied_decision` means that the
    /// groups do not reflect the latest decision yet.
    pub fn is_due(&self, now_ms: u64, lags: bool) -> bool {
        (self.is_open() || lags) && now_ms >= self.next_ms
    }

    /// Returns how many nodes have promised in the current round, and the total number of nodes.
    pub fn progress(&self) -> (usize, usize) {
        let attempt = self.attempt.as_ref();
        let promised = attempt.map_or(0, |attempt| attempt.promises.len());
        (promised, self.wish.nodes.len())
    }

    /// Returns the desired placement of partitions.
    pub fn wish(&self) -> &Wish {
        &self.wish
    }

    /// Sets the desired placement, and restarts the Paxos round if the set of nodes has changed.
    pub fn on_wish(&mut self, now_ms: u64, wish: Wish) {
        if self.wish.nodes != wish.nodes {
            // Abandon the current round, because the new nodes must take part too.
            self.attempt = None;
            let lower = wish.nodes.iter().filter(|node| **node < self.me.node);
            self.next_ms = now_ms + PATIENCE_MS * lower.count() as u64;
        }
        self.wish = wish;
    }

    /// Detects a disk cloned from another cluster, and derives a new decision deterministically, so
    /// that all clones agree on it. Returns false if the disk is not a clone.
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

    /// Starts a forced reconfiguration without the permanently lost nodes. `None` cancels it.
    pub fn recover(&mut self, now_ms: u64, lost: Option<Vec<NodeId>>) {
        self.lost = lost;
        self.attempt = None;
        self.next_ms = now_ms;
    }

    /// Returns true while this node is proposing a forced reconfiguration.
    pub fn is_recovering(&self) -> bool {
        self.lost.is_some()
    }

    /// Makes the next Paxos round due immediately, unless one is running.
    pub fn on_rumour(&mut self, now_ms: u64) {
        if self.attempt.is_none() {
            self.next_ms = now_ms;
        }
    }

    /// Returns the nodes that must take part in the next round, or `None` if there is nothing to
    /// decide.
    fn participants(&self) -> Option<Vec<NodeId>> {
        let nodes = self.wish.nodes.iter().copied();
        match (&self.lost, &self.note.accepted) {
            _ if self.note.last.is_none() => Some(nodes.collect()),
            (Some(lost), _) => Some(nodes.filter(|node| !lost.contains(node)).collect()),
            // Complete the accepted proposal, which other nodes may already consider decided.
            (None, Some((_, founded))) => {
                let members = founded.members.iter();
                Some(members.map(|member| member.node).collect())
            }
            (None, None) => None,
        }
    }

    /// Starts a Paxos round with a new ballot, if there is anything to decide.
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

    /// Handles a Paxos message from a peer or from this node itself.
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
                // Give the proposer time to finish before competing with it.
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
            // Status messages do not affect the Paxos state.
            Message::Look { .. } | Message::Holds { .. } => {}
        }
    }

    /// Starts phase 2 of Paxos once all nodes have promised.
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
            // Every group still has a quorum, so no reconfiguration is needed.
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

    /// Learns a decision if it succeeds the last known one, or if none is known. A freshly cloned
    /// node also accepts any later decision of its cluster, since earlier clones may have
    /// reconfigured several times.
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

    /// Returns the initial members of a partition, preferred leader first.
    pub fn members(&self, group: Partition) -> impl Iterator<Item = Member> + Clone {
        let found = (self.groups).binary_search_by_key(&group, |(partition, _)| *partition);
        let places = found.map_or(&[][..], |found| &self.groups[found].1);
        places.iter().filter_map(|place| self.members.get(usize::from(*place))).copied()
    }

    /// Returns the groups that the decision assigns to this member, with their memberships.
    pub fn groups_of(&self, member: Member) -> Vec<(Partition, Members)> {
        let all = self.groups.iter().map(|(group, _)| {
            let members = Members { voters: self.members(*group).collect(), ..Members::default() };
            (*group, members)
        });
        all.filter(|(_, members)| members.voters.contains(&member)).collect()
    }
}
