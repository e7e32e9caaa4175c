//! Differential test: the in-memory and SQLite stores must produce the same replies and rows for
//! random requests.

use bytes::Bytes;
use proptest::prelude::*;

use super::changes::{follow, keep};
use super::{Subject, ask, foreign_set, key, memory, sqlite, update, write_after};
use crate::Store;
use crate::memory::MemoryStore;
use crate::memory::file_of;
use crate::protocol::changes::{From, Stretch};
use crate::protocol::context::Context;
use crate::protocol::effect::{HintId, StoreError, StoreReply, StoreRequest};
use crate::protocol::id::{NodeId, Partition};
use crate::protocol::once::{MAX_KEYS, Once};
use crate::protocol::replica::{Mutation, Row};
use crate::protocol::scan::{Buckets, KeyRange, Scan};
use crate::protocol::siblings::{SiblingSet, StateHash};

/// One randomly generated test operation. The key space is small, so that operations hit the same
/// items.
#[derive(Clone, Debug)]
enum Step {
    Write(u32, u8, bool, Vec<u8>),
    Sync(u32, u8, u64),
    Replace(u32, u8, bool),
    Read(u32, u8),
    ReadState(u32, u8),
    AddHints(u32, u8, Vec<u8>),
    Hints(u8, usize),
    /// Drops the hint with this id, optionally also requesting deletion of its row.
    DropHints(u32, u8, i64, Option<bool>),
    CountHints,
    CountHintsOf(u32),
    PutMeta(u8),
    /// Reads a batch of Merkle leaves, starting after the given item.
    Derive(u32, Option<u8>, usize),
    Leaves(u32, Vec<u32>, usize),
    ReadMany(u32, Vec<u8>, usize),
    Scan(u32, Scan),
    /// Purges a row, conditional on either its current state hash or a wrong one.
    Forget(u32, u8, bool, bool),
    Mend(u32, u8, u64),
    /// Corrupts the item's row if it exists.
    Damage(u32, u8),
    /// Writes with an idempotency key drawn from a small set.
    Keyed(u32, u8, u8),
    /// Merges a peer's causal context that is full of consecutive idempotency keys.
    Keys(u32, u8, u8),
    /// Reads an item to check whether an idempotency key was already used.
    Recall(u32, u8, u8, bool),
    AgeKeys,
    /// Enables or disables the table's change feed.
    Keep(bool),
    /// Reads the next page of a partition's change feed.
    Follow(u32, u32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let item = || (0u32..2, 0u8..3);
    let targets = || prop::collection::vec(2u8..5, 0..3);
    let keys = || 0u8..40;
    let step = prop_oneof![
        (item(), any::<bool>(), targets()).prop_map(|((p, k), i, t)| Step::Write(p, k, i, t)),
        (item(), 1u64..4).prop_map(|((p, k), c)| Step::Sync(p, k, c)),
        (item(), any::<bool>()).prop_map(|((p, k), fresh)| Step::Replace(p, k, fresh)),
        item().prop_map(|(p, k)| Step::Read(p, k)),
        item().prop_map(|(p, k)| Step::ReadState(p, k)),
        (item(), targets()).prop_map(|((p, k), t)| Step::AddHints(p, k, t)),
        (2u8..5, 0usize..4).prop_map(|(t, limit)| Step::Hints(t, limit)),
        (item(), 1i64..12, prop::option::of(any::<bool>()))
            .prop_map(|((p, k), id, d)| Step::DropHints(p, k, id, d)),
        Just(Step::CountHints),
        (0u32..2).prop_map(Step::CountHintsOf),
        any::<u8>().prop_map(Step::PutMeta),
        (0u32..2, prop::option::of(0u8..3), 0usize..4).prop_map(|(p, k, l)| Step::Derive(p, k, l)),
        (0u32..2, prop::collection::vec(0u32..16, 0..16), 0usize..4)
            .prop_map(|(p, b, l)| Step::Leaves(p, b, l)),
        (0u32..2, prop::collection::vec(0u8..4, 0..4), 0usize..30)
            .prop_map(|(p, k, b)| Step::ReadMany(p, k, b)),
        (0u32..2, scans()).prop_map(|(p, scan)| Step::Scan(p, scan)),
        (item(), any::<bool>(), any::<bool>()).prop_map(|((p, k), s, h)| Step::Forget(p, k, s, h)),
        (item(), 0u64..4).prop_map(|((p, k), c)| Step::Mend(p, k, c)),
        item().prop_map(|(p, k)| Step::Damage(p, k)),
        (item(), keys()).prop_map(|((p, k), once)| Step::Keyed(p, k, once)),
        (item(), keys()).prop_map(|((p, k), from)| Step::Keys(p, k, from)),
        (item(), keys(), any::<bool>())
            .prop_map(|((p, k), once, brief)| Step::Recall(p, k, once, brief)),
        Just(Step::AgeKeys),
        (0u8..4).prop_map(|keeps| Step::Keep(keeps > 0)),
        (0u32..2, 1u32..4).prop_map(|(p, limit)| Step::Follow(p, limit)),
    ];
    prop::collection::vec(step, 1..60)
}

fn scans() -> impl Strategy<Value = Scan> {
    let bounds = || prop::option::of(0u8..3);
    let limits = (0usize..4, 0usize..4, 0usize..30);
    let ways = (any::<bool>(), any::<bool>(), any::<bool>());
    let buckets = prop::option::of(prop::collection::btree_set(0u32..4, 0..4));
    (bounds(), bounds(), limits, ways, buckets).prop_map(
        |(from, until, (max_rows, max_live, max_bytes), (reverse, gapless, urgent), buckets)| {
            let mut range = KeyRange::default();
            for (bound, back) in [(from, false), (until, true)] {
                if let Some(number) = bound {
                    range = range.beyond(&key(&name(number)), back);
                }
            }
            let buckets = buckets.map(|wanted| Buckets::new(4, wanted));
            Scan {
                range,
                buckets: buckets.filter(|_| gapless),
                reverse,
                max_rows,
                max_live,
                max_bytes,
                gapless,
                brief: gapless && max_live == 1,
                urgent,
            }
        },
    )
}

fn name(number: u8) -> String {
    format!("item-{number}")
}

/// Returns an idempotency record that is unique to the partition, item and number.
fn once(partition: u32, item: u8, number: u8) -> Once {
    let item = key(&format!("{partition}/{item}"));
    Once::new(&item, &[number], &[b"write"])
}

fn nodes(numbers: &[u8]) -> Vec<NodeId> {
    numbers.iter().map(|n| NodeId(u64::from(*n))).collect()
}

/// Builds the store request for a test operation, or returns `None` if the operation needs special
/// handling.
fn request(step: &Step, model: &MemoryStore, at: u64) -> Option<StoreRequest> {
    let state = |p: u32, k: u8| {
        let row = model.row(Partition(p), &key(&name(k)));
        row.unwrap_or_default()
    };
    let after = |k: &Option<u8>| k.map(|k| key(&name(k)));
    let request = match step {
        Step::Damage(..) | Step::Keep(_) | Step::Follow(..) => return None,
        Step::CountHintsOf(p) => StoreRequest::CountHintsOf { partition: Partition(*p) },
        Step::Derive(p, k, limit) => {
            StoreRequest::Derive { partition: Partition(*p), after: after(k), limit: *limit }
        }
        Step::Leaves(p, buckets, limit) => StoreRequest::Leaves {
            partition: Partition(*p),
            buckets: buckets.clone(),
            width: 16,
            limit: *limit,
        },
        Step::ReadMany(p, names, max_bytes) => StoreRequest::ReadMany {
            partition: Partition(*p),
            keys: names.iter().map(|k| key(&name(*k))).collect(),
            max_bytes: *max_bytes,
        },
        Step::Scan(p, scan) => StoreRequest::Scan { partition: Partition(*p), scan: scan.clone() },
        Step::Forget(p, k, same, hints) => {
            let known = if *same { state(*p, *k).set.hash() } else { StateHash([3; 16]) };
            StoreRequest::Forget {
                partition: Partition(*p),
                items: vec![(key(&name(*k)), known)],
                hints: *hints,
            }
        }
        Step::Mend(p, k, counter) => {
            let set = match counter {
                0 => SiblingSet::new(),
                counter => foreign_set(*counter, "theirs"),
            };
            let mend = Mutation::Mend { set, max_actors: 20 };
            update(*p, &name(*k), mend, vec![])
        }
        Step::Write(p, k, informed, targets) => {
            let client =
                if *informed { state(*p, *k).set.context().clone() } else { Context::new() };
            let value = format!("value {at}");
            update(*p, &name(*k), write_after(client, &value, at), nodes(targets))
        }
        Step::Sync(p, k, counter) => {
            let sync = Mutation::Sync { set: foreign_set(*counter, "theirs"), max_actors: 20 };
            update(*p, &name(*k), sync, vec![])
        }
        Step::Replace(p, k, fresh) => {
            let expected = if *fresh { state(*p, *k).set.hash() } else { StateHash([1; 16]) };
            let row = Row { set: foreign_set(at, "folded"), ..state(*p, *k) };
            update(*p, &name(*k), Mutation::Replace { expected, row }, vec![])
        }
        Step::Read(p, k) => StoreRequest::Read { partition: Partition(*p), key: key(&name(*k)) },
        Step::ReadState(p, k) => {
            StoreRequest::ReadState { partition: Partition(*p), key: key(&name(*k)) }
        }
        Step::Keyed(p, k, number) => {
            let mut mutation = write_after(Context::new(), &format!("value {at}"), at);
            if let Mutation::Write { draft, .. } = &mut mutation {
                draft.once = Some(once(*p, *k, *number));
            }
            update(*p, &name(*k), mutation, vec![])
        }
        Step::Keys(p, k, from) => {
            let mut set = foreign_set(1, "theirs");
            for number in *from..*from + MAX_KEYS as u8 {
                set.remember(once(*p, *k, number), number.into());
            }
            let max_actors = 4;
            update(*p, &name(*k), Mutation::Sync { set, max_actors }, vec![])
        }
        Step::Recall(p, k, number, brief) => StoreRequest::Recall {
            partition: Partition(*p),
            key: key(&name(*k)),
            once: once(*p, *k, *number),
            brief: *brief,
        },
        Step::AgeKeys => StoreRequest::AgeKeys { turn: true },
        Step::AddHints(p, k, targets) => StoreRequest::AddHints {
            partition: Partition(*p),
            key: key(&name(*k)),
            hints: nodes(targets),
        },
        Step::Hints(target, limit) => {
            StoreRequest::Hints { target: NodeId(u64::from(*target)), limit: *limit }
        }
        Step::DropHints(p, k, sequence, then_drop) => StoreRequest::DropHints {
            hints: vec![(
                HintId { file: file_of(Partition(*p)), sequence: *sequence },
                Partition(*p),
                key(&name(*k)),
                then_drop.map(
                    |same| {
                        if same { state(*p, *k).set.hash() } else { StateHash([2; 16]) }
                    },
                ),
            )],
        },
        Step::CountHints => StoreRequest::CountHints,
        Step::PutMeta(byte) => {
            StoreRequest::PutMeta { name: "record", bytes: Bytes::copy_from_slice(&[*byte]) }
        }
    };
    Some(request)
}

/// Erases implementation-specific details from a reply: corruption messages, hint file numbers and
/// sequence numbers.
fn alike(reply: Result<StoreReply, StoreError>) -> Result<StoreReply, StoreError> {
    match reply {
        Err(StoreError::Corrupt(_)) => Err(StoreError::Corrupt(String::new())),
        Ok(StoreReply::Hints(mut hints)) => {
            for hint in &mut hints {
                hint.id.file = 0;
            }
            Ok(StoreReply::Hints(hints))
        }
        // Change log sequence numbers are per file, so they differ between the stores.
        Ok(StoreReply::Updated(outcome, Some(mut change))) => {
            if let Some(logged) = &mut change.logged {
                logged.sequence = 0;
            }
            Ok(StoreReply::Updated(outcome, Some(change)))
        }
        other => other,
    }
}

/// Rewrites hint ids for a store with a single database file.
fn in_one_file(mut request: StoreRequest) -> StoreRequest {
    if let StoreRequest::DropHints { hints, .. } = &mut request {
        for (id, ..) in hints {
            id.file = 0;
        }
    }
    request
}

crate::suite::tiered_proptest! {
    quick: 6, full: 48,
    /// Both stores return the same replies and end up with the same rows.
    fn stores_agree(steps in steps()) {
        let (model, _) = memory();
        let (store, _dir) = sqlite(1);
        // Change feed cursors per partition, for the SQLite store and for the model.
        let mut places = [(); 2].map(|()| (From::Now, From::Now));
        for (step, at) in steps.iter().zip(1..) {
            match (request(step, &model, at), step) {
                (Some(request), _) => {
                    let reply = alike(ask(&*store, in_one_file(request.clone())));
                    prop_assert_eq!(reply, alike(ask(&*model, request)));
                }
                (None, Step::Damage(p, k)) => {
                    // Skip rows that are already corrupt, because flipping the bit again would
                    // restore them.
                    let item = (Partition(*p), key(&name(*k)));
                    if model.row(item.0, &item.1).is_some() {
                        Subject::damage(&*model, item.0, &item.1);
                        store.damage(item.0, &item.1);
                    }
                }
                (None, Step::Keep(keeps)) => {
                    let tables: &[u64] = if *keeps { &[1] } else { &[] };
                    keep(&*store, at, tables);
                    keep(&*model, at, tables);
                    // Reconfiguring the change feed may invalidate cursors, so restart both from
                    // the beginning.
                    places = [(); 2].map(|()| (From::Start, From::Start));
                }
                (None, Step::Follow(p, limit)) => {
                    let (one, other) = &mut places[*p as usize];
                    let found = follow(&*store, &[*p], one.clone(), *limit);
                    let expected = follow(&*model, &[*p], other.clone(), *limit);
                    let rows = |found: &Option<Stretch>| found.as_ref().map(|f| f.rows.clone());
                    prop_assert_eq!(rows(&found), rows(&expected));
                    if let Some((found, expected)) = found.zip(expected) {
                        *one = From::After(found.reached);
                        *other = From::After(expected.reached);
                    }
                }
                (None, other) => unreachable!("{:?} makes a request", other),
            }
        }
        prop_assert_eq!(store.meta("record"), model.meta("record"));
        prop_assert_eq!(store.figures().damaged_rows, model.figures().damaged_rows);
        for partition in 0..2 {
            let all = StoreRequest::Scan {
                partition: Partition(partition),
                scan: Scan::after(None, usize::MAX, usize::MAX),
            };
            prop_assert_eq!(ask(&*store, all.clone()), ask(&*model, all));
        }
    }
}
