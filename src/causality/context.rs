//! Causal contexts: the writes that a write, a replica or a client has seen.
//!
//! A context is a version vector with a dot cloud: for each actor the highest contiguous counter,
//! and the counters seen beyond it. Each actor also carries the latest `written_at` among its seen
//! dots, by which truncation chooses what to forget (Dynamo, section 4.4, cuts the oldest entries).
//!
//! Promises: [`Context::join`] is commutative, associative and idempotent; a context is always
//! compact (no dot lies both in the vector and in the cloud, none lies next to its vector), so
//! equal contexts are equal bytes; keeping the latest `k` actors of a join is itself a join, so
//! replicas that truncate agree.

use serde::{Deserialize, Serialize};

use super::dot::{Actor, Dot};
use super::once::{MAX_KEYS, is_key};
use super::sabotage::{Variant, broken};
use super::sorted::SortedMap;

/// What a context has seen of one actor.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, Hash)]
pub struct Seen {
    /// Every counter from 1 up to this one was seen.
    pub contiguous: u64,
    /// The counters seen beyond it, ascending, none of them `contiguous + 1`.
    pub beyond: Vec<u64>,
    /// The latest `written_at` of a seen dot of this actor, in microseconds since the Unix epoch.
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

    /// The highest counter seen.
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

    /// Takes in what the other has seen. Returns whether anything changed here.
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

    /// Moves counters that have become contiguous out of the cloud.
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

    /// Whether the fields obey their descriptions; decoders check this for bytes from outside.
    fn is_well_formed(&self) -> bool {
        let ascending = self.beyond.windows(2).all(|pair| pair[0] < pair[1]);
        let apart = self
            .beyond
            .first()
            .is_none_or(|&first| self.contiguous.checked_add(1).is_some_and(|next| next < first));
        ascending && apart && self.highest() > 0
    }
}

/// A causal context: a compact set of dots.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Hash)]
pub struct Context {
    seen: SortedMap<Actor, Seen>,
}

impl Context {
    /// The context of a client or replica that has seen nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether the context has seen nothing.
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// Whether the context has seen this write.
    pub fn covers(&self, dot: Dot) -> bool {
        self.seen.get(&dot.actor).is_some_and(|seen| seen.covers(dot.counter))
    }

    /// Whether this context has seen everything that `other` has, except this one write.
    pub fn covers_all_but(&self, dot: Dot, other: &Context) -> bool {
        other.seen.iter().all(|(actor, theirs)| {
            let mine = self.seen.get(actor);
            if *actor != dot.actor {
                // A key names no version, and later ones may have taken its place here.
                return mine.map_or(is_key(*actor), |mine| mine.covers_all(theirs));
            }
            let mut mine = mine.cloned().unwrap_or_default();
            mine.add(dot.counter);
            mine.covers_all(theirs)
        })
    }

    /// The clients' keys that came with writes. They sort before all nodes.
    pub fn keys(&self) -> impl Iterator<Item = (Actor, &Seen)> {
        self.iter().take_while(|(actor, _)| is_key(*actor))
    }

    /// Whether a write came with a client's key.
    pub fn has_keys(&self) -> bool {
        self.keys().next().is_some()
    }

    /// The client's key whose last write has this time; none if there are several.
    pub fn only_key_of(&self, written_at_us: u64) -> Option<Actor> {
        let mut keys = self
            .seen
            .iter()
            .filter(|(actor, seen)| is_key(**actor) && seen.newest_us == written_at_us);
        let (actor, _) = keys.next()?;
        keys.next().is_none().then_some(*actor)
    }

    /// Adds one write, made at `written_at_us`.
    pub fn add(&mut self, dot: Dot, written_at_us: u64) {
        let seen = self.seen.get_or_default(dot.actor);
        seen.add(dot.counter);
        seen.newest_us = seen.newest_us.max(written_at_us);
    }

    /// Adds everything that `other` has seen. Returns whether any of it was new.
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

    /// The same context for an expired item: it covers the same writes, but differs from the
    /// context that the item had before.
    #[must_use]
    pub fn ended(&self) -> Self {
        let newest_us = self.newest_us();
        let mut ended = self.clone();
        // The times of clients' keys identify them, so only those of nodes may change.
        let nodes = ended.seen.iter().map(|(actor, _)| *actor);
        let last = nodes.filter(|actor| !is_key(*actor)).max();
        if let Some(seen) = last.and_then(|node| ended.seen.get_mut(&node)) {
            seen.newest_us = newest_us.saturating_add(1);
        }
        ended
    }

    /// The highest seen counter of the actor, 0 if none was seen.
    pub fn highest(&self, actor: Actor) -> u64 {
        self.seen.get(&actor).map_or(0, Seen::highest)
    }

    /// The latest `written_at` of the actor's seen writes, 0 if none was seen.
    pub fn newest_of(&self, actor: Actor) -> u64 {
        self.seen.get(&actor).map_or(0, |seen| seen.newest_us)
    }

    /// The latest `written_at` of all seen writes, 0 if none was seen.
    pub fn newest_us(&self) -> u64 {
        self.seen.values().map(|seen| seen.newest_us).max().unwrap_or(0)
    }

    /// The actors and what was seen of each, in the order of the actors.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, &Seen)> {
        self.seen.iter().map(|(actor, seen)| (*actor, seen))
    }

    /// How many actors the context names.
    pub fn len(&self) -> usize {
        self.seen.len()
    }

    /// An upper estimate of the encoded size in bytes: a number takes ten at most, an actor
    /// sixteen.
    pub fn room_bytes(&self) -> usize {
        let seen = self.seen.values();
        seen.fold(10, |room, seen| room + 46 + 10 * seen.beyond.len())
    }

    /// Forgets all actors but the `max_actors` with the latest (time, actor), and those for which
    /// `live` holds. Keys of clients count separately, up to [`MAX_KEYS`], so that they do not push
    /// out the nodes that mint.
    ///
    /// The order is by a time that only grows, and ties are broken by the actor. So all replicas
    /// agree, whatever path the entries took.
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

    /// Forgets the lowest counters of clouds that hold more than `max_beyond`.
    ///
    /// This is for tokens only: a client that writes again and again without ever reading collects
    /// one dot per write, and all but the last were superseded long ago.
    pub fn shorten_clouds(&mut self, max_beyond: usize) {
        for seen in self.seen.values_mut() {
            let excess = seen.beyond.len().saturating_sub(max_beyond);
            seen.beyond.drain(..excess);
        }
    }

    /// Whether this module could have made the context; decoders check this for bytes from outside.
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

    /// A dot's time, which depends only on the dot, as for real dots.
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
        /// The context of an expired item covers the same writes as before, but is a different one.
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

        /// A context is a set of dots: every operation gives the same result as on a plain set.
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

        /// Truncating before a join, after it, or on both sides gives one answer.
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
