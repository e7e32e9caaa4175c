//! Sibling sets: the state of an item on one replica.
//!
//! A sibling set is a causal context and, by dot, the versions that nothing in the context
//! supersedes. Promises: [`SiblingSet::sync`] is commutative, associative and idempotent, keeps
//! every version that the other side has not superseded and drops every version that it has
//! (*Dotted Version Vectors*, 2010; the delta form is from *Delta State Replicated Data Types*,
//! Almeida, Shoker, Baquero, 2016). Nothing here looks into values: reconcilers combine siblings.
//!
//! Not promised: that truncation never lets a superseded version come back. That may happen when an
//! actor was forgotten long ago, and a replica that was away still has a live version of it.
//! Truncation never loses a live version.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::context::Context;
use super::dot::{Actor, Dot};
use super::expiry::{Ending, Ends, Expiry, NEVER_US};
use super::once::{Once, is_key, is_mark};
use super::sabotage::{Variant, broken};
use super::sorted::SortedMap;

/// One version of an item. Its value and texts are its own, or lie in the row that was read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Version<Value = Bytes, Text = Arc<str>> {
    /// The stored bytes; none when this version deletes the item (a tombstone).
    pub value: Option<Value>,
    /// The media type that the client gave; empty for a tombstone.
    pub content_type: Text,
    /// Microseconds since the Unix epoch by the minting node's clock, never
    /// earlier than anything the write had seen.
    pub written_at_us: u64,
    /// For a version that a fold made: the greatest dot of its latest inputs. The version keeps
    /// this dot when it is folded again, so that the grouping changes nothing. For a client's write
    /// with a key: the key's dot (`once.rs`). For an operation with a key: the key's mark if the
    /// module knows the operation by name, else the version's own dot.
    pub stands_for: Option<Dot>,
    /// When the value ends, if it has an end, or a version before it had one.
    #[serde(
        skip_serializing_if = "crate::format::needs::<4, _>",
        deserialize_with = "crate::format::since::<4, _, _>"
    )]
    pub expires: Option<Expiry>,
    /// Represents a field of the next release, for tests.
    #[cfg(feature = "next-release")]
    #[serde(
        skip_serializing_if = "crate::format::needs::<{ crate::format::NEWEST }, _>",
        deserialize_with = "crate::format::since::<{ crate::format::NEWEST }, _, _>"
    )]
    pub next_release: Option<Arc<str>>,
}

impl Version {
    /// A version that represents only itself.
    pub fn new(value: Option<Bytes>, content_type: Arc<str>, written_at_us: u64) -> Self {
        Version {
            value,
            content_type,
            written_at_us,
            stands_for: None,
            expires: None,
            #[cfg(feature = "next-release")]
            next_release: None,
        }
    }

    /// The dot of the key that came with the client's write of this version.
    pub fn key(&self) -> Option<Dot> {
        self.stands_for.filter(|dot| is_key(dot.actor) && !is_mark(*dot))
    }

    /// Whether a fold made this version, whose own dot is `dot`, from several.
    pub fn is_fold(&self, dot: Dot) -> bool {
        self.folds_as(dot) != dot
    }

    /// The dot by which a reconciler knows this version, whose own is `dot`.
    pub fn folds_as(&self, dot: Dot) -> Dot {
        folds_as(dot, self.stands_for)
    }

    /// When the value ends, in microseconds since the Unix epoch; or [`NEVER_US`].
    pub fn ends_us(&self) -> u64 {
        self.expires.map_or(NEVER_US, |expiry| expiry.at_us)
    }

    /// Whether this version deletes the item.
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }
}

/// See [`Version::folds_as`].
pub(crate) fn folds_as(dot: Dot, stands_for: Option<Dot>) -> Dot {
    stands_for.filter(|dot| !is_key(dot.actor)).unwrap_or(dot)
}

/// The first sixteen bytes of a SHA-256 over an item's context and dots.
///
/// Dots name writes, so equal hashes mean equal values too, and a replica can
/// answer "same as this" without reading a value twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StateHash(pub [u8; 16]);

