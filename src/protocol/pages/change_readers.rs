//! Serves the change feed of eventual tables.
//!
//! Each partition is read from one of its primaries, one node at a time; see
//! [`changes`](crate::changes). The consumer's cursor holds all positions. If a primary is down or
//! no longer has the changes, the read fails over to another primary at their last sync point.
//!
//! Long polling is cheap: all consumers that wait on the same table and primary share one periodic
//! poll.
//!
//! Guarantees: a cursor covers exactly the changes that were delivered. A consumer receives every
//! write since it subscribed, or an error if no primary retains them.

mod owner_questions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::super::catalog::Table;
use super::super::changes::{
    Ask, Asker, Begin, Changes, ChangesAsk, Cursor, Followed, From, MAX_ITEMS, Partitions,
    Question, Reached, Row, Seen, Stretch,
};
use super::super::cluster::owners;
use super::super::effect::{Effect, GuestReply, RequestId};
use super::super::id::{NodeId, Partition, TableId};
use super::super::io::{Io, Job};
use super::super::message::Refusal;
use super::super::repair::change_log::now_us;
use super::super::sabotage::{Variant, broken};
use super::super::trees::Class;
use super::showing::Showing;
use owner_questions::OwnerQuestions;

/// Maximum concurrent change feed consumers per node; more are rejected. A long-polling consumer
/// takes about 1 KB.
pub const MAX_READERS: usize = 16_384;
/// Soft limit on the value bytes in a change feed page.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// Time after which a non-empty page is returned even if more changes are available.
const MAX_PAGE_MS: u64 = 1_000;
/// Time limit for merging the siblings of all items on a page.
const FOLDS_MS: u64 = 5_000;
/// How long to retry primaries that are not ready. A primary enables its change log shortly after
/// it starts or learns of the setting.
const PATIENCE_MS: u64 = 3_000;
/// Delay between retries when no primary is ready.
const AGAIN_MS: u64 = 100;
/// Interval at which peers are polled for changes on behalf of waiting consumers.
const PEEK_MS: u64 = 100;
/// Time after which an unanswered poll is retried.
const PEEK_TIMEOUT_MS: u64 = 2_000;

/// The partitions that a consumer reads from one node.
#[derive(Clone, Debug)]
struct Part {
    node: NodeId,
    partitions: Partitions,
    from: From,
    /// When the consumer was last caught up on these partitions.
    seen: Seen,
    /// Whether the consumer has reached the end of this node's change log.
    done: bool,
}

/// The processing stage of a change feed request.
enum Stage {
    /// A fetch from the first source is in flight or queued.
    Reading,
    /// No primary was available, and the fetch will be retried.
    Pausing,
    Waiting,
    Showing(Showing),
}

struct Reading {
    request: RequestId,
    ask: ChangesAsk,
    table: Arc<Table>,
    since_us: u64,
    /// The sources, in read order.
    parts: VecDeque<Part>,
    /// Primaries that failed or rejected a fetch for this page.
    refused: BTreeSet<NodeId>,
    gone: BTreeSet<NodeId>,
    rows: Vec<Row>,
    bytes: usize,
    stage: Stage,
    /// The time and layout version at which the current fetch started.
    asked: Seen,
    begun_ms: u64,
    /// When the current backoff, long poll or merge times out.
    due_ms: u64,
}

/// The state of polling one node for changes to one table.
#[derive(Default)]
struct Peek {
    said: Option<(u64, Vec<u64>)>,
    is_asked: bool,
    due_ms: u64,
}

/// Tracks the change feed requests that this node is serving.
#[derive(Default)]
pub(crate) struct ChangeReaders {
    by_number: BTreeMap<u64, Reading>,
    asking: OwnerQuestions,
    peeks: BTreeMap<(TableId, NodeId), Peek>,
}

