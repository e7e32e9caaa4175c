//! `GET /openapi.json`: generates the OpenAPI 3.1 document.
//!
//! The document covers the endpoints in `Endpoint::ALL`. It combines the shared components in
//! `openapi.json` with each endpoint's own path definitions, and with the schemas that `schemas`
//! derives from the body types. The first two are written in a shorthand:
//!
//! - a bare name in place of a parameter, header, response or media type schema refers to the
//!   component or body type of that name, and `$ref` takes a bare schema name;
//! - any other string in place of a response describes a problem+json error;
//! - a long description may be an array of lines;
//! - under `content`, the `schema` wrapper is omitted, and `binary` stands for raw bytes;
//! - `like` inherits from another member of the same object (a path, method, schema or property),
//!   and `null` removes an inherited member;
//! - HEAD and path parameters are omitted, and derived from GET and the path template;
//! - `schemas` next to the methods adds component schemas, for bodies that have no type of their own.

pub(crate) mod schemas;

use std::sync::OnceLock;

use bytes::Bytes;
use http_body_util::Full;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::catalog::settings::{SETTINGS, SettingInfo, SettingType};
use serde_json::{Map, Value, json};

use self::schemas::DERIVED_SCHEMAS;
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::query::Query;
use crate::response_body::ok_response;
use crate::{ApiRequest, ApiResult};

