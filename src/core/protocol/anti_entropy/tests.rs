//! Tests an anti-entropy session between two isolated replicas: the rows transferred, the network
//! cost and termination.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::ItemExpiry;
use kinfold_causality::id::{NodeId, TableId};
use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_causality::merkle;
use kinfold_causality::siblings::Version;
use proptest::prelude::*;

use super::*;
use crate::effect::{LeafBatch, LeafChange, MerkleLeaf, StoreRequest};
use crate::message::{Message, MessageId};
use crate::repair::pulls::Pulls;
use crate::rpc::{self, PeerRequest};

const PARTITION: Partition = Partition(0);
const REPLICATION_FACTOR: ReplicationFactor = 3;

/// Returns a message's size on the wire, including the length and checksum header.
fn frame_bytes(message: &Message) -> usize {
    8 + postcard::to_vec(message).expect("encoding to memory cannot fail").len()
}

/// One side of an anti-entropy session: in-memory rows and their Merkle trees.
struct TestReplica {
    rows: BTreeMap<ItemKey, SiblingSet>,
    trees: MerkleTrees,
}

impl TestReplica {
    fn new() -> Self {
        TestReplica { rows: BTreeMap::new(), trees: MerkleTrees::with_one_partition() }
    }

    fn merge_row(&mut self, key: &ItemKey, set: &SiblingSet) {
        let row = self.rows.entry(key.clone()).or_default();
        let old_hash = (!row.is_empty()).then(|| row.hash());
        row.sync(set);
        let change = LeafChange {
            partition: PARTITION,
            key: key.clone(),
            old_hash,
            new_hash: Some(row.hash()),
            due_times: Default::default(),
            replaced_corrupt_row: false,
            log_entry: None,
        };
        self.trees.on_change(&change, REPLICATION_FACTOR);
    }

    fn child_hashes(&self, width: u32, buckets: &[u32]) -> Vec<Vec<MerkleHash>> {
        let mut hashes = vec![vec![MerkleHash::default(); FANOUT as usize]; buckets.len()];
        for (key, set) in &self.rows {
            let child = merkle::bucket_of(key, width * FANOUT);
            if let Some(index) = buckets.iter().position(|bucket| *bucket == child % width) {
                let hash = &mut hashes[index][(child / width) as usize];
                hash.0 = hash.0.wrapping_add(merkle::leaf_hash(merkle::key_hash(key), set.hash()));
            }
        }
        hashes
    }

    fn leaves(&self, width: u32, buckets: &[u32], after: Option<ItemKey>) -> LeafPage {
        let limit = Limit::LeavesPerMessage.or(MAX_LEAVES_PER_MESSAGE);
        let mut leaves: Vec<MerkleLeaf> = self
            .rows
            .iter()
            .filter(|(key, _)| Some(*key) > after.as_ref())
            .filter(|(key, _)| buckets.contains(&merkle::bucket_of(key, width)))
            .map(|(key, set)| MerkleLeaf {
                key: key.clone(),
                hash: Some(set.hash()),
                deleted_at_us: None,
                expiry: ItemExpiry::default(),
                placement: Default::default(),
            })
            .collect();
        let is_complete = leaves.len() <= limit;
        leaves.truncate(limit);
        LeafPage::new(LeafBatch { leaves, done: is_complete })
    }

