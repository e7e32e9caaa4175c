//! Serves readers of changes: clients that ask this node which items of a table changed.
//!
//! The node reads each partition from one of its owners, and asks the owners one after the other;
//! see [`changes`](crate::changes). The reader's cursor holds the place from which to go on. When
//! an owner is away or cannot go on, the node reads from another one, from the place where both
//! were known to be the same.
//!
//! A waiting reader costs little: for all readers that wait for a table at one owner, this node
//! asks that owner regularly whether anything changed.
//!
//! Promises: a cursor covers exactly what the reader got; the reader gets what was written since it
//! began from some owner that has it, or it hears that no owner keeps it any more.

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

/// How many readers a node serves at a time, including those that wait: each takes about a kilobyte
/// while it waits. The node refuses any further reader.
pub const MAX_READERS: usize = 16_384;
/// About how many bytes of values a page of changes holds.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// How long the node goes on with a page that has some items while there are more.
const MAX_PAGE_MS: u64 = 1_000;
/// How long a page's modules may take.
const FOLDS_MS: u64 = 5_000;
/// How long the node goes on asking owners that cannot answer yet: an owner begins to keep a
/// table's changes a moment after it learns of the setting, or after it starts.
const PATIENCE_MS: u64 = 3_000;
/// How often it asks them.
const AGAIN_MS: u64 = 100;
/// How often the node asks other nodes whether a table has changed for which readers wait.
const PEEK_MS: u64 = 100;
/// How long such an answer may take before the node asks again.
const PEEK_TIMEOUT_MS: u64 = 2_000;

/// The partitions that a reader reads from one node.
#[derive(Clone, Debug)]
struct Part {
    node: NodeId,
    partitions: Partitions,
    from: From,
    /// When the reader had last read everything that there was.
    seen: Seen,
    /// Whether the reader has read everything that there is.
    done: bool,
}

/// What a reader is doing.
enum Stage {
    /// The node has asked an owner for the first part, or the reader waits for its turn.
    Reading,
    /// No owner could answer: the node asks again after a pause.
    Pausing,
    Waiting,
    Showing(Showing),
}

struct Reading {
    request: RequestId,
    ask: ChangesAsk,
    table: Arc<Table>,
    since_us: u64,
    /// In the order in which they are read.
    parts: VecDeque<Part>,
    /// The owners that did not answer for this page, and those that said that they lack what
    /// follows.
    refused: BTreeSet<NodeId>,
    gone: BTreeSet<NodeId>,
    rows: Vec<Row>,
    bytes: usize,
    stage: Stage,
    /// When the owner was asked from which the reader reads.
    asked: Seen,
    begun_ms: u64,
    /// When the answer is overdue, or the wait is over.
    due_ms: u64,
}

/// What a node last answered about a table for which readers wait.
#[derive(Default)]
struct Peek {
    said: Option<(u64, Vec<u64>)>,
    is_asked: bool,
    due_ms: u64,
}

/// The readers that follow changes through this node.
#[derive(Default)]
pub(crate) struct ChangeReaders {
    by_number: BTreeMap<u64, Reading>,
    asking: OwnerQuestions,
    peeks: BTreeMap<(TableId, NodeId), Peek>,
}

impl ChangeReaders {
    /// The shell asks for changes.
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
                // The owners are chosen in the same way as when a node cannot go on.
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

    /// Asks the next owner, or ends the page.
    fn read_on(&mut self, io: &mut Io<'_>, number: u64) {
        let Some(reading) = self.by_number.get_mut(&number) else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        // A reader that begins with further changes needs a place from an owner.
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
                // The reader gets what has arrived, and its next page asks for the rest.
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

    /// Lets the readers ask whose turns have come.
    fn go_on(&mut self, io: &mut Io<'_>) {
        while let Some(number) = self.asking.next() {
            self.read_on(io, number);
        }
    }

    /// An owner has answered a question.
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
                    // This reader began at another time than the one that asked, and may need less.
                    Err(Refusal::ChangesGone) if reading.since_us != since_us => {}
                    Err(refusal) => reading.refuse(from, refusal),
                    Ok(stretch) => reading.take(stretch.clone(), place == 0),
                }
                self.read_on(io, number);
            }
        }
        self.go_on(io);
    }

    /// An owner will not answer a question.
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

    /// The page is read: a module folds the items that need it.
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

    /// Has the next items folded, or answers the reader when all are.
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

    /// A module has folded an item.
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

    /// Ends pages that take too long, and checks whether there are changes for the readers that
    /// wait.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        if self.by_number.is_empty() {
            self.peeks.clear();
            return;
        }
        if io.draining {
            // The readers that wait go on at another node.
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

    /// Asks the nodes from which waiting readers read whether their tables have changed.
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
                // Other owners have what this one had.
                peek.is_asked = false;
                self.wake(io, table, node);
                continue;
            }
            peek.is_asked = true;
            peek.due_ms = now_ms + PEEK_TIMEOUT_MS;
            io.question(node, Asker::Peek(table), Question::Peek(table));
        }
    }

    /// A node answers how many changes a table has had there.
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
        // This node's own log can be asked at every tick.
        let pause_ms = if node == io.me { 0 } else { PEEK_MS };
        peek.due_ms = io.now.monotonic_ms + pause_ms;
        let says = answer.ok().map(|answer| (answer.reached.log, answer.reached.after));
        // With the first answer, something may have changed since a reader's last look.
        if says.is_none() || peek.said != says {
            peek.said = says;
            self.wake(io, table, node);
        }
    }

    /// The readers that wait for a table at this node look again.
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
    /// Takes an owner's answer. If another reader asked for it (`is_own` is false), the answer may
    /// be older than this reader's request, so there may be more.
    fn take(&mut self, stretch: Stretch, is_own: bool) {
        for row in stretch.rows {
            self.bytes += row.set.room_bytes();
            self.rows.push(row);
        }
        if let Some(part) = self.parts.front_mut() {
            // A reader that begins with further changes has read everything so far.
            part.done = stretch.done && is_own || part.from == From::Now;
            if part.done {
                part.seen = self.asked;
            }
            part.from = From::After(stretch.reached);
        }
    }

    /// An owner did not answer with changes.
    fn refuse(&mut self, node: NodeId, why: &Refusal) {
        let goes_on = |part: &Part| matches!(part.from, From::After(_));
        // A reader without a place cannot be too late: this owner does not keep changes yet.
        if *why == Refusal::ChangesGone && self.parts.front().is_some_and(goes_on) {
            self.gone.insert(node);
        }
        self.refused.insert(node);
    }

    /// The reader's cursor.
    fn cursor(&self) -> Cursor {
        let mut followed: Vec<Followed> = Vec::new();
        for part in &self.parts {
            let reached = match &part.from {
                From::After(reached) => reached,
                // The place is in no node's log: the owner that is asked begins with the oldest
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
                // The reader has read everything in both, at different times.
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

    /// Makes sure that the first part is read from a live owner of its partitions, if necessary
    /// from another node than before.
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
            // Chooses this node, or the first owner that follows it by id. So a reader needs few
            // nodes, and the readers of all nodes together use every owner.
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

/// The time, and the version of the layout by which owners are chosen.
fn now(io: &Io<'_>) -> Seen {
    let ring = io.cluster.reading_ring();
    Seen { at_us: now_us(io), layout: ring.map_or(0, |ring| ring.layout().version()) }
}

fn tell(io: &mut Io<'_>, request: RequestId, changes: Result<Changes, Refusal>) {
    io.effects.push(Effect::Changes { request, changes });
}
