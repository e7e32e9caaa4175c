//! The state of a cart: what is in it, and what has been seen.
//!
//! Promises: one state has one encoding, and [`State::decode`] takes any bytes
//! at all, to refuse them with a text unless they are exactly what
//! [`State::encode`] makes of some state. [`State::join`] is commutative,
//! associative and idempotent on all of these, and its result is one of them.
//!
//! # The set without tombstones
//!
//! This is the optimised OR-set (Bieniusa et al., 2012). Every addition is named
//! by the dot of its operation. The state holds the additions that live, and the
//! causal context: which dots it has seen. An addition that is seen and not held
//! was removed, so nothing else need say so. Of two states, the join keeps what
//! both hold, and what one holds and the other has not seen.
//!
//! # Why the context is a version vector
//!
//! In general a context is a set of dots, with gaps. Here it is one number for
//! each actor: its newest dot. This is enough because an actor's states grow one
//! out of the other:
//!
//! - an actor is one node's, for one item, in one epoch, and its counters only
//!   rise;
//! - that node applies an operation to its own copy of the item, and stores the
//!   result only if the copy is still the one that it read. So the state made
//!   under dot (a, 7) contains everything of the state made under (a, 5): what
//!   it lacks of that, somebody removed who had seen it;
//! - a node that has lost its copy, or may have, mints under a fresh epoch, which
//!   is another actor.
//!
//! So "I have seen (a, 7)" implies "I have seen all there is of a up to 7", the
//! sets are always prefixes, and gaps stand for nothing: counters that the store
//! spent elsewhere (on a fold, on a plain put) name no addition. A deletion of
//! the whole item leaves no state, and the actor's next operation starts from an
//! empty one, under a higher counter. What that does not hold is just what the
//! deletion saw at this node, so the implication survives.
//!
//! # Why an actor's additions to an item are a short list
//!
//! A removal elsewhere may have seen some of an actor's additions and not the
//! later ones, and must remove just these, so they are kept apart: the newest
//! [`MAX_ADDITIONS`] of each actor to each item. Older ones are summed under the
//! newer dot of the two. That errs on one side only: a removal that saw the older
//! and not the newer of two that were summed no longer removes the older. It
//! takes a removal made more than `MAX_ADDITIONS - 1` additions of one actor ago
//! that arrives only now; it never removes what it did not see. In exchange a
//! state is bounded by items × actors, however many operations made it.
//!
//! # Additions that are sent again
//!
//! Two nodes may have carried out one addition that had not heard of each other. Both know its
//! name ([`kinfold_reconciler::names`]), the dot that it lives under and how much it added, so
//! the view counts it once, and all but the lowest actor take theirs out of their own steps before
//! they forget it. Where somebody removed one of the two, the other one goes, too, unless
//! it was summed with others: then it stays, as above.
//!
//! # Layout
//!
//! ```text
//! ┌─────────┬────────┬─ each actor, ascending ───┬────────┬─ each item, ascending ──┐
//! │ version │ actors │ length │ actor │ newest   │ items  │ length │ UTF-8 │ entries │
//! │ 01      │ varint │ varint │ bytes │ varint   │ varint │ varint │ name  │         │
//! └─────────┴────────┴───────────────────────────┴────────┴─────────────────────────┘
//! entries: │ count │, then for each actor that has one, ascending:
//!          │ place of the actor │ 2 × additions + (1 if there is a setting) │
//!          │ setting: dot, quantity │ additions: dot (less the one before), quantity │
//! ```
//!
//! An actor's names stand behind it, as if they were one more actor. All numbers are varints, all lists strictly ascending, no quantity is zero,
//! no entry and no item empty, and no dot above its actor's newest.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use kinfold_reconciler::Event;
use kinfold_reconciler::names::Names;
use kinfold_reconciler::varint::{self, Fault, Reader};

/// The additions of one actor to one item that are kept apart. Eight is more
/// than one node takes for one item of a cart while another is cut off from it,
/// but for machines gone wild; each costs three bytes or so.
pub const MAX_ADDITIONS: usize = 8;

const VERSION: u8 = 1;

/// A cart. Names and actors are borrowed from the bytes that were decoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State<'a> {
    /// The causal context: the newest counter seen of each actor.
    seen: BTreeMap<&'a [u8], u64>,
    /// What lives, by item and actor. No item is without an entry.
    items: BTreeMap<&'a str, Entries<'a>>,
    dedup_log: Names<'a>,
}

type Entries<'a> = BTreeMap<&'a [u8], Entry>;

