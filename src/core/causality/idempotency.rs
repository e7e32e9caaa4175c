//! Deduplication of retried writes, even when the attempts reach different nodes.
//!
//! A client retries with the same `Idempotency-Key`, from which every node derives the same
//! synthetic [dot](IdempotencyRecord::dot). That dot is added to the item's [`Context`] and stored in the version, which
//! also has a regular dot that contexts cover permanently. When replicas merge two versions of the
//! same write, the one with the lower dot survives with the earlier timestamp, and a context that
//! covers either covers both.
//!
//! Guarantees: an item retains its latest [`MAX_IDEMPOTENCY_KEYS`] keys regardless of other writes,
//! and for a day after its deletion. Stores retain [evicted keys](crate::evicted_keys) for a
//! limited time. Reusing a key for a different request is detected.
//!
//! # Operations
//!
//! A CRDT operation updates the state in place and records its key in the context. With majority
//! quorums, coordinators store only one attempt. Otherwise, or after two faults, one may have
//! stored an attempt without replicating it, and another applies it again. A replica that merges both
//! results drops the older one, provided that it has seen everything else in it. The newer one is
//! always kept, because the module may have discarded the contribution that its node made to the
//! older one.
//!
//! A module that deduplicates by operation id merges both states itself and may depend on either,
//! so neither is dropped. A tombstone, however, has no state in which to record the id. Such a
//! version therefore has the key as its [origin](crate::version::VersionOrigin), and is dropped
//! on merging with a tombstone that has seen another attempt and everything else in the version.
//!
//! # Limits
//!
//! Such a duplicate remains if its key was purged, if the recovering primary has other unreplicated
//! writes, or if its clock was ahead by more than the client's retry delay.

use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::format::reserved::MIN_REQUEST_HASH;
use crate::id::ItemKey;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::sha256;

/// Maximum number of idempotency keys in an item's causal context. Each adds about 40 bytes to
/// every row, message and token. Clients usually retry only their last write, so the limit is
/// enough for 16 concurrent writers of one item.
pub const MAX_IDEMPOTENCY_KEYS: usize = 16;

/// Minimum time that a deleted item retains its idempotency keys, in microseconds (one day).
pub const RETENTION_AFTER_DELETE_US: u64 = 24 * 3600 * 1_000_000;

/// 64-bit hashes of a write's idempotency key and of its request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct IdempotencyRecord {
    key_hash: u64,
    request_hash: u64,
}

/// The result of looking up an idempotency key in an item's context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IdempotencyStatus {
    New,
    /// The same request has already been applied.
    AlreadyApplied,
    /// The idempotency key was already used for a different request.
    KeyReused,
}

fn hash64(parts: &[&[u8]]) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&sha256::hash_parts(parts)[..8]);
    u64::from_be_bytes(prefix)
}

impl IdempotencyRecord {
    /// Hashes an idempotency key, scoped to `item`. `request` holds all fields that must be
    /// identical in a retry.
    pub fn new(item: &ItemKey, key: &[u8], request: &[&[u8]]) -> Self {
        IdempotencyRecord {
            key_hash: hash64(&[item.as_bytes(), key]),
            request_hash: hash64(request).max(MIN_REQUEST_HASH),
        }
    }

    /// Rebuilds a record from its stored hashes.
    pub fn from_hashes(key_hash: u64, request_hash: u64) -> Self {
        IdempotencyRecord { key_hash, request_hash }
    }

    /// Returns the hash of the item key and the idempotency key.
    pub fn key_hash(self) -> u64 {
        self.key_hash
    }

    /// Returns the hash of the request.
    pub fn request_hash(self) -> u64 {
        self.request_hash
    }

    /// Returns whether `context` records this idempotency key, regardless of the request hash.
    pub fn is_key_in(self, context: &Context) -> bool {
        context.has_idempotency_key(self.key_hash)
    }

    /// Returns the id that merge modules use to deduplicate the operation, derived from the
    /// idempotency key and the request hash.
    pub fn operation_id(self) -> u64 {
        self.key_hash ^ self.request_hash.rotate_left(32)
    }

