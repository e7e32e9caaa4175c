//! Fetches changes from primaries for all change feed consumers on this node.
//!
//! An item can be many megabytes. If ten consumers each fetched it at once, all would time out and
//! retry. Identical fetches are therefore coalesced, and concurrency is limited while responses are
//! large.
//!
//! Guarantees: queued consumers are served in FIFO order, and sharing a fetch never makes a
//! consumer miss a change.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};

use kinfold_causality::id::NodeId;

use crate::changes::{self, ChangeLogCaller, ChangeLogRead};
use crate::io::{InternalEvent, Io};
use crate::message::MessageId;

/// Soft limit on the expected size of in-flight responses, which use memory on both nodes. One
/// fetch is always allowed.
pub const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;
/// The number of concurrent fetches from which consumers keep their pages small.
const BUSY_FETCHES: usize = 16;
/// Interval at which a primary is probed while its response is outstanding.
const PROBE_INTERVAL_MS: u64 = 500;
/// Timeout for a change log fetch from a primary that is slow but still responds to probes. Shorter
/// than the 30-second client timeout, to leave time for failover.
const FETCH_TIMEOUT_MS: u64 = 20_000;

/// An in-flight change log read, and the consumers that share it.
struct PendingFetch {
    node: NodeId,
    request: ChangeLogRead,
    message_id: MessageId,
    /// The waiting consumers. The first one started the fetch.
    consumer_ids: Vec<u64>,
    started_ms: u64,
    next_probe_ms: u64,
}

/// Coalesces and throttles change log reads.
#[derive(Default)]
pub(super) struct ChangeFetcher {
    in_flight_fetches: BTreeMap<u64, PendingFetch>,
    /// The ids of in-flight fetches, indexed by the [`fingerprint`] of their request, so that
    /// identical requests can share a fetch.
    fetch_ids_by_fingerprint: BTreeMap<u64, u64>,
    queued_consumer_ids: VecDeque<u64>,
    /// A decaying maximum of recent response sizes.
    expected_response_bytes: usize,
}

/// Hashes the fields that must be equal for two fetches to be coalesced.
fn fingerprint(node: NodeId, request: &ChangeLogRead) -> u64 {
    let mut hasher = DefaultHasher::new();
    (node, request.table, &request.partitions, &request.start, request.is_within_retention)
        .hash(&mut hasher);
    hasher.finish()
}

impl PendingFetch {
    /// Returns whether this fetch also satisfies `request`. False if `request` has an earlier
    /// subscription time or a lower item limit than this fetch.
    fn can_serve(&self, node: NodeId, request: &ChangeLogRead) -> bool {
        let is_same_query = self.node == node
            && self.request.table == request.table
            && self.request.is_within_retention == request.is_within_retention
            && self.request.start == request.start
            && self.request.partitions == request.partitions;
        is_same_query
            && self.request.subscribed_at_us <= request.subscribed_at_us
            && self.request.limit <= request.limit
    }
}

impl ChangeFetcher {
    /// Starts a change log fetch for a consumer, or adds the consumer to an identical fetch in
    /// flight. If too many bytes are in flight, queues the consumer; see [`Self::next_queued`].
    pub fn fetch(
        &mut self,
        io: &mut Io<'_>,
        consumer_id: u64,
        node: NodeId,
        request: ChangeLogRead,
    ) {
        let fingerprint = fingerprint(node, &request);
        let existing_fetch_id = self.fetch_ids_by_fingerprint.get(&fingerprint).copied();
        if let Some(fetch) = existing_fetch_id
            .and_then(|existing_fetch_id| self.in_flight_fetches.get_mut(&existing_fetch_id))
            && fetch.can_serve(node, &request)
        {
            return fetch.consumer_ids.push(consumer_id);
        }
        let in_flight_bytes =
            self.in_flight_fetches.len().saturating_mul(self.expected_response_bytes);
        if !self.in_flight_fetches.is_empty() && in_flight_bytes >= MAX_IN_FLIGHT_BYTES {
            return self.queued_consumer_ids.push_back(consumer_id);
        }
        let fetch_id = io.next_id();
        let read_request = changes::ChangeLogRequest::Read(request.clone());
        let message_id = io.send_request(node, ChangeLogCaller::Consumers(fetch_id), read_request);
        let started_ms = io.now.monotonic_ms;
        let fetch = PendingFetch {
            node,
            request,
            message_id,
            consumer_ids: vec![consumer_id],
            started_ms,
            next_probe_ms: started_ms + PROBE_INTERVAL_MS,
        };
        self.in_flight_fetches.insert(fetch_id, fetch);
        self.fetch_ids_by_fingerprint.insert(fingerprint, fetch_id);
    }

