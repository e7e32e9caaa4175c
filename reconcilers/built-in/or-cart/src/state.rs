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
//! dot. A removal that observed only the older of them then fails to remove it. This requires the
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
use std::mem;

use kinfold_reconciler::Event;
use kinfold_reconciler::names::DedupRecords;
use kinfold_reconciler::varint::{self, Fault, Reader};

/// The number of additions per actor and item that are stored separately, at about three bytes
/// each. Only a runaway client is likely to add one item more than eight times during a partition.
pub const MAX_ADDITIONS: usize = 8;

const VERSION: u8 = 1;

/// A decoded cart. Item names and actors borrow from the encoded state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State<'a> {
    /// The causal context: the newest counter seen of each actor.
    seen: BTreeMap<&'a [u8], u64>,
    /// The live quantities by item and actor. Every item has at least one entry.
    items: BTreeMap<&'a str, Entries<'a>>,
    dedup_log: DedupRecords<'a>,
}

type Entries<'a> = BTreeMap<&'a [u8], Entry>;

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
        let newest = self.seen.entry(actor).or_default();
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
        let added = &mut self.items.entry(item).or_default().entry(actor).or_default().added;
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

    /// Replaces all observed contributions to `item` with a nonzero `quantity`.
    pub fn set(&mut self, item: &'a str, quantity: u64, actor: &'a [u8], counter: u64) {
        let entry = Entry { set: Some(Contribution { counter, quantity }), added: Vec::new() };
        let entries = self.items.entry(item).or_default();
        entries.clear();
        entries.insert(actor, entry);
    }

    /// Removes all observed contributions to `item`.
    pub fn remove(&mut self, item: &str) {
        self.items.remove(item);
    }

    /// Returns each item's quantity: the largest concurrent `set` plus all deduplicated additions.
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

    /// Returns, per dot, the amount that another actor has also counted.
    fn duplicated_amounts(&self) -> BTreeMap<(&'a [u8], u64), u64> {
        let mut duplicated = BTreeMap::new();
        let duplicates = self.dedup_log.duplicates();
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

    /// Returns the dots of all live contributions.
    fn live_dots(&self) -> BTreeSet<(&'a [u8], u64)> {
        let mut dots = BTreeSet::new();
        for (actor, entry) in self.items.values().flatten() {
            let contributions = entry.set.iter().chain(&entry.added);
            dots.extend(contributions.map(|contribution| (*actor, contribution.counter)));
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

    /// Returns the least upper bound of two states.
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
        decode_state(bytes).map_err(|error| format!("invalid or-cart state: {error}"))
    }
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
        let added = (0..header >> 1).map(|_| contribution(reader)).collect::<Result<_, _>>()?;
        Ok(Entry { set, added })
    }
}

/// Returns the union of the keys of two maps.
fn union_of_keys<K: Ord + Copy, V>(one: &BTreeMap<K, V>, other: &BTreeMap<K, V>) -> BTreeSet<K> {
    // Avoid `collect`: it sorts first, which adds kilobytes of code to the module.
    let mut keys = BTreeSet::new();
    keys.extend(one.keys().chain(other.keys()));
    keys
}

/// Returns whether `next` is greater than every key in `map`.
fn sorts_last<K: Ord, V>(map: &BTreeMap<K, V>, next: &K) -> bool {
    map.last_key_value().is_none_or(|(last, _)| last < next)
}

fn decode_state(bytes: &[u8]) -> Result<State<'_>, Fault> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != VERSION {
        return Err("unknown format version");
    }
    let mut state = State::default();
    let actors = state.dedup_log.read_actors(&mut reader)?;
    // Avoid `collect`: it sorts first, which adds kilobytes of code to the module.
    state.seen.extend(actors.iter().copied().filter(|(_, newest)| *newest > 0));
    for _ in 0..reader.number()? {
        let item = str::from_utf8(reader.bytes()?).map_err(|_| "a name is not UTF-8")?;
        let mut entries = BTreeMap::new();
        for _ in 0..reader.number()? {
            let index = reader.number()?;
            let (actor, newest) = *usize::try_from(index)
                .ok()
                .and_then(|index| actors.get(index))
                .ok_or("an entry has an invalid actor index")?;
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
