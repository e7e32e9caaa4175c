//! Routes and OpenAPI definitions for access keys.

use super::{handle_key, handle_keys};
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};

impl Endpoint {
    /// Lists and creates access keys. The handler does its own authorization, because the request
    /// that creates the first access key is signed with the cluster secret instead.
    pub const ACCESS_KEYS: Self = Endpoint {
        methods: "GET, HEAD, POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::None,
        metric_label: "access",
        handler: Handler::Function(|api, _, request| buffered(handle_keys(&api.node, request))),
        paths: &[(
            "/v1/access/keys",
            r#"{
  "get": {
    "tags": ["access"], "operationId": "listKeys",
    "summary": "List the keys that the caller may manage",
    "responses": {
      "200": {
        "description": "The keys, without their secrets.",
        "content": {"application/json": "KeyList"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "`not_ready`"
    },
    "parameters": [
      {
        "name": "hashes", "in": "query",
        "description": [
          "All keys with the hashes of their secrets, for a backup; needs `read,observe:*`."
        ],
        "schema": {"type": "boolean", "default": false}
      }
    ]
  },
  "post": {
    "tags": ["access"], "operationId": "makeKey", "summary": "Create an access key",
    "description": [
      "Responds once every live member has the key, or after 2 s, listing those that do not."
    ],
    "requestBody": {"required": true, "content": {"application/json": "NewKey"}},
    "responses": {
      "201": {"description": "Made.", "content": {"application/json": "MadeKey"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "409": "`key_exists`, `nodes_too_old`, `too_many_keys`", "413": "`too_large`",
      "415": "`unsupported_media_type`", "503": "Unavailable", "504": "MaybeStored"
    },
    "parameters": ["change_timeout_ms"]
  },
  "schemas": {
    "NewKey": {
      "allOf": [{"$ref": "KeyChange"}, {"type": "object", "required": ["name", "allow"]}]
    }
  }
}"#,
        )],
    };

    /// Reads, restores, updates or revokes one access key. The handler does its own authorization.
    pub const ACCESS_KEY: Self = Endpoint {
        methods: "GET, HEAD, PUT, PATCH, DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::None,
        metric_label: "access",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle_key(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/access/keys/{id}",
            r#"{
  "get": {
    "tags": ["access"], "operationId": "getKey", "summary": "Show a key",
    "responses": {
      "200": {
        "description": "The key, without its secret.", "content": {"application/json": "Key"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "404": "`no_such_key`"
    }
  },
  "put": {
    "tags": ["access"], "operationId": "restoreKey",
    "summary": "Restore an access key from a backup",
    "parameters": ["change_timeout_ms"],
    "requestBody": {"required": true, "content": {"application/json": "KeptKey"}},
    "responses": {
      "201": {"description": "Made.", "content": {"application/json": "Key"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "409": "`key_exists`, `nodes_too_old`, `too_many_keys`", "413": "`too_large`",
      "415": "`unsupported_media_type`", "503": "Unavailable", "504": "MaybeStored"
    }
  },
  "patch": {
    "tags": ["access"], "operationId": "changeKey",
    "summary": "Change a key's permissions and expiry",
    "requestBody": {"required": true, "content": {"application/json": "KeyChange"}},
    "responses": {
      "200": {"description": "Changed.", "content": {"application/json": "ChangedKey"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "404": "`no_such_key`",
      "409": "`nodes_too_old`, `too_many_keys`", "413": "`too_large`",
      "415": "`unsupported_media_type`", "503": "Unavailable", "504": "MaybeStored"
    },
    "parameters": ["change_timeout_ms"]
  },
  "delete": {
    "tags": ["access"], "operationId": "revokeKey",
    "summary": "Permanently revoke a key and the keys that it created",
    "responses": {
      "200": {
        "description": "Revoked, and durable on a majority of the nodes.",
        "content": {"application/json": "RevokedKeys"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "404": "`no_such_key`",
      "503": "Unavailable", "504": "MaybeStored"
    },
    "parameters": [
      {
        "name": "keep_made", "in": "query", "description": "Keep the keys that it created.",
        "schema": {"type": "boolean", "default": false}
      },
      "change_timeout_ms"
    ]
  },
  "schemas": {
    "KeyChange": {
      "type": "object",
      "properties": {
        "name": {"type": "string", "maxLength": 128},
        "allow": {
          "type": "array",
          "items": {
            "type": "string",
            "description": [
              "`ACTIONS:TABLES` or `ACTIONS:TABLES/PREFIX`, like `read,write:carts`. Actions",
              "are read, write, define, operate, observe and grant."
            ]
          },
          "minItems": 1, "maxItems": 64
        },
        "expires": {
          "type": ["string", "null"],
          "description": [
            "A duration like `90d`, a timestamp (RFC 3339), or `null` for no expiry."
          ]
        },
        "limits": {"$ref": "Limits"},
        "aws": {"type": "boolean", "description": "A new key gets a secret for the DynamoDB API."}
      },
      "additionalProperties": false
    },
    "KeptKey": {
      "type": "object", "description": "A key as `hashes=true` lists it.",
      "properties": {
        "name": {"type": "string"}, "allow": {"type": "array", "items": {"type": "string"}},
        "expires": {"type": ["string", "null"], "format": "date-time"},
        "limits": {"$ref": "Limits"},
        "signing": {"type": "object", "description": "As returned by `hashes=true`."},
        "made_by": {
          "type": "string",
          "description": "The key's creator. It counts if the caller has created or restored it."
        },
        "hash": {
          "type": "string",
          "description": "SHA-256 of the secret, in base64; only with `hashes=true`."
        }
      },
      "required": ["name", "allow", "hash"], "additionalProperties": false
    }
  }
}"#,
        )],
    };
}
