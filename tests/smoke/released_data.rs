//! Tests that data written by earlier releases (`tests/released/`) is fully readable.
//!
//! Three nodes of the binary under test start on a release's data directories and config files, at
//! new addresses. Every node must return each item, table and module exactly as that release did,
//! also after a restart. The release's context tokens, cursors, idempotency keys and access keys
//! must still work.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, Reply, Request, ResponseExt, assert_no_logged_errors, eventually,
    retry_server_errors, unpack_archive,
};

/// An archived cluster from an earlier release, with the node addresses in its membership records.
struct ReleaseFixture {
    release: &'static str,
    addresses: [&'static str; 3],
}

const RELEASE_0_1: ReleaseFixture = ReleaseFixture {
    release: "0.1",
    addresses: ["127.0.0.1:18801", "127.0.0.1:18802", "127.0.0.1:18803"],
};

const RELEASE_0_2: ReleaseFixture = ReleaseFixture {
    release: "0.2",
    addresses: ["127.0.0.1:18805", "127.0.0.1:18806", "127.0.0.1:18807"],
};

const RELEASE_0_3: ReleaseFixture = ReleaseFixture {
    release: "0.3",
    addresses: ["127.0.0.1:18809", "127.0.0.1:18810", "127.0.0.1:18811"],
};

const RELEASE_0_4: ReleaseFixture = ReleaseFixture {
    release: "0.4",
    addresses: ["127.0.0.1:18813", "127.0.0.1:18814", "127.0.0.1:18815"],
};

const RELEASE_0_5: ReleaseFixture = ReleaseFixture {
    release: "0.5",
    addresses: ["127.0.0.1:18817", "127.0.0.1:18818", "127.0.0.1:18819"],
};

const RELEASE_0_6: ReleaseFixture = ReleaseFixture {
    release: "0.6",
    addresses: ["127.0.0.1:18821", "127.0.0.1:18822", "127.0.0.1:18823"],
};

const RELEASE_0_7: ReleaseFixture = ReleaseFixture {
    release: "0.7",
    addresses: ["127.0.0.1:18825", "127.0.0.1:18826", "127.0.0.1:18827"],
};

const RELEASE_0_8: ReleaseFixture = ReleaseFixture {
    release: "0.8",
    addresses: ["127.0.0.1:18829", "127.0.0.1:18830", "127.0.0.1:18831"],
};

/// Name of the custom module in the archived clusters.
const UPLOADED_MODULE: &str = "maxbytes";

/// Binds the archived nodes' old addresses without listening, so that another test's node cannot be
/// mistaken for an old peer.
pub fn reserve_addresses(addresses: &[&str]) -> Vec<TcpSocket> {
    let reserve = |address: &str| {
        let socket = TcpSocket::new_v4().map_err(|error| error.to_string())?;
        let address = address.parse().expect("an address");
        socket.bind(address).map_err(|error| error.to_string())?;
        Ok(socket)
    };
    addresses
        .iter()
        .map(|address| eventually(&format!("{address} is free"), || reserve(address)))
        .collect()
}

/// Unpacks a release's cluster and configures it with free ports. Also returns the recorded
/// responses.
fn unpack_cluster(fixture: &ReleaseFixture) -> (Cluster, Value) {
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    let dir = cluster.dir().join("released");
    fs::create_dir(&dir).expect("a directory");
    let expected = unpack_archive(&format!("{}/cluster.tar.gz", fixture.release), &dir);
    for node in &cluster.nodes {
        let read = |name: String| fs::read_to_string(dir.join(name)).expect("a config file");
        let mut config = read(format!("{}.toml", node.name))
            .replace(&format!("\"data/{}\"", node.name), &format!("{:?}", node.data_dir()))
            .replace("\"kinfold.secret\"", &format!("{:?}", dir.join("kinfold.secret")))
            // Disable tombstone GC, so that the archived tombstones survive however old they are.
            .replace("[cluster]", "[cluster]\nreap_after = \"100years\"");
        for (old, new) in fixture.addresses.iter().zip(cluster.seeds()) {
            config = config.replace(old, &new);
        }
        node.write_config(&config);
        fs::rename(dir.join("data").join(&node.name), node.data_dir())
            .expect("move data directory");
    }
    (cluster, expected)
}

/// Converts a response to the format used in `expected.json`.
fn summarize_response(response: &Reply) -> Value {
    let mut summary = json!({
        "status": response.status.as_u16(),
        "content_type": response.header("content-type"),
        "context": response.context(),
        "etag": response.header("etag"),
    });
    match response.status.as_u16() {
        200 => summary["value"] = json!(STANDARD.encode(&response.body)),
        300 => {
            let siblings = response.siblings().into_iter().map(|sibling| {
                let value = STANDARD.encode(sibling.value.unwrap_or_default());
                json!([value, sibling.content_type, sibling.dot])
            });
            summary["siblings"] = siblings.collect();
        }
        _ => {}
    }
    if let Some(expires) = response.header("kinfold-expires") {
        summary["expires"] = json!(expires);
    }
    summary
}

/// Asserts that every node returns the same items, tables and modules as the old release did.
fn assert_matches_release(cluster: &Cluster, expected: &Value) {
    let items = expected["items"].as_object().expect("items");
    let expected_everywhere = expected["on_every_node"].as_array();
    for node in &cluster.nodes {
        let http = node.http();
        let mut mismatches = Vec::new();
        for (path, expected) in items {
            // Skip the `r=1` read for items that had not reached every replica when the old
            // release's data was archived.
            let is_fully_replicated = match expected_everywhere {
                Some(fully_replicated_paths) => fully_replicated_paths.contains(&json!(path)),
                None => true,
            };
            let queries = ["", "?r=all", "?r=1"];
            for query in &queries[..2 + usize::from(is_fully_replicated)] {
                // Retry on 503: just after startup, a peer may not respond in time.
                let actual = eventually("the item can be read", || {
                    let response = http.get(&format!("/v1/tables/{path}{query}"));
                    match response.status.as_u16() {
                        503 => Err(response.problem().detail),
                        _ => Ok(summarize_response(&response)),
                    }
                });
                if actual != *expected {
                    mismatches.push(format!("{path}{query}:\n  was {expected}\n  is  {actual}"));
                }
            }
        }
        assert!(
            mismatches.is_empty(),
            "node {} differs from the release in {} responses:\n{}",
            node.name,
            mismatches.len(),
            mismatches.join("\n")
        );

        let tables = http.get("/v1/tables").assert_status(200).json_body();
        let names = |list: &Value, name: &str| -> Vec<Value> {
            let list = list.as_array().expect("a list");
            list.iter().map(|entry| entry[name].clone()).collect()
        };
        let expected_tables = expected["tables"].as_object().expect("tables");
        assert_eq!(
            names(&tables["tables"], "name"),
            expected_tables.keys().cloned().map(Value::from).collect::<Vec<_>>()
        );
        for table in tables["tables"].as_array().expect("tables") {
            let original = &expected_tables[table["name"].as_str().expect("a name")];
            for (key, value) in original.as_object().expect("a definition") {
                assert_eq!(&table[key], value, "{key} in {table}");
            }
        }

        let reconcilers = http.get("/v1/reconcilers").assert_status(200).json_body();
        let mut expected_modules: Vec<Value> = match &expected["reconcilers"] {
            Value::Object(digests) => digests.keys().cloned().map(Value::from).collect(),
            names => names.as_array().expect("names").clone(),
        };
        // Built-in modules that later releases added are available too.
        expected_modules.extend(["counter", "json", "list", "text", "yjs"].map(Value::from));
        expected_modules.sort_by_key(Value::to_string);
        expected_modules.dedup();
        assert_eq!(names(&reconcilers["reconcilers"], "name"), expected_modules);
        let uploaded_module =
            http.get(&format!("/v1/reconcilers/{UPLOADED_MODULE}")).assert_status(200);
        assert_eq!(
            uploaded_module.json_body()["digest"],
            format!("sha256:{}", stored_module_digest(&node.data_dir()))
        );
    }
}

/// Returns the digest of the single uploaded module in a data directory.
fn stored_module_digest(data_dir: &Path) -> String {
    let modules = fs::read_dir(data_dir.join("modules")).expect("a directory");
    let paths: Vec<PathBuf> = modules.map(|entry| entry.expect("an entry").path()).collect();
    assert_eq!(paths.len(), 1, "{paths:?}");
    let digest = paths[0].file_stem().expect("a name");
    digest.to_str().expect("text").to_owned()
}

/// Returns an item's URL path and the causal context that the old release returned for it.
fn recorded_context<'e>(expected: &'e Value, item: &str) -> (String, &'e str) {
    let context = expected["items"][item]["context"].as_str();
    (format!("/v1/tables/{item}"), context.expect("a context"))
}

