//! Causal contexts: the sets of writes that a write, a replica or a client has seen.
//!
//! A context is a version vector with a dot cloud: for each actor, the highest contiguous counter
//! and any counters above it. Each entry also has the timestamp of the actor's latest write, so
//! that truncation can drop the oldest entries (Dynamo, section 4.4).
//!
//! Invariants:
//!
//! - [`Context::join`] is commutative, associative and idempotent.
//! - Contexts are compact: no dot in the cloud is covered by the vector or adjacent to it. Equal
//!   contexts therefore have equal encodings.
//! - Joining and keeping the latest `k` actors, or dots of a cloud, is itself a join, so replicas
//!   that truncate still converge.

use serde::{Deserialize, Serialize};

use crate::dot::{Actor, ActorKind, Dot};
use crate::idempotency::MAX_IDEMPOTENCY_KEYS;
use crate::incarnation::ItemIncarnation;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sorted_map::SortedMap;

/// Number of dots that truncation leaves in an actor's dot cloud, besides those of live versions.
///
/// A cloud grows while its gap stays open: in the context of a client that writes without reading,
/// and on a replica that has missed a write. All but its last dots are long superseded. Forgetting
/// one can leave an extra sibling, but never loses a write.
pub const MAX_CLOUD_DOTS: usize = 64;

/// The size to which replicas truncate an item's causal context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContextLimits {
    /// Number of actors, not counting idempotency keys.
    pub max_actors: usize,
    /// Number of dots in each actor's dot cloud.
    pub max_cloud_dots: usize,
}

impl ContextLimits {
    /// Limits that keep all writes.
    pub const NONE: Self = ContextLimits { max_actors: usize::MAX, max_cloud_dots: usize::MAX };

    /// Returns the limits for a table with this `max_actors`.
    pub const fn new(max_actors: usize) -> Self {
        ContextLimits { max_actors, max_cloud_dots: MAX_CLOUD_DOTS }
    }
}

/// One actor's entry in a causal context: the write counters that have been seen.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, Hash)]
pub struct ActorCounters {
    /// All counters in `1..=contiguous` have been seen.
    pub contiguous: u64,
    /// The actor's write counters that were seen out of order (above `contiguous + 1`), sorted
    /// ascending.
    pub dot_cloud: Vec<u64>,
    /// Timestamp of the actor's latest seen write, in microseconds since the Unix epoch.
    pub newest_us: u64,
}

impl ActorCounters {
    fn covers(&self, counter: u64) -> bool {
        counter <= self.contiguous || self.dot_cloud.binary_search(&counter).is_ok()
    }

    fn covers_all(&self, other: &ActorCounters) -> bool {
        other.contiguous <= self.contiguous
            && other.dot_cloud.iter().all(|counter| self.covers(*counter))
    }

    /// Returns the highest counter seen.
    pub fn max_counter(&self) -> u64 {
        self.dot_cloud.last().copied().unwrap_or(self.contiguous)
    }

    fn add(&mut self, counter: u64) {
        if counter <= self.contiguous {
            return;
        }
        if is_planted(PlantedBug::VectorCoversCloud) {
            self.contiguous = counter;
            return;
        }
        if let Err(index) = self.dot_cloud.binary_search(&counter) {
            self.dot_cloud.insert(index, counter);
            self.compact();
        }
    }

    /// Merges the counters of `other` into `self`. Returns whether `self` changed.
    fn join(&mut self, other: &ActorCounters) -> bool {
        let mut has_changed =
            other.newest_us > self.newest_us || other.contiguous > self.contiguous;
        self.newest_us = self.newest_us.max(other.newest_us);
        self.contiguous = self.contiguous.max(other.contiguous);
        for counter in &other.dot_cloud {
            if *counter > self.contiguous
                && let Err(index) = self.dot_cloud.binary_search(counter)
            {
                self.dot_cloud.insert(index, *counter);
                has_changed = true;
            }
        }
        if has_changed {
            self.compact();
        }
        has_changed
    }

