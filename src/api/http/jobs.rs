//! `GET /v1/jobs`: the background jobs of all nodes.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use kinfold_cluster::access::Action;
use kinfold_node::Node;
use kinfold_protocol::jobs::{JobProgress, JobState, REBUILD_JOB};
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::require_catalog;
use crate::query::{DEFAULT_TIMEOUT_MS, Query};
use crate::{ApiRequest, ApiResult};

impl Endpoint {
    /// Lists the jobs. Needs no quorum, so that it can explain an outage.
    pub const JOBS: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Observe),
        metric_label: "cluster",
        handler: Handler::Function(|api, _, request| buffered(list(&api.node, request))),
        paths: &[(
            "/v1/jobs",
            r#"{
  "get": {
    "tags": ["cluster"], "operationId": "listJobs", "summary": "List the background jobs",
    "parameters": ["timeout_ms"],
    "responses": {
      "200": {"description": "The jobs of all nodes.", "content": {"application/json": "Jobs"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// The background jobs of all nodes.
#[derive(Serialize, JsonSchema)]
pub struct Jobs {
    /// At most 1,000 per node, in the order of the values of `state`.
    jobs: Vec<Job>,
    unreachable_nodes: Vec<Arc<str>>,
    /// Always empty.
    outdated_nodes: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct Job {
    name: String,
    node: Arc<str>,
    /// What the job works on, such as a table.
    subject: String,
    state: JobState,
    /// Batches completed on this node.
    steps: u64,
    progress: Option<Progress>,
    /// An estimate.
    remaining_seconds: Option<u64>,
    /// Time without progress.
    stalled_seconds: u64,
    /// The latest error, even if a retry succeeded, or what a waiting job needs.
    last_error: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Progress {
    #[serde(flatten)]
    counts: Option<JobProgress>,
    /// Set for a rebuild, whose total is an estimate.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("const" = "bytes"))]
    unit: Option<&'static str>,
}

async fn list(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout = Duration::from_millis(query.timeout_ms(DEFAULT_TIMEOUT_MS)?);
    require_catalog(node)?;
    let (jobs, missing_nodes) = node.diagnostics.jobs(timeout).await;
    let jobs = jobs.into_iter().map(|(node, job)| {
        let unit = (job.name == REBUILD_JOB).then_some("bytes");
        let has_progress = job.progress.is_some() || unit.is_some();
        Job {
            name: job.name,
            node,
            subject: job.subject,
            state: job.state,
            steps: job.steps,
            progress: has_progress.then_some(Progress { counts: job.progress, unit }),
            remaining_seconds: job.remaining_seconds,
            stalled_seconds: job.stalled_seconds,
            last_error: job.last_error,
        }
    });
    let document = Jobs {
        jobs: jobs.collect(),
        unreachable_nodes: missing_nodes.unreachable,
        outdated_nodes: Vec::new(),
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}