    /// Reads up to `max_rows` rows in the order of `keys`, like a store with a batch limit. Also
    /// returns whether all rows fit.
    fn read_rows<'a>(
        &self,
        keys: impl Iterator<Item = &'a ItemKey>,
        max_rows: usize,
    ) -> (Vec<(ItemKey, SiblingSet)>, bool) {
        let mut rows: Vec<_> = keys
            .filter_map(|key| self.rows.get(key).map(|set| (key.clone(), set.clone())))
            .collect();
        let is_complete = rows.len() <= max_rows;
        rows.truncate(max_rows);
        (rows, is_complete)
    }

    fn handle_request(
        &mut self,
        request: AntiEntropyRequest,
        max_rows: usize,
    ) -> AntiEntropyResponse {
        match request {
            AntiEntropyRequest::CompareBranches { level, nodes, .. }
                if level >= self.trees.depth() =>
            {
                let buckets: Vec<u32> = nodes.iter().map(|(bucket, _)| *bucket).collect();
                let hashes = self.child_hashes(FANOUT.pow(level), &buckets);
                AntiEntropyResponse::DifferingBranches(differing_bucket_children(
                    level, &nodes, &hashes,
                ))
            }
            AntiEntropyRequest::CompareBranches {
                partition,
                class: replication_factor,
                level,
                nodes,
            } => {
                let differing_branches =
                    differing_children(&self.trees, partition, replication_factor, level, &nodes);
                AntiEntropyResponse::DifferingBranches(
                    differing_branches.expect("the trees are built"),
                )
            }
            AntiEntropyRequest::CompareLeaves {
                width, buckets, leaves, after, last_key, ..
            } => {
                let diff = self.leaves(width, &buckets, after).diff(&LeafPage { leaves, last_key });
                let (rows, has_all_rows) = self.read_rows(diff.keys_to_send.iter(), max_rows);
                diff.into_response(rows, has_all_rows)
            }
            AntiEntropyRequest::PullRows { after, .. } => {
                let keys: Vec<ItemKey> = self.rows.keys().cloned().collect();
                let after =
                    keys.iter().filter(|key| after.as_ref().is_none_or(|after| *key > after));
                let (rows, is_complete) = self.read_rows(after, max_rows);
                let next = rows.last().map(|(key, _)| key.clone()).filter(|_| !is_complete);
                AntiEntropyResponse::PulledRows { rows, next }
            }
            AntiEntropyRequest::PushRows { rows, .. } => {
                for (key, set) in &rows {
                    self.merge_row(key, set);
                }
                AntiEntropyResponse::PushAck
            }
            other => panic!("unexpected peer request {other:?}"),
        }
    }
}

/// The result and cost of an anti-entropy session.
struct SessionOutcome {
    is_complete: bool,
    bytes_sent: usize,
    round_trips: u32,
    leaves_read: usize,
}

/// Runs one anti-entropy session to completion, with stores that return at most `max_rows` rows per
/// read.
fn run_session(
    initiator: &mut TestReplica,
    responder: &mut TestReplica,
    max_rows: usize,
) -> SessionOutcome {
    let (_, peer_item_count) =
        responder.trees.root(PARTITION, REPLICATION_FACTOR).expect("the tree is built");
    let now_ms = 1_000;
    let peer = NodeId(2);
    let mut session = AntiEntropySession::new(
        SyncTarget::new(peer, PARTITION, REPLICATION_FACTOR),
        &initiator.trees,
        peer_item_count,
        now_ms,
    );
    if Pulls::default().is_needed(&initiator.trees, session.target.tree(), peer_item_count) {
        session.pull_first(None);
    }
    let mut action = session.on_tick(&initiator.trees, now_ms);
    let mut outcome =
        SessionOutcome { is_complete: false, bytes_sent: 0, round_trips: 0, leaves_read: 0 };
    loop {
        action = match action.expect("a session always has something to do") {
            SessionAction::SendRequest(request) => {
                let id = MessageId(1);
                let message = Message::PeerRequest {
                    id,
                    request: PeerRequest::AntiEntropy(request.clone()).into(),
                };
                let response = responder.handle_request(request, max_rows);
                let reply = Message::PeerResponse {
                    id,
                    response: rpc::PeerResponse::AntiEntropy(Ok(response.clone())),
                };
                outcome.bytes_sent += frame_bytes(&message) + frame_bytes(&reply);
                outcome.round_trips += 1;
                assert!(outcome.round_trips < 10_000, "the session does not end");
                session.on_response(response, &initiator.trees, now_ms)
            }
            SessionAction::Store(StoreRequest::ReadBucketLeaves { buckets, after, .. }) => {
                let page = initiator.leaves(buckets.width, &buckets.buckets, after);
                outcome.leaves_read += page.leaves.len();
                session.on_leaves(page, now_ms)
            }
            SessionAction::Store(StoreRequest::ReadChildHashes(set)) => {
                session.on_child_hashes(initiator.child_hashes(set.width, &set.buckets), now_ms)
            }
            SessionAction::Store(StoreRequest::ReadMany { keys, .. }) => {
                let (rows, done) = initiator.read_rows(keys.iter(), max_rows);
                session.on_rows(rows, done, &initiator.trees, now_ms)
            }
            SessionAction::Store(other) => panic!("unexpected store request {other:?}"),
            SessionAction::Apply(rows) => {
                for (key, set) in &rows {
                    initiator.merge_row(key, set);
                }
                session.on_stored(&initiator.trees, now_ms)
            }
            SessionAction::Throttle => panic!("the session has no rate limit"),
            SessionAction::End { complete: is_complete } => {
                outcome.is_complete = is_complete;
                return outcome;
            }
        };
    }
}

