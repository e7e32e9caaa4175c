//! A map with a causal context: the state of observed-remove CRDTs such as `or-set` and `lww-map`.
//!
//! Invariants: each state has exactly one encoding, and [`Causal::decode`] returns an error for any
//! input that [`Causal::encode`] cannot produce. [`Causal::join`] is commutative, associative,
//! idempotent and closed over valid states.
//!
//! [`Causal`] decodes a state for random access. [`encoded`] works on the bytes and is much faster.
//!
//! # No tombstones
//!
//! This is the optimized OR-set (Bieniusa et al., 2012). Each write to a key is identified by its
//! operation's dot. The state holds the live writes and a version vector of the dots seen. One
//! counter per actor suffices because an actor's states form a chain: an actor belongs to one node
//! and one item, and the node stores an operation's result only if the input state is still
//! current. Seeing a dot therefore implies seeing all earlier dots of its actor. A write that is
//! covered by the version vector but absent was removed or overwritten, so no tombstone is needed.
//! A join keeps the writes present in both states, and those present in one and unseen by the
//! other.
//!
//! A write replaces all observed writes to its key, and a removal deletes them. The live writes of
//! a key are thus concurrent, with at most one per actor. A state has at most keys × actors writes
//! regardless of its history, and a removed key takes no space.
//!
//! # Layout
//!
//! ```text
//! ┌─────────┬────────┬─ each actor, ascending ───┬────────┬─ each key, ascending ──┐
//! │ version │ actors │ length │ actor │ newest   │ keys   │ length │ UTF-8 │ writes │
//! │ 01      │ varint │ varint │ bytes │ varint   │ varint │ varint │ key   │        │
//! └─────────┴────────┴───────────────────────────┴────────┴────────────────────────┘
//! writes: │ count │, then for each actor that has one, ascending:
//!         │ actor index │ actor's newest counter minus the write's │ content │
//! ```

pub mod clear;
pub mod encoded;

use std::collections::BTreeMap;
use std::mem;

use crate::varint::{self, Fault, Reader};

const VERSION: u8 = 1;

/// The payload that a write stores under its key.
pub trait Content<'a>: Ord + Copy {
    /// Appends the encoded payload to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Decodes a payload, rejecting any bytes that [`Content::encode`] cannot produce.
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Fault>;
}

/// The empty payload, for sets.
impl Content<'_> for () {
    fn encode(&self, _: &mut Vec<u8>) {}

    fn decode(_: &mut Reader) -> Result<Self, Fault> {
        Ok(())
    }
}

/// An observed-remove map. Keys and actors borrow from the encoded state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Causal<'a, C> {
    /// The version vector: the highest counter seen per actor.
    seen: BTreeMap<&'a [u8], u64>,
    /// The live writes by key. Every key has at least one.
    keys: BTreeMap<&'a str, Writes<'a, C>>,
}

/// The concurrent writes to one key, sorted by actor. There is almost always one, and the vector
/// has no spare capacity because these dominate the memory of a large set.
pub type Writes<'a, C> = Vec<Write<'a, C>>;

/// One actor's write to a key that has not been overwritten or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write<'a, C> {
    pub actor: &'a [u8],
    pub counter: u64,
    pub content: C,
}

impl<C> Default for Causal<'_, C> {
    fn default() -> Self {
        Causal { seen: BTreeMap::new(), keys: BTreeMap::new() }
    }
}