/// Checks that an old release's context tokens supersede exactly the writes that they covered when
/// issued.
fn check_old_context_tokens(cluster: &Cluster, expected: &Value) {
    // Overwrite an item that has siblings, including a tombstone, using the old release's context
    // token.
    let (conflict_path, token) = recorded_context(expected, "raw/items/k0");
    cluster.client(0).put_with_context(&conflict_path, "settled", token).assert_status(204);
    assert_eq!(cluster.client(1).get_text(&conflict_path), "settled");
    cluster.client(1).put_with_context(&conflict_path, "later", token).assert_status(204);
    let siblings = cluster.client(2).get(&conflict_path).assert_status(300).siblings();
    let siblings: Vec<_> = siblings.into_iter().filter_map(|sibling| sibling.value).collect();
    assert_eq!(siblings, [b"later".to_vec(), b"settled".to_vec()]);

    let (value_path, token) = recorded_context(expected, "raw/items/k1");
    let delete = |http: &crate::common::HttpClient| {
        let request = Request::delete(&value_path);
        http.send(request.context(token).expect("a token")).assert_status(204);
    };
    delete(cluster.client(2));
    cluster.client(0).get(&value_path).assert_error(404, "not_found");

    let (deleted_path, token) = recorded_context(expected, "raw/items/k14");
    cluster.client(1).get(&deleted_path).assert_error(404, "not_found");
    cluster.client(1).put_with_context(&deleted_path, "recreated", token).assert_status(204);
    assert_eq!(cluster.client(2).get_text(&deleted_path), "recreated");

    let (event_path, token) = recorded_context(expected, "events/items/user0/0000");
    cluster.client(0).put_with_context(&event_path, "again", token).assert_status(204);
    assert_eq!(cluster.client(1).get_text(&event_path), "again");
}

