//! Shows clients several items that were read, as they are or folded by their table's module, a few
//! at a time.
//!
//! Promises: each item is shown as a GET of it would have shown it; an item that no module folds in
//! time is shown as it is, with the reason.

use std::collections::{BTreeMap, VecDeque};

use super::super::catalog::Table;
use super::super::effect::{GuestReply, GuestRequest, PageItem};
use super::super::id::ItemKey;
use super::super::io::{Io, Job};
use super::super::item::show::{Shown, folded, show};
use super::super::message::Response;
use super::super::siblings::{SiblingSet, StateHash};

/// How many items of a page are folded at a time: enough for the threads of a small
/// machine, and few enough to leave room for other requests in the modules' queue.
const MAX_FOLDS: usize = 8;

/// Items on their way to a client.
#[derive(Default)]
pub(super) struct Showing {
    shown: Vec<PageItem>,
    /// The items that a module has yet to fold, and those that it is folding.
    to_fold: VecDeque<(usize, SiblingSet, Box<GuestRequest>)>,
    folding: BTreeMap<usize, SiblingSet>,
}

impl Showing {
    /// Adds an item. With `raw`, its siblings are shown as they are.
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
                // The module's result replaces this later.
                Response::Absent { context: None }
            }
        };
        self.shown.push(PageItem { key, written_at_us, state, response, expired });
    }

    /// Has the next items folded, and returns whether all are. `job` makes the job that waits for
    /// the module's answer, from the item's place.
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

    /// A module has folded an item.
    pub fn on_guest(&mut self, io: &Io<'_>, table: &Table, place: usize, reply: GuestReply) {
        if let Some(set) = self.folding.remove(&place) {
            let response = folded(table, set, reply, io.shared_us());
            if let Some(item) = self.shown.get_mut(place) {
                item.response = response;
            }
        }
    }

    /// The time is over: items that are not folded are shown as they are.
    pub fn give_up(&mut self, io: &Io<'_>, table: &Table) {
        let waiting = std::mem::take(&mut self.to_fold).into_iter();
        self.folding.extend(waiting.map(|(place, set, _)| (place, set)));
        for place in self.folding.keys().copied().collect::<Vec<_>>() {
            let late = "the reconciler did not answer in time".to_owned();
            self.on_guest(io, table, place, GuestReply::Failed(late));
        }
    }

    /// The items, once all are folded.
    pub fn take(&mut self) -> Vec<PageItem> {
        std::mem::take(&mut self.shown)
    }
}
