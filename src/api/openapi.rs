//! `GET /openapi.json`: generates the OpenAPI 3.1 document.
//!
//! The document covers the endpoints in `Endpoint::ALL`. It combines the shared components in
//! `openapi.json` with each endpoint's own path definitions. Both are written in a shorthand:
//!
//! - a bare name in place of a parameter, header, response or media type schema refers to the
//!   component of that name, and `$ref` takes a bare schema name;
//! - any other string in place of a response describes a problem+json error;
//! - a long description may be an array of lines;
//! - under `content`, the `schema` wrapper is omitted;
//! - `like` inherits from another member of the same object (a path, method, schema or property),
//!   and `null` removes an inherited member;
//! - HEAD and path parameters are omitted, and derived from GET and the path template;
//! - `schemas` next to the methods adds component schemas.

use std::sync::OnceLock;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::{Map, Value, json};

use super::access::Right;
use super::endpoint::{About, Endpoint, Handler, READ, whole};
use super::query::Query;
use super::{Answer, Call};
use crate::protocol::catalog::TableDefinition;
use crate::protocol::catalog::settings::{Kind, SETTINGS, SettingInfo};

impl Endpoint {
    /// Serves the OpenAPI document.
    pub const OPENAPI: Self = Endpoint {
        methods: READ,
        about: About::Cluster,
        right: Right::Known,
        metric: "health",
        handler: Handler::Call(|_, _, call| whole(show(call))),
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

async fn show(call: &Call<'_>) -> Answer {
    static DOCUMENT: OnceLock<Bytes> = OnceLock::new();
    Query::parse(call.parts.uri.query(), &[])?;
    let text = DOCUMENT.get_or_init(|| format!("{:#}\n", document()).into());
    let mut response = Response::new(Full::new(text.clone()));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    Ok(response)
}

/// Builds the complete OpenAPI document.
pub fn document() -> Value {
    let mut short = read(include_str!("openapi.json"));
    for endpoint in Endpoint::ALL {
        let published = endpoint.paths.iter().filter(|(_, text)| !text.is_empty());
        for (path, text) in published {
            let mut methods = read(text);
            if let Value::Object(more) = methods["schemas"].take() {
                let schemas = short["components"]["schemas"].as_object_mut();
                schemas.expect("an object").extend(more);
            }
            if endpoint.methods.contains("HEAD") && methods["get"].is_object() {
                methods["head"] = json!({"like": "get"});
            }
            let varying = path.split('/').filter_map(|part| part.strip_prefix('{'));
            methods["parameters"] = varying.map(|name| name.trim_end_matches('}')).collect();
            short["paths"][*path] = methods;
        }
    }
    let mut document = full("", short);
    let paths = document["paths"].as_object_mut();
    for methods in paths.into_iter().flat_map(Map::values_mut) {
        if let Some(head) = methods.get_mut("head") {
            *head = headers_only(head);
        }
    }
    for table in ["Table", "TableWithWarnings"] {
        let settings = SETTINGS.iter().map(|one| (one.name.to_owned(), schema(one)));
        let properties = &mut document["components"]["schemas"][table]["properties"];
        let properties = properties.as_object_mut();
        properties.expect("an object").extend(settings);
    }
    document
}

/// Derives a HEAD operation from a GET operation by removing the response bodies.
fn headers_only(get: &Value) -> Value {
    let mut head = get.clone();
    let text = |key: &str| get[key].as_str().unwrap_or_default();
    let name = text("operationId").trim_start_matches(char::is_lowercase);
    head["operationId"] = json!(format!("head{name}"));
    head["summary"] = json!(format!("{} (headers only)", text("summary")));
    let responses = head["responses"].as_object_mut();
    for response in responses.into_iter().flat_map(Map::values_mut) {
        response.as_object_mut().map(|all| all.remove("content"));
    }
    head
}

fn component(kind: &str, name: &str) -> Value {
    json!({"$ref": format!("#/components/{kind}/{name}")})
}

/// Parses an embedded OpenAPI shorthand definition.
fn read(text: &str) -> Value {
    serde_json::from_str(text).expect("it is JSON, as a test sees to")
}

/// Returns the named member, merged with the member that it inherits from through `like`.
fn whole_member(members: &Map<String, Value>, name: &str) -> Value {
    let mut own = members[name].clone();
    if let Some(other) = own["like"].as_str() {
        let other = whole_member(members, other);
        own["like"] = Value::Null;
        add(&mut own, other);
    }
    own
}

/// Recursively copies the fields of `base` that `member` does not define.
fn add(own: &mut Value, other: Value) {
    if let (Value::Object(own), Value::Object(other)) = (own, other) {
        for (name, value) in other {
            add(own.entry(name).or_insert_with(|| value.clone()), value);
        }
    }
}

/// Expands the shorthand value stored under `key` into standard OpenAPI.
fn full(key: &str, short: Value) -> Value {
    let each = |members: Map<String, Value>, full: fn(&str, Value) -> Value| {
        let said = members.iter().filter(|(_, value)| !value.is_null());
        let said = said.map(|(name, _)| (name.clone(), full(name, whole_member(&members, name))));
        Value::Object(said.collect())
    };
    match (key, short) {
        ("$ref", Value::String(name)) => component("schemas", &name)["$ref"].take(),
        ("description" | "summary", Value::Array(lines)) => json!(joined(&lines)),
        ("content", Value::Object(types)) => each(types, |_, schema| match schema {
            Value::String(name) => json!({"schema": component("schemas", &name)}),
            schema => json!({"schema": full("", schema)}),
        }),
        ("responses", Value::Object(responses)) => {
            each(responses, |_, response| response_of(response))
        }
        // Property names are arbitrary, so they must not be treated as shorthand keywords.
        ("properties", Value::Object(properties)) => each(properties, |_, schema| full("", schema)),
        ("headers", Value::Array(names)) => {
            let names = names.iter().filter_map(Value::as_str);
            names.map(|name| (name.to_owned(), component("headers", name))).collect()
        }
        ("parameters", Value::Array(all)) => {
            let all = all.into_iter().map(|parameter| match parameter {
                Value::String(name) => component("parameters", &name),
                parameter => full("", parameter),
            });
            all.collect()
        }
        (_, Value::Object(members)) => each(members, full),
        (_, Value::Array(all)) => all.into_iter().map(|value| full("", value)).collect(),
        (_, value) => value,
    }
}

fn response_of(short: Value) -> Value {
    let text = match &short {
        Value::String(text) => text.clone(),
        Value::Array(lines) => joined(lines),
        _ => return full("", short),
    };
    match text.chars().all(char::is_alphanumeric) {
        true => component("responses", &text),
        false => json!({
            "description": text,
            "content": {"application/problem+json": {"schema": component("schemas", "Problem")}},
        }),
    }
}

fn joined(lines: &[Value]) -> String {
    let lines: Vec<&str> = lines.iter().filter_map(Value::as_str).collect();
    lines.join(" ")
}

/// Returns a table setting's default as JSON, or null if it has none.
pub fn default_of(setting: &SettingInfo) -> Value {
    let mut defaults = TableDefinition::default().to_json();
    match (defaults.remove(setting.name), setting.kind) {
        (Some(default), _) => default,
        // Serialization omits this default for compatibility with older releases. It is the first
        // choice.
        (None, Kind::Word([first, ..])) => json!(first),
        (None, _) => Value::Null,
    }
}

/// Builds the JSON schema of a table setting.
fn schema(setting: &SettingInfo) -> Value {
    let default = default_of(setting);
    // A setting without a default, or with the default `none`, may be null.
    let or_null = |kind: &str| match default {
        Value::Null => json!([kind, "null"]),
        _ => json!(kind),
    };
    let mut schema = match setting.kind {
        Kind::Number { most } => {
            json!({"type": or_null("integer"), "minimum": 1, "maximum": most})
        }
        Kind::Bytes { most, .. } => json!({"oneOf": [
            {"type": "integer", "minimum": 1, "maximum": most},
            {"type": "string", "examples": ["1MiB"]},
        ]}),
        Kind::Copies => component("schemas", "QuorumSize"),
        Kind::Flag => json!({"type": "boolean"}),
        Kind::Word(words) => json!({"enum": words}),
        Kind::Text => json!({"type": ["string", "null"]}),
        Kind::Span(..) => json!({"type": ["string", "null"], "examples": ["30d"]}),
        Kind::Digest => json!({"anyOf": [component("schemas", "Digest"), {"type": "null"}]}),
        Kind::Indexes => json!({
            "type": ["object", "null"],
            "examples": [{"by_email": "/email", "by_day": ["/customer", "/day"]}],
        }),
        Kind::Schema => json!({"type": ["object", "null"]}),
        Kind::Limits => component("schemas", "Limits"),
    };
    schema["description"] = json!(setting.help);
    if !default.is_null() {
        schema["default"] = default;
    }
    schema
}
