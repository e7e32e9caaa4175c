//! Idempotency keys that were evicted from an item's causal context.
//!
//! The context is part of every row, message and token, so it holds only the latest
//! [`MAX_IDEMPOTENCY_KEYS`] [idempotency keys](crate::idempotency). The store saves evicted keys in
//! the same commit as the row and retains them for at least [`RETENTION_MS`]. If a mutation
//! involves an evicted key, the store applies it as if the key were still in the context
//! ([`keys_to_look_up`], [`apply_with_evicted_keys`]), so the same deduplication rules apply.
//! The records of [outcomes](crate::outcomes) are kept in the same way, without ever being in the row.
//!
//! Guarantees: evicted keys are not part of the row, and an item that has never evicted a key has
//! no overhead.

use crate::context::Context;
use crate::dot::Dot;
use crate::idempotency::{IdempotencyRecord, MAX_IDEMPOTENCY_KEYS};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{Mutation, MutationOutcome, Row, apply};
use crate::siblings::{SiblingSet, StateHash, Version};
use crate::version::VersionOrigin;

/// Minimum retention of an evicted idempotency key, in milliseconds. Clients retry for about 30
/// seconds, or for a few minutes if their requests are queued.
pub const RETENTION_MS: u64 = 10 * 60 * 1_000;

/// Number of time buckets that [`RETENTION_MS`] is divided into. The store purges evicted
/// idempotency keys a whole bucket at a time, so a key may be kept for one extra bucket. Buckets
/// measure node uptime, so clock errors and pauses cannot shorten the retention.
pub const RETENTION_PERIODS: u64 = 2;

/// An idempotency key that was evicted from an item's context.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct EvictedKey {
    pub idempotency: IdempotencyRecord,
    /// Timestamp of the write, in microseconds since the Unix epoch.
    pub written_at_us: u64,
}

/// Returns each idempotency key in the context, with its request hash and timestamp.
fn keys_in_context(context: &Context) -> impl Iterator<Item = EvictedKey> + '_ {
    context.idempotency_keys().flat_map(|(key_hash, counters)| {
        let to_record =
            move |request_hash: &u64| IdempotencyRecord::from_hashes(key_hash, *request_hash);
        counters.dot_cloud.iter().map(move |request_hash| EvictedKey {
            idempotency: to_record(request_hash),
            written_at_us: counters.newest_us,
        })
    })
}

/// Returns whether the context has reached its limit of idempotency keys.
fn may_have_evicted_keys(set: &SiblingSet) -> bool {
    !is_planted(PlantedBug::EvictedKeysIgnored)
        && set.context().idempotency_keys().count() >= MAX_IDEMPOTENCY_KEYS
}

/// Returns how many keys one set lacks of another that may have evicted some.
pub fn key_gap(a: &SiblingSet, b: &SiblingSet) -> usize {
    let gap = |ahead: &SiblingSet, behind: &SiblingSet| {
        let keys = ahead.context().idempotency_keys();
        let missing = keys.filter(|(key_hash, _)| !behind.context().has_idempotency_key(*key_hash));
        if may_have_evicted_keys(ahead) { missing.count() } else { 0 }
    };
    gap(a, b).max(gap(b, a))
}

/// Returns the key of each sibling that at least `min_newer_keys` keyed writes have followed.
pub fn keys_of_siblings(
    set: &SiblingSet,
    min_newer_keys: usize,
) -> impl Iterator<Item = IdempotencyRecord> {
    set.siblings().filter_map(move |(dot, version)| {
        let VersionOrigin::KeyedWrite(key) = version.origin(dot) else { return None };
        let newer_keys =
            keys_in_context(set.context()).filter(|key| key.written_at_us > version.written_at_us);
        (newer_keys.count() >= min_newer_keys).then_some(key)
    })
}

/// Returns the hashes of the `keys` that a read must look up, because the row lacks them.
pub fn hashes_to_look_up(row: Option<&Row>, keys: &[IdempotencyRecord]) -> Vec<u64> {
    let is_missing =
        |key: &&IdempotencyRecord| row.is_none_or(|row| !key.is_key_in(row.set.context()));
    keys.iter().filter(is_missing).map(|key| key.key_hash()).collect()
}

