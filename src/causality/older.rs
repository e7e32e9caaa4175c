//! Idempotency keys that were evicted from an item's causal context.
//!
//! The context is part of every row, message and token, so it holds only the latest
//! [`MAX_IDEMPOTENCY_KEYS`] [idempotency keys](super::idempotency). The store saves evicted keys in
//! the same commit as the row and retains them for at least [`RETENTION_MS`]. If a mutation
//! involves an evicted key, the store applies it as if the key were still in the context
//! ([`keys_to_look_up`], [`apply_with_evicted_keys`]), so the same deduplication rules apply.
//!
//! Guarantees: evicted keys are not part of the row, and an item that has never evicted a key has
//! no overhead.

use super::context::Context;
use super::dot::Dot;
use super::once::{MAX_KEYS, Once};
use super::replica::{Mutation, Outcome, Row, apply};
use super::sabotage::{Variant, broken};
use super::siblings::{SiblingSet, StateHash, Version};

/// Minimum retention of an evicted idempotency key, in milliseconds. Clients retry for about 30
/// seconds, or for a few minutes if their requests are queued.
pub const KEPT_MS: u64 = 10 * 60 * 1_000;

/// Number of periods that the retention time is divided into. The store purges one period at a
/// time, so a key may be kept for one extra period. Periods count only the node's running time, so
/// clock errors and pauses cannot shorten the retention.
pub const TURNS: u64 = 2;

/// An idempotency key that was evicted from an item's context.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OlderKey {
    pub once: Once,
    /// Timestamp of the write, in microseconds since the Unix epoch.
    pub written_at_us: u64,
}

/// Returns each idempotency key in the context, with its request hash and timestamp.
fn keys_of(context: &Context) -> impl Iterator<Item = OlderKey> + '_ {
    context.keys().flat_map(|(actor, seen)| {
        let once = move |request: &u64| Once::of_numbers(actor.epoch.0, *request);
        seen.beyond
            .iter()
            .map(move |request| OlderKey { once: once(request), written_at_us: seen.newest_us })
    })
}

/// Returns whether the context has reached its limit of idempotency keys.
fn is_full(set: &SiblingSet) -> bool {
    !broken(Variant::OlderKeysForgotten) && set.context().keys().count() >= MAX_KEYS
}

/// Returns whether the store must search the evicted keys to find out if this idempotency key was
/// used before.
pub fn is_wanted(set: &SiblingSet, once: Once) -> bool {
    is_full(set) && !once.is_known(set.context())
}

/// Returns the hashes of the idempotency keys that the store must look up before it applies
/// `mutation`.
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
        // A compare-and-swap does not depend on evicted keys.
        Mutation::Replace { .. } => return Vec::new(),
    };
    let brought = brought.context().keys().map(|(actor, _)| actor);
    brought.filter(|actor| set.context().highest(*actor) == 0).map(|actor| actor.epoch.0).collect()
}

/// Adds evicted idempotency keys back to the row's context, and returns the row and its new state
/// hash.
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

/// Applies a mutation like [`apply`], taking the `evicted` idempotency keys into account. Also
/// returns the keys that this mutation evicts.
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
    // Without the evicted key in the context, the peer would never learn that its version is a
    // duplicate, and the replicas would diverge permanently. Keep that version, as after any
    // truncation.
    let is_untold = |(dot, version): (Dot, &Version)| {
        let is_older = |key| older.iter().any(|older| older.once.dot() == key);
        version.key().is_some_and(is_older) && !after.covers(dot)
    };
    match brought.siblings().any(is_untold) {
        true => make(row, &[], mutation),
        false => made,
    }
}

/// Returns the causal context that a mutation carries.
fn brought(mutation: &Mutation) -> &Context {
    match mutation {
        Mutation::Write { draft, .. } => &draft.client,
        Mutation::Sync { set, .. } | Mutation::Mend { set, .. } => set.context(),
        Mutation::Join { made: row, .. } | Mutation::Replace { row, .. } => row.set.context(),
    }
}

/// Returns whether the context stays within the idempotency key limit, so that no eviction has
/// happened or will happen.
fn has_room(row: Option<&Row>, mutation: &Mutation) -> bool {
    let had = row.map_or(0, |row| row.set.context().keys().count());
    // The comparison is strict because the write may add a key of its own.
    had + brought(mutation).keys().count() < MAX_KEYS
}

fn make(
    row: Option<Row>,
    older: &[OlderKey],
    mutation: Mutation,
) -> (Option<Row>, Outcome, Vec<OlderKey>) {
    let before = row.clone().unwrap_or_default();
    let mut named: Vec<OlderKey> = keys_of(before.set.context()).collect();
    // Skip the keys in a client's context: they came from replicas, which already retain them.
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
        // The mutation was rejected, so it evicted nothing.
        return (None, outcome, Vec::new());
    }
    // The row is unchanged if the only effect was to evict the restored keys again.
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
    // Keep only the latest timestamp of each key.
    named.sort_unstable_by(|one, other| other.cmp(one));
    named.dedup_by_key(|key| key.once);
    (made, outcome, named)
}
