//! Checks that the HTTP API matches `openapi.json`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::serve;
use crate::endpoint::Endpoint;
use crate::openapi::document;

const ITEM: &str = "/v1/tables/{table}/items/{partition_key}";

/// Routes omitted from the OpenAPI document: AWS documents the DynamoDB API, and history records
/// are only for backups.
const LEFT_OUT: [&str; 2] = ["/", "/v1/tables/{table}/records"];

#[test]
fn every_path_is_described_with_its_methods() {
    let document = document();
    let paths = document["paths"].as_object().expect("paths");
    let mut published = BTreeSet::new();
    for endpoint in Endpoint::ALL {
        let allowed = endpoint.methods.to_lowercase();
        let allowed: BTreeSet<&str> = allowed.split(", ").collect();
        let mut described = BTreeSet::new();
        for (path, _) in endpoint.paths.iter().filter(|(_, text)| !text.is_empty()) {
            let methods = paths[*path].as_object().expect("methods").keys();
            described.extend(methods.map(String::as_str).filter(|key| *key != "parameters"));
            published.insert(*path);
        }
        if !endpoint.is_peer() && !LEFT_OUT.contains(&endpoint.paths[0].0) {
            assert_eq!(described, allowed, "{:?}", endpoint.paths[0].0);
        }
    }
    assert_eq!(published, paths.keys().map(String::as_str).collect());
}

/// Recursively collects the target of every `$ref` in `value`.
fn references<'a>(value: &'a Value, found: &mut BTreeSet<&'a str>) {
    found.extend(value["$ref"].as_str());
    let members = value.as_object().into_iter().flat_map(|all| all.values());
    let members = members.chain(value.as_array().into_iter().flatten());
    members.for_each(|below| references(below, found));
}

#[test]
fn what_is_named_is_there() {
    let document = document();
    let mut found = BTreeSet::new();
    references(&document, &mut found);
    assert!(found.len() > 50, "{found:?}");
    for name in found {
        let place = name.strip_prefix('#').expect(name);
        assert!(document.pointer(place).is_some(), "{name} is nowhere");
    }
}

/// Returns the schema that an OpenAPI request body or response declares for `content_type`.
fn schema<'a>(of: &'a Value, content_type: &str) -> &'a Value {
    let content = &of["content"];
    let media = content.get(content_type).or_else(|| content.get("*/*"));
    &media.unwrap_or_else(|| panic!("no {content_type} in {of}"))["schema"]
}

#[tokio::test]
async fn a_value_is_sent_and_given_as_its_client_says() {
    let server = serve().await;
    let document = document();
    let item = &document["paths"][ITEM];
    for (place, (content_type, value)) in [
        ("application/json", "42"),
        ("application/json", "[null]"),
        ("application/json", "{\"siblings\":1}"),
        ("text/plain", "a word"),
        ("image/png", "\u{1}"),
    ]
    .into_iter()
    .enumerate()
    {
        let path = &format!("/v1/tables/raw/items/{place}");
        let reply = server.put(path, &[("content-type", content_type)], value).await;
        assert_eq!(reply.status, 204, "{reply:?}");
        // The request body is declared as binary, so that generated clients do not re-encode it.
        let bytes = json!({"type": "string", "format": "binary"});
        assert_eq!(*schema(&item["put"]["requestBody"], content_type), bytes);

        let reply = server.get(path).await;
        assert_eq!((reply.header("content-type"), &*reply.body), (content_type, value.as_bytes()));
        let given = schema(&item["get"]["responses"]["200"], content_type);
        let members = given.as_object().expect("a schema").keys();
        let limits: Vec<&String> = members.filter(|key| *key != "description").collect();
        match content_type {
            "application/json" => assert!(limits.is_empty(), "{value} is none of {given}"),
            _ => assert_eq!(*given, bytes),
        }
    }
}
