//! Tombstone GC: purges tombstones once the deleted value can no longer be resurrected.
//!
//! A tombstone must be kept while any replica may still hold the deleted value. It can be purged
//! when all of these hold:
//!
//! - It is older than `reap_after`, plus the retention period if the table has a change feed (see
//!   [`changes`](crate::changes)).
//! - Every primary holds exactly this tombstone.
//! - Every member reports that it has no hints or misplaced rows for the partition, and no work in
//!   flight that predates the previous vote.
//!
//! Age alone is never enough: nothing is purged while a member is down.
//!
//! The partition's first primary runs three votes, `reap_after` apart, and each must be unanimous.
//! A member whose process was paused in between votes no. Three votes are needed because a copy of
//! the deleted value could be in flight to a fallback node during the first vote, be read there
//! before the second, and then be in flight to a primary as a read repair. Anything in flight
//! during the second vote has arrived by the third, because no request lasts for `reap_after`.
//! (Riak purges after a fixed three seconds and has the "doomstone" problem; Cassandra purges after
//! `gc_grace` and relies on operators to repair in time.)
//!
//! Guarantees: tombstone GC never resurrects a deleted value. A primary that missed the purge
//! request spreads the tombstone again through anti-entropy, and it is collected again later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::super::changes::LATE_MS;
use super::super::cluster::owners;
use super::super::effect::Leaf;
use super::super::exchange::{ANSWER_TIMEOUT_MS, Answer, Answered, Ask, Asker};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io};
use super::super::membership::Status;
use super::super::sabotage::{Variant, broken};
use super::super::siblings::StateHash;
use super::super::trees::{Class, NO_CLASS};
use super::budget::Chore;
use super::looks::{Look, Looks};

/// Number of unanimous votes that a tombstone must pass before it is purged.
const LOOKS: u32 = 3;
/// Tombstones per vote: about 25 KB with typical keys.
const BALLOT_ITEMS: usize = 512;
/// Maximum number of batches queued for a vote. Partitions that overflow the queue are rescanned.
const MAX_BALLOTS: usize = 256;

/// A tombstone GC vote in progress, or the purge that follows the final vote.
#[derive(Debug)]
struct Ballot {
    /// Identifies the round, so that responses for earlier rounds are ignored.
    number: u64,
    partition: Partition,
    items: Vec<(ItemKey, StateHash)>,
    /// The vote history shared by all tombstones in this round.
    look: Look,
    /// The members that have not responded yet.
    awaited: BTreeSet<NodeId>,
    owners: Vec<NodeId>,
    /// Indexes into `items` of the tombstones that every responding primary has confirmed.
    agreed: BTreeSet<u32>,
    /// Whether the tombstones have passed enough votes and this round purges them.
    order: bool,
    due_ms: u64,
}

/// Tombstones of one partition that share a vote history and are due for the next vote.
type Ripe = (Partition, Class, Look, Vec<(ItemKey, StateHash)>);

/// Coordinates tombstone GC for the partitions whose first primary is this node.
#[derive(Default)]
pub(crate) struct Reaper {
    looks: Looks,
    waiting: VecDeque<Ripe>,
    /// Partitions whose tombstones did not all fit in the queue.
    crowded: BTreeSet<Partition>,
    ballot: Option<Ballot>,
}

impl Reaper {
    /// Queues the tombstones among a partition's Merkle leaves that are old enough for their next
    /// GC vote.
    pub fn note_tombstones(&mut self, io: &mut Io<'_>, partition: Partition, leaves: &[Leaf]) {
        let Some(ring) = io.cluster.only_ring() else {
            return;
        };
        let (now_ms, now_us) = (io.now.monotonic_ms, io.now.wall_us);
        let reap_after_ms = io.upkeep.reap_after_ms;
        let mut ripe: BTreeMap<(Class, Look), Vec<(ItemKey, StateHash)>> = BTreeMap::new();
        for leaf in leaves {
            let (Some(hash), Some(deleted_us)) = (leaf.hash, leaf.deleted_us) else {
                continue;
            };
            let class = io.cluster.class_of(leaf.key.table());
            let age_us = now_us.saturating_sub(deleted_us);
            let first = owners(ring, partition, class).first() == Some(&io.me);
            if class == NO_CLASS || !first || age_us < reap_after_ms.saturating_mul(1000) {
                continue;
            }
            let table = io.cluster.table(leaf.key.table());
            let kept_ms = table.and_then(|table| table.definition.changes);
            let told_ms = kept_ms.map_or(0, |kept_ms| kept_ms.saturating_add(LATE_MS));
            if age_us < reap_after_ms.saturating_add(told_ms).saturating_mul(1000) {
                continue;
            }
            let look = self.looks.of(partition, hash);
            let is_new = look.agreed == 0;
            if (is_new && self.looks.is_full())
                || (!is_new && now_ms < look.last_ms.saturating_add(reap_after_ms))
            {
                continue;
            }
            let alike = ripe.entry((class, look)).or_default();
            alike.push((leaf.key.clone(), hash));
        }
        for ((class, look), items) in ripe {
            for items in items.chunks(BALLOT_ITEMS) {
                if self.waiting.len() < MAX_BALLOTS {
                    let ripe = (partition, class, look, items.to_vec());
                    self.waiting.push_back(ripe);
                } else {
                    self.crowded.insert(partition);
                }
            }
        }
    }

