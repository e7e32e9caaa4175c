//! The state of an `or-cart`: its contents and causal context.
//!
//! Invariants: each state has exactly one encoding, and [`State::decode`] returns an error for any
//! input that [`State::encode`] cannot produce. [`State::join`] is commutative, associative,
//! idempotent and closed over valid states.
//!
//! # No tombstones
//!
//! This is the optimized OR-set (Bieniusa et al., 2012). Each addition is identified by its
//! operation's dot. The state holds the live additions and the causal context. An addition that is
//! covered by the context but absent was removed, so no tombstone is needed. A join keeps the
//! additions present in both states, and those present in one and unseen by the other.
//!
//! # Why the context is a version vector
//!
//! In general, a causal context is a set of dots with gaps. Here one counter per actor suffices,
//! because an actor's states form a chain:
//!
//! - an actor belongs to one node, item and epoch, and its counter only increases;
//! - the node applies an operation to its local replica and stores the result only if the replica
//!   has not changed. The state at dot (a, 7) therefore includes the state at (a, 5), except for
//!   observed removals;
//! - a node that may have lost its replica starts a new epoch, which is a new actor.
//!
//! Seeing (a, 7) thus implies seeing all earlier dots of a. Counters that the store used for merges
//! or plain puts identify no addition, so gaps are harmless. After the cart is deleted, the actor's
//! next operation starts from an empty state with a higher counter. That state omits exactly the
//! additions that the delete observed on this node, so the implication still holds.
//!
//! # Compaction of additions
//!
//! A removal may observe only some of an actor's additions, so the newest [`MAX_ADDITIONS`] per
//! actor and item are stored separately. Beyond that, the oldest two are summed under the newer
//! dot. A removal that observed only the older of them is then rejected, or if it is concurrent, fails to
//! remove it. This requires the
//! removal to be delayed by more than `MAX_ADDITIONS - 1` additions of one actor, and it never
//! removes an unobserved addition. In exchange, the state is bounded by items × actors.
//!
//! # Retried additions
//!
//! Two nodes may apply the same addition concurrently. Both record its operation id, dot and amount
//! ([`kinfold_reconciler::names`]), so the view counts it once. The actor with the lowest id keeps
//! its addition; the others subtract theirs when they evict the record. Removing one duplicate also
//! removes the other, if that is still stored separately.
//!
//! # Layout
//!
//! ```text
//! ┌─────────┬────────┬─ each actor, ascending ───┬────────┬─ each item, ascending ──┐
//! │ version │ actors │ length │ actor │ newest   │ items  │ length │ UTF-8 │ entries │
//! │ 01      │ varint │ varint │ bytes │ varint   │ varint │ varint │ name  │         │
//! └─────────┴────────┴───────────────────────────┴────────┴─────────────────────────┘
//! entries: │ count │, then for each actor that has one, ascending:
//!          │ actor index │ 2 × additions + (1 if there is a set) │
//!          │ set: dot, quantity │ additions: dot (delta), quantity │
//! ```
//!
//! An actor's deduplication records follow it as a pseudo-actor. Numbers are varints, lists are
//! strictly ascending, quantities are nonzero, entries and items are non-empty, and the causal
//! context covers every dot.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::Event;
use kinfold_reconciler::causal::clear::{ClearScope, inseparable};
use kinfold_reconciler::names::{DedupRecords, Duplicates};
use kinfold_reconciler::sorted_map::SortedMap;
use kinfold_reconciler::varint::{self, Fault, Reader};

/// The number of additions per actor and item that are stored separately, at about three bytes
/// each. Only a runaway client is likely to add one item more than eight times during a partition.
pub const MAX_ADDITIONS: usize = 8;

const VERSION: u8 = 1;

/// A decoded cart. Item names and actors borrow from the encoded state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State<'a> {
    /// The causal context: the newest counter seen of each actor.
    seen: SortedMap<&'a [u8], u64>,
    /// The live quantities by item and actor. Every item has at least one entry.
    items: SortedMap<&'a str, Entries<'a>>,
    dedup_log: DedupRecords<'a>,
}

