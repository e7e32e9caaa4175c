//! What earlier releases stored opens whole, and everybody goes on from it.
//!
//! Promises: three nodes of the program under test take over the data directories
//! that a release wrote (`tests/released/`), with its own config files,
//! at other addresses; at each of them every item answers as clients of that release had read
//! it, the context token included; tables and modules are as they were; the same
//! holds after a second start, of what the first one made of the files; its tokens
//! still say what they covered, operations go on from the stored states, writes that are sent
//! again are known, and access keys allow what they did.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use super::release::assert_untroubled;
use crate::common::http::with;
use crate::common::{Cluster, Expect, Plan, Reply, eventually};
use crate::faults::heal;

/// A release, and where its nodes listened: what their records say.
struct Kept {
    release: &'static str,
    addresses: [&'static str; 3],
}

const FIRST: Kept = Kept {
    release: "0.1",
    addresses: ["127.0.0.1:18801", "127.0.0.1:18802", "127.0.0.1:18803"],
};

const SECOND: Kept = Kept {
    release: "0.2",
    addresses: ["127.0.0.1:18805", "127.0.0.1:18806", "127.0.0.1:18807"],
};

/// The module that somebody had uploaded.
const UPLOADED: &str = "maxbytes";

/// Keeps the old addresses: closed doors, behind which no node of another test can
/// move in and be taken for the one that lived there.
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

/// The cluster of a release, moved to free ports, and what its clients had read.
fn moved_in(kept: &Kept) -> (Cluster, Value) {
    let cluster = Cluster::prepare(3, Plan::default());
    let folder = cluster.dir().join("released");
    fs::create_dir(&folder).expect("a folder");
    let packed = format!(
        "{}/tests/released/{}/cluster.tar.gz",
        env!("CARGO_MANIFEST_DIR"),
        kept.release
    );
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
            .replace(
                &format!("\"data/{}\"", node.name),
                &format!("{:?}", node.data_dir()),
            )
            .replace(
                "\"kinfold.secret\"",
                &format!("{:?}", folder.join("kinfold.secret")),
            )
            // Its deletions are to be there however late this runs.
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

/// An answer, as `expected.json` tells it.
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

/// Every node answers for everything as the release did.
fn assert_as_stored(cluster: &Cluster, expected: &Value) {
    let items = expected["items"].as_object().expect("items");
    let expected_everywhere = expected["on_every_node"].as_array();
    for node in &cluster.nodes {
        let http = node.http();
        let mut other = Vec::new();
        for (path, expected) in items {
            // Some lay as hints elsewhere when the release stopped.
            let is_everywhere = match expected_everywhere {
                Some(everywhere) => everywhere.contains(&json!(path)),
                None => true,
            };
            let queries = ["", "?r=all", "?r=1"];
            for query in &queries[..2 + usize::from(is_everywhere)] {
                // A node that has just started may miss an answer of another one.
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
        let kept = match &expected["reconcilers"] {
            Value::Object(digests) => digests.keys().cloned().map(Value::from).collect(),
            names => names.as_array().expect("names").clone(),
        };
        // Built-in modules that have come since are there at once.
        const NEW: [&str; 3] = ["counter", "list", "text"];
        let (new, old): (Vec<_>, Vec<_>) = names(&reconcilers["reconcilers"], "name")
            .into_iter()
            .partition(|name| NEW.iter().any(|new| name == new));
        assert_eq!(new, NEW);
        assert_eq!(old, kept);
        let uploaded = http.get(&format!("/v1/reconcilers/{UPLOADED}")).is(200);
        assert_eq!(
            uploaded.document()["digest"],
            format!("sha256:{}", kept_module(&node.data_dir()))
        );
    }
}

/// The digest of the only module that was uploaded.
fn kept_module(data_dir: &Path) -> String {
    let modules = fs::read_dir(data_dir.join("modules")).expect("a folder");
    let paths: Vec<PathBuf> = modules.map(|entry| entry.expect("it").path()).collect();
    assert_eq!(paths.len(), 1, "{paths:?}");
    let digest = paths[0].file_stem().expect("a name");
    digest.to_str().expect("text").to_owned()
}

/// What the release had told of an item: its path, and the context of that read.
fn stored<'e>(expected: &'e Value, item: &str) -> (String, &'e str) {
    let context = expected["items"][item]["context"].as_str();
    (format!("/v1/tables/{item}"), context.expect("a context"))
}

/// A token covers what it covered when the release gave it away, and nothing since.
fn tokens_still_count(cluster: &Cluster, expected: &Value) {
    // Siblings, one of them a deletion.
    let (conflict, token) = stored(expected, "raw/items/k0");
    cluster.at(0).put_with(&conflict, "settled", token).is(204);
    assert_eq!(cluster.at(1).get(&conflict).is(200).text(), "settled");
    cluster.at(1).put_with(&conflict, "later", token).is(204);
    let both = cluster.at(2).get(&conflict).is(300).siblings();
    let both: Vec<_> = both.into_iter().filter_map(|one| one.value).collect();
    assert_eq!(both, [b"later".to_vec(), b"settled".to_vec()]);

    let (value, token) = stored(expected, "raw/items/k1");
    let delete = |http: &crate::common::Http| {
        let request = crate::common::Request::delete(&value);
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

/// An operation changes the state that the release left, and nothing else of it.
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

/// Has the nodes, which only warned, ask for keys.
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

/// Whoever asked something is answered as then: `[key, method, path, status, code]`.
fn keys_allow_what_they_did(cluster: &Cluster, expected: &Value) {
    let asks = expected["asks"].as_array().expect("requests");
    for (turn, ask) in asks.iter().enumerate() {
        let path = ask[2].as_str().expect("a path");
        let mut request = crate::common::Request::get(path);
        if let Some(name) = ask[0].as_str() {
            let key = expected["keys"][name].as_str().expect("a key");
            request = with(request, "authorization", &format!("Bearer {key}"));
        }
        let reply = cluster.at(turn % cluster.nodes.len()).send(request);
        let mut told = json!([reply.status.as_u16(), null]);
        match reply.status.as_u16() {
            200 => {}
            // It may read the item, which was deleted since.
            404 => told[0] = json!(200),
            _ => told[1] = json!(reply.problem().code),
        }
        assert_eq!(told, json!([ask[3], ask[4]]), "{ask}");
    }
}

/// A write that is sent again with its key is the one that the release stored.
fn repeats_are_known(cluster: &Cluster, expected: &Value) {
    for repeat in expected["repeats"].as_array().expect("requests") {
        let text = |name: &str| repeat[name].as_str().expect("text").to_owned();
        let path = format!("/v1/tables/{}", text("path"));
        let request = match &*text("method") {
            "PUT" => crate::common::Request::put(&path, text("body")),
            _ => crate::common::Request::post(&path, text("body")),
        };
        let request = with(request, "content-type", "application/json");
        let request = with(request, "idempotency-key", &text("key"));
        let reply = cluster.at(2).send(request);
        assert_eq!(reply.status.as_u16(), repeat["status"], "{repeat}");
        assert_eq!(reply.text(), text("answer"), "{repeat}");
    }
}

#[test]
fn what_0_1_stored_opens_whole() {
    let _closed_doors = old_addresses(&FIRST);
    let (cluster, expected) = moved_in(&FIRST);
    heal::start(&cluster);
    assert_as_stored(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} ends well", node.name);
    }
    heal::start(&cluster);
    assert_as_stored(&cluster, &expected);
    tokens_still_count(&cluster, &expected);
    operations_go_on(&cluster, &expected);
    assert_untroubled(&cluster);
}

#[test]
fn what_0_2_stored_opens_whole() {
    let _closed_doors = old_addresses(&SECOND);
    let (cluster, expected) = moved_in(&SECOND);
    heal::start(&cluster);
    assert_as_stored(&cluster, &expected);
    repeats_are_known(&cluster, &expected);
    for node in &cluster.nodes {
        assert!(node.stop().success(), "node {} ends well", node.name);
    }
    heal::start(&cluster);
    assert_as_stored(&cluster, &expected);
    tokens_still_count(&cluster, &expected);
    operations_go_on(&cluster, &expected);
    assert_untroubled(&cluster);
    enforce_access(&cluster);
    keys_allow_what_they_did(&cluster, &expected);
}
