//! How a node finds out that it still leads, for many groups at once.
//!
//! Before a leader answers a read, somebody whose vote a newer leader would have needed must say that
//! it has not voted for one. A leader can ask the members of its group for that, each time, but two
//! messages and all that goes with them cost more than the read. A node leads many groups, though,
//! whose other members are on the same few nodes, and mostly nobody votes.
//!
//! So each node counts how often one of its members entered another term, and says the count with
//! everything that it says. A leader notes the count that came when a member last answered in the
//! leader's own term. As long as the node says the same count, that member is in the same term, and
//! has voted for nobody else. One question to the node, a *poll*, serves the reads of all groups that
//! were there before it. It begins when the node has taken in all that came at the same time: else the
//! first of ten reads would have a poll of its own. It does not wait for the answers to earlier polls,
//! so a read takes one round trip, and the two nodes do not put each other to sleep in turns.
//!
//! If the node says another count, or nothing for a while, the groups ask their members.
//!
//! Promises: a read is answered only after a poll that began when its item had been read, or after a
//! round of confirmations of its group.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::super::sabotage::{Variant, broken};
use super::group::Group;
use super::shell::Shell;
use super::waits::Ready;
use super::{Groups, Reply};

/// How long the answer to a poll may take, in milliseconds: it comes from memory, so later the node
/// is in trouble, and the groups ask all their members.
const POLL_MS: u64 = 20;

/// How many polls of one node may be under way. A node that answers slowly gets no more, and later
/// reads share the next one.
const MAX_POLLS: usize = 4;

/// What a node says about the terms of all its members, see [`Terms::said`].
pub(in super::super) type Count = u64;

/// What a node says about polls in each message.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub(in super::super) struct Said {
    /// See [`Terms::said`].
    pub terms: Count,
    /// The number of a poll, or 0.
    pub asked: u64,
    /// The number of the poll that this answers, or 0.
    pub answered: u64,
}

/// How often one of this node's members entered another term.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in super::super) struct Terms {
    count: Count,
    /// The count when the step began.
    before: Count,
}

impl Terms {
    /// `first` is random, so that no count of an earlier life of this process comes again.
    pub fn new(first: Count) -> Self {
        let count = (first >> 1) + 1;
        Terms { count, before: count }
    }

    /// A step of the node begins: what it says during one step leaves at its end.
    pub fn begin_step(&mut self) {
        self.before = self.count;
    }

    /// A member entered another term.
    pub fn on_entered(&mut self) {
        self.count += u64::from(!broken(Variant::TermsUncounted));
    }

    /// What the node says at the end of the step. 0 says nothing: during this step a member entered
    /// another term, perhaps after it had answered somebody in the last one.
    pub fn said(&self) -> Count {
        match self.count == self.before {
            true => self.count,
            false => 0,
        }
    }
}

/// A member that followed this one, and what its node said then.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in super::super) struct Voucher {
    pub by: Member,
    pub count: Count,
}

impl Voucher {
    /// Whether no leader can be elected without the vote of this member or of the one that asks.
    pub fn is_enough(&self, me: Member, members: &Members) -> bool {
        let voters = &members.voters;
        let are_both_there = voters.contains(&self.by) && voters.contains(&me);
        members.outgoing.is_empty() && voters.len() <= 3 && are_both_there
    }
}

/// The answer to a read, which waits until it is sure that its group has no newer leader.
#[derive(Debug)]
pub(super) struct Read {
    pub group: Partition,
    pub reign: u64,
    pub voucher: Voucher,
    pub ready: Ready,
}

/// A poll that is under way.
#[derive(Debug)]
struct Poll {
    number: u64,
    since_ms: u64,
    reads: Vec<Read>,
}

/// What one other node is asked.
#[derive(Debug, Default)]
struct Polled {
    /// The oldest one first.
    under_way: VecDeque<Poll>,
    /// Reads that came later, for the next poll.
    next: Vec<Read>,
}

impl Polled {
    fn is_due(&self) -> bool {
        self.under_way.len() < MAX_POLLS && !self.next.is_empty()
    }
}

/// The polls of this node.
#[derive(Debug)]
pub(super) struct Polls {
    nodes: BTreeMap<NodeId, Polled>,
    last: u64,
}

impl Polls {
    /// `last` is random, so that no answer to an earlier life of this process counts.
    pub fn new(last: u64) -> Self {
        Polls { nodes: BTreeMap::new(), last: last >> 1 }
    }

    pub fn add(&mut self, read: Read) {
        let polled = self.nodes.entry(read.voucher.by.node).or_default();
        polled.next.push(read);
    }

    pub fn is_busy(&self) -> bool {
        self.nodes.values().any(|it| !it.under_way.is_empty())
    }

    /// Whether a poll could begin.
    pub fn has_gathered(&self) -> bool {
        self.nodes.values().any(Polled::is_due)
    }

    /// Begins a poll of each node that is to be asked, and gives its number.
    pub fn begin(&mut self, now_ms: u64, mut ask: impl FnMut(NodeId, u64)) {
        for (node, polled) in &mut self.nodes {
            if polled.is_due() {
                self.last += 1;
                polled.under_way.push_back(Poll {
                    number: self.last,
                    since_ms: now_ms,
                    reads: std::mem::take(&mut polled.next),
                });
                ask(*node, self.last);
            }
        }
    }

