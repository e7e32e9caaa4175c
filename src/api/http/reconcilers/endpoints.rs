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
        "content": {"application/json": "Rollback"}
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
