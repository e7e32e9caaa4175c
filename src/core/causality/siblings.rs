//! Sibling sets: the state of an item on one replica.
//!
//! A sibling set is a causal context plus the versions that have not been superseded, keyed by dot.
//! Values are opaque here; reconcilers merge them.
//!
//! Guarantees: [`SiblingSet::sync`] is commutative, associative and idempotent, and drops exactly
//! the versions that the other side has superseded. See *Dotted Version Vectors* (2010) and *Delta
//! State Replicated Data Types* (Almeida, Shoker, Baquero, 2016).
//!
//! Limits: context truncation never loses a live version, but can resurrect a superseded one, if a
//! long-unreachable replica still holds a version from a truncated actor.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::context::{Context, ContextLimits};
use crate::dot::{Actor, ActorKind, Dot};
use crate::expiry::{self, Expiry, ItemExpiry, NEVER_EXPIRES_US};
use crate::idempotency::IdempotencyRecord;
use crate::incarnation::ItemIncarnation;
use crate::lineage::{LINEAGE_FORMAT_VERSION, TtlChange};
use crate::past::ItemPast;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sha256;
use crate::sorted_map::SortedMap;
pub use crate::version::Version;
use crate::version::VersionOrigin;

/// A SHA-256 of an item's context and dots, truncated to 16 bytes.
///
/// Dots identify writes uniquely, so equal hashes imply equal values, and replicas can be compared
/// without transferring values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StateHash(pub [u8; 16]);

impl StateHash {
    /// The hash of an item that was never written. Precomputed, because every read miss and digest
    /// read uses it.
    pub const EMPTY: StateHash = StateHash([
        0x96, 0xa2, 0x96, 0xd2, 0x24, 0xf2, 0x85, 0xc6, 0x7b, 0xee, 0x93, 0xc3, 0x0f, 0x8a, 0x30,
        0x91,
    ]);
}

impl fmt::Debug for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Size of the stack buffer for hashing an item's state. Nearly all states fit, so hashing rarely
/// allocates.
const STACK_BUFFER_BYTES: usize = 512;

/// Serializes only the dots of a sibling map.
struct SiblingDots<'a>(&'a SortedMap<Dot, Version>);

impl Serialize for SiblingDots<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.keys())
    }
}

/// An item's replicated state: its live versions and a causal context of all seen writes.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SiblingSet {
    context: Context,
    siblings: SortedMap<Dot, Version>,
    #[serde(
        skip_serializing_if = "crate::format::before::<LINEAGE_FORMAT_VERSION, _>",
        deserialize_with = "crate::format::since::<LINEAGE_FORMAT_VERSION, _, _>"
    )]
    past: Option<Arc<ItemPast>>,
}

impl SiblingSet {
    /// Creates the state of an item that was never written.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates the delta that replicates one write: only the new version and the client's context.
    pub fn delta(client_context: &Context, dot: Dot, version: Version) -> Self {
        let mut set = SiblingSet { context: client_context.clone(), ..Self::new() };
        set.insert_version(dot, version);
        set
    }

    /// Inserts a new sibling, and adds the sibling's dot and idempotency key to the causal context.
    fn insert_version(&mut self, dot: Dot, version: Version) {
        for covered_dot in [Some(dot), version.idempotency_dot()].into_iter().flatten() {
            self.context.add(covered_dot, version.written_at_us);
        }
        self.siblings.insert(dot, version);
    }

    /// Returns the dot (write id) of the sibling that was written with this idempotency key, if
    /// any.
    pub fn find_by_idempotency_dot(&self, idempotency_dot: Dot) -> Option<Dot> {
        let mut versions = self.siblings.iter();
        versions
            .find(|(_, version)| version.idempotency_dot() == Some(idempotency_dot))
            .map(|(dot, _)| *dot)
    }

    /// Returns whether the replica has never seen a write to the item.
    pub fn is_empty(&self) -> bool {
        self.context.is_empty()
    }

