//! Tests that data written by earlier releases (`tests/released/`) is fully readable.
//!
//! Three nodes of the binary under test start on a release's data directories and config files, at
//! new addresses. Every node must return each item, table and module exactly as that release did,
//! also after a restart. The release's context tokens, cursors, idempotency keys and access keys
//! must still work.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use crate::common::http::with;
use crate::common::{Cluster, Expect, Plan, Reply, Request, assert_untroubled, eventually};

/// An archived cluster from an earlier release, with the node addresses in its membership records.
struct Kept {
    release: &'static str,
    addresses: [&'static str; 3],
}

const FIRST: Kept =
    Kept { release: "0.1", addresses: ["127.0.0.1:18801", "127.0.0.1:18802", "127.0.0.1:18803"] };

const SECOND: Kept =
    Kept { release: "0.2", addresses: ["127.0.0.1:18805", "127.0.0.1:18806", "127.0.0.1:18807"] };

const THIRD: Kept =
    Kept { release: "0.3", addresses: ["127.0.0.1:18809", "127.0.0.1:18810", "127.0.0.1:18811"] };

/// Name of the custom module in the archived clusters.
const UPLOADED: &str = "maxbytes";

/// Binds the archived nodes' old addresses without listening, so that another test's node cannot be
/// mistaken for an old peer.
fn old_addresses(kept: &Kept) -> Vec<TcpSocket> {
    let hold = |address: &str| {
        let socket = TcpSocket::new_v4().map_err(|error| error.to_string())?;
        let address = address.parse().expect("an address");
        socket.bind(address).map_err(|error| error.to_string())?;
        Ok(socket)
    };
    kept.addresses
        .iter()
        .map(|address| eventually(&format!("{address} is free"), || hold(address)))
        .collect()
}

/// Unpacks a release's cluster and configures it with free ports. Also returns the recorded
/// responses.
fn moved_in(kept: &Kept) -> (Cluster, Value) {
    let cluster = Cluster::prepare(3, Plan::default());
    let folder = cluster.dir().join("released");
    fs::create_dir(&folder).expect("a folder");
    let packed =
        format!("{}/tests/released/{}/cluster.tar.gz", env!("CARGO_MANIFEST_DIR"), kept.release);
    let unpacked = Command::new("tar")
        .args(["-xzf", &packed, "-C"])
        .arg(&folder)
        .output()
        .expect("tar is there");
    let said = String::from_utf8_lossy(&unpacked.stderr);
    assert!(unpacked.status.success(), "{packed}: {said}");
    for node in &cluster.nodes {
        let read = |name: String| fs::read_to_string(folder.join(name)).expect("a config file");
        let mut config = read(format!("{}.toml", node.name))
            .replace(&format!("\"data/{}\"", node.name), &format!("{:?}", node.data_dir()))
            .replace("\"kinfold.secret\"", &format!("{:?}", folder.join("kinfold.secret")))
            // Disable tombstone GC, so that the archived tombstones survive however old they are.
            .replace("[cluster]", "[cluster]\nreap_after = \"100years\"");
        for (old, new) in kept.addresses.iter().zip(cluster.seeds()) {
            config = config.replace(old, &new);
        }
        node.write_config(&config);
        fs::rename(folder.join("data").join(&node.name), node.data_dir()).expect("it moves");
    }
    let expected = fs::read(folder.join("expected.json")).expect("what clients had read");
    let expected = serde_json::from_slice(&expected).expect("JSON");
    (cluster, expected)
}

/// Converts a response to the format used in `expected.json`.
fn told(reply: &Reply) -> Value {
    let mut told = json!({
        "status": reply.status.as_u16(),
        "content_type": reply.header("content-type"),
        "context": reply.context(),
        "etag": reply.header("etag"),
    });
    match reply.status.as_u16() {
        200 => told["value"] = json!(STANDARD.encode(&reply.body)),
        300 => {
            let siblings = reply.siblings().into_iter().map(|sibling| {
                let value = STANDARD.encode(sibling.value.unwrap_or_default());
                json!([value, sibling.content_type, sibling.dot])
            });
            told["siblings"] = siblings.collect();
        }
        _ => {}
    }
    if let Some(expires) = reply.header("kinfold-expires") {
        told["expires"] = json!(expires);
    }
    told
}

/// Asserts that every node returns the same items, tables and modules as the old release did.
fn assert_as_stored(cluster: &Cluster, expected: &Value) {
    let items = expected["items"].as_object().expect("items");
    let expected_everywhere = expected["on_every_node"].as_array();
    for node in &cluster.nodes {
        let http = node.http();
        let mut other = Vec::new();
        for (path, expected) in items {
            // Skip `r=1` for items that some replica was still missing (as pending hints) when the
            // release stopped.
            let is_everywhere = match expected_everywhere {
                Some(everywhere) => everywhere.contains(&json!(path)),
                None => true,
            };
            let queries = ["", "?r=all", "?r=1"];
            for query in &queries[..2 + usize::from(is_everywhere)] {
                // Retry on 503: just after startup, a peer may not respond in time.
                let told = eventually("the item can be read", || {
                    let reply = http.get(&format!("/v1/tables/{path}{query}"));
                    match reply.status.as_u16() {
                        503 => Err(reply.problem().detail),
                        _ => Ok(told(&reply)),
                    }
                });
                if told != *expected {
                    other.push(format!("{path}{query}:\n  was {expected}\n  is  {told}"));
                }
            }
        }
        assert!(
            other.is_empty(),
            "node {} answers otherwise than the release did, {} times:\n{}",
            node.name,
            other.len(),
            other.join("\n")
        );

        let tables = http.get("/v1/tables").is(200).document();
        let names = |list: &Value, name: &str| -> Vec<Value> {
            let list = list.as_array().expect("a list");
            list.iter().map(|entry| entry[name].clone()).collect()
        };
        let wanted = expected["tables"].as_object().expect("tables");
        assert_eq!(
            names(&tables["tables"], "name"),
            wanted.keys().cloned().map(Value::from).collect::<Vec<_>>()
        );
        for table in tables["tables"].as_array().expect("tables") {
            let was = &wanted[table["name"].as_str().expect("a name")];
            for (key, value) in was.as_object().expect("a definition") {
                assert_eq!(&table[key], value, "{key} in {table}");
            }
        }

        let reconcilers = http.get("/v1/reconcilers").is(200).document();
        let mut kept: Vec<Value> = match &expected["reconcilers"] {
            Value::Object(digests) => digests.keys().cloned().map(Value::from).collect(),
            names => names.as_array().expect("names").clone(),
        };
        // Built-in modules that later releases added are available too.
        kept.extend(["counter", "list", "text"].map(Value::from));
        kept.sort_by_key(Value::to_string);
        kept.dedup();
        assert_eq!(names(&reconcilers["reconcilers"], "name"), kept);
        let uploaded = http.get(&format!("/v1/reconcilers/{UPLOADED}")).is(200);
        assert_eq!(
            uploaded.document()["digest"],
            format!("sha256:{}", kept_module(&node.data_dir()))
        );
    }
}

/// Returns the digest of the single uploaded module in a data directory.
fn kept_module(data_dir: &Path) -> String {
    let modules = fs::read_dir(data_dir.join("modules")).expect("a folder");
    let paths: Vec<PathBuf> = modules.map(|entry| entry.expect("it").path()).collect();
    assert_eq!(paths.len(), 1, "{paths:?}");
    let digest = paths[0].file_stem().expect("a name");
    digest.to_str().expect("text").to_owned()
}

/// Returns an item's URL path and the causal context that the old release returned for it.
fn stored<'e>(expected: &'e Value, item: &str) -> (String, &'e str) {
    let context = expected["items"][item]["context"].as_str();
    (format!("/v1/tables/{item}"), context.expect("a context"))
}

