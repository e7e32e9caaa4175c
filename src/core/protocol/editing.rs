//! Edits: changes to a CRDT, such as collaborative text, relative to the version that the client
//! read.
//!
//! An edit is either an operation or a full modified document, and is applied like any operation.
//! The module also receives the writes that the client had not seen, so that it can reconstruct the
//! client's base version.
//!
//! In a table whose type is not editable, the only edits are [removals](removal_scope) with a context.
//!
//! Guarantees for editable types: the module only gets a state that includes everything the client
//! saw. The context in a minimal response covers only the client's own copy, so its next edit
//! preserves concurrent changes. Once that context is too long for a header, the client must read.

pub mod decimals;
pub mod deletion;
pub mod documents;
pub mod operation_arrays;
pub mod preconditions;
pub mod removal_scope;

use bytes::Bytes;
use kinfold_causality::context::{ActorCounters, Context, MAX_CLOUD_DOTS};
use kinfold_causality::dot::{Actor, Dot};
use kinfold_causality::format;
use kinfold_causality::format::token::{MAX_ISSUED_CHARS, min_token_chars};
use kinfold_causality::idempotency::IdempotencyRecord;

use serde::{Deserialize, Serialize};

use crate::message::Rejection;

/// The format version that introduced [replacements](DocumentEdit::is_replacement), and the rejection that
/// asks for one.
pub const REPLACEMENT_FORMAT_VERSION: u32 = 11;

/// A client's edit of a CRDT document, relative to the document state that the client last read.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DocumentEdit {
    pub body: Bytes,
    /// Whether the body is the full modified document instead of an operation.
    pub is_full_document: bool,
    /// The causal context of the document state that the client edited.
    pub client_context: Context,
    /// Whether to respond with only a causal context and no document, because the client keeps
    /// editing its local copy.
    pub minimal_response: bool,
    /// Whether a full document without a context is a save from the version that the coordinator reads.
    #[serde(
        skip_serializing_if = "format::needs::<11, _>",
        deserialize_with = "format::since::<11, _, _>"
    )]
    pub is_replacement: bool,
}

/// An inclusive range of one actor's write counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct DotRange {
    pub actor: Actor,
    pub first_counter: u64,
    pub last_counter: u64,
}

/// The metadata that a WASM module needs to reconstruct the document state that the client edited.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default)]
pub struct EditBase {
    pub is_full_document: bool,
    /// The item's writes that the client had not seen, in ascending order.
    pub unseen_writes: Vec<DotRange>,
    /// What only a document type receives.
    pub document: documents::DocumentBase,
}

impl DocumentEdit {
    /// Compares the client's context with the item's to find the writes that the client has not
    /// seen.
    ///
    /// Writes of actors truncated from the item's context count as seen. They predate the oldest
    /// remaining actor's, so the edit is rejected unless the client has seen those. It is also
    /// rejected if the item is missing a write that the client saw. That rejection is retryable,
    /// unless all missing writes predate `purge_horizon_us`: tombstone GC may have purged those.
    /// The client need not have seen writes from before the item was re-created at `created_at_us`.
    pub(crate) fn resolve_base(
        &self,
        item_context: &Context,
        created_at_us: u64,
        max_actors: usize,
        purge_horizon_us: u64,
    ) -> Result<EditBase, Rejection> {
        let oldest_entry = item_context.writers().min_by_key(|(_, counters)| counters.newest_us);
        let oldest_entry = oldest_entry.filter(|_| item_context.writers().count() >= max_actors);
        if oldest_entry.is_some_and(|(actor, counters)| {
            counters.newest_us >= created_at_us
                && self.client_context.max_counter(actor) < counters.max_counter()
        }) || self.predates_dot_cloud(item_context)
        {
            return Err(Rejection::VersionTooOld);
        }
        let is_missing = |&(actor, counters): &(Actor, &ActorCounters)| {
            let is_truncated =
                oldest_entry.is_some_and(|(_, entry)| counters.newest_us <= entry.newest_us);
            item_context.max_counter(actor) < counters.max_counter() && !is_truncated
        };
        let missing = self.client_context.writers().filter(is_missing);
        let newest_missing_us = missing.map(|(_, counters)| counters.newest_us).max();
        if newest_missing_us.is_some_and(|written_at_us| written_at_us < purge_horizon_us) {
            return Err(Rejection::VersionTooOld);
        }
        if newest_missing_us.is_some() {
            return Err(Rejection::NotReady(
                "the nodes that responded do not have the version that the Kinfold-Context \
                 names: retry shortly, or read the item again, and reapply the edit"
                    .to_owned(),
            ));
        }
        let unseen_writes = item_context
            .writers()
            .flat_map(|(actor, counters)| self.unseen_writes(actor, counters));
        Ok(EditBase {
            is_full_document: self.is_full_document,
            unseen_writes: unseen_writes.collect(),
            ..EditBase::default()
        })
    }

