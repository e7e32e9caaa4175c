//! Tests row mutations: epoch selection, sibling limits, compare-and-swap and joins.

use bytes::Bytes;

use crate::context::{Context, ContextLimits};
use crate::dot::{Dot, Epoch};
use crate::id::NodeId;
use crate::replica::OperationKey;
use crate::replica::{
    ClientWrite, MintParams, Mutation, MutationOutcome, Row, SiblingLimits, apply,
    mint_operation_dot, plan_merge, plan_operation,
};
use crate::siblings::SiblingSet;
use crate::siblings::Version;
use crate::tests::model::{CausalityModel, NO_LIMITS, Step};

#[test]
fn new_epoch_is_used_when_counter_may_be_stale() {
    let limits = NO_LIMITS;
    let make_write = |client_context: Context| {
        ClientWrite::new(client_context, Some(Bytes::from_static(b"v")), "text/plain".into())
    };
    let mint_params = |incarnation, epoch| MintParams {
        node: NodeId(1),
        incarnation,
        now_us: 5,
        fresh_epoch: Epoch(epoch),
    };
    let apply_write =
        |row: Option<Row>, client_context: Context, mint_params: MintParams| match apply(
            row,
            Mutation::Write { write: make_write(client_context), mint_params, limits },
        ) {
            (Some(row), MutationOutcome::Written(written)) => (row, written.dot),
            other => panic!("{other:?}"),
        };
    let (row, first_dot) = apply_write(None, Context::new(), mint_params(1, 100));
    assert_eq!((first_dot.actor.epoch, first_dot.counter), (Epoch(100), 1));
    // The row records the node's last dot, so the next write keeps the epoch and increments the
    // counter.
    let (row, second_dot) = apply_write(Some(row), Context::new(), mint_params(1, 101));
    assert_eq!((second_dot.actor.epoch, second_dot.counter), (Epoch(100), 2));
    // Expect a new epoch: the store's incarnation changed, so the row's write counter may be stale.
    let (_, third_dot) = apply_write(Some(row.clone()), Context::new(), mint_params(2, 102));
    assert_eq!((third_dot.actor.epoch, third_dot.counter), (Epoch(102), 1));
    // Expect a new epoch: the client's context has a higher counter for this node than the row
    // does.
    let mut client_context = Context::new();
    client_context.add(Dot { counter: 3, ..second_dot }, 5);
    let (_, fourth_dot) = apply_write(Some(row.clone()), client_context, mint_params(1, 103));
    assert_eq!((fourth_dot.actor.epoch, fourth_dot.counter), (Epoch(103), 1));
    // Expect the same epoch: truncation dropped the node's context entry, but the write counter is
    // stored outside the context.
    let mut truncated_row = row;
    truncated_row.set.truncate(ContextLimits::new(0));
    truncated_row.set = SiblingSet::new();
    let (_, fifth_dot) = apply_write(Some(truncated_row), Context::new(), mint_params(1, 104));
    assert_eq!((fifth_dot.actor.epoch, fifth_dot.counter), (Epoch(100), 3));
}

#[test]
fn sibling_limit_rejects_blind_write_but_allows_resolving_write() {
    let mut row = None;
    let limits =
        SiblingLimits { merge_threshold: None, max_siblings: 3, context: ContextLimits::new(20) };
    let mut epoch = 0;
    let mut apply_write = |row: Option<Row>, client_context: Context, limits| {
        epoch += 1;
        let mint_params =
            MintParams { node: NodeId(1), incarnation: 1, now_us: 5, fresh_epoch: Epoch(epoch) };
        let client_write = ClientWrite::new(client_context, None, "".into());
        apply(row, Mutation::Write { write: client_write, mint_params, limits })
    };
    for _ in 0..3 {
        row = apply_write(row, Context::new(), limits).0;
    }
    let old_row = row.clone();
    let (new_row, outcome) = apply_write(row.clone(), Context::new(), limits);
    assert_eq!((new_row, outcome), (None, MutationOutcome::TooManySiblings(4)));
    // A write whose context covers all siblings is always accepted.
    let full_context = old_row.as_ref().expect("three writes").set.context().clone();
    let (new_row, _) = apply_write(row, full_context, limits);
    assert_eq!(new_row.expect("the write is accepted").set.len(), 1);
    // With more siblings than `merge_threshold`, the write is not stored until the siblings are
    // merged.
    let eager_limits = SiblingLimits { merge_threshold: Some(1), ..limits };
    let (new_row, outcome) = apply_write(old_row.clone(), Context::new(), eager_limits);
    assert_eq!(new_row, None);
    assert_eq!(outcome, MutationOutcome::NeedsMerge(old_row.expect("three writes")));
}