    /// Moves counters that have become contiguous from the dot cloud into the version vector entry.
    fn compact(&mut self) {
        let mut first_kept_index = 0;
        for &counter in &self.dot_cloud {
            if counter > self.contiguous {
                match self.contiguous.checked_add(1) {
                    Some(next_counter) if next_counter == counter => self.contiguous = counter,
                    _ => break,
                }
            }
            first_kept_index += 1;
        }
        self.dot_cloud.drain(..first_kept_index);
    }

    /// Returns whether the entry is non-empty, sorted and compact. Decoders use this to validate
    /// untrusted input.
    fn is_well_formed(&self) -> bool {
        let is_ascending = self.dot_cloud.windows(2).all(|pair| pair[0] < pair[1]);
        let has_gap = self.dot_cloud.first().is_none_or(|&first_cloud_counter| {
            self.contiguous
                .checked_add(1)
                .is_some_and(|next_counter| next_counter < first_cloud_counter)
        });
        is_ascending && has_gap && self.max_counter() > 0
    }
}

/// A causal context: a set of dots, stored as a version vector with a dot cloud.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Hash)]
pub struct Context {
    actors: SortedMap<Actor, ActorCounters>,
}

impl Context {
    /// Creates an empty context.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the context covers no writes.
    pub fn is_empty(&self) -> bool {
        self.actors.is_empty()
    }