impl ChangeReaders {
    /// Starts building a change feed page, or rejects the request.
    pub fn on_changes(&mut self, io: &mut Io<'_>, request: RequestId, ask: ChangesAsk) {
        let now_ms = io.now.monotonic_ms;
        let table = match io.cluster.table(ask.table) {
            None => Err(Refusal::NoSuchTable),
            Some(_) if self.by_number.len() >= MAX_READERS => Err(Refusal::Overloaded),
            Some(table) => match io.cluster.readiness(now_ms) {
                Ok(()) => Ok(table.clone()),
                Err(why) => Err(Refusal::NotReady(why)),
            },
        };
        let table = match table {
            Ok(table) => table,
            Err(refusal) => return tell(io, request, Err(refusal)),
        };
        let now = now(io);
        let fresh = |from| {
            let ring = io.cluster.reading_ring();
            let partitions = ring.map_or(0, |ring| ring.layout().partitions());
            VecDeque::from([Part {
                // A placeholder, so that the failover logic selects the primaries.
                node: NodeId::NOBODY,
                partitions: (0..partitions).map(Partition).collect(),
                from,
                seen: now,
                done: false,
            }])
        };
        let (since_us, parts) = match &ask.begin {
            Begin::Now => (now.at_us, fresh(From::Now)),
            Begin::Start => (now.at_us, fresh(From::Start)),
            Begin::After(cursor) => {
                let followed = cursor.followed.iter().cloned();
                let parts = followed
                    .map(|followed| Part {
                        node: followed.node,
                        partitions: followed.partitions,
                        from: From::After(followed.reached),
                        seen: followed.seen,
                        done: false,
                    })
                    .collect();
                (cursor.since_us, parts)
            }
        };
        let number = io.next_id();
        let reading = Reading {
            request,
            table,
            since_us,
            parts,
            refused: BTreeSet::new(),
            gone: BTreeSet::new(),
            rows: Vec::new(),
            bytes: 0,
            stage: Stage::Waiting,
            asked: now,
            begun_ms: now_ms,
            due_ms: u64::MAX,
            ask,
        };
        self.by_number.insert(number, reading);
        self.read_on(io, number);
    }

    /// Fetches from the next source, starts a long poll, or completes the page.
    fn read_on(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(reading) = self.by_number.get_mut(&number) else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        // A consumer that starts from now needs a log position from every source first.
        let is_placed = reading.parts.iter().all(|part| part.from != From::Now);
        let is_full = reading.rows.len() >= reading.ask.limit as usize && is_placed
            || reading.bytes >= MAX_PAGE_BYTES
            || !reading.rows.is_empty() && now_ms >= reading.begun_ms + MAX_PAGE_MS;
        let all_done = reading.parts.iter().all(|part| part.done);
        if all_done && reading.rows.is_empty() && reading.ask.wait_ms > 0 && reading.ask.limit > 0 {
            let over_ms = reading.begun_ms + reading.ask.wait_ms;
            if now_ms < over_ms {
                reading.due_ms = over_ms;
                reading.stage = Stage::Waiting;
                return;
            }
        }
        if is_full || all_done {
            return self.show(io, number);
        }
        while reading.parts.front().is_some_and(|part| part.done) {
            reading.parts.rotate_left(1);
        }
        let class = io.cluster.class_of(reading.ask.table);
        if let Err(refusal) = reading.settle_first(io, class) {
            if is_placed && !reading.rows.is_empty() {
                // Return the changes fetched so far. The next page retries the failed source.
                return self.show(io, number);
            }
            let is_time = now_ms < reading.begun_ms + PATIENCE_MS && !io.draining;
            if refusal == Refusal::ChangesGone || !is_time {
                return self.finish(io, number, Err(refusal));
            }
            reading.refused.clear();
            reading.stage = Stage::Pausing;
            reading.due_ms = now_ms + AGAIN_MS;
            return;
        }
        let Some(part) = reading.parts.front() else {
            return self.show(io, number);
        };
        reading.asked = now(io);
        let kept_ms = reading.table.definition.changes.unwrap_or_default();
        let Some(is_recent) = part.seen.is_recent(reading.asked, kept_ms) else {
            return self.finish(io, number, Err(Refusal::ChangesGone));
        };
        let wanted = reading.ask.limit.clamp(1, MAX_ITEMS) as usize;
        let ask = Ask {
            table: reading.ask.table,
            partitions: part.partitions.clone(),
            from: part.from.clone(),
            since_us: reading.since_us,
            is_recent,
            limit: wanted.saturating_sub(reading.rows.len()).max(1) as u32,
        };
        let node = part.node;
        reading.stage = Stage::Reading;
        reading.due_ms = u64::MAX;
        self.asking.ask(io, number, node, ask);
    }

