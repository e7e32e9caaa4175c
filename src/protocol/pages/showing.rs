//! Renders the items of a scan or change feed page, merging siblings with bounded concurrency.
//!
//! Each item is rendered as for a GET. If a merge times out, the siblings are returned unmerged,
//! with the reason.

use std::collections::{BTreeMap, VecDeque};

use super::super::catalog::Table;
use super::super::effect::{GuestReply, GuestRequest, PageItem};
use super::super::id::ItemKey;
use super::super::io::{Io, Job};
use super::super::item::show::{Shown, folded, show};
use super::super::message::Response;
use super::super::siblings::{SiblingSet, StateHash};

/// Maximum concurrent merges per page: enough to use a small host's threads, without filling the
/// module queue.
const MAX_FOLDS: usize = 8;

/// Builds the responses for the items of one page.
#[derive(Default)]
pub(super) struct Showing {
    shown: Vec<PageItem>,
    /// Merges that have not been submitted yet, with their item indexes.
    to_fold: VecDeque<(usize, SiblingSet, Box<GuestRequest>)>,
    folding: BTreeMap<usize, SiblingSet>,
}

impl Showing {
    /// Adds an item to the page. With `raw`, its siblings are not merged.
    pub fn add(
        &mut self,
        io: &Io<'_>,
        table: &Table,
        (key, state, set): (ItemKey, StateHash, SiblingSet),
        raw: bool,
    ) {
        let written_at_us = set.newest_us();
        let expired = table.has_ended(&set, io.shared_us());
        let shown = match raw {
            true => Shown::Told(Response::Siblings { set, reason: None, raw }),
            false => show(table, &key, set, state, io.shared_us()),
        };
        let response = match shown {
            Shown::Told(response) => response,
            Shown::Fold(set, request) => {
                self.to_fold.push_back((self.shown.len(), set, request));
                // A placeholder until the merge result arrives.
                Response::Absent { context: None }
            }
        };
        self.shown.push(PageItem { key, written_at_us, state, response, expired });
    }

    /// Submits queued merges up to the concurrency limit, and returns whether all are done. `job`
    /// maps an item index to the job that routes its result.
    pub fn fold(&mut self, io: &mut Io<'_>, job: impl Fn(usize) -> Job) -> bool {
        while self.folding.len() < MAX_FOLDS
            && let Some((place, set, request)) = self.to_fold.pop_front()
        {
            self.folding.insert(place, set);
            io.counters.folds_of_reads += 1;
            io.run_guest(job(place), *request);
        }
        self.folding.is_empty()
    }

    /// Stores the merge result for the item at `index`.
    pub fn on_guest(&mut self, io: &Io<'_>, table: &Table, place: usize, reply: GuestReply) {
        if let Some(set) = self.folding.remove(&place) {
            let response = folded(table, set, reply, io.shared_us());
            if let Some(item) = self.shown.get_mut(place) {
                item.response = response;
            }
        }
    }

    /// Fails all outstanding merges, so that those items are returned as siblings.
    pub fn give_up(&mut self, io: &Io<'_>, table: &Table) {
        let waiting = std::mem::take(&mut self.to_fold).into_iter();
        self.folding.extend(waiting.map(|(place, set, _)| (place, set)));
        for place in self.folding.keys().copied().collect::<Vec<_>>() {
            let late = "the reconciler did not answer in time".to_owned();
            self.on_guest(io, table, place, GuestReply::Failed(late));
        }
    }

    /// Takes the rendered items. Call once all merges are done.
    pub fn take(&mut self) -> Vec<PageItem> {
        std::mem::take(&mut self.shown)
    }
}
