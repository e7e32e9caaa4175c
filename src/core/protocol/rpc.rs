//! Request/response framework for peer requests. A node also sends requests to itself when it is
//! one of the replicas.
//!
//! A request is sent as a [`Message::PeerRequest`] with an id, and its response as a
//! [`Message::PeerResponse`] with the same id. Each feature implements `PeerRpc` in its own file to
//! define its request and response types, their validation, the request handler, and the callbacks
//! for a response or a lost request. A new feature needs only that file and one line in the list
//! below.
//!
//! Guarantees: each caller gets exactly one callback, either with the response to its own request
//! or to report that the request was lost.
//!
//! [`Message::PeerRequest`]: crate::message::Message::PeerRequest
//! [`Message::PeerResponse`]: crate::message::Message::PeerResponse

use std::fmt::Debug;

use kinfold_causality::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::{
    anti_entropy, changes, config_reports, hot_keys, jobs, module_logs, module_violations, relay,
    replication_reports, scan, storage_reports,
};

/// A type of request between nodes (such as anti-entropy or a scan), with its validation,
/// handler and response callbacks.
pub(super) trait PeerRpc: Sized {
    /// The response type of this request.
    type Response;
    /// Identifies the component of the sending node that waits for the response.
    type Caller: Clone + Debug;

    /// Returns whether a correct node could have sent this request. The state machines assume that
    /// this check has passed.
    fn is_well_formed(&self) -> bool;

    /// Returns whether a correct node could have sent this response.
    fn is_response_well_formed(response: &Self::Response) -> bool;

    /// Handles the request on this node, which responds immediately or later. `sender` is the
    /// sending node and its request id.
    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId));

    /// Delivers the response from `responder` to the waiting caller.
    fn on_response(
        machine: &mut Machine,
        caller: Self::Caller,
        responder: (NodeId, MessageId),
        response: Result<Self::Response, Rejection>,
    );

    /// Notifies the waiting caller that `responder` will not respond.
    fn on_lost(machine: &mut Machine, caller: Self::Caller, responder: (NodeId, MessageId));
}

/// Wraps the types of one kind of RPC in the shared `PeerRequest`, `PeerResponse` and `RpcCaller`
/// enums. Implemented by `peer_rpcs!`.
pub(super) trait RegisteredRpc: PeerRpc {
    /// Wraps the request in a `PeerRequest`, and its caller in an `RpcCaller`.
    fn wrap_request(self, caller: Self::Caller) -> (PeerRequest, RpcCaller);

    /// Wraps the response in a `PeerResponse`.
    fn wrap_response(response: Result<Self::Response, Rejection>) -> PeerResponse;
}

macro_rules! peer_rpcs {
    ($($(#[$attribute:meta])* $name:ident($request:ty) -> $response:ty,)*) => {
        /// A peer request, with one variant per feature.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum PeerRequest {
            $($(#[$attribute])* $name($request),)*
        }

        /// A response to a peer request. The variants are in the same order as the request
        /// variants.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum PeerResponse {
            $($name(Result<$response, Rejection>),)*
        }

        /// The local component that waits for a response, with one variant per feature.
        #[derive(Clone, Debug)]
        pub(super) enum RpcCaller {
            $($name(<$request as PeerRpc>::Caller),)*
        }

        impl PeerRequest {
            /// Returns whether the request satisfies the invariants that the state machines rely
            /// on.
            pub fn is_well_formed(&self) -> bool {
                match self {
                    $(PeerRequest::$name(request) => request.is_well_formed(),)*
                }
            }

            /// Builds the response that rejects this request.
            pub(super) fn reject(&self, rejection: Rejection) -> PeerResponse {
                match self {
                    $(PeerRequest::$name(_) => PeerResponse::$name(Err(rejection)),)*
                }
            }

            /// Dispatches the request to its feature's handler.
            pub(super) fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
                match self {
                    $(PeerRequest::$name(request) => request.handle(machine, sender),)*
                }
            }
        }

        impl PeerResponse {
            /// Returns whether the response satisfies the invariants that the state machines rely
            /// on.
            pub fn is_well_formed(&self) -> bool {
                match self {
                    $(PeerResponse::$name(response) => response.iter().all(<$request>::is_response_well_formed),)*
                }
            }
        }

        impl RpcCaller {
            /// Delivers the response to the caller. Reports the request as lost if the response is
            /// `None` or does not match the request's type.
            pub(super) fn deliver_response(
                self,
                machine: &mut Machine,
                responder: (NodeId, MessageId),
                response: Option<PeerResponse>,
            ) {
                match (self, response) {
                    $((RpcCaller::$name(caller), Some(PeerResponse::$name(response))) => {
                        <$request>::on_response(machine, caller, responder, response);
                    })*
                    $((RpcCaller::$name(caller), _) => <$request>::on_lost(machine, caller, responder),)*
                }
            }
        }

        $(impl RegisteredRpc for $request {
            fn wrap_request(self, caller: Self::Caller) -> (PeerRequest, RpcCaller) {
                (PeerRequest::$name(self), RpcCaller::$name(caller))
            }

            fn wrap_response(response: Result<Self::Response, Rejection>) -> PeerResponse {
                PeerResponse::$name(response)
            }
        })*
    };
}

// Append new features at the end: the position in this list is the variant index on the wire. An
// attribute marks a variant that the previous release lacks: `#[serde(serialize_with =
// "format::only_since::<11, _, _>")]`.
peer_rpcs! {
    /// Sent between replicas for anti-entropy and other background repair.
    AntiEntropy(anti_entropy::AntiEntropyRequest) -> anti_entropy::AntiEntropyResponse,
    /// Sent by a scan coordinator to read a key range from a replica.
    Scan(scan::ScanRequest) -> scan::ScanResponse,
    /// Sent by the node that serves a change feed reader, to fetch a table's changed items from a
    /// replica.
    Changes(changes::ChangeLogRequest) -> changes::ChangeBatch,
    /// Sent to all members by the node that serves a request for a module's logs.
    ModuleLogs(module_logs::ModuleLogRequest) -> Vec<module_logs::LogEntry>,
    /// Sent to all live members by each node of a cluster with replications. Has no response.
    ReplicationReport(replication_reports::ReplicationReport) -> (),
    /// Sent to all members by the node that serves a request for a table's hot keys.
    HotKeys(hot_keys::HotKeysRequest) -> hot_keys::HotKeysReport,
    /// Sent to all members by the node that serves a request for the status of jobs.
    Jobs(jobs::JobsRequest) -> Vec<jobs::JobStatus>,
    /// Sent between nodes whose clients are editing the same item. Has no response.
    Relay(relay::RelayMessage) -> (),
    /// Sent to all members by the node that serves the cluster status, and by a node that is about
    /// to create a table or module from its config file.
    ConfigReport(config_reports::ConfigReportRequest) -> kinfold_cluster::config_file::ConfigReport,
    /// Sent to all members by the node that serves the cluster status or an acknowledgement of data loss.
    StorageReport(storage_reports::StorageReportRequest) -> storage_reports::StorageReport,
    /// Sent to all members by the node that serves the cluster status or a module's description.
    Violations(module_violations::ViolationsRequest) -> Vec<module_violations::ModuleViolation>,
}