impl StateHash {
    /// The hash of the state of an item that was never written. Every read that finds no item, and
    /// every hash that a peer asks for, is compared with it.
    pub const OF_NOTHING: StateHash = StateHash([
        0x96, 0xa2, 0x96, 0xd2, 0x24, 0xf2, 0x85, 0xc6, 0x7b, 0xee, 0x93, 0xc3, 0x0f, 0x8a, 0x30,
        0x91,
    ]);
}

impl fmt::Debug for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// States up to this size, which includes nearly all, are hashed without allocating memory.
const SMALL_STATE_BYTES: usize = 512;

/// The dots of a set's versions, as a sequence.
struct Dots<'a>(&'a SortedMap<Dot, Version>);

impl Serialize for Dots<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.keys())
    }
}

/// An item's state: the live versions, and the context of everything that was seen.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SiblingSet {
    context: Context,
    siblings: SortedMap<Dot, Version>,
}

impl SiblingSet {
    /// The state of an item that was never written.
    pub fn new() -> Self {
        Self::default()
    }

    /// The delta that replicates one write: that version and what its client had seen, and nothing
    /// else of the state.
    pub fn delta(client: &Context, dot: Dot, version: Version) -> Self {
        let mut set = SiblingSet { context: client.clone(), siblings: SortedMap::new() };
        set.insert_written(dot, version);
        set
    }

    /// Adds a version that has just been written, and remembers its key.
    fn insert_written(&mut self, dot: Dot, version: Version) {
        for name in [Some(dot), version.key()].into_iter().flatten() {
            self.context.add(name, version.written_at_us);
        }
        self.siblings.insert(dot, version);
    }

    /// The version that a client wrote under this key, if it lives.
    pub fn written_as(&self, key: Dot) -> Option<Dot> {
        let mut versions = self.siblings.iter();
        versions.find(|(_, version)| version.key() == Some(key)).map(|(dot, _)| *dot)
    }

    /// Whether the replica has never seen a write of the item.
    pub fn is_empty(&self) -> bool {
        self.context.is_empty()
    }

    /// What the replica has seen.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The live versions, in the order of their dots.
    pub fn siblings(&self) -> impl ExactSizeIterator<Item = (Dot, &Version)> {
        self.siblings.iter().map(|(dot, version)| (*dot, version))
    }

    /// The same item without an end.
    pub fn without_end(mut self) -> Self {
        let versions = self.siblings.values_mut();
        versions.for_each(|version| version.expires = None);
        self
    }

    /// The context and the live versions, in the order of their dots.
    pub fn into_parts(self) -> (Context, impl ExactSizeIterator<Item = Version>) {
        (self.context, self.siblings.into_values())
    }

    /// How many live versions there are, including tombstones.
    pub fn len(&self) -> usize {
        self.siblings.len()
    }

    /// Whether there are versions, including tombstones: an expired item has none after its
    /// removal.
    pub fn has_versions(&self) -> bool {
        !self.siblings.is_empty()
    }

    /// Whether a client would see no value: no version lives, or tombstones only.
    pub fn is_absent(&self) -> bool {
        self.siblings.values().all(Version::is_tombstone)
    }

    /// When the last of the item's values ends, in microseconds since the Unix epoch: none if one
    /// of them has no end, or if there is no value.
    pub fn ends_us(&self) -> Option<u64> {
        let values = self.siblings.values().filter(|version| !version.is_tombstone());
        let last_us = values.map(Version::ends_us).max();
        last_us.filter(|last_us| *last_us != NEVER_US)
    }

    /// When the item ends by itself, by what its table makes of several versions.
    pub fn ends(&self) -> Ends {
        Ends::of(self.siblings.iter().map(|(dot, version)| Ending {
            written: (version.written_at_us, version.folds_as(*dot)),
            at_us: version.value.as_ref().map(|_| version.ends_us()),
        }))
    }

    /// Whether the item has ended by this time, or had ended before its versions were removed.
    pub fn has_ended(&self, now_us: u64) -> bool {
        match self.siblings.len() {
            0 => !self.is_empty(),
            _ => self.ends_us().is_some_and(|ends_us| ends_us <= now_us),
        }
    }

