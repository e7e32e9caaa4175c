//! Updates, joins and reads encoded causal maps in one pass, without allocating per key.
//!
//! Each function validates its whole input, because a table can hold values that another module
//! wrote. The results are those of [`Causal`](super::Causal), byte for byte.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::marker::PhantomData;
use std::ops::ControlFlow;

use super::clear::{ClearScope, Request};
use super::{Content, VERSION, advance};
use crate::bytes::{append, compare};
use crate::sorted_map::SortedMap;
use crate::varint::{self, Fault, Reader};
use crate::{Dot, Outcome, Sibling, fold_values};

const EMPTY_STATE: &[u8] = &[VERSION, 0, 0];
const KEYS_NOT_IN_ORDER: Fault = "keys are not in order";

/// The keys and payloads of a causal map.
pub trait Schema {
    /// The name of the data type, for error messages.
    const NAME: &'static str;
    /// Whether a write overwrites what its key held, as in a map. In a set, it adds to it.
    const OVERWRITES: bool = true;
    /// A validated key.
    type Key<'a>;
    /// The payload of a write.
    type Content<'a>: Content<'a>;

    /// Validates a key. Must reject invalid UTF-8.
    fn decode_key(bytes: &[u8]) -> Result<Self::Key<'_>, Fault>;
}

/// A key and its new payload, or `None` to remove the key.
pub type Update<'a, S> = (&'a str, Option<<S as Schema>::Content<'a>>);

/// Actors and their newest counters, sorted by actor.
type VersionVector<'a> = Vec<(&'a [u8], u64)>;

/// Calls `visit` with each key, in bytewise order, and the greatest of its payloads according to
/// `order`. The greater actor breaks a tie. Fails if the state is malformed, possibly after some
/// calls. If `visit` breaks, the rest of the state is not read.
#[inline]
pub fn for_each<'a, S: Schema>(
    state: &'a [u8],
    order: impl Fn(&S::Content<'a>, &S::Content<'a>) -> Ordering,
    mut visit: impl FnMut(S::Key<'a>, S::Content<'a>) -> ControlFlow<()>,
) -> Result<(), String> {
    let mut scan = || {
        let (seen, mut cursor) = Cursor::<S>::open(state)?;
        let mut previous = None;
        while let Some(key) = cursor.next_key()? {
            let decoded = check_key::<S>(&mut previous, key)?;
            let mut greatest = None;
            cursor.read_writes(&seen, |EncodedWrite { content, .. }| {
                if greatest.is_none_or(|greatest| order(&content, &greatest).is_ge()) {
                    greatest = Some(content);
                }
            })?;
            if visit(decoded, greatest.expect("every key has a write")).is_break() {
                break;
            }
        }
        Ok(())
    };
    scan().map_err(invalid_state::<S>)
}

/// Applies the updates of the operation with this dot, and returns the new state. Each update
/// replaces all observed writes to its key; of several for one key, the greatest applies. Fails if
/// the state is malformed or already covers the dot.
pub fn apply<S: Schema>(
    state: Option<&[u8]>,
    dot: &Dot,
    updates: Vec<Update<'_, S>>,
) -> Result<Vec<u8>, String> {
    let updates = SortedMap::from_entries(updates, |kept, other| *kept = (*kept).max(*other));
    apply_sorted::<S>(state.unwrap_or(EMPTY_STATE), dot, updates.iter().as_slice())
}

/// Applies a request with this dot, and returns the new state. `updates` are those of its changes, in
/// order, so the last one of a key applies. Fails if the state is malformed or already covers the dot.
pub fn apply_request<S: Schema, T>(
    state: Option<&[u8]>,
    dot: &Dot,
    request: &Request<'_, T>,
    updates: Vec<Update<'_, S>>,
) -> Result<Vec<u8>, String> {
    let mut effects = net_effects::<S>(updates);
    let mut state = Cow::Borrowed(state.unwrap_or(EMPTY_STATE));
    if let Some(scope) = &request.clear {
        state = remove::<S>(&state, &dot.actor, scope, None)?.into();
    }
    if let Some(scope) = &request.scope {
        let mut removed_keys = Vec::new();
        effects.retain(|key, effect| {
            let replaces_all = effect.content.is_some() || S::OVERWRITES && effect.has_write;
            removed_keys.extend((!replaces_all).then_some(*key));
            replaces_all
        });
        state = remove::<S>(&state, &dot.actor, scope, Some(&removed_keys))?.into();
    }
    let updates = Vec::from_iter(effects.iter().map(|(key, effect)| (*key, effect.content)));
    apply_sorted::<S>(&state, dot, &updates)
}