    /// Resumes queued consumers while there is capacity for more fetches.
    fn go_on(&mut self, io: &mut Io<'_>) {
        while let Some(number) = self.asking.next() {
            self.read_on(io, number);
        }
    }

    /// Delivers a primary's response to all consumers that share the fetch.
    pub fn on_answer(
        &mut self,
        io: &mut Io<'_>,
        question: u64,
        from: NodeId,
        answer: Result<Stretch, Refusal>,
    ) {
        let bytes = answer.as_ref().map_or(0, |stretch| {
            let rows = stretch.rows.iter();
            rows.map(|row| row.set.room_bytes()).sum()
        });
        let Some((readers, since_us)) = self.asking.take(question, bytes) else {
            return;
        };
        for (place, number) in readers.into_iter().enumerate() {
            if let Some(reading) = self.by_number.get_mut(&number) {
                match &answer {
                    // This consumer subscribed later than the one that started the fetch, so its
                    // own fetch may succeed.
                    Err(Refusal::ChangesGone) if reading.since_us != since_us => {}
                    Err(refusal) => reading.refuse(from, refusal),
                    Ok(stretch) => reading.take(stretch.clone(), place == 0),
                }
                self.read_on(io, number);
            }
        }
        self.go_on(io);
    }

    /// Fails over all consumers of a fetch that will get no response.
    pub fn on_lost(&mut self, io: &mut Io<'_>, question: u64, node: NodeId) {
        let readers = self.asking.take(question, 0);
        for number in readers.into_iter().flat_map(|(readers, _)| readers) {
            if let Some(reading) = self.by_number.get_mut(&number) {
                reading.refused.insert(node);
                self.read_on(io, number);
            }
        }
        self.go_on(io);
    }

    /// Starts rendering the fetched rows, merging siblings where needed.
    fn show(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(reading) = self.by_number.get_mut(&number) else {
            return;
        };
        let mut showing = Showing::default();
        for Row { key, state, set } in std::mem::take(&mut reading.rows) {
            showing.add(io, &reading.table, (key, state, set), false);
        }
        reading.stage = Stage::Showing(showing);
        reading.due_ms = io.now.monotonic_ms + FOLDS_MS;
        self.fold(io, number);
    }

    /// Submits the next merges, or responds to the consumer once all are done.
    fn fold(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(reading) = self.by_number.get_mut(&number) else {
            return;
        };
        let Stage::Showing(showing) = &mut reading.stage else {
            return;
        };
        if showing.fold(io, |place| Job::ChangeGuest(number, place)) {
            let changes = Changes {
                items: showing.take(),
                more: reading.parts.iter().any(|part| !part.done),
                cursor: reading.cursor(),
            };
            self.finish(io, number, Ok(changes));
        }
    }

    /// Handles the merge result for one item of a page.
    pub fn on_guest(&mut self, io: &mut Io<'_>, number: u64, place: usize, reply: GuestReply) {
        if let Some(reading) = self.by_number.get_mut(&number)
            && let Stage::Showing(showing) = &mut reading.stage
        {
            showing.on_guest(io, &reading.table, place, reply);
            self.fold(io, number);
        }
    }

    fn finish(&mut self, io: &mut Io<'_>, number: u64, changes: Result<Changes, Refusal>) {
        if let Some(reading) = self.by_number.remove(&number) {
            tell(io, reading.request, changes);
        }
    }

