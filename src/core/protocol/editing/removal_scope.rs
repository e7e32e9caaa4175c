//! Translates the causal context of a `clear` into the writes that a built-in module removes.
//!
//! The modules tag each element with its operation's dot, so a context identifies the elements that
//! a read returned. The coordinator need not have them: the module adds the context to its version
//! vector, and they are removed when the states merge.
//!
//! A context keeps only the newest `max_actors` actors, but a state keeps all. Writes that were
//! truncated from the item's context therefore count as seen by any client that read later.

use std::collections::BTreeMap;

use kinfold_causality::context::{ActorCounters, Context};
use kinfold_causality::dot::{Actor, Dot};

use super::DocumentEdit;
use crate::message::Rejection;

/// The writes to remove.
#[derive(Debug)]
pub(crate) struct RemovalScope {
    pub actors: BTreeMap<Actor, Counters>,
    /// Whether the writes of all other actors remain.
    pub keeps_unlisted: bool,
}

/// The part of a scope that concerns one actor.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The counter up to which the writes in the coordinator's state are removed.
    pub last_removed: u64,
    /// The counter up to which writes are removed even if they arrive later.
    pub last_seen: u64,
}

impl DocumentEdit {
    /// Returns the writes that this `clear` removes from an item.
    ///
    /// Fails only if the client's context may be truncated. The item must then have the client's
    /// writes, except for those before `purge_horizon_us`, which tombstone GC may have purged.
    pub(crate) fn resolve_clear(
        &self,
        item_context: &Context,
        max_actors: usize,
        purge_horizon_us: u64,
    ) -> Result<RemovalScope, Rejection> {
        let client = &self.client_context;
        let item_horizon_us = truncation_horizon_us(item_context, max_actors);
        let may_be_truncated = truncation_horizon_us(client, max_actors).is_some();
        let horizon_us = item_horizon_us.unwrap_or(0);
        let is_too_old = may_be_truncated && client.newest_us() < horizon_us;
        if is_too_old || !client.is_empty() && self.predates_dot_cloud(item_context) {
            return Err(Rejection::BadOperation(
                "the Kinfold-Context is older than the item's retained causal context \
                 (max_actors), so nothing was cleared: remove the elements individually"
                    .to_owned(),
            ));
        }
        if may_be_truncated {
            let is_missing = |(actor, counters): (Actor, &ActorCounters)| {
                counters.newest_us >= horizon_us.max(purge_horizon_us)
                    && !item_context.covers(Dot { actor, counter: counters.max_counter() })
            };
            if client.writers().any(is_missing) {
                return Err(Rejection::NotReady(
                    "the nodes that responded do not have the version that the Kinfold-Context \
                     names: retry shortly"
                        .to_owned(),
                ));
            }
        }

        let mut actors = BTreeMap::from_iter(client.writers().map(|(actor, seen)| {
            (actor, Counters { last_removed: seen.max_counter(), last_seen: seen.contiguous })
        }));
        let keeps_unlisted = client.is_empty() || item_horizon_us.is_some() && !may_be_truncated;
        for (actor, item_counters) in item_context.writers() {
            let counters = actors.entry(actor).or_default();
            if keeps_unlisted {
                counters.last_removed = counters.last_seen;
            } else if let Some(unseen) = self.unseen_writes(actor, item_counters).first() {
                counters.last_removed = unseen.first_counter - 1;
            }
        }
        Ok(RemovalScope { actors, keeps_unlisted })
    }
}

/// Returns the timestamp before which actors may have been truncated from `context`, or `None` if
/// it has fewer than `max_actors`.
fn truncation_horizon_us(context: &Context, max_actors: usize) -> Option<u64> {
    let mut timestamps = Vec::from_iter(context.writers().map(|(_, entry)| entry.newest_us));
    timestamps.sort_unstable();
    timestamps.get(timestamps.len().checked_sub(max_actors)?).copied()
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::Epoch;
    use kinfold_causality::id::NodeId;

    use super::super::tests::{context, edit};
    use super::*;

    const MAX_ACTORS: usize = 3;

    fn resolve(
        client: &[(u64, &[u64])],
        item: &[(u64, &[u64])],
    ) -> Result<RemovalScope, Rejection> {
        edit(client).resolve_clear(&context(item), MAX_ACTORS, 0)
    }

    /// Returns each actor's node, last removed counter and last seen counter.
    fn counters(scope: &RemovalScope) -> Vec<[u64; 3]> {
        let actors = scope.actors.iter();
        actors.map(|(actor, entry)| [actor.node.0, entry.last_removed, entry.last_seen]).collect()
    }

    /// Modules that were built with the SDK of release 0.6 decode these bytes.
    #[test]
    fn operation_keeps_its_encoding() {
        let actor = Actor { node: NodeId(2), epoch: Epoch(3) };
        let actors = [(actor, Counters { last_removed: 5, last_seen: 4 })].into();
        let pinned = [&b"\0clear\x01"[..], &[2_u64, 3, 5, 4].map(u64::to_be_bytes).concat()];
        assert_eq!(RemovalScope { actors, keeps_unlisted: true }.encode(), pinned.concat());
    }

    #[test]
    fn scope_is_the_read_whether_the_coordinator_is_ahead_or_behind() {
        let scope = resolve(&[(1, &[1]), (2, &[1, 2])], &[(1, &[1, 2]), (3, &[1])]).unwrap();
        assert_eq!(counters(&scope), [[1, 1, 1], [2, 2, 2], [3, 0, 0]]);
    }

    #[test]
    fn writes_in_a_gap_of_the_context_remain() {
        let scope = resolve(&[(1, &[1, 3])], &[(1, &[1, 2, 3])]).unwrap();
        assert_eq!(counters(&scope), [[1, 1, 1]]);
    }

    #[test]
    fn writes_truncated_before_the_read_are_removed() {
        let client: &[(u64, &[u64])] = &[(2, &[1]), (3, &[1]), (4, &[8])];
        let scope = resolve(client, &[(3, &[1]), (4, &[8, 9]), (5, &[6])]).unwrap();
        assert_eq!(counters(&scope), [[2, 1, 1], [3, 1, 1], [4, 8, 0], [5, 5, 0]]);
        assert!(!scope.keeps_unlisted);
    }

    #[test]
    fn writes_truncated_after_the_read_remain() {
        let scope = resolve(&[(1, &[1])], &[(3, &[1]), (4, &[1]), (5, &[6])]).unwrap();
        assert_eq!(counters(&scope), [[1, 1, 1], [3, 0, 0], [4, 0, 0], [5, 0, 0]]);
        assert!(scope.keeps_unlisted);
    }

    #[test]
    fn truncated_context_needs_a_comparable_item() {
        let client: &[(u64, &[u64])] = &[(1, &[1]), (2, &[1]), (3, &[1])];
        assert!(matches!(resolve(client, &client[..2]), Err(Rejection::NotReady(_))));
        let much_newer = resolve(client, &[(5, &[1]), (6, &[1]), (7, &[1])]);
        assert!(matches!(much_newer, Err(Rejection::BadOperation(_))));
        assert!(edit(client).resolve_clear(&Context::new(), MAX_ACTORS, 302).is_ok(), "purged");
    }
}
