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
//! - Joining and keeping the latest `k` actors is itself a join, so replicas that truncate still
//!   converge.

use serde::{Deserialize, Serialize};

use super::dot::{Actor, Dot};
use super::once::{MAX_KEYS, is_key};
use super::sabotage::{Variant, broken};
use super::sorted::SortedMap;

/// One actor's entry in a causal context: the write counters that have been seen.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, Hash)]
pub struct Seen {
    /// All counters in `1..=contiguous` have been seen.
    pub contiguous: u64,
    /// Seen counters above `contiguous + 1`, in ascending order.
    pub beyond: Vec<u64>,
    /// Timestamp of the actor's latest seen write, in microseconds since the Unix epoch.
    pub newest_us: u64,
}

impl Seen {
    fn covers(&self, counter: u64) -> bool {
        counter <= self.contiguous || self.beyond.binary_search(&counter).is_ok()
    }

    fn covers_all(&self, other: &Seen) -> bool {
        other.contiguous <= self.contiguous
            && other.beyond.iter().all(|counter| self.covers(*counter))
    }

    /// Returns the highest counter seen.
    pub fn highest(&self) -> u64 {
        self.beyond.last().copied().unwrap_or(self.contiguous)
    }

    fn add(&mut self, counter: u64) {
        if counter <= self.contiguous {
            return;
        }
        if broken(Variant::VectorCoversCloud) {
            self.contiguous = counter;
            return;
        }
        if let Err(place) = self.beyond.binary_search(&counter) {
            self.beyond.insert(place, counter);
            self.compact();
        }
    }

    /// Merges the counters of `other` into `self`. Returns whether `self` changed.
    fn join(&mut self, other: &Seen) -> bool {
        let mut changed = other.newest_us > self.newest_us || other.contiguous > self.contiguous;
        self.newest_us = self.newest_us.max(other.newest_us);
        self.contiguous = self.contiguous.max(other.contiguous);
        for counter in &other.beyond {
            if *counter > self.contiguous
                && let Err(place) = self.beyond.binary_search(counter)
            {
                self.beyond.insert(place, *counter);
                changed = true;
            }
        }
        if changed {
            self.compact();
        }
        changed
    }

    /// Moves counters that have become contiguous from the dot cloud into the version vector entry.
    fn compact(&mut self) {
        let mut keep_from = 0;
        for &counter in &self.beyond {
            if counter > self.contiguous {
                match self.contiguous.checked_add(1) {
                    Some(next) if next == counter => self.contiguous = counter,
                    _ => break,
                }
            }
            keep_from += 1;
        }
        self.beyond.drain(..keep_from);
    }

    /// Returns whether the entry is non-empty, sorted and compact. Decoders use this to validate
    /// untrusted input.
    fn is_well_formed(&self) -> bool {
        let ascending = self.beyond.windows(2).all(|pair| pair[0] < pair[1]);
        let apart = self
            .beyond
            .first()
            .is_none_or(|&first| self.contiguous.checked_add(1).is_some_and(|next| next < first));
        ascending && apart && self.highest() > 0
    }
}

/// A causal context: a set of dots, stored as a version vector with a dot cloud.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Hash)]
pub struct Context {
    seen: SortedMap<Actor, Seen>,
}

