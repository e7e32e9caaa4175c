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
      "Merges the table's stored sibling sets with the candidate and with the current module,",
      "and reports what clients would get of each. For data types every stored state is tested,",
      "which needs `define` as well as `read`.",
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
  },
  "schemas": {
    "DryRun": {
      "type": "object",
      "required": [
        "items", "sibling_sets", "states", "same", "different", "failed", "unresolved",
        "unreadable", "complete"
      ],
      "properties": {
        "table": {"type": "string"},
        "present": {
          "type": ["object", "null"],
          "properties": {
            "name": {"type": "string"}, "digest": {"$ref": "Digest"}, "kind": {"type": "string"}
          }
        },
        "candidate": {
          "type": ["object", "null"],
          "properties": {
            "digest": {"$ref": "Digest"}, "size_bytes": {"type": "integer"},
            "kind": {"type": "string"}, "eager": {"type": "boolean"},
            "summary": {"type": "string"}, "version": {"type": "string"},
            "laws": {"$ref": "Laws"}, "stored": {"type": "boolean"}
          }
        },
        "sample": {
          "type": "boolean",
          "description": "Whether it ran before a change, on a sample of the items."
        },
        "limit": {"type": "integer"},
        "complete": {
          "type": "boolean", "description": "Whether all stored items were tested."
        },
        "stopped": {"enum": ["limit", "time", null]},
        "partitions": {
          "type": "object",
          "properties": {
            "all": {"type": "integer"}, "read": {"type": "integer"},
            "unread": {"type": "integer"}
          }
        },
        "replicas": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "node": {"type": "string"}, "partitions": {"type": "integer"},
              "items": {"type": "integer"}
            }
          }
        },
        "items": {"type": "integer", "description": "Items scanned."},
        "sibling_sets": {
          "type": "integer", "description": "Tested items with several siblings."
        },
        "states": {
          "type": "integer",
          "description": "Tested items with a single state, if either module is a data type."
        },
        "deleted": {"type": "integer", "description": "Of those, tombstones only."},
        "same": {"type": "integer"}, "different": {"type": "integer"},
        "newly_folded": {
          "type": "integer",
          "description": "Items with a different result that are currently returned as siblings."
        },
        "failed": {"type": "integer"}, "unresolved": {"type": "integer"},
        "unreadable": {
          "type": "integer",
          "description": "Single states that the candidate cannot render or merge."
        },
        "lost": {
          "type": "integer",
          "description": [
            "Failed, unresolved and unreadable items for which reads currently return",
            "a value."
          ]
        },
        "present_failed": {"type": "integer"},
        "failures": {
          "type": "array",
          "items": {
            "type": "object",
            "properties": {
              "reason": {"type": "string"},
              "limit": {"enum": ["fuel", "time", "memory", "output", null]},
              "count": {"type": "integer"}, "fuel_max": {"type": "integer"}
            }
          }
        },
        "costs": {
          "type": "object",
          "properties": {
            "present": {
              "type": "object",
              "properties": {
                "calls": {"type": "integer"},
                "fuel": {
                  "type": "object",
                  "properties": {
                    "p50": {"type": "integer"}, "p99": {"type": "integer"},
                    "max": {"type": "integer"}
                  }
                },
                "time_us": {"like": "fuel"}
              }
            },
            "candidate": {"like": "present"}
          }
        },
        "elapsed_ms": {"type": "integer"}, "examples_at_most": {"type": "integer"},
        "differences": {"type": "array", "items": {"$ref": "DryRunExample"}},
        "failed_examples": {"type": "array", "items": {"$ref": "DryRunExample"}},
        "unresolved_examples": {"type": "array", "items": {"$ref": "DryRunExample"}},
        "unreadable_examples": {"type": "array", "items": {"$ref": "DryRunExample"}},
        "printed": {
          "type": "array", "description": "The candidate's debug output, by item.",
          "items": {
            "type": "object",
            "properties": {
              "key": {"type": "string"}, "sort_key": {"type": "string"},
              "path": {"type": "string"}, "text": {"type": "string"}
            }
          }
        },
        "notes": {"type": "array", "items": {"type": "string"}}
      }
    },
    "DryRunExample": {
      "type": "object",
      "properties": {
        "verdict": {"type": "string"}, "key": {"type": "string"},
        "sort_key": {"type": "string"},
        "path": {"type": "string", "description": "The item's unique path."},
        "replica": {"type": "string"}, "sibling_count": {"type": "integer"},
        "siblings": {"type": "array", "items": {"type": "object"}},
        "operations": {
          "type": "array", "items": {"type": "string"},
          "description": "Strict tables: the sample operations, of which the last gave the results."
        },
        "new_item": {
          "type": "boolean",
          "description": "Whether the operations started from a new item, not the stored state."
        },
        "present": {
          "type": "object",
          "properties": {
            "outcome": {"enum": ["value", "deleted", "siblings", "unresolved", "failed", "rejected"]},
            "value": {}, "value_base64": {"type": "boolean"},
            "content_type": {"type": "string"}, "size_bytes": {"type": "integer"},
            "cut": {"type": "boolean"}, "reason": {"type": "string"},
            "limit": {"type": ["string", "null"]}
          }
        },
        "candidate": {"like": "present"}
      }
    }
  }
}"#,
        )],
    };
}
