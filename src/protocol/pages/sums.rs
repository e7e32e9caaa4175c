//! Quorum reads of a partition's Merkle bucket hashes. Incremental backups use them to skip
//! unchanged buckets.
//!
//! This node sends its bucket hashes to other primaries, which report the ones that differ. Every
//! hash not marked as divergent is shared by at least R primaries, so a backup that later sees the
//! same hash has missed none of their writes.
//!
//! Only a primary whose trees are built can serve the request. Other nodes reject it, and the
//! backup scans the partition instead.

use std::collections::{BTreeMap, BTreeSet};

use super::super::effect::{Effect, RequestId, Sums, SumsAsk};
use super::super::exchange::{Answer, Answered, Ask, Asker, MAX_BRANCHES};
use super::super::id::NodeId;
use super::super::io::Io;
use super::super::merkle::{FANOUT, Sum};
use super::super::message::Refusal;
use super::super::trees::Trees;

/// Maximum concurrent bucket hash queries per node; more are rejected. Each holds at most 64 KiB.
const MAX_MAKING: usize = 256;

struct Making {
    request: RequestId,
    sums: Vec<Sum>,
    unsure: BTreeSet<u32>,
    open: usize,
    r: u32,
    deadline_ms: u64,
}

/// The bucket hash queries in progress on this node.
#[derive(Default)]
pub(crate) struct SumReaders(BTreeMap<u64, Making>);

fn tell(io: &mut Io<'_>, request: RequestId, sums: Result<Sums, Refusal>) {
    io.effects.push(Effect::Sums { request, sums });
}

impl SumReaders {
    /// Starts comparing the partition's bucket hashes with R - 1 other primaries.
    pub fn on_sums(&mut self, io: &mut Io<'_>, trees: &Trees, request: RequestId, ask: &SumsAsk) {
        let class = io.cluster.class_of(ask.table);
        let preference = io.cluster.reading_ring().map_or(&[][..], |ring| {
            let is_there = ask.partition.0 < ring.layout().partitions();
            if is_there { ring.preference(ask.partition) } else { &[] }
        });
        let owners = &preference[..preference.len().min(usize::from(class))];
        let is_fit = owners.contains(&io.me) && io.cluster.is_filled(ask.partition);
        let sums = trees.buckets(ask.partition, class).filter(|_| is_fit);
        let Some(sums) = sums.filter(|_| self.0.len() < MAX_MAKING) else {
            let why = "it has no sums of this partition now; read its items".to_owned();
            return tell(io, request, Err(Refusal::NotReady(why)));
        };
        let others: Vec<NodeId> = owners
            .iter()
            .copied()
            .filter(|node| *node != io.me && io.cluster.is_up(*node))
            .take(ask.r.saturating_sub(1) as usize)
            .collect();
        if others.len() + 1 < ask.r as usize {
            let refusal = Refusal::unmet(ask.r, others.len() as u32 + 1, false);
            return tell(io, request, Err(refusal));
        }
        let nodes: Vec<(u32, Vec<Sum>)> = sums
            .chunks(FANOUT as usize)
            .zip(0..)
            .map(|(children, index)| (index, children.to_vec()))
            .collect();
        let number = io.next_id();
        let mut open = 0;
        for node in others {
            for some in nodes.chunks(MAX_BRANCHES) {
                let ask = Ask::Branches {
                    partition: ask.partition,
                    class,
                    level: trees.depth() - 1,
                    nodes: some.to_vec(),
                };
                io.question(node, Asker::Sums(number), ask);
                open += 1;
            }
        }
        let making = Making {
            request,
            sums,
            unsure: BTreeSet::new(),
            open,
            r: ask.r,
            deadline_ms: io.now.monotonic_ms + ask.timeout_ms,
        };
        self.0.insert(number, making);
        self.settle(io, number);
    }