/// What one actor did to one item and nobody removed. Never empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Entry {
    /// A quantity that was set; older than all the additions, because setting
    /// replaces what it saw, and an actor sees all its own.
    set: Option<Contribution>,
    /// Quantities that were added since, oldest first.
    added: Vec<Contribution>,
}

/// A quantity under the counter of the operation that brought it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Contribution {
    counter: u64,
    quantity: u64,
}

impl<'a> State<'a> {
    /// Takes note of an operation's dot. An error if it is not a fresh one: the
    /// rest of the cluster would take what happens under it for removed.
    pub fn record_dot(&mut self, actor: &'a [u8], counter: u64) -> Result<(), String> {
        let newest = self.seen.entry(actor).or_default();
        if counter <= *newest {
            return Err(format!(
                "an operation needs a fresh dot: {counter} is not above {newest}, \
                 which its actor has used"
            ));
        }
        *newest = counter;
        Ok(())
    }

    /// As [`State::see`], of an operation that may have a name and adds `amount`. False if the
    /// state knows it already: then nothing is to be done.
    pub fn record_operation(
        &mut self,
        event: &'a Event,
        operation_id: Option<u64>,
        amount: u64,
    ) -> Result<bool, String> {
        if operation_id.is_some_and(|operation_id| self.dedup_log.contains(operation_id)) {
            return Ok(false);
        }
        let (actor, counter) = (&event.dot.actor[..], event.dot.counter);
        self.record_dot(actor, counter)?;
        let duplicates = self.dedup_log.twins();
        // Not before: whoever has removed the one has to be known to have removed the other.
        for record in self.dedup_log.yielded(actor, &duplicates, Some(event.written_at)) {
            self.revert_addition(actor, record.counter, record.amount.unsigned_abs());
        }
        if let Some(operation_id) = operation_id {
            let operation = (operation_id, counter, amount.cast_signed());
            self.dedup_log.note(actor, operation, event.written_at, &duplicates);
        }
        Ok(true)
    }

    /// Takes an amount out of what an actor added under this dot.
    fn revert_addition(&mut self, actor: &[u8], counter: u64, amount: u64) {
        self.items.retain(|_, entries| {
            if let Some(entry) = entries.get_mut(actor) {
                entry.added.retain_mut(|contribution| {
                    if contribution.counter == counter {
                        contribution.quantity = contribution.quantity.saturating_sub(amount);
                    }
                    contribution.quantity > 0
                });
                if entry.is_empty() {
                    entries.remove(actor);
                }
            }
            !entries.is_empty()
        });
    }

    /// Adds `quantity` (not zero) of `item` under a dot that [`State::see`] took.
    pub fn add(
        &mut self,
        item: &'a str,
        quantity: u64,
        actor: &'a [u8],
        counter: u64,
    ) -> Result<(), String> {
        let added = &mut self.items.entry(item).or_default().entry(actor).or_default().added;
        added.push(Contribution { counter, quantity });
        if added.len() > MAX_ADDITIONS {
            let oldest = added.remove(0);
            added[0].quantity = added[0]
                .quantity
                .checked_add(oldest.quantity)
                .ok_or_else(|| format!("there is too much of {item} to add any more"))?;
            self.dedup_log.moved(actor, oldest.counter, added[0].counter);
        }
        Ok(())
    }

    /// Replaces all that is seen of `item` by `quantity` (not zero).
    pub fn set(&mut self, item: &'a str, quantity: u64, actor: &'a [u8], counter: u64) {
        let entry = Entry { set: Some(Contribution { counter, quantity }), added: Vec::new() };
        let entries = self.items.entry(item).or_default();
        entries.clear();
        entries.insert(actor, entry);
    }

    /// Removes all that is seen of `item`.
    pub fn remove(&mut self, item: &str) {
        self.items.remove(item);
    }