/// Checks that operations apply correctly to CRDT states written by the old release.
fn check_operations_on_old_state(cluster: &Cluster, expected: &Value) {
    type ExpectedChange = fn(&mut Value);
    let changes: [(&str, Value, ExpectedChange); 4] = [
        ("counters/items/n0", json!({"add": 5}), |view| {
            *view = json!(view.as_i64().expect("a number") + 5);
        }),
        ("carts/items/c0", json!({"remove": "sku0"}), |view| {
            view.as_object_mut().expect("a cart").remove("sku0");
        }),
        ("tags/items/t0", json!({"remove": "x0"}), |view| {
            let tags = view.as_array_mut().expect("a set");
            tags.retain(|tag| tag != "x0");
        }),
        ("fields/items/f0", json!({"set": {"x0": "new"}}), |view| {
            view["x0"] = json!("new");
        }),
    ];
    // Since 0.6, the archives also have states with many operations and idempotency keys.
    let busy_changes: [(&str, Value, ExpectedChange); 4] = [
        ("counters/items/busy", json!({"add": 5}), changes[0].2),
        ("carts/items/busy", json!({"remove": "sku0"}), changes[1].2),
        ("tags/items/busy", json!({"remove": 299}), |view| {
            view.as_array_mut().expect("a set").retain(|tag| tag != 299);
        }),
        ("fields/items/busy", json!({"set": {"x0": "new"}}), changes[3].2),
    ];
    let busy_changes =
        busy_changes.into_iter().filter(|(item, ..)| expected["items"].get(item).is_some());
    for (index, (item, operation, change)) in changes.into_iter().chain(busy_changes).enumerate() {
        let (path, _) = recorded_context(expected, item);
        let original = expected["items"][item]["value"].as_str().expect("a value");
        let original = STANDARD.decode(original).expect("base64");
        let original: Value = serde_json::from_slice(&original).expect("a view");
        let mut expected_value = original.clone();
        change(&mut expected_value);
        assert_ne!(expected_value, original, "{item}: the operation changes something");
        let node = index % cluster.nodes.len();
        assert_eq!(
            cluster.client(node).apply_operation(&path, operation),
            expected_value,
            "{item}"
        );
        for node in &cluster.nodes {
            assert_eq!(
                node.http().get(&path).assert_status(200).json_body(),
                expected_value,
                "{item}"
            );
        }
    }
}