    /// Removes a finished or failed fetch and updates the response size estimate. Returns the
    /// fetch's consumer ids (initiator first) and subscription time, or `None` if `fetch_id` is
    /// unknown.
    pub fn complete_fetch(
        &mut self,
        fetch_id: u64,
        response_bytes: usize,
    ) -> Option<(Vec<u64>, u64)> {
        let fetch = self.in_flight_fetches.remove(&fetch_id)?;
        let fingerprint = fingerprint(fetch.node, &fetch.request);
        if self.fetch_ids_by_fingerprint.get(&fingerprint) == Some(&fetch_id) {
            self.fetch_ids_by_fingerprint.remove(&fingerprint);
        }
        // Raise the response size estimate immediately, but lower it by at most half per response,
        // since large items tend to cluster.
        self.expected_response_bytes = response_bytes.max(self.expected_response_bytes / 2);
        Some((fetch.consumer_ids, fetch.request.subscribed_at_us))
    }

    /// Returns whether so many consumers are fetching that their unfinished pages would add up.
    pub fn is_busy(&self) -> bool {
        self.in_flight_fetches.len() + self.queued_consumer_ids.len() >= BUSY_FETCHES
    }

    /// Dequeues the next consumer. Returns `None` if the queue is empty or the in-flight limit is
    /// reached.
    pub fn next_queued(&mut self) -> Option<u64> {
        let in_flight_bytes =
            self.in_flight_fetches.len().saturating_mul(self.expected_response_bytes);
        let has_capacity =
            self.in_flight_fetches.is_empty() || in_flight_bytes < MAX_IN_FLIGHT_BYTES;
        if has_capacity { self.queued_consumer_ids.pop_front() } else { None }
    }

