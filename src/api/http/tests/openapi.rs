//! Checks that the HTTP API matches `openapi.json`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::serve;
use crate::endpoint::Endpoint;
use crate::openapi::document;

const ITEM_PATH: &str = "/v1/tables/{table}/items/{partition_key}";

/// Routes omitted from the OpenAPI document: `/` is the DynamoDB API, which AWS documents, and
/// the others serve only backups.
const UNDOCUMENTED_PATHS: [&str; 6] = [
    "/",
    "/v1/history-holds",
    "/v1/tables/{table}/records",
    "/v1/tables/{table}/settings-log",
    "/v1/tables/{table}/standby-barrier",
    "/v1/tables/{table}/version-counter",
];

#[test]
fn every_path_is_described_with_its_methods() {
    let document = document();
    let paths = document["paths"].as_object().expect("paths");
    let mut published_paths = BTreeSet::new();
    for endpoint in Endpoint::ALL {
        let allowed_methods = endpoint.methods.to_lowercase();
        let allowed_methods: BTreeSet<&str> = allowed_methods.split(", ").collect();
        let mut documented_methods = BTreeSet::new();
        for (path, _) in endpoint.paths.iter().filter(|(_, text)| !text.is_empty()) {
            let methods = paths[*path].as_object().expect("methods").keys();
            documented_methods
                .extend(methods.map(String::as_str).filter(|key| *key != "parameters"));
            published_paths.insert(*path);
        }
        let is_between_clusters = endpoint.paths[0].0.starts_with("/v1/tables/{table}/replication");
        if !endpoint.is_peer()
            && !is_between_clusters
            && !UNDOCUMENTED_PATHS.contains(&endpoint.paths[0].0)
        {
            assert_eq!(documented_methods, allowed_methods, "{:?}", endpoint.paths[0].0);
        }
    }
    assert_eq!(published_paths, paths.keys().map(String::as_str).collect());
}

/// Recursively collects the target of every `$ref` in `value`.
fn collect_references<'a>(value: &'a Value, references: &mut BTreeSet<&'a str>) {
    references.extend(value["$ref"].as_str());
    let children = value.as_object().into_iter().flat_map(|object| object.values());
    let children = children.chain(value.as_array().into_iter().flatten());
    children.for_each(|child| collect_references(child, references));
}

#[test]
fn all_schema_references_resolve() {
    let document = document();
    let mut references = BTreeSet::new();
    collect_references(&document, &mut references);
    assert!(references.len() > 50, "{references:?}");
    for name in references {
        let pointer = name.strip_prefix('#').expect(name);
        assert!(document.pointer(pointer).is_some(), "{name} does not resolve");
    }
}

/// Returns the schema that an OpenAPI request body or response declares for `content_type`.
fn body_schema<'a>(body: &'a Value, content_type: &str) -> &'a Value {
    let content = &body["content"];
    let media = content.get(content_type).or_else(|| content.get("*/*"));
    &media.unwrap_or_else(|| panic!("no {content_type} in {body}"))["schema"]
}

#[tokio::test]
async fn value_schemas_allow_any_content_type() {
    let server = serve().await;
    let document = document();
    let item = &document["paths"][ITEM_PATH];
    for (index, (content_type, value)) in [
        ("application/json", "42"),
        ("application/json", "[null]"),
        ("application/json", "{\"siblings\":1}"),
        ("text/plain", "a word"),
        ("image/png", "\u{1}"),
    ]
    .into_iter()
    .enumerate()
    {
        let path = &format!("/v1/tables/raw/items/{index}");
        server.put(path, &[("content-type", content_type)], value).await.assert_status(204);
        let bytes = json!({"type": "string", "format": "binary"});
        let request_schema = body_schema(&item["put"]["requestBody"], content_type);
        if content_type == "application/json" {
            assert_eq!(request_schema["$ref"], "#/components/schemas/JsonValue");
        } else {
            // OpenAPI Generator takes the body's type from `*/*`, so that must allow bytes and JSON.
            assert_eq!(*request_schema, json!({}));
            assert_eq!(
                *body_schema(&item["put"]["requestBody"], "application/octet-stream"),
                bytes
            );
        }

        let reply = server.get(path).await;
        assert_eq!((reply.header("content-type"), &*reply.body), (content_type, value.as_bytes()));
        let response_schema = body_schema(&item["get"]["responses"]["200"], content_type);
        let keywords = response_schema.as_object().expect("a schema").keys();
        let constraints: Vec<&String> = keywords.filter(|key| *key != "description").collect();
        match content_type {
            "application/json" => {
                assert!(constraints.is_empty(), "{value} may not match {response_schema}")
            }
            _ => assert_eq!(*response_schema, bytes),
        }
    }
}

#[test]
fn json_request_bodies_accept_any_json() {
    let mut schema = document()["components"]["schemas"]["JsonValue"].take();
    let keywords = schema.as_object_mut().expect("a schema");
    keywords.retain(|keyword, _| keyword != "description" && keyword != "$comment");
    assert_eq!(schema, json!({"allOf": [{}]}));
}

