//! Handles peer requests for anti-entropy, handoff of misplaced rows, GC and expiry votes, and
//! table scans.
//!
//! Guarantees: each request is either served from the current stored state or rejected. Pushed rows
//! are durable before they are acknowledged. The number of pending requests is bounded, and excess
//! requests are rejected immediately.

mod changes;
mod scans;

use std::collections::{BTreeMap, VecDeque};

use super::super::cluster::owners;
use super::super::effect::{Leaf, StoreError, StoreReply, StoreRequest, Stored};
use super::super::exchange::{
    self, Answer, Answered, Ask, MAX_BATCH_BYTES, MAX_BATCH_ROWS, MAX_LEAVES,
};
use super::super::id::{ItemKey, NodeId, Partition, TableId};
use super::super::io::{Errand, Io, Job};
use super::super::merkle;
use super::super::message::{MessageId, Refusal};
use super::super::repair::budget::{Chore, Took};
use super::super::repair::intake::Bringer;
use super::super::scan::Scan;
use super::super::siblings::{SiblingSet, StateHash};
use super::super::trees::{Class, Trees};

/// Maximum number of pending peer requests that need the store, including deferred ones. Each holds
/// up to `MAX_BATCH_BYTES` of values, plus the excess of its last row.
pub const MAX_ANSWERING: usize = 32;

/// A gap this long between ticks means that the process was paused: stopped, swapped out or starved
/// of CPU.
const ASLEEP_MS: u64 = 1_000;

/// The node that sent a request, and the request's id. The sender may be this node, which is a
/// replica like any other.
type Asker = (NodeId, MessageId);

/// A peer request that is waiting for the store.
#[derive(Debug)]
struct Question {
    asker: Asker,
    what: What,
    begun_ms: u64,
}

#[derive(Debug)]
enum What {
    Compare {
        class: Class,
        partition: Partition,
        theirs: Vec<(ItemKey, StateHash)>,
    },
    /// The leaves have been compared, and the store is reading the rows to send back.
    Compared {
        wants: Vec<u32>,
        more: bool,
    },
    Pull {
        class: Class,
    },
    Give {
        left: usize,
        failed: Option<StoreError>,
    },
    Holds {
        items: Vec<(ItemKey, StateHash)>,
    },
    /// First stage of a tombstone GC vote: the store counts the partition's hints. The tombstones
    /// are read next.
    VoteHints {
        partition: Partition,
        items: Vec<(ItemKey, StateHash)>,
        is_owner: bool,
    },
    VoteRows {
        items: Vec<(ItemKey, StateHash)>,
    },
    Reap,
    Ended {
        items: Vec<(ItemKey, StateHash)>,
    },
    Survey {
        table: TableId,
        singles: bool,
    },
    Scan {
        partition: Partition,
        /// The task that the scan is charged to, or `None` for a foreground scan.
        chore: Option<Chore>,
    },
    Follow,
}

impl What {
    /// Returns the background task that this operation's store work is charged to. Returns `None`
    /// if it is not charged here: pushed rows are charged on ingest, and a client waits for a
    /// legacy scan.
    fn chore(&self) -> Option<Chore> {
        match self {
            What::Compare { .. } | What::Compared { .. } | What::Pull { .. } => {
                Some(Chore::Reading)
            }
            What::Scan { chore, .. } => *chore,
            What::VoteHints { .. } | What::VoteRows { .. } | What::Reap | What::Ended { .. } => {
                Some(Chore::Reaper)
            }
            What::Give { .. } | What::Holds { .. } | What::Survey { .. } | What::Follow => None,
        }
    }
}

/// Returns the indexes of the `items` whose state hash matches their entry in `leaves`.
fn same(items: &[(ItemKey, StateHash)], leaves: &[Leaf]) -> Vec<u32> {
    let holds = |(key, hash): &(ItemKey, StateHash)| {
        leaves
            .binary_search_by(|leaf| leaf.key.cmp(key))
            .is_ok_and(|place| leaves[place].hash == Some(*hash))
    };
    items.iter().zip(0u32..).filter(|(item, _)| holds(item)).map(|(_, place)| place).collect()
}

