//! Linearizable range scans.
//!
//! The leader reads the range from one store snapshot, merges in the writes from its overlay, and
//! responds after a ReadIndex round, as for a single item. If the range contains expired items, the
//! leader logs their expiry first. The scan then includes all in-flight writes and waits for them
//! to commit.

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
    /// Starts the store read for a range scan. `committed_txns` are the transactions already known
    /// to be committed.
    pub(super) fn list(&mut self, shell: &mut Shell, served: Served, committed: BTreeSet<Name>) {
        let Ask::List(listing) = &served.request.ask else {
            return;
        };
        // Read extra items, because the overlay may have deleted some of the stored ones.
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

    /// Handles the page that the store has read for a range scan.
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
        // The page includes the writes through index `up_to`, and the response waits for
        // `required_index` to commit.
        let (mut up_to, mut awaited) = (self.committed, 0);
        let listed = loop {
            let listed = self.merged(listing, &stored, reached.as_ref(), up_to);
            let items = listed.items.iter();
            // A transaction record does not expire until its intents are resolved.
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

    /// Merges the committed writes from the overlay into a page read from the store.
    pub(super) fn as_committed(&self, listing: &Listing, found: Listed) -> Listed {
        let stored = found.items.into_iter().collect();
        self.merged(listing, &stored, found.reached.as_ref(), self.committed)
    }

    /// Merges the overlay's writes through index `up_to` into the stored items.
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
        // Keys beyond the end of the store's page belong to the next page.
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

    /// Proposes an item's expiry, unless an in-flight write has replaced it. Returns false under
    /// backpressure.
    fn end(&mut self, shell: &mut Shell, key: &ItemKey, stored: Option<&Item>) -> bool {
        let newest = self.overlay.item(key, Index::MAX);
        let newest = newest.map_or(stored.cloned(), |(_, item)| item);
        if !self.is_over(shell, newest.as_ref()) {
            return true;
        }
        self.log_end(shell, key, newest.as_ref())
    }

    /// Proposes the deletion of an expired item. Returns false under backpressure.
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