/// Checks that an old release's context tokens supersede exactly the writes that they covered when
/// issued.
fn tokens_still_count(cluster: &Cluster, expected: &Value) {
    // This item has siblings, including a tombstone.
    let (conflict, token) = stored(expected, "raw/items/k0");
    cluster.at(0).put_with(&conflict, "settled", token).is(204);
    assert_eq!(cluster.at(1).get(&conflict).is(200).text(), "settled");
    cluster.at(1).put_with(&conflict, "later", token).is(204);
    let both = cluster.at(2).get(&conflict).is(300).siblings();
    let both: Vec<_> = both.into_iter().filter_map(|one| one.value).collect();
    assert_eq!(both, [b"later".to_vec(), b"settled".to_vec()]);

    let (value, token) = stored(expected, "raw/items/k1");
    let delete = |http: &crate::common::Http| {
        let request = Request::delete(&value);
        http.send(request.context(token).expect("a token")).is(204);
    };
    delete(cluster.at(2));
    cluster.at(0).get(&value).refused(404, "not_found");

    let (deleted, token) = stored(expected, "raw/items/k14");
    cluster.at(1).get(&deleted).refused(404, "not_found");
    cluster.at(1).put_with(&deleted, "anew", token).is(204);
    assert_eq!(cluster.at(2).get(&deleted).is(200).text(), "anew");

    let (event, token) = stored(expected, "events/items/user0/0000");
    cluster.at(0).put_with(&event, "again", token).is(204);
    assert_eq!(cluster.at(1).get(&event).is(200).text(), "again");
}