/// Serves requests from peers and tracks the pending ones.
#[derive(Default)]
pub(crate) struct PeerRequests {
    questions: BTreeMap<u64, Question>,
    /// Requests that wait for the background budget.
    deferred: VecDeque<(Asker, What, StoreRequest)>,
    /// Number of pending requests that are scans or change feed reads, which have a separate limit.
    scans: usize,
    /// Monotonic time since which this process has run without a pause.
    awake_since_ms: u64,
    ticked_ms: u64,
}

impl PeerRequests {
    /// Creates the handler for a node that starts at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        PeerRequests { awake_since_ms: now_ms, ticked_ms: now_ms, ..PeerRequests::default() }
    }

    /// Returns the number of pending requests, excluding scans and change feed reads.
    pub fn len(&self) -> usize {
        self.questions.len() + self.deferred.len() - self.scans
    }

    /// Detects process pauses and starts deferred requests. A process that was paused may have
    /// stale messages in its buffers, so it must object in tombstone GC votes.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        if now_ms > self.ticked_ms + ASLEEP_MS {
            self.awake_since_ms = now_ms;
        }
        self.ticked_ms = now_ms;
        self.begin_deferred(io);
    }

    /// Handles a repair request from a peer. `has_pending_work` is called only for tombstone GC
    /// votes: it returns whether the partition's misplaced rows are being handed off, or work on it
    /// that started by the given time is still in flight.
    pub fn on_ask(
        &mut self,
        io: &mut Io<'_>,
        trees: &Trees,
        asker: Asker,
        ask: Ask,
        is_unsettled: impl Fn(Partition, Option<u64>) -> bool,
    ) {
        let not_ready = |why: &str| Err(Refusal::NotReady(why.to_owned()));
        let is_full = self.len() >= MAX_ANSWERING && asker.0 != io.me;
        match ask {
            Ask::Roots { width, roots, reached } => {
                let answer = changes::compare_roots(io, trees, width, &roots, reached);
                reply(io, asker, Ok(answer));
            }
            Ask::Branches { partition, class, level, nodes } => {
                let differing =
                    exchange::differing_children(trees, partition, class, level, &nodes);
                let answer = match differing {
                    Some(differing) => Ok(Answer::Branches(differing)),
                    None => not_ready("its trees are being made from its rows"),
                };
                reply(io, asker, answer);
            }
            Ask::Compare { width, .. } if width == 0 || width != trees.width() => {
                reply(io, asker, not_ready("its trees have another width"));
            }
            _ if is_full => reply(io, asker, Err(Refusal::Overloaded)),
            Ask::Compare { partition, class, width, buckets, leaves: theirs } => {
                let request = StoreRequest::Leaves { partition, buckets, width, limit: MAX_LEAVES };
                let what = What::Compare { class, partition, theirs };
                self.defer(io, asker, what, request);
            }
            Ask::Pull { partition, class, after } => {
                let max_bytes = io.budget.batch_bytes();
                let scan = Scan::after(after.as_ref(), MAX_BATCH_ROWS, max_bytes);
                let request = StoreRequest::Scan { partition, scan };
                self.defer(io, asker, What::Pull { class }, request);
            }
            Ask::Give { partition, rows } => self.take_in(io, asker, partition, rows),
            Ask::Holds { partition, items } => {
                let request = leaves_of(trees, partition, &items);
                self.look_up(io, asker, What::Holds { items }, request);
            }
            Ask::Vote { partition, class, layout, aged_ms, items } => {
                let may_vote = self.may_vote(io, trees, partition, class, layout, aged_ms);
                // The first GC vote checks only that all primaries hold the same tombstones, so it
                // ignores the age of in-flight work.
                let old_ms = io.now.monotonic_ms.saturating_sub(io.upkeep.reap_after_ms);
                let old_ms = (aged_ms > 0).then_some(old_ms);
                match may_vote.filter(|_| !is_unsettled(partition, old_ms)) {
                    Some(is_owner) => {
                        let what = What::VoteHints { partition, items, is_owner };
                        let request = StoreRequest::CountHintsOf { partition };
                        self.look_up(io, asker, what, request);
                    }
                    None => reply(io, asker, Ok(vote(false, Vec::new()))),
                }
            }
            Ask::Reap { partition, items } => {
                let request = StoreRequest::Forget { partition, items, hints: false };
                self.look_up(io, asker, What::Reap, request);
            }
            Ask::Ended { partition, items } => {
                let request = rows_of(partition, &items);
                self.look_up(io, asker, What::Ended { items }, request);
            }
            // The partition is being rebuilt, so a row not copied yet would be reported as absent.
            Ask::Survey { partition, .. } if !io.cluster.is_filled(partition) => {
                reply(io, asker, not_ready("it does not hold its data yet"));
            }
            Ask::Survey { table, partition, after, singles } => {
                let after = after.or_else(|| ItemKey::before_table(table));
                let scan = Scan::after(after.as_ref(), MAX_BATCH_ROWS, MAX_BATCH_BYTES);
                let request = StoreRequest::Scan { partition, scan };
                self.look_up(io, asker, What::Survey { table, singles }, request);
            }
        }
    }

    /// Queues a store request until the background budget allows it.
    fn defer(&mut self, io: &mut Io<'_>, asker: Asker, what: What, request: StoreRequest) {
        self.deferred.push_back((asker, what, request));
        self.begin_deferred(io);
    }

    /// Starts deferred requests as far as the background budget allows.
    fn begin_deferred(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        // Background scans are expensive, so repair reads must not queue behind them.
        for chore in [Chore::Reading, Chore::Paging] {
            let is_such = |(_, what, _): &(Asker, What, StoreRequest)| what.chore() == Some(chore);
            while let Some(place) = self.deferred.iter().position(is_such) {
                if !io.budget.may_begin(chore, now_ms) {
                    break;
                }
                io.budget.begin(chore, now_ms);
                if let Some((asker, what, request)) = self.deferred.remove(place) {
                    self.look_up(io, asker, what, request);
                }
            }
        }
    }

    /// Queues rows pushed by a peer. The response is sent once they are stored.
    fn take_in(
        &mut self,
        io: &mut Io<'_>,
        asker: Asker,
        partition: Partition,
        rows: Vec<(ItemKey, SiblingSet)>,
    ) {
        if rows.is_empty() {
            return reply(io, asker, Ok(Answer::Given));
        }
        let what = What::Give { left: rows.len(), failed: None };
        let number = self.keep(io, asker, what);
        io.errand(Errand::TakeIn(Bringer::Question(number), partition, rows));
    }

    /// Returns `None` if this node must vote against purging tombstones, and otherwise whether it
    /// is a primary of the partition.
    fn may_vote(
        &self,
        io: &Io<'_>,
        trees: &Trees,
        partition: Partition,
        class: Class,
        layout: u64,
        aged_ms: u64,
    ) -> Option<bool> {
        let cluster = io.cluster;
        let ring = cluster.only_ring()?;
        // This node may hold rows of a table that is not in its catalog yet.
        if !cluster.classes().contains(&class) {
            return None;
        }
        let awake_ms = io.now.monotonic_ms.saturating_sub(self.awake_since_ms);
        let (_, items) = trees.root(partition, class)?;
        let is_owner = owners(ring, partition, class).contains(&io.me);
        let agrees = ring.layout().version() == layout
            && awake_ms >= aged_ms
            && cluster.is_filled(partition)
            && (is_owner || items == 0);
        agrees.then_some(is_owner)
    }

    fn keep(&mut self, io: &mut Io<'_>, asker: Asker, what: What) -> u64 {
        let number = io.next_id();
        let question = Question { asker, what, begun_ms: io.now.monotonic_ms };
        self.questions.insert(number, question);
        number
    }

    fn look_up(&mut self, io: &mut Io<'_>, asker: Asker, what: What, request: StoreRequest) {
        if what.chore() == Some(Chore::Reaper) {
            let now_ms = io.now.monotonic_ms;
            io.budget.begin(Chore::Reaper, now_ms);
        }
        let number = self.keep(io, asker, what);
        io.store(Job::Answer(number), request);
    }

    /// Handles the result of storing one pushed row, and responds after the last one.
    pub fn on_taken_in(&mut self, io: &mut Io<'_>, number: u64, stored: Stored) {
        let Some(question) = self.questions.get_mut(&number) else {
            return;
        };
        let What::Give { left, failed } = &mut question.what else {
            return;
        };
        *left -= 1;
        *failed = failed.take().or(stored.err());
        if *left == 0 {
            let answer = failed.take().map_or(Ok(Answer::Given), |e| Err(refusal(e)));
            let asker = question.asker;
            self.questions.remove(&number);
            reply(io, asker, answer);
        }
    }

    /// Continues a pending request with the store's reply: sends the response or issues the next
    /// store request.
    pub fn on_stored(&mut self, io: &mut Io<'_>, number: u64, stored: Stored) {
        let Some(question) = self.questions.remove(&number) else {
            return;
        };
        let Question { asker, what, begun_ms } = question;
        if let Some(chore) = what.chore() {
            let now_ms = io.now.monotonic_ms;
            let (items, bytes) = stored.as_ref().map_or((0, 0), StoreReply::extent);
            let took = Took { begun_ms, now_ms };
            io.budget.on_done(chore, items, bytes, took);
        }
        if let What::Scan { partition, .. } = what {
            self.scans -= 1;
            let answer = scans::rows_of(io, partition, stored);
            return scans::tell_rows(io, asker, answer);
        }
        if let What::Follow = what {
            self.scans -= 1;
            return changes::tell_changes(io, asker, stored);
        }
        let cluster = io.cluster;
        let stored = match stored {
            Ok(stored) => stored,
            Err(error) => return reply(io, asker, Err(refusal(error))),
        };
        let answer = match (what, stored) {
            (What::Compare { class, partition, theirs }, StoreReply::Leaves { leaves, done }) => {
                let mine: Vec<(ItemKey, StateHash)> = leaves
                    .into_iter()
                    .filter(|leaf| cluster.class_of(leaf.key.table()) == class)
                    .filter_map(|leaf| leaf.hash.map(|hash| (leaf.key, hash)))
                    .collect();
                let (wants, gives) = exchange::compare(&mine, &theirs);
                let more = !done;
                if !gives.is_empty() {
                    let request = StoreRequest::ReadMany {
                        partition,
                        keys: gives,
                        max_bytes: io.budget.batch_bytes(),
                    };
                    return self.look_up(io, asker, What::Compared { wants, more }, request);
                }
                Answer::Compared { wants, rows: Vec::new(), more }
            }
            (What::Compared { wants, more }, StoreReply::Rows { rows, done }) => {
                io.counters.rows_given += rows.len() as u64;
                let more = more || !done;
                Answer::Compared { wants, rows, more }
            }
            (What::Pull { class }, StoreReply::Rows { mut rows, done }) => {
                let last = rows.last().map(|(key, _)| key.clone());
                rows.retain(|(key, _)| cluster.class_of(key.table()) == class);
                io.counters.rows_given += rows.len() as u64;
                let next = last.filter(|_| !done);
                Answer::Pulled { rows, next }
            }
            (What::Holds { items }, StoreReply::Leaves { leaves, .. }) => {
                let held = same(&items, &leaves);
                let lacking = (0..items.len() as u32)
                    .filter(|place| held.binary_search(place).is_err())
                    .collect();
                Answer::Lacking(lacking)
            }
            (What::VoteHints { .. }, StoreReply::Count(1..)) => vote(false, Vec::new()),
            (What::VoteHints { partition, items, is_owner: true }, StoreReply::Count(0)) => {
                let request = rows_of(partition, &items);
                return self.look_up(io, asker, What::VoteRows { items }, request);
            }
            (What::VoteHints { .. }, StoreReply::Count(0)) => vote(true, Vec::new()),
            (What::VoteRows { items }, StoreReply::Rows { rows, .. }) => {
                vote(true, held(&items, &rows, |_, _| true))
            }
            (What::Ended { items }, StoreReply::Rows { rows, .. }) => {
                let has_ended = |key: &_, set: &_| cluster.has_ended(key, set, io.now.wall_us);
                vote(true, held(&items, &rows, has_ended))
            }
            (What::Reap, StoreReply::Dropped(changes)) => {
                io.counters.tombstones_reaped += changes.len() as u64;
                Answer::Reaped
            }
            (What::Survey { table, singles }, StoreReply::Rows { rows, done }) => {
                surveyed(table, singles, rows, done)
            }
            (what, stored) => unreachable!("{stored:?} does not answer {what:?}"),
        };
        reply(io, asker, Ok(answer));
    }
}

