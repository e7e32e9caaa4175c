//! Removes expired items.
//!
//! Readers do not see an item that has ended; see [`expiry`](crate::expiry). Its row goes when a
//! majority of its owners agree that it has ended, each by its own clock: then they forget its
//! versions and keep its context, which covers exactly those versions. A row without any version is
//! the tombstone of an expiry. No replica has to mint anything for it, so two nodes may make it at
//! once; [`reaper`](super::reaper) does the rest.
//!
//! The first live owner of a partition finds expired rows when it derives its trees. Those that it
//! has no room to remember, it finds again soon.
//!
//! Promises: a wrong clock removes nothing; what was written meanwhile stays.

use std::collections::{BTreeMap, BTreeSet};

use super::super::changes::Logged;
use super::super::cluster::owners;
use super::super::effect::{Leaf, LeafChange, StoreReply, StoreRequest, Stored};
use super::super::exchange::{
    ANSWER_TIMEOUT_MS, Answer, Answered, Ask, Asker, MAX_BATCH_BYTES, bytes_of,
};
use super::super::expiry::Ends;
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::sabotage::{Variant, broken};
use super::super::siblings::{SiblingSet, StateHash};
use super::super::trees::{Class, NO_CLASS};
use super::budget::{Chore, Took};

/// How many expired items wait to be removed, at some 100 bytes each. The node goes through
/// partitions with more of them again.
const MAX_WAITING: usize = 65_536;
/// How many items are removed at once: with their contexts they fit into one small message.
const BATCH_ITEMS: usize = 512;
/// How long after the first item of a partition was found the node removes fewer than a whole
/// batch. More of them may be found until then, and a batch costs three steps whatever its size.
const GATHERED_MS: u64 = 1_000;
/// How long a partition rests after a batch, unless it has another whole one. With the default
/// number of partitions, a node that finds ends one by one makes some ten batches a second at most.
const REST_MS: u64 = 10_000;

/// How many items that end soon the node remembers, of tables whose changes are kept: readers of
/// changes must hear of an end within a minute. Each takes some 100 bytes. If more do not fit, the
/// node goes through their partitions when the first of them ends.
const MAX_SOON: usize = 262_144;
/// How long after its end the node removes such an item: every owner's clock must have passed the
/// end.
const GRACE_US: u64 = 2_000_000;
/// How long the node waits after owners did not agree before it asks them again about an item for
/// whose end readers wait: a write of the item was still on its way to an owner, or a clock is
/// slow.
const AGAIN_US: u64 = 10_000_000;

/// Expired items of a partition.
#[derive(Default)]
struct Group {
    /// When each of them ended, in microseconds since the Unix epoch.
    items: BTreeMap<ItemKey, u64>,
    /// When the node removes them, unless they fill a whole batch before.
    due_ms: u64,
}

/// The items that are being removed.
struct Batch {
    /// Tells the batches apart: answers to other batches are ignored.
    number: u64,
    partition: Partition,
    owners: Vec<NodeId>,
    /// The items that are being read, and when each of them ended.
    asked: BTreeMap<ItemKey, u64>,
    /// The items with the hash of their state, and the set without versions that stays.
    items: Vec<(ItemKey, StateHash, SiblingSet)>,
    /// How many owners agree that each item has ended.
    agreed: Vec<usize>,
    awaited: BTreeSet<NodeId>,
    /// Whether a majority has agreed, and the owners are removing the items.
    is_order: bool,
    begun_ms: u64,
    due_ms: u64,
}

/// The expired items that this node removes.
#[derive(Default)]
pub(crate) struct ExpiredItems {
    waiting: BTreeMap<Partition, Group>,
    /// How many items wait.
    count: usize,
    /// When each partition had its last batch.
    served: BTreeMap<Partition, u64>,
    /// The items for whose end readers of changes wait, the first to end first.
    soon: BTreeSet<(u64, Partition, ItemKey)>,
    /// The partitions that had more of them than there was room for, and when the first of those
    /// ends.
    crowded: BTreeMap<Partition, u64>,
    batch: Option<Batch>,
}