    /// Looks up the idempotency key in `context` to classify the request as new, a retry or a
    /// conflicting reuse.
    pub fn status_in(self, context: &Context) -> IdempotencyStatus {
        if is_planted(PlantedBug::IdempotencyKeysIgnored) || !self.is_key_in(context) {
            IdempotencyStatus::New
        } else if context.covers(self.dot()) {
            IdempotencyStatus::AlreadyApplied
        } else {
            IdempotencyStatus::KeyReused
        }
    }
}

#[cfg(test)]
mod tests {
    mod deletions;

    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::context::ContextLimits;
    use crate::dot::{Actor, Epoch};
    use crate::id::NodeId;
    use crate::id::TableId;
    use crate::replica::OperationKey;
    use crate::replica::{
        AppliedWrite, ClientWrite, MintParams, Mutation, MutationOutcome, Row, SiblingLimits,
        apply, mint_operation_dot, plan_operation,
    };
    use crate::siblings::SiblingSet;
    use crate::siblings::Version;

    fn item() -> ItemKey {
        ItemKey::new(TableId(1), b"cart", None)
    }

    fn idempotency_record(key: &str, request: &str) -> Option<IdempotencyRecord> {
        Some(IdempotencyRecord::new(&item(), key.as_bytes(), &[request.as_bytes()]))
    }

    fn write_mutation(
        row: &Row,
        node: &str,
        client_context: &Context,
        value: &str,
        idempotency: Option<IdempotencyRecord>,
    ) -> Mutation {
        Mutation::Write {
            write: ClientWrite {
                client_context: client_context.clone(),
                value: Some(Bytes::from(value.to_owned())),
                content_type: "text/plain".into(),
                idempotency,
                expires_at_us: None,
                kept: None,
                rules: Default::default(),
                now_us: 0,
            },
            mint_params: MintParams {
                node: NodeId::from_name(node),
                incarnation: 1,
                now_us: row.set.newest_us() + 1,
                fresh_epoch: Epoch(row.set.newest_us()),
            },
            limits: SiblingLimits {
                merge_threshold: None,
                max_siblings: 100,
                context: ContextLimits::new(4),
            },
        }
    }

