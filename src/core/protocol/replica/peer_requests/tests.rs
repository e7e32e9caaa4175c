//! Tests the bound on pending peer requests, and that responses wait for the store.

use kinfold_causality::id::TableId;

use super::*;
use crate::io::tests::test_node::TestNode;
use crate::message::Message;
use crate::rpc;
use crate::trees::UNKNOWN_REPLICATION_FACTOR;

const NO_PENDING_WORK: fn(Partition, Option<u64>) -> bool = |_, _| false;

#[test]
fn deferred_requests_count_toward_pending_limit() {
    let (mut node, mut handler) = (TestNode::new(), PeerRequestHandler::default());
    node.node_state.budget.sent.charge(u32::MAX.into(), node.node_state.now.monotonic_ms);
    let trees = MerkleTrees::default();
    for id in 0..2 * MAX_PENDING_REQUESTS as u64 {
        let pull_request = AntiEntropyRequest::PullRows {
            partition: Partition(1),
            class: UNKNOWN_REPLICATION_FACTOR,
            after: None,
        };
        let from = (NodeId::from_name("b"), MessageId(id));
        handler.on_request(
            &mut node.io(),
            &trees,
            from,
            pull_request,
            NO_PENDING_WORK,
            BTreeSet::new,
        );
    }
    assert_eq!(handler.len(), MAX_PENDING_REQUESTS / 2, "pulls use half of the capacity");
    for id in 0..MAX_PENDING_REQUESTS as u64 {
        let request = AntiEntropyRequest::FindMissing { partition: Partition(1), items: vec![] };
        let from = (NodeId::from_name("c"), MessageId(id));
        handler.on_request(&mut node.io(), &trees, from, request, NO_PENDING_WORK, BTreeSet::new);
    }
    assert_eq!(handler.len(), MAX_PENDING_REQUESTS);
    assert!(!handler.deferred_requests.is_empty());
}

#[test]
fn pushed_rows_are_stored_before_response() {
    let (mut node, mut handler) = (TestNode::new(), PeerRequestHandler::default());
    let me = node.node_state.me;
    let key = |key: &str| ItemKey::new(TableId(1), key.as_bytes(), None);
    let push_request = AntiEntropyRequest::PushRows {
        partition: Partition(1),
        rows: vec![(key("a"), SiblingSet::new()), (key("b"), SiblingSet::new())],
    };
    let from = (me, MessageId(1));
    handler.on_request(
        &mut node.io(),
        &MerkleTrees::default(),
        from,
        push_request,
        NO_PENDING_WORK,
        BTreeSet::new,
    );
    let events = node.take_internal_events();
    let [InternalEvent::IngestPartitions(RowSource::PeerRequest(request_id), _)] = &events[..]
    else {
        panic!("{events:?}");
    };
    handler.on_rows_ingested(&mut node.io(), *request_id, 1, Some(StoreError::Full));
    assert!(node.take_internal_events().is_empty(), "one row is not stored yet");
    handler.on_rows_ingested(&mut node.io(), *request_id, 1, None);
    let events = node.take_internal_events();
    let [InternalEvent::Loopback(Message::PeerResponse { response, .. })] = &events[..] else {
        panic!("{events:?}");
    };
    let disk_full = Err(Rejection::Storage(StoreError::Full));
    assert_eq!(*response, rpc::PeerResponse::AntiEntropy(disk_full));
}