#[test]
fn replace_conflicts_with_concurrent_write() {
    let mut model = CausalityModel::default();
    model
        .apply_step(&Step::Write { client: 0, node: 0, blind: true, delete: false })
        .expect("a write");
    let base_row = model.rows[0].clone();
    let mint_params = model.mint_params(0);
    let (merged_row, _) = plan_merge(
        base_row.clone(),
        &[],
        (Some(Bytes::from_static(b"f")), "t/p".into()),
        (None, None),
        &mint_params,
        ContextLimits::new(20),
    );
    let replace_mutation =
        Mutation::Replace { expected: base_row.set.hash(), row: merged_row.clone() };
    model
        .apply_step(&Step::Write { client: 1, node: 0, blind: true, delete: false })
        .expect("a write");
    let (row, outcome) = apply(Some(model.rows[0].clone()), replace_mutation.clone());
    assert_eq!((row, outcome), (None, MutationOutcome::Conflict(model.rows[0].clone())));
    assert_eq!(
        apply(Some(base_row), replace_mutation),
        (Some(merged_row), MutationOutcome::Replaced)
    );
}

#[test]
fn join_keeps_peer_writes_but_conflicts_with_local_writes() {
    let blind_write = |client, node| Step::Write { client, node, blind: true, delete: false };
    let mut model = CausalityModel::default();
    model.apply_step(&blind_write(0, 0)).expect("a write");
    let base_row = model.rows[0].clone();
    let mint_params = model.mint_params(0);
    let (planned_row, dot, written_at_us) = mint_operation_dot(base_row.clone(), &mint_params);
    let state = Bytes::from_static(b"s");
    let operation_row = plan_operation(
        planned_row,
        (dot, Version::new(Some(state), "t/p".into(), written_at_us)),
        OperationKey::None,
        ContextLimits::new(20),
    );
    let join_mutation = Mutation::Join {
        last_minted: base_row.last_minted,
        planned: operation_row.clone(),
        limits: ContextLimits::new(20),
    };
    // Without concurrent writes, `Mutation::Join` stores the planned row unchanged, like a
    // compare-and-swap.
    assert_eq!(
        apply(Some(base_row.clone()), join_mutation.clone()),
        (Some(operation_row), MutationOutcome::Replaced)
    );
    // A concurrent write from a peer stays as a sibling, while the operation's inputs are
    // superseded.
    model.apply_step(&blind_write(1, 1)).expect("a write");
    let sync_mutation =
        Mutation::Sync { set: model.rows[1].set.clone(), limits: ContextLimits::new(20) };
    let (synced_row, _) = apply(Some(base_row.clone()), sync_mutation);
    let peer_dots: Vec<Dot> = model.rows[1].set.siblings().map(|(dot, _)| dot).collect();
    let (joined_row, outcome) = apply(synced_row, join_mutation.clone());
    let joined_row = joined_row.expect("the join is stored");
    assert_eq!(outcome, MutationOutcome::Replaced);
    let mut expected = peer_dots;
    expected.push(dot);
    expected.sort();
    let actual: Vec<Dot> = joined_row.set.siblings().map(|(dot, _)| dot).collect();
    assert_eq!(actual, expected);
    // Expect a conflict after another local write, which may have reused the dot (write id) that
    // the pending operation chose.
    model.apply_step(&blind_write(2, 0)).expect("a write");
    let (row, outcome) = apply(Some(model.rows[0].clone()), join_mutation);
    assert_eq!((row, outcome), (None, MutationOutcome::Conflict(model.rows[0].clone())));
}

#[test]
fn total_sibling_size_is_limited_to_one_message() {
    let limits =
        SiblingLimits { merge_threshold: None, max_siblings: 100, context: ContextLimits::new(20) };
    // Reuse one 16 MiB buffer for all writes to save memory.
    let value = bytes::Bytes::from(vec![0; 16 << 20]);
    let mut row = None;
    let mut write = |epoch| {
        let mutation = Mutation::Write {
            write: ClientWrite::new(Context::new(), Some(value.clone()), "".into()),
            mint_params: MintParams {
                node: NodeId(1),
                incarnation: 1,
                now_us: 5,
                fresh_epoch: Epoch(epoch),
            },
            limits,
        };
        let (new_row, outcome) = apply(row.clone(), mutation);
        row = new_row.or(row.take());
        outcome
    };
    assert!(matches!(write(1), MutationOutcome::Written(_)));
    assert!(matches!(write(2), MutationOutcome::Written(_)));
    assert_eq!(write(3), MutationOutcome::TooManySiblings(3));
}