    /// Times out the current round, starts the next vote and requests rescans of overflowed
    /// partitions.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_over = |ballot: &Ballot| now_ms >= ballot.due_ms;
        if self.ballot.as_ref().is_some_and(is_over) {
            self.give_up();
        }
        while self.ballot.is_none()
            && !self.waiting.is_empty()
            && io.budget.may_begin(Chore::Reaper, now_ms)
        {
            let Some(ripe) = self.waiting.pop_front() else {
                return;
            };
            self.put_to_vote(io, ripe);
        }
        if self.waiting.len() < MAX_BALLOTS / 2
            && let Some(partition) = self.crowded.pop_first()
        {
            // Consecutive votes are at most two grace periods apart; the third is a margin for slow
            // nodes.
            let stale_ms = io.upkeep.reap_after_ms.saturating_mul(3);
            self.looks.forget_before(now_ms.saturating_sub(stale_ms));
            io.errand(Errand::Suspect(partition));
        }
    }

    fn put_to_vote(&mut self, io: &mut Io<'_>, (partition, class, look, mut items): Ripe) {
        let cluster = io.cluster;
        let Some(ring) = cluster.only_ring() else {
            return;
        };
        // Skip tombstones that went through another vote while this batch was queued.
        items.retain(|(_, hash)| self.looks.of(partition, *hash).agreed == look.agreed);
        let owners = owners(ring, partition, class).to_vec();
        let members: BTreeSet<NodeId> = cluster
            .membership
            .members()
            .filter(|member| member.status != Status::Removed)
            .map(|member| member.node)
            .collect();
        let now_ms = io.now.monotonic_ms;
        let by_time = broken(Variant::ReapedByTime);
        let all_up = members.iter().all(|&node| cluster.is_up(node));
        if items.is_empty() || owners.first() != Some(&io.me) || !(all_up || by_time) {
            return;
        }
        let number = io.next_id();
        self.ballot = Some(Ballot {
            number,
            partition,
            agreed: (0..items.len() as u32).collect(),
            items: items.clone(),
            look: Look { agreed: if by_time { LOOKS } else { look.agreed }, ..look },
            awaited: members.clone(),
            owners,
            order: false,
            due_ms: now_ms + ANSWER_TIMEOUT_MS,
        });
        if by_time {
            return self.close(io);
        }
        let vote = Ask::Vote {
            partition,
            class,
            layout: ring.layout().version(),
            aged_ms: match look.agreed {
                0 => 0,
                _ => now_ms - look.first_ms,
            },
            items,
        };
        ask_voters(io, number, members, &vote);
    }

    /// Handles a vote or a purge acknowledgement from a member, which may be this node.
    pub fn on_answer(&mut self, io: &mut Io<'_>, number: u64, from: NodeId, answer: Answered) {
        let open = self.ballot.as_mut();
        let Some(ballot) = open.filter(|ballot| ballot.number == number) else {
            return;
        };
        match (ballot.order, answer) {
            (false, Ok(Answer::Vote { clean: true, same })) => {
                if !ballot.awaited.remove(&from) {
                    return;
                }
                if ballot.owners.contains(&from) {
                    ballot.agreed.retain(|place| same.binary_search(place).is_ok());
                }
                if ballot.awaited.is_empty() {
                    self.close(io);
                }
            }
            (true, Ok(Answer::Reaped)) => {
                if ballot.awaited.remove(&from) && ballot.awaited.is_empty() {
                    self.ballot = None;
                }
            }
            _ => self.give_up(),
        }
    }

    /// Aborts the round if one of its requests or responses was lost.
    pub fn on_lost(&mut self, number: u64) {
        let open = self.ballot.as_ref();
        if open.is_some_and(|ballot| ballot.number == number) {
            self.give_up();
        }
    }

    /// Aborts the current round after an objection or timeout, and resets its tombstones' vote
    /// history.
    fn give_up(&mut self) {
        let Some(ballot) = self.ballot.take() else {
            return;
        };
        let states = ballot.items.iter().map(|(_, hash)| *hash);
        self.looks.forget(ballot.partition, states);
    }

    /// Records a unanimous vote, and sends the purge request if it was the last one required.
    fn close(&mut self, io: &mut Io<'_>) {
        let Some(ballot) = self.ballot.take() else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        let partition = ballot.partition;
        let states = ballot.items.iter().map(|(_, hash)| *hash);
        self.looks.forget(partition, states);
        let items = ballot.items.into_iter().zip(0u32..);
        let agreed = items.filter(|(_, place)| ballot.agreed.contains(place));
        let settled: Vec<_> = agreed.map(|(item, _)| item).collect();
        let look = Look {
            agreed: ballot.look.agreed + 1,
            first_ms: match ballot.look.agreed {
                0 => now_ms,
                _ => ballot.look.first_ms,
            },
            last_ms: now_ms,
        };
        if settled.is_empty() {
            return;
        }
        if look.agreed < LOOKS {
            let states = settled.iter().map(|(_, hash)| *hash);
            return self.looks.note(partition, look, states);
        }
        let number = io.next_id();
        let voters: BTreeSet<NodeId> = ballot.owners.iter().copied().collect();
        self.ballot = Some(Ballot {
            number,
            items: settled.clone(),
            awaited: voters.clone(),
            agreed: BTreeSet::new(),
            order: true,
            due_ms: now_ms + ANSWER_TIMEOUT_MS,
            ..ballot
        });
        let order = Ask::Reap { partition, items: settled };
        ask_voters(io, number, voters, &order);
    }
}

fn ask_voters(io: &mut Io<'_>, ballot: u64, voters: BTreeSet<NodeId>, ask: &Ask) {
    for node in voters {
        let ask = ask.clone();
        io.question(node, Asker::Ballot(ballot), ask);
    }
}
