//! Removes items whose TTL has passed.
//!
//! Reads already hide expired items; see [`expiry`](crate::expiry). An item is physically removed
//! once a majority of its replicas agree, each by its own clock, that it has expired. The replicas
//! then drop its versions and keep its causal context, which covers exactly those versions. The
//! resulting row without versions is an expiry tombstone. It needs no new dot, so two nodes may
//! create it concurrently. [`reaper`](super::tombstone_gc) purges it later.
//!
//! The first live primary of a partition finds expired rows while it builds its Merkle trees. If
//! its queue overflows, it rescans the partition soon.
//!
//! Guarantees: one wrong clock cannot remove an item, and concurrent writes survive.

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

/// Maximum number of expired items queued for removal, at about 100 bytes each. Partitions that
/// overflow the queue are rescanned.
const MAX_WAITING: usize = 65_536;
/// Number of items removed per batch. With their causal contexts they fit in one small message.
const BATCH_ITEMS: usize = 512;
/// How long a partial batch waits for more expired items of its partition. A batch costs three
/// steps regardless of its size.
const GATHERED_MS: u64 = 1_000;
/// Delay after a partition's batch, unless it has another full batch. With the default partition
/// count, this limits a node that finds expired items one at a time to about ten batches per
/// second.
const REST_MS: u64 = 10_000;

/// Maximum number of upcoming expiries tracked for tables with a change feed, whose readers must
/// see an expiry within a minute. Each takes about 100 bytes. On overflow, the partition is
/// rescanned when its first untracked item expires.
const MAX_SOON: usize = 262_144;
/// Delay between a scheduled expiry and the removal, so that every replica's clock has passed the
/// expiry time.
const GRACE_US: u64 = 2_000_000;
/// Delay before retrying a failed expiry vote for a table with a change feed. A vote fails if a
/// write to the item is still in flight or a replica's clock is slow.
const AGAIN_US: u64 = 10_000_000;

/// The expired items of one partition that await removal.
#[derive(Default)]
struct Group {
    /// Expiry time of each item, in microseconds since the Unix epoch.
    items: BTreeMap<ItemKey, u64>,
    /// When removal starts, unless the items fill a batch earlier.
    due_ms: u64,
}

/// A batch of expired items that is being voted on or removed.
struct Batch {
    /// Identifies the batch, so that responses for earlier batches are ignored.
    number: u64,
    partition: Partition,
    owners: Vec<NodeId>,
    /// The items being read from the local store, with their expiry times.
    asked: BTreeMap<ItemKey, u64>,
    /// Each item's key, state hash, and the version-less sibling set that will replace it.
    items: Vec<(ItemKey, StateHash, SiblingSet)>,
    /// For each item, the number of replicas that agree that it has expired.
    agreed: Vec<usize>,
    awaited: BTreeSet<NodeId>,
    /// False during the vote; true once a majority has agreed and the replicas are removing the
    /// items.
    is_order: bool,
    begun_ms: u64,
    due_ms: u64,
}

/// Queues expired items and coordinates their removal.
#[derive(Default)]
pub(crate) struct ExpiredItems {
    waiting: BTreeMap<Partition, Group>,
    /// Total number of items in `queues`.
    count: usize,
    /// When each partition last started a batch that emptied its queue.
    served: BTreeMap<Partition, u64>,
    /// Upcoming expiries in tables with a change feed, earliest first.
    soon: BTreeSet<(u64, Partition, ItemKey)>,
    /// Partitions with items that did not fit in the queues, and the earliest expiry time among
    /// those items.
    crowded: BTreeMap<Partition, u64>,
    batch: Option<Batch>,
}

impl ExpiredItems {
    /// Returns the number of items queued for removal and their earliest expiry time, if any.
    pub fn backlog(&self) -> (usize, Option<u64>) {
        let ended = self.waiting.values().flat_map(|group| group.items.values());
        (self.count, ended.min().copied())
    }

    /// Queues the expired items among a partition's Merkle leaves, and schedules future expiries
    /// for tables with a change feed.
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

    /// Schedules the expiry, if any, of an item just written to a table with a change feed.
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

    /// Queues an expired item for removal if this node is its first live primary.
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

    /// Queues due expiries, times out the current batch, starts the next one and requests rescans
    /// of overflowed partitions.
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

    /// Dequeues a batch from the partition that has been due longest. Returns `None` if no
    /// partition is due.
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
        // The remaining items wait until the other due partitions have had a turn.
        group.due_ms = now_ms;
        if group.items.is_empty() {
            self.waiting.remove(&partition);
            self.served.retain(|_, at_ms| *at_ms + REST_MS > now_ms);
            self.served.insert(partition, now_ms);
        }
        Some((partition, class, taken))
    }

    /// Starts the next due batch by reading its rows, if no batch is in progress and the budget
    /// allows it.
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

    /// Reschedules items whose expiry vote failed or could not be held. Applies only to tables with
    /// a change feed.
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

    /// Handles the local read of a batch: casts this node's vote and requests votes from the other
    /// replicas.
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
            // The read hit its byte limit, so requeue the unread items.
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
                // This node votes by its local wall clock, not by the cluster time.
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

    /// Handles an expiry vote or a removal acknowledgement from a replica, which may be this node.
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

    /// Stops waiting for `node` after its request or response was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, number: u64, node: NodeId) {
        if let Some(batch) = self.batch.as_mut().filter(|batch| batch.number == number) {
            batch.awaited.remove(&node);
            if batch.awaited.is_empty() {
                self.close(io);
            }
        }
    }

    /// Ends the batch's current phase. After the vote, sends the removal request for items that won
    /// a majority; otherwise starts the next batch.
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
                // Replicas that are down get the tombstones later through anti-entropy.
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

/// Returns the item's expiry time as clients see it, or `None` if it does not expire.
fn ends_us(io: &Io<'_>, key: &ItemKey, ends: Ends) -> Option<u64> {
    let table = io.cluster.table(key.table());
    let last_write_wins = table.is_some_and(|table| table.last_write_wins());
    ends.at_us(last_write_wins && !broken(Variant::LosersOutlive))
}

/// Returns whether the item's table has a change feed, which must report expiries promptly.
fn is_followed(io: &Io<'_>, key: &ItemKey) -> bool {
    let table = io.cluster.table(key.table());
    table.is_some_and(|table| table.definition.changes.is_some())
}

fn ask_owners(io: &mut Io<'_>, batch: &Batch, ask: &Ask) {
    for &node in &batch.awaited {
        io.question(node, Asker::Expiring(batch.number), ask.clone());
    }
}
