//! Coordinates paginated scans for clients, dry runs and backups.
//!
//! The caller holds the cursor, and the node keeps no state between pages.
//!
//! Guarantees: each item appears as a GET would have returned it at some time during the request.
//! Deleted items are omitted, and no item appears twice. A page that misses its quorum is rejected,
//! never truncated.
//!
//! A page can be short or empty once it has scanned enough rows. A scan is not a consistent
//! snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::catalog::Table;
use super::super::effect::{Effect, GuestReply, Page, PageAsk, PageItem, Place, RequestId};
use super::super::exchange::bytes_of_row;
use super::super::id::NodeId;
use super::super::io::{Errand, Io, Job};
use super::super::message::{MessageId, Refusal, Response};
use super::super::sabotage::{Variant, broken};
use super::super::scan::{Ask, KeyRange, Rows};
use super::run::{JoinedRow, Run, RunState};
use super::showing::Showing;

/// Maximum concurrent scan pages per node; more are rejected. Each reads about 256 KiB per primary
/// at a time.
pub const MAX_PAGES: usize = 512;
/// Soft limit on the bytes buffered by all unfinished pages. At the limit, pages are returned early
/// and new requests are rejected.
const MAX_HELD_BYTES: u64 = 256 << 20;
/// Soft limit on the size of a page. The last item may exceed it.
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// Maximum rows scanned per page, including tombstones. Reading them takes tens of milliseconds.
const MAX_PAGE_ROWS: usize = 20_000;
/// Time after which a partial page is returned, so that the client sees progress.
const MAX_PAGE_MS: u64 = 1_000;
/// Delay before a range read is hedged to another primary. It normally takes a few milliseconds,
/// but 100 times as long as a point read if the data is not cached.
const HEDGE_MS: u64 = 250;

/// The state of a scan page that is being built.
struct Making {
    request: RequestId,
    ask: PageAsk,
    table: Arc<Table>,
    /// The current scan position.
    place: Place,
    range: KeyRange,
    run: Option<Run>,
    awaited: Vec<MessageId>,
    /// The items collected so far, in scan order.
    found: Vec<JoinedRow>,
    /// Includes tombstones and expired items.
    rows: usize,
    bytes: u64,
    from: Option<NodeId>,
    begun_ms: u64,
    hedge_ms: u64,
    deadline_ms: u64,
    /// The start of the next page, set once this page has been read.
    next: Option<Place>,
    showing: Showing,
}

/// Tracks the scan pages that this node is building.
#[derive(Default)]
pub(crate) struct Pages {
    by_number: BTreeMap<u64, Making>,
    held_bytes: u64,
}

impl Pages {
    /// Returns the number of pages in progress.
    pub fn len(&self) -> usize {
        self.by_number.len()
    }

    /// Starts building a scan page, or rejects the request.
    pub fn on_page(&mut self, io: &mut Io<'_>, request: RequestId, ask: PageAsk) {
        let is_full = self.by_number.len() >= MAX_PAGES || self.held_bytes >= MAX_HELD_BYTES;
        let table = match (io.cluster.table(ask.table), io.cluster.readiness(io.now.monotonic_ms)) {
            (None, _) => Err(Refusal::NoSuchTable),
            (_, Err(why)) => Err(Refusal::NotReady(why)),
            _ if is_full => Err(Refusal::Overloaded),
            (Some(table), Ok(())) => Ok(table.clone()),
        };
        let table = match table {
            Ok(table) => table,
            Err(refusal) => {
                let page = Err(refusal);
                return io.effects.push(Effect::Page { request, page });
            }
        };
        let number = io.next_id();
        let begun_ms = io.now.monotonic_ms;
        let place = ask.place.clone();
        let making = Making {
            request,
            table,
            range: remaining(&ask, &place),
            place,
            run: None,
            awaited: Vec::new(),
            found: Vec::new(),
            rows: 0,
            bytes: 0,
            from: None,
            begun_ms,
            hedge_ms: u64::MAX,
            deadline_ms: begun_ms + ask.timeout_ms.max(1),
            next: None,
            showing: Showing::default(),
            ask,
        };
        self.by_number.insert(number, making);
        self.begin_run(io, number);
    }

