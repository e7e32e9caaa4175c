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
//! # Arrays
//!
//! The operations of an array share one dot, so they are [combined](Change) into at most one
//! contribution per item. Each of these has its own record, and is deduplicated like a single operation.
//! If several items have contributions with the same dot, a record identifies one by its
//! [`qualified_counter`]. Release 0.8 preserves such records but does not resolve their duplicates, so
//! nodes accept arrays only once all are upgraded.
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
use kinfold_reconciler::names::{DedupRecords, Duplicates, Named, QUALIFIED};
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

/// What a request does to one item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a nonzero quantity.
    Add(u64),
    /// Removes the observed quantity, and then adds this one, which may be zero.
    RemoveAndAdd(u64),
    /// Replaces the observed quantity with a nonzero one.
    Set(u64),
}

impl Change {
    /// Returns the change that has the effect of this one followed by `next`.
    pub fn then(self, next: Change) -> Change {
        match (self, next) {
            (Change::Add(first), Change::Add(more)) => Change::Add(first + more),
            (Change::RemoveAndAdd(first), Change::Add(more)) => Change::RemoveAndAdd(first + more),
            (Change::Set(first), Change::Add(more)) => Change::Set(first + more),
            (_, Change::RemoveAndAdd(_) | Change::Set(_)) => next,
        }
    }

    /// Returns the amount in the record of its contribution, or `None` if it leaves none.
    fn recorded_amount(self) -> Option<u64> {
        match self {
            Change::RemoveAndAdd(0) => None,
            Change::Add(quantity) | Change::RemoveAndAdd(quantity) => Some(quantity),
            Change::Set(_) => Some(0),
        }
    }
}

/// The changes of a request, by item.
pub type Changes<'a> = BTreeMap<&'a str, Change>;

/// An addition that compaction has summed with the next one of its actor and item.
struct Move<'a> {
    item: &'a str,
    from: u64,
    to: u64,
}

/// An actor and the counter in one of its records, which together identify a contribution.
type Address<'a> = (&'a [u8], u64);