    /// Returns the client's entry for an actor: its contiguous counter and its dot cloud.
    fn seen_writes(&self, actor: Actor) -> (u64, &[u64]) {
        let entry = self.client_context.iter().find(|(other_actor, _)| *other_actor == actor);
        entry.map_or((0, &[]), |(_, entry)| (entry.contiguous, &entry.dot_cloud))
    }

    /// Returns whether truncation may have dropped dots that the client has not seen from one of the
    /// item's dot clouds, so that its unseen writes are unknown.
    fn predates_dot_cloud(&self, item_context: &Context) -> bool {
        item_context.writers().any(|(actor, counters)| {
            let (contiguous_counter, dot_cloud) = self.seen_writes(actor);
            counters.dot_cloud.len() >= MAX_CLOUD_DOTS
                && dot_cloud.is_empty()
                && lowest_retained(counters) > Some(contiguous_counter)
        })
    }

    /// Returns the ranges of one actor's writes that the client has not seen.
    fn unseen_writes(&self, actor: Actor, item_counters: &ActorCounters) -> Vec<DotRange> {
        let (contiguous_counter, dot_cloud) = self.seen_writes(actor);
        // The writes below the item's and the client's dot clouds were truncated, and count as seen.
        let first_known_counter = lowest_retained(item_counters)
            .filter(|_| contiguous_counter >= item_counters.contiguous)
            .map_or(1, |lowest| dot_cloud.first().map_or(lowest, |seen| lowest.min(*seen)));
        let (mut ranges, mut first_counter) =
            (Vec::new(), first_known_counter.max(contiguous_counter.saturating_add(1)));
        for seen_counter in
            dot_cloud.iter().copied().chain([item_counters.max_counter().saturating_add(1)])
        {
            if first_counter < seen_counter {
                let last_counter = seen_counter - 1;
                ranges.push(DotRange { actor, first_counter, last_counter });
            }
            first_counter = first_counter.max(seen_counter.saturating_add(1));
        }
        ranges
    }
}

/// Returns the lowest counter of a dot cloud that every replica retains.
fn lowest_retained(counters: &ActorCounters) -> Option<u64> {
    counters.dot_cloud.get(counters.dot_cloud.len().saturating_sub(MAX_CLOUD_DOTS)).copied()
}

/// Returns whether an item has writes that a client with `client_context` has not seen.
pub fn has_unseen_writes(client_context: &Context, item_context: &Context) -> bool {
    let client_context = client_context.clone();
    let edit = DocumentEdit { client_context, ..DocumentEdit::default() };
    item_context.writers().any(|(actor, counters)| !edit.unseen_writes(actor, counters).is_empty())
}

/// Returns the timestamp before which actors may have been truncated from `context`, or `None` if
/// it has fewer than `max_actors`.
fn truncation_horizon_us(context: &Context, max_actors: usize) -> Option<u64> {
    let mut timestamps = Vec::from_iter(context.writers().map(|(_, entry)| entry.newest_us));
    timestamps.sort_unstable();
    timestamps.get(timestamps.len().checked_sub(max_actors)?).copied()
}