    /// Handles timeouts and retries, and polls for changes on behalf of waiting consumers.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if self.by_number.is_empty() {
            self.peeks.clear();
            return;
        }
        if io.draining {
            // End long polls early, so that consumers reconnect to another node.
            let waiting = self.by_number.values_mut();
            let waiting = waiting.filter(|reading| matches!(reading.stage, Stage::Waiting));
            waiting.for_each(|reading| reading.due_ms = 0);
        }
        for (question, node) in self.asking.overdue(io) {
            self.on_lost(io, question, node);
        }
        let now_ms = io.now.monotonic_ms;
        let due = self.by_number.iter().filter(|(_, reading)| now_ms >= reading.due_ms);
        let due: Vec<u64> = due.map(|(number, _)| *number).collect();
        for number in due {
            let Some(reading) = self.by_number.get_mut(&number) else {
                continue;
            };
            match &mut reading.stage {
                Stage::Reading => {}
                Stage::Pausing => self.read_on(io, number),
                Stage::Waiting => self.show(io, number),
                Stage::Showing(showing) => {
                    showing.give_up(io, &reading.table);
                    self.fold(io, number);
                }
            }
        }
        self.peek(io);
    }

    /// Polls the source nodes of all waiting consumers for new changes.
    fn peek(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let waiting = self.by_number.values();
        let waiting = waiting.filter(|reading| matches!(reading.stage, Stage::Waiting));
        let wanted: BTreeSet<(TableId, NodeId)> = waiting
            .flat_map(|reading| {
                let nodes = reading.parts.iter().map(|part| part.node);
                nodes.map(|node| (reading.ask.table, node))
            })
            .collect();
        self.peeks.retain(|of, _| wanted.contains(of));
        for (table, node) in wanted {
            let peek = self.peeks.entry((table, node)).or_default();
            if now_ms < peek.due_ms {
                continue;
            }
            if peek.is_asked || !(node == io.me || io.cluster.is_up(node)) {
                // The node is unresponsive. Wake its consumers so that they fail over.
                peek.is_asked = false;
                self.wake(io, table, node);
                continue;
            }
            peek.is_asked = true;
            peek.due_ms = now_ms + PEEK_TIMEOUT_MS;
            io.question(node, Asker::Peek(table), Question::Peek(table));
        }
    }

    /// Wakes the waiting consumers if the polled log position changed or the poll failed.
    pub fn on_peeked(
        &mut self,
        io: &mut Io<'_>,
        table: TableId,
        node: NodeId,
        answer: Result<Stretch, Refusal>,
    ) {
        let Some(peek) = self.peeks.get_mut(&(table, node)) else {
            return;
        };
        peek.is_asked = false;
        // The local change log is cheap enough to poll on every tick.
        let pause_ms = if node == io.me { 0 } else { PEEK_MS };
        peek.due_ms = io.now.monotonic_ms + pause_ms;
        let says = answer.ok().map(|answer| (answer.reached.log, answer.reached.after));
        // The first response also wakes consumers, since a change may have followed their last
        // fetch.
        if says.is_none() || peek.said != says {
            peek.said = says;
            self.wake(io, table, node);
        }
    }

    /// Restarts the fetch for all consumers that wait for this table on this node.
    fn wake(&mut self, io: &mut Io<'_>, table: TableId, node: NodeId) {
        let waits = |reading: &Reading| {
            let mut parts = reading.parts.iter();
            let is_at_it = reading.ask.table == table && parts.any(|part| part.node == node);
            matches!(reading.stage, Stage::Waiting) && is_at_it
        };
        let found = self.by_number.iter().filter(|(_, reading)| waits(reading));
        let numbers: Vec<u64> = found.map(|(number, _)| *number).collect();
        for number in numbers {
            if let Some(reading) = self.by_number.get_mut(&number) {
                reading.refused.clear();
                reading.gone.clear();
                for part in &mut reading.parts {
                    part.done &= part.node != node;
                }
            }
            self.read_on(io, number);
        }
    }
}

impl Reading {
    /// Adds a fetched batch to the page. If another consumer started the fetch, it may predate this
    /// request, so the source is not marked as done.
    fn take(&mut self, stretch: Stretch, is_own: bool) {
        for row in stretch.rows {
            self.bytes += row.set.room_bytes();
            self.rows.push(row);
        }
        if let Some(part) = self.parts.front_mut() {
            // A consumer that starts from now is caught up by definition.
            part.done = stretch.done && is_own || part.from == From::Now;
            if part.done {
                part.seen = self.asked;
            }
            part.from = From::After(stretch.reached);
        }
    }