impl<'a> State<'a> {
    /// Adds an operation's dot to the causal context. Fails if the dot is already covered, because
    /// other replicas would treat its writes as removed.
    fn record_dot(&mut self, actor: &'a [u8], counter: u64) -> Result<(), String> {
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

    /// Records the dot and, if given, the id of a request. Returns false if the request is a duplicate
    /// and must be skipped.
    pub fn record_request(
        &mut self,
        event: &'a Event,
        operation_id: Option<u64>,
        changes: &Changes,
    ) -> Result<bool, String> {
        if operation_id.is_some_and(|operation_id| self.dedup_log.contains(operation_id)) {
            return Ok(false);
        }
        let (actor, counter) = (&event.dot.actor[..], event.dot.counter);
        self.record_dot(actor, counter)?;
        let duplicates = self.dedup_log.duplicates();
        // Subtract an addition that another actor also applied only when its deduplication record
        // is evicted. Until then, the record lets a removal of one duplicate find the other.
        let yielded = self.dedup_log.yielded(actor, &duplicates, Some(event.written_at));
        self.revert_additions(actor, &yielded);
        if let Some(operation_id) = operation_id {
            let records = new_records(operation_id, counter, changes);
            self.dedup_log.note_all(actor, &records, event.written_at, &duplicates);
        }
        Ok(true)
    }

    /// Subtracts the amounts of `actor`'s `records` from its additions.
    fn revert_additions(&mut self, actor: &'a [u8], records: &[Named]) {
        if records.is_empty() {
            return;
        }
        let mut amounts = Amounts::default();
        for record in records {
            amounts.add((actor, record.counter), record.amount);
        }
        self.items.retain(|item, entries| {
            if let Some(entry) = entries.get_mut(actor) {
                entry.added.retain_mut(|contribution| {
                    contribution.quantity = amounts.subtract_from(item, actor, contribution);
                    contribution.quantity > 0
                });
                if entry.is_empty() {
                    entries.remove(actor);
                }
            }
            !entries.is_empty()
        });
    }

    /// Applies the changes of a request, which remove only contributions in `scope`. The dot must
    /// already be in the causal context.
    pub fn apply(
        &mut self,
        changes: &Changes<'a>,
        scope: &ClearScope,
        (actor, counter): (&'a [u8], u64),
    ) -> Result<(), String> {
        let mut moves = Vec::new();
        for (&item, &change) in changes {
            if !matches!(change, Change::Add(_)) {
                self.remove(item, scope)?;
            }
            match change {
                Change::RemoveAndAdd(0) => {}
                Change::Add(quantity) | Change::RemoveAndAdd(quantity) => {
                    moves.extend(self.add(item, quantity, actor, counter)?);
                }
                Change::Set(quantity) => self.set(item, quantity, actor, counter)?,
            }
        }
        self.move_records(actor, &moves);
        Ok(())
    }

    /// Adds a nonzero `quantity` of `item`. Returns the addition that was compacted to make room, if any.
    fn add(
        &mut self,
        item: &'a str,
        quantity: u64,
        actor: &'a [u8],
        counter: u64,
    ) -> Result<Option<Move<'a>>, String> {
        let added = &mut self.items.get_or_default(item).get_or_default(actor).added;
        added.push(Contribution { counter, quantity });
        if added.len() <= MAX_ADDITIONS {
            return Ok(None);
        }
        let oldest = added.remove(0);
        added[0].quantity = added[0]
            .quantity
            .checked_add(oldest.quantity)
            .ok_or_else(|| format!("the quantity of {item} would overflow"))?;
        Ok(Some(Move { item, from: oldest.counter, to: added[0].counter }))
    }

    /// Points `actor`'s records of compacted additions at the contributions that now hold them.
    fn move_records(&mut self, actor: &[u8], moves: &[Move]) {
        match *moves {
            [] => {}
            // A cart that has never received an array keeps the records that release 0.8 understands.
            [Move { item, from, to }] if !self.is_shared(actor, to) => {
                let qualified = qualified_counter(item, from);
                let target = |counter| (counter == from || counter == qualified).then_some(to);
                self.dedup_log.moved_all(actor, target);
            }
            _ => {
                let mut targets = BTreeMap::new();
                for &Move { item, from, to } in moves {
                    targets
                        .extend(counters(item, from).map(|it| (it, qualified_counter(item, to))));
                }
                self.dedup_log.moved_all(actor, |counter| targets.get(&counter).copied());
            }
        }
    }

    /// Returns whether several items have a contribution with this dot.
    fn is_shared(&self, actor: &[u8], counter: u64) -> bool {
        let entries = self.items.values().filter_map(|entries| entries.get(actor));
        let contributions = entries.flat_map(Entry::contributions);
        contributions.filter(|contribution| contribution.counter == counter).count() > 1
    }

    /// Sets a nonzero `quantity` of `item`. Fails unless the actor's contributions to it were removed.
    fn set(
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
    fn remove(&mut self, item: &str, scope: &ClearScope) -> Result<(), String> {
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
        let quantity = move |item: &str, entries: &Entries<'a>| {
            let set = entries
                .values()
                .filter_map(|entry| entry.set)
                .map(|contribution| contribution.quantity);
            let mut quantity = u128::from(set.max().unwrap_or(0));
            for (actor, entry) in entries.iter() {
                for contribution in &entry.added {
                    quantity += u128::from(duplicated.subtract_from(item, actor, contribution));
                }
            }
            quantity
        };
        self.items.iter().map(move |(item, entries)| (*item, quantity(item, entries)))
    }

    /// Returns, per contribution, the amount that another actor has also counted.
    fn duplicated_amounts(&self) -> Amounts<'a> {
        let mut duplicated = Amounts::default();
        let duplicates = self.dedup_log.duplicates();
        if duplicates.is_empty() {
            return duplicated;
        }
        let live = self.live_addresses(&duplicates);
        for group in duplicates.values() {
            let records =
                group.iter().map(|(actor, record)| ((*actor, record.counter), record.amount));
            for (address, amount) in records.filter(|(address, _)| live.contains(address)).skip(1) {
                duplicated.add(address, amount);
            }
        }
        duplicated
    }