impl ExpiredItems {
    /// How many items wait, and when the first of them ended.
    pub fn backlog(&self) -> (usize, Option<u64>) {
        let ended = self.waiting.values().flat_map(|group| group.items.values());
        (self.count, ended.min().copied())
    }

    /// Finds expired items among the derived leaves of a partition.
    pub fn note_expired(&mut self, io: &mut Io<'_>, partition: Partition, leaves: &[Leaf]) {
        let now_us = io.shared_us();
        for leaf in leaves {
            let Some(ends_us) = ends_us(io, &leaf.key, leaf.ends) else {
                continue;
            };
            if ends_us <= now_us {
                self.wait(io, partition, &leaf.key, ends_us);
            } else if is_followed(io, &leaf.key) {
                self.end_soon(ends_us, partition, &leaf.key);
            }
        }
    }

    /// An item of a table whose changes are kept was written, and may have an end.
    pub fn note_end(&mut self, io: &mut Io<'_>, change: &LeafChange, logged: Logged) {
        if let Some(ends_us) = ends_us(io, &change.key, logged.ends) {
            self.end_soon(ends_us, change.partition, &change.key);
        }
    }

    fn end_soon(&mut self, ends_us: u64, partition: Partition, key: &ItemKey) {
        self.soon.insert((ends_us, partition, key.clone()));
        if self.soon.len() > MAX_SOON
            && let Some((ends_us, partition, _)) = self.soon.pop_last()
        {
            self.crowd(partition, ends_us);
        }
    }

    fn crowd(&mut self, partition: Partition, ends_us: u64) {
        let first_us = self.crowded.entry(partition).or_insert(ends_us);
        *first_us = ends_us.min(*first_us);
    }

    /// Has an ended item wait for its removal, if this node is the one that removes it.
    fn wait(&mut self, io: &Io<'_>, partition: Partition, key: &ItemKey, at_us: u64) {
        let Some(ring) = io.cluster.only_ring() else {
            return;
        };
        let class = io.cluster.class_of(key.table());
        let mut owners = owners(ring, partition, class).iter();
        let first = owners.find(|&&node| node == io.me || io.cluster.is_up(node));
        if class == NO_CLASS || first != Some(&io.me) {
            return;
        }
        if self.count >= MAX_WAITING {
            return self.crowd(partition, at_us);
        }
        let now_ms = io.now.monotonic_ms;
        let rested_ms = self.served.get(&partition).map_or(0, |at| at + REST_MS);
        let group = self.waiting.entry(partition).or_insert_with(|| Group {
            items: BTreeMap::new(),
            due_ms: rested_ms.max(now_ms + GATHERED_MS),
        });
        self.count += usize::from(group.items.insert(key.clone(), at_us).is_none());
        if group.items.len() >= BATCH_ITEMS {
            group.due_ms = group.due_ms.min(now_ms);
        }
    }

