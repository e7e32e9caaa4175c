//! `GET /v1/jobs`: the background jobs of all nodes.

use std::time::Duration;

use hyper::StatusCode;
use kinfold_cluster::access::Action;
use kinfold_node::Node;
use kinfold_protocol::jobs::REBUILD_JOB;
use serde_json::{Value, json};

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
  },
  "schemas": {
    "Jobs": {
      "type": "object",
      "properties": {
        "jobs": {
          "type": "array", "items": {"$ref": "Job"},
          "description": "At most 1,000 per node, in the order of the values of `state`."
        },
        "unreachable_nodes": {"type": "array", "items": {"type": "string"}},
        "outdated_nodes": {
          "type": "array", "items": {"type": "string"},
          "description": "Always empty."
        }
      },
      "required": ["jobs", "unreachable_nodes", "outdated_nodes"]
    },
    "Job": {
      "type": "object",
      "properties": {
        "name": {"type": "string"}, "node": {"type": "string"},
        "subject": {"type": "string", "description": "What the job works on, such as a table."},
        "state": {"type": "string", "enum": ["failing", "waiting", "running", "idle", "done"]},
        "steps": {"type": "integer", "description": "Batches completed on this node."},
        "progress": {
          "type": ["object", "null"],
          "properties": {
            "done": {"type": "integer"}, "total": {"type": "integer"},
            "unit": {"const": "bytes", "description": "Set for a rebuild, whose total is an estimate."}
          }
        },
        "remaining_seconds": {"type": ["integer", "null"], "description": "An estimate."},
        "stalled_seconds": {"type": "integer", "description": "Time without progress."},
        "last_error": {
          "type": ["string", "null"],
          "description": "The latest error, even if a retry succeeded, or what a waiting job needs."
        }
      },
      "required": ["name", "node", "subject", "state", "steps", "stalled_seconds"]
    }
  }
}"#,
        )],
    };
}

async fn list(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout = Duration::from_millis(query.timeout_ms(DEFAULT_TIMEOUT_MS)?);
    require_catalog(node)?;
    let (jobs, missing_nodes) = node.diagnostics.jobs(timeout).await;
    let jobs = jobs.iter().map(|(node, job)| {
        let mut document = json!(job);
        document["node"] = json!(node);
        if job.name == REBUILD_JOB {
            document["progress"]["unit"] = json!("bytes");
        }
        document
    });
    let document = json!({
        "jobs": jobs.collect::<Value>(),
        "unreachable_nodes": missing_nodes.unreachable,
        "outdated_nodes": [],
    });
    Ok(crate::json_response(StatusCode::OK, &document))
}