/// Generated clients send every default, and a node rejects the parameters that do not apply to the
/// table, so only those that apply to all tables may have one.
#[test]
fn item_reads_declare_defaults_only_for_universal_parameters() {
    let document = document();
    let parameters = document["paths"][ITEM_PATH]["get"]["parameters"].as_array();
    let names: Vec<&str> = parameters
        .expect("parameters")
        .iter()
        .filter_map(|parameter| document.pointer(parameter["$ref"].as_str()?.strip_prefix('#')?))
        .filter(|parameter| !parameter["schema"]["default"].is_null())
        .filter_map(|parameter| parameter["name"].as_str())
        .collect();
    assert_eq!(names, ["timeout_ms", "siblings", "states"]);
}

/// Generated clients also send the defaults of a body's fields, which a PATCH would then change.
#[test]
fn bodies_of_patches_declare_no_defaults() {
    fn has_default(document: &Value, schema: &Value) -> bool {
        if let Some(pointer) = schema["$ref"].as_str().and_then(|name| name.strip_prefix('#')) {
            return has_default(document, document.pointer(pointer).expect("a schema"));
        }
        let mut fields = schema["properties"].as_object().into_iter().flat_map(|it| it.values());
        !schema["default"].is_null() || fields.any(|field| has_default(document, field))
    }
    let document = document();
    let paths = document["paths"].as_object().expect("paths");
    let bodies = paths.iter().filter_map(|(path, methods)| {
        Some((path, methods["patch"]["requestBody"]["content"].get("application/json")?))
    });
    let bodies = Vec::from_iter(bodies);
    assert!(bodies.iter().any(|(path, _)| *path == "/v1/tables/{table}"));
    for (path, body) in bodies {
        assert!(!has_default(&document, &body["schema"]), "{path}");
    }
}

#[test]
fn binary_bodies_are_declared_with_a_concrete_media_type() {
    let bytes = json!({"type": "string", "format": "binary"});
    for (path, methods) in document()["paths"].as_object().expect("paths") {
        for operation in methods.as_object().expect("methods").values() {
            for body in [&operation["requestBody"], &operation["responses"]["200"]] {
                let content = &body["content"];
                // Client generators skip the media range `*/*`.
                if content["*/*"]["schema"] == bytes {
                    assert_eq!(content["application/octet-stream"]["schema"], bytes, "{path}");
                }
                for media_type in ["application/wasm", "application/vnd.kinfold.copies"] {
                    assert!(
                        content.get(media_type).is_none_or(|media| media["schema"] == bytes),
                        "{path}"
                    );
                }
            }
        }
    }
}

#[test]
fn derived_schemas_distinguish_absent_from_null() {
    let schemas = &document()["components"]["schemas"];
    let nullable_string = json!(["string", "null"]);
    for (schema, field, is_required, field_type) in [
        ("Job", "last_error", true, &nullable_string),
        ("HotKey", "partition_key", false, &json!("string")),
        ("HotKey", "leader", false, &nullable_string),
    ] {
        let required = schemas[schema]["required"].as_array().expect("required fields");
        assert_eq!(required.contains(&json!(field)), is_required, "{field}");
        assert_eq!(schemas[schema]["properties"][field]["type"], *field_type, "{field}");
    }
    let coverage = &schemas["Upload"]["properties"]["coverage"];
    assert_eq!(*coverage, json!({"$ref": "#/components/schemas/Coverage"}));
}

#[test]
fn documented_variants_form_one_enum() {
    let state = &document()["components"]["schemas"]["Job"]["properties"]["state"];
    assert_eq!(state["enum"], json!(["failing", "waiting", "running", "idle", "done"]));
    assert_eq!(state["type"], "string");
}

/// Generated clients name their classes after the schemas, so a renamed Rust type must keep the
/// name of its schema, and a nested type must stay inline.
#[test]
fn schema_names_are_stable() {
    let expected = "\
        Batch BatchAnswer BatchAnswers BatchDelete BatchEntry BatchGet BatchIfMatch \
        BatchIfNoneMatch BatchOperation BatchPut Capabilities ChangedItem ChangedKey Changes \
        Cluster CountPage Coverage \
        DataLoss Digest DryRun DryRunExample Explanation Health HotKey HotKeys ItemPage Job Jobs \
        JsonValue KeptKey Key KeyChange Lacking Laws Limits ListedItem MadeKey Module \
        ModuleLogEntry ModuleLogs NewKey NewReplication Problem QuorumSize Reconciler \
        Reconcilers ReplicatedTable Replication ReplicationChange ReplicationState Replications \
        Ring SettingDifferences Siblings Table TableWithWarnings Tables Transaction \
        TransactionCheck TransactionRequest Upload Version Violation WholeRing YjsToken \
        YjsTokenRequest";
    let document = document();
    let names = document["components"]["schemas"].as_object().expect("schemas").keys();
    assert_eq!(Vec::from_iter(names), Vec::from_iter(expected.split(' ')));
}