/// What the updates of one request do to a key.
#[derive(Clone, Copy)]
struct Effect<C> {
    /// The position of the last update.
    index: usize,
    /// The payload of the last update, or `None` if that is a removal.
    content: Option<C>,
    /// Whether any of the updates is a write.
    has_write: bool,
}

/// Combines the updates of each key, because a key has at most one write with the request's dot.
fn net_effects<'a, S: Schema>(
    updates: Vec<Update<'a, S>>,
) -> SortedMap<&'a str, Effect<S::Content<'a>>> {
    let effects = updates.into_iter().enumerate().map(|(index, (key, content))| {
        (key, Effect { index, content, has_write: content.is_some() })
    });
    SortedMap::from_entries(effects.collect(), |kept, other| {
        let last = if other.index > kept.index { *other } else { *kept };
        *kept = Effect { has_write: kept.has_write || other.has_write, ..last };
    })
}

/// Like [`apply`], for updates with strictly ascending keys.
fn apply_sorted<S: Schema>(
    state: &[u8],
    dot: &Dot,
    updates: &[Update<'_, S>],
) -> Result<Vec<u8>, String> {
    let (seen, cursor) = Cursor::<S>::open(state).map_err(invalid_state::<S>)?;
    let mut new_seen = seen.clone();
    let writer = find_actor(&seen, &dot.actor).unwrap_or_else(|index| {
        new_seen.insert(index, (&dot.actor, 0));
        index
    });
    advance(&mut new_seen[writer].1, dot.counter)?;
    rewrite(cursor, &seen, &new_seen, writer, updates).map_err(invalid_state::<S>)
}

/// Copies a state with the sorted `updates` of the actor at index `writer` of `new_seen`.
fn rewrite<S: Schema>(
    mut cursor: Cursor<'_, S>,
    seen: &[(&[u8], u64)],
    new_seen: &[(&[u8], u64)],
    writer: usize,
    mut updates: &[Update<'_, S>],
) -> Result<Vec<u8>, Fault> {
    let is_new_actor = new_seen.len() > seen.len();
    let mut key_count = cursor.keys_left;
    // Unchanged input is copied in runs. This is the input from the start of the current run.
    let mut run = cursor.reader.rest();
    let (mut out, count_at) = start_state(new_seen, key_count, run.len());
    let mut previous = None;
    loop {
        let entry = cursor.reader.rest();
        let key = cursor.next_key()?;

        // Write the updates up to and including this key.
        let mut is_replaced = false;
        while let [(updated_key, content), later @ ..] = updates {
            let order = key.map_or(Ordering::Less, |key| compare(updated_key.as_bytes(), key));
            if order.is_gt() {
                break;
            }
            out.extend_from_slice(&run[..run.len() - entry.len()]);
            (run, updates, is_replaced) = (entry, later, order.is_eq());
            if let Some(content) = content {
                varint::put_bytes(&mut out, updated_key.as_bytes());
                out.push(1);
                varint::put(&mut out, writer as u64);
                out.push(0);
                content.encode(&mut out);
                key_count += 1;
            }
        }
        let Some(key) = key else { break };

        // Dots are relative to the version vector, so encode again those whose entry has changed.
        check_key::<S>(&mut previous, key)?;
        cursor.read_writes(seen, |write| {
            if !is_replaced && (write.actor == writer || is_new_actor && write.actor > writer) {
                let actor = write.actor + usize::from(is_new_actor);
                append(&mut out, &run[..run.len() - write.from_dot.len()]);
                varint::put(&mut out, actor as u64);
                varint::put(&mut out, new_seen[actor].1 - write.counter);
                run = write.from_content;
            }
        })?;
        if is_replaced {
            run = cursor.reader.rest();
            key_count -= 1;
        }
    }
    out.extend_from_slice(run);
    set_key_count(&mut out, count_at, key_count);
    Ok(out)
}

/// Removes the writes in `scope` from the sorted `keys`, or from all keys, for an operation of `writer`.
/// Leaves that operation's dot unused.
fn remove<S: Schema>(
    state: &[u8],
    writer: &[u8],
    scope: &ClearScope,
    keys: Option<&[&str]>,
) -> Result<Vec<u8>, String> {
    let (seen, cursor) = Cursor::<S>::open(state).map_err(invalid_state::<S>)?;
    let mut new_seen = SortedMap::default();
    for &(actor, newest) in &seen {
        *new_seen.get_or_default(actor) = newest;
    }
    if keys.is_none() {
        scope.advance(&mut new_seen, writer);
    }
    copy_remaining(cursor, &seen, new_seen.iter().as_slice(), (scope, keys))
        .map_err(invalid_state::<S>)
}

/// Copies the writes outside `scope` or `keys` into a state whose version vector is `new_seen`.
fn copy_remaining<S: Schema>(
    mut cursor: Cursor<'_, S>,
    seen: &[(&[u8], u64)],
    new_seen: &[(&[u8], u64)],
    (scope, keys): (&ClearScope, Option<&[&str]>),
) -> Result<Vec<u8>, Fault> {
    let actors = Vec::from_iter(seen.iter().map(|(actor, _)| {
        (find_actor(new_seen, actor).expect("no actor is dropped"), scope.last_removed(actor))
    }));
    let (mut out, count_at) = start_state(new_seen, 0, 0);
    let (mut key_count, mut previous, mut remaining) = (0, None, Vec::new());
    while let Some(key) = cursor.next_key()? {
        check_key::<S>(&mut previous, key)?;
        let is_kept = keys
            .is_some_and(|keys| keys.binary_search_by(|it| compare(it.as_bytes(), key)).is_err());
        cursor.read_writes(seen, |write| {
            let (actor, last_removed) = actors[write.actor];
            if is_kept || write.counter > last_removed {
                remaining.push(EncodedWrite { actor, ..write });
            }
        })?;
        if !remaining.is_empty() {
            key_count += 1;
            varint::put_bytes(&mut out, key);
            varint::put(&mut out, remaining.len() as u64);
            for write in remaining.drain(..) {
                varint::put(&mut out, write.actor as u64);
                varint::put(&mut out, new_seen[write.actor].1 - write.counter);
                write.content.encode(&mut out);
            }
        }
    }
    set_key_count(&mut out, count_at, key_count);
    Ok(out)
}

/// Joins the siblings' states. Treats tombstones and errors as [`fold_values`] does.
pub fn fold<S: Schema>(siblings: &[Sibling]) -> Result<Outcome, String> {
    let states = Vec::from_iter(siblings.iter().filter_map(|sibling| sibling.value.as_deref()));
    if states.is_empty() {
        return Ok(Outcome::Deleted);
    }
    join::<S>(&states).map(Outcome::Merged).or_else(|fault| {
        // Which fault the join meets first depends on the order of the siblings.
        let validate = |state| join::<S>(&[state]).map(drop).map_err(invalid_state::<S>);
        fold_values(siblings, validate, |(), ()| ())?;
        Err(invalid_state::<S>(fault))
    })
}

/// One of the states in a join.
struct Input<'a, S> {
    seen: VersionVector<'a>,
    /// The index of each of its actors in the joined version vector.
    joined_indexes: Vec<usize>,
    cursor: Cursor<'a, S>,
    /// The key whose writes the cursor reads next.
    key: Option<&'a [u8]>,
    /// Whether no earlier input has a smaller key.
    is_smallest: bool,
}

/// An actor's latest write to the current key. Its earlier writes cannot survive the join, because
/// the state with this one has seen and replaced them.
struct Candidate<C> {
    actor: usize,
    counter: u64,
    content: C,
    /// The number of states that contain the write.
    holders: usize,
}

fn join<'a, S: Schema>(states: &[&'a [u8]]) -> Result<Vec<u8>, Fault> {
    let mut inputs = Vec::with_capacity(states.len());
    // The newest counters of each actor in all states that know it, in descending order.
    let mut counters = SortedMap::<&[u8], Vec<u64>>::default();
    let (mut max_keys, mut max_bytes) = (0, 0);
    for state in states {
        let (seen, mut cursor) = Cursor::<S>::open(state)?;
        for &(actor, newest) in &seen {
            let counters = counters.get_or_default(actor);
            counters.insert(counters.partition_point(|counter| *counter >= newest), newest);
        }
        (max_keys, max_bytes) = (max_keys.max(cursor.keys_left), max_bytes.max(state.len()));
        let key = cursor.next_key()?;
        inputs.push(Input { seen, joined_indexes: Vec::new(), cursor, key, is_smallest: false });
    }
    let counters = counters.iter().as_slice();
    let seen = Vec::from_iter(counters.iter().map(|(actor, counters)| (*actor, counters[0])));
    for input in &mut inputs {
        let indexes = input.seen.iter().filter_map(|(actor, _)| find_actor(&seen, actor).ok());
        input.joined_indexes.extend(indexes);
    }

    let mut candidates: Vec<Candidate<S::Content<'a>>> = Vec::with_capacity(seen.len());
    let (mut out, count_at) = start_state(&seen, max_keys, max_bytes);
    let (mut key_count, mut previous) = (0, None);
    while let Some((first, key)) = smallest_key(&mut inputs) {
        // Each input is a subsequence of the merged keys, so one check covers all of them.
        check_key::<S>(&mut previous, key)?;
        candidates.clear();
        for input in inputs[first..].iter_mut().filter(|input| input.is_smallest) {
            let mut at = 0;
            input.cursor.read_writes(
                &input.seen,
                |EncodedWrite { actor, counter, content, .. }| {
                    let actor = input.joined_indexes[actor];
                    add_candidate(
                        &mut candidates,
                        &mut at,
                        Candidate { actor, counter, content, holders: 1 },
                    );
                },
            )?;
            input.key = input.cursor.next_key()?;
        }

        // A write was removed if more states have seen it than contain it.
        let survives = |write: &Candidate<_>| {
            counters[write.actor].1.get(write.holders).is_none_or(|seen| *seen < write.counter)
        };
        if !candidates.iter().all(survives) {
            candidates.retain(survives);
        }
        if !candidates.is_empty() {
            key_count += 1;
            varint::put(&mut out, key.len() as u64);
            append(&mut out, key);
            varint::put(&mut out, candidates.len() as u64);
            for write in &candidates {
                varint::put(&mut out, write.actor as u64);
                varint::put(&mut out, seen[write.actor].1 - write.counter);
                write.content.encode(&mut out);
            }
        }
    }
    set_key_count(&mut out, count_at, key_count);
    Ok(out)
}