    /// Records the buckets that a primary reported as different.
    pub fn on_answer(&mut self, io: &mut Io<'_>, number: u64, answer: Answered) {
        let Some(making) = self.0.get_mut(&number) else {
            return;
        };
        match answer {
            Ok(Answer::Branches(differing)) => {
                making.unsure.extend(differing);
                making.open -= 1;
                self.settle(io, number);
            }
            _ => self.on_lost(io, number),
        }
    }

    /// Fails the query because a primary did not respond.
    pub fn on_lost(&mut self, io: &mut Io<'_>, number: u64) {
        if let Some(making) = self.0.remove(&number) {
            let refusal = Refusal::unmet(making.r, making.r - 1, false);
            tell(io, making.request, Err(refusal));
        }
    }

    /// Fails queries whose deadline has passed.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let late = self.0.iter().filter(|(_, making)| now_ms >= making.deadline_ms);
        let late: Vec<u64> = late.map(|(number, _)| *number).collect();
        for number in late {
            self.on_lost(io, number);
        }
    }

    fn settle(&mut self, io: &mut Io<'_>, number: u64) {
        if self.0.get(&number).is_none_or(|making| making.open > 0) {
            return;
        }
        if let Some(Making { request, sums, unsure, .. }) = self.0.remove(&number) {
            tell(io, request, Ok(Sums { sums, unsure }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::LeafChange;
    use crate::id::{ItemKey, Partition, TableId};
    use crate::io::alone::Alone;
    use crate::siblings::StateHash;

    /// Returns the response that the query emitted as an effect.
    fn told(alone: &mut Alone) -> Result<Sums, Refusal> {
        let effects = std::mem::take(&mut alone.desk.effects);
        let mut told = effects.into_iter().filter_map(|effect| match effect {
            Effect::Sums { sums, .. } => Some(sums),
            _ => None,
        });
        told.next().expect("an answer")
    }

    #[test]
    fn who_has_no_trees_says_so() {
        let (mut alone, mut summing) = (Alone::new(), SumReaders::default());
        let trees = Trees::default();
        let ask = SumsAsk { table: TableId(1), partition: Partition(0), r: 1, timeout_ms: 100 };
        summing.on_sums(&mut alone.io(), &trees, RequestId(1), &ask);
        assert!(matches!(told(&mut alone), Err(Refusal::NotReady(_))));
    }

    #[test]
    fn what_an_owner_has_otherwise_is_unsure() {
        let (mut alone, mut summing) = (Alone::new(), SumReaders::default());
        let making = |open| Making {
            request: RequestId(1),
            sums: vec![Sum(7); 16],
            unsure: BTreeSet::new(),
            open,
            r: 2,
            deadline_ms: u64::MAX,
        };
        summing.0.insert(5, making(2));
        summing.on_answer(&mut alone.io(), 5, Ok(Answer::Branches(vec![3])));
        summing.on_answer(&mut alone.io(), 5, Ok(Answer::Branches(vec![])));
        let sums = told(&mut alone).expect("they are agreed on");
        assert_eq!((sums.sums.len(), sums.unsure), (16, BTreeSet::from([3])));
        summing.0.insert(6, making(1));
        summing.on_lost(&mut alone.io(), 6);
        assert!(told(&mut alone).is_err());
    }

    #[test]
    fn buckets_show_a_change_of_one_item_in_one_place() {
        let mut trees = Trees::default();
        trees.set_partitions(1);
        trees.suppose_known(Partition(0));
        let key = ItemKey::new(TableId(1), b"a", None);
        let before = trees.buckets(Partition(0), 3).expect("known");
        let change = LeafChange {
            partition: Partition(0),
            key,
            before: None,
            after: Some(StateHash([1; 16])),
            mended: false,
            logged: None,
        };
        trees.on_change(&change, 3);
        let after = trees.buckets(Partition(0), 3).expect("known");
        let differing = before.iter().zip(&after).filter(|(one, other)| one != other);
        assert_eq!(differing.count(), 1);
    }
}