type Entries<'a> = SortedMap<&'a [u8], Entry>;

/// One actor's live contributions to one item. Never empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Entry {
    /// The quantity of a `set` operation. It precedes all of `added`, because `set` replaces the
    /// actor's earlier additions.
    set: Option<Contribution>,
    /// Quantities that were added since, oldest first.
    added: Vec<Contribution>,
}

/// A quantity and the dot counter of the operation that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Contribution {
    counter: u64,
    quantity: u64,
}

impl<'a> State<'a> {
    /// Adds an operation's dot to the causal context. Fails if the dot is already covered, because
    /// other replicas would treat its writes as removed.
    pub fn record_dot(&mut self, actor: &'a [u8], counter: u64) -> Result<(), String> {
        let newest = self.seen.get_or_default(actor);
        if counter <= *newest {
            return Err(format!(
                "an operation needs a fresh dot: counter {counter} is not above its actor's \
                 latest, {newest}"
            ));
        }
        *newest = counter;
        Ok(())
    }

    /// Records the dot and, if given, the id of an operation that adds `amount`. Returns false if
    /// the operation is a duplicate and must be skipped.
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
        let duplicates = self.dedup_log.duplicates();
        // Subtract an addition that another actor also applied only when its deduplication record
        // is evicted. Until then, the record lets a removal of one duplicate find the other.
        for record in self.dedup_log.yielded(actor, &duplicates, Some(event.written_at)) {
            self.revert_addition(actor, record.counter, record.amount.unsigned_abs());
        }
        if let Some(operation_id) = operation_id {
            let operation = (operation_id, counter, amount.cast_signed());
            self.dedup_log.note(actor, operation, event.written_at, &duplicates);
        }
        Ok(true)
    }

    /// Subtracts `amount` from the addition with the given dot.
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

    /// Adds a nonzero `quantity` of `item`. The dot must already be in the causal context.
    pub fn add(
        &mut self,
        item: &'a str,
        quantity: u64,
        actor: &'a [u8],
        counter: u64,
    ) -> Result<(), String> {
        let added = &mut self.items.get_or_default(item).get_or_default(actor).added;
        added.push(Contribution { counter, quantity });
        if added.len() > MAX_ADDITIONS {
            let oldest = added.remove(0);
            added[0].quantity = added[0]
                .quantity
                .checked_add(oldest.quantity)
                .ok_or_else(|| format!("the quantity of {item} would overflow"))?;
            self.dedup_log.moved(actor, oldest.counter, added[0].counter);
        }
        Ok(())
    }

    /// Sets a nonzero `quantity` of `item`. Fails unless the actor's contributions to it were removed.
    pub fn set(
        &mut self,
        item: &'a str,
        quantity: u64,
        actor: &'a [u8],
        counter: u64,
    ) -> Result<(), String> {
        let entry = self.items.get_or_default(item).get_or_default(actor);
        if !entry.is_empty() {
            return Err(inseparable(
                "the product was changed after your read; read the cart again",
            ));
        }
        entry.set = Some(Contribution { counter, quantity });
        Ok(())
    }

    /// Removes the contributions to `item` that are in `scope`.
    pub fn remove(&mut self, item: &str, scope: &ClearScope) -> Result<(), String> {
        let Some(entries) = self.items.get_mut(item.as_bytes()) else { return Ok(()) };
        remove_entries(item, entries, scope)?;
        if entries.is_empty() {
            self.items.remove(item.as_bytes());
        }
        Ok(())
    }

    /// Removes the contributions in `scope`, for an operation of `writer`.
    pub fn clear(&mut self, scope: &ClearScope<'a>, writer: &[u8]) -> Result<(), String> {
        scope.advance(&mut self.seen, writer);
        let mut result = Ok(());
        self.items.retain(|item, entries| {
            result = result.clone().and(remove_entries(item, entries, scope));
            !entries.is_empty()
        });
        self.drop_removed_duplicates();
        result
    }

    /// Returns each item's quantity: the largest concurrent `set` plus all deduplicated additions.
    pub fn quantities(&self) -> impl Iterator<Item = (&'a str, u128)> {
        let duplicated = self.duplicated_amounts();
        let quantity = move |entries: &Entries| {
            let set = entries
                .values()
                .filter_map(|entry| entry.set)
                .map(|contribution| contribution.quantity);
            let mut quantity = u128::from(set.max().unwrap_or(0));
            for (actor, entry) in entries.iter() {
                for contribution in &entry.added {
                    let duplicated =
                        duplicated.get(&(*actor, contribution.counter)).copied().unwrap_or(0);
                    quantity += u128::from(contribution.quantity.saturating_sub(duplicated));
                }
            }
            quantity
        };
        self.items.iter().map(move |(item, entries)| (*item, quantity(entries)))
    }

    /// Returns, per dot, the amount that another actor has also counted.
    fn duplicated_amounts(&self) -> BTreeMap<(&'a [u8], u64), u64> {
        let mut duplicated = BTreeMap::new();
        let duplicates = self.dedup_log.duplicates();
        if duplicates.is_empty() {
            return duplicated;
        }
        let live_dots = self.live_dots(&duplicates);
        for group in duplicates.values() {
            let dots =
                group.iter().map(|(actor, record)| ((*actor, record.counter), record.amount));
            for (dot, amount) in dots.filter(|(dot, _)| live_dots.contains(dot)).skip(1) {
                *duplicated.entry(dot).or_default() += amount.unsigned_abs();
            }
        }
        duplicated
    }

    /// Returns the dots of the live contributions that have the counter of one of `duplicates`.
    fn live_dots(&self, duplicates: &Duplicates) -> BTreeSet<(&'a [u8], u64)> {
        let mut counters = BTreeSet::new();
        counters.extend(duplicates.values().flatten().map(|(_, record)| record.counter));
        let mut dots = BTreeSet::new();
        for (actor, entry) in self.items.values().flat_map(Entries::iter) {
            let contributions = entry.set.iter().chain(&entry.added);
            let live = contributions.map(|contribution| (*actor, contribution.counter));
            dots.extend(live.filter(|(_, counter)| counters.contains(counter)));
        }
        dots
    }

    /// Removes the remaining duplicates of a retried operation if one of them was removed or
    /// replaced. A duplicate that compaction has summed with another addition is kept.
    fn drop_removed_duplicates(&mut self) {
        let duplicates = self.dedup_log.duplicates();
        if duplicates.is_empty() {
            return;
        }
        let live_dots = self.live_dots(&duplicates);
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

    /// Returns the least upper bound of two states.
    pub fn join(mut self, other: State<'a>) -> State<'a> {
        let counters = |actor: &[u8]| {
            let newest = |seen: &SortedMap<_, u64>| seen.get(actor).copied().unwrap_or(0);
            (newest(&self.seen), newest(&other.seen))
        };
        let join_entry = |actor: &&[u8], ours: Option<Entry>, theirs: Option<Entry>| {
            if ours == theirs {
                return ours;
            }
            let (ours, theirs) = (ours.unwrap_or_default(), theirs.unwrap_or_default());
            let (our_counter, their_counter) = counters(actor);
            let entry = if our_counter >= their_counter {
                ours.join_older(&theirs, their_counter, our_counter)
            } else {
                theirs.join_older(&ours, our_counter, their_counter)
            };
            (!entry.is_empty()).then_some(entry)
        };
        self.items = self.items.join(other.items, |_, ours, theirs| {
            let entries = ours.unwrap_or_default().join(theirs.unwrap_or_default(), join_entry);
            (!entries.is_empty()).then_some(entries)
        });
        self.dedup_log.join(other.dedup_log, counters);
        self.seen = self.seen.join(other.seen, |_, ours, theirs| ours.max(theirs));
        self.drop_removed_duplicates();
        self
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        varint::put(&mut out, (self.seen.len() + self.dedup_log.len()) as u64);
        let (mut actor_indexes, mut index) = (SortedMap::default(), 0);
        for (actor, newest) in self.seen.iter() {
            varint::put_bytes(&mut out, actor);
            varint::put(&mut out, *newest);
            *actor_indexes.get_or_default(*actor) = index;
            index += 1;
            if self.dedup_log.encode(actor, &mut out) {
                varint::put(&mut out, *newest);
                index += 1;
            }
        }

        varint::put(&mut out, self.items.len() as u64);
        for (item, entries) in self.items.iter() {
            varint::put_bytes(&mut out, item.as_bytes());
            varint::put(&mut out, entries.len() as u64);
            for (actor, entry) in entries.iter() {
                varint::put(&mut out, *actor_indexes.get(actor).expect("the context covers it"));
                entry.encode(&mut out);
            }
        }
        out
    }

    pub fn decode(bytes: &'a [u8]) -> Result<State<'a>, String> {
        decode_state(bytes).map_err(|error| format!("invalid or-cart state: {error}"))
    }
}

/// Removes the contributions to one item that are in `scope`. Fails if one of them may be part of a sum
/// that remains.
fn remove_entries(item: &str, entries: &mut Entries, scope: &ClearScope) -> Result<(), String> {
    let mut may_be_summed = false;
    entries.retain(|actor, entry| {
        let last_removed = scope.last_removed(actor);
        let remains = |contribution: &Contribution| contribution.counter > last_removed;
        entry.set = entry.set.filter(remains);
        entry.added.retain(remains);
        // Every addition follows the `set`, so none was read if that remains.
        may_be_summed |=
            last_removed > 0 && entry.set.is_none() && entry.added.len() == MAX_ADDITIONS;
        !entry.is_empty()
    });
    if !may_be_summed {
        return Ok(());
    }
    Err(inseparable(&format!(
        "the cart cannot separate what you read from the many later additions of {item}; read it again, \
         and set that quantity"
    )))
}

impl Entry {
    fn is_empty(&self) -> bool {
        self.set.is_none() && self.added.is_empty()
    }

    /// Joins with an `older` entry of the same actor. `seen` and `newest` are the actor's highest
    /// counters in the older state and in this one. The result is a subset of `self`.
    fn join_older(&self, older: &Entry, seen: u64, newest: u64) -> Entry {
        let join = |ours: &[Contribution], theirs: &[Contribution]| -> Vec<Contribution> {
            ours.iter()
                .filter_map(|contribution| {
                    let theirs = theirs.iter().find(|their| their.counter == contribution.counter);
                    match theirs {
                        // Prefer the newer state: compaction or a revert can change a quantity.
                        Some(_) if newest > seen => Some(*contribution),
                        // Nodes never write two quantities with the same dot; the maximum keeps the
                        // join commutative even then.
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
            let counter = counter.ok_or("a dot is outside the causal context")?;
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
        let mut added = Vec::with_capacity(header as usize >> 1);
        for _ in 0..header >> 1 {
            added.push(contribution(reader)?);
        }
        Ok(Entry { set, added })
    }
}

fn decode_state(bytes: &[u8]) -> Result<State<'_>, Fault> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != VERSION {
        return Err("unknown format version");
    }
    let mut state = State::default();
    let actors = state.dedup_log.read_actors(&mut reader)?;
    for &(actor, newest) in actors.iter().filter(|(_, newest)| *newest > 0) {
        *state.seen.get_or_default(actor) = newest;
    }
    for _ in 0..reader.number()? {
        let item = str::from_utf8(reader.bytes()?).map_err(|_| "a name is not UTF-8")?;
        let mut entries = Entries::default();
        for _ in 0..reader.number()? {
            let index = reader.number()?;
            let (actor, newest) = *usize::try_from(index)
                .ok()
                .and_then(|index| actors.get(index))
                .ok_or("an entry has an invalid actor index")?;
            if !entries.try_push(actor, Entry::decode(&mut reader, newest)?) {
                return Err("entries are not in order");
            }
        }
        if entries.is_empty() || !state.items.try_push(item, entries) {
            return Err("items are not in order");
        }
    }
    reader.end()?;
    state.drop_removed_duplicates();
    Ok(state)
}