/// Returns the index of the first input with the smallest key, and that key. From this index on,
/// `is_smallest` marks the inputs with the key. Returns `None` if all inputs are exhausted.
#[inline(always)]
fn smallest_key<'a, S>(inputs: &mut [Input<'a, S>]) -> Option<(usize, &'a [u8])> {
    let mut smallest = None;
    for (index, input) in inputs.iter_mut().enumerate() {
        input.is_smallest = false;
        let Some(key) = input.key else { continue };
        let order = smallest.map_or(Ordering::Less, |(_, smallest)| compare(key, smallest));
        input.is_smallest = order.is_le();
        if order.is_lt() {
            smallest = Some((index, key));
        }
    }
    smallest
}

/// Merges `write` into `candidates`, which are sorted by actor. The search resumes at `at`.
#[inline(always)]
fn add_candidate<C: Ord + Copy>(
    candidates: &mut Vec<Candidate<C>>,
    at: &mut usize,
    write: Candidate<C>,
) {
    while let Some(known) = candidates.get_mut(*at) {
        if known.actor == write.actor {
            if known.counter == write.counter {
                known.holders += 1;
                // Nodes never write two payloads with the same dot. Keep the greater one so that
                // the join is commutative even then.
                known.content = known.content.max(write.content);
            } else if known.counter < write.counter {
                *known = write;
            }
            return;
        }
        if known.actor > write.actor {
            return candidates.insert(*at, write);
        }
        *at += 1;
    }
    candidates.push(write);
}

