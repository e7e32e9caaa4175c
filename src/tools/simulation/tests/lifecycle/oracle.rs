//! Evaluates reads by the rules in `docs/ttl.md`. It knows which events each one has seen, and nothing
//! of rows, contexts or incarnations.
//!
//! 1. What a read has reported as deleted or expired never returns, unless a concurrent write wins.
//! 2. A write that follows a deletion or expiry starts a new item. Concurrent creations merge.
//! 3. Of concurrent changes of the TTL, the later expiry wins. A write that keeps the TTL is no change.
//! 4. One wrong clock changes nothing, so the oracle has only the true time.

use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_protocol::message::Rejection;

use super::sites::TableKind;
use super::{Request, Violation};

/// A set of events, with one bit for each index.
pub type EventSet = u16;
/// The contents of an item: one bit for each request that has added to it.
pub type Elements = u8;

/// What a read has returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Item {
    pub elements: Elements,
    pub expires_at_us: u64,
}

/// A request, and the read before it.
pub struct Attempt {
    pub request: Request,
    pub element: usize,
    pub read: Option<Item>,
    pub at_us: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Write {
        /// The item at its site afterwards.
        item: Item,
        /// The writes whose expiry it has: itself, unless it keeps the TTL of an item.
        changes: EventSet,
        creates: bool,
        /// False for a creation that only keeps the TTL. The PUT of a plain value always sets one.
        sets_ttl: bool,
    },
    /// Deletes these elements.
    Delete(Elements),
    /// A site has acted on an expiry: it has removed the item, or is about to create it again.
    Expiry,
}

#[derive(Clone, Copy)]
struct Event {
    action: Action,
    /// The events that its site had seen.
    past: EventSet,
    at_us: u64,
    /// The number of the item, among those that have had the key.
    generation: u8,
}

/// The events of one history.
#[derive(Clone, Default)]
pub struct Oracle {
    events: Vec<Event>,
}

fn contains(set: EventSet, index: usize) -> bool {
    set >> index & 1 == 1
}

impl Event {
    fn item(&self) -> Option<Item> {
        if let Action::Write { item, .. } = self.action { Some(item) } else { None }
    }

    fn changes(&self) -> EventSet {
        if let Action::Write { changes, .. } = self.action { changes } else { 0 }
    }

    /// Returns whether this event ends a concurrent `write`.
    fn ends(&self, write: &Event, kind: TableKind) -> bool {
        match self.action {
            Action::Delete(_) if kind == TableKind::Lww => self.at_us > write.at_us,
            Action::Delete(_) => {
                kind == TableKind::DeleteWins && write.generation <= self.generation
            }
            // The write has only kept a TTL that has ended.
            Action::Expiry => write.changes() & !self.past == 0,
            // The write's item had expired before this one was created.
            Action::Write { creates, .. } => {
                creates && write.item().is_some_and(|item| item.expires_at_us <= self.at_us)
            }
        }
    }
}

impl Oracle {
    fn select(&self, set: EventSet) -> impl Iterator<Item = (usize, &Event)> + Clone {
        self.events.iter().enumerate().filter(move |(index, _)| contains(set, *index))
    }

    /// Appends an event, and returns what its site has seen afterwards.
    fn push(&mut self, event: Event) -> EventSet {
        self.events.push(event);
        event.past | 1 << (self.events.len() - 1)
    }

    /// Returns the writes that no later event has replaced, and no concurrent one has ended.
    fn live_writes(&self, kind: TableKind, known: EventSet) -> EventSet {
        let is_live = |(index, write): &(usize, &Event)| {
            let mut others = self.select(known & !write.past & !(1 << index));
            // A creation follows a delete if it follows the expiry of a later item.
            let follows = |other: usize| {
                self.select(known).any(|(_, it)| contains(it.past, other) && write.ends(it, kind))
            };
            let is_ended_by = |(other, event): (usize, &Event)| {
                contains(event.past, *index)
                    || event.ends(write, kind)
                        && !(matches!(event.action, Action::Delete(_))
                            && kind == TableKind::DeleteWins
                            && follows(other))
            };
            write.item().is_some() && !others.any(is_ended_by)
        };
        self.select(known).filter(is_live).map(|(index, _)| 1 << index).sum()
    }

    /// Omits the edits of a document's predecessors, with which it does not merge.
    fn current_generation(
        &self,
        kind: TableKind,
        writes: EventSet,
    ) -> impl Iterator<Item = (usize, &Event)> {
        let generation = if kind.has_documents() { self.generation(writes) } else { 0 };
        self.select(writes).filter(move |(_, write)| write.generation >= generation)
    }

    /// Returns the changes of the TTL that these writes have, and no other one has replaced.
    fn current_changes(&self, kind: TableKind, writes: EventSet) -> EventSet {
        let changes =
            self.current_generation(kind, writes).fold(0, |all, (_, write)| all | write.changes());
        if kind == TableKind::Lww {
            return changes.checked_ilog2().map_or(0, |newest| 1 << newest);
        }
        self.select(changes).fold(changes, |current, (_, change)| current & !change.past)
    }