    /// Item → quantity: of several settings, which nobody saw together, the
    /// largest; and all the additions on top, each once.
    pub fn quantities(&self) -> BTreeMap<&'a str, u128> {
        let duplicated = self.duplicated_amounts();
        let quantity = |entries: &Entries| {
            let set = entries
                .values()
                .filter_map(|entry| entry.set)
                .map(|contribution| contribution.quantity);
            let mut quantity = u128::from(set.max().unwrap_or(0));
            for (actor, entry) in entries {
                for contribution in &entry.added {
                    let duplicated =
                        duplicated.get(&(*actor, contribution.counter)).copied().unwrap_or(0);
                    quantity += u128::from(contribution.quantity.saturating_sub(duplicated));
                }
            }
            quantity
        };
        let mut quantities = BTreeMap::new();
        quantities.extend(self.items.iter().map(|(&item, entries)| (item, quantity(entries))));
        quantities
    }

    /// How much under each dot others have counted, too.
    fn duplicated_amounts(&self) -> BTreeMap<(&'a [u8], u64), u64> {
        let mut duplicated = BTreeMap::new();
        let duplicates = self.dedup_log.twins();
        if duplicates.is_empty() {
            return duplicated;
        }
        let live_dots = self.live_dots();
        for group in duplicates.values() {
            let dots =
                group.iter().map(|(actor, record)| ((*actor, record.counter), record.amount));
            for (dot, amount) in dots.filter(|(dot, _)| live_dots.contains(dot)).skip(1) {
                *duplicated.entry(dot).or_default() += amount.unsigned_abs();
            }
        }
        duplicated
    }

    /// The dots that something lives under.
    fn live_dots(&self) -> BTreeSet<(&'a [u8], u64)> {
        let mut dots = BTreeSet::new();
        for (actor, entry) in self.items.values().flatten() {
            let contributions = entry.set.iter().chain(&entry.added);
            dots.extend(contributions.map(|contribution| (*actor, contribution.counter)));
        }
        dots
    }

    /// Removes what an operation did at one node if what it did at another one was removed or
    /// replaced. What was summed with others stays.
    fn drop_removed_duplicates(&mut self) {
        let duplicates = self.dedup_log.twins();
        if duplicates.is_empty() {
            return;
        }
        let live_dots = self.live_dots();
        let mut removed = BTreeMap::new();
        for group in duplicates.values() {
            let dots = || group.iter().map(|(actor, record)| (*actor, record.counter));
            if dots().any(|dot| !live_dots.contains(&dot)) {
                let amounts = group.iter().map(|(_, record)| record.amount.unsigned_abs());
                removed.extend(dots().zip(amounts));
            }
        }
        self.items.retain(|_, entries| {
            entries.retain(|actor, entry| {
                let removed_amount =
                    |contribution: &Contribution| removed.get(&(*actor, contribution.counter));
                entry.set = entry.set.filter(|contribution| removed_amount(contribution).is_none());
                entry.added.retain(|contribution| {
                    removed_amount(contribution) != Some(&contribution.quantity)
                });
                !entry.is_empty()
            });
            !entries.is_empty()
        });
    }

    /// The least state that has seen what either has.
    pub fn join(mut self, mut other: State<'a>) -> State<'a> {
        for item in union_of_keys(&self.items, &other.items) {
            let ours = self.items.remove(item).unwrap_or_default();
            let theirs = other.items.remove(item).unwrap_or_default();
            let joined = self.join_entries(ours, &other, theirs);
            if !joined.is_empty() {
                self.items.insert(item, joined);
            }
        }
        let dedup_log = mem::take(&mut other.dedup_log);
        let newest =
            |seen: &BTreeMap<&[u8], u64>, actor: &[u8]| seen.get(actor).copied().unwrap_or(0);
        self.dedup_log
            .join(dedup_log, |actor| (newest(&self.seen, actor), newest(&other.seen, actor)));
        for (actor, counter) in other.seen {
            let newest = self.seen.entry(actor).or_default();
            *newest = counter.max(*newest);
        }
        self.drop_removed_duplicates();
        self
    }

    fn join_entries(
        &self,
        mut ours: Entries<'a>,
        other: &State<'a>,
        mut theirs: Entries<'a>,
    ) -> Entries<'a> {
        let mut joined = BTreeMap::new();
        for actor in union_of_keys(&ours, &theirs) {
            let our_side = (ours.remove(actor).unwrap_or_default(), self.seen_counter(actor));
            let their_side = (theirs.remove(actor).unwrap_or_default(), other.seen_counter(actor));
            let (ahead, behind) = if our_side.1 >= their_side.1 {
                (our_side, their_side)
            } else {
                (their_side, our_side)
            };
            let entry = ahead.0.join_older(&behind.0, behind.1, ahead.1);
            if !entry.is_empty() {
                joined.insert(actor, entry);
            }
        }
        joined
    }

    fn seen_counter(&self, actor: &[u8]) -> u64 {
        self.seen.get(actor).copied().unwrap_or(0)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        let actor_indexes = self.dedup_log.put_actors(&self.seen, &mut out);
        varint::put(&mut out, self.items.len() as u64);
        for (item, entries) in &self.items {
            varint::put_bytes(&mut out, item.as_bytes());
            varint::put(&mut out, entries.len() as u64);
            for (actor, entry) in entries {
                varint::put(&mut out, actor_indexes[actor]);
                entry.encode(&mut out);
            }
        }
        out
    }

    pub fn decode(bytes: &'a [u8]) -> Result<State<'a>, String> {
        decode_state(bytes).map_err(|error| format!("this is not the state of an or-cart: {error}"))
    }
}