/// Checks that operations apply correctly to CRDT states written by the old release.
fn operations_go_on(cluster: &Cluster, expected: &Value) {
    type Change = fn(&mut Value);
    let changes: [(&str, Value, Change); 4] = [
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
    for (turn, (item, operation, change)) in changes.into_iter().enumerate() {
        let (path, _) = stored(expected, item);
        let was = expected["items"][item]["value"].as_str().expect("a value");
        let was = STANDARD.decode(was).expect("base64");
        let was: Value = serde_json::from_slice(&was).expect("a view");
        let mut wanted = was.clone();
        change(&mut wanted);
        assert_ne!(wanted, was, "{item}: the operation changes something");
        let node = turn % cluster.nodes.len();
        assert_eq!(cluster.at(node).operate(&path, operation), wanted, "{item}");
        for node in &cluster.nodes {
            assert_eq!(node.http().get(&path).is(200).document(), wanted, "{item}");
        }
    }
}

/// Restarts the nodes with the access mode changed from `warn` to `enforce`.
fn enforce_access(cluster: &Cluster) {
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} ends well", node.name);
        let path = cluster.dir().join(&node.name).join("node.toml");
        let config = fs::read_to_string(&path).expect("its config file");
        node.write_config(&config.replace("mode = \"warn\"", "mode = \"enforce\""));
        node.start();
    }
    cluster.nodes.iter().for_each(|node| node.wait_ready());
}

/// Checks that the recorded requests get the same authorization results. Each is `[key, method,
/// path, status, code]`.
fn keys_allow_what_they_did(cluster: &Cluster, expected: &Value) {
    let asks = expected["asks"].as_array().expect("requests");
    for (turn, ask) in asks.iter().enumerate() {
        let path = ask[2].as_str().expect("a path");
        let mut request = Request::get(path);
        if let Some(name) = ask[0].as_str() {
            let key = expected["keys"][name].as_str().expect("a key");
            request = with(request, "authorization", &format!("Bearer {key}"));
        }
        let reply = cluster.at(turn % cluster.nodes.len()).send(request);
        let mut told = json!([reply.status.as_u16(), null]);
        match reply.status.as_u16() {
            200 => {}
            // A 404 also means that access was granted; this test has deleted the item.
            404 => told[0] = json!(200),
            _ => told[1] = json!(reply.problem().code),
        }
        assert_eq!(told, json!([ask[3], ask[4]]), "{ask}");
    }
}

/// Checks that retries of writes stored by the old release are deduplicated.
fn repeats_are_known(cluster: &Cluster, expected: &Value) {
    for repeat in expected["repeats"].as_array().expect("requests") {
        let text = |name: &str| repeat[name].as_str().expect("text").to_owned();
        let path = format!("/v1/tables/{}", text("path"));
        let request = match &*text("method") {
            "PUT" => Request::put(&path, text("body")),
            _ => Request::post(&path, text("body")),
        };
        let request = with(request, "content-type", "application/json");
        let request = with(request, "idempotency-key", &text("key"));
        let reply = cluster.at(2).send(request);
        assert_eq!(reply.status.as_u16(), repeat["status"], "{repeat}");
        assert_eq!(reply.text(), text("answer"), "{repeat}");
    }
}

#[test]
fn data_of_0_1_opens_completely() {
    let _closed_doors = old_addresses(&FIRST);
    let (cluster, expected) = moved_in(&FIRST);
    cluster.start_all();
    assert_as_stored(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} ends well", node.name);
    }
    cluster.start_all();
    assert_as_stored(&cluster, &expected);
    tokens_still_count(&cluster, &expected);
    operations_go_on(&cluster, &expected);
    assert_untroubled(&cluster);
}

#[test]
fn data_of_0_2_opens_completely() {
    let _closed_doors = old_addresses(&SECOND);
    let (cluster, expected) = moved_in(&SECOND);
    cluster.start_all();
    assert_as_stored(&cluster, &expected);
    repeats_are_known(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} ends well", node.name);
    }
    cluster.start_all();
    assert_as_stored(&cluster, &expected);
    tokens_still_count(&cluster, &expected);
    operations_go_on(&cluster, &expected);
    assert_untroubled(&cluster);
    enforce_access(&cluster);
    keys_allow_what_they_did(&cluster, &expected);
}