/// Returns the timestamp of the newest write that a client has seen and the item lacks, or `None` if
/// it lacks none. A write that its context may have truncated does not count.
pub(crate) fn newest_missing_write_us(
    client: &Context,
    item: &Context,
    max_actors: usize,
) -> Option<u64> {
    let missing = client
        .writers()
        .filter(|(actor, seen)| !item.covers(Dot { actor: *actor, counter: seen.max_counter() }));
    let newest_us = missing.map(|(_, seen)| seen.newest_us).max()?;
    Some(newest_us).filter(|at_us| *at_us >= truncation_horizon_us(item, max_actors).unwrap_or(0))
}

/// Returns the context of a client's `copy` after an edit with this dot and timestamp.
///
/// The context gains a dot with each edit once the client has missed a write, and dropping one would
/// insert its text again. Returns an empty context, which makes the client read, if it is too long.
pub(crate) fn context_after(
    mut copy: Context,
    (dot, written_at_us): (Dot, u64),
    item_context: &Context,
) -> Context {
    // The writes of truncated actors count as seen.
    copy.retain(|actor| !actor.is_idempotency_key() && item_context.max_counter(actor) > 0);
    copy.add(dot, written_at_us);
    copy.record_incarnation(item_context.incarnation());
    let chars = min_token_chars(&copy);
    let is_too_long = chars > MAX_ISSUED_CHARS && {
        // With a large `max_actors`, the context of a read is long too.
        let read_chars = min_token_chars(item_context);
        read_chars <= MAX_ISSUED_CHARS || chars > 2 * read_chars
    };
    if is_too_long { Context::new() } else { copy }
}