fn key(number: u32) -> ItemKey {
    ItemKey::new(TableId(1), &number.to_be_bytes(), None)
}

/// Returns a sibling set with one value of `bytes` bytes, written by `node`.
fn sibling_set(node: u64, counter: u64, bytes: usize) -> SiblingSet {
    let dot = Dot { actor: Actor { node: NodeId(node), epoch: Epoch(9) }, counter };
    let version = Version::new(Some(Bytes::from(vec![b'v'; bytes])), "text/plain".into(), counter);
    SiblingSet::delta(&Context::new(), dot, version)
}

#[test]
fn single_difference_costs_few_kilobytes_at_any_item_count() {
    let mut bytes_per_session = Vec::new();
    for item_count in [1_000, 20_000] {
        let (mut a, mut b) = (TestReplica::new(), TestReplica::new());
        for number in 0..item_count {
            let set = sibling_set(1, u64::from(number) + 1, 10);
            a.merge_row(&key(number), &set);
            b.merge_row(&key(number), &set);
        }
        b.merge_row(&key(17), &sibling_set(2, 1, 900));
        let outcome = run_session(&mut a, &mut b, 512);
        assert!(outcome.is_complete);
        assert_eq!(a.rows, b.rows);
        assert_eq!(
            a.trees.root(PARTITION, REPLICATION_FACTOR),
            b.trees.root(PARTITION, REPLICATION_FACTOR)
        );
        bytes_per_session.push(outcome.bytes_sent);
    }
    println!(
        "one difference of 900 bytes costs {bytes_per_session:?} bytes among 1,000 and 20,000 items"
    );
    // Allow up to 8 kB: traffic grows slightly with the item count, because the session lists all
    // item keys of one Merkle bucket.
    assert!(bytes_per_session.iter().all(|bytes| *bytes < 8_000), "{bytes_per_session:?}");
}

#[test]
fn rows_read_per_difference_do_not_grow_with_the_partition() {
    const DIFFERENCES: u32 = 20;
    for item_count in [1_000, 10_000] {
        let narrow_trees = Limits::PRODUCTION.with(Limit::TreeWidth, 16);
        let (mut a, mut b) = with_limits(narrow_trees, || (TestReplica::new(), TestReplica::new()));
        for number in 0..item_count {
            a.merge_row(&key(number), &sibling_set(1, 1, 1));
            b.merge_row(&key(number), &sibling_set(1, 1, 1));
        }
        (0..DIFFERENCES).for_each(|number| b.merge_row(&key(number), &sibling_set(2, 1, 1)));
        let outcome = run_session(&mut a, &mut b, 512);
        assert!(outcome.is_complete && a.rows == b.rows);
        let rows_per_difference = outcome.leaves_read / DIFFERENCES as usize;
        assert!(rows_per_difference <= 9, "{rows_per_difference} among {item_count} items");
    }
}

#[test]
fn only_buckets_that_differ_twice_are_read() {
    let (mut a, mut b) = (TestReplica::new(), TestReplica::new());
    let bucket = |number| merkle::bucket_of(&key(number), merkle::MAX_WIDTH);
    let (in_flight, lost) = (1, 2);
    let later = (3..).find(|number| bucket(*number) ^ 1 == bucket(lost)).expect("a neighbour");
    for number in [in_flight, lost] {
        b.merge_row(&key(number), &sibling_set(1, 1, 1));
    }
    let target = SyncTarget::new(NodeId(2), PARTITION, REPLICATION_FACTOR);
    let mut session = AntiEntropySession::new(target, &a.trees, 2, 0);
    session.confirm_differences_after(1_000);
    let mut compare_at = |now_ms, a: &TestReplica, b: &mut TestReplica| {
        let mut action = session.on_tick(&a.trees, now_ms);
        while let Some(SessionAction::SendRequest(request)) = action {
            action = session.on_response(b.handle_request(request, 1), &a.trees, now_ms);
        }
        action
    };

    assert_eq!(compare_at(0, &a, &mut b), Some(SessionAction::Throttle));
    a.merge_row(&key(in_flight), &sibling_set(1, 1, 1));
    b.merge_row(&key(later), &sibling_set(1, 1, 1));
    assert_eq!(compare_at(999, &a, &mut b), None);
    let action = compare_at(1_000, &a, &mut b);
    let Some(SessionAction::Store(StoreRequest::ReadBucketLeaves { buckets, .. })) = action else {
        panic!("{action:?}");
    };
    assert_eq!(buckets.buckets, [bucket(lost)]);
}