/// Checks the recorded reads of strict items, indexes, texts, lists and DynamoDB tables.
fn reads_match(cluster: &Cluster, expected: &Value) {
    for read in expected["reads"].as_array().expect("reads") {
        let [method, path, body, headers] = [0, 1, 2, 3].map(|index| &read["request"][index]);
        let method = method.as_str().and_then(|it| it.parse().ok()).expect("a method");
        let mut request = Request::new(method, path.as_str().expect("a path"))
            .body(body.as_str().unwrap_or_default().to_owned());
        for (name, value) in headers.as_object().expect("headers") {
            let (name, value) = (name.parse().expect("a name"), value.as_str().expect("text"));
            request = request.header(name, value).expect("a header");
        }
        let recorded = &read["answer"];
        for node in &cluster.nodes {
            // Retry while the Raft groups elect leaders after startup.
            let reply = eventually("the read is served", || {
                let reply = node.http().send(request.clone());
                if reply.status.is_server_error() { Err(reply.text()) } else { Ok(reply) }
            });
            assert_eq!(reply.status.as_u16(), recorded["status"], "{path}");
            for (name, value) in recorded["headers"].as_object().expect("headers") {
                assert_eq!(reply.header(name), value.as_str(), "{name} of {path}");
            }
            if reply.status == 200 {
                let mut found = reply.json().unwrap_or_else(|_| json!(reply.text()));
                let mut recorded = recorded["body"].clone();
                remove_estimates(&mut found);
                remove_estimates(&mut recorded);
                assert_eq!(found, recorded, "{path} {body}");
            }
        }
    }
}

/// Removes the item count and size estimates of `DescribeTable`, which each node refreshes in the
/// background.
fn remove_estimates(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|name, _| name != "ItemCount" && !name.ends_with("SizeBytes"));
            members.values_mut().for_each(remove_estimates);
        }
        Value::Array(elements) => elements.iter_mut().for_each(remove_estimates),
        _ => {}
    }
}

/// Checks that scan cursors issued by the old release resume at the same position.
fn cursors_continue(cluster: &Cluster, expected: &Value) {
    for list in expected["pages"].as_array().expect("lists") {
        let (mut cursor, mut items) = (list["cursor"].clone(), Vec::new());
        while let Some(text) = cursor.as_str() {
            let path = format!("{}&cursor={text}", list["path"].as_str().expect("a path"));
            let mut page = cluster.at(1).get(&path).is(200).document();
            items.append(page["items"].as_array_mut().expect("items"));
            cursor = page["cursor"].take();
        }
        assert!(list["rest"] == json!(items), "{} differs", list["path"]);
    }
}

/// Checks that strict tables accept writes that depend on the stored versions and states.
fn strict_writes_continue(cluster: &Cluster, expected: &Value) {
    let path = "/v1/tables/names/items/n1";
    let mut reads = expected["reads"].as_array().expect("reads").iter();
    let read = reads.find(|read| read["request"][1] == path).expect("it was recorded");
    let etag = read["answer"]["headers"]["etag"].as_str().expect("an ETag");
    let update = || with(Request::put(path, "renamed"), "if-match", etag);
    cluster.at(0).send(update()).is(204);
    cluster.at(1).send(update()).refused(412, "precondition_failed");
    let stock = cluster.at(2).operate("/v1/tables/stock/items/lamp", json!({"add": -6}));
    assert_eq!(stock, 70);
}

#[test]
fn data_of_0_3_opens_completely() {
    let _reserved = old_addresses(&THIRD);
    let (cluster, expected) = moved_in(&THIRD);
    cluster.start_all();
    assert_as_stored(&cluster, &expected);
    reads_match(&cluster, &expected);
    cursors_continue(&cluster, &expected);
    repeats_are_known(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} exits cleanly", node.name);
    }
    cluster.start_all();
    reads_match(&cluster, &expected);
    strict_writes_continue(&cluster, &expected);
    tokens_still_count(&cluster, &expected);
    operations_go_on(&cluster, &expected);
    backup_restores(&cluster);
    assert_untroubled(&cluster);
    enforce_access(&cluster);
    keys_allow_what_they_did(&cluster, &expected);
}

/// Restores a strict table from the release's backup file, with the value from before the last write.
fn backup_restores(cluster: &Cluster) {
    let file = cluster.dir().join("released/all.backup");
    let file = file.to_str().expect("a UTF-8 path");
    crate::kinfold(cluster, &["restore", file, "--table", "names", "--as", "restored"]);
    let restored = cluster.at(0).get("/v1/tables/restored/items/n1").is(200);
    assert_eq!(restored.text(), "user 1");
}
