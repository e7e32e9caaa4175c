//! Tests that the store still deduplicates idempotency keys that were evicted from an item's causal
//! context.

use kinfold_causality::context::ContextLimits;
use kinfold_causality::evicted_keys::RETENTION_PERIODS;
use kinfold_causality::idempotency::{IdempotencyRecord, IdempotencyStatus, MAX_IDEMPOTENCY_KEYS};
use kinfold_causality::replica::OperationKey;
use kinfold_causality::siblings::Version;
use kinfold_protocol::replica::{AppliedWrite, mint_operation_dot, plan_operation};

use super::*;

/// Builds the idempotency record for write `number` to the test item.
pub fn idempotency_record(number: usize) -> IdempotencyRecord {
    IdempotencyRecord::new(&key("a"), &number.to_be_bytes(), &[b"write"])
}

/// Overwrites the test item, using an idempotency key derived from `number`.
pub fn idempotent_write(store: &impl Store, number: usize) -> MutationOutcome {
    let row = read(store, 0, "a").expect("reads").unwrap_or_default();
    idempotent_write_with_context(store, row.set.context().clone(), idempotency_record(number), 5)
}

fn idempotent_write_with_context(
    store: &impl Store,
    context: Context,
    record: IdempotencyRecord,
    fresh_epoch: u64,
) -> MutationOutcome {
    let mut mutation = write_with_context(context, "value", fresh_epoch);
    if let Mutation::Write { write, .. } = &mut mutation {
        write.idempotency = Some(record);
    }
    update_outcome(execute(store, update(0, "a", mutation, vec![])))
}

fn read_for_retry(store: &impl Store, record: IdempotencyRecord, hash_only: bool) -> StoreReply {
    let request = StoreRequest::ReadForDedup {
        partition: Partition(0),
        key: key("a"),
        keys: [record].into(),
        hash_only,
    };
    execute(store, request).expect("reads")
}

/// Returns whether the store considers an idempotency key new, already applied, or reused for a
/// different request.
fn idempotency_status(store: &impl Store, record: IdempotencyRecord) -> IdempotencyStatus {
    match read_for_retry(store, record, false) {
        StoreReply::Row(Some((row, state_hash))) => {
            assert_eq!(row.set.hash(), state_hash);
            record.status_in(row.set.context())
        }
        other => panic!("not a row: {other:?}"),
    }
}

fn status_of_write(store: &impl Store, number: usize) -> IdempotencyStatus {
    idempotency_status(store, idempotency_record(number))
}

fn write_all(store: &impl Store, numbers: std::ops::Range<usize>) {
    numbers.for_each(|number| drop(idempotent_write(store, number)));
}

pub fn idempotency_key_survives_eviction_from_context(store: &impl TestStore) {
    const WRITES: usize = 5 * MAX_IDEMPOTENCY_KEYS;
    for number in 0..WRITES {
        assert!(matches!(idempotent_write(store, number), MutationOutcome::Written(_)));
    }
    let original_row = read(store, 0, "a").expect("reads").expect("is there");
    assert!(original_row.set.context().idempotency_keys().count() <= 20, "the context is bounded");
    for number in 0..WRITES {
        let outcome =
            idempotent_write_with_context(store, Context::new(), idempotency_record(number), 5);
        let MutationOutcome::Written(AppliedWrite { delta, .. }) = outcome else {
            panic!("{outcome:?}");
        };
        assert!(
            delta.context().covers(idempotency_record(number).dot()),
            "the delta includes the key"
        );
        assert_eq!(status_of_write(store, number), IdempotencyStatus::AlreadyApplied);
        let conflicting_record =
            IdempotencyRecord::new(&key("a"), &number.to_be_bytes(), &[b"another"]);
        assert_eq!(
            idempotent_write_with_context(store, Context::new(), conflicting_record, 5),
            MutationOutcome::KeyReused
        );
        assert_eq!(idempotency_status(store, conflicting_record), IdempotencyStatus::KeyReused);
    }
    assert_eq!(read(store, 0, "a"), Ok(Some(original_row)));
}

pub fn digest_read_returns_row_only_for_evicted_keys(store: &impl TestStore) {
    write_all(store, 0..2 * MAX_IDEMPOTENCY_KEYS);
    let row = read(store, 0, "a").expect("reads").expect("is there");
    let hash_reply = StoreReply::StateHash(Some(row.set.hash()));
    // The store returns only the state hash, not the row, if the idempotency key is still in the
    // causal context or was never used.
    assert_eq!(
        read_for_retry(store, idempotency_record(2 * MAX_IDEMPOTENCY_KEYS - 1), true),
        hash_reply
    );
    assert_eq!(
        read_for_retry(store, idempotency_record(2 * MAX_IDEMPOTENCY_KEYS), true),
        hash_reply
    );
    assert_eq!(status_of_write(store, 2 * MAX_IDEMPOTENCY_KEYS), IdempotencyStatus::New);
    assert!(matches!(read_for_retry(store, idempotency_record(0), true), StoreReply::Row(_)));
    let absent_item_request = StoreRequest::ReadForDedup {
        partition: Partition(0),
        key: key("b"),
        keys: [idempotency_record(0)].into(),
        hash_only: true,
    };
    assert_eq!(execute(store, absent_item_request), Ok(StoreReply::StateHash(None)));
}

