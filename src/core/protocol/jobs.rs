//! The status of background jobs, and the peer request that fetches it from another node. The
//! request is routed by [`diagnostics`](crate::diagnostics).

use kinfold_causality::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use crate::effect::RequestId;
use crate::machine::Machine;
use crate::message::{MessageId, Rejection};
use crate::rpc::PeerRpc;

/// Maximum number of jobs that one node reports, which bounds a message to about a megabyte.
pub const MAX_REPORTED_JOBS: usize = 1_000;

/// Name of the job that stands for the copying of replicas to a node. Its progress is in bytes.
pub const REBUILD_JOB: &str = "rebuild";

/// Requests the status of the jobs that a node runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JobsRequest;

/// The status of one job for one subject, since a node started to run it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JobStatus {
    pub name: String,
    /// What the job works on, such as a table.
    pub subject: String,
    pub state: JobState,
    /// Number of successful steps.
    pub steps: u64,
    pub progress: Option<JobProgress>,
    /// The estimated time until `progress` is complete.
    pub remaining_seconds: Option<u64>,
    /// How long the job has tried to complete its next step.
    pub stalled_seconds: u64,
    /// The error of the latest failed step, or what a waiting job needs.
    pub last_error: Option<String>,
}

/// The result of a job's latest step. States that need more attention sort first.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum JobState {
    /// The step failed, and will be retried.
    Failing,
    /// The job waits for another part of the cluster.
    Waiting,
    /// The job makes progress.
    #[default]
    Running,
    /// A recurring job has nothing to do now.
    Idle,
    /// The job has finished its work.
    Done,
}

impl JobState {
    /// Returns whether the job has unfinished work.
    pub fn is_active(self) -> bool {
        self < JobState::Idle
    }
}

/// The completed part of a job's work, in units of similar size, such as partition scans.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct JobProgress {
    pub done: u64,
    pub total: u64,
}

impl PeerRpc for JobsRequest {
    type Response = Vec<JobStatus>;
    type Caller = RequestId;

    fn is_well_formed(&self) -> bool {
        true
    }

    fn is_response_well_formed(jobs: &Vec<JobStatus>) -> bool {
        jobs.len() <= MAX_REPORTED_JOBS
    }

    fn handle(self, machine: &mut Machine, sender: (NodeId, MessageId)) {
        machine.serve_diagnostics(sender, DiagnosticsRequest::Jobs(self));
    }

    fn on_response(
        machine: &mut Machine,
        request: RequestId,
        _: (NodeId, MessageId),
        response: Result<Vec<JobStatus>, Rejection>,
    ) {
        machine.complete_diagnostics(request, response.ok().map(DiagnosticsResponse::Jobs));
    }

    fn on_lost(machine: &mut Machine, request: RequestId, _: (NodeId, MessageId)) {
        machine.complete_diagnostics(request, None);
    }
}