    /// Returns the causal context.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Iterates over the live versions in dot order.
    pub fn siblings(&self) -> impl ExactSizeIterator<Item = (Dot, &Version)> {
        self.siblings.iter().map(|(dot, version)| (*dot, version))
    }

    /// Iterates over the versions that are not tombstones, in dot order.
    pub fn values(&self) -> impl Iterator<Item = (Dot, &Version)> {
        self.siblings().filter(|(_, version)| !version.is_tombstone())
    }

    /// Iterates over the tombstones that are not for an earlier incarnation.
    pub fn current_tombstones(&self) -> impl Iterator<Item = &Version> {
        let versions = self.siblings.values();
        versions.filter(|version| {
            version.is_tombstone() && !version.predates(self.context.incarnation())
        })
    }

    /// Returns what the item remembers of its predecessors, if anything.
    pub fn past(&self) -> Option<&ItemPast> {
        self.past.as_deref()
    }

    /// Adds to the item's past. Returns whether that has changed.
    pub fn join_past(&mut self, other: Option<&ItemPast>) -> bool {
        let Some(other) = other.filter(|_| self.past() != other) else { return false };
        let mut joined = self.past().cloned().unwrap_or_default();
        joined.join(other);
        let has_changed = self.past() != Some(&joined);
        self.past = Some(Arc::new(joined));
        has_changed
    }

    /// Removes the expiry time from all siblings.
    pub fn without_expiry(mut self) -> Self {
        let versions = self.siblings.values_mut();
        versions.for_each(|version| (version.expires, version.lineage) = (None, None));
        self
    }

    /// Replaces the values that `known` covers with empty ones. [`Self::sync`] never takes those
    /// values, so a set with the context `known` merges the result exactly as it merges `self`.
    /// The result must not be stored or merged into any other set.
    pub fn without_values_in(&self, known: &Context) -> Self {
        let mut set = self.clone();
        for (dot, version) in self.siblings.keys().zip(set.siblings.values_mut()) {
            if known.covers(*dot) && !version.is_tombstone() {
                version.value = Some(Bytes::new());
                version.content_type = Arc::default();
            }
        }
        set
    }

    /// Splits the set into its context and its live versions, in dot order.
    pub fn into_parts(self) -> (Context, impl ExactSizeIterator<Item = Version>) {
        (self.context, self.siblings.into_values())
    }

    /// Returns the number of live versions, including tombstones.
    pub fn len(&self) -> usize {
        self.siblings.len()
    }

    /// Returns whether the write `dot` is a live version.
    pub fn is_live(&self, dot: Dot) -> bool {
        self.siblings.contains_key(&dot)
    }

    /// Returns whether the set has any version, including tombstones. False after an expired item
    /// has been removed.
    pub fn has_versions(&self) -> bool {
        !self.siblings.is_empty()
    }

    /// Returns whether the item has no value: no versions, or only tombstones.
    pub fn is_absent(&self) -> bool {
        self.siblings.values().all(Version::is_tombstone)
    }

    /// Returns the latest expiry time among the values, in microseconds since the Unix epoch,
    /// ignoring those that a write has [replaced](crate::lineage). Returns `None`
    /// if there is no value or one never expires.
    pub fn expires_at_us(&self) -> Option<u64> {
        self.expiry().latest_expiry_us
    }

    /// Returns the times at which the item may end.
    pub fn expiry(&self) -> ItemExpiry {
        ItemExpiry::from_siblings(&self.siblings, || self.context.incarnation())
    }

    /// Returns the changes of the TTL that no other change has replaced.
    pub(crate) fn current_ttl_changes(&self) -> impl Iterator<Item = TtlChange> {
        expiry::current_changes(&self.siblings)
    }

    /// Returns the most recent change of the TTL, or `None` if a delete is more recent than every value.
    pub(crate) fn last_ttl_change(&self) -> Option<TtlChange> {
        expiry::last_change(&self.siblings)
    }

