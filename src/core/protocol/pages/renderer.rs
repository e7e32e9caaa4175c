//! Renders the items of a scan or change feed page, merging siblings with bounded concurrency.
//!
//! Each item is rendered as for a GET. Rendering stops at the first item for which a GET would be
//! rejected: its module is missing, the merge queue is full, or its merge timed out.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::catalog::Table;

use crate::effect::{ModuleRequest, ModuleResponse, PageItem};
use crate::io::{Io, Job};
use crate::item::rendering::{RenderStep, merged_response, render_item};
use crate::message::{Rejection, Response};

/// Maximum concurrent merges per page: enough to use a small host's threads, without filling the
/// module queue.
const MAX_CONCURRENT_MERGES: usize = 8;

/// Builds the responses for the items of one page.
#[derive(Default)]
pub(super) struct PageRenderer {
    items: Vec<PageItem>,
    /// Merges that have not been submitted yet, with their item indexes.
    merge_queue: VecDeque<(usize, SiblingSet, Box<ModuleRequest>)>,
    merges_in_flight: BTreeMap<usize, SiblingSet>,
}

impl PageRenderer {
    /// Adds an item to the page. With `raw`, its siblings are not merged.
    pub fn add_item(
        &mut self,
        io: &Io<'_>,
        table: &Table,
        (key, state_hash, set): (ItemKey, StateHash, SiblingSet),
        raw: bool,
    ) {
        let written_at_us = set.newest_us();
        let is_expired = table.lifecycle(&set, io.cluster_time_us()).has_expired();
        let render_step = if raw {
            RenderStep::Respond(Response::Siblings { set, reason: None, raw })
        } else {
            render_item(table, &key, set, state_hash, io.cluster_time_us())
        };
        let response = match render_step {
            RenderStep::Respond(response) => response,
            RenderStep::Merge(set, request) => {
                self.merge_queue.push_back((self.items.len(), set, request));
                // The merge result replaces this response if it arrives in time.
                Response::Rejected(Rejection::MergeTimedOut)
            }
        };
        self.items.push(PageItem { key, written_at_us, state_hash, response, is_expired });
    }

    /// Submits queued sibling merges up to the concurrency limit, and returns whether all merges
    /// are done. `job_for_item` builds the job that identifies an item's merge result.
    pub fn submit_merges(&mut self, io: &mut Io<'_>, job_for_item: impl Fn(usize) -> Job) -> bool {
        while self.merges_in_flight.len() < MAX_CONCURRENT_MERGES
            && let Some((index, set, request)) = self.merge_queue.pop_front()
        {
            self.merges_in_flight.insert(index, set);
            io.counters.read_merges += 1;
            io.run_module(job_for_item(index), *request);
        }
        self.merges_in_flight.is_empty()
    }

    /// Stores the merge result for the item at `index`.
    pub fn on_module_response(
        &mut self,
        io: &Io<'_>,
        table: &Table,
        index: usize,
        reply: ModuleResponse,
    ) {
        if let Some(set) = self.merges_in_flight.remove(&index) {
            let response = merged_response(table, set, reply, io.cluster_time_us());
            if matches!(response, Response::Rejected(_)) {
                // All queued merges are for later items, which will not be returned.
                self.merge_queue.clear();
            }
            if let Some(item) = self.items.get_mut(index) {
                item.response = response;
            }
        }
    }

    /// Abandons all outstanding merges.
    pub fn on_timeout(&mut self) {
        self.merge_queue.clear();
        self.merges_in_flight.clear();
    }

    /// Takes the items before the first one that could not be rendered, and that item's rejection,
    /// if any. Call once all merges are done.
    pub fn take_items(&mut self) -> (Vec<PageItem>, Option<Rejection>) {
        let mut items = std::mem::take(&mut self.items);
        for (index, item) in items.iter().enumerate() {
            if let Response::Rejected(rejection) = &item.response {
                let rejection = rejection.clone();
                items.truncate(index);
                return (items, Some(rejection));
            }
        }
        (items, None)
    }
}
