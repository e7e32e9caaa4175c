//! Batched ReadIndex: confirms leadership for many Raft groups with one round trip per peer.
//!
//! Before serving a read, a leader needs confirmation from a member whose vote any newer leader
//! would have required (thesis §6.4). A round of messages per group costs more than the read
//! itself. However, a node leads many groups whose followers share a few nodes, and elections are
//! rare.
//!
//! Each node therefore counts the term changes of all its members, and includes that counter in
//! every message. A leader records the counter that arrived with a follower's latest response in
//! the current term. While the counter is unchanged, that follower is still in the term and has
//! voted for no other leader. One *probe* of the follower's node thus confirms all earlier reads in
//! all such groups. A probe is sent once the event queue is empty, so that concurrent reads share
//! it. Probes are pipelined, so a read takes one round trip and the two nodes do not idle in turns.
//!
//! If the counter has changed or the probe times out, the groups fall back to their own ReadIndex
//! rounds.
//!
//! Guarantees: a read completes only after a probe that was sent after its item was read, or after
//! a ReadIndex round of its group.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::super::entry::{Member, Members};
use super::super::id::{NodeId, Partition};
use super::super::sabotage::{Variant, broken};
use super::group::Group;
use super::shell::Shell;
use super::waits::Ready;
use super::{Groups, Reply};

/// The timeout of a ReadIndex probe, in milliseconds. Peers respond from memory, so a delay
/// indicates a problem, and the groups fall back to their own rounds.
const POLL_MS: u64 = 20;

/// The limit on unacknowledged probes per peer. When it is reached, later reads share the next
/// probe.
const MAX_POLLS: usize = 4;

/// The number of term changes across all members of a node, see
/// [`TermChangeCounter::reported_count`].
pub(in super::super) type Count = u64;

/// The batched ReadIndex fields that every message between nodes carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub(in super::super) struct Said {
    /// The sender's term change counter, see [`TermChangeCounter::reported_count`].
    pub terms: Count,
    /// The id of a probe that the receiver should acknowledge, or 0.
    pub asked: u64,
    /// The id of the probe that this message acknowledges, or 0.
    pub answered: u64,
}

/// Counts how often any of this node's Raft members has entered a new term.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in super::super) struct Terms {
    count: Count,
    before: Count,
}

impl Terms {
    /// Creates a counter from a random seed, so that it repeats no value of an earlier incarnation
    /// of this process.
    pub fn new(first: Count) -> Self {
        let count = (first >> 1) + 1;
        Terms { count, before: count }
    }

    /// Marks the start of a state machine step. Messages are sent when the step finishes.
    pub fn begin_step(&mut self) {
        self.before = self.count;
    }

    /// Counts a term change of one local member.
    pub fn on_entered(&mut self) {
        self.count += u64::from(!broken(Variant::TermsUncounted));
    }

    /// Returns the counter for this step's messages. Returns 0 (unknown) if a term changed during
    /// the step, since a response from the old term may be in the same message.
    pub fn said(&self) -> Count {
        match self.count == self.before {
            true => self.count,
            false => 0,
        }
    }
}

/// A follower that has acknowledged this leader's term, with its node's term change counter at that
/// time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in super::super) struct Voucher {
    pub by: Member,
    pub count: Count,
}

impl Voucher {
    /// Returns true if no other leader can be elected without the vote of this follower or of `me`.
    pub fn is_enough(&self, me: Member, members: &Members) -> bool {
        let voters = &members.voters;
        let are_both_there = voters.contains(&self.by) && voters.contains(&me);
        members.outgoing.is_empty() && voters.len() <= 3 && are_both_there
    }
}

/// A read response that waits for a ReadIndex probe to confirm its group's leadership.
#[derive(Debug)]
pub(super) struct Read {
    pub group: Partition,
    pub reign: u64,
    pub voucher: Voucher,
    pub ready: Ready,
}

/// An unacknowledged ReadIndex probe, with the reads that it will confirm.
#[derive(Debug)]
struct Poll {
    number: u64,
    since_ms: u64,
    reads: Vec<Read>,
}