    /// Returns the oldest format version that has all optional metadata of this set, if it has any.
    pub(crate) fn metadata_format_version(&self) -> Option<u32> {
        let of_version = |version: &Version| match (&version.lineage, version.expiry_change()) {
            (Some(_), _) => Some(LINEAGE_FORMAT_VERSION),
            (None, change) => change.map(|_| expiry::EXPIRY_CHANGE_FORMAT_VERSION),
        };
        let of_past = self.past.as_ref().map(|_| LINEAGE_FORMAT_VERSION);
        self.siblings.values().filter_map(of_version).max().max(of_past)
    }

    /// Returns a set that expires at the same time, without the metadata for concurrent writes.
    pub fn without_lineage(mut self) -> Self {
        let has_replaced = |version: &Version| {
            version.expiry_change().is_some()
                || version.lineage.as_ref().is_some_and(|lineage| !lineage.replaced.is_empty())
        };
        let common_expiry = self.siblings.values().any(has_replaced).then(|| Expiry {
            at_us: self.expires_at_us().unwrap_or(NEVER_EXPIRES_US),
            created_at_us: self.created_at_us(),
            change: None,
        });
        for value in self.siblings.values_mut().filter(|version| !version.is_tombstone()) {
            (value.expires, value.lineage) = (common_expiry.or(value.expires), None);
        }
        SiblingSet { past: None, ..self }
    }

    /// Returns whether all values have expired at `now_us`, or were removed after that. With the table
    /// at hand, use the [life cycle](crate::lifecycle) instead.
    pub fn is_expired(&self, now_us: u64) -> bool {
        match self.siblings.len() {
            0 => !self.is_empty(),
            _ => self.expires_at_us().is_some_and(|expires_at_us| expires_at_us <= now_us),
        }
    }

    /// Returns when the item was created or re-created (see [`Expiry`]), or 0 if no version records
    /// it.
    pub fn created_at_us(&self) -> u64 {
        self.siblings.values().map(Version::created_at_us).max().unwrap_or(0)
    }

    /// Returns a set with the same causal context and no siblings. A replica that merges the result
    /// drops the siblings of `self`.
    pub fn without_versions(&self) -> Self {
        let mut context = self.context.clone();
        if is_planted(PlantedBug::RemovalCoversUnseen) {
            for dot in self.siblings.keys() {
                let counter = dot.counter + 1;
                context.add(Dot { counter, ..*dot }, 0);
            }
        }
        SiblingSet { context, siblings: SortedMap::new(), past: self.past.clone() }
    }

    /// Returns an upper bound on the encoded size; see [`Context::max_encoded_bytes`].
    pub fn max_encoded_bytes(&self) -> usize {
        let siblings = self.siblings.values();
        let past_bytes = self.past().map_or(0, ItemPast::max_encoded_bytes);
        siblings.fold(self.context.max_encoded_bytes() + 11 + past_bytes, |total, version| {
            let value_bytes = version.value.as_ref().map_or(0, Bytes::len);
            let expiry_bytes = if version.expires.is_some() { 41 } else { 0 };
            let lineage_bytes = version.lineage.as_ref().map_or(0, |it| it.max_encoded_bytes());
            total + 85 + lineage_bytes + expiry_bytes + value_bytes + version.content_type.len()
        })
    }

    /// Returns when the item stops being readable, in microseconds since the Unix epoch: 0 if it is
    /// deleted, `None` if it never expires.
    pub fn visible_until_us(&self) -> Option<u64> {
        if self.is_absent() { Some(0) } else { self.expires_at_us() }
    }

    /// Returns the latest timestamp of any seen write.
    pub fn newest_us(&self) -> u64 {
        let newest_sibling_us = self.siblings.values().map(|version| version.written_at_us).max();
        self.context.newest_us().max(newest_sibling_us.unwrap_or(0))
    }