    /// The reads to which this is the answer: those of its poll, and of all that began before.
    fn end(&mut self, from: NodeId, number: u64) -> Vec<Read> {
        let Some(Polled { under_way, .. }) = self.nodes.get_mut(&from) else {
            return Vec::new();
        };
        let place = under_way.iter().position(|poll| poll.number == number);
        let ended = under_way.drain(..place.map_or(0, |place| place + 1));
        ended.flat_map(|poll| poll.reads).collect()
    }

    /// Returns the reads that wait for nodes of whose oldest poll this is so.
    fn give_up(&mut self, is_lost: impl Fn(NodeId, u64) -> bool) -> Vec<Read> {
        let mut lost = Vec::new();
        for (node, polled) in &mut self.nodes {
            let oldest = polled.under_way.front();
            if oldest.is_some_and(|poll| is_lost(*node, poll.since_ms)) {
                lost.extend(polled.under_way.drain(..).flat_map(|poll| poll.reads));
                lost.append(&mut polled.next);
            }
        }
        lost
    }
}

impl Group {
    /// The member whose node can say for all groups that they have no newer leader.
    pub fn vouched(&self, shell: &Shell) -> Option<Voucher> {
        let is_fit = |voucher: &Voucher| {
            let members = self.raft.members();
            !shell.down.contains(&voucher.by.node) && voucher.is_enough(shell.me, members)
        };
        self.voucher.filter(is_fit)
    }

    /// A member answered in this term, and its node said this of all terms. The lowest member is
    /// asked, so that one poll serves many groups.
    pub fn take_voucher(&mut self, shell: &Shell, by: Member, count: Count) {
        let is_better =
            |voucher: Voucher| by <= voucher.by || shell.down.contains(&voucher.by.node);
        if self.voucher.is_none_or(is_better) {
            self.voucher = Some(Voucher { by, count });
        }
    }

    /// The node that was to vouch for this group said this of all terms; 0 if nothing.
    fn end_read(&mut self, shell: &mut Shell, read: Read, count: Count) {
        let Read { voucher, ready, .. } = read;
        if read.reign != self.reign || !self.leads {
            let leader = self.raft.leader().map(|leader| leader.node);
            let may_be_done = false;
            let reply = Reply::Elsewhere { leader, may_be_done };
            return shell.reply(ready.asker, reply);
        }
        if count == voucher.count {
            return shell.respond(ready.asker, ready.response);
        }
        self.voucher.take_if(|noted| *noted == voucher);
        self.show_after_next(shell, ready);
        self.carry_out(shell);
    }
}

impl Groups {
    /// What a node says about polls.
    pub(super) fn on_polls(&mut self, from: NodeId, said: Said) {
        if said.answered != 0 {
            let reads = self.shell.polls.end(from, said.answered);
            self.end_reads(reads, said.terms);
        }
        if said.asked != 0 {
            self.shell.answer_poll(from, said.asked);
        }
    }

    /// A node is not there, or never got its poll: the groups ask their members.
    pub(super) fn poll_in_vain(&mut self, node: NodeId) {
        let lost = self.shell.polls.give_up(|asked, _| asked == node);
        self.end_reads(lost, 0);
    }

    /// The groups ask their members if a poll takes too long.
    pub(super) fn end_late_polls(&mut self) {
        let now_ms = self.shell.now_ms();
        let is_late = |_, since_ms| now_ms >= since_ms + POLL_MS;
        let lost = self.shell.polls.give_up(is_late);
        self.end_reads(lost, 0);
    }

    /// Answers these reads if the node says of their groups what it said before.
    fn end_reads(&mut self, reads: Vec<Read>, count: Count) {
        for read in reads {
            let Some(group) = self.groups.get_mut(&read.group) else {
                // Whoever asked waits for an answer, and asks again.
                continue;
            };
            group.end_read(&mut self.shell, read, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::request::Response;
    use super::super::shell::Asker;
    use super::*;

    const NODE: NodeId = NodeId(2);

    /// Has a read wait, and returns the number of the poll that begins for it.
    fn poll(polls: &mut Polls, question: u64) -> Option<u64> {
        let (node, life) = (NODE, 1);
        polls.add(Read {
            group: Partition(0),
            reign: 0,
            voucher: Voucher { by: Member { node, life }, count: 1 },
            ready: Ready {
                asker: Asker { node, question },
                response: Response::Item(None),
                is_logged: false,
            },
        });
        let mut begun = None;
        polls.begin(0, |_, number| begun = Some(number));
        begun
    }

    fn questions(reads: &[Read]) -> Vec<u64> {
        reads.iter().map(|it| it.ready.asker.question).collect()
    }

    #[test]
    fn an_answer_serves_the_reads_before_its_poll_and_no_later_one() {
        let mut polls = Polls::new(1_000);
        let numbers: Vec<u64> = (0..6).filter_map(|read| poll(&mut polls, read)).collect();
        assert_eq!(numbers.len(), MAX_POLLS);
        let of_another_life = numbers[3] + 1_000;
        assert_eq!(questions(&polls.end(NODE, of_another_life)), [0; 0]);
        assert_eq!(questions(&polls.end(NODE, numbers[1])), [0, 1]);
        assert_eq!(questions(&polls.end(NODE, numbers[0])), [0; 0]);
        assert!(polls.has_gathered());
        assert_eq!(questions(&polls.give_up(|_, _| true)), [2, 3, 4, 5]);
        assert!(!polls.is_busy());
    }
}