impl Entry {
    fn is_empty(&self) -> bool {
        self.set.is_none() && self.added.is_empty()
    }

    /// Joins with what a state that has seen no more of the actor holds, namely
    /// up to `seen`, where `self` has seen up to `newest`. All that this other holds,
    /// `self` has seen too, so the join keeps a part of `self`, and is as well formed.
    fn join_older(&self, older: &Entry, seen: u64, newest: u64) -> Entry {
        let join = |ours: &[Contribution], theirs: &[Contribution]| -> Vec<Contribution> {
            ours.iter()
                .filter_map(|contribution| {
                    let theirs = theirs.iter().find(|their| their.counter == contribution.counter);
                    match theirs {
                        // Additions were summed under this dot here, or taken back, not there.
                        Some(_) if newest > seen => Some(*contribution),
                        // No store makes two quantities under one dot.
                        Some(their) => Some(Contribution {
                            quantity: contribution.quantity.max(their.quantity),
                            ..*contribution
                        }),
                        None => (contribution.counter > seen).then_some(*contribution),
                    }
                })
                .collect()
        };
        Entry {
            set: join(self.set.as_slice(), older.set.as_slice()).pop(),
            added: join(&self.added, &older.added),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, (self.added.len() as u64) << 1 | u64::from(self.set.is_some()));
        let mut previous = 0;
        for contribution in self.set.iter().chain(&self.added) {
            varint::put(out, contribution.counter - previous);
            varint::put(out, contribution.quantity);
            previous = contribution.counter;
        }
    }

    /// Reads an entry of an actor whose newest dot is `newest`.
    fn decode(reader: &mut Reader, newest: u64) -> Result<Entry, Fault> {
        let header = reader.number()?;
        if header == 0 {
            return Err("an entry is empty");
        }
        if header >> 1 > MAX_ADDITIONS as u64 {
            return Err("an entry has too many additions");
        }
        let mut previous = 0;
        let mut contribution = |reader: &mut Reader| {
            let gap = reader.number()?;
            let counter = u64::checked_add(previous, gap).filter(|counter| *counter <= newest);
            let counter = counter.ok_or("a dot is above its actor's newest")?;
            let quantity = reader.number()?;
            if gap == 0 {
                return Err("dots are not in order");
            }
            if quantity == 0 {
                return Err("a quantity is zero");
            }
            previous = counter;
            Ok(Contribution { counter, quantity })
        };
        let set = if header & 1 == 1 { Some(contribution(reader)?) } else { None };
        let added = (0..header >> 1).map(|_| contribution(reader)).collect::<Result<_, _>>()?;
        Ok(Entry { set, added })
    }
}

/// The keys of both maps, each once.
fn union_of_keys<K: Ord + Copy, V>(one: &BTreeMap<K, V>, other: &BTreeMap<K, V>) -> BTreeSet<K> {
    // Not `collect`, which sorts first: a sort is kilobytes of module.
    let mut keys = BTreeSet::new();
    keys.extend(one.keys().chain(other.keys()));
    keys
}

/// Whether `next` comes after all the keys that are there.
fn sorts_last<K: Ord, V>(map: &BTreeMap<K, V>, next: &K) -> bool {
    map.last_key_value().is_none_or(|(last, _)| last < next)
}

fn decode_state(bytes: &[u8]) -> Result<State<'_>, Fault> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != VERSION {
        return Err("its first byte names no version that this module knows");
    }
    let mut state = State::default();
    let actors = state.dedup_log.read_actors(&mut reader)?;
    // Not `collect`, which sorts first: a sort is kilobytes of module.
    state.seen.extend(actors.iter().copied().filter(|(_, newest)| *newest > 0));
    for _ in 0..reader.number()? {
        let item = str::from_utf8(reader.bytes()?).map_err(|_| "a name is not UTF-8")?;
        let mut entries = BTreeMap::new();
        for _ in 0..reader.number()? {
            let index = reader.number()?;
            let (actor, newest) = *usize::try_from(index)
                .ok()
                .and_then(|index| actors.get(index))
                .ok_or("an entry names no actor")?;
            if !sorts_last(&entries, &actor) {
                return Err("entries are not in order");
            }
            entries.insert(actor, Entry::decode(&mut reader, newest)?);
        }
        if entries.is_empty() || !sorts_last(&state.items, &item) {
            return Err("items are not in order");
        }
        state.items.insert(item, entries);
    }
    reader.end()?;
    state.drop_removed_duplicates();
    Ok(state)
}