impl<'a, C: Content<'a>> Causal<'a, C> {
    /// Adds an operation's dot to the version vector. Fails if the dot is already covered, because
    /// other replicas would treat its writes as removed.
    pub fn see(&mut self, actor: &'a [u8], counter: u64) -> Result<(), String> {
        advance(self.seen.entry(actor).or_default(), counter)
    }

    /// Replaces all observed writes to `key`. The dot must have been passed to [`Causal::see`].
    pub fn write(&mut self, key: &'a str, content: C, actor: &'a [u8], counter: u64) {
        let writes = vec![Write { actor, counter, content }];
        self.keys.insert(key, writes);
    }

    /// Removes all observed writes to `key`.
    pub fn remove(&mut self, key: &str) {
        self.keys.remove(key);
    }

    /// Returns the live writes, in bytewise key order.
    pub fn keys(&self) -> &BTreeMap<&'a str, Writes<'a, C>> {
        &self.keys
    }

    /// Returns the least upper bound of two states.
    pub fn join(mut self, mut other: Causal<'a, C>) -> Causal<'a, C> {
        let mut keys = BTreeMap::new();
        let mut keep = |key, writes: Writes<'a, C>| {
            if !writes.is_empty() {
                keys.insert(key, writes);
            }
        };
        let mut theirs = mem::take(&mut other.keys).into_iter().peekable();
        for (key, our_writes) in mem::take(&mut self.keys) {
            while let Some((key, writes)) = theirs.next_if(|(their, _)| *their < key) {
                keep(key, self.join_writes(Vec::new(), &other, writes));
            }
            let their_writes = theirs.next_if(|(their, _)| *their == key);
            let their_writes = their_writes.map(|(_, writes)| writes).unwrap_or_default();
            keep(key, self.join_writes(our_writes, &other, their_writes));
        }
        for (key, writes) in theirs {
            keep(key, self.join_writes(Vec::new(), &other, writes));
        }
        self.keys = keys;
        for (actor, counter) in other.seen {
            let newest = self.seen.entry(actor).or_default();
            *newest = counter.max(*newest);
        }
        self
    }

    /// Joins the writes to one key: `ours` from this state and `theirs` from `other`.
    fn join_writes(
        &self,
        ours: Writes<'a, C>,
        other: &Causal<'a, C>,
        theirs: Writes<'a, C>,
    ) -> Writes<'a, C> {
        let mut joined = Vec::with_capacity(ours.len().max(theirs.len()));
        let unseen_here = |their: &Write<'a, C>| their.counter > self.seen_counter(their.actor);
        let mut theirs = theirs.into_iter().peekable();
        for our_write in ours {
            while let Some(their) = theirs.next_if(|their| their.actor < our_write.actor) {
                joined.extend(Some(their).filter(unseen_here));
            }
            let their = theirs.next_if(|their| their.actor == our_write.actor);
            match their {
                // Nodes never write two payloads with the same dot. Keep the greater one so that
                // the join is commutative even then.
                Some(their) if their.counter == our_write.counter => joined
                    .push(Write { content: our_write.content.max(their.content), ..our_write }),
                // Keep the write that the other state has not seen. At most one qualifies: the
                // state with the actor's later write has also seen the earlier one.
                their => {
                    if our_write.counter > other.seen_counter(our_write.actor) {
                        joined.push(our_write);
                    }
                    joined.extend(their.filter(unseen_here));
                }
            }
        }
        joined.extend(theirs.filter(unseen_here));
        joined
    }

    fn seen_counter(&self, actor: &[u8]) -> u64 {
        self.seen.get(actor).copied().unwrap_or(0)
    }

    /// Serializes the state.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        varint::put(&mut out, self.seen.len() as u64);
        let mut actor_indexes = BTreeMap::new();
        for ((actor, counter), index) in self.seen.iter().zip(0..) {
            varint::put_bytes(&mut out, actor);
            varint::put(&mut out, *counter);
            actor_indexes.insert(*actor, index);
        }
        varint::put(&mut out, self.keys.len() as u64);
        for (key, writes) in &self.keys {
            varint::put_bytes(&mut out, key.as_bytes());
            varint::put(&mut out, writes.len() as u64);
            for write in writes {
                varint::put(&mut out, actor_indexes[write.actor]);
                varint::put(&mut out, self.seen_counter(write.actor) - write.counter);
                write.content.encode(&mut out);
            }
        }
        out
    }

    /// Deserializes a state, validating each key with `check`.
    pub fn decode(
        bytes: &'a [u8],
        check: impl Fn(&str) -> Result<(), Fault>,
    ) -> Result<Causal<'a, C>, Fault> {
        let mut reader = Reader::new(bytes);
        if reader.byte()? != VERSION {
            return Err("unknown format version");
        }
        let mut state = Causal::default();
        let mut actors = Vec::new();
        for _ in 0..reader.number()? {
            let actor = reader.bytes()?;
            let newest = reader.number()?;
            if newest == 0 || !sorts_last(&state.seen, &actor) {
                return Err("actors are not in order");
            }
            state.seen.insert(actor, newest);
            actors.push((actor, newest));
        }
        for _ in 0..reader.number()? {
            let key = str::from_utf8(reader.bytes()?).map_err(|_| "a key is not UTF-8")?;
            check(key)?;
            let mut writes: Writes<C> = Vec::new();
            for _ in 0..reader.number()? {
                let index = reader.number()?;
                let (actor, newest) = *usize::try_from(index)
                    .ok()
                    .and_then(|index| actors.get(index))
                    .ok_or("a write has an invalid actor index")?;
                if writes.last().is_some_and(|last| last.actor >= actor) {
                    return Err("writes are not in order");
                }
                let counter = newest.saturating_sub(reader.number()?);
                if counter == 0 {
                    return Err("a dot counter is out of range");
                }
                let content = C::decode(&mut reader)?;
                if writes.is_empty() {
                    // Allocate one element instead of `Vec`'s default of four.
                    writes.reserve_exact(1);
                }
                writes.push(Write { actor, counter, content });
            }
            if writes.is_empty() || !sorts_last(&state.keys, &key) {
                return Err("keys are not in order");
            }
            state.keys.insert(key, writes);
        }
        reader.end()?;
        Ok(state)
    }
}

/// Raises an actor's newest counter to that of a new operation. Fails if it is not greater.
fn advance(newest: &mut u64, counter: u64) -> Result<(), String> {
    if counter <= *newest {
        return Err(format!(
            "an operation needs a fresh dot: counter {counter} is not above its actor's \
             latest, {newest}"
        ));
    }
    *newest = counter;
    Ok(())
}

/// Returns whether `key` is greater than every key in `map`.
fn sorts_last<K: Ord, V>(map: &BTreeMap<K, V>, key: &K) -> bool {
    map.last_key_value().is_none_or(|(last, _)| last < key)
}
