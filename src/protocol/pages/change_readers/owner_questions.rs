//! Asks owners which items changed, on behalf of all readers of changes at this node.
//!
//! An item may have many megabytes of versions. If ten readers that come to it at once got it in
//! ten answers, none of them would get it in time, and all would ask again. So readers that need
//! the same share one answer, and while answers are large, only few are on their way at once.
//!
//! Promises: every reader has its turn, in the order in which they asked; a reader does not get
//! less than if it had asked alone.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};

use super::super::super::changes::{self, Ask, Asker};
use super::super::super::id::NodeId;
use super::super::super::io::{Errand, Io};
use super::super::super::message::MessageId;

/// About how many bytes of answers are on their way at once; one answer may always be, however
/// large it is. Answers pass through the memory of this node and of the owner.
const MAX_COMING_BYTES: usize = 16 << 20;
/// How long an owner may take before this node probes it, and how often it does so then.
const ANSWER_MS: u64 = 500;
/// How long an owner that responds to probes may take: its answer may be large, and other nodes ask
/// it, too. Clients wait for half a minute, so this leaves time for another owner.
const LONGEST_ANSWER_MS: u64 = 20_000;

/// What an owner was asked, and which readers wait for the answer.
struct Question {
    node: NodeId,
    ask: Ask,
    message: MessageId,
    /// The readers; the first one is that for which the node asked.
    readers: Vec<u64>,
    begun_ms: u64,
    due_ms: u64,
}

/// All questions that are on their way.
#[derive(Default)]
pub(super) struct OwnerQuestions {
    by_number: BTreeMap<u64, Question>,
    /// The questions by the hash of what they ask: see [`likeness`].
    alike: BTreeMap<u64, u64>,
    line: VecDeque<u64>,
    /// How large answers usually are.
    usual_bytes: usize,
}

/// A hash that is the same for all questions with the same answer, apart from `since_us`.
fn likeness(node: NodeId, ask: &Ask) -> u64 {
    let mut hasher = DefaultHasher::new();
    (node, ask.table, &ask.partitions, &ask.from, ask.is_recent).hash(&mut hasher);
    hasher.finish()
}

impl Question {
    /// Whether the answer to this question also serves a reader that asks this. A reader that began
    /// earlier may need more.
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
    /// Asks an owner for a reader, unless another reader's question serves it. Where there is no
    /// room for the answer, the reader waits until [`next`](Self::next) names it.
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

    /// An answer of this size arrived, or none will. Returns the readers that waited for it, first
    /// the one that asked, and the time since which the answer covers all changes.
    pub fn take(&mut self, number: u64, bytes: usize) -> Option<(Vec<u64>, u64)> {
        let question = self.by_number.remove(&number)?;
        let likeness = likeness(question.node, &question.ask);
        if self.alike.get(&likeness) == Some(&number) {
            self.alike.remove(&likeness);
        }
        // Large items often come together, and small answers are done soon.
        self.usual_bytes = bytes.max(self.usual_bytes / 2);
        Some((question.readers, question.ask.since_us))
    }

    /// The reader whose turn it is to ask again, if there is room for its answer.
    pub fn next(&mut self) -> Option<u64> {
        let coming_bytes = self.by_number.len().saturating_mul(self.usual_bytes);
        let is_room = self.by_number.is_empty() || coming_bytes < MAX_COMING_BYTES;
        if is_room { self.line.pop_front() } else { None }
    }

    /// The questions that will not be answered, and the nodes that were asked.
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
                // Probes the node, so that this node soon knows if it hangs.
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

    /// The question of a reader that is at this place and began at `since_us`.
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

    /// The numbers of the questions that were asked since the last call.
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
        // Reader 3 needs more than the first one, and reader 4 is at another place.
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
        // Questions with small answers do not wait for one another.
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
