//! Entry points for client requests: single items, batches, scans and change feeds.
//!
//! Guarantees: every request gets exactly one response. A write interrupted by shutdown is reported
//! as possibly stored.

use std::sync::atomic::Ordering;

use kinfold_causality::pending::PendingMap;
use kinfold_protocol::changes::{ChangeFeedPage, ChangeFeedRequest};
use kinfold_protocol::effect::{
    BucketHashRequest, BucketHashes, Input, RequestId, ScanPage, ScanPageRequest,
};
use kinfold_protocol::format;
use kinfold_protocol::message::{ItemRequest, Rejection, Response};
use tokio::sync::oneshot;

use crate::{Node, ResponseChannels, lock, shutting_down_response};

/// The wire format version that introduced scans and batches.
const SCAN_FORMAT_VERSION: u32 = 4;

impl Node {
    /// Starts an item request immediately. The returned future holds only the response channel,
    /// which keeps callers' futures small.
    pub fn execute_item(
        &self,
        item_request: ItemRequest,
    ) -> impl Future<Output = Response> + use<> {
        let pending_response = (!self.is_shutting_down.load(Ordering::Relaxed)).then(|| {
            let (input, pending_response) =
                self.register_request(item_request, &mut lock(&self.pending_item_requests));
            self.submit_input(input);
            pending_response
        });
        async move {
            match pending_response {
                Some(pending_response) => pending_response.await,
                None => shutting_down_response(),
            }
        }
    }

    /// Passes a client request to the state machine: batched on a single-threaded runtime, directly
    /// otherwise.
    pub(super) fn submit_input(&self, input: Input) {
        if self.is_single_threaded { self.enqueue_input(input) } else { self.step(input) }
    }

    /// Executes item requests as a batch that shares network messages and commits. Returns the
    /// responses in request order.
    pub async fn execute_items(&self, item_requests: Vec<ItemRequest>) -> Vec<Response> {
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return item_requests.iter().map(|_| shutting_down_response()).collect();
        }
        let (inputs, pending_responses): (Vec<Input>, Vec<_>) = {
            let pending_requests = &mut lock(&self.pending_item_requests);
            let item_requests = item_requests.into_iter();
            item_requests.map(|item| self.register_request(item, pending_requests)).unzip()
        };
        self.step_all(inputs);
        let mut responses = Vec::with_capacity(pending_responses.len());
        for pending_response in pending_responses {
            responses.push(pending_response.await);
        }
        responses
    }

    /// Assigns a request id, and returns the state machine input and a future for the response.
    fn register_request(
        &self,
        item_request: ItemRequest,
        pending_requests: &mut PendingMap<RequestId, oneshot::Sender<Response>>,
    ) -> (Input, impl Future<Output = Response> + use<>) {
        let request_id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (is_write, write_quorum) = (!item_request.operation.is_read(), item_request.w);
        let (response_sender, response) = oneshot::channel();
        pending_requests.insert(request_id, response_sender);
        let pending_response = async move {
            match response.await {
                Ok(response) => response,
                // The node is shutting down, so the write's outcome is unknown.
                Err(_) if is_write => Response::Rejected(Rejection::QuorumUnmet {
                    needed: write_quorum,
                    got: 0,
                    may_be_stored: true,
                }),
                Err(_) => shutting_down_response(),
            }
        };
        (Input::Client { request: request_id, item: item_request }, pending_response)
    }

    /// Returns true if every member's release supports this format version.
    pub fn all_members_support(&self, format_version: u32) -> bool {
        self.machine.lock().membership().members_below_format(format_version).next().is_none()
    }

    /// Fails if any member's release predates scans and batches. `feature` names the operation in
    /// the error.
    pub fn require_scan_support(&self, feature: &str) -> Result<(), Rejection> {
        self.require_format(SCAN_FORMAT_VERSION, feature)
    }

    /// Fails if any member's release predates this format version. `feature` is a plural noun that
    /// names the requests in the error.
    pub fn require_format(&self, format_version: u32, feature: &str) -> Result<(), Rejection> {
        let machine = self.machine.lock();
        let outdated_members = machine.membership().members_below_format(format_version);
        let names: Vec<&str> = outdated_members.map(|member| &*member.name).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Rejection::NotReady(format!(
            "{feature} need kinfold {} on every node; upgrade {} first",
            format::release_name(format_version),
            names.join(", ")
        )))
    }

    /// Returns the cluster time derived from all members' clocks, in microseconds since the Unix
    /// epoch. Uses local time until peers have been heard from.
    pub fn cluster_time_us(&self) -> u64 {
        let now = self.services.clock.now();
        self.machine.lock().cluster_time_us(now)
    }

    /// Reads one page of a table's change feed and records the consumer's lag.
    pub async fn read_changes(
        &self,
        query: ChangeFeedRequest,
    ) -> Result<ChangeFeedPage, Rejection> {
        let table = query.table;
        let changes = match self.strict_table(table) {
            Some(strict_table) => self.strict_changes(&strict_table, query).await?,
            None => {
                let build_input = |request| Input::Changes { request, params: query };
                self.call_machine(&self.pending_feed_reads, build_input).await?
            }
        };
        let lag_us = match changes.items.last().filter(|_| changes.has_more) {
            Some(last_change) => {
                self.services.clock.now().wall_us.saturating_sub(last_change.written_at_us)
            }
            None => 0,
        };
        let metrics = &self.services.metrics;
        metrics.record_change_feed_lag(table, lag_us / 1_000_000);
        Ok(changes)
    }

    /// Returns the checksums of a partition's rows.
    pub async fn partition_checksums(
        &self,
        query: BucketHashRequest,
    ) -> Result<BucketHashes, Rejection> {
        let build_input = |request| Input::BucketHashes { request, params: query };
        self.call_machine(&self.pending_checksums, build_input).await
    }

    /// Scans one page of an eventual or strict table.
    pub async fn scan_page(&self, query: ScanPageRequest) -> Result<ScanPage, Rejection> {
        if let Some(strict_table) = self.strict_table(query.table) {
            return self.scan_strict_page(&strict_table, query).await;
        }
        let build_input = |request| Input::ScanPage { request, params: query };
        self.call_machine(&self.pending_scans, build_input).await
    }

    /// Registers a response channel in `channels`, submits the request to the state machine and
    /// awaits the response.
    pub(super) async fn call_machine<T>(
        &self,
        channels: &ResponseChannels<Result<T, Rejection>>,
        build_input: impl FnOnce(RequestId) -> Input,
    ) -> Result<T, Rejection> {
        let shutdown_rejection = || Rejection::NotReady("the node is shutting down".to_owned());
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return Err(shutdown_rejection());
        }
        let request_id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(channels).insert(request_id, sender);
        self.step(build_input(request_id));
        receiver.await.unwrap_or_else(|_| Err(shutdown_rejection()))
    }
}