    fn put(
        row: &mut Row,
        node: &str,
        client_context: &Context,
        value: &str,
        idempotency: Option<IdempotencyRecord>,
    ) -> AppliedWrite {
        let (new_row, outcome) =
            apply(Some(row.clone()), write_mutation(row, node, client_context, value, idempotency));
        if let Some(new_row) = new_row {
            *row = new_row;
        }
        match outcome {
            MutationOutcome::Written(applied_write) => applied_write,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn retry_on_second_node_converges_to_one_version() {
        let (mut a, mut b) = (Row::default(), Row::default());
        put(&mut b, "b", &Context::new(), "earlier", None);
        let empty_context = Context::new();
        let first_attempt =
            put(&mut a, "a", &empty_context, "milk", idempotency_record("k", "milk"));
        let retry_attempt =
            put(&mut b, "b", &empty_context, "milk", idempotency_record("k", "milk"));
        assert_ne!(first_attempt.dot, retry_attempt.dot);
        a.set.sync(&b.set);
        b.set.sync(&a.set);
        assert_eq!(a.set, b.set);
        assert_eq!(a.set.len(), 2);
        // A write that uses the causal context of either attempt supersedes the retried write.
        for context in [first_attempt.delta.context(), retry_attempt.delta.context()] {
            let mut updated_row = a.clone();
            let next_write = put(&mut updated_row, "a", context, "bread", None);
            assert_eq!(updated_row.set.len(), 2, "milk is gone, the earlier one is not");
            // A replica that receives only the delta reaches the same state.
            let mut other_replica = b.clone();
            other_replica.set.sync(&next_write.delta);
            assert_eq!(other_replica.set, updated_row.set);
        }
    }

    #[test]
    fn retry_does_not_resurrect_superseded_write() {
        let mut row = Row::default();
        let first_attempt =
            put(&mut row, "a", &Context::new(), "milk", idempotency_record("k", "milk"));
        put(&mut row, "a", first_attempt.delta.context(), "bread", None);
        let row_before_retry = row.clone();
        let retry = put(&mut row, "a", &Context::new(), "milk", idempotency_record("k", "milk"));
        assert_eq!(row, row_before_retry);
        assert_eq!(retry.delta, row_before_retry.set, "a retry replicates the current state");
    }

    #[test]
    fn key_reuse_with_different_request_is_rejected() {
        let mut row = Row::default();
        put(&mut row, "a", &Context::new(), "milk", idempotency_record("k", "milk"));
        let conflicting_write =
            write_mutation(&row, "a", &Context::new(), "bread", idempotency_record("k", "bread"));
        assert_eq!(apply(Some(row.clone()), conflicting_write), (None, MutationOutcome::KeyReused));
    }

    #[test]
    fn latest_keys_are_retained_without_evicting_nodes() {
        let mut row = Row::default();
        let mut context = Context::new();
        for number in 0..3 * MAX_IDEMPOTENCY_KEYS {
            let key = number.to_string();
            context.join(
                put(&mut row, "a", &context, &key, idempotency_record(&key, &key)).delta.context(),
            );
            let node = format!("n{}", number % 4);
            context.join(put(&mut row, &node, &context, &key, None).delta.context());
        }
        let is_retained = |number: usize| {
            let key = number.to_string();
            idempotency_record(&key, &key).expect("a key").status_in(row.set.context())
                == IdempotencyStatus::AlreadyApplied
        };
        assert!((2 * MAX_IDEMPOTENCY_KEYS..3 * MAX_IDEMPOTENCY_KEYS).all(is_retained));
        assert!(!is_retained(0));
        assert_eq!(row.set.context().len(), MAX_IDEMPOTENCY_KEYS + 4);
    }

    /// Applies a test CRDT operation to a node's row. The CRDT state maps each actor to that
    /// actor's latest counter and applied operations.
    fn apply_operation(
        row: &mut Row,
        node: &str,
        now_us: u64,
        operation_number: u8,
        idempotency: Option<IdempotencyRecord>,
    ) {
        if idempotency.is_some_and(|idempotency| {
            idempotency.status_in(row.set.context()) == IdempotencyStatus::AlreadyApplied
        }) {
            return;
        }
        let mint_params = MintParams {
            node: NodeId::from_name(node),
            incarnation: 1,
            now_us,
            fresh_epoch: Epoch(5),
        };
        let mut merged_state = merged_state(&row.set);
        let (planned_row, dot, at_us) = mint_operation_dot(row.clone(), &mint_params);
        let (counter, operations) = merged_state.entry(dot.actor).or_default();
        *counter = dot.counter;
        operations.push(operation_number);
        let state = Bytes::from(postcard::to_vec(&merged_state).expect("the state serializes"));
        let version = Version::new(Some(state), "application/octet-stream".into(), at_us);
        *row = plan_operation(
            planned_row,
            (dot, version),
            idempotency.map_or(OperationKey::None, OperationKey::CheckedByReplicas),
            ContextLimits::new(10),
        );
    }

    type OperationsByActor = BTreeMap<Actor, (u64, Vec<u8>)>;

    fn merged_state(set: &SiblingSet) -> OperationsByActor {
        let mut merged = OperationsByActor::new();
        for (_, version) in set.siblings() {
            let state = version.value.as_ref().expect("nothing is deleted");
            let state: OperationsByActor = postcard::from_bytes(state).expect("a state");
            for (actor, incoming_entry) in state {
                let current_entry = merged.entry(actor).or_default();
                *current_entry = incoming_entry.max(std::mem::take(current_entry));
            }
        }
        merged
    }

    /// Returns the sorted numbers of all operations that a read would reflect.
    fn operations(set: &SiblingSet) -> Vec<u8> {
        let merged_state = merged_state(set).into_values();
        let mut operations: Vec<u8> = merged_state.flat_map(|(_, operations)| operations).collect();
        operations.sort_unstable();
        operations
    }

    #[test]
    fn operation_is_deduplicated_when_primary_crashes_before_replicating() {
        for (first_node, retry_node) in [("a", "b"), ("b", "a")] {
            let mut crashed_row = Row::default();
            apply_operation(&mut crashed_row, first_node, 1, 1, idempotency_record("1", "+1"));
            let mut survivor_row = Row::default();
            survivor_row.set.sync(&crashed_row.set);
            apply_operation(&mut crashed_row, first_node, 2, 2, idempotency_record("2", "+2"));
            apply_operation(&mut survivor_row, retry_node, 3, 2, idempotency_record("2", "+2"));
            let mut later_row = survivor_row.clone();
            apply_operation(&mut later_row, retry_node, 4, 3, idempotency_record("3", "+3"));
            for (other_replica, expected) in
                [(survivor_row, vec![1, 2]), (later_row, vec![1, 2, 3])]
            {
                let (mut local_row, mut remote_row) = (crashed_row.clone(), other_replica.clone());
                assert!(local_row.set.sync(&other_replica.set));
                assert!(remote_row.set.sync(&crashed_row.set));
                assert_eq!(local_row.set, remote_row.set);
                assert_eq!(operations(&local_row.set), expected);
                apply_operation(&mut local_row, first_node, 5, 4, None);
                remote_row.set.sync(&local_row.set);
                assert_eq!(operations(&remote_row.set), [expected, vec![4]].concat());
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// Applies a new operation at this node, with an idempotency key if the flag is set.
        ApplyOperation(usize, bool),
        /// Retries, at this node, the last operation that had an idempotency key.
        Retry(usize),
        /// The node at the first index merges in the full state of the node at the second index.
        Sync(usize, usize),
    }

    proptest! {
        /// No operation is lost and replicas converge, for any routing of attempts and any sync
        /// order.
        #[test]
        fn retries_never_lose_operations(
            steps in prop::collection::vec(prop_oneof![
                (0..3usize, any::<bool>()).prop_map(|(node, keyed)| Step::ApplyOperation(node, keyed)),
                (0..3usize).prop_map(Step::Retry),
                (0..3usize, 0..3usize).prop_map(|(to, from)| Step::Sync(to, from)),
            ], 1..20),
            ticks in prop::collection::vec(0..2u64, 20),
        ) {
            let mut rows = [Row::default(), Row::default(), Row::default()];
            let (mut sent, mut last, mut now_us) = (0, None, 1);
            for (step, ticks) in steps.into_iter().zip(ticks) {
                now_us += ticks;
                match step {
                    Step::ApplyOperation(node, keyed) => {
                        sent += 1;
                        let key = sent.to_string();
                        let idempotency = idempotency_record(&key, &key).filter(|_| keyed);
                        last = idempotency.map(|idempotency| (sent, idempotency)).or(last);
                        apply_operation(&mut rows[node], ["a", "b", "c"][node], now_us, sent, idempotency);
                    }
                    Step::Retry(node) => if let Some((number, idempotency)) = last {
                        apply_operation(&mut rows[node], ["a", "b", "c"][node], now_us, number, Some(idempotency));
                    }
                    Step::Sync(to, from) => {
                        let incoming = rows[from].set.clone();
                        rows[to].set.sync(&incoming);
                    }
                }
            }
            for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0), (0, 1), (0, 2), (1, 0), (2, 0)] {
                let incoming = rows[from].set.clone();
                rows[to].set.sync(&incoming);
            }
            prop_assert_eq!(&rows[0].set, &rows[1].set);
            prop_assert_eq!(&rows[0].set, &rows[2].set);
            let mut applied = operations(&rows[0].set);
            applied.dedup();
            prop_assert_eq!(applied, (1..=sent).collect::<Vec<u8>>());
        }
    }
}