/// Checks that a save with the old release's context changes only its difference from the document that
/// the old release stored. Archives have documents since 0.7.
fn check_saves_of_old_documents(cluster: &Cluster, expected: &Value) {
    let items = expected["items"].as_object().expect("items");
    let has_documents = |item: &str| {
        item.split_once('/')
            .is_some_and(|(table, _)| expected["tables"][table]["reconciler"] == "json")
    };
    for (item, recorded) in items.iter().filter(|(item, _)| has_documents(item)) {
        let (path, context) = recorded_context(expected, item);
        let original =
            STANDARD.decode(recorded["value"].as_str().expect("a value")).expect("base64");
        let mut document: Value = serde_json::from_slice(&original).expect("a document");
        cluster.client(0).apply_operation(&path, json!({"patched": true}));
        document["saved"] = json!(true);
        cluster.client(1).put_with_context(&path, document.to_string(), context).assert_status(204);
        document["patched"] = json!(true);
        assert_eq!(cluster.client(2).get(&path).assert_status(200).json_body(), document, "{item}");
    }
}

/// Restarts the nodes with the access mode changed from `warn` to `enforce`.
fn enforce_access(cluster: &Cluster) {
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} must exit cleanly", node.name);
        let path = cluster.dir().join(&node.name).join("node.toml");
        let config = fs::read_to_string(&path).expect("its config file");
        node.write_config(&config.replace("mode = \"warn\"", "mode = \"enforce\""));
        node.start();
    }
    cluster.nodes.iter().for_each(|node| node.wait_ready());
}

/// Checks that requests recorded from the old release get the same authorization results. Each
/// record is `[access key name, method, path, status, error code]`.
fn check_old_access_keys(cluster: &Cluster, expected: &Value) {
    let cases = expected["asks"].as_array().expect("requests");
    for (index, case) in cases.iter().enumerate() {
        let path = case[2].as_str().expect("a path");
        let mut request = Request::get(path);
        if let Some(name) = case[0].as_str() {
            let key = expected["keys"][name].as_str().expect("a key");
            request = with_header(request, "authorization", &format!("Bearer {key}"));
        }
        let response = cluster.client(index % cluster.nodes.len()).send(request);
        let mut actual = json!([response.status.as_u16(), null]);
        match response.status.as_u16() {
            200 => {}
            // A 404 also means that access was granted; this test has deleted the item.
            404 => actual[0] = json!(200),
            _ => actual[1] = json!(response.problem().code),
        }
        assert_eq!(actual, json!([case[3], case[4]]), "{case}");
    }
}

