//! Assembles one page of changes from many Raft groups.
//!
//! The page is filled in rounds. Each round divides the remaining capacity among the groups that
//! may have more changes. The first round includes every group, because the cursor must record the
//! time of the oldest unread change.
//!
//! Guarantees: the number of changes read depends on the page limit and the number of groups, not
//! on the backlog. The oldest changes are preferred, so a busy group cannot starve the others.

use std::collections::BTreeSet;

use kinfold_causality::id::Partition;
use kinfold_strict::request::{ChangeBatch, ChangeQuery, ChangeQueryStart, ChangedItem, Version};

use super::GroupFeedState;

/// Approximate size limit of one Raft group's response. Hundreds of groups may respond at once.
const MAX_GROUP_RESPONSE_BYTES: u32 = 64 << 10;
/// Page size at which no further round starts. Equal to the page size of eventual tables.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// Maximum number of rounds per page. A round normally halves either the remaining capacity or the
/// number of groups, so only large items or superseded changes reach this limit.
const MAX_ROUNDS: u32 = 20;

/// A page of changes that is being filled.
pub(super) struct PageBuilder<'g> {
    /// The groups that may have more changes.
    groups: Vec<&'g mut GroupFeedState>,
    limit: usize,
    changes: Vec<ChangedItem>,
    bytes: usize,
    rounds: u32,
    /// Number of rounds that added nothing, because the groups skipped every change that they read.
    empty_rounds: u32,
    is_full: bool,
}

impl<'g> PageBuilder<'g> {
    pub fn new(groups: Vec<&'g mut GroupFeedState>, limit: u32) -> Self {
        let limit = limit as usize;
        PageBuilder {
            groups,
            limit,
            changes: Vec::new(),
            bytes: 0,
            rounds: 0,
            empty_rounds: 0,
            is_full: false,
        }
    }

    /// Returns the queries of the next round, or `None` if the page is complete.
    pub fn next_round(&self) -> Option<Vec<(Partition, ChangeQuery)>> {
        if self.is_full || self.groups.is_empty() || self.rounds == MAX_ROUNDS {
            return None;
        }
        let capacity = (self.limit - self.changes.len()).max(1);
        // Double the share after an empty round, to get past a run of skipped changes.
        let limit =
            (capacity.div_ceil(self.groups.len()) << self.empty_rounds).min(capacity) as u32;
        let query =
            |start| ChangeQuery { start, limit, max_bytes: MAX_GROUP_RESPONSE_BYTES, until: None };
        Some(self.groups.iter().map(|group| (group.partition, query(group.position))).collect())
    }

    /// Adds the responses to a round's queries, in the same order, and advances the groups'
    /// positions. A batch that does not fit is left for the next page.
    pub fn add_round(&mut self, batches: Vec<ChangeBatch>) {
        let previous_count = self.changes.len();
        let mut responses: Vec<_> = self.groups.drain(..).zip(batches).collect();
        responses
            .sort_by_key(|(_, batch)| batch.changes.first().map(|change| change.changed_at_us));
        for (group, batch) in responses {
            if self.changes.len() + batch.changes.len() > self.limit {
                let first_change = &batch.changes[0];
                group.oldest_unread_us = Some(first_change.changed_at_us);
                // Resume just before the batch. That skips superseded changes, and lets the group
                // report a gap if the batch is trimmed in the meantime.
                group.position =
                    ChangeQueryStart::After(Version(first_change.version.0.saturating_sub(1)));
                self.is_full = true;
                self.groups.push(group);
                continue;
            }
            group.position = ChangeQueryStart::After(batch.cursor);
            if batch.is_caught_up {
                group.oldest_unread_us = None;
            } else {
                let last_change_us = batch.changes.last().map(|change| change.changed_at_us);
                group.oldest_unread_us = last_change_us.or(group.oldest_unread_us);
                self.groups.push(group);
            }
            self.bytes += batch.changes.iter().map(ChangedItem::size_bytes).sum::<usize>();
            self.changes.extend(batch.changes);
        }
        self.rounds += 1;
        self.empty_rounds += u32::from(self.changes.len() == previous_count);
        self.is_full |= self.changes.len() == self.limit || self.bytes >= MAX_PAGE_BYTES;
    }

    /// Returns the changes and whether more are available. Marks the groups that have more for
    /// another poll.
    pub fn finish(self) -> (Vec<ChangedItem>, bool) {
        let has_more = !self.groups.is_empty();
        for group in self.groups {
            group.seen_change_count = None;
        }
        (self.changes, has_more)
    }
}

