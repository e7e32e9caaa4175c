//! Translates the causal context of a removal into the writes that a built-in module removes.
//!
//! The modules tag each element with its operation's dot, so a context identifies the elements that
//! a read returned. The coordinator of a `clear` need not have them: the module adds the context to its
//! version vector, and they are removed when the states merge. Any other removal waits for them.
//!
//! A context keeps only the newest `max_actors` actors, but a state keeps all. Writes that were
//! truncated from the item's context therefore count as seen by any client that read later.

use std::collections::BTreeMap;

use kinfold_causality::context::Context;
use kinfold_causality::dot::Actor;
use serde::de::IgnoredAny;

use super::{DocumentEdit, newest_missing_write_us, truncation_horizon_us};
use crate::message::Rejection;

/// An operation on a built-in cart, counter, set or map that removes only what its client has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Removal {
    /// `clear`.
    Everything,
    /// `remove`, `remove_all` or `unset`, or an array of only these.
    Elements,
    /// A cart's `set`, which also adds a quantity, or an array that has one.
    Quantity,
    /// Any other array that has a removal. The module rejects it if that is a `clear`.
    Mixed,
}

/// The keys of an operation, and whether each has a value other than `null`.
type Members = BTreeMap<String, Option<IgnoredAny>>;

impl Removal {
    /// Classifies an operation, or an array of them, by its keys. Returns `None` if it has no removal.
    pub fn of(operation: &[u8]) -> Option<Self> {
        if let Ok(operations) = serde_json::from_slice::<Vec<Members>>(operation) {
            return Self::of_array(&operations);
        }
        let clear = BTreeMap::from([("clear".to_owned(), true)]);
        if serde_json::from_slice(operation).ok() == Some(clear) {
            return Some(Removal::Everything);
        }
        Self::of_members(&serde_json::from_slice(operation).ok()?)
    }

    fn of_array(operations: &[Members]) -> Option<Self> {
        let kinds = || operations.iter().map(Self::of_members);
        let has_clear = operations.iter().any(|members| members.contains_key("clear"));
        if !has_clear && kinds().all(|kind| kind.is_none()) {
            None
        } else if kinds().all(|kind| kind == Some(Removal::Elements)) {
            Some(Removal::Elements)
        } else if kinds().any(|kind| kind == Some(Removal::Quantity)) {
            Some(Removal::Quantity)
        } else {
            Some(Removal::Mixed)
        }
    }

    /// Classifies one operation other than `clear`.
    fn of_members(members: &Members) -> Option<Self> {
        let has = |name: &str| members.get(name).is_some_and(Option::is_some);
        // A set can remove `null`, whereas a cart takes a member with that value for a missing one.
        let removes_null = members.keys().eq(["remove"]);
        if removes_null || has("remove") || has("remove_all") || has("unset") {
            Some(Removal::Elements)
        } else {
            (has("set") && has("quantity")).then_some(Removal::Quantity)
        }
    }
}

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
    /// Returns the writes that this removal takes from an item.
    ///
    /// If it `needs_writes`, or the client's context may be truncated, the item must have the client's
    /// writes, except for those before `purge_horizon_us`, which tombstone GC may have purged.
    pub(crate) fn resolve_removal(
        &self,
        item_context: &Context,
        (max_actors, purge_horizon_us): (usize, u64),
        needs_writes: bool,
    ) -> Result<RemovalScope, Rejection> {
        let client = &self.client_context;
        let item_horizon_us = truncation_horizon_us(item_context, max_actors);
        let may_be_truncated = truncation_horizon_us(client, max_actors).is_some();
        let horizon_us = item_horizon_us.unwrap_or(0);
        let is_too_old = may_be_truncated && client.newest_us() < horizon_us;
        if is_too_old || !client.is_empty() && self.predates_dot_cloud(item_context) {
            return Err(Rejection::PatchConflict(
                "too many nodes have written the item since your read (max_actors); read it again, and \
                 remove the elements individually"
                    .to_owned(),
            ));
        }
        let missing_us = newest_missing_write_us(client, item_context, max_actors);
        if (needs_writes || may_be_truncated)
            && missing_us.is_some_and(|at_us| at_us >= purge_horizon_us)
        {
            return Err(Rejection::NotReady(
                "the nodes that responded do not have the version that the Kinfold-Context names: retry shortly"
                    .to_owned(),
            ));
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
        edit(client).resolve_removal(&context(item), (MAX_ACTORS, 0), false)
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
        let scope = RemovalScope { actors, keeps_unlisted: true };
        assert_eq!(scope.encode_clear(), pinned.concat());
        assert_eq!(
            scope.encode_with(b"{}"),
            [b"\0scope\0\0\0\x27", &pinned.concat()[..], b"{}"].concat()
        );
    }

    #[test]
    fn recognizes_every_spelling_of_a_removal() {
        let cases = [
            (" {\n\"clear\" : true\t}\r\n", Some(Removal::Everything)),
            (r#"{"\u0063lear":true}"#, Some(Removal::Everything)),
            (r#"{"remove":null}"#, Some(Removal::Elements)),
            (r#"{"remove":"a","add":null}"#, Some(Removal::Elements)),
            (r#"{"remove_all":[1]}"#, Some(Removal::Elements)),
            (r#"{"unset":["a"]}"#, Some(Removal::Elements)),
            (r#"{"quantity":2,"set":"a"}"#, Some(Removal::Quantity)),
            (r#"{"set":{"quantity":2}}"#, None),
            (r#"{"add":"a","remove":null}"#, None),
            ("[true]", None),
            ("[]", None),
            (r#"[{"add":"a"},{"set":{"quantity":2}}]"#, None),
            (r#" [{"remove":null},{"remove_all":[1]}]"#, Some(Removal::Elements)),
            (r#"[{"remove":"a"},{"set":"a","quantity":2}]"#, Some(Removal::Quantity)),
            (r#"[{"remove":"a"},{"add":"b"}]"#, Some(Removal::Mixed)),
            (r#"[{"clear":true}]"#, Some(Removal::Mixed)),
        ];
        for (operation, expected) in cases {
            assert_eq!(Removal::of(operation.as_bytes()), expected, "{operation}");
        }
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
        assert!(matches!(much_newer, Err(Rejection::PatchConflict(_))));
        assert!(
            edit(client).resolve_removal(&Context::new(), (MAX_ACTORS, 302), false).is_ok(),
            "purged"
        );
    }
}
