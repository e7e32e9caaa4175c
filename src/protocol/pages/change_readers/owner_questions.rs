//! Fetches changes from primaries for all change feed consumers on this node.
//!
//! An item can be many megabytes. If ten consumers each fetched it at once, all would time out and
//! retry. Identical fetches are therefore coalesced, and concurrency is limited while responses are
//! large.
//!
//! Guarantees: queued consumers are served in FIFO order, and sharing a fetch never makes a
//! consumer miss a change.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};

use super::super::super::changes::{self, Ask, Asker};
use super::super::super::id::NodeId;
use super::super::super::io::{Errand, Io};
use super::super::super::message::MessageId;

/// Soft limit on the expected size of in-flight responses, which use memory on both nodes. One
/// fetch is always allowed.
const MAX_COMING_BYTES: usize = 16 << 20;
/// Interval at which a primary is probed while its response is outstanding.
const ANSWER_MS: u64 = 500;
/// Timeout for a primary that still responds to probes; it may be busy or sending a large response.
/// Clients wait 30 seconds, which leaves time to fail over.
const LONGEST_ANSWER_MS: u64 = 20_000;

/// An in-flight change log read, and the consumers that share it.
struct Question {
    node: NodeId,
    ask: Ask,
    message: MessageId,
    /// The waiting consumers. The first one started the fetch.
    readers: Vec<u64>,
    begun_ms: u64,
    due_ms: u64,
}

/// Coalesces and throttles change log reads.
#[derive(Default)]
pub(super) struct OwnerQuestions {
    by_number: BTreeMap<u64, Question>,
    /// Fetch ids by request [`fingerprint`].
    alike: BTreeMap<u64, u64>,
    line: VecDeque<u64>,
    /// A decaying maximum of recent response sizes.
    usual_bytes: usize,
}

/// Hashes the fields that must be equal for two fetches to be coalesced.
fn likeness(node: NodeId, ask: &Ask) -> u64 {
    let mut hasher = DefaultHasher::new();
    (node, ask.table, &ask.partitions, &ask.from, ask.is_recent).hash(&mut hasher);
    hasher.finish()
}

impl Question {
    /// Returns whether this fetch also satisfies `request`. False if that consumer subscribed
    /// earlier or has a lower limit.
    fn serves(&self, node: NodeId, ask: &Ask) -> bool {
        let is_alike = self.node == node
            && self.ask.table == ask.table
            && self.ask.is_recent == ask.is_recent
            && self.ask.from == ask.from
            && self.ask.partitions == ask.partitions;
        is_alike && self.ask.since_us <= ask.since_us && self.ask.limit <= ask.limit
    }
}

impl OwnerQuestions {
    /// Starts a fetch for a consumer, or joins an equivalent one. At the in-flight limit, queues
    /// the consumer until [`Self::next_queued`] returns it.
    pub fn ask(&mut self, io: &mut Io<'_>, reader: u64, node: NodeId, ask: Ask) {
        let likeness = likeness(node, &ask);
        let other = self.alike.get(&likeness).copied();
        if let Some(question) = other.and_then(|other| self.by_number.get_mut(&other))
            && question.serves(node, &ask)
        {
            return question.readers.push(reader);
        }
        let coming_bytes = self.by_number.len().saturating_mul(self.usual_bytes);
        if !self.by_number.is_empty() && coming_bytes >= MAX_COMING_BYTES {
            return self.line.push_back(reader);
        }
        let number = io.next_id();
        let wanted = changes::Question::Read(ask.clone());
        let message = io.question(node, Asker::Readers(number), wanted);
        let begun_ms = io.now.monotonic_ms;
        let question = Question {
            node,
            ask,
            message,
            readers: vec![reader],
            begun_ms,
            due_ms: begun_ms + ANSWER_MS,
        };
        self.by_number.insert(number, question);
        self.alike.insert(likeness, number);
    }

    /// Removes a finished or failed fetch whose response had `bytes` bytes. Returns its consumers,
    /// initiator first, and the subscription time that it used, or `None` if the id is unknown.
    pub fn take(&mut self, number: u64, bytes: usize) -> Option<(Vec<u64>, u64)> {
        let question = self.by_number.remove(&number)?;
        let likeness = likeness(question.node, &question.ask);
        if self.alike.get(&likeness) == Some(&number) {
            self.alike.remove(&likeness);
        }
        // Raise the estimate at once and halve it gradually, since large items tend to cluster.
        self.usual_bytes = bytes.max(self.usual_bytes / 2);
        Some((question.readers, question.ask.since_us))
    }

    /// Dequeues the next consumer. Returns `None` if the queue is empty or the in-flight limit is
    /// reached.
    pub fn next(&mut self) -> Option<u64> {
        let coming_bytes = self.by_number.len().saturating_mul(self.usual_bytes);
        let is_room = self.by_number.is_empty() || coming_bytes < MAX_COMING_BYTES;
        if is_room { self.line.pop_front() } else { None }
    }

