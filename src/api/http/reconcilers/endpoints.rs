//! Routes and OpenAPI definitions for reconcilers.

use kinfold_cluster::access::Action;

use super::{handle, list, roll_back};
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};

impl Endpoint {
    /// Lists all reconcilers.
    pub const RECONCILERS: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Observe),
        metric_label: "reconciler",
        handler: Handler::Function(|api, _, request| buffered(list(&api.node, request))),
        paths: &[(
            "/v1/reconcilers",
            r#"{
  "get": {
    "tags": ["reconcilers"], "operationId": "listReconcilers", "summary": "List reconcilers",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Reconcilers"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "`not_ready`"
    }
  },
  "schemas": {
    "Reconcilers": {
      "type": "object",
      "properties": {"reconcilers": {"type": "array", "items": {"$ref": "Reconciler"}}},
      "required": ["reconcilers"]
    }
  }
}"#,
        )],
    };

    /// Reads, uploads or deletes a reconciler.
    pub const RECONCILER: Self = Endpoint {
        methods: "GET, HEAD, PUT, DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Custom(|auth| {
            if auth.is_read() {
                auth.authorize_global(Action::Observe)
            } else {
                auth.authorize_module_change()
            }
        }),
        metric_label: "reconciler",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/reconcilers/{name}",
            r#"{
  "get": {
    "tags": ["reconcilers"], "operationId": "getReconciler",
    "summary": "Read a reconciler, or its bytes with Accept: application/wasm",
    "responses": {
      "200": {
        "description": "As seen from this node.",
        "content": {"application/json": "Reconciler", "application/wasm": "binary"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_reconciler`", "406": "`not_acceptable`", "503": "Unavailable"
    },
    "parameters": [
      {
        "name": "digest", "in": "query",
        "description": [
          "With Accept: application/wasm, the bytes of this version instead of the current",
          "one."
        ],
        "schema": {"type": "string"}
      },
      {
        "name": "siblings", "in": "query",
        "description": "Include the counterexample of each violation.",
        "schema": {"type": "boolean", "default": false}
      }
    ]
  },
  "put": {
    "tags": ["reconcilers"], "operationId": "putReconciler", "summary": "Upload a module",
    "parameters": [
      {
        "name": "accept", "in": "query",
        "description": [
          "Admit a module that violates a law; it is marked and never merged eagerly."
        ],
        "schema": {"const": "unlawful"}
      },
      "change_timeout_ms", "confirm",
      {
        "name": "current", "in": "query",
        "description": [
          "`false` adds the module for tables that pin it, and the current one stays."
        ],
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "requestBody": {
      "required": true,
      "content": {
        "application/wasm": "binary",
        "application/octet-stream": {"type": "string", "format": "binary"}
      }
    },
    "responses": {
      "200": {
        "description": "This module is already the current version.",
        "content": {"application/json": "Upload"}
      },
      "201": {
        "description": "Checked, current, and durable on a majority of the nodes.",
        "content": {"application/json": "Upload"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "409": "`needs_confirm`: the change would alter the read result of an item",
      "413": "`too_large`", "415": "`unsupported_media_type`",
      "422": "`invalid_module`, or `law_violated` with `counterexample`", "503": "Unavailable",
      "504": "MaybeStored"
    }
  },
  "delete": {
    "tags": ["reconcilers"], "operationId": "deleteReconciler",
    "summary": "Delete a reconciler and its versions",
    "parameters": [
      {
        "name": "confirm", "in": "query", "required": true,
        "description": "The reconciler's name, as confirmation.", "schema": {"type": "string"}
      },
      "change_timeout_ms"
    ],
    "responses": {
      "204": {"description": "Deleted."}, "400": "BadRequest", "401": "Unauthenticated",
      "403": "Forbidden", "404": "`no_such_reconciler`",
      "409": "`reconciler_in_use` with `tables`; `built_in`", "503": "Unavailable",
      "504": "MaybeStored"
    }
  },
  "schemas": {
    "Reconciler": {
      "type": "object",
      "properties": {
        "name": {"type": "string"}, "digest": {"$ref": "Digest"},
        "size_bytes": {"type": "integer"}, "kind": {"enum": ["reconciler", "data-type", "validator"]},
        "strict_only": {
          "type": "boolean", "description": "Whether it is for strict tables only."
        },
        "editable": {
          "type": "boolean", "description": "Whether the module accepts a PUT of an edited view."
        },
        "validates": {"type": "boolean", "description": "Whether it can be a table's validator."},
        "migrates": {"type": "boolean", "description": "Whether it converts older states."},
        "takes_options": {"type": "boolean", "description": "Whether it reads `reconciler_options`."},
        "document": {"type": "boolean", "description": "Whether its items are JSON documents."},
        "eager": {"type": "boolean"}, "summary": {"type": "string"},
        "version": {"type": "string"}, "built_in": {"type": "boolean"},
        "laws": {"$ref": "Laws"}, "folds": {"type": "integer"}, "failures": {"type": "integer"},
        "versions": {"type": "array", "items": {"$ref": "Module"}},
        "tables": {"type": "array", "items": {"type": "string"}}, "health": {"$ref": "Health"},
        "violations": {
          "type": "array", "items": {"$ref": "Violation"},
          "description": "What the reachable nodes have found in real merges, newest first. Only in a GET."
        },
        "unreachable_nodes": {
          "type": "array", "items": {"type": "string"},
          "description": "The nodes whose violations are unknown. Only in a GET."
        },
        "migrations": {
          "type": "array",
          "description": "The latest background migration of each strict table. Only in a GET.",
          "items": {
            "type": "object",
            "properties": {
              "table": {"type": "string"},
              "state": {"enum": ["waiting", "running", "done", "unknown"]},
              "partitions": {"type": "integer"}, "partitions_done": {"type": ["integer", "null"]},
              "items": {"type": ["integer", "null"]}, "failed": {"type": ["integer", "null"]}
            }
          }
        },
        "previous": {
          "anyOf": [{"$ref": "Digest"}, {"type": "null"}],
          "description": "The version that a rollback without a digest restores."
        },
        "history": {
          "type": "array", "description": "The last 64 changes, oldest first.",
          "items": {
            "type": "object",
            "properties": {
              "at": {"type": "string", "format": "date-time"}, "node": {"type": "string"},
              "deed": {"enum": ["uploaded", "rolled back"]}, "digest": {"$ref": "Digest"}
            }
          }
        }
      }
    },
    "Violation": {
      "type": "object",
      "description": "A conflict whose result depends on the order, grouping or repetition of its siblings.",
      "properties": {
        "at": {"type": "string", "format": "date-time"}, "node": {"type": "string"},
        "digest": {"$ref": "Digest"}, "table": {"type": "string"}, "law": {"type": "string"},
        "count": {"type": "integer", "description": "The number of audited merges that violated a law."},
        "active": {"type": "boolean", "description": "Whether the table still has this version and its options."},
        "item": {"type": "string", "description": "The path of the item, if the caller may read it and, for a data type, has `define`."},
        "text": {"type": "string", "description": "The differing results, if `item` is shown."},
        "counterexample": {
          "type": "object",
          "description": "With `siblings=true`, if `item` is shown, and it has at most 1 MiB.",
          "properties": {
            "key": {"type": "string", "description": "In base64."},
            "sort_key": {"type": ["string", "null"], "description": "In base64."},
            "options": {"type": ["object", "null"]},
            "siblings": {"type": "array", "items": {"type": "object"}}
          }
        }
      },
      "required": ["at", "node", "digest", "table", "law", "count", "active"]
    },
    "Module": {
      "type": "object",
      "properties": {
        "digest": {"$ref": "Digest"}, "size_bytes": {"type": "integer"},
        "kind": {"enum": ["reconciler", "data-type", "validator"]}, "strict_only": {"type": "boolean"},
        "validates": {"type": "boolean"}, "migrates": {"type": "boolean"},
        "takes_options": {"type": "boolean"}, "document": {"type": "boolean"},
        "editable": {"type": "boolean"}, "eager": {"type": "boolean"},
        "summary": {"type": "string"}, "version": {"type": "string"},
        "built_in": {"type": "boolean"}, "laws": {"$ref": "Laws"}, "folds": {"type": "integer"},
        "failures": {"type": "integer"}, "health": {"$ref": "Health"},
        "current": {"type": "boolean"},
        "uploaded_at": {"type": ["string", "null"], "format": "date-time"},
        "uploaded_on": {"type": ["string", "null"], "description": "The node that accepted the change."},
        "pinned_by": {
          "type": "array", "items": {"type": "string"},
          "description": "Tables that pin this version with reconciler_digest."
        }
      }
    },
    "Health": {
      "type": "object", "description": "A module's health on the responding node.",
      "properties": {
        "folds": {"type": "integer"}, "failures": {"type": "integer"},
        "fuel": {"type": "integer"},
        "audits": {"type": "integer", "description": "Merges that were repeated to check the laws."},
        "validator_rejections": {
          "type": "integer",
          "description": "Writes and deletes that it rejected as a validator. Not in `failures`."
        },
        "spared": {
          "type": "integer",
          "description": "Requests served without running it, because it has failed before."
        },
        "failing_items": {
          "type": "integer",
          "description": "Items quarantined because the module fails on their siblings."
        },
        "regressed_items": {
          "type": "integer",
          "description": [
            "Items that this module version fails on but another accepts, which indicates a",
            "regression."
          ]
        },
        "quarantined_since": {"type": ["string", "null"], "format": "date-time"},
        "last_failure": {
          "type": "object",
          "properties": {
            "error": {"type": "string"}, "at": {"type": "string", "format": "date-time"},
            "table": {"type": "string"},
            "item": {"type": "string", "description": "The path of the item."}
          }
        },
        "last_regression": {
          "like": "last_failure", "description": "The newest of the regressed items."
        }
      }
    },
    "Coverage": {
      "type": "object",
      "description": [
        "The extent of the check on stored items, if one ran. Only `complete` is shown without read",
        "permission."
      ],
      "properties": {
        "complete": {"type": "boolean", "description": "Whether every stored item was tested."},
        "items_tested": {"type": "integer"},
        "tables": {"type": "integer", "description": "The number of affected tables."},
        "incomplete_tables": {"type": "array", "items": {"type": "string"}},
        "text": {"type": "string"}
      },
      "required": ["complete"]
    },
    "Upload": {
      "type": "object",
      "properties": {
        "name": {"type": "string"}, "digest": {"$ref": "Digest"},
        "size_bytes": {"type": "integer"}, "kind": {"enum": ["reconciler", "data-type", "validator"]},
        "laws": {"$ref": "Laws"}, "coverage": {"$ref": "Coverage"},
        "stubbed_imports": {
          "type": "array", "items": {"type": "string"},
          "description": "The WASI imports that were linked to stubs. The digest is that of the result."
        },
        "warnings": {"type": "array", "items": {"type": "string"}}
      },
      "required": ["name", "digest", "size_bytes", "kind", "laws"]
    }
  }
}"#,
        )],
    };

    /// Rolls a reconciler back to an earlier module version.
    pub const ROLLBACK: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Custom(|auth| auth.authorize_module_change()),
        metric_label: "reconciler",
        handler: Handler::Function(|api, path_params, request| {
            buffered(roll_back(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/reconcilers/{name}/rollback",
            r#"{
  "post": {
    "tags": ["reconcilers"], "operationId": "rollBackReconciler",
    "summary": "Roll back to an earlier module version",
    "requestBody": {
      "content": {
        "application/json": {
          "type": "object", "properties": {"digest": {"$ref": "Digest"}},
          "additionalProperties": false,
          "description": "Without a digest, restores the previous version."
        }
      }
    },
    "responses": {
      "200": {
        "description": "Current now, and durable on a majority of the nodes.",
        "content": {
          "application/json": {
            "allOf": [
              {"$ref": "Reconciler"},
              {
                "type": "object",
                "properties": {
                  "coverage": {"$ref": "Coverage"},
                  "warnings": {"type": "array", "items": {"type": "string"}},
                  "rolled_back": {
                    "type": "object",
                    "properties": {
                      "from": {"$ref": "Digest"}, "to": {"$ref": "Digest"},
                      "changed": {"type": "boolean"}
                    }
                  }
                }
              }
            ]
          }
        }
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_reconciler`",
      "409": [
        "`no_earlier_version`; `needs_confirm`: the change would alter the read result of",
        "an item"
      ],
      "503": "Unavailable", "504": "MaybeStored"
    },
    "parameters": ["change_timeout_ms", "confirm"]
  }
}"#,
        )],
    };
}