impl Context {
    /// Creates an empty context.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the context covers no writes.
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// Returns whether the context includes the write `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        self.seen.get(&dot.actor).is_some_and(|seen| seen.covers(dot.counter))
    }

    /// Returns whether this context covers every write in `other`, ignoring `dot`.
    pub fn covers_all_but(&self, dot: Dot, other: &Context) -> bool {
        other.seen.iter().all(|(actor, theirs)| {
            let mine = self.seen.get(actor);
            if *actor != dot.actor {
                // Ignore a missing idempotency key: it identifies no version and may have been
                // evicted.
                return mine.map_or(is_key(*actor), |mine| mine.covers_all(theirs));
            }
            let mut mine = mine.cloned().unwrap_or_default();
            mine.add(dot.counter);
            mine.covers_all(theirs)
        })
    }

    /// Returns the entries that record idempotency keys. They sort before all node entries.
    pub fn keys(&self) -> impl Iterator<Item = (Actor, &Seen)> {
        self.iter().take_while(|(actor, _)| is_key(*actor))
    }

    /// Returns whether the context records any idempotency key.
    pub fn has_keys(&self) -> bool {
        self.keys().next().is_some()
    }

    /// Returns the idempotency key last used at `written_at_us`, or `None` unless exactly one
    /// matches.
    pub fn only_key_of(&self, written_at_us: u64) -> Option<Actor> {
        let mut keys = self
            .seen
            .iter()
            .filter(|(actor, seen)| is_key(**actor) && seen.newest_us == written_at_us);
        let (actor, _) = keys.next()?;
        keys.next().is_none().then_some(*actor)
    }

    /// Adds a write and its timestamp to the context.
    pub fn add(&mut self, dot: Dot, written_at_us: u64) {
        let seen = self.seen.get_or_default(dot.actor);
        seen.add(dot.counter);
        seen.newest_us = seen.newest_us.max(written_at_us);
    }

    /// Merges `other` into this context. Returns whether this context changed.
    pub fn join(&mut self, other: &Context) -> bool {
        let mut changed = false;
        for (actor, theirs) in other.seen.iter() {
            match self.seen.get_mut(actor) {
                Some(mine) => changed |= mine.join(theirs),
                None => {
                    self.seen.insert(*actor, theirs.clone());
                    changed = true;
                }
            }
        }
        changed
    }

    /// Returns the context to report once the item has expired. It covers the same writes, but has
    /// a later timestamp so that it compares unequal.
    #[must_use]
    pub fn ended(&self) -> Self {
        let newest_us = self.newest_us();
        let mut ended = self.clone();
        // Idempotency keys are looked up by timestamp, so only a node's timestamp may change.
        let nodes = ended.seen.iter().map(|(actor, _)| *actor);
        let last = nodes.filter(|actor| !is_key(*actor)).max();
        if let Some(seen) = last.and_then(|node| ended.seen.get_mut(&node)) {
            seen.newest_us = newest_us.saturating_add(1);
        }
        ended
    }

    /// Returns the actor's highest seen counter, or 0 for an unknown actor.
    pub fn highest(&self, actor: Actor) -> u64 {
        self.seen.get(&actor).map_or(0, Seen::highest)
    }

    /// Returns the timestamp of the actor's latest seen write, or 0 for an unknown actor.
    pub fn newest_of(&self, actor: Actor) -> u64 {
        self.seen.get(&actor).map_or(0, |seen| seen.newest_us)
    }

    /// Returns the timestamp of the latest seen write, or 0 if the context is empty.
    pub fn newest_us(&self) -> u64 {
        self.seen.values().map(|seen| seen.newest_us).max().unwrap_or(0)
    }

    /// Iterates over the actors and their counters, ordered by actor.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, &Seen)> {
        self.seen.iter().map(|(actor, seen)| (*actor, seen))
    }

    /// Returns the number of actors, including idempotency keys.
    pub fn len(&self) -> usize {
        self.seen.len()
    }

    /// Returns an upper bound on the encoded size: at most 10 bytes per integer and 16 per actor.
    pub fn room_bytes(&self) -> usize {
        let seen = self.seen.values();
        seen.fold(10, |room, seen| room + 46 + 10 * seen.beyond.len())
    }

    /// Drops all but the `max_actors` most recent actors, except those for which `is_live` is true.
    /// Idempotency keys have their own limit, [`MAX_IDEMPOTENCY_KEYS`], so they never evict nodes.
    ///
    /// Actors are ranked by a monotonically increasing timestamp, then by id, so all replicas keep
    /// the same entries regardless of merge order.
    pub fn truncate(&mut self, max_actors: usize, live: impl Fn(Actor) -> bool) {
        if self.seen.len() <= max_actors && self.keys().count() <= MAX_KEYS {
            return;
        }
        for (keys, most) in [(false, max_actors), (true, MAX_KEYS)] {
            let actors = self.seen.iter().filter(|(actor, _)| is_key(**actor) == keys);
            let mut by_age: Vec<(u64, Actor)> =
                actors.map(|(actor, seen)| (seen.newest_us, *actor)).collect();
            by_age.sort_unstable();
            let excess = by_age.len().saturating_sub(most);
            for (_, actor) in &by_age[..excess] {
                if !live(*actor) {
                    self.seen.remove(actor);
                }
            }
        }
    }

    /// Drops the lowest counters of each dot cloud that has more than `max_dots`.
    ///
    /// Use this only for context tokens. A client that keeps writing without reading accumulates
    /// one dot per write, and all but the last are long superseded.
    pub fn shorten_clouds(&mut self, max_beyond: usize) {
        for seen in self.seen.values_mut() {
            let excess = seen.beyond.len().saturating_sub(max_beyond);
            seen.beyond.drain(..excess);
        }
    }

    /// Returns whether all entries satisfy their invariants. Decoders use this to validate
    /// untrusted input.
    pub fn is_well_formed(&self) -> bool {
        self.seen.values().all(Seen::is_well_formed)
    }
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("{")?;
        for (index, (actor, seen)) in self.seen.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{actor:?}:{}", seen.contiguous)?;
            if !seen.beyond.is_empty() {
                write!(f, "+{:?}", seen.beyond)?;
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

    /// Derives a timestamp from the dot, so that each dot always has the same one.
    fn time(dot: &Dot) -> u64 {
        dot.counter * 10 + dot.actor.node.0
    }

    fn context(dots: &BTreeSet<Dot>) -> Context {
        let mut context = Context::new();
        for dot in dots {
            context.add(*dot, time(dot));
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
        fn an_end_changes_a_context_and_what_it_covers_stays(dots in dots()) {
            let before = context(&dots);
            let ended = before.ended();
            let is_by_nodes = dots.iter().any(|dot| !is_key(dot.actor));
            prop_assert_eq!(ended != before, is_by_nodes);
            prop_assert!(ended.is_well_formed());
            for dot in (0..4).flat_map(|actor| (1..9).map(move |counter| dot(actor, counter))) {
                prop_assert_eq!(ended.covers(dot), before.covers(dot));
            }
        }

        #[test]
        fn a_context_is_a_set_of_dots(a in dots(), b in dots()) {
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

        /// Truncating before a join, after it, or both gives the same result.
        #[test]
        fn truncation_is_a_join(a in dots(), b in dots(), c in dots(), keep in 1usize..4) {
            let cut = |mut context: Context| {
                context.truncate(keep, |_| false);
                context
            };
            // Replicas see prefixes of each actor's history, so a later time
            // always comes with the earlier counters.
            let prefix = |dots: &BTreeSet<Dot>| -> BTreeSet<Dot> {
                dots.iter().flat_map(|d| (1..=d.counter).map(|n| dot(d.actor.node.0, n))).collect()
            };
            let (a, b, c) = (context(&prefix(&a)), context(&prefix(&b)), context(&prefix(&c)));
            let once = cut(joined(&joined(&a, &b), &c));
            let early = cut(joined(&cut(joined(&cut(a.clone()), &cut(b.clone()))), &cut(c.clone())));
            let other = cut(joined(&cut(a), &cut(joined(&cut(c), &cut(b)))));
            prop_assert_eq!(&once, &early);
            prop_assert_eq!(&once, &other);
        }
    }

    #[test]
    fn truncation_keeps_the_living() {
        let mut context = context(&BTreeSet::from([dot(0, 1), dot(1, 2), dot(2, 3), dot(3, 4)]));
        context.truncate(1, |actor| actor.node == NodeId(0));
        let left: Vec<u64> = context.iter().map(|(actor, _)| actor.node.0).collect();
        assert_eq!(left, [0, 3]);
    }

    #[test]
    fn counters_at_the_edge_do_not_overflow() {
        let mut context = Context::new();
        context.add(dot(0, u64::MAX), 1);
        context.add(dot(0, u64::MAX - 1), 1);
        assert!(context.covers(dot(0, u64::MAX)));
        assert!(!context.covers(dot(0, 1)));
        assert!(context.is_well_formed());
    }
}