    /// Since when the item exists without a break, see [`Expiry`]; 0 if none of its versions says
    /// so.
    pub fn since_us(&self) -> u64 {
        let expiries = self.siblings.values().filter_map(|version| version.expires);
        expiries.map(|expiry| expiry.since_us).max().unwrap_or(0)
    }

    /// The state without any version, whose context still covers all of them.
    pub fn without_versions(&self) -> Self {
        let mut context = self.context.clone();
        if broken(Variant::RemovalCoversUnseen) {
            for dot in self.siblings.keys() {
                let counter = dot.counter + 1;
                context.add(Dot { counter, ..*dot }, 0);
            }
        }
        SiblingSet { context, siblings: SortedMap::new() }
    }

    /// An upper estimate of the encoded size in bytes: see [`Context::room_bytes`].
    pub fn room_bytes(&self) -> usize {
        let siblings = self.siblings.values();
        siblings.fold(self.context.room_bytes() + 10, |room, version| {
            let value = version.value.as_ref().map_or(0, Bytes::len);
            let expiry = if version.expires.is_some() { 20 } else { 0 };
            room + 84 + expiry + value + version.content_type.len()
        })
    }

    /// Until when a read finds the item, in microseconds since the Unix epoch: 0 if it is deleted;
    /// none if it has no end.
    pub fn until_us(&self) -> Option<u64> {
        match self.is_absent() {
            true => Some(0),
            false => self.ends_us(),
        }
    }

    /// The latest `written_at` of everything that was seen.
    pub fn newest_us(&self) -> u64 {
        let living = self.siblings.values().map(|version| version.written_at_us).max();
        self.context.newest_us().max(living.unwrap_or(0))
    }

    /// The hash of this state.
    pub fn hash(&self) -> StateHash {
        let hashed = (&self.context, Dots(&self.siblings));
        let mut small = [0; SMALL_STATE_BYTES];
        let hash = match postcard::to_slice(&hashed, &mut small) {
            Ok(bytes) => Sha256::digest(bytes),
            Err(_) => {
                let bytes = postcard::to_stdvec(&hashed)
                    .expect("contexts and dots always encode into memory");
                Sha256::digest(&bytes)
            }
        };
        let mut first = [0; 16];
        first.copy_from_slice(&hash[..16]);
        StateHash(first)
    }

    /// Adds a client's write: the versions that the client had seen go, and the new one comes.
    ///
    /// `dot` must be newly minted, see `replica.rs`.
    pub fn put(&mut self, client: &Context, dot: Dot, version: Version) {
        debug_assert!(!self.context.covers(dot), "a dot is minted once");
        self.siblings.retain(|dot, version| {
            !client.covers(*dot) && !version.key().is_some_and(|key| client.covers(key))
        });
        self.context.join(client);
        self.insert_written(dot, version);
    }

    /// Replaces all versions with one, under a dot of its own: the result of a fold that is stored.
    pub fn supersede_all(&mut self, dot: Dot, version: Version) {
        debug_assert!(!self.context.covers(dot), "a dot is minted once");
        self.siblings.clear();
        self.context.add(dot, version.written_at_us);
        self.siblings.insert(dot, version);
    }

    /// Remembers the key of an operation that has changed the state in place.
    pub fn remember(&mut self, once: Once, written_at_us: u64) {
        self.context.add(once.dot(), written_at_us);
    }

    /// Says of a version that the operation with this key made it, and that the module knows that
    /// operation by name.
    pub(crate) fn mark(&mut self, dot: Dot, once: Once) {
        if let Some(version) = self.siblings.get_mut(&dot) {
            version.stands_for = Some(once.mark());
        }
    }

    /// Joins with another replica's state or with a delta.
    ///
    /// A version lives if both sides hold it, or if one holds it and the other has not seen it; but
    /// not if it had ended when the item began anew. Returns whether anything changed here.
    pub fn sync(&mut self, other: &SiblingSet) -> bool {
        let mut repeated = self.repeated_of(other);
        repeated.append(&mut other.repeated_of(self));
        let new: Vec<(Dot, Version)> = other
            .siblings
            .iter()
            .filter(|(dot, version)| {
                !self.siblings.contains_key(dot)
                    && self.lets_live(**dot, version)
                    && !repeated.contains(dot)
            })
            .map(|(dot, version)| (*dot, version.clone()))
            .collect();
        let count_before = self.siblings.len();
        self.siblings.retain(|dot, version| {
            other.siblings.contains_key(dot)
                || (other.lets_live(*dot, version) && !repeated.contains(dot))
                || broken(Variant::SyncKeepsDominated)
        });
        let changed = self.siblings.len() != count_before || !new.is_empty();
        for (dot, version) in new {
            self.siblings.insert(dot, version);
        }
        let since_us = self.since_us();
        if since_us > 0 && !broken(Variant::ExpiredComesBack) {
            self.siblings.retain(|_, version| version.ends_us() > since_us);
        }
        self.context.join(&other.context) || changed
    }