    /// Starts a quorum range read at the current position, or completes the page if no partitions
    /// remain.
    fn begin_run(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        let Some(ring) = io.cluster.reading_ring() else {
            let refusal = Refusal::NotReady("no layout is known yet".to_owned());
            return self.finish(io, number, Err(refusal));
        };
        if making.place.partition > making.ask.last
            || making.place.partition.0 >= ring.layout().partitions()
        {
            return self.show(io, number, None);
        }
        let preference = ring.preference(making.place.partition);
        let n = (making.table.definition.n as usize).min(preference.len());
        let (r, strict) = (making.ask.r as usize, making.ask.strict);
        let is_up = |node| io.cluster.is_up(node);
        let run = Run::new(preference, n, r, strict, io.me, is_up);
        making.run = Some(match making.ask.brief {
            true => run.of_states(),
            false => run,
        });
        making.hedge_ms = io.now.monotonic_ms + HEDGE_MS;
        self.go_on(io, number);
    }

    /// Sends the replica requests that the range read needs, and consumes its rows once the quorum
    /// is met.
    fn go_on(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        let Some(run) = &mut making.run else {
            return;
        };
        if run.state() == RunState::Met {
            run.differ();
        }
        for (node, brief) in run.next() {
            let ask = Ask {
                partition: making.place.partition,
                range: making.range.clone(),
                buckets: making.ask.buckets.clone(),
                reverse: making.ask.reverse,
                // Request one extra item to detect whether there is a next page.
                limit: (making.ask.limit + 1).saturating_sub(making.found.len() as u32),
                background: making.ask.background,
                brief,
            };
            let message = io.question(node, number, ask);
            making.awaited.push(message);
        }
        match run.state() {
            RunState::Waiting => {}
            RunState::Unmet(got) => {
                io.counters.quorum_unmet += 1;
                let refusal = Refusal::unmet(making.ask.r, got, false);
                self.finish(io, number, Err(refusal));
            }
            RunState::Met => self.take_run(io, number),
        }
    }

    /// Adds the joined rows to the page, and starts another range read unless the page is full.
    fn take_run(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        let Some(run) = making.run.take() else {
            return;
        };
        for message in making.awaited.drain(..) {
            io.take_asked(message);
        }
        making.from = run.read_from();
        let joined = run.join(making.ask.reverse);
        making.rows += joined.rows.len();
        let limit = making.ask.limit as usize;
        let (had, went) = (making.found.len(), !joined.rows.is_empty());
        let now_us = io.shared_us();
        for row in joined.rows {
            let key = row.key.clone();
            let is_there = row.until_us.is_none_or(|until_us| until_us > now_us);
            if is_there || making.ask.deleted {
                if making.found.len() == limit {
                    // The page is full, so this item starts the next one.
                    let mut next = making.place.clone();
                    if broken(Variant::CursorSkips) {
                        next.after = Some(key);
                    }
                    return self.show(io, number, Some(next));
                }
                let set = row.set.as_ref();
                let bytes = set.map_or(0, |set| bytes_of_row(&key, set));
                making.bytes += bytes;
                self.held_bytes += bytes;
                making.found.push(row);
            }
            making.place.after = Some(key);
        }
        if went && making.found.len() == had && broken(Variant::StopsAtTombstones) {
            return self.show(io, number, None);
        }
        match joined.reached {
            Some(key) => making.place.after = Some(key),
            None => {
                making.place.partition.0 += 1;
                making.place.after = None;
            }
        }
        making.range = remaining(&making.ask, &making.place);
        let is_through = making.place.partition > making.ask.last;
        let is_enough = making.rows >= MAX_PAGE_ROWS
            || making.bytes >= MAX_PAGE_BYTES
            || self.held_bytes >= MAX_HELD_BYTES
            || io.now.monotonic_ms >= making.begun_ms + MAX_PAGE_MS;
        if is_enough && !is_through {
            let place = making.place.clone();
            return self.show(io, number, Some(place));
        }
        self.begin_run(io, number);
    }