/// Checks that retries of writes stored by the old release are deduplicated.
fn check_old_idempotency_keys(cluster: &Cluster, expected: &Value) {
    for retry in expected["repeats"].as_array().expect("requests") {
        let text = |name: &str| retry[name].as_str().expect("text").to_owned();
        let path = format!("/v1/tables/{}", text("path"));
        let request = match &*text("method") {
            "PUT" => Request::put(&path, text("body")),
            _ => Request::post(&path, text("body")),
        };
        let request = with_header(request, "content-type", "application/json");
        let request = with_header(request, "idempotency-key", &text("key"));
        let response = cluster.client(2).send(request);
        assert_eq!(response.status.as_u16(), retry["status"], "{retry}");
        assert_eq!(response.text(), text("answer"), "{retry}");
    }
}

#[test]
fn data_from_0_1_is_fully_readable() {
    let _reserved = reserve_addresses(&RELEASE_0_1.addresses);
    let (cluster, expected) = unpack_cluster(&RELEASE_0_1);
    cluster.start_all();
    assert_matches_release(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} must exit cleanly", node.name);
    }
    cluster.start_all();
    assert_matches_release(&cluster, &expected);
    check_old_context_tokens(&cluster, &expected);
    check_operations_on_old_state(&cluster, &expected);
    assert_no_logged_errors(&cluster);
}

#[test]
fn data_from_0_2_is_fully_readable() {
    let _reserved = reserve_addresses(&RELEASE_0_2.addresses);
    let (cluster, expected) = unpack_cluster(&RELEASE_0_2);
    cluster.start_all();
    assert_matches_release(&cluster, &expected);
    check_old_idempotency_keys(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} must exit cleanly", node.name);
    }
    cluster.start_all();
    assert_matches_release(&cluster, &expected);
    check_old_context_tokens(&cluster, &expected);
    check_operations_on_old_state(&cluster, &expected);
    assert_no_logged_errors(&cluster);
    enforce_access(&cluster);
    check_old_access_keys(&cluster, &expected);
}

/// Checks the recorded reads of strict items, indexes, texts, lists, Yjs documents and
/// DynamoDB tables.
fn check_recorded_reads(cluster: &Cluster, expected: &Value) {
    for read in expected["reads"].as_array().expect("reads") {
        let [method, path, body, headers] = [0, 1, 2, 3].map(|index| &read["request"][index]);
        let method = method.as_str().and_then(|text| text.parse().ok()).expect("a method");
        let mut request = Request::new(method, path.as_str().expect("a path"))
            .body(body.as_str().unwrap_or_default().to_owned());
        for (name, value) in headers.as_object().expect("headers") {
            let (name, value) = (name.parse().expect("a name"), value.as_str().expect("text"));
            request = request.header(name, value).expect("a header");
        }
        let recorded_response = &read["answer"];
        for node in &cluster.nodes {
            // Retry while the Raft groups elect leaders after startup.
            let response = retry_server_errors(|| node.http().send(request.clone()));
            assert_eq!(response.status.as_u16(), recorded_response["status"], "{path}");
            for (name, value) in recorded_response["headers"].as_object().expect("headers") {
                assert_eq!(response.header(name), value.as_str(), "{name} of {path}");
            }
            if response.status == 200 {
                let mut actual = response.json().unwrap_or_else(|_| json!(response.text()));
                let mut recorded_response = recorded_response["body"].clone();
                if let Some(table) = recorded_response.get_mut("Table") {
                    // Release 0.3 did not report this field.
                    table["BillingModeSummary"]["LastUpdateToPayPerRequestDateTime"] =
                        table["CreationDateTime"].clone();
                }
                remove_estimates(&mut actual);
                remove_estimates(&mut recorded_response);
                assert_eq!(actual, recorded_response, "{path} {body}");
            }
        }
    }
}

/// Removes the item count and size estimates of `DescribeTable`, which each node refreshes in the
/// background.
fn remove_estimates(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| name != "ItemCount" && !name.ends_with("SizeBytes"));
            fields.values_mut().for_each(remove_estimates);
        }
        Value::Array(elements) => elements.iter_mut().for_each(remove_estimates),
        _ => {}
    }
}