/// Reads the entries of a state. Calls of `next_key` and `read_writes` must alternate.
struct Cursor<'a, S> {
    reader: Reader<'a>,
    keys_left: usize,
    schema: PhantomData<S>,
}

/// A write and its position in the state.
struct EncodedWrite<'a, C> {
    /// An index into the state's version vector.
    actor: usize,
    counter: u64,
    content: C,
    /// The rest of the state, starting at the write's dot.
    from_dot: &'a [u8],
    /// The rest of the state, starting at the write's payload.
    from_content: &'a [u8],
}

impl<'a, S: Schema> Cursor<'a, S> {
    /// Reads the version vector, and stops before the first key.
    fn open(state: &'a [u8]) -> Result<(VersionVector<'a>, Self), Fault> {
        let mut reader = Reader::new(state);
        if reader.byte()? != VERSION {
            return Err("unknown format version");
        }
        let mut seen = VersionVector::new();
        for _ in 0..reader.number()? {
            let (actor, newest) = (reader.bytes()?, reader.number()?);
            if newest == 0 || seen.last().is_some_and(|(last, _)| compare(last, actor).is_ge()) {
                return Err("actors are not in order");
            }
            seen.push((actor, newest));
        }
        // With a larger count, the input ends first in either case.
        let keys_left = reader.number()?.min(state.len() as u64) as usize;
        Ok((seen, Cursor { reader, keys_left, schema: PhantomData }))
    }