/// Returns the indexes of the `items` whose row has the same state hash and satisfies `predicate`.
fn held(
    items: &[(ItemKey, StateHash)],
    rows: &[(ItemKey, SiblingSet)],
    is_wanted: impl Fn(&ItemKey, &SiblingSet) -> bool,
) -> Vec<u32> {
    let rows: BTreeMap<&ItemKey, &SiblingSet> = rows.iter().map(|(key, set)| (key, set)).collect();
    let is_held = |(key, hash): &(ItemKey, StateHash)| {
        let set = rows.get(key);
        set.is_some_and(|set| is_wanted(key, set) && set.hash() == *hash)
    };
    let places = items.iter().zip(0u32..);
    places.filter(|(item, _)| is_held(item)).map(|(_, place)| place).collect()
}

/// Builds the store request that reads the rows of `items`.
fn rows_of(partition: Partition, items: &[(ItemKey, StateHash)]) -> StoreRequest {
    StoreRequest::ReadMany {
        partition,
        keys: items.iter().map(|(key, _)| key.clone()).collect(),
        max_bytes: MAX_BATCH_BYTES,
    }
}

/// Builds the store request that reads the Merkle leaves of all buckets that contain `items`.
fn leaves_of(trees: &Trees, partition: Partition, items: &[(ItemKey, StateHash)]) -> StoreRequest {
    let width = trees.width().max(merkle::MIN_WIDTH);
    let mut buckets: Vec<u32> =
        items.iter().map(|(key, _)| merkle::bucket_of(key, width)).collect();
    buckets.sort_unstable();
    buckets.dedup();
    StoreRequest::Leaves {
        partition,
        buckets,
        width,
        // The buckets also contain other items. An item beyond the limit is reported as missing,
        // which only costs a redundant transfer.
        limit: 8 * MAX_LEAVES,
    }
}

/// Builds a response with the rows of `table` that have siblings, or all of its rows if
/// `include_single_versions` is set.
fn surveyed(
    table: TableId,
    singles: bool,
    mut rows: Vec<(ItemKey, SiblingSet)>,
    done: bool,
) -> Answer {
    let ends = done || rows.iter().any(|(key, _)| key.table() > table);
    let last = rows.last().map(|(key, _)| key.clone());
    rows.retain(|(key, _)| key.table() == table);
    let scanned = rows.len() as u64;
    rows.retain(|(_, set)| singles || set.len() > 1);
    Answer::Surveyed { scanned, rows, next: last.filter(|_| !ends) }
}

fn vote(clean: bool, same: Vec<u32>) -> Answer {
    Answer::Vote { clean, same }
}

fn reply(io: &mut Io<'_>, asker: Asker, answer: Answered) {
    io.answer::<Ask>(asker, answer);
}

fn refusal(error: StoreError) -> Refusal {
    match error {
        StoreError::Overloaded => Refusal::Overloaded,
        error => Refusal::Storage(error),
    }
}

#[cfg(test)]
mod tests;
