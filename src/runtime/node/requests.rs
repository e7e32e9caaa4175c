//! Tracks the requests that wait for a response from the state machine.
//!
//! Guarantees: every request gets exactly one response. A write interrupted by shutdown is reported
//! as possibly stored.

mod strict;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_causality::pending::PendingMap;
use kinfold_cluster::catalog::{CatalogChange, ChangeOutcome};
use kinfold_protocol::changes::{ChangeFeedPage, ChangeFeedRequest};
use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::effect::{
    BucketHashRequest, BucketHashes, Effect, Input, RequestId, ScanPage, ScanPageRequest,
};
use kinfold_protocol::machine::PublishError;
use kinfold_protocol::message::{ItemRequest, Rejection, Response};
use kinfold_strict::request::Response as StrictResponse;
use tokio::sync::oneshot;

use crate::{ClusterState, Driver, Readiness, lock};

/// Response channels of in-flight requests, by request id.
type ResponseChannels<T> = Mutex<BTreeMap<RequestId, oneshot::Sender<T>>>;

/// Submits requests to the state machine, and passes each response to its caller.
pub struct Requests {
    driver: Arc<Driver>,
    pub(crate) cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    next_request_id: AtomicU64,
    /// Response channels of in-flight item requests on eventually consistent tables.
    pending_item_requests: Mutex<PendingMap<RequestId, oneshot::Sender<Response>>>,
    /// Response channels of in-flight requests on strict tables.
    pending_strict_requests: Mutex<PendingMap<RequestId, oneshot::Sender<StrictResponse>>>,
    /// Response channels of catalog changes that are waiting for a quorum.
    pending_catalog_changes: ResponseChannels<Result<ChangeOutcome, PublishError>>,
    /// Response channels of in-flight scan requests.
    pending_scans: ResponseChannels<Result<ScanPage, Rejection>>,
    pending_feed_reads: ResponseChannels<Result<ChangeFeedPage, Rejection>>,
    pending_diagnostics: ResponseChannels<Option<DiagnosticsResponse>>,
    pending_checksums: ResponseChannels<Result<BucketHashes, Rejection>>,
}