    /// Hashes the context and the dots of the live versions.
    pub fn hash(&self) -> StateHash {
        let hash_input = (&self.context, SiblingDots(&self.siblings));
        let mut stack_buffer = [0; STACK_BUFFER_BYTES];
        let hash = match postcard::to_slice(&hash_input, &mut stack_buffer) {
            Ok(bytes) => sha256::hash(bytes),
            Err(_) => {
                let bytes = postcard::to_vec(&hash_input)
                    .expect("contexts and dots always encode into memory");
                sha256::hash(&bytes)
            }
        };
        let mut prefix = [0; 16];
        prefix.copy_from_slice(&hash[..16]);
        StateHash(prefix)
    }

    /// Adds a client's write, and removes the versions that `client_context` covers.
    ///
    /// `dot` must be newly minted.
    pub fn put(&mut self, client_context: &Context, dot: Dot, version: Version) {
        debug_assert!(!self.context.covers(dot), "a dot is minted once");
        self.siblings.retain(|dot, version| {
            !client_context.covers(*dot)
                && !version.idempotency_dot().is_some_and(|key| client_context.covers(key))
        });
        self.context.join(client_context);
        self.insert_version(dot, version);
        self.drop_values_before_creation();
    }

    /// Replaces all versions with the result of a merge or an operation, stored under a new dot.
    pub fn supersede_all(&mut self, dot: Dot, version: Version) {
        self.supersede_all_except(&[], dot, version);
    }

    /// Like [`Self::supersede_all`], but keeps the versions with the dots in `kept`.
    pub(crate) fn supersede_all_except(&mut self, kept: &[Dot], dot: Dot, version: Version) {
        debug_assert!(!self.context.covers(dot), "a dot is minted once");
        self.siblings.retain(|dot, _| kept.contains(dot));
        self.context.add(dot, version.written_at_us);
        self.siblings.insert(dot, version);
    }

    /// Removes the versions with these dots, which stay in the causal context.
    pub fn remove(&mut self, dots: &[Dot]) {
        self.siblings.retain(|dot, _| !dots.contains(dot));
    }

    /// Adds an idempotency key to the causal context without adding a sibling.
    pub fn record_idempotency_key(&mut self, idempotency: IdempotencyRecord, written_at_us: u64) {
        self.context.add(idempotency.dot(), written_at_us);
    }

    /// Records the item's incarnation, before a write replaces the siblings.
    pub fn record_incarnation(&mut self, incarnation: ItemIncarnation) {
        self.context.record_incarnation(incarnation);
    }

    /// Removes a dot that identifies no sibling from the causal context.
    pub(crate) fn remove_from_dot_cloud(&mut self, dot: Dot) {
        self.context.remove_from_dot_cloud(dot);
    }

    /// Merges another replica's state or a delta into this set. Returns whether this set changed.
    ///
    /// A version survives if both sides have it, or if one has it and the other has not seen it.
    /// Versions that expired before the item was re-created are dropped.
    pub fn sync(&mut self, other: &SiblingSet) -> bool {
        let mut duplicate_dots = self.duplicate_operations_in(other);
        duplicate_dots.append(&mut other.duplicate_operations_in(self));
        let new_siblings: Vec<(Dot, Version)> = other
            .siblings
            .iter()
            .filter(|(dot, version)| {
                !self.siblings.contains_key(dot)
                    && self.should_keep_sibling(**dot, version)
                    && !duplicate_dots.contains(dot)
            })
            .map(|(dot, version)| (*dot, version.clone()))
            .collect();
        let earlier_attempts = self.earlier_attempts(other);
        let previous_sibling_count = self.siblings.len();
        self.siblings.retain(|dot, version| {
            other.siblings.contains_key(dot)
                || (other.should_keep_sibling(*dot, version) && !duplicate_dots.contains(dot))
                || is_planted(PlantedBug::SyncKeepsDominated)
        });
        let mut siblings_changed =
            self.siblings.len() != previous_sibling_count || !new_siblings.is_empty();
        for (dot, version) in new_siblings {
            self.siblings.insert(dot, version);
        }
        for (key, written_at_us) in earlier_attempts {
            let survivor =
                self.siblings.values_mut().find(|version| version.idempotency_dot() == Some(key));
            if let Some(version) = survivor.filter(|version| version.written_at_us > written_at_us)
            {
                version.written_at_us = written_at_us;
                siblings_changed = true;
            }
        }
        siblings_changed |= self.join_past(other.past());
        if let Some(past) = &self.past {
            self.siblings.retain(|_, version| !past.includes(version));
        }
        let created_at_us = self.created_at_us();
        if created_at_us > 0 && !is_planted(PlantedBug::ExpiredValueResurrected) {
            self.siblings.retain(|_, version| version.expires_at_us() > created_at_us);
        }
        self.drop_values_before_creation();
        self.context.join(&other.context) || siblings_changed
    }