    /// Whether a version that only the other side holds lives on beside this state. If two nodes
    /// took one write, the version with the lower dot does.
    fn lets_live(&self, dot: Dot, version: &Version) -> bool {
        if self.context.covers(dot) {
            return false;
        }
        match version.key() {
            Some(key) if self.context.covers(key) => {
                self.written_as(key).is_some_and(|other| dot < other)
            }
            _ => true,
        }
    }

    /// The versions of `holder` that an operation made which this side's node carried out again
    /// later; if the module knows it by name, one that this side has deleted. They go, unless they
    /// hold something else that this side has not seen.
    fn repeated_of(&self, holder: &SiblingSet) -> Vec<Dot> {
        if !self.context.has_keys() || !holder.context.has_keys() {
            return Vec::new();
        }
        let made = holder.siblings.iter().filter(|(dot, version)| {
            let is_repeated = match version.stands_for.filter(|dot| is_mark(*dot)) {
                Some(mark) => self.is_absent() && self.context.highest(mark.actor) > 0,
                None => (holder.operation_key(**dot, version))
                    .is_some_and(|key| self.context.newest_of(key) > version.written_at_us),
            };
            is_repeated && self.holds_all_but(**dot, holder)
        });
        made.map(|(dot, _)| *dot).collect()
    }

    /// Whether this side has seen all of `holder` but this one version, has also replaced
    /// everything that the other versions of `holder` replace, and has no version that may go for
    /// the same reason.
    fn holds_all_but(&self, dot: Dot, holder: &SiblingSet) -> bool {
        let mut living = self.siblings.iter();
        living.all(|(dot, version)| {
            let is_last =
                version.stands_for != Some(*dot) || self.operation_key(*dot, version).is_some();
            is_last && (holder.siblings.contains_key(dot) || !holder.context.covers(*dot))
        }) && self.context.covers_all_but(dot, &holder.context)
    }

    /// The key of the client's operation that made this version, if one did: the only key that came
    /// at the version's time.
    fn operation_key(&self, dot: Dot, version: &Version) -> Option<Actor> {
        let is_keyed = version.stands_for == Some(dot);
        is_keyed.then(|| self.context.only_key_of(version.written_at_us))?
    }

    /// Forgets the oldest actors of a long context; see [`Context::truncate`].
    pub fn truncate(&mut self, max_actors: usize) {
        let siblings = &self.siblings;
        let lives = |actor: Actor| {
            let first = Dot { actor, counter: 0 };
            let next = siblings.first_from(&first);
            let is_keys = |version: &Version| version.key().is_some_and(|key| key.actor == actor);
            next.is_some_and(|(dot, _)| dot.actor == actor)
                || (is_key(actor) && siblings.values().any(is_keys))
        };
        self.context.truncate(max_actors, lives);
    }

    /// Whether this module could have made the set; decoders check this for bytes from outside.
    pub fn is_well_formed(&self) -> bool {
        self.context.is_well_formed() && self.siblings.keys().all(|dot| self.context.covers(*dot))
    }
}

impl fmt::Debug for SiblingSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} [", self.context)?;
        for (index, (dot, version)) in self.siblings.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            match &version.value {
                Some(value) => write!(f, "{comma}{dot:?}={}", value.escape_ascii())?,
                None => write!(f, "{comma}{dot:?}=tombstone")?,
            }
        }
        f.write_str("]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_nothing_is_what_hashing_gives() {
        assert_eq!(SiblingSet::new().hash(), StateHash::OF_NOTHING);
    }
}