/// Like [`context_after`], for a retried edit that was already applied. Also returns an empty context
/// if a later write has made the edit's dot impossible to identify.
pub(crate) fn context_after_retry(
    copy: Context,
    idempotency: IdempotencyRecord,
    item_context: &Context,
) -> Context {
    let written_at_us = item_context.last_write_us(idempotency.dot().actor);
    let mut writers =
        item_context.writers().filter(|(_, counters)| counters.newest_us == written_at_us);
    match (writers.next(), writers.next()) {
        (Some((actor, counters)), None) => {
            let dot = Dot { actor, counter: counters.max_counter() };
            context_after(copy, (dot, written_at_us), item_context)
        }
        _ => Context::new(),
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::Epoch;
    use kinfold_causality::id::NodeId;

    use super::*;

    fn dot(node: u64, counter: u64) -> Dot {
        let (node, epoch) = (NodeId(node), Epoch(1));
        let actor = Actor { node, epoch };
        Dot { actor, counter }
    }

    /// Builds a context in which higher node ids have later timestamps.
    pub(super) fn context(writes: &[(u64, &[u64])]) -> Context {
        let mut context = Context::new();
        for (node, counters) in writes {
            for counter in *counters {
                context.add(dot(*node, *counter), node * 100 + counter);
            }
        }
        context
    }

    pub(super) fn edit(seen_writes: &[(u64, &[u64])]) -> DocumentEdit {
        DocumentEdit {
            body: Bytes::new(),
            is_full_document: true,
            client_context: context(seen_writes),
            minimal_response: true,
            is_replacement: false,
        }
    }

    fn unseen_writes(
        edit: &DocumentEdit,
        item_context: &Context,
        max_actors: usize,
    ) -> Vec<(u64, u64, u64)> {
        let ranges = edit
            .resolve_base(item_context, 0, max_actors, 0)
            .expect("the edit is accepted")
            .unseen_writes;
        let to_tuple =
            |range: DotRange| (range.actor.node.0, range.first_counter, range.last_counter);
        ranges.into_iter().map(to_tuple).collect()
    }

    #[test]
    fn edit_base_lists_writes_unseen_by_client() {
        let item_context = context(&[(1, &[1, 2, 3, 4, 5, 6, 7]), (2, &[1, 2])]);
        let client_edit = edit(&[(1, &[1, 2, 5, 6])]);
        assert_eq!(
            unseen_writes(&client_edit, &item_context, 20),
            [(1, 3, 4), (1, 7, 7), (2, 1, 2)]
        );
        assert_eq!(unseen_writes(&edit(&[]), &item_context, 20), [(1, 1, 7), (2, 1, 2)]);
        let client_edit = edit(&[(1, &[1, 2, 3, 4, 5, 6, 7]), (2, &[1, 2])]);
        assert_eq!(unseen_writes(&client_edit, &item_context, 20), []);
    }

    #[test]
    fn edit_is_not_ready_if_replica_misses_base_version() {
        let item_context = context(&[(1, &[1, 2])]);
        for client_edit in [edit(&[(1, &[1, 2, 3])]), edit(&[(2, &[1])])] {
            assert!(matches!(
                client_edit.resolve_base(&item_context, 0, 20, 0),
                Err(Rejection::NotReady(_))
            ));
        }
    }

    #[test]
    fn edit_of_purged_version_is_not_retryable() {
        let client_edit = edit(&[(1, &[1]), (2, &[1])]);
        for absent_or_recreated in [Context::new(), context(&[(3, &[1])])] {
            let resolve =
                |horizon_us| client_edit.resolve_base(&absent_or_recreated, 0, 20, horizon_us);
            assert!(matches!(resolve(201), Err(Rejection::NotReady(_))));
            assert!(matches!(resolve(202), Err(Rejection::VersionTooOld)));
        }
    }

    #[test]
    fn truncated_writes_count_as_seen_only_for_recent_clients() {
        // Simulate context truncation: node 1's entry was dropped, and node 4's entry was dropped
        // before node 4 wrote again.
        let item_context = context(&[(2, &[1, 2]), (3, &[1]), (4, &[8, 9])]);
        let client_edit = edit(&[(1, &[1]), (2, &[1, 2]), (4, &[8])]);
        assert_eq!(unseen_writes(&client_edit, &item_context, 3), [(3, 1, 1), (4, 9, 9)]);
        for client_edit in [edit(&[(1, &[1]), (2, &[1])]), edit(&[])] {
            let result = client_edit.resolve_base(&item_context, 0, 3, 0);
            assert!(matches!(result, Err(Rejection::VersionTooOld)));
        }
    }

    #[test]
    fn truncating_a_dot_cloud_changes_no_edit_base() {
        let cloud = Vec::from_iter(6..=300);
        let (full, truncated) = (&cloud[..], &cloud[cloud.len() - MAX_CLOUD_DOTS..]);
        for item_context in [full, truncated].map(|cloud| context(&[(1, cloud)])) {
            for seen in [full, truncated] {
                assert_eq!(unseen_writes(&edit(&[(1, seen)]), &item_context, 20), []);
            }
            assert_eq!(unseen_writes(&edit(&[(1, &[6, 7])]), &item_context, 20), [(1, 8, 300)]);
            // The writes from 6 on are unseen, but the item cannot distinguish them from earlier ones.
            let result = edit(&[]).resolve_base(&item_context, 0, 20, 0);
            assert!(matches!(result, Err(Rejection::VersionTooOld)));
        }
    }

    #[test]
    fn actors_of_an_expired_item_do_not_block_edits() {
        let item_context = context(&[(1, &[1]), (2, &[1])]);
        assert!(edit(&[]).resolve_base(&item_context, 101, 2, 0).is_err());
        assert!(edit(&[]).resolve_base(&item_context, 102, 2, 0).is_ok());
    }

    #[test]
    fn retry_returns_original_or_empty_context() {
        let (idempotency, copy) = (IdempotencyRecord::from_hashes(7, 7), context(&[(1, &[1])]));
        let mut item_context = context(&[(1, &[1, 2, 3]), (2, &[1])]);
        item_context.add(idempotency.dot(), 103);
        let expected = context(&[(1, &[1, 3])]);
        assert_eq!(context_after_retry(copy.clone(), idempotency, &item_context), expected);
        item_context.add(dot(1, 4), 300);
        assert_eq!(context_after_retry(copy.clone(), idempotency, &item_context), Context::new());
    }
}