    /// Returns the addresses of the live contributions that have the counter of one of `duplicates`.
    fn live_addresses(&self, duplicates: &Duplicates) -> BTreeSet<Address<'a>> {
        let mut recorded = BTreeSet::new();
        recorded.extend(duplicates.values().flatten().map(|(_, record)| record.counter));
        let mut addresses = BTreeSet::new();
        for (item, entries) in self.items.iter() {
            for (actor, entry) in entries.iter() {
                let live = entry.contributions().flat_map(|it| counters(item, it.counter));
                addresses.extend(live.filter(|it| recorded.contains(it)).map(|it| (*actor, it)));
            }
        }
        addresses
    }

    /// Removes the remaining duplicates of a retried operation if one of them was removed or
    /// replaced. A duplicate that compaction has summed with another addition is kept.
    fn drop_removed_duplicates(&mut self) {
        let duplicates = self.dedup_log.duplicates();
        if duplicates.is_empty() {
            return;
        }
        let live = self.live_addresses(&duplicates);
        let mut removed = BTreeMap::new();
        for group in duplicates.values() {
            let addresses = || group.iter().map(|(actor, record)| (*actor, record.counter));
            if addresses().any(|address| !live.contains(&address)) {
                let amounts = group.iter().map(|(_, record)| record.amount.unsigned_abs());
                removed.extend(addresses().zip(amounts));
            }
        }
        if removed.is_empty() {
            return;
        }
        self.items.retain(|item, entries| {
            entries.retain(|actor, entry| {
                let removed_amounts = |contribution: &Contribution| {
                    counters(item, contribution.counter).map(|it| removed.get(&(*actor, it)))
                };
                entry.set = entry.set.filter(|set| removed_amounts(set) == [None; 2]);
                entry
                    .added
                    .retain(|added| !removed_amounts(added).contains(&Some(&added.quantity)));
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

/// Returns the records of a request: one for each contribution, or a single one if it has none.
fn new_records(operation_id: u64, counter: u64, changes: &Changes) -> Vec<(u64, u64, i64)> {
    let amounts = Vec::from_iter(changes.iter().filter_map(|(item, change)| {
        change.recorded_amount().map(|amount| (*item, amount.cast_signed()))
    }));
    match amounts[..] {
        [] => vec![(operation_id, counter, 0)],
        [(_, amount)] => vec![(operation_id, counter, amount)],
        [ref others @ .., (last, last_amount)] => {
            let record = |id, item, amount| (id, qualified_counter(item, counter), amount);
            let others =
                others.iter().map(|&(item, amount)| record(hash(operation_id, item), item, amount));
            // The record that identifies a retry is evicted last.
            others.chain([record(operation_id, last, last_amount)]).collect()
        }
    }
}

/// Returns the counters by which a record can refer to the contribution to `item` with this dot counter.
fn counters(item: &str, counter: u64) -> [u64; 2] {
    [counter, qualified_counter(item, counter)]
}

/// Returns what identifies the contribution to `item` among those with the same dot.
fn qualified_counter(item: &str, counter: u64) -> u64 {
    QUALIFIED | hash(counter, item)
}

/// Returns the 64-bit FNV-1a hash of a number and an item. States store it, so it must not change.
fn hash(number: u64, item: &str) -> u64 {
    number.to_le_bytes().iter().chain(item.as_bytes()).fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Amounts to subtract from contributions.
#[derive(Default)]
struct Amounts<'a>(BTreeMap<Address<'a>, u64>);

impl<'a> Amounts<'a> {
    fn add(&mut self, address: Address<'a>, amount: i64) {
        let sum = self.0.entry(address).or_default();
        *sum = sum.saturating_add(amount.unsigned_abs());
    }

    /// Returns the quantity that remains of `actor`'s `contribution` to `item`.
    fn subtract_from(&self, item: &str, actor: &'a [u8], contribution: &Contribution) -> u64 {
        if self.0.is_empty() {
            return contribution.quantity;
        }
        let amounts = counters(item, contribution.counter).map(|it| self.0.get(&(actor, it)));
        amounts
            .into_iter()
            .flatten()
            .fold(contribution.quantity, |left, it| left.saturating_sub(*it))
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

    /// Iterates over the contributions, oldest first.
    fn contributions(&self) -> impl Iterator<Item = &Contribution> {
        self.set.iter().chain(&self.added)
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
        for contribution in self.contributions() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_an_array_keep_their_encoding() {
        let changes = Changes::from([("a", Change::Add(2)), ("b", Change::Set(3))]);
        assert_eq!(
            new_records(7, 1, &changes),
            [(0x2bc5232166bea619, 0xd29a4ddc8ff56bbf, 2), (7, 0xd29a4edc8ff56d72, 0)]
        );
    }
}