/// Checks that scan cursors issued by the old release resume at the same position.
fn check_old_cursors(cluster: &Cluster, expected: &Value) {
    for list in expected["pages"].as_array().expect("lists") {
        let (mut cursor, mut items) = (list["cursor"].clone(), Vec::new());
        while let Some(text) = cursor.as_str() {
            let path = format!("{}&cursor={text}", list["path"].as_str().expect("a path"));
            let mut page = cluster.client(1).get(&path).assert_status(200).json_body();
            items.append(page["items"].as_array_mut().expect("items"));
            cursor = page["cursor"].take();
        }
        assert!(list["rest"] == json!(items), "{} differs", list["path"]);
    }
}

/// Checks that strict tables accept a conditional write with the old release's ETag, and an
/// operation on the old release's counter state.
fn check_strict_writes(cluster: &Cluster, expected: &Value) {
    let path = "/v1/tables/names/items/n1";
    let mut reads = expected["reads"].as_array().expect("reads").iter();
    let read = reads.find(|read| read["request"][1] == path).expect("it was recorded");
    let etag = read["answer"]["headers"]["etag"].as_str().expect("an ETag");
    let update = || with_header(Request::put(path, "renamed"), "if-match", etag);
    cluster.client(0).send(update()).assert_status(204);
    cluster.client(1).send(update()).assert_error(412, "precondition_failed");
    let stock =
        cluster.client(2).apply_operation("/v1/tables/stock/items/lamp", json!({"add": -6}));
    assert_eq!(stock, 70);
}

#[test]
fn data_from_0_3_is_fully_readable() {
    check_cluster_with_strict_tables(&RELEASE_0_3);
}

#[test]
fn data_from_0_4_is_fully_readable() {
    check_cluster_with_strict_tables(&RELEASE_0_4);
}

#[test]
fn data_from_0_5_is_fully_readable() {
    check_cluster_with_strict_tables(&RELEASE_0_5);
}

#[test]
fn data_from_0_6_is_fully_readable() {
    check_cluster_with_strict_tables(&RELEASE_0_6);
}

#[test]
fn data_from_0_7_is_fully_readable() {
    check_cluster_with_strict_tables(&RELEASE_0_7);
}

#[test]
fn data_from_0_8_is_fully_readable() {
    check_cluster_with_strict_tables(&RELEASE_0_8);
}

/// Runs all checks on the cluster of release 0.3 or later.
fn check_cluster_with_strict_tables(fixture: &ReleaseFixture) {
    let _reserved = reserve_addresses(&fixture.addresses);
    let (cluster, expected) = unpack_cluster(fixture);
    cluster.start_all();
    assert_matches_release(&cluster, &expected);
    check_recorded_reads(&cluster, &expected);
    check_old_cursors(&cluster, &expected);
    check_old_idempotency_keys(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} exits cleanly", node.name);
    }
    cluster.start_all();
    check_recorded_reads(&cluster, &expected);
    check_strict_writes(&cluster, &expected);
    check_old_context_tokens(&cluster, &expected);
    check_operations_on_old_state(&cluster, &expected);
    check_saves_of_old_documents(&cluster, &expected);
    check_old_backup(&cluster);
    assert_no_logged_errors(&cluster);
    enforce_access(&cluster);
    check_old_access_keys(&cluster, &expected);
}

/// Restores a strict table from the old release's backup file, and checks that an item has its
/// backed-up value.
fn check_old_backup(cluster: &Cluster) {
    let file = cluster.dir().join("released/all.backup");
    let file = file.to_str().expect("a UTF-8 path");
    crate::run_cli(cluster, &["restore", file, "--table", "names", "--as", "restored"]);
    let restored_item = cluster.client(0).get("/v1/tables/restored/items/n1").assert_status(200);
    assert_eq!(restored_item.text(), "user 1");
}