/// The ReadIndex probes and waiting reads for one peer.
#[derive(Debug, Default)]
struct Polled {
    /// The unacknowledged probes, oldest first.
    under_way: VecDeque<Poll>,
    /// The reads that arrived after the last probe was sent.
    next: Vec<Read>,
}

impl Polled {
    fn is_due(&self) -> bool {
        self.under_way.len() < MAX_POLLS && !self.next.is_empty()
    }
}

/// Batches the leadership confirmations of all of a node's groups by peer.
#[derive(Debug)]
pub(super) struct Polls {
    nodes: BTreeMap<NodeId, Polled>,
    last: u64,
}

impl Polls {
    /// Creates a batcher. `last_probe_id` must be random, so that acknowledgements for an earlier
    /// incarnation of this process are ignored.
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

    /// Returns true if reads are waiting and a probe can be sent for them.
    pub fn has_gathered(&self) -> bool {
        self.nodes.values().any(Polled::is_due)
    }

    /// Starts a probe for each peer with waiting reads, and calls `send_probe` with its id.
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

    /// Removes and returns the reads of the acknowledged probe and of all earlier probes to that
    /// peer.
    fn end(&mut self, from: NodeId, number: u64) -> Vec<Read> {
        let Some(Polled { under_way, .. }) = self.nodes.get_mut(&from) else {
            return Vec::new();
        };
        let place = under_way.iter().position(|poll| poll.number == number);
        let ended = under_way.drain(..place.map_or(0, |place| place + 1));
        ended.flat_map(|poll| poll.reads).collect()
    }

    /// Removes and returns all reads for the peers whose oldest probe satisfies `is_lost`.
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
    /// Returns the follower acknowledgement to use for batched ReadIndex, or `None` if the group
    /// needs its own round.
    pub fn vouched(&self, shell: &Shell) -> Option<Voucher> {
        let is_fit = |voucher: &Voucher| {
            let members = self.raft.members();
            !shell.down.contains(&voucher.by.node) && voucher.is_enough(shell.me, members)
        };
        self.voucher.filter(is_fit)
    }

    /// Records a follower's response in the current term. Prefers the lowest live member, so that
    /// many groups probe the same peer.
    pub fn take_voucher(&mut self, shell: &Shell, by: Member, count: Count) {
        let is_better =
            |voucher: Voucher| by <= voucher.by || shell.down.contains(&voucher.by.node);
        if self.voucher.is_none_or(is_better) {
            self.voucher = Some(Voucher { by, count });
        }
    }

    /// Responds to a read if the peer's term change counter is unchanged, and otherwise falls back
    /// to the group's own ReadIndex round. `count` is 0 if unknown.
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
    /// Handles the probe and the probe acknowledgement in a peer's message.
    pub(super) fn on_polls(&mut self, from: NodeId, said: Said) {
        if said.answered != 0 {
            let reads = self.shell.polls.end(from, said.answered);
            self.end_reads(reads, said.terms);
        }
        if said.asked != 0 {
            self.shell.answer_poll(from, said.asked);
        }
    }

    /// Falls back to per-group ReadIndex for the reads that wait for an unreachable peer.
    pub(super) fn poll_in_vain(&mut self, node: NodeId) {
        let lost = self.shell.polls.give_up(|asked, _| asked == node);
        self.end_reads(lost, 0);
    }

    /// Falls back to per-group ReadIndex for the reads whose probe has timed out.
    pub(super) fn end_late_polls(&mut self) {
        let now_ms = self.shell.now_ms();
        let is_late = |_, since_ms| now_ms >= since_ms + POLL_MS;
        let lost = self.shell.polls.give_up(is_late);
        self.end_reads(lost, 0);
    }

    /// Completes batched reads, given the term change counter that their peer reported.
    fn end_reads(&mut self, reads: Vec<Read>, count: Count) {
        for read in reads {
            let Some(group) = self.groups.get_mut(&read.group) else {
                // This node has left the group. The sender times out and retries.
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

    /// Adds a read, and returns the id of the probe started for it, or `None` if too many are in
    /// flight.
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