    /// Returns whether the context includes the write `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        self.actors.get(&dot.actor).is_some_and(|counters| counters.covers(dot.counter))
    }

    /// Returns whether this context covers every write in `other`, ignoring `dot`.
    pub fn covers_all_except(&self, dot: Dot, other: &Context) -> bool {
        other.actors.iter().all(|(actor, other_counters)| {
            let own_counters = self.actors.get(actor);
            if *actor != dot.actor {
                // If this context lacks an entry for an idempotency key, treat the entry as
                // covered: it may have been evicted, and it identifies no sibling.
                return own_counters.map_or(actor.is_idempotency_key(), |own_counters| {
                    own_counters.covers_all(other_counters)
                });
            }
            let mut own_counters = own_counters.cloned().unwrap_or_default();
            own_counters.add(dot.counter);
            own_counters.covers_all(other_counters)
        })
    }

    /// Returns the entries of the nodes that have written the item.
    pub fn writers(&self) -> impl Iterator<Item = (Actor, &ActorCounters)> {
        self.iter().filter(|(actor, _)| actor.kind() == ActorKind::Writer)
    }

    /// Returns the hash of each recorded idempotency key, with the hashes of its requests as counters.
    pub fn idempotency_keys(&self) -> impl Iterator<Item = (u64, &ActorCounters)> {
        // These entries sort before all others.
        self.iter().map_while(|(actor, counters)| match actor.kind() {
            ActorKind::IdempotencyKey { key_hash } => Some((key_hash, counters)),
            ActorKind::Writer | ActorKind::Incarnation => None,
        })
    }

    /// Returns whether the context records the idempotency key with this hash.
    pub fn has_idempotency_key(&self, key_hash: u64) -> bool {
        self.max_counter(Actor::of_idempotency_key(key_hash)) > 0
    }

    /// Returns whether the context records any idempotency key.
    pub fn has_idempotency_keys(&self) -> bool {
        self.idempotency_keys().next().is_some()
    }

    /// Returns the idempotency key that was last used at `written_at_us`. Returns `None` if no key
    /// or several keys have that timestamp.
    pub fn unique_idempotency_key_at(&self, written_at_us: u64) -> Option<Actor> {
        let mut keys = self.actors.iter().filter(|(actor, counters)| {
            actor.is_idempotency_key() && counters.newest_us == written_at_us
        });
        let (actor, _) = keys.next()?;
        keys.next().is_none().then_some(*actor)
    }

    /// Adds a write and its timestamp to the context.
    pub fn add(&mut self, dot: Dot, written_at_us: u64) {
        let counters = self.actors.get_or_default(dot.actor);
        counters.add(dot.counter);
        counters.newest_us = counters.newest_us.max(written_at_us);
    }

    /// Merges `other` into this context. Returns whether this context changed.
    pub fn join(&mut self, other: &Context) -> bool {
        let mut has_changed = false;
        for (actor, other_counters) in other.actors.iter() {
            match self.actors.get_mut(actor) {
                Some(own_counters) => has_changed |= own_counters.join(other_counters),
                None => {
                    self.actors.insert(*actor, other_counters.clone());
                    has_changed = true;
                }
            }
        }
        has_changed
    }

    /// Returns the causal context to report once the item has expired. The result covers the same
    /// writes as `self`, but has a later timestamp so that the two compare unequal.
    #[must_use]
    pub fn after_expiry(&self) -> Self {
        let newest_us = self.newest_us();
        let mut after_expiry = self.clone();
        // Bump the timestamp of a node's entry, not of an idempotency key's entry: idempotency keys
        // are looked up by timestamp.
        let nodes = self.timed_entries().map(|(actor, _)| actor);
        let last_node = nodes.filter(|actor| !actor.is_idempotency_key()).max();
        if let Some(counters) = last_node.and_then(|node| after_expiry.actors.get_mut(&node)) {
            counters.newest_us = newest_us.saturating_add(1);
        }
        after_expiry
    }

    /// Returns the actor's highest seen counter, or 0 for an unknown actor.
    pub fn max_counter(&self, actor: Actor) -> u64 {
        self.actors.get(&actor).map_or(0, ActorCounters::max_counter)
    }

    /// Returns the number of dots in the actor's dot cloud.
    pub fn cloud_len(&self, actor: Actor) -> usize {
        self.actors.get(&actor).map_or(0, |counters| counters.dot_cloud.len())
    }

    /// Returns the timestamp of the actor's latest seen write, or 0 for an unknown actor.
    pub fn last_write_us(&self, actor: Actor) -> u64 {
        self.actors.get(&actor).map_or(0, |counters| counters.newest_us)
    }

    /// Returns the timestamp of the latest seen write, or 0 if the context is empty.
    pub fn newest_us(&self) -> u64 {
        self.timed_entries().map(|(_, counters)| counters.newest_us).max().unwrap_or(0)
    }

    /// Returns the entries that have a timestamp, which a counted incarnation is not.
    #[inline]
    fn timed_entries(&self) -> impl Iterator<Item = (Actor, &ActorCounters)> {
        self.iter().filter(|(actor, counters)| {
            actor.kind() != ActorKind::Incarnation
                || !ItemIncarnation(counters.newest_us).is_counted()
        })
    }

    /// Iterates over the actors and their counters, ordered by actor.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, &ActorCounters)> {
        self.actors.iter().map(|(actor, counters)| (*actor, counters))
    }

    /// Returns the number of actors, including idempotency keys.
    pub fn len(&self) -> usize {
        self.actors.len()
    }

    /// Returns an upper bound on the encoded size: at most 10 bytes per integer and 16 per actor.
    pub fn max_encoded_bytes(&self) -> usize {
        let counters = self.actors.values();
        counters.fold(10, |total, counters| total + 46 + 10 * counters.dot_cloud.len())
    }

    /// Drops the entries of old actors. An actor is kept if it is among the `max_actors` most
    /// recent, or if `is_live` returns true for it. Idempotency keys are also stored as actors, but
    /// count towards a separate limit, [`MAX_IDEMPOTENCY_KEYS`], so they never displace a node's
    /// entry.
    ///
    /// Actors are ranked by the timestamp of their latest write, which only increases, then by id,
    /// so all replicas keep the same entries regardless of merge order.
    pub fn truncate(&mut self, max_actors: usize, is_live: impl Fn(Actor) -> bool) {
        if self.actors.len() <= max_actors
            && self.idempotency_keys().count() <= MAX_IDEMPOTENCY_KEYS
        {
            return;
        }
        for (selects_idempotency_keys, limit) in [(false, max_actors), (true, MAX_IDEMPOTENCY_KEYS)]
        {
            let actors = self
                .actors
                .iter()
                .filter(|(actor, _)| actor.is_idempotency_key() == selects_idempotency_keys);
            let mut actors_by_age: Vec<(u64, Actor)> =
                actors.map(|(actor, counters)| (counters.newest_us, *actor)).collect();
            actors_by_age.sort_unstable();
            let excess_actor_count = actors_by_age.len().saturating_sub(limit);
            for (_, actor) in &actors_by_age[..excess_actor_count] {
                if !is_live(*actor) {
                    self.actors.remove(actor);
                }
            }
        }
    }

    /// Drops all but the highest `max_dots` dots of each dot cloud, except those for which `is_live`
    /// returns true.
    pub fn truncate_dot_clouds(&mut self, max_dots: usize, is_live: impl Fn(Dot) -> bool) {
        for (&actor, counters) in self.actors.iter_mut() {
            let excess_count = counters.dot_cloud.len().saturating_sub(max_dots);
            if let Some(&lowest_kept) = counters.dot_cloud.get(excess_count)
                && excess_count > 0
            {
                let dot_cloud = &mut counters.dot_cloud;
                dot_cloud
                    .retain(|&counter| counter >= lowest_kept || is_live(Dot { actor, counter }));
            }
        }
    }

    /// Removes a dot from its actor's dot cloud, and the actor's entry if nothing else is left in it.
    pub(crate) fn remove_from_dot_cloud(&mut self, dot: Dot) {
        let Some(counters) = self.actors.get_mut(&dot.actor) else { return };
        counters.dot_cloud.retain(|counter| *counter != dot.counter);
        if counters.max_counter() == 0 {
            self.actors.remove(&dot.actor);
        }
    }

    /// Drops the entries of the actors for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(Actor) -> bool) {
        self.actors.retain(|actor, _| keep(*actor));
    }

    /// Returns whether all entries satisfy their invariants. Decoders use this to validate
    /// untrusted input.
    pub fn is_well_formed(&self) -> bool {
        self.actors.values().all(ActorCounters::is_well_formed)
    }
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("{")?;
        for (index, (actor, counters)) in self.actors.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{actor:?}:{}", counters.contiguous)?;
            if !counters.dot_cloud.is_empty() {
                write!(f, "+{:?}", counters.dot_cloud)?;
            }
        }
        f.write_str("}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::dot::Epoch;
    use crate::id::NodeId;

    fn dot(actor: u64, counter: u64) -> Dot {
        Dot { actor: Actor { node: NodeId(actor), epoch: Epoch(0) }, counter }
    }

    fn dots() -> impl Strategy<Value = BTreeSet<Dot>> {
        prop::collection::btree_set((0u64..4, 1u64..8).prop_map(|(a, c)| dot(a, c)), 0..16)
    }

    /// Derives a deterministic timestamp from the dot.
    fn timestamp(dot: &Dot) -> u64 {
        dot.counter * 10 + dot.actor.node.0
    }

    fn context(dots: &BTreeSet<Dot>) -> Context {
        let mut context = Context::new();
        for dot in dots {
            context.add(*dot, timestamp(dot));
        }
        context
    }

    fn joined(a: &Context, b: &Context) -> Context {
        let mut joined = a.clone();
        joined.join(b);
        joined
    }

    proptest! {
        #[test]
        fn expiry_changes_context_but_not_covered_dots(dots in dots()) {
            let before = context(&dots);
            let expired = before.after_expiry();
            let has_node_actor = dots.iter().any(|dot| !dot.actor.is_idempotency_key());
            prop_assert_eq!(expired != before, has_node_actor);
            prop_assert!(expired.is_well_formed());
            for dot in (0..4).flat_map(|actor| (1..9).map(move |counter| dot(actor, counter))) {
                prop_assert_eq!(expired.covers(dot), before.covers(dot));
            }
        }

        #[test]
        fn context_behaves_like_set_of_dots(a in dots(), b in dots()) {
            let union: BTreeSet<Dot> = a.union(&b).copied().collect();
            let joined = joined(&context(&a), &context(&b));
            prop_assert_eq!(&joined, &context(&union));
            prop_assert!(joined.is_well_formed());
            for actor in 0..4 {
                for counter in 1..9 {
                    let dot = dot(actor, counter);
                    prop_assert_eq!(joined.covers(dot), union.contains(&dot));
                }
            }
        }

        #[test]
        fn replicas_that_truncate_clouds_converge(a in dots(), b in dots(), max_dots in 1usize..4) {
            let sync = |own: &Context, other: &Context| {
                let mut context = joined(own, other);
                context.truncate_dot_clouds(max_dots, |_| false);
                context
            };
            let (mut a, mut b) = (context(&a), context(&b));
            for _ in 0..2 {
                a = sync(&a, &b);
                b = sync(&b, &a);
            }
            prop_assert!(a.is_well_formed());
            prop_assert_eq!(a, b);
        }

        /// Truncating causal contexts before merging them, after merging them, or both gives the
        /// same result.
        #[test]
        fn truncation_commutes_with_join(a in dots(), b in dots(), c in dots(), max_actors in 1usize..4) {
            let truncate = |mut context: Context| {
                context.truncate(max_actors, |_| false);
                context
            };
            // Add all lower counters of each dot, because replicas see a prefix of each actor's
            // writes.
            let prefix = |dots: &BTreeSet<Dot>| -> BTreeSet<Dot> {
                dots.iter().flat_map(|d| (1..=d.counter).map(|n| dot(d.actor.node.0, n))).collect()
            };
            let (a, b, c) = (context(&prefix(&a)), context(&prefix(&b)), context(&prefix(&c)));
            let truncated_last = truncate(joined(&joined(&a, &b), &c));
            let truncated_early = truncate(joined(&truncate(joined(&truncate(a.clone()), &truncate(b.clone()))), &truncate(c.clone())));
            let other = truncate(joined(&truncate(a), &truncate(joined(&truncate(c), &truncate(b)))));
            prop_assert_eq!(&truncated_last, &truncated_early);
            prop_assert_eq!(&truncated_last, &other);
        }
    }

    #[test]
    fn truncation_keeps_live_actors() {
        let mut context = context(&BTreeSet::from([dot(0, 1), dot(1, 2), dot(2, 3), dot(3, 4)]));
        context.truncate(1, |actor| actor.node == NodeId(0));
        let remaining_node_ids: Vec<u64> = context.iter().map(|(actor, _)| actor.node.0).collect();
        assert_eq!(remaining_node_ids, [0, 3]);
    }

    #[test]
    fn cloud_truncation_keeps_the_highest_and_the_live_dots() {
        let mut context = context(&[1, 3, 4, 5, 7, 8].map(|counter| dot(1, counter)).into());
        context.truncate_dot_clouds(2, |dot| dot.counter == 4);
        assert_eq!(Vec::from_iter((1..9).filter(|n| context.covers(dot(1, *n)))), [1, 4, 7, 8]);
    }

    #[test]
    fn maximum_counters_do_not_overflow() {
        let mut context = Context::new();
        context.add(dot(0, u64::MAX), 1);
        context.add(dot(0, u64::MAX - 1), 1);
        assert!(context.covers(dot(0, u64::MAX)));
        assert!(!context.covers(dot(0, 1)));
        assert!(context.is_well_formed());
    }
}