    /// Records that a primary rejected the fetch.
    fn refuse(&mut self, node: NodeId, why: &Refusal) {
        let goes_on = |part: &Part| matches!(part.from, From::After(_));
        // Without a position there is no cursor to expire: the primary has just not enabled its
        // change log yet.
        if *why == Refusal::ChangesGone && self.parts.front().is_some_and(goes_on) {
            self.gone.insert(node);
        }
        self.refused.insert(node);
    }

    /// Builds the cursor for the consumer's next page.
    fn cursor(&self) -> Cursor {
        let mut followed: Vec<Followed> = Vec::new();
        for part in &self.parts {
            let reached = match &part.from {
                From::After(reached) => reached,
                // The default position matches no log, so the primary starts from its oldest
                // change.
                From::Start | From::Now => &Reached::default(),
            };
            let same = followed.iter_mut().find(|other| {
                other.node == part.node && part.done && {
                    let is_one_log = other.reached.log == reached.log;
                    is_one_log && other.reached.after.len() == reached.after.len()
                }
            });
            match same {
                // Combine sources on the same log, keeping the earlier position.
                Some(other) => {
                    other.seen = other.seen.min(part.seen);
                    let all = other.partitions.iter().chain(part.partitions.iter());
                    other.partitions = all.collect();
                    let places = other.reached.after.iter_mut().zip(&reached.after);
                    places.for_each(|(one, other)| *one = (*one).min(*other));
                }
                None => followed.push(Followed {
                    node: part.node,
                    partitions: part.partitions.clone(),
                    reached: reached.clone(),
                    seen: part.seen,
                }),
            }
        }
        Cursor { since_us: self.since_us, followed }
    }

    /// Ensures that the first source is a live primary of its partitions, and otherwise reassigns
    /// them to other primaries.
    fn settle_first(&mut self, io: &Io<'_>, class: Class) -> Result<(), Refusal> {
        let Some(ring) = io.cluster.reading_ring() else {
            return Err(Refusal::NotReady("no layout is known yet".to_owned()));
        };
        let Some(part) = self.parts.front() else {
            return Ok(());
        };
        let now_ms = io.now.monotonic_ms;
        let is_there = |node: NodeId| {
            let answers = node == io.me || !io.cluster.is_silent(node, now_ms);
            answers && !self.refused.contains(&node)
        };
        let owns = |partition| owners(ring, partition, class).contains(&part.node);
        if is_there(part.node) && part.partitions.iter().all(owns) {
            return Ok(());
        }
        let mut by_node: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
        for partition in part.partitions.iter() {
            let owners = owners(ring, partition, class);
            let stays = owners.contains(&part.node) && is_there(part.node);
            // Prefer this node, then the next primary by id. Each consumer then uses few nodes, and
            // the load spreads across all primaries.
            let next = owners.iter().copied().filter(|node| is_there(*node));
            let next = next.min_by_key(|node| node.0.wrapping_sub(io.me.0));
            match next.filter(|_| !stays).or(stays.then_some(part.node)) {
                Some(node) => by_node.entry(node).or_default().push(partition),
                None if owners.iter().all(|node| self.gone.contains(node)) => {
                    return Err(Refusal::ChangesGone);
                }
                None => {
                    return Err(Refusal::NotReady(
                        "no node that keeps the table's changes answers; try again".to_owned(),
                    ));
                }
            }
        }
        let from = match &part.from {
            From::After(_) if broken(Variant::FeedStartsOver) => From::Start,
            from => from.clone(),
        };
        let seen = part.seen;
        self.parts.pop_front();
        for (node, partitions) in by_node {
            self.parts.push_front(Part {
                node,
                partitions: partitions.into_iter().collect(),
                from: from.clone(),
                seen,
                done: false,
            });
        }
        Ok(())
    }
}

/// Returns the cluster time and the version of the layout that reads use.
fn now(io: &Io<'_>) -> Seen {
    let ring = io.cluster.reading_ring();
    Seen { at_us: now_us(io), layout: ring.map_or(0, |ring| ring.layout().version()) }
}

fn tell(io: &mut Io<'_>, request: RequestId, changes: Result<Changes, Refusal>) {
    io.effects.push(Effect::Changes { request, changes });
}