    /// Returns the next key without validating it, or `None` at the end of the state.
    #[inline(always)]
    fn next_key(&mut self) -> Result<Option<&'a [u8]>, Fault> {
        if self.keys_left == 0 {
            return Reader::new(self.reader.rest()).end().map(|()| None);
        }
        self.keys_left -= 1;
        self.reader.bytes().map(Some)
    }

    /// Validates and visits the writes to the current key.
    #[inline(always)]
    fn read_writes(
        &mut self,
        seen: &[(&[u8], u64)],
        mut visit: impl FnMut(EncodedWrite<'a, S::Content<'a>>),
    ) -> Result<(), Fault> {
        let mut reader = Reader::new(self.reader.rest());
        let (mut writes_left, mut from_dot, mut actor);
        // Most keys have one write, and most states fewer than 128 actors.
        if let [1, index @ ..0x80, rest @ ..] = reader.rest() {
            (writes_left, from_dot, actor) = (0, &reader.rest()[1..], usize::from(*index));
            reader = Reader::new(rest);
        } else {
            writes_left = reader.number()?.checked_sub(1).ok_or(KEYS_NOT_IN_ORDER)?;
            (from_dot, actor) = (reader.rest(), read_actor(&mut reader)?);
        }
        loop {
            let (_, newest) = *seen.get(actor).ok_or("a write has an invalid actor index")?;
            let age = reader.number()?;
            if age >= newest {
                return Err("a dot counter is out of range");
            }
            let from_content = reader.rest();
            let content = Content::decode(&mut reader)?;
            visit(EncodedWrite { actor, counter: newest - age, content, from_dot, from_content });
            if writes_left == 0 {
                break;
            }

            let previous = actor;
            (writes_left, from_dot, actor) =
                (writes_left - 1, reader.rest(), read_actor(&mut reader)?);
            if actor <= previous {
                return Err("writes are not in order");
            }
        }
        self.reader = reader;
        Ok(())
    }
}

#[inline(always)]
fn read_actor(reader: &mut Reader) -> Result<usize, Fault> {
    Ok(usize::try_from(reader.number()?).unwrap_or(usize::MAX))
}

/// Validates a key and checks that it follows `previous`, which it then replaces.
#[inline(always)]
fn check_key<'a, S: Schema>(
    previous: &mut Option<&'a [u8]>,
    key: &'a [u8],
) -> Result<S::Key<'a>, Fault> {
    let decoded = S::decode_key(key)?;
    match previous.replace(key) {
        Some(previous) if compare(previous, key).is_ge() => Err(KEYS_NOT_IN_ORDER),
        _ => Ok(decoded),
    }
}

fn find_actor(seen: &[(&[u8], u64)], actor: &[u8]) -> Result<usize, usize> {
    seen.binary_search_by(|(candidate, _)| compare(candidate, actor))
}

/// Encodes everything before the first key, from estimates of the number and size of the entries.
/// Also returns the offset of the key count.
fn start_state(seen: &[(&[u8], u64)], key_count: usize, entry_bytes: usize) -> (Vec<u8>, usize) {
    let mut out = vec![VERSION];
    varint::put(&mut out, seen.len() as u64);
    for (actor, newest) in seen {
        varint::put_bytes(&mut out, actor);
        varint::put(&mut out, *newest);
    }
    let count_at = out.len();
    varint::put(&mut out, key_count as u64);
    // Leave room to grow, so that a new key does not double the buffer.
    out.reserve(entry_bytes + entry_bytes / 32 + 64);
    (out, count_at)
}

/// Replaces the estimated key count. The entries move only if its length changes.
fn set_key_count(out: &mut Vec<u8>, count_at: usize, key_count: usize) {
    let mut encoded = Vec::new();
    varint::put(&mut encoded, key_count as u64);
    let continued = out[count_at..].iter().take_while(|byte| **byte >= 0x80).count();
    out.splice(count_at..=count_at + continued, encoded);
}

fn invalid_state<S: Schema>(fault: Fault) -> String {
    format!("invalid {} state: {fault}", S::NAME)
}