    /// Time passed.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let now_us = io.shared_us();
        let ended_us = now_us.saturating_sub(GRACE_US);
        let is_over = |(ends_us, ..): &(u64, Partition, ItemKey)| *ends_us <= ended_us;
        while io.cluster.only_ring().is_some()
            && self.soon.first().is_some_and(is_over)
            && let Some((ends_us, partition, key)) = self.soon.pop_first()
        {
            self.wait(io, partition, &key, ends_us);
        }
        if self.batch.as_ref().is_some_and(|batch| now_ms >= batch.due_ms) {
            self.close(io);
        }
        self.begin(io);
        let mut crowded = self.crowded.iter();
        if self.count < MAX_WAITING / 2
            && let Some((&partition, _)) = crowded.find(|(_, ends_us)| **ends_us <= now_us)
        {
            self.crowded.remove(&partition);
            io.errand(Errand::Suspect(partition));
        }
    }

    /// Takes the items of the next partition that is due, if there is one.
    fn take_next(&mut self, io: &Io<'_>) -> Option<(Partition, Class, BTreeMap<ItemKey, u64>)> {
        let now_ms = io.now.monotonic_ms;
        let due = self.waiting.iter_mut().filter(|(_, of)| of.due_ms <= now_ms);
        let (&partition, group) = due.min_by_key(|(_, group)| group.due_ms)?;
        let class = io.cluster.class_of(group.items.first_key_value()?.0.table());
        let mut taken = BTreeMap::new();
        while taken.len() < BATCH_ITEMS
            && let Some(next) = group.items.first_entry()
            && io.cluster.class_of(next.key().table()) == class
        {
            let (key, at_us) = next.remove_entry();
            taken.insert(key, at_us);
        }
        self.count -= taken.len();
        // The rest waits until other partitions had their turns.
        group.due_ms = now_ms;
        if group.items.is_empty() {
            self.waiting.remove(&partition);
            self.served.retain(|_, at_ms| *at_ms + REST_MS > now_ms);
            self.served.insert(partition, now_ms);
        }
        Some((partition, class, taken))
    }

    /// Reads the next items, if it is time.
    fn begin(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_due = |group: &Group| group.due_ms <= now_ms;
        if self.batch.is_some() || !self.waiting.values().any(is_due) {
            return;
        }
        if !io.budget.may_begin(Chore::Reaper, now_ms) {
            return;
        }
        let Some(ring) = io.cluster.only_ring() else {
            return;
        };
        let Some((partition, class, asked)) = self.take_next(io) else {
            return;
        };
        let keys = asked.keys().cloned().collect();
        let number = io.next_id();
        self.batch = Some(Batch {
            number,
            partition,
            owners: owners(ring, partition, class).to_vec(),
            asked,
            items: Vec::new(),
            agreed: Vec::new(),
            awaited: BTreeSet::new(),
            is_order: false,
            begun_ms: now_ms,
            due_ms: now_ms + ANSWER_TIMEOUT_MS,
        });
        io.budget.begin(Chore::Reaper, now_ms);
        let request = StoreRequest::ReadMany { partition, keys, max_bytes: MAX_BATCH_BYTES };
        io.store(Job::Expiring(number), request);
    }

    /// The owners do not agree yet that these items have ended, or could not answer.
    fn try_again(
        &mut self,
        io: &Io<'_>,
        partition: Partition,
        keys: impl Iterator<Item = ItemKey>,
    ) {
        let again_us = io.shared_us().saturating_add(AGAIN_US);
        for key in keys.filter(|key| is_followed(io, key)) {
            self.end_soon(again_us, partition, &key);
        }
    }

    /// This node's rows are read: it asks the other owners.
    pub fn on_rows(&mut self, io: &mut Io<'_>, number: u64, reply: Stored) {
        let now_us = io.shared_us();
        let Some(batch) = self.batch.as_mut().filter(|batch| batch.number == number) else {
            return;
        };
        let Ok(StoreReply::Rows { rows, done }) = reply else {
            let (partition, asked) = (batch.partition, std::mem::take(&mut batch.asked));
            self.batch = None;
            return self.try_again(io, partition, asked.into_keys());
        };
        if let Some((last, _)) = rows.last().filter(|_| !done) {
            // The values are large, so the rest gets another turn.
            let mut unread = batch.asked.split_off(last);
            unread.remove(last);
            let group = self.waiting.entry(batch.partition).or_default();
            let before = group.items.len();
            group.items.append(&mut unread);
            self.count += group.items.len() - before;
        }
        let took = Took { begun_ms: batch.begun_ms, now_ms: io.now.monotonic_ms };
        io.budget.on_done(Chore::Reaper, rows.len(), bytes_of(&rows), took);
        for (key, set) in rows {
            if io.cluster.has_ended(&key, &set, now_us) && set.has_versions() {
                // This node's own vote, by its own clock.
                let is_agreed = io.cluster.has_ended(&key, &set, io.now.wall_us);
                batch.agreed.push(usize::from(is_agreed));
                let item = (key, set.hash(), set.without_versions());
                batch.items.push(item);
            }
        }
        if batch.items.is_empty() {
            self.batch = None;
            return;
        }
        let items = batch.items.iter().map(|(key, hash, _)| (key.clone(), *hash));
        let ask = Ask::Ended { partition: batch.partition, items: items.collect() };
        let others = batch.owners.iter().copied();
        let others = others.filter(|node| *node != io.me && io.cluster.is_up(*node));
        batch.awaited = others.collect();
        ask_owners(io, batch, &ask);
        if batch.awaited.is_empty() {
            self.close(io);
        }
    }

    /// An owner, which may be this node, has answered whether the items have ended, or has removed
    /// them.
    pub fn on_answer(&mut self, io: &mut Io<'_>, number: u64, from: NodeId, answer: Answered) {
        let Some(batch) = self.batch.as_mut().filter(|batch| batch.number == number) else {
            return;
        };
        if !batch.awaited.remove(&from) {
            return;
        }
        if let (false, Ok(Answer::Vote { same, .. })) = (batch.is_order, answer) {
            for place in same {
                if let Some(agreed) = batch.agreed.get_mut(place as usize) {
                    *agreed += 1;
                }
            }
        }
        if batch.awaited.is_empty() {
            self.close(io);
        }
    }

    /// A question or an answer was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, number: u64, node: NodeId) {
        if let Some(batch) = self.batch.as_mut().filter(|batch| batch.number == number) {
            batch.awaited.remove(&node);
            if batch.awaited.is_empty() {
                self.close(io);
            }
        }
    }

    /// All owners that will answer have done so: goes on with the items on which a majority agrees.
    fn close(&mut self, io: &mut Io<'_>) {
        let Some(mut batch) = self.batch.take() else {
            return;
        };
        let needed = match broken(Variant::OwnClockExpires) {
            true => 0,
            false => batch.owners.len() / 2 + 1,
        };
        if !batch.is_order {
            let agreed = std::mem::take(&mut batch.agreed).into_iter();
            let items = std::mem::take(&mut batch.items).into_iter();
            let (agreed, open): (Vec<_>, Vec<_>) =
                items.zip(agreed).partition(|(_, agreed)| *agreed >= needed);
            let open = open.into_iter().map(|((key, ..), _)| key);
            self.try_again(io, batch.partition, open);
            let rows = agreed.into_iter().map(|((key, _, left), _)| (key, left));
            let rows: Vec<_> = rows.collect();
            if !rows.is_empty() {
                io.counters.expired_removed += rows.len() as u64;
                batch.is_order = true;
                batch.due_ms = io.now.monotonic_ms + ANSWER_TIMEOUT_MS;
                let order = Ask::Give { partition: batch.partition, rows };
                // The owners that are away get the result when trees are compared.
                let owners = batch.owners.iter().copied();
                let there = owners.filter(|node| *node == io.me || io.cluster.is_up(*node));
                batch.awaited = there.collect();
                ask_owners(io, &batch, &order);
                self.batch = Some(batch);
                return;
            }
        }
        self.begin(io);
    }
}

/// When clients see that the item has ended.
fn ends_us(io: &Io<'_>, key: &ItemKey, ends: Ends) -> Option<u64> {
    let table = io.cluster.table(key.table());
    let last_write_wins = table.is_some_and(|table| table.last_write_wins());
    ends.at_us(last_write_wins && !broken(Variant::LosersOutlive))
}

/// Whether readers of changes must hear of the item's end.
fn is_followed(io: &Io<'_>, key: &ItemKey) -> bool {
    let table = io.cluster.table(key.table());
    table.is_some_and(|table| table.definition.changes.is_some())
}

fn ask_owners(io: &mut Io<'_>, batch: &Batch, ask: &Ask) {
    for &node in &batch.awaited {
        io.question(node, Asker::Expiring(batch.number), ask.clone());
    }
}