    /// Probes slow primaries, and returns the id and target node of each fetch that has timed out.
    pub fn overdue(&mut self, io: &mut Io<'_>) -> Vec<(u64, NodeId)> {
        let now_ms = io.now.monotonic_ms;
        let mut overdue = Vec::new();
        for (number, question) in &mut self.by_number {
            if now_ms < question.due_ms {
                continue;
            }
            let node = question.node;
            let is_there = node == io.me || !io.cluster.is_silent(node, now_ms);
            if is_there && now_ms < question.begun_ms + LONGEST_ANSWER_MS {
                question.due_ms = now_ms + ANSWER_MS;
                // Trigger a probe, so that a hung node is detected quickly.
                io.errand(Errand::Silent(node));
                continue;
            }
            if io.take_asked(question.message).is_some() {
                io.errand(Errand::Silent(node));
            }
            overdue.push((*number, node));
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::{From, Partitions, Reached};
    use crate::id::{Partition, TableId};
    use crate::io::Asked;
    use crate::io::alone::Alone;
    use crate::message::Message;
    use crate::questions;

    /// Builds a request for the changes after `sequence`.
    fn behind(place: u64, since_us: u64) -> Ask {
        let partitions: Partitions = [Partition(0)].into_iter().collect();
        Ask {
            table: TableId(1),
            partitions,
            from: From::After(Reached { log: 1, after: vec![place] }),
            since_us,
            is_recent: true,
            limit: 100,
        }
    }

    /// Returns the ids of the fetches sent since the last call.
    fn asked(alone: &mut Alone) -> Vec<u64> {
        let messages = alone.errands().into_iter().filter_map(|errand| match errand {
            Errand::ToMyself(Message::Ask { id, .. }) => alone.desk.take_asked(id),
            _ => None,
        });
        let numbers = messages.map(|(_, of)| match of {
            Asked::Question(questions::Asker::Changes(Asker::Readers(number))) => number,
            other => panic!("no question about changes: {other:?}"),
        });
        numbers.collect()
    }

    #[test]
    fn readers_who_want_the_same_share_an_answer() {
        let (mut alone, mut asking) = (Alone::new(), OwnerQuestions::default());
        let me = alone.desk.me;
        asking.ask(&mut alone.io(), 1, me, behind(5, 100));
        asking.ask(&mut alone.io(), 2, me, behind(5, 200));
        // Consumer 3 subscribed earlier and consumer 4 has another position, so neither can share
        // the fetch.
        asking.ask(&mut alone.io(), 3, me, behind(5, 50));
        asking.ask(&mut alone.io(), 4, me, behind(6, 100));
        let numbers = asked(&mut alone);
        let readers: Vec<_> = numbers.iter().map(|number| asking.take(*number, 9)).collect();
        assert_eq!(readers, [Some((vec![1, 2], 100)), Some((vec![3], 50)), Some((vec![4], 100))]);
    }

    #[test]
    fn an_owner_that_does_not_answer_is_probed_before_it_is_given_up() {
        let (mut alone, mut asking) = (Alone::new(), OwnerQuestions::default());
        let owner = NodeId(7);
        asking.ask(&mut alone.io(), 1, owner, behind(5, 100));
        alone.errands();
        let mut probed_after = |ms| {
            alone.wait(ms);
            let given_up = asking.overdue(&mut alone.io());
            let errands = alone.errands();
            let is_probe =
                |errand: &Errand| matches!(errand, Errand::Silent(node) if *node == owner);
            (errands.iter().any(is_probe), given_up.len())
        };
        assert_eq!(probed_after(ANSWER_MS - 1), (false, 0));
        assert_eq!(probed_after(1), (true, 0));
        assert_eq!(probed_after(LONGEST_ANSWER_MS), (true, 1));
    }

    #[test]
    fn large_answers_come_one_after_the_other_and_everybody_has_a_turn() {
        let (mut alone, mut asking) = (Alone::new(), OwnerQuestions::default());
        let me = alone.desk.me;
        asking.ask(&mut alone.io(), 0, me, behind(0, 0));
        let first = asked(&mut alone)[0];
        assert!(asking.take(first, 38 << 20).is_some());
        for reader in 1..=3 {
            asking.ask(&mut alone.io(), reader, me, behind(reader, 0));
        }
        let mut served = Vec::new();
        while let [number] = asked(&mut alone)[..] {
            assert_eq!(asking.next(), None, "one is on its way");
            let (readers, _) = asking.take(number, 38 << 20).expect("it was asked");
            served.extend(readers);
            while let Some(reader) = asking.next() {
                asking.ask(&mut alone.io(), reader, me, behind(reader, 0));
            }
        }
        assert_eq!(served, [1, 2, 3]);
        // Fetches run concurrently again once responses are small.
        for reader in 4..30 {
            asking.ask(&mut alone.io(), reader, me, behind(reader, 0));
            asked(&mut alone).into_iter().for_each(|number| {
                asking.take(number, 100);
            });
        }
        for reader in 30..40 {
            asking.ask(&mut alone.io(), reader, me, behind(reader, 0));
        }
        assert_eq!(asked(&mut alone).len(), 10);
    }
}
