//! Routes and OpenAPI definitions for items and their operations.

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler};

impl Endpoint {
    /// Reads, writes and deletes single items, and applies operations to them.
    pub const ITEMS: Self = Endpoint {
        methods: "GET, HEAD, PUT, PATCH, DELETE, POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Item,
        // This metric label is used only for unsupported HTTP methods; other item requests are
        // labelled by method.
        metric_label: "unknown",
        handler: Handler::Item,
        paths: &[
            (
                "/v1/tables/{table}/items/{partition_key}",
                r#"{
  "get": {
    "tags": ["items"], "operationId": "getItem",
    "summary": "Read an item; in tables with sort keys, list those of a partition key",
    "parameters": [
      "r", "w", "quorum", "timeout_ms", "siblings", "states", "explain", "limit", "cursor",
      "keys_only", "prefix", "start", "end", "reverse", "background", "stale", "wait_for_item",
      "item_view", "filter", "params", "count", "If-None-Match", "If-Match"
    ],
    "responses": {
      "200": {
        "description": [
          "The value, under the type that it was written with; in tables with sort keys a page",
          "of the key's items, an `ItemPage`. With siblings=true or states=true the siblings,",
          "`Siblings`; with explain=true an `Explanation`."
        ],
        "headers": [
          "Kinfold-Context", "ETag", "Kinfold-Version", "Kinfold-Siblings", "Kinfold-Reconciler",
          "Kinfold-Expires", "Kinfold-Conflicts"
        ],
        "content": {
          "application/json": {"description": "Any JSON, as a value may be."},
          "application/octet-stream": "binary", "*/*": "binary",
          "application/x-ndjson": {"type": "string"}
        }
      },
      "300": {
        "description": "Unmerged siblings.",
        "headers": ["Kinfold-Context", "Kinfold-Siblings", "Kinfold-Reconcile-Error"],
        "content": {"application/json": "Siblings", "multipart/mixed": {"type": "string"}}
      },
      "304": {
        "description": "If-None-Match matches the current state.",
        "headers": ["Kinfold-Context", "ETag"]
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`not_found` (with Kinfold-Context), `no_such_table`",
      "406": "`not_acceptable`",
      "412": "Unmet", "429": "Throttled",
      "500": "`reconcile_failed`: the table's data type cannot read the item", "503": "Unavailable"
    }
  },
  "put": {
    "tags": ["items"], "operationId": "putItem", "summary": "Write an item",
    "description": [
      "Supersedes the siblings that Kinfold-Context covers, or none without it. In strict",
      "tables it replaces the current value, if the conditions hold. In a table of `json`,",
      "`text` or `list` it applies the difference between the version of Kinfold-Context and this value."
    ],
    "parameters": [
      "r", "w", "quorum", "timeout_ms", "expires", "replace", "Kinfold-Context", "If-Match",
      "If-None-Match", "Prefer", "Idempotency-Key", "Kinfold-Attempt", "Kinfold-Sent"
    ],
    "requestBody": {
      "description": [
        "The raw value, stored with the request's Content-Type."
      ],
      "content": {
        "application/json": "JsonValue", "application/octet-stream": "binary", "*/*": {}
      }
    },
    "responses": {
      "200": {
        "description": "With Prefer: return=representation, the same body as a GET.",
        "headers": [
          "Kinfold-Context", "ETag", "Kinfold-Version", "Kinfold-Siblings", "Kinfold-Reconciler",
          "Kinfold-Expires", "Kinfold-Warning"
        ],
        "content": {
          "application/json": {"description": "Any JSON."},
          "application/octet-stream": "binary", "*/*": "binary"
        }
      },
      "204": {
        "description": "Stored.",
        "headers": [
          "Kinfold-Context", "ETag", "Kinfold-Version", "Kinfold-Expires", "Kinfold-Warning"
        ]
      },
      "300": {
        "description": "Unmerged siblings.",
        "headers": ["Kinfold-Context", "Kinfold-Siblings", "Kinfold-Reconcile-Error"],
        "content": {"application/json": "Siblings", "multipart/mixed": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "404": "NotFound",
      "405": "`operations_only`: the table's reconciler is a data type",
      "408": "`request_timeout`",
      "409": "`read_only`, `too_many_siblings`, `stored_before`, `version_too_old`; in strict tables `outcome_forgotten`",
      "412": "Unmet", "413": "`too_large`",
      "415": "`unsupported_media_type`",
      "422": "`idempotency_key_reused`, `value_refused` in a table with `check_values`",
      "428": "`precondition_required`",
      "429": "Throttled", "503": "Unavailable", "504": "MaybeStored", "507": "`storage_full`"
    }
  },
  "patch": {
    "tags": ["items"], "operationId": "patchItem", "summary": "Change a JSON document",
    "description": [
      "Applies a JSON Merge Patch (RFC 7396) or a JSON Patch (RFC 6902) atomically, in a table of",
      "`json`. With Kinfold-Context, array indexes refer to that version. A JSON Patch may also",
      "have the operation `incr`, which adds its value to a number."
    ],
    "parameters": [
      "r", "w", "quorum", "timeout_ms", "expires", "Kinfold-Context", "If-Match",
      "If-None-Match", "Prefer", "Idempotency-Key", "Kinfold-Attempt", "Kinfold-Sent"
    ],
    "requestBody": {
      "required": true,
      "content": {
        "application/json": {
          "description": "An object is a merge patch, and an array a JSON Patch.",
          "$comment": "OpenAPI Generator uses the first media type, and cannot resolve JsonValue.",
          "allOf": [{}]
        },
        "application/merge-patch+json": "JsonValue", "application/json-patch+json": "JsonValue"
      }
    },
    "responses": {
      "200": {
        "description": "The new document.",
        "headers": [
          "Kinfold-Context", "ETag", "Kinfold-Version", "Kinfold-Conflicts", "Kinfold-Expires",
          "Kinfold-Warning"
        ],
        "content": {"application/json": {"description": "Any JSON."}}
      },
      "204": {
        "description": "Applied. The client lacks read permission, or prefers return=minimal.",
        "headers": ["Kinfold-Context", "Kinfold-Expires", "Kinfold-Warning"]
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "404": "NotFound",
      "405": "`method_not_allowed`: the table does not hold JSON documents",
      "409": "`operation_refused`, `version_too_old`, `read_only`, `outcome_forgotten`",
      "412": "Unmet", "413": "`too_large`", "415": "`unsupported_media_type`",
      "422": "`idempotency_key_reused`, `value_refused`", "429": "Throttled",
      "500": "`reconcile_failed`", "503": "Unavailable", "504": "MaybeStored",
      "507": "`storage_full`"
    }
  },
  "delete": {
    "tags": ["items"], "operationId": "deleteItem", "summary": "Delete an item",
    "description": [
      "Deletes the siblings that Kinfold-Context covers, or without it those found by a quorum read."
    ],
    "parameters": [
      "r", "w", "quorum", "timeout_ms", "Kinfold-Context", "If-Match", "Idempotency-Key",
      "Kinfold-Attempt", "Kinfold-Sent"
    ],
    "responses": {
      "204": {
        "description": "Deleted.",
        "headers": ["Kinfold-Context", "ETag", "Kinfold-Version", "Kinfold-Warning"]
      },
      "400": "BadRequest",
      "401": "Unauthenticated", "403": "Forbidden", "404": "NotFound",
      "409": "`read_only`, `too_many_siblings`, `version_too_old`, `operation_refused`; in strict tables `outcome_forgotten`",
      "412": "Unmet",
      "422": "`idempotency_key_reused`", "429": "Throttled",
      "503": "Unavailable", "504": "MaybeStored", "507": "`storage_full`"
    }
  },
  "schemas": {
    "JsonValue": {
      "description": "Any JSON value.",
      "$comment": "Equivalent to the empty schema, for which openapi-python-client emits broken code.",
      "allOf": [{}]
    }
  }
}"#,
            ),
            (
                "/v1/tables/{table}/items/{partition_key}/{sort_key}",
                r#"{
  "like": "/v1/tables/{table}/items/{partition_key}",
  "get": {
    "operationId": "getSortedItem", "summary": "Read an item",
    "parameters": [
      "r", "w", "quorum", "timeout_ms", "siblings", "states", "explain", "stale", "wait_for_item",
      "item_view", "If-None-Match", "If-Match"
    ],
    "responses": {
      "200": {
        "description": [
          "The value, under the type that it was written with. With siblings=true or",
          "states=true the siblings, `Siblings`; with explain=true an `Explanation`."
        ],
        "content": {"application/x-ndjson": null}
      }
    }
  },
  "put": {"operationId": "putSortedItem"}, "patch": {"operationId": "patchSortedItem"},
  "delete": {"operationId": "deleteSortedItem"}
}"#,
            ),
            (
                "/v1/tables/{table}/items/{partition_key}/operations",
                r#"{
  "post": {
    "tags": ["items"], "operationId": "operateOnItem",
    "summary": "Apply an operation to a data type",
    "parameters": [
      "r", "w", "quorum", "timeout_ms", "expires", "Idempotency-Key", "If-Match", "If-None-Match",
      "Kinfold-Attempt", "Kinfold-Sent", "Kinfold-Context", "Prefer"
    ],
    "requestBody": {
      "required": true,
      "description": [
        "An operation of the table's data type: a JSON object for built-in types."
      ],
      "content": {
        "application/json": "JsonValue", "application/octet-stream": "binary", "*/*": {}
      }
    },
    "responses": {
      "200": {
        "description": "The new rendered view: JSON for built-in types.",
        "headers": [
          "Kinfold-Context", "ETag", "Kinfold-Version", "Kinfold-Siblings", "Kinfold-Reconciler",
          "Kinfold-Expires", "Kinfold-Warning"
        ],
        "content": {"application/json": {}, "application/octet-stream": "binary", "*/*": "binary"}
      },
      "204": {
        "description": "Applied. The client lacks read permission, or prefers return=minimal.",
        "headers": ["Kinfold-Context", "Kinfold-Expires", "Kinfold-Warning"]
      },
      "400": "`bad_operation` with the module's reason, `bad_request`, `invalid_quorum`",
      "401": "Unauthenticated", "403": "Forbidden", "404": "NotFound",
      "405": "`method_not_allowed`: the table's reconciler is not a data type",
      "409": "`read_only`, `stored_before`, `version_too_old`, `operation_refused`; in strict tables `outcome_forgotten`",
      "412": "Unmet",
      "413": "`too_large`", "422": "`idempotency_key_reused`", "429": "Throttled",
      "500": "`reconcile_failed`", "503": "Unavailable", "504": "MaybeStored",
      "507": "`storage_full`"
    }
  }
}"#,
            ),
            (
                "/v1/tables/{table}/items/{partition_key}/{sort_key}/operations",
                r#"{
  "like": "/v1/tables/{table}/items/{partition_key}/operations",
  "post": {"operationId": "operateOnSortedItem"}
}"#,
            ),
        ],
    };
}
