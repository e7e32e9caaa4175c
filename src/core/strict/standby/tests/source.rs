//! A model of the source cluster, whose transactions resolve their write intents one by one.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::random::Rng;

use super::model::Bug;
use crate::derived::KeyPrefix;
use crate::request::{Item, ItemAfterChange, StrictRequestId, Version};
use crate::standby::batch::ItemChange;
use crate::standby::messages::{
    PullRequest, PullResponse, ScanTarget, SourceRecord, TransactionRef,
};

pub const TABLES: [u64; 2] = [0, 1];
const GROUPS: u32 = 3;
const KEYS: u64 = 6;

pub struct Source {
    pub rng: Rng,
    bug: Option<Bug>,
    /// The time, which is also the version counter.
    pub now: u64,
    pub is_read_only: bool,
    /// The committed items.
    pub items: BTreeMap<ItemKey, Item>,
    /// The changes of each committed write or transaction.
    pub commits: Vec<Vec<ItemChange>>,
    intents: Vec<(Option<TransactionRef>, ItemChange)>,
    pub history: Vec<SourceRecord>,
}

fn group_of(key: &ItemKey) -> Partition {
    Partition(u32::from(key.parts().1[0]) % GROUPS)
}

impl Source {
    pub fn new(seed: u64, bug: Option<Bug>) -> Self {
        Source {
            rng: Rng(seed),
            bug,
            now: 1_000,
            is_read_only: false,
            items: BTreeMap::new(),
            commits: Vec::new(),
            intents: Vec::new(),
            history: Vec::new(),
        }
    }

    /// Lets time pass, and sometimes commits a write or resolves an intent.
    pub fn step(&mut self) {
        self.now += 1;
        match self.rng.below(8) {
            0 if !self.is_read_only => self.commit(),
            1 | 2 if !self.intents.is_empty() => {
                let index = self.rng.below(self.intents.len() as u64);
                self.resolve(index as usize);
            }
            _ => {}
        }
    }

    fn commit(&mut self) {
        let (rng, version) = (&mut self.rng, Version(self.now));
        let mut keys: BTreeSet<ItemKey> = (0..=rng.below(4))
            .map(|_| ItemKey::new(TableId(rng.below(2)), &[rng.below(KEYS) as u8], None))
            .collect();
        keys.retain(|key| self.intents.iter().all(|(_, change)| change.key != *key));
        let id = StrictRequestId(u128::from(self.now).to_be_bytes());
        let transaction =
            (keys.len() > 1).then_some(TransactionRef { id, record_partition: Some(Partition(0)) });
        let mut changes = Vec::new();
        for key in keys {
            let change = if self.rng.below(5) == 0 && self.items.remove(&key).is_some() {
                ItemChange::new(key, version, ItemAfterChange::Deleted)
            } else {
                let item = Item { version, ..crate::tests::pins::item() };
                self.items.insert(key.clone(), item.clone());
                ItemChange::copy_of(key, item)
            };
            changes.push(change.clone());
            self.intents.push((transaction, change));
            if transaction.is_none() {
                self.resolve(self.intents.len() - 1);
            }
        }
        self.commits.push(changes);
    }

    fn resolve(&mut self, index: usize) {
        let (transaction, change) = self.intents.remove(index);
        self.history.push(SourceRecord {
            group: group_of(&change.key),
            position: Version(self.now),
            changed_at_us: self.now + self.rng.below(60) - 30,
            transaction,
            old_bytes: self.rng.below(1 << 20) as u32,
            change,
        });
    }

    /// Responds to a request, while clients continue to write.
    pub fn pull(&mut self, table: u64, request: PullRequest) -> PullResponse {
        let mut response = PullResponse {
            history: Some(KeyPrefix([0; 8])),
            started_us: self.now,
            is_caught_up: true,
            unresolved: request.unresolved,
            ..PullResponse::default()
        };
        for group in (0..GROUPS).map(Partition) {
            self.step();
            let is_local = |key: &ItemKey| key.table().0 == table && group_of(key) == group;
            if let Some(after) = request.positions.get(group.0 as usize) {
                if self.rng.below(20) == 0 {
                    response.is_caught_up = self.bug == Some(Bug::PartialPageIsCaughtUp);
                    continue;
                }
                let records = self.history.iter().filter(|record| record.position > *after);
                response.records.extend(records.filter(|row| is_local(&row.change.key)).cloned());
            }
            response.positions.push((group, Version(self.now)));
        }
        response.unresolved.extend(response.records.iter().filter_map(|row| row.transaction));
        self.step();
        let unresolved: BTreeSet<_> = self.intents.iter().filter_map(|(id, _)| *id).collect();
        let checks_intents = self.bug != Some(Bug::IntentsIgnored);
        response.unresolved.retain(|id| checks_intents && unresolved.contains(id));
        if let Some(mut scan) = request.scan {
            if scan.target == ScanTarget::Items {
                let (group, _) = scan.pending.pop().expect("an unfinished group");
                let items = self.items.clone().into_iter();
                let items =
                    items.filter(|(key, _)| key.table().0 == table && group_of(key) == group);
                response.items = items.map(|(key, item)| ItemChange::copy_of(key, item)).collect();
                response.scan = Some(scan).filter(|scan| !scan.pending.is_empty());
            } else if self.bug != Some(Bug::TransactionsNotScanned) {
                response.unresolved.extend(unresolved);
            }
        }
        PullResponse { finished_us: self.now, ..response }
    }
}