    /// Starts rendering the collected rows, merging siblings where needed.
    fn show(&mut self, io: &mut Io<'_>, number: u64, next: Option<Place>) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        making.next = next;
        for row in std::mem::take(&mut making.found) {
            let set = row.set.unwrap_or_default();
            let state = row.state.unwrap_or_else(|| set.hash());
            let item = (row.key, state, set);
            making.showing.add(io, &making.table, item, making.ask.raw);
        }
        self.fold(io, number);
    }

    /// Submits the next merges, or returns the page once all are done.
    fn fold(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        let job = |place| Job::PageGuest(number, place);
        if making.showing.fold(io, job) {
            let items = making.showing.take().into_iter();
            let is_there = |item: &PageItem| !matches!(item.response, Response::Absent { .. });
            let page = Page {
                items: items.filter(is_there).collect(),
                next: making.next.take(),
                rows: making.rows as u64,
                from: making.from,
            };
            self.finish(io, number, Ok(page));
        }
    }

    /// Handles the merge result for one item of a page.
    pub fn on_guest(&mut self, io: &mut Io<'_>, number: u64, place: usize, reply: GuestReply) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        making.showing.on_guest(io, &making.table, place, reply);
        self.fold(io, number);
    }

    /// Handles a replica's response to a range read.
    pub fn on_answer(
        &mut self,
        io: &mut Io<'_>,
        number: u64,
        from: NodeId,
        answer: Result<Rows, Refusal>,
    ) {
        let Some(making) = self.by_number.get_mut(&number) else {
            return;
        };
        if let Some(run) = &mut making.run {
            match answer {
                Ok(rows) => run.on_rows(from, &making.range, making.ask.reverse, rows),
                Err(_) => run.on_failure(from),
            }
        }
        self.go_on(io, number);
    }

    /// Handles a range read request that will get no response.
    pub fn on_lost(&mut self, io: &mut Io<'_>, number: u64, node: NodeId) {
        let making = self.by_number.get_mut(&number);
        if let Some(run) = making.and_then(|making| making.run.as_mut()) {
            run.on_failure(node);
        }
        self.go_on(io, number);
    }

    /// Hedges slow range reads, and ends pages whose deadline has passed.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let is_due =
            |(_, making): &(&u64, &Making)| now_ms >= making.hedge_ms.min(making.deadline_ms);
        let due: Vec<u64> =
            self.by_number.iter().filter(is_due).map(|(number, _)| *number).collect();
        for number in due {
            let Some(making) = self.by_number.get_mut(&number) else {
                continue;
            };
            if now_ms < making.deadline_ms {
                making.hedge_ms = u64::MAX;
                if let Some(run) = &mut making.run {
                    io.counters.hedged += 1;
                    run.on_hedge();
                }
                self.go_on(io, number);
                continue;
            }
            let Some(_) = &making.run else {
                making.showing.give_up(io, &making.table);
                self.fold(io, number);
                continue;
            };
            for message in &making.awaited {
                if let Some(node) = io.awaited_node(*message) {
                    io.errand(Errand::Silent(node));
                }
            }
            io.counters.quorum_unmet += 1;
            let refusal = Refusal::unmet(making.ask.r, 0, false);
            self.finish(io, number, Err(refusal));
        }
    }

    fn finish(&mut self, io: &mut Io<'_>, number: u64, page: Result<Page, Refusal>) {
        if let Some(making) = self.by_number.remove(&number) {
            self.held_bytes -= making.bytes;
            for message in making.awaited {
                io.take_asked(message);
            }
            let request = making.request;
            io.effects.push(Effect::Page { request, page });
        }
    }
}

/// Returns the key range that remains to be scanned after `position`.
fn remaining(ask: &PageAsk, place: &Place) -> KeyRange {
    match &place.after {
        Some(after) => ask.range.clone().beyond(after, ask.reverse),
        None => ask.range.clone(),
    }
}
