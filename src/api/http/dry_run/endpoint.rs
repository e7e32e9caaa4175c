//! The route and OpenAPI definition for dry runs.

use kinfold_cluster::access::Action;

use super::handle;
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler};

impl Endpoint {
    /// Runs a candidate module on a table's stored items without changing them.
    pub const DRY_RUN: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Table(Action::Read),
        metric_label: "dry_run",
        handler: Handler::Function(|api, path_params, request| {
            Box::pin(handle(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/tables/{table}/dry-run",
            r#"{
  "post": {
    "tags": ["reconcilers"], "operationId": "dryRun",
    "summary": "Dry-run a module on a table's stored items",
    "description": [
      "Runs the check that deploying the candidate would. Then merges the table's items with the",
      "candidate and with the current module, and reports what clients would get of each.",
      "A table with a data type needs `define` as well as `read`.",
      "The candidate's laws are checked on each sibling set.",
      "Name the candidate, or send it as the body, which is not stored. A node executes",
      "one dry run at a time."
    ],
    "parameters": [
      {
        "name": "limit", "in": "query",
        "description": [
          "Maximum number of items to test, if the body is a module; otherwise set it in the",
          "body."
        ],
        "schema": {"type": "integer", "minimum": 1, "maximum": 100000, "default": 1000}
      },
      {
        "name": "examples", "in": "query",
        "description": "Maximum number of examples of each kind, if the body is a module.",
        "schema": {"type": "integer", "minimum": 1, "maximum": 1000, "default": 10}
      },
      {
        "name": "options", "in": "query",
        "description": "The candidate's `reconciler_options` as JSON, or `null`. By default, the table's.",
        "schema": {"type": "string"}
      }
    ],
    "requestBody": {
      "required": true,
      "content": {
        "application/json": {
          "type": "object", "description": "One of reconciler and digest, or both.",
          "properties": {
            "reconciler": {"type": "string"}, "digest": {"$ref": "Digest"},
            "limit": {"type": "integer", "minimum": 1, "maximum": 100000, "default": 1000},
            "examples": {"type": "integer", "minimum": 1, "maximum": 1000, "default": 10}
          },
          "additionalProperties": false
        },
        "application/wasm": {"type": "string", "format": "binary"}
      }
    },
    "responses": {
      "200": {
        "description": [
          "The report. As x-ndjson: a line of progress several times a second,",
          "`{\"event\":\"progress\",\"stage\",\"partitions_done\",\"partitions\",\"items\",\"found\",\"tried\"}`,",
          "and a last one, `{\"event\":\"report\",\"report\"}` or",
          "`{\"event\":\"error\",\"problem\"}`."
        ],
        "content": {"application/json": "DryRun", "application/x-ndjson": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`, `no_such_reconciler`", "406": "`not_acceptable`",
      "413": "`too_large`", "415": "`unsupported_media_type`", "422": "`invalid_module`",
      "503": "`overloaded`: another dry run is in progress on this node; `not_ready`"
    }
  }
}"#,
        )],
    };
}