/// A peer applies a retry of a write that this replica overwrote long ago. Merging the peer's state
/// must not resurrect the overwritten value.
pub fn sync_does_not_resurrect_write_with_evicted_key(store: &impl TestStore) {
    write_all(store, 0..3 * MAX_IDEMPOTENCY_KEYS);
    let initial_sibling_count = values(store, 0, "a").len();
    let peer = MemoryStore::new(9);
    let MutationOutcome::Written(duplicate) =
        idempotent_write_with_context(&peer, Context::new(), idempotency_record(0), 6)
    else {
        panic!("the write must be new on the peer");
    };
    let sync_mutation =
        || Mutation::Sync { set: duplicate.delta.clone(), limits: ContextLimits::new(20) };
    let first_outcome = update_outcome(execute(store, update(0, "a", sync_mutation(), vec![])));
    assert_eq!(
        first_outcome,
        MutationOutcome::Synced { changed: true },
        "the context records the dot"
    );
    assert_eq!(values(store, 0, "a").len(), initial_sibling_count);
    let duplicate = update_outcome(execute(store, update(0, "a", sync_mutation(), vec![])));
    assert_eq!(duplicate, MutationOutcome::Synced { changed: false });
}

/// A replica stores the idempotency keys in a peer's state, even those that do not fit in the row's
/// causal context.
pub fn idempotency_keys_from_peers_are_retained(store: &impl TestStore) {
    write_all(store, MAX_IDEMPOTENCY_KEYS..3 * MAX_IDEMPOTENCY_KEYS);
    let row_before = read(store, 0, "a");
    let mut set = SiblingSet::new();
    set.record_idempotency_key(idempotency_record(0), 1);
    let limits = ContextLimits::new(4);
    let sync = update(0, "a", Mutation::Sync { set, limits }, vec![]);
    assert_eq!(update_outcome(execute(store, sync)), MutationOutcome::Synced { changed: false });
    assert_eq!(read(store, 0, "a"), row_before);
    assert_eq!(status_of_write(store, 0), IdempotencyStatus::AlreadyApplied);
}

pub fn idempotency_keys_of_operations_are_retained(store: &impl TestStore) {
    for number in 0..3 * MAX_IDEMPOTENCY_KEYS {
        let base_row = read(store, 0, "a").expect("reads").unwrap_or_default();
        let expected_hash = base_row.set.hash();
        let (planned_row, dot, at_us) = mint_operation_dot(base_row, &mint_params(5));
        let version = Version::new(Some(Bytes::from_static(b"state")), "text/plain".into(), at_us);
        let row = plan_operation(
            planned_row,
            (dot, version),
            OperationKey::CheckedByReplicas(idempotency_record(number)),
            ContextLimits::new(20),
        );
        let replace = Mutation::Replace { expected: expected_hash, row };
        let outcome = update_outcome(execute(store, update(0, "a", replace, vec![])));
        assert_eq!(outcome, MutationOutcome::Replaced);
    }
    let is_deduplicated =
        |number: usize| status_of_write(store, number) == IdempotencyStatus::AlreadyApplied;
    assert!((0..3 * MAX_IDEMPOTENCY_KEYS).all(is_deduplicated));
}

pub fn evicted_keys_expire_with_their_generation(store: &impl TestStore) {
    let expire =
        |rotate| execute(store, StoreRequest::ExpireIdempotencyKeys { starts_period: rotate });
    assert_eq!(expire(true), Ok(StoreReply::Count(0)), "no evicted keys yet");
    write_all(store, 0..2 * MAX_IDEMPOTENCY_KEYS);
    for _ in 0..RETENTION_PERIODS {
        assert_eq!(expire(true), Ok(StoreReply::Count(0)));
        assert_eq!(expire(false), Ok(StoreReply::Count(0)));
        assert_eq!(status_of_write(store, 0), IdempotencyStatus::AlreadyApplied);
    }
    write_all(store, 2 * MAX_IDEMPOTENCY_KEYS..4 * MAX_IDEMPOTENCY_KEYS);
    assert_eq!(expire(true), Ok(StoreReply::Count(0)));
    assert_eq!(status_of_write(store, 0), IdempotencyStatus::New);
    assert_eq!(status_of_write(store, 2 * MAX_IDEMPOTENCY_KEYS), IdempotencyStatus::AlreadyApplied);
}