/// Returns the hashes of the idempotency keys that the store must look up before it applies
/// `mutation`.
pub fn keys_to_look_up(row: Option<&Row>, mutation: &Mutation) -> Vec<u64> {
    let Some(context) =
        row.filter(|row| may_have_evicted_keys(&row.set)).map(|row| row.set.context())
    else {
        return match mutation {
            Mutation::Accept { new_key_hashes, .. } => new_key_hashes.clone(),
            _ => Vec::new(),
        };
    };
    match mutation {
        Mutation::Write { write, .. } => hashes_to_look_up(row, write.idempotency.as_slice()),
        // Look up nothing: a compare-and-swap does not depend on evicted idempotency keys.
        Mutation::Replace { .. } => Vec::new(),
        _ => (incoming_context(mutation).idempotency_keys())
            .map(|(key_hash, _)| key_hash)
            .filter(|key_hash| !context.has_idempotency_key(*key_hash))
            .collect(),
    }
}

/// Returns the keys of stored writes among `found`. They do not count if the row cannot have evicted
/// them, because it was purged or handed off since.
fn keys_of_writes(row: Option<&Row>, found: &[EvictedKey]) -> Vec<EvictedKey> {
    let has_evicted = row.is_some_and(|row| may_have_evicted_keys(&row.set));
    found.iter().filter(|key| has_evicted && !key.idempotency.is_outcome()).copied().collect()
}

/// Adds the keys and outcomes that a read has `found` to the row's context, and returns the row and its
/// new state hash.
pub fn with_evicted_keys(
    row: Option<(Row, StateHash)>,
    found: &[EvictedKey],
) -> Option<(Row, StateHash)> {
    let mut keys = keys_of_writes(row.as_ref().map(|(row, _)| row), found);
    keys.extend(found.iter().filter(|key| key.idempotency.is_outcome()));
    if keys.is_empty() {
        return row;
    }
    let mut row = row.map(|(row, _)| row).unwrap_or_default();
    for key in keys {
        row.set.record_idempotency_key(key.idempotency, key.written_at_us);
    }
    let state_hash = row.set.hash();
    Some((row, state_hash))
}

/// Applies a mutation like [`apply`], taking the keys and outcomes that were `found` into account. Also
/// returns the keys that this mutation evicts, and its outcomes.
pub fn apply_with_evicted_keys(
    row: Option<Row>,
    found: &[EvictedKey],
    mut mutation: Mutation,
) -> (Option<Row>, MutationOutcome, Vec<EvictedKey>) {
    let outcomes = match &mut mutation {
        Mutation::Sync { set, .. }
        | Mutation::Accept { set, .. }
        | Mutation::Join { planned: Row { set, .. }, .. } => set.take_outcomes(),
        _ => Vec::new(),
    };
    // A proposal repeats the outcomes that its coordinator has read, which are those of other requests.
    if let Mutation::Accept { new_key_hashes, .. } = &mutation
        && found.iter().any(|EvictedKey { idempotency: key, .. }| {
            key.is_outcome() && new_key_hashes.contains(&key.key_hash()) && !outcomes.contains(key)
        })
        && !is_planted(PlantedBug::ProposalIgnoresStoredKeys)
    {
        return (None, MutationOutcome::KeyReused, Vec::new());
    }
    let evicted = keys_of_writes(row.as_ref(), found);
    let (new_row, outcome, mut keys) = apply_with_keys_of_writes(row, &evicted, mutation);
    if outcome.is_stored() {
        keys.extend(
            outcomes.into_iter().map(|idempotency| EvictedKey { idempotency, written_at_us: 0 }),
        );
    }
    (new_row, outcome, keys)
}

