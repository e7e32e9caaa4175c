//! The writes that a `clear` or another removal takes from an observed-remove CRDT.
//!
//! `{"clear":true}` removes all writes in the state. If the client sends a causal context, the node
//! passes a scope to the built-in modules instead:
//!
//! ```text
//! ┌───────────┬────────────────┬─ each listed actor, ascending ─────────┐
//! │ "\0clear" │ keeps unlisted │ actor    │ last removed │ last seen    │
//! │ 6 bytes   │ 00 or 01       │ 16 bytes │ 8, BE        │ 8, BE        │
//! └───────────┴────────────────┴────────────────────────────────────────┘
//! ```
//!
//! The version vector advances to each actor's last seen counter. A later join therefore also
//! removes the writes that the client had read but this replica had not received.
//!
//! Another removal with a context is `"\0scope"`, the length of such a scope (4 bytes, BE), the scope,
//! and the client's operation or array of operations. The replica has all writes in that scope.

use crate::operation;
use crate::sorted_map::SortedMap;
use crate::varint::Reader;

const PREFIX: &[u8] = b"\0clear";
const SCOPED_PREFIX: &[u8] = b"\0scope";
const ACTOR_BYTES: usize = 16;
const SCOPED_CLEAR_IN_ARRAY: &str =
    "an array with a Kinfold-Context cannot contain clear; send the clear in a request of its own";

/// Returns the error of a removal whose scope cannot be separated from later writes. The node responds
/// with 409 and `explanation`.
pub fn inseparable(explanation: &str) -> String {
    ["inseparable: ", explanation].concat()
}

/// An operation of a data type that has `clear`.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<T> {
    /// `{"clear":true}`.
    Clear,
    /// Any other operation.
    Change(T),
}

/// One operation or an array of them, without those that a later `clear` undoes.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a, T> {
    /// The writes that a `clear` removes before the changes, or `None` if there is no `clear`.
    pub clear: Option<ClearScope<'a>>,
    /// The operations after the last `clear`, in order.
    pub changes: Vec<T>,
    /// The writes that the changes may remove, or `None` for all.
    pub scope: Option<ClearScope<'a>>,
}

impl<'a, T> Request<'a, T> {
    /// Parses what a node passes to the module, with `parse` for each of the client's operations.
    ///
    /// Rejects an array that has both a `clear` and a scope, because a node checks the result of a
    /// `clear` with a context only if that is the whole request.
    #[inline]
    pub fn parse(
        body: &'a [u8],
        parse: impl Fn(&[u8]) -> Result<Step<T>, String>,
    ) -> Result<Self, String> {
        if let Some(scope) = ClearScope::decode(body) {
            return Ok(Request { clear: Some(scope), changes: Vec::new(), scope: None });
        }
        let (scope, body) = ClearScope::split(body);
        let (mut clear, mut changes) = (None, Vec::new());
        operation::for_each(body, |json| {
            match parse(json)? {
                Step::Change(change) => changes.push(change),
                Step::Clear if scope.is_some() => return Err(SCOPED_CLEAR_IN_ARRAY.to_owned()),
                Step::Clear => {
                    clear = Some(ClearScope::default());
                    changes.clear();
                }
            }
            Ok(())
        })?;
        Ok(Request { clear, changes, scope })
    }
}

/// The writes to remove. The default is all writes in the state.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ClearScope<'a> {
    actors: SortedMap<&'a [u8], Counters>,
    keeps_unlisted: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Counters {
    last_removed: u64,
    last_seen: u64,
}

impl<'a> ClearScope<'a> {
    /// Decodes a scope. Returns `None` for any other operation, including a malformed scope.
    #[inline]
    pub fn decode(operation: &'a [u8]) -> Option<Self> {
        let [keeps_unlisted @ (0 | 1), entries @ ..] = operation.strip_prefix(PREFIX)? else {
            return None;
        };
        let mut actors = SortedMap::default();
        for entry in entries.chunks(ACTOR_BYTES + 2 * size_of::<u64>()) {
            let (actor, counters) = entry.split_at_checked(ACTOR_BYTES)?;
            let mut reader = Reader::new(counters);
            let last_removed = u64::from_be_bytes(reader.array().ok()?);
            let last_seen = u64::from_be_bytes(reader.array().ok()?);
            if last_seen > last_removed
                || !actors.try_push(actor, Counters { last_removed, last_seen })
            {
                return None;
            }
        }
        Some(ClearScope { actors, keeps_unlisted: *keeps_unlisted == 1 })
    }

    /// Splits an operation into its scope, if it has one, and the client's operation.
    #[inline]
    pub fn split(operation: &'a [u8]) -> (Option<Self>, &'a [u8]) {
        let split = || {
            let (length, rest) = operation.strip_prefix(SCOPED_PREFIX)?.split_first_chunk()?;
            let (scope, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            Some((Some(Self::decode(scope)?), rest))
        };
        split().unwrap_or((None, operation))
    }

    /// Returns the counter up to which the writes of `actor` are removed.
    #[inline]
    pub fn last_removed(&self, actor: &[u8]) -> u64 {
        let unlisted = if self.keeps_unlisted { 0 } else { u64::MAX };
        self.actors.get(actor).map_or(unlisted, |counters| counters.last_removed)
    }

    /// Adds the writes that the client has seen to a version vector. Skips `writer`, the actor of
    /// this operation, whose next dot must remain unused.
    #[inline]
    pub fn advance(&self, seen: &mut SortedMap<&'a [u8], u64>, writer: &[u8]) {
        for (actor, counters) in self.actors.iter() {
            if counters.last_seen > 0 && *actor != writer {
                let newest = seen.get_or_default(actor);
                *newest = counters.last_seen.max(*newest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(actor: u8, last_removed: u64, last_seen: u64) -> Vec<u8> {
        [&[actor; ACTOR_BYTES][..], &last_removed.to_be_bytes(), &last_seen.to_be_bytes()].concat()
    }

    #[test]
    fn advances_only_other_actors_with_seen_writes() {
        let encoded = [PREFIX, &[1], &entry(1, 5, 3), &entry(2, 4, 0), &entry(3, 9, 9)].concat();
        let scope = ClearScope::decode(&encoded).unwrap();
        assert_eq!([1, 2, 4].map(|actor| scope.last_removed(&[actor; ACTOR_BYTES])), [5, 4, 0]);
        let mut seen = SortedMap::default();
        scope.advance(&mut seen, &[3; ACTOR_BYTES]);
        assert_eq!(seen.iter().as_slice(), [(&[1; ACTOR_BYTES][..], 3)]);
    }

    #[test]
    fn rejects_malformed_scopes() {
        for malformed in [
            PREFIX.to_vec(),
            [PREFIX, &[2]].concat(),
            [PREFIX, &[0], &entry(1, 1, 1)[1..]].concat(),
            [PREFIX, &[0], &entry(1, 1, 2)].concat(),
            [PREFIX, &[0], &entry(2, 1, 1), &entry(1, 1, 1)].concat(),
        ] {
            assert_eq!(ClearScope::decode(&malformed), None, "{malformed:?}");
        }
    }
}
