//! Lists: the items of a range, as all of them are at one moment.
//!
//! The leader has its store read the range at once, puts the writes over it that the store may not
//! show yet, and answers when a round of confirmations says that it still leads: the same as for a
//! single item. If items have ended, their ends are logged first. The list then is as things are
//! after all writes under way, and waits for them.

use std::collections::{BTreeMap, BTreeSet};

use super::super::derived::rows::unasked;
use super::super::entry::{Change, Index};
use super::super::id::ItemKey;
use super::super::request::{Ask, Item, Listed, Listing, Name, Refusal};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::super::transactions::HOMES;
use super::group::Group;
use super::serving::refuse;
use super::shell::{Job, Served, Shell};
use super::waits::Round;

impl Group {
    /// Reads what a list may have. These transactions are known to be committed.
    pub(super) fn list(&mut self, shell: &mut Shell, served: Served, committed: BTreeSet<Name>) {
        let Ask::List(listing) = &served.request.ask else {
            return;
        };
        // Some of the items that the store has may be gone by now.
        let written = self.overlay.items(&listing.range, self.committed).len();
        let limit = u32::try_from(written).unwrap_or(u32::MAX);
        let read = StrictRequest::List {
            group: self.id,
            listing: Listing { limit: listing.limit.saturating_add(limit), ..listing.clone() },
        };
        let job =
            Job::List { reign: self.reign, round: self.waits.next_round(), served, committed };
        let number = shell.store(read, job);
        self.overlay.begin_read(number);
    }

    /// The store has read the range, or as much of it as a list may have.
    pub fn on_listed(
        &mut self,
        shell: &mut Shell,
        job: u64,
        (reign, round, served, committed): (u64, Round, Served, BTreeSet<Name>),
        reply: Result<StrictReply, String>,
    ) {
        match reply {
            _ if reign != self.reign => self.take(shell, served),
            Ok(StrictReply::Listed(found)) => {
                self.show_list(shell, served, round, (found, committed));
            }
            Ok(_) => {}
            Err(error) => refuse(shell, &served, Refusal::Storage(error)),
        }
        self.overlay.end_read(job);
        self.carry_out(shell);
    }

    fn show_list(
        &mut self,
        shell: &mut Shell,
        served: Served,
        round: Round,
        (found, committed): (Listed, BTreeSet<Name>),
    ) {
        let Ask::List(listing) = &served.request.ask else {
            return;
        };
        let Listed { items, reached } = found;
        let stored: BTreeMap<ItemKey, Item> = items.into_iter().collect();
        // Up to which entry the list has all writes, and for which one it waits.
        let (mut up_to, mut awaited) = (self.committed, 0);
        let listed = loop {
            let listed = self.merged(listing, &stored, reached.as_ref(), up_to);
            let items = listed.items.iter();
            // What a transaction has decided stays until its claims are gone, whatever the time.
            let over =
                items.filter(|(key, item)| key.table() != HOMES && self.is_over(shell, Some(item)));
            let over: Vec<ItemKey> = over.map(|(key, _)| key.clone()).collect();
            if over.is_empty() {
                break listed;
            }
            for key in over {
                if !self.end(shell, &key, stored.get(&key)) {
                    return self.park(shell, served);
                }
            }
            (up_to, awaited) = (Index::MAX, self.proposed);
        };
        self.give_list(shell, served, (round, awaited), (listed, committed));
    }

    /// What the store has read, as the committed entries have left it.
    pub(super) fn as_committed(&self, listing: &Listing, found: Listed) -> Listed {
        let stored = found.items.into_iter().collect();
        self.merged(listing, &stored, found.reached.as_ref(), self.committed)
    }

    /// What the store has, with the writes up to this index.
    fn merged(
        &self,
        listing: &Listing,
        stored: &BTreeMap<ItemKey, Item>,
        reached: Option<&ItemKey>,
        up_to: Index,
    ) -> Listed {
        let mut items = stored.clone();
        let is_behind = |key: &ItemKey| {
            reached.is_some_and(|reached| match listing.reverse {
                false => key > reached,
                true => key < reached,
            })
        };
        let written = match broken(Variant::ReadOvertakesEntry) {
            true => Vec::new(),
            false => self.overlay.items(&listing.range, up_to),
        };
        // What lies behind the place up to which the store has read comes with the next list.
        for (key, (_, left)) in written.into_iter().filter(|(key, _)| !is_behind(key)) {
            match left {
                Some(item) => items.insert(key, item),
                None => items.remove(&key),
            };
        }
        let reached = reached.cloned();
        match listing.reverse {
            false => Listed::new(listing, items.into_iter(), reached),
            true => Listed::new(listing, items.into_iter().rev(), reached),
        }
    }

    /// Logs the end of an item, unless somebody has changed it since. Returns false if there is too
    /// much under way.
    fn end(&mut self, shell: &mut Shell, key: &ItemKey, stored: Option<&Item>) -> bool {
        let newest = self.overlay.item(key, Index::MAX);
        let newest = newest.map_or(stored.cloned(), |(_, item)| item);
        if !self.is_over(shell, newest.as_ref()) {
            return true;
        }
        self.log_end(shell, key, newest.as_ref())
    }

    /// Logs that this item has ended. Returns false if there is too much under way.
    pub(super) fn log_end(
        &mut self,
        shell: &mut Shell,
        key: &ItemKey,
        item: Option<&Item>,
    ) -> bool {
        if !self.adopt(shell, key.table()) {
            return false;
        }
        let write = unasked(key.clone(), Change::End, shell.time_us);
        let rows = self.rows(shell, &Ask::Get, &write, item);
        rows.is_ok_and(|rows| self.propose(shell, write, rows).is_some())
    }
}