/// Keeps only the last change of each item. An item may change again between two rounds.
pub(super) fn latest_per_item(mut changes: Vec<ChangedItem>) -> Vec<ChangedItem> {
    let mut seen_keys = BTreeSet::new();
    changes.reverse();
    changes.retain(|change| seen_keys.insert(change.key.clone()));
    changes.reverse();
    changes
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{ItemKey, TableId};
    use kinfold_strict::request::ItemAfterChange;

    use super::*;

    fn change(group: u32, version: u64) -> ChangedItem {
        ChangedItem {
            key: ItemKey::new(TableId(1), &group.to_be_bytes(), None),
            version: Version(version),
            changed_at_us: version,
            new_state: ItemAfterChange::Deleted,
            source_version: None,
        }
    }

    /// A consumer of groups whose changes have the versions `1..=backlog`.
    struct Consumer {
        backlogs: Vec<u64>,
        groups: Vec<GroupFeedState>,
        /// The groups skip the changes up to this version.
        skipped: u64,
        changes_read: usize,
    }

    impl Consumer {
        fn new(backlogs: Vec<u64>) -> Self {
            let groups = (0..backlogs.len() as u32).map(|group| GroupFeedState {
                partition: Partition(group),
                position: ChangeQueryStart::Oldest,
                seen_change_count: None,
                polled_at_ms: 0,
                has_local_replica: true,
                oldest_unread_us: None,
            });
            Consumer { groups: groups.collect(), backlogs, skipped: 0, changes_read: 0 }
        }

        fn read_page(&mut self, limit: u32) -> (Vec<ChangedItem>, bool) {
            let mut page = PageBuilder::new(self.groups.iter_mut().collect(), limit);
            while let Some(queries) = page.next_round() {
                let batches = queries.into_iter().map(|(Partition(group), query)| {
                    let after = match query.start {
                        ChangeQueryStart::After(cursor) => cursor.0,
                        _ => 0,
                    };
                    let backlog = self.backlogs[group as usize];
                    let last = backlog.min(after + u64::from(query.limit));
                    self.changes_read += (last - after) as usize;
                    let versions = after.max(self.skipped) + 1..=last;
                    let changes = versions.map(|version| change(group, version)).collect();
                    ChangeBatch { changes, cursor: Version(last), is_caught_up: last == backlog }
                });
                page.add_round(batches.collect());
            }
            page.finish()
        }
    }

    #[test]
    fn page_cost_is_independent_of_the_backlog() {
        for backlog in [10, 1_000, 100_000] {
            for limit in [0, 1, 100, 1_000] {
                let mut consumer = Consumer::new(vec![backlog; 256]);
                assert_eq!(consumer.read_page(limit).0.len(), limit as usize);
                assert!(consumer.changes_read <= limit as usize + 256, "{backlog}, {limit}");
                assert!(consumer.groups.iter().all(|group| group.oldest_unread_us.is_some()));
            }
        }
    }

    #[test]
    fn skewed_backlog_is_delivered_once_and_in_order() {
        let backlogs = vec![0, 700, 1, 0, 30, 2, 150, 9];
        let groups = (0..).zip(&backlogs);
        let expected: Vec<_> = groups
            .flat_map(|(group, backlog)| (1..=*backlog).map(move |version| change(group, version)))
            .collect();
        for limit in [1, 3, 100, 1_000] {
            let (mut consumer, mut changes) = (Consumer::new(backlogs.clone()), Vec::new());
            loop {
                let (page, has_more) = consumer.read_page(limit);
                assert!(page.len() <= limit as usize);
                assert!(!has_more || 2 * page.len() >= limit as usize);
                changes.extend(page);
                if !has_more {
                    break;
                }
            }
            changes.sort_by(|left, right| left.key.cmp(&right.key));
            assert_eq!(changes, expected);
        }
    }

    #[test]
    fn busy_group_does_not_starve_the_others() {
        let mut consumer = Consumer::new(vec![1_000, 1]);
        consumer.read_page(1);
        assert_eq!(consumer.read_page(1).0, [change(1, 1)]);
    }

    #[test]
    fn skipped_changes_do_not_cause_an_empty_page() {
        let mut consumer = Consumer { skipped: 90, ..Consumer::new(vec![91; 256]) };
        assert_eq!(consumer.read_page(100).0.len(), 100);
    }

    #[test]
    fn item_changed_between_rounds_is_returned_once() {
        let changes = latest_per_item(vec![change(0, 1), change(1, 1), change(0, 2)]);
        assert_eq!(changes, [change(1, 1), change(0, 2)]);
    }
}
