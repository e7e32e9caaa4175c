//! Routes and OpenAPI definitions for replications.

use kinfold_cluster::access::Action;

use super::handlers;
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};

impl Endpoint {
    /// Lists the replications into this cluster.
    pub const REPLICATIONS: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Observe),
        metric_label: "replication",
        handler: Handler::Function(|api, _, request| buffered(handlers::list(api, request))),
        paths: &[(
            "/v1/replications",
            r#"{
  "get": {
    "tags": ["replications"], "operationId": "listReplications",
    "summary": "List the replications into this cluster",
    "responses": {
      "200": {"description": "The replications.", "content": {"application/json": "Replications"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "Unavailable"
    }
  }
}"#,
        )],
    };

    /// Reads, creates, pauses or removes a replication. The handler checks the rights on its tables.
    pub const REPLICATION: Self = Endpoint {
        methods: "GET, HEAD, PUT, PATCH, DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Custom(|auth| {
            auth.authorize_global(if auth.is_read() { Action::Observe } else { Action::Operate })
        }),
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handlers::handle(api, path_params[0], request))
        }),
        paths: &[(
            "/v1/replications/{name}",
            r#"{
  "get": {
    "tags": ["replications"], "operationId": "getReplication",
    "summary": "Read a replication's state and lag",
    "responses": {
      "200": {"description": "The replication.", "content": {"application/json": "Replication"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_replication`", "503": "Unavailable"
    }
  },
  "put": {
    "like": "get", "operationId": "putReplication", "summary": "Create or replace a replication",
    "description": "Creates missing tables. A table keeps its progress unless it has failed.",
    "requestBody": {"required": true, "content": {"application/json": "NewReplication"}},
    "responses": {
      "201": {"description": "Created.", "content": {"application/json": "Replication"}},
      "404": null, "409": "`nodes_too_old`", "413": "`too_large`",
      "415": "`unsupported_media_type`", "422": "`invalid_replication`", "504": "MaybeStored"
    }
  },
  "patch": {
    "like": "get", "operationId": "patchReplication", "summary": "Pause or resume a replication",
    "requestBody": {"required": true, "content": {"application/json": "ReplicationChange"}},
    "responses": {
      "413": "`too_large`", "415": "`unsupported_media_type`", "422": "`invalid_replication`",
      "504": "MaybeStored"
    }
  },
  "delete": {
    "like": "get", "operationId": "deleteReplication",
    "summary": "Remove a replication, and keep its data",
    "responses": {
      "200": null, "204": {"description": "Removed."},
      "409": "`replication_conflict`: the replication has standby tables", "504": "MaybeStored"
    }
  },
  "schemas": {
    "NewReplication": {
      "type": "object", "required": ["from", "tables"], "additionalProperties": false,
      "properties": {
        "from": {
          "type": "array", "items": {"type": "string"}, "minItems": 1,
          "description": "URLs of the source cluster."
        },
        "tables": {"type": "array", "items": {"type": "string"}, "minItems": 1},
        "key": {"type": "string", "description": "An access key of the source. Never returned."},
        "ca": {"type": "string", "description": "The source's CA certificates, in PEM."}
      }
    }
  }
}"#,
        )],
    };

    /// Promotes a replication's standby tables. The handler checks the rights on its tables.
    pub const PROMOTE: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handlers::promote(api, path_params[0], request))
        }),
        paths: &[(
            "/v1/replications/{name}/promote",
            r#"{
  "post": {
    "tags": ["replications"], "operationId": "promoteReplication",
    "summary": "Make the standby tables writable, and remove them from the replication",
    "parameters": [
      {
        "name": "force", "in": "query", "schema": {"type": "boolean", "default": false},
        "description": "Return to the last consistent cut, without contacting the source."
      }
    ],
    "responses": {
      "200": {"description": "Promoted.", "content": {"application/json": {"type": "object"}}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_replication`",
      "409": "`replication_conflict`: no standby tables are ready, or writes could be lost",
      "503": "Unavailable", "504": "MaybeStored"
    }
  }
}"#,
        )],
    };

    /// Copies tables from the source again. The handler checks the rights on its tables.
    pub const RESYNC: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Global(Action::Operate),
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handlers::resync(api, path_params[0], request))
        }),
        paths: &[(
            "/v1/replications/{name}/resync",
            r#"{
  "post": {
    "tags": ["replications"], "operationId": "resyncReplication",
    "summary": "Delete tables, and copy them from the source again",
    "parameters": [
      {
        "name": "tables", "in": "query", "schema": {"type": "string"},
        "description": "Table names, separated by commas. Defaults to the failed standby tables."
      },
      {
        "name": "confirm", "in": "query", "schema": {"type": "string"},
        "description": "The replication's name, to confirm the deletion."
      }
    ],
    "responses": {
      "200": {"description": "The copy has started.", "content": {"application/json": "Replication"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_replication`", "409": "`needs_confirm` or `replication_conflict`",
      "422": "`invalid_replication`", "503": "Unavailable", "504": "MaybeStored"
    }
  }
}"#,
        )],
    };

    /// Compares or copies the source's settings. The handler checks the rights on its tables.
    pub const REPLICATION_SETTINGS: Self = Endpoint {
        methods: "GET, HEAD, POST",
        category: EndpointCategory::Cluster,
        permission: Self::REPLICATION.permission,
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handlers::settings(api, path_params[0], request))
        }),
        paths: &[(
            "/v1/replications/{name}/settings",
            r#"{
  "get": {
    "tags": ["replications"], "operationId": "compareReplicationSettings",
    "summary": "Compare the tables' settings with the source's",
    "responses": {
      "200": {"description": "What differed.", "content": {"application/json": "SettingDifferences"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_replication`", "409": "`replication_conflict`", "503": "Unavailable"
    }
  },
  "post": {
    "like": "get", "operationId": "syncReplicationSettings",
    "summary": "Copy the source's settings and modules",
    "responses": {"422": "`invalid_replication`", "504": "MaybeStored"}
  }
}"#,
        )],
    };
}