impl Requests {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
    ) -> Arc<Self> {
        Arc::new(Requests {
            driver: driver.clone(),
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            next_request_id: AtomicU64::new(1),
            pending_item_requests: Mutex::default(),
            pending_strict_requests: Mutex::default(),
            pending_catalog_changes: Mutex::default(),
            pending_scans: Mutex::default(),
            pending_feed_reads: Mutex::default(),
            pending_diagnostics: Mutex::default(),
            pending_checksums: Mutex::default(),
        })
    }

    /// Starts an item request immediately. The returned future holds only the response channel,
    /// which keeps callers' futures small.
    pub fn execute_item(
        &self,
        item_request: ItemRequest,
    ) -> impl Future<Output = Response> + use<> {
        let pending_response = (!self.readiness.is_shutting_down()).then(|| {
            let (input, pending_response) =
                self.register_request(item_request, &mut lock(&self.pending_item_requests));
            self.driver.submit_input(input);
            pending_response
        });
        async move {
            match pending_response {
                Some(pending_response) => pending_response.await,
                None => shutting_down_response(),
            }
        }
    }

    /// Executes item requests as a batch that shares network messages and commits. Returns the
    /// responses in request order.
    pub async fn execute_items(&self, item_requests: Vec<ItemRequest>) -> Vec<Response> {
        if self.readiness.is_shutting_down() {
            return item_requests.iter().map(|_| shutting_down_response()).collect();
        }
        let (inputs, pending_responses): (Vec<Input>, Vec<_>) = {
            let pending_requests = &mut lock(&self.pending_item_requests);
            let item_requests = item_requests.into_iter();
            item_requests.map(|item| self.register_request(item, pending_requests)).unzip()
        };
        self.driver.step_all(inputs);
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

    /// Returns the checksums of a partition's rows.
    pub async fn partition_checksums(
        &self,
        query: BucketHashRequest,
    ) -> Result<BucketHashes, Rejection> {
        let build_input = |request| Input::BucketHashes { request, params: query };
        self.call_machine(&self.pending_checksums, build_input).await
    }

    /// Registers a response channel in `channels`, submits the request to the state machine and
    /// awaits the response.
    async fn call_machine<T>(
        &self,
        channels: &ResponseChannels<Result<T, Rejection>>,
        build_input: impl FnOnce(RequestId) -> Input,
    ) -> Result<T, Rejection> {
        let shutdown_rejection = || Rejection::NotReady("the node is shutting down".to_owned());
        if self.readiness.is_shutting_down() {
            return Err(shutdown_rejection());
        }
        let request_id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(channels).insert(request_id, sender);
        self.driver.step(build_input(request_id));
        receiver.await.unwrap_or_else(|_| Err(shutdown_rejection()))
    }

    /// Returns the number of in-flight requests, including forwarded ones.
    pub fn in_flight_requests(&self) -> usize {
        let pending_count = self.cluster.machine().pending_request_count();
        pending_count.max(
            lock(&self.pending_item_requests).len() + lock(&self.pending_strict_requests).len(),
        )
    }

    /// Scans one page of an eventual table.
    pub(crate) async fn scan_eventual(
        &self,
        params: ScanPageRequest,
    ) -> Result<ScanPage, Rejection> {
        self.call_machine(&self.pending_scans, |request| Input::ScanPage { request, params }).await
    }

    /// Reads one page of an eventual table's change feed.
    pub(crate) async fn eventual_changes(
        &self,
        params: ChangeFeedRequest,
    ) -> Result<ChangeFeedPage, Rejection> {
        self.call_machine(&self.pending_feed_reads, |request| Input::Changes { request, params })
            .await
    }

    /// Starts to replicate a catalog change. The channel closes if the node stops first.
    pub(crate) fn publish(
        &self,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> oneshot::Receiver<Result<ChangeOutcome, PublishError>> {
        let request = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, outcome) = oneshot::channel();
        lock(&self.pending_catalog_changes).insert(request, sender);
        self.driver.step(Input::PublishCatalogChange { request, change, timeout_ms });
        outcome
    }

    /// Returns a peer's response, or `None` if the peer is down or does not respond in time.
    pub(crate) async fn fetch_diagnostics(
        self: Arc<Self>,
        peer: NodeId,
        query: DiagnosticsRequest,
        timeout: Duration,
    ) -> Option<DiagnosticsResponse> {
        if !self.cluster.machine().is_up(peer) {
            return None;
        }
        let request = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(&self.pending_diagnostics).insert(request, sender);
        let id = self
            .driver
            .update_machine(|machine, now| machine.request_diagnostics(now, request, peer, query));
        let Ok(Ok(response)) = tokio::time::timeout(timeout, receiver).await else {
            self.driver.lock().cancel_diagnostics_request(id);
            lock(&self.pending_diagnostics).remove(&request);
            return None;
        };
        response
    }

    /// Passes a response to its caller, unless the caller has stopped waiting.
    pub(crate) fn complete(&self, response: Effect) {
        match response {
            Effect::Respond { request, response } => {
                if let Some(client) = lock(&self.pending_item_requests).remove(&request) {
                    let _ignored = client.send(response);
                }
            }
            Effect::Strict { request, response } => self.send_strict_response(request, *response),
            Effect::ScanPage { request, page } => send_response(&self.pending_scans, request, page),
            Effect::Changes { request, changes } => {
                send_response(&self.pending_feed_reads, request, changes)
            }
            Effect::BucketHashes { request, hashes } => {
                send_response(&self.pending_checksums, request, hashes)
            }
            Effect::Diagnostics { request, response } => {
                send_response(&self.pending_diagnostics, request, response)
            }
            Effect::CatalogChangeResult { request, outcome } => {
                send_response(&self.pending_catalog_changes, request, outcome)
            }
            effect => unreachable!("{effect:?} is not a response"),
        }
    }

    /// Fails all requests in flight.
    pub(crate) fn abort_all(&self) {
        *lock(&self.pending_item_requests) = PendingMap::default();
        *lock(&self.pending_strict_requests) = PendingMap::default();
        lock(&self.pending_catalog_changes).clear();
        lock(&self.pending_scans).clear();
        lock(&self.pending_feed_reads).clear();
        lock(&self.pending_diagnostics).clear();
        lock(&self.pending_checksums).clear();
    }
}

/// Returns the response for a request rejected during shutdown.
fn shutting_down_response() -> Response {
    Response::Rejected(Rejection::NotReady("the node is shutting down".to_owned()))
}

/// Completes an in-flight request. The response is discarded if the caller has stopped waiting.
fn send_response<T>(channels: &ResponseChannels<T>, request: RequestId, response: T) {
    if let Some(caller) = lock(channels).remove(&request) {
        let _ignored = caller.send(response);
    }
}
