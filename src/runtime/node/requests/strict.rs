//! Requests on strict tables.

use std::sync::atomic::Ordering;

use kinfold_protocol::effect::{Input, RequestId, StoreError};
use kinfold_protocol::message::Rejection as NodeRejection;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{Rejection, Response};
use tokio::sync::oneshot;

use crate::strict_client::StrictClient;
use crate::{Requests, lock};

impl Requests {
    /// Returns the client for the node's own requests to the Raft groups.
    pub fn strict(&self) -> StrictClient<'_> {
        StrictClient(self)
    }

    /// Starts a request on a strict table immediately, and returns a future for its response.
    pub fn execute_strict(
        &self,
        item_request: StrictItemRequest,
    ) -> impl Future<Output = Response> + use<> {
        let pending_response = (!self.readiness.is_shutting_down()).then(|| {
            let (input, pending_response) = self.register_strict_request(item_request);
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

    /// Executes strict requests as a batch that shares network messages and commits. Returns the
    /// responses in request order.
    pub async fn execute_strict_batch(&self, items: Vec<StrictItemRequest>) -> Vec<Response> {
        if self.readiness.is_shutting_down() {
            return items.iter().map(|_| shutting_down_response()).collect();
        }
        let items = items.into_iter();
        let (inputs, pending_responses): (Vec<Input>, Vec<_>) =
            items.map(|item| self.register_strict_request(item)).unzip();
        if !inputs.is_empty() {
            self.driver.step_all(inputs);
        }
        let mut responses = Vec::with_capacity(pending_responses.len());
        for pending_response in pending_responses {
            responses.push(pending_response.await);
        }
        responses
    }

    /// Assigns a request id, and returns the state machine input and a future for the response.
    fn register_strict_request(
        &self,
        item_request: StrictItemRequest,
    ) -> (Input, impl Future<Output = Response> + use<>) {
        let is_read = item_request.kind.is_read();
        let request_id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (response_sender, response) = oneshot::channel();
        lock(&self.pending_strict_requests).insert(request_id, response_sender);
        let pending_response = async move {
            match response.await {
                Ok(response) => response,
                Err(_) if is_read => shutting_down_response(),
                Err(_) => Response::Rejected(Rejection::QuorumUnmet { may_have_applied: true }),
            }
        };
        let item_request = Box::new(item_request);
        (Input::Strict { request: request_id, item: item_request }, pending_response)
    }

    /// Completes a strict request. The response is discarded if the client has disconnected.
    pub(crate) fn send_strict_response(&self, request: RequestId, response: Response) {
        if let Some(client) = lock(&self.pending_strict_requests).remove(&request) {
            let _ignored = client.send(response);
        }
    }

    /// Returns the rejection for a Raft group whose majority did not respond.
    pub(crate) fn quorum_unmet_error(&self) -> NodeRejection {
        let (replicas, _) = self.cluster.strict_replica_counts();
        NodeRejection::quorum_unmet(replicas / 2 + 1, 0, false)
    }

    /// Converts a Raft group's rejection to the error type of scans and change feeds.
    pub(crate) fn to_scan_rejection(&self, rejection: Rejection) -> NodeRejection {
        match rejection {
            Rejection::QuorumUnmet { .. } => self.quorum_unmet_error(),
            Rejection::Overloaded => NodeRejection::Overloaded,
            Rejection::NotReady(reason) => NodeRejection::NotReady(reason),
            Rejection::CursorExpired => NodeRejection::CursorExpired,
            Rejection::Storage(reason) => {
                NodeRejection::Storage(StoreError::Io(reason.to_string()))
            }
            other => NodeRejection::NotReady(other.to_string()),
        }
    }
}

fn shutting_down_response() -> Response {
    Response::Rejected(Rejection::NotReady("the node is shutting down".to_owned()))
}