impl Endpoint {
    /// Serves the OpenAPI document.
    pub const OPENAPI: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Authenticated,
        metric_label: "health",
        handler: Handler::Function(|_, _, request| buffered(handle(request))),
        paths: &[(
            "/openapi.json",
            r#"{
  "get": {
    "tags": ["node"], "operationId": "getOpenapi", "summary": "This document",
    "responses": {
      "200": {
        "description": "OpenAPI 3.1.", "content": {"application/json": {"type": "object"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden"
    }
  }
}"#,
        )],
    };
}

async fn handle(request: &ApiRequest<'_>) -> ApiResult {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    Query::parse(request.parts.uri.query(), &[])?;
    let text = DOCUMENT.get_or_init(|| format!("{:#}\n", document()).into());
    Ok(ok_response("application/json", Full::new(text.clone())))
}

/// Builds the complete OpenAPI document.
pub fn document() -> Value {
    let mut shorthand = parse_shorthand(include_str!("openapi.json"));
    let mut schemas = DERIVED_SCHEMAS.components.clone();
    for endpoint in Endpoint::ALL {
        let documented_paths = endpoint.paths.iter().filter(|(_, text)| !text.is_empty());
        for (path, text) in documented_paths {
            let mut methods = parse_shorthand(text);
            if let Value::Object(endpoint_schemas) = methods["schemas"].take() {
                schemas.extend(endpoint_schemas);
            }
            if endpoint.methods.contains("HEAD") && methods["get"].is_object() {
                methods["head"] = json!({"like": "get"});
            }
            let path_params = path.split('/').filter_map(|part| part.strip_prefix('{'));
            methods["parameters"] = path_params.map(|name| name.trim_end_matches('}')).collect();
            shorthand["paths"][*path] = methods;
        }
    }
    let shared_schemas = shorthand["components"]["schemas"].as_object_mut();
    shared_schemas.expect("an object").extend(schemas);
    let mut document = expand("", shorthand);
    let paths = document["paths"].as_object_mut();
    for methods in paths.into_iter().flat_map(Map::values_mut) {
        if let Some(head) = methods.get_mut("head") {
            *head = head_from_get(head);
        }
    }
    // Generators put the defaults of a body's schema into every request, so a PATCH would reset them.
    for (table, states_defaults) in [("Table", false), ("TableWithWarnings", true)] {
        let settings = SETTINGS
            .iter()
            .map(|setting| (setting.name.to_owned(), setting_schema(setting, states_defaults)));
        let properties = &mut document["components"]["schemas"][table]["properties"];
        let properties = properties.as_object_mut();
        properties.expect("an object").extend(settings);
    }
    document
}

/// Derives a HEAD operation from a GET operation by removing the response bodies.
fn head_from_get(get: &Value) -> Value {
    let mut head = get.clone();
    let text = |key: &str| get[key].as_str().unwrap_or_default();
    let name = text("operationId").trim_start_matches(char::is_lowercase);
    head["operationId"] = json!(format!("head{name}"));
    head["summary"] = json!(format!("{} (headers only)", text("summary")));
    let responses = head["responses"].as_object_mut();
    for response in responses.into_iter().flat_map(Map::values_mut) {
        response.as_object_mut().map(|entries| entries.remove("content"));
    }
    head
}

fn component_ref(kind: &str, name: &str) -> Value {
    json!({"$ref": format!("#/components/{kind}/{name}")})
}

/// Parses an embedded OpenAPI shorthand definition.
fn parse_shorthand(text: &str) -> Value {
    serde_json::from_str(text).expect("embedded OpenAPI definitions are valid JSON")
}

/// Returns the JSON object member `name`, merged with the base member named by its `like` field, if
/// any.
fn resolve_inheritance(members: &Map<String, Value>, name: &str) -> Value {
    let mut member = members[name].clone();
    if let Some(base) = member["like"].as_str() {
        let base = resolve_inheritance(members, base);
        member["like"] = Value::Null;
        merge_missing(&mut member, base);
    }
    member
}

/// Recursively copies the fields of `base` that `member` does not define.
fn merge_missing(member: &mut Value, base: Value) {
    if let (Value::Object(member), Value::Object(base)) = (member, base) {
        for (name, value) in base {
            merge_missing(member.entry(name).or_insert_with(|| value.clone()), value);
        }
    }
}

/// Expands a value in this module's abbreviated OpenAPI notation into standard OpenAPI. `key` is
/// the JSON field name that holds the value.
fn expand(key: &str, shorthand: Value) -> Value {
    let expand_members = |members: Map<String, Value>, expand: fn(&str, Value) -> Value| {
        let non_null_members = members.iter().filter(|(_, value)| !value.is_null());
        let non_null_members = non_null_members
            .map(|(name, _)| (name.clone(), expand(name, resolve_inheritance(&members, name))));
        Value::Object(non_null_members.collect())
    };
    match (key, shorthand) {
        ("$ref", Value::String(name)) if !name.starts_with('#') => {
            component_ref("schemas", &name)["$ref"].take()
        }
        ("description" | "summary", Value::Array(lines)) => json!(join_lines(&lines)),
        ("content", Value::Object(types)) => expand_members(types, |_, schema| match schema {
            Value::String(name) if name == "binary" => {
                json!({"schema": {"type": "string", "format": "binary"}})
            }
            Value::String(name) => match DERIVED_SCHEMAS.inline.get(&name) {
                Some(schema) => json!({"schema": schema}),
                None => json!({"schema": component_ref("schemas", &name)}),
            },
            schema => json!({"schema": expand("", schema)}),
        }),
        ("responses", Value::Object(responses)) => {
            expand_members(responses, |_, response| expand_response(response))
        }
        // Expand each property's schema without passing its name: property names are arbitrary and
        // must not be treated as shorthand keywords.
        ("properties", Value::Object(properties)) => {
            expand_members(properties, |_, schema| expand("", schema))
        }
        ("headers", Value::Array(names)) => {
            let names = names.iter().filter_map(Value::as_str);
            names.map(|name| (name.to_owned(), component_ref("headers", name))).collect()
        }
        ("parameters", Value::Array(entries)) => {
            let entries = entries.into_iter().map(|parameter| match parameter {
                Value::String(name) => component_ref("parameters", &name),
                parameter => expand("", parameter),
            });
            entries.collect()
        }
        (_, Value::Object(members)) => expand_members(members, expand),
        (_, Value::Array(entries)) => entries.into_iter().map(|value| expand("", value)).collect(),
        (_, value) => value,
    }
}

fn expand_response(shorthand: Value) -> Value {
    let text = match &shorthand {
        Value::String(text) => text.clone(),
        Value::Array(lines) => join_lines(lines),
        _ => return expand("", shorthand),
    };
    if text.chars().all(char::is_alphanumeric) {
        component_ref("responses", &text)
    } else {
        json!({
            "description": text,
            "content": {"application/problem+json": {"schema": component_ref("schemas", "Problem")}},
        })
    }
}

fn join_lines(lines: &[Value]) -> String {
    let lines: Vec<&str> = lines.iter().filter_map(Value::as_str).collect();
    lines.join(" ")
}

/// Returns a table setting's default as JSON, or null if it has none.
pub fn setting_default(setting: &SettingInfo) -> Value {
    let mut defaults = TableDefinition::default().to_json();
    match (defaults.remove(setting.name), setting.kind) {
        (Some(default), _) => default,
        // Use the first choice as the default: serialization omits this setting's default for
        // compatibility with older releases.
        (None, SettingType::Choice([first, ..])) => json!(first),
        (None, SettingType::Flag) => json!(false),
        (None, _) => Value::Null,
    }
}

/// Builds the JSON schema of a table setting.
fn setting_schema(setting: &SettingInfo, states_default: bool) -> Value {
    let default = setting_default(setting);
    // A setting without a default, or with the default `none`, may be null.
    let or_null = |kind: &str| match default {
        Value::Null => json!([kind, "null"]),
        _ => json!(kind),
    };
    let mut schema = match setting.kind {
        SettingType::Number { max } => {
            json!({"type": or_null("integer"), "minimum": 1, "maximum": max})
        }
        SettingType::Bytes { max, .. } => json!({"oneOf": [
            {"type": "integer", "minimum": 1, "maximum": max},
            {"type": "string", "examples": ["1MiB"]},
        ]}),
        SettingType::Quorum => component_ref("schemas", "QuorumSize"),
        SettingType::Flag => json!({"type": "boolean"}),
        SettingType::Choice(choices) => json!({"enum": choices}),
        SettingType::Text => json!({"type": ["string", "null"]}),
        SettingType::Duration(..) => json!({"type": ["string", "null"], "examples": ["30d"]}),
        SettingType::Digest => {
            json!({"anyOf": [component_ref("schemas", "Digest"), {"type": "null"}]})
        }
        SettingType::Indexes => json!({
            "type": ["object", "null"],
            "examples": [{"by_email": "/email", "by_day": ["/customer", "/day"]}],
        }),
        SettingType::JsonSchema => {
            // OpenAPI Generator does not support `object` in a list of several types.
            json!({"anyOf": (["object", "boolean", "string", "null"].map(|kind| json!({"type": kind})))})
        }
        SettingType::Schema | SettingType::Options => json!({"type": ["object", "null"]}),
        SettingType::Limits => component_ref("schemas", "Limits"),
    };
    schema["description"] = json!(setting.help);
    if states_default && !default.is_null() {
        schema["default"] = default;
    }
    schema
}