#[test]
fn empty_replica_pulls_all_rows() {
    let (mut a, mut b) = (TestReplica::new(), TestReplica::new());
    for number in 0..3_000 {
        b.merge_row(&key(number), &sibling_set(1, u64::from(number) + 1, 9_000));
    }
    let outcome = run_session(&mut a, &mut b, 100);
    assert!(outcome.is_complete);
    assert_eq!(a.rows, b.rows);
    assert!(
        outcome.round_trips <= 32,
        "{} rounds: expected 30 pulls and a final comparison",
        outcome.round_trips
    );
}

#[test]
fn pull_waits_for_the_rate_limit_and_for_an_overloaded_peer() {
    let trees = MerkleTrees::with_one_partition();
    let target = SyncTarget::new(NodeId(2), PARTITION, REPLICATION_FACTOR);
    let mut session = AntiEntropySession::new(target, &trees, 100, 0);
    let (partition, class, after) = (PARTITION, REPLICATION_FACTOR, Some(key(7)));
    session.pull_first(after.clone());
    let request = AntiEntropyRequest::PullRows { partition, class, after };
    let request = Some(SessionAction::SendRequest(request));

    session.pause_until(50);
    assert_eq!(session.on_tick(&trees, 49), Some(SessionAction::Throttle));
    assert_eq!(session.on_tick(&trees, 50), request);
    assert_eq!(session.on_overloaded(60), SessionAction::Throttle);
    assert_eq!(session.on_tick(&trees, 70), None);
    assert_eq!(session.on_tick(&trees, 1_000), request);
}

#[test]
fn response_timeout_ends_session() {
    let (a, mut b) = (TestReplica::new(), TestReplica::new());
    b.merge_row(&key(1), &sibling_set(1, 1, 1));
    let mut session = AntiEntropySession::new(
        SyncTarget::new(NodeId(2), PARTITION, REPLICATION_FACTOR),
        &a.trees,
        1,
        0,
    );
    assert!(matches!(
        session.on_tick(&a.trees, 0),
        Some(SessionAction::SendRequest(AntiEntropyRequest::CompareBranches { .. }))
    ));
    assert_eq!(session.on_tick(&a.trees, RESPONSE_TIMEOUT_MS - 1), None);
    assert_eq!(
        session.on_tick(&a.trees, RESPONSE_TIMEOUT_MS),
        Some(SessionAction::End { complete: false })
    );
    assert_eq!(session.on_response(AntiEntropyResponse::PushAck, &a.trees, 0), None);
}

proptest! {
    /// One session makes any two replicas converge to the merge of their states, with any limits.
    #[test]
    fn session_converges_to_merged_state(
        rows in prop::collection::vec((0u32..60, 0u8..2, 1u64..3, 1u64..4), 0..120),
        max_rows in 1usize..40,
        max_leaves in 1usize..10,
        max_branches in 1usize..10,
        tree_depth in 1u32..4,
    ) {
        let limits = Limits::PRODUCTION
            .with(Limit::LeavesPerMessage, max_leaves)
            .with(Limit::BranchesPerMessage, max_branches)
            .with(Limit::TreeWidth, 16usize.pow(tree_depth));
        let (mut a, mut b) = with_limits(limits, || (TestReplica::new(), TestReplica::new()));
        let mut merged: BTreeMap<ItemKey, SiblingSet> = BTreeMap::new();
        for (number, side, node, counter) in rows {
            let set = sibling_set(node, counter, 5);
            let replica = if side == 0 { &mut a } else { &mut b };
            replica.merge_row(&key(number), &set);
            merged.entry(key(number)).or_default().sync(&set);
        }
        prop_assert!(with_limits(limits, || run_session(&mut a, &mut b, max_rows)).is_complete);
        prop_assert_eq!(&a.rows, &merged);
        prop_assert_eq!(&b.rows, &merged);
        prop_assert_eq!(a.trees.root(PARTITION, REPLICATION_FACTOR), b.trees.root(PARTITION, REPLICATION_FACTOR));
    }
}