fn apply_with_keys_of_writes(
    row: Option<Row>,
    evicted: &[EvictedKey],
    mutation: Mutation,
) -> (Option<Row>, MutationOutcome, Vec<EvictedKey>) {
    if is_below_idempotency_key_limit(row.as_ref(), &mutation) {
        let (result, outcome) = apply(row, mutation);
        return (result, outcome, Vec::new());
    }
    let (Mutation::Sync { set, .. } | Mutation::Accept { set, .. } | Mutation::Repair { set, .. }) =
        &mutation
    else {
        return apply_and_collect_evictions(row, evicted, mutation);
    };
    if evicted.is_empty() {
        return apply_and_collect_evictions(row, evicted, mutation);
    }
    let old_row = row.clone().unwrap_or_default();
    let incoming_set = set.clone();
    let result = apply_and_collect_evictions(row.clone(), evicted, mutation.clone());
    let new_context = result.0.as_ref().unwrap_or(&old_row).set.context();
    // Skip deduplication if it would drop an incoming sibling whose dot the new context does not
    // cover. The peer would never learn that the sibling is a duplicate, and the replicas would
    // diverge permanently.
    let is_uncovered_duplicate = |(dot, version): (Dot, &Version)| {
        let is_evicted = |key| evicted.iter().any(|evicted| evicted.idempotency.dot() == key);
        version.idempotency_dot().is_some_and(is_evicted) && !new_context.covers(dot)
    };
    if result.1.is_stored() && incoming_set.siblings().any(is_uncovered_duplicate) {
        apply_and_collect_evictions(row, &[], mutation)
    } else {
        result
    }
}

/// Returns the causal context that a mutation carries.
fn incoming_context(mutation: &Mutation) -> &Context {
    match mutation {
        Mutation::Write { write, .. } => &write.client_context,
        Mutation::Sync { set, .. }
        | Mutation::Accept { set, .. }
        | Mutation::Repair { set, .. } => set.context(),
        Mutation::Join { planned: row, .. } | Mutation::Replace { row, .. } => row.set.context(),
    }
}

/// Returns whether the context stays within the idempotency key limit, so that no eviction has
/// happened or will happen.
fn is_below_idempotency_key_limit(row: Option<&Row>, mutation: &Mutation) -> bool {
    let existing_key_count = row.map_or(0, |row| row.set.context().idempotency_keys().count());
    // Use `<` to leave room for the write's own idempotency key.
    existing_key_count + incoming_context(mutation).idempotency_keys().count()
        < MAX_IDEMPOTENCY_KEYS
}

fn apply_and_collect_evictions(
    row: Option<Row>,
    evicted: &[EvictedKey],
    mutation: Mutation,
) -> (Option<Row>, MutationOutcome, Vec<EvictedKey>) {
    let old_row = row.clone().unwrap_or_default();
    let mut eviction_candidates: Vec<EvictedKey> = keys_in_context(old_row.set.context()).collect();
    // Skip the idempotency keys in a client's causal context: the replicas that issued the context
    // already retain them.
    if !matches!(mutation, Mutation::Write { .. }) {
        eviction_candidates.extend(keys_in_context(incoming_context(&mutation)));
    }
    let mut row = row;
    if let Some(row) = &mut row {
        for key in evicted {
            row.set.record_idempotency_key(key.idempotency, key.written_at_us);
        }
    }
    let (new_row, outcome) = apply(row, mutation);
    if !outcome.is_stored() {
        // The mutation was rejected, so report no evicted idempotency keys.
        return (None, outcome, Vec::new());
    }
    // Report the row as unchanged if it equals the stored row. This happens when the mutation only
    // evicts the temporarily restored idempotency keys again.
    let new_row = new_row.filter(|new_row| *new_row != old_row);
    let outcome = match outcome {
        MutationOutcome::Synced { .. } => MutationOutcome::Synced { changed: new_row.is_some() },
        outcome => outcome,
    };
    let new_context = new_row.as_ref().unwrap_or(&old_row).set.context();
    eviction_candidates.retain(|key| {
        let is_already_stored = |evicted: &EvictedKey| {
            evicted.idempotency == key.idempotency && evicted.written_at_us >= key.written_at_us
        };
        !new_context.covers(key.idempotency.dot()) && !evicted.iter().any(is_already_stored)
    });
    // Keep only the latest timestamp of each idempotency key.
    eviction_candidates.sort_unstable_by(|a, b| b.cmp(a));
    eviction_candidates.dedup_by_key(|key| key.idempotency);
    (new_row, outcome, eviction_candidates)
}