    fn expiry_us(&self, kind: TableKind, writes: EventSet) -> Option<u64> {
        let changes = self.select(self.current_changes(kind, writes));
        let times = changes.map(|(_, change)| match change.action {
            Action::Write { item, sets_ttl: true, .. } => Some(item.expires_at_us),
            _ => None,
        });
        times.max().map(|at_us| at_us.unwrap_or(NEVER_EXPIRES_US))
    }

    fn generation(&self, known: EventSet) -> u8 {
        self.select(known).map(|(_, event)| event.generation).max().unwrap_or(0)
    }

    /// Records that a site has acted on the item's absence. Returns what it has seen afterwards.
    pub fn on_removal(&mut self, kind: TableKind, known: EventSet, at_us: u64) -> EventSet {
        if self.live_writes(kind, known) == 0 {
            return known;
        }
        self.push(Event {
            action: Action::Expiry,
            past: known,
            at_us,
            generation: self.generation(known),
        })
    }

    /// Evaluates and records a request. Returns what its site has seen afterwards.
    pub fn on_request(
        &mut self,
        kind: TableKind,
        known: EventSet,
        Attempt { request, element, read, at_us }: Attempt,
        outcome: Result<(), Rejection>,
    ) -> Result<EventSet, Violation> {
        let must_fail =
            request == Request::Patch && kind == TableKind::DeleteWins && read.is_none();
        let requested_us = match (outcome, request) {
            (Err(Rejection::ItemDeleted), _) if must_fail => return Ok(known),
            (Err(rejection), _) => {
                return Err(format!("a valid request has failed: {rejection:?}"));
            }
            _ if must_fail => {
                return Err("rule 1: a patch creates an item although deletes win".to_owned());
            }
            (_, Request::Delete) => {
                let item = read.expect("a client deletes what it has read");
                let (action, generation) = (Action::Delete(item.elements), self.generation(known));
                return Ok(self.push(Event { action, past: known, at_us, generation }));
            }
            (_, Request::Patch) => None,
            (_, Request::Write(ttl)) => ttl.expiry_us(at_us),
        };
        let creates = read.is_none();
        let past = if creates { self.on_removal(kind, known, at_us) } else { known };
        let old = read.unwrap_or(Item { elements: 0, expires_at_us: NEVER_EXPIRES_US });
        let item = Item {
            elements: old.elements | 1 << element,
            expires_at_us: requested_us.unwrap_or(old.expires_at_us),
        };
        let changes = match requested_us {
            None if !creates => self.current_changes(kind, self.live_writes(kind, known)),
            _ => 1 << self.events.len(),
        };
        let generation = self.generation(known) + u8::from(creates && known != 0);
        Ok(self.push(Event {
            action: Action::Write {
                item,
                changes,
                creates,
                sets_ttl: requested_us.is_some() || kind.has_plain_values(),
            },
            past,
            at_us,
            generation,
        }))
    }

    /// Returns the elements that an item with these live writes must have, and those that it may have.
    fn contents(&self, kind: TableKind, known: EventSet, live: EventSet) -> (Elements, Elements) {
        let elements = |(_, write): (usize, &Event)| write.item().map_or(0, |item| item.elements);
        if kind == TableKind::Lww {
            let newest = self.select(live).map(elements).last().unwrap_or(0);
            return (newest, newest);
        }
        let all = self.current_generation(kind, live).map(elements).fold(0, |all, it| all | it);
        // A delete may also remove what its site had seen expire.
        let (mut deleted, mut seen) = (0, 0);
        for (_, event) in self.select(known) {
            if let Action::Delete(read) = event.action {
                deleted |= read;
                seen |= self.select(event.past).map(elements).fold(0, |all, it| all | it);
            }
        }
        // In the other tables, a write that wins over a delete keeps the whole item.
        let is_delete_exact =
            matches!(kind, TableKind::OrSet | TableKind::OrCart | TableKind::Counter);
        (all & !seen, if is_delete_exact { all & !deleted } else { all })
    }

    /// Evaluates a read at `now_us` of a site that has seen the events `known`.
    pub fn check(
        &self,
        kind: TableKind,
        known: EventSet,
        now_us: u64,
        read: Option<Item>,
    ) -> Result<(), Violation> {
        let live = self.live_writes(kind, known);
        let expiry_us = self.expiry_us(kind, live).filter(|at_us| *at_us > now_us);
        let (required, allowed) = self.contents(kind, known, live);
        let violation = match (read, expiry_us) {
            (None, None) => return Ok(()),
            (Some(_), None) => "rule 1: a deleted or expired item returns",
            (None, Some(_)) => "rule 3: an item is lost before its expiry",
            (Some(item), _) if item.elements & !allowed != 0 => "rule 1: old contents return",
            (Some(item), _) if required & !item.elements != 0 => "rule 2: a write is lost",
            (Some(item), Some(at_us)) if item.expires_at_us != at_us => {
                "rule 3: the expiry is wrong"
            }
            (Some(_), Some(_)) => return Ok(()),
        };
        Err(violation.to_owned())
    }
}