    /// Drops the values that had expired when an item without a TTL was created. Its coordinator knew of
    /// no TTL, and has recorded no creation time, so the item's first write stands for that.
    fn drop_values_before_creation(&mut self) {
        if self.siblings.len() < 2 || is_planted(PlantedBug::ExpiredValueResurrected) {
            return;
        }
        let was_created_without_ttl = |it: &&Version| {
            it.expires.is_none_or(|expiry| expiry.created_at_us == 0 && it.lineage.is_some())
        };
        let without_ttl = self.values().map(|(_, value)| value).filter(was_created_without_ttl);
        let Some(created_at_us) = without_ttl.map(Version::first_written_us).max() else { return };
        self.siblings.retain(|_, version| {
            let had_expired =
                version.written_at_us < created_at_us && version.expires_at_us() <= created_at_us;
            // In formats 9 and 10, an operation without a TTL may have kept this very item.
            !had_expired || version.expiry_change().is_some()
        });
    }

    /// Returns the key and the earlier timestamp of each write that the two sets have with different
    /// timestamps. The surviving attempt takes it, so that a late one does not overtake later writes.
    fn earlier_attempts(&self, other: &SiblingSet) -> Vec<(Dot, u64)> {
        let earlier_attempt = |theirs: &Version| {
            let key = theirs.idempotency_dot().filter(|key| self.context.covers(*key))?;
            let ours = self.siblings.values().find(|ours| ours.idempotency_dot() == Some(key))?;
            (ours.written_at_us != theirs.written_at_us
                && !is_planted(PlantedBug::LateAttemptKeepsTimestamp))
            .then_some((key, ours.written_at_us.min(theirs.written_at_us)))
        };
        other.siblings.values().filter_map(earlier_attempt).collect()
    }

    /// Returns whether a sibling that only the other replica has survives a merge with this set. If
    /// two siblings are attempts of the same write, the one with the lower dot survives.
    fn should_keep_sibling(&self, dot: Dot, version: &Version) -> bool {
        if self.context.covers(dot) {
            return false;
        }
        match version.idempotency_dot() {
            Some(idempotency_dot) if self.context.covers(idempotency_dot) => self
                .find_by_idempotency_dot(idempotency_dot)
                .is_some_and(|existing_dot| dot < existing_dot),
            _ => true,
        }
    }

    /// Returns the versions in `other` to drop as duplicate attempts of an operation.
    ///
    /// A version is a duplicate if this side has a later attempt or, for a module that deduplicates
    /// operations, has seen an attempt and deleted the item. It is kept if it contains other writes
    /// that this side has not seen.
    fn duplicate_operations_in(&self, other: &SiblingSet) -> Vec<Dot> {
        if !self.context.has_idempotency_keys() || !other.context.has_idempotency_keys() {
            return Vec::new();
        }
        let duplicates = other.siblings.iter().filter(|(dot, version)| {
            let is_duplicate = match version.origin(**dot) {
                VersionOrigin::DeduplicatedOperation { key_hash } => {
                    self.is_absent() && self.context.has_idempotency_key(key_hash)
                }
                _ => (other.operation_idempotency_key(**dot, version))
                    .is_some_and(|key| self.context.last_write_us(key) > version.written_at_us),
            };
            is_duplicate && self.dominates_except(**dot, other)
        });
        duplicates.map(|(dot, _)| *dot).collect()
    }