    /// Probes slow primaries, and returns the id and target node of each fetch that has timed out.
    pub fn check_timeouts(&mut self, io: &mut Io<'_>) -> Vec<(u64, NodeId)> {
        let now_ms = io.now.monotonic_ms;
        let mut overdue_fetches = Vec::new();
        for (fetch_id, fetch) in &mut self.in_flight_fetches {
            if now_ms < fetch.next_probe_ms {
                continue;
            }
            let node = fetch.node;
            let is_responsive = node == io.me || !io.cluster.is_unresponsive(node, now_ms);
            if is_responsive && now_ms < fetch.started_ms + FETCH_TIMEOUT_MS {
                fetch.next_probe_ms = now_ms + PROBE_INTERVAL_MS;
                // Trigger a probe, so that a hung node is detected quickly.
                io.queue_event(InternalEvent::PeerTimedOut(node));
                continue;
            }
            if io.take_pending_rpc(fetch.message_id).is_some() {
                io.queue_event(InternalEvent::PeerTimedOut(node));
            }
            overdue_fetches.push((*fetch_id, node));
        }
        overdue_fetches
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::id::{Partition, TableId};

    use super::*;
    use crate::changes::{ChangeLogPosition, ChangeLogStart, PartitionSet};
    use crate::io::PendingRpc;
    use crate::io::tests::test_node::TestNode;
    use crate::message::Message;
    use crate::rpc;

    /// Builds a request for the changes after `sequence`.
    fn request_after(sequence: u64, subscribed_at_us: u64) -> ChangeLogRead {
        let partitions: PartitionSet = [Partition(0)].into_iter().collect();
        ChangeLogRead {
            table: TableId(1),
            partitions,
            start: ChangeLogStart::After(ChangeLogPosition {
                log_id: 1,
                last_read_sequences: vec![sequence],
            }),
            subscribed_at_us,
            is_within_retention: true,
            limit: 100,
        }
    }

    /// Returns the ids of the fetches sent since the last call.
    fn take_fetch_ids(test_node: &mut TestNode) -> Vec<u64> {
        let messages =
            test_node.take_internal_events().into_iter().filter_map(|event| match event {
                InternalEvent::Loopback(Message::PeerRequest { id, .. }) => {
                    test_node.node_state.take_pending_rpc(id)
                }
                _ => None,
            });
        let fetch_ids = messages.map(|(_, pending_rpc)| match pending_rpc {
            PendingRpc::PeerRequest(rpc::RpcCaller::Changes(ChangeLogCaller::Consumers(
                fetch_id,
            ))) => fetch_id,
            other => panic!("expected a change log request: {other:?}"),
        });
        fetch_ids.collect()
    }

    #[test]
    fn identical_fetches_are_coalesced() {
        let (mut test_node, mut fetcher) = (TestNode::new(), ChangeFetcher::default());
        let me = test_node.node_state.me;
        fetcher.fetch(&mut test_node.io(), 1, me, request_after(5, 100));
        fetcher.fetch(&mut test_node.io(), 2, me, request_after(5, 200));
        // Consumer 3 subscribed earlier and consumer 4 has another position, so neither can share
        // the fetch.
        fetcher.fetch(&mut test_node.io(), 3, me, request_after(5, 50));
        fetcher.fetch(&mut test_node.io(), 4, me, request_after(6, 100));
        let fetch_ids = take_fetch_ids(&mut test_node);
        let consumer_ids: Vec<_> =
            fetch_ids.iter().map(|fetch_id| fetcher.complete_fetch(*fetch_id, 9)).collect();
        assert_eq!(
            consumer_ids,
            [Some((vec![1, 2], 100)), Some((vec![3], 50)), Some((vec![4], 100))]
        );
    }

    #[test]
    fn slow_primary_is_probed_before_fetch_times_out() {
        let (mut test_node, mut fetcher) = (TestNode::new(), ChangeFetcher::default());
        let primary = NodeId(7);
        fetcher.fetch(&mut test_node.io(), 1, primary, request_after(5, 100));
        test_node.take_internal_events();
        let mut check_timeouts_after = |elapsed_ms| {
            test_node.advance_time(elapsed_ms);
            let timed_out_fetches = fetcher.check_timeouts(&mut test_node.io());
            let events = test_node.take_internal_events();
            let is_probe = |event: &InternalEvent| matches!(event, InternalEvent::PeerTimedOut(node) if *node == primary);
            (events.iter().any(is_probe), timed_out_fetches.len())
        };
        assert_eq!(check_timeouts_after(PROBE_INTERVAL_MS - 1), (false, 0));
        assert_eq!(check_timeouts_after(1), (true, 0));
        assert_eq!(check_timeouts_after(FETCH_TIMEOUT_MS), (true, 1));
    }

    #[test]
    fn large_fetches_run_one_at_a_time_in_fifo_order() {
        let (mut test_node, mut fetcher) = (TestNode::new(), ChangeFetcher::default());
        let me = test_node.node_state.me;
        fetcher.fetch(&mut test_node.io(), 0, me, request_after(0, 0));
        let first_fetch_id = take_fetch_ids(&mut test_node)[0];
        assert!(fetcher.complete_fetch(first_fetch_id, 38 << 20).is_some());
        for consumer_id in 1..=3 {
            fetcher.fetch(&mut test_node.io(), consumer_id, me, request_after(consumer_id, 0));
        }
        let mut served_consumers = Vec::new();
        while let [fetch_id] = take_fetch_ids(&mut test_node)[..] {
            assert_eq!(fetcher.next_queued(), None, "a large fetch is in flight");
            let (consumer_ids, _) =
                fetcher.complete_fetch(fetch_id, 38 << 20).expect("the fetch is pending");
            served_consumers.extend(consumer_ids);
            while let Some(consumer_id) = fetcher.next_queued() {
                fetcher.fetch(&mut test_node.io(), consumer_id, me, request_after(consumer_id, 0));
            }
        }
        assert_eq!(served_consumers, [1, 2, 3]);
        // Fetches run concurrently again once responses are small.
        for consumer_id in 4..30 {
            fetcher.fetch(&mut test_node.io(), consumer_id, me, request_after(consumer_id, 0));
            take_fetch_ids(&mut test_node).into_iter().for_each(|fetch_id| {
                fetcher.complete_fetch(fetch_id, 100);
            });
        }
        for consumer_id in 30..40 {
            fetcher.fetch(&mut test_node.io(), consumer_id, me, request_after(consumer_id, 0));
        }
        assert_eq!(take_fetch_ids(&mut test_node).len(), 10);
    }
}
