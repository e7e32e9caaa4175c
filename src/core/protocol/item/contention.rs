//! Finds the items that several coordinators write at once.
//!
//! Their groups are small, conflict, and merge each other's results. Such an item's writes therefore
//! go to one coordinator for a while. That is only an optimization, so nodes need not agree on it.

use std::collections::{BTreeSet, VecDeque};

use kinfold_causality::id::ItemKey;

use crate::io::Io;

/// How long an item counts as contended. Finding out again takes one or two groups.
const CONTENTION_MS: u64 = 1_000;
/// Maximum number of contended items. More than this cannot all be hot, so others are ignored.
const MAX_ITEMS: usize = 1_024;
/// How long every node coordinates its own writes after a slow forward. The failure detector does not
/// notice a slow disk.
const SUSPENSION_MS: u64 = 10_000;

/// The contended items that this node coordinates.
#[derive(Default)]
pub(super) struct Contention {
    items: BTreeSet<ItemKey>,
    /// When each item stops counting, in order.
    expiries_ms: VecDeque<(u64, ItemKey)>,
    suspended_until_ms: u64,
}

impl Contention {
    /// Records that a write has met one of another coordinator.
    pub fn record(&mut self, io: &Io<'_>, key: &ItemKey) {
        let now_ms = io.now.monotonic_ms;
        if now_ms >= self.suspended_until_ms
            && self.items.len() < MAX_ITEMS
            && self.items.insert(key.clone())
        {
            self.expiries_ms.push_back((now_ms + CONTENTION_MS, key.clone()));
        }
    }

    /// Returns whether the item's writes should go to one coordinator.
    pub fn contains(&self, key: &ItemKey) -> bool {
        self.items.contains(key)
    }

    /// Forgets the items whose time has passed.
    pub fn tick(&mut self, io: &Io<'_>) {
        while let Some((_, key)) =
            self.expiries_ms.pop_front_if(|(at_ms, _)| *at_ms <= io.now.monotonic_ms)
        {
            self.items.remove(&key);
        }
    }

    /// Records that a coordinator has not responded in time.
    pub fn on_slow_forward(&mut self, io: &Io<'_>) {
        *self = Contention {
            suspended_until_ms: io.now.monotonic_ms + SUSPENSION_MS,
            ..Self::default()
        };
    }
}