    /// Returns whether all of these hold:
    ///
    /// - This set has seen every write in `other` except `dot`.
    /// - This set has no sibling that `other` has superseded.
    /// - This set has no sibling that could itself be dropped as a duplicate attempt.
    fn dominates_except(&self, dot: Dot, other: &SiblingSet) -> bool {
        let mut versions = self.siblings.iter();
        versions.all(|(dot, version)| {
            let is_latest_attempt = version.origin(*dot) != VersionOrigin::KeyedOperation
                || self.operation_idempotency_key(*dot, version).is_some();
            is_latest_attempt && (other.siblings.contains_key(dot) || !other.context.covers(*dot))
        }) && self.context.covers_all_except(dot, &other.context)
    }

    /// Returns the idempotency key of the CRDT operation that produced this sibling, matched by
    /// timestamp. Returns `None` if the operation had no idempotency key or several keys match.
    fn operation_idempotency_key(&self, dot: Dot, version: &Version) -> Option<Actor> {
        let has_idempotency_key = version.origin(dot) == VersionOrigin::KeyedOperation;
        has_idempotency_key
            .then(|| self.context.unique_idempotency_key_at(version.written_at_us))?
    }

    /// Drops the oldest actors and dots without a live version from the context; see
    /// [`Context::truncate`].
    pub fn truncate(&mut self, limits: ContextLimits) {
        let siblings = &self.siblings;
        let is_live = |actor: Actor| {
            let lowest_dot = Dot { actor, counter: 0 };
            let next_sibling = siblings.lower_bound(&lowest_dot);
            let uses_idempotency_key =
                |version: &Version| version.idempotency_dot().is_some_and(|key| key.actor == actor);
            next_sibling.is_some_and(|(dot, _)| dot.actor == actor)
                || actor.kind() == ActorKind::Incarnation
                || (actor.is_idempotency_key() && siblings.values().any(uses_idempotency_key))
        };
        self.context.truncate(limits.max_actors, is_live);
        self.context.truncate_dot_clouds(limits.max_cloud_dots, |dot| siblings.contains_key(&dot));
    }

    /// Returns whether the context is valid and covers all siblings. Decoders use this to validate
    /// untrusted input.
    pub fn is_well_formed(&self) -> bool {
        is_well_formed(&self.context, &self.siblings, self.past())
    }
}

/// Returns whether the parts of a sibling set are valid, and the context covers all siblings.
pub(crate) fn is_well_formed<V, T>(
    context: &Context,
    siblings: &SortedMap<Dot, Version<V, T>>,
    past: Option<&ItemPast>,
) -> bool {
    let is_valid = |(dot, version): (&Dot, &Version<V, T>)| {
        context.covers(*dot) && version.lineage.as_ref().is_none_or(|it| it.is_well_formed())
    };
    context.is_well_formed()
        && siblings.iter().all(is_valid)
        && past.is_none_or(ItemPast::is_well_formed)
}

impl fmt::Debug for SiblingSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} [", self.context)?;
        for (index, (dot, version)) in self.siblings.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            match &version.value {
                Some(value) => write!(f, "{separator}{dot:?}={}", value.escape_ascii())?,
                None => write!(f, "{separator}{dot:?}=tombstone")?,
            }
        }
        f.write_str("]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_hash_constant_matches_computed_hash() {
        assert_eq!(SiblingSet::new().hash(), StateHash::EMPTY);
    }
}
