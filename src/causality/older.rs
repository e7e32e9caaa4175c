//! Older keys of writes, for which an item's context has no room any more.
//!
//! A context travels in every row, message and token, so it names only the latest [`MAX_KEYS`] keys
//! ([`once`](super::once)). Each store keeps the keys that contexts drop beside its rows, written
//! by the same commit, for at least [`KEPT_MS`]. When a change asks about older keys, the store
//! applies it to the row as if the context had not dropped them ([`wanted`], [`apply_knowing`]), so
//! that the rules for recent keys hold for older ones, too.
//!
//! Promises: rows are the same with older keys as without; an item costs nothing extra as long as
//! its context has room for all its keys.

use super::context::Context;
use super::dot::Dot;
use super::once::{MAX_KEYS, Once};
use super::replica::{Mutation, Outcome, Row, apply};
use super::sabotage::{Variant, broken};
use super::siblings::{SiblingSet, StateHash, Version};

/// How long a store keeps a key at least after an item's context dropped it, in milliseconds:
/// clients repeat for half a minute, clients that wait in a queue for some minutes.
pub const KEPT_MS: u64 = 10 * 60 * 1_000;

/// The number of turns into which that time is divided: a store forgets keys one turn at a time, so
/// it keeps each for up to one turn longer. The turns count the time for which the node runs, so
/// that neither a wrong clock nor a pause makes the time shorter.
pub const TURNS: u64 = 2;

/// A key that a context dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OlderKey {
    pub once: Once,
    /// When the write was made, in microseconds since the Unix epoch.
    pub written_at_us: u64,
}

/// The keys that a context names, with the request that came with each.
fn keys_of(context: &Context) -> impl Iterator<Item = OlderKey> + '_ {
    context.keys().flat_map(|(actor, seen)| {
        let once = move |request: &u64| Once::of_numbers(actor.epoch.0, *request);
        seen.beyond
            .iter()
            .map(move |request| OlderKey { once: once(request), written_at_us: seen.newest_us })
    })
}

/// Whether an item's context may have dropped keys.
fn is_full(set: &SiblingSet) -> bool {
    !broken(Variant::OlderKeysForgotten) && set.context().keys().count() >= MAX_KEYS
}

/// Whether a store must look for this key among the older ones to know if the item has seen it
/// before.
pub fn is_wanted(set: &SiblingSet, once: Once) -> bool {
    is_full(set) && !once.is_known(set.context())
}

/// The keys that a store must look for before it makes this change of an item.
pub fn wanted(set: &SiblingSet, mutation: &Mutation) -> Vec<u64> {
    if !is_full(set) {
        return Vec::new();
    }
    let brought = match mutation {
        Mutation::Write { draft, .. } => {
            let once = draft.once.filter(|once| !once.is_known(set.context()));
            return once.map(Once::key).into_iter().collect();
        }
        Mutation::Sync { set, .. } | Mutation::Mend { set, .. } => set,
        Mutation::Join { made, .. } => &made.set,
        // This change does not depend on older keys.
        Mutation::Replace { .. } => return Vec::new(),
    };
    let brought = brought.context().keys().map(|(actor, _)| actor);
    brought.filter(|actor| set.context().highest(*actor) == 0).map(|actor| actor.epoch.0).collect()
}

/// The row as if its context had not dropped these keys, with the hash of its state.
pub fn knowing(mut row: Row, state: StateHash, older: &[OlderKey]) -> (Row, StateHash) {
    if older.is_empty() {
        return (row, state);
    }
    for key in older {
        row.set.remember(key.once, key.written_at_us);
    }
    let state = row.set.hash();
    (row, state)
}

/// Makes a change as [`apply`] does, of a row whose context had dropped the `older` keys. Also
/// returns the keys that the context drops with this change.
pub fn apply_knowing(
    row: Option<Row>,
    older: &[OlderKey],
    mutation: Mutation,
) -> (Option<Row>, Outcome, Vec<OlderKey>) {
    if has_room(row.as_ref(), &mutation) {
        let (made, outcome) = apply(row, mutation);
        return (made, outcome, Vec::new());
    }
    let (Mutation::Sync { set, .. } | Mutation::Mend { set, .. }) = &mutation else {
        return make(row, older, mutation);
    };
    if older.is_empty() {
        return make(row, older, mutation);
    }
    let before = row.clone().unwrap_or_default();
    let brought = set.clone();
    let made = make(row.clone(), older, mutation.clone());
    let after = made.0.as_ref().unwrap_or(&before).set.context();
    // A context without the older key cannot tell the peer that its version is superfluous, and the
    // two replicas would differ for ever. So such a version stays, as after any truncation.
    let is_untold = |(dot, version): (Dot, &Version)| {
        let is_older = |key| older.iter().any(|older| older.once.dot() == key);
        version.key().is_some_and(is_older) && !after.covers(dot)
    };
    match brought.siblings().any(is_untold) {
        true => make(row, &[], mutation),
        false => made,
    }
}

/// The context that comes with a change.
fn brought(mutation: &Mutation) -> &Context {
    match mutation {
        Mutation::Write { draft, .. } => &draft.client,
        Mutation::Sync { set, .. } | Mutation::Mend { set, .. } => set.context(),
        Mutation::Join { made: row, .. } | Mutation::Replace { row, .. } => row.set.context(),
    }
}

/// Whether the context has room for all keys, so that it neither dropped any before nor does so
/// with this change.
fn has_room(row: Option<&Row>, mutation: &Mutation) -> bool {
    let had = row.map_or(0, |row| row.set.context().keys().count());
    // The write itself may bring one more key.
    had + brought(mutation).keys().count() < MAX_KEYS
}

fn make(
    row: Option<Row>,
    older: &[OlderKey],
    mutation: Mutation,
) -> (Option<Row>, Outcome, Vec<OlderKey>) {
    let before = row.clone().unwrap_or_default();
    let mut named: Vec<OlderKey> = keys_of(before.set.context()).collect();
    // A client has the keys in its context from replicas, which keep them.
    if !matches!(mutation, Mutation::Write { .. }) {
        named.extend(keys_of(brought(&mutation)));
    }
    let mut row = row;
    if let Some(row) = &mut row {
        for key in older {
            row.set.remember(key.once, key.written_at_us);
        }
    }
    let (made, outcome) = apply(row, mutation);
    let is_stored =
        matches!(outcome, Outcome::Written(_) | Outcome::Synced { .. } | Outcome::Replaced);
    if !is_stored {
        // The change was not stored, and neither were its keys.
        return (None, outcome, Vec::new());
    }
    // If only older keys were dropped again, the row has not changed.
    let made = made.filter(|made| *made != before);
    let outcome = match outcome {
        Outcome::Synced { .. } => Outcome::Synced { changed: made.is_some() },
        outcome => outcome,
    };
    let now = made.as_ref().unwrap_or(&before).set.context();
    named.retain(|key| {
        let is_kept =
            |older: &OlderKey| older.once == key.once && older.written_at_us >= key.written_at_us;
        !now.covers(key.once.dot()) && !older.iter().any(is_kept)
    });
    // If a key has several times, the latest counts.
    named.sort_unstable_by(|one, other| other.cmp(one));
    named.dedup_by_key(|key| key.once);
    (made, outcome, named)
}
