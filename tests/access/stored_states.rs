//! Tests that the stored states of data types, which contain removed values, need more than `read`.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use kinfold_cluster::catalog::Digest;
use serde_json::{Value, json};

use super::rejections::{create_key, send, start_secured_node};
use super::run_cli;
use crate::common::http::with_header;
use crate::common::{
    Cluster, CommandOutput, Reply, Request, ResponseExt, item_url, prebuilt_module_path,
    read_module, wait_until,
};

const SECRET: &str = "902817";
const WITH_SECRET: &str = r#"{"name":"Ada","pin":902817}"#;
const WITHOUT_SECRET: &str = r#"{"name":"Ada"}"#;

/// A node that enforces access keys.
struct Fixture {
    cluster: Cluster,
    admin: String,
    /// A key with every permission on items and definitions, except `define`.
    user: String,
}

impl Fixture {
    fn start() -> Self {
        let cluster = start_secured_node();
        let (admin, _) = create_key(&cluster, "read,write,define,observe:*");
        let (user, _) = create_key(&cluster, "read,write,observe:*");
        Fixture { cluster, admin, user }
    }

    fn send(&self, key: &str, request: Request) -> Reply {
        send(&self.cluster, key, request)
    }

    fn get(&self, key: &str, path: &str) -> Reply {
        self.send(key, Request::get(path))
    }

    fn create_table(&self, name: &str, mut settings: Value) {
        if settings.get("consistency").is_none() {
            (settings["n"], settings["changes"]) = (json!(1), json!("1d"));
        }
        let request = Request::put(format!("/v1/tables/{name}"), settings.to_string());
        self.send(&self.admin, request).assert_status(201);
    }

    /// Gives a table another module, even if that cannot read its items.
    fn switch_module(&self, table: &str, module: &str) {
        let request = Request::new(Method::PATCH, format!("/v1/tables/{table}?confirm={table}"));
        let body = json!({"reconciler": module}).to_string();
        self.send(&self.admin, request.body(body)).assert_status(200);
    }

    /// Writes an item that has the secret, and then removes the secret.
    fn remove_secret(&self, path: &str) {
        wait_until("the module is compiled", || {
            self.send(&self.admin, Request::put(path, WITH_SECRET)).status == 204
        });
        let context = self.get(&self.admin, path).assert_status(200).context_token();
        let save = with_header(Request::put(path, WITHOUT_SECRET), "kinfold-context", &context);
        self.send(&self.admin, save).assert_status(204);
    }

    fn cli(&self, key: &str, arguments: &[&str]) -> CommandOutput {
        let endpoint = self.cluster.nodes[0].endpoint();
        let variables = [("KINFOLD_ENDPOINT", endpoint.as_str()), ("KINFOLD_KEY", key)];
        run_cli(self.cluster.dir(), arguments, &variables)
    }
}

/// Returns whether a response has the secret in a header or its body, as text or in base64.
fn reveals_secret(reply: &Reply) -> bool {
    let text = format!("{:?} {}", reply.headers, String::from_utf8_lossy(&reply.body));
    let has_secret = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(SECRET);
    text.contains(SECRET) || text.split('"').flat_map(|word| STANDARD.decode(word)).any(has_secret)
}

#[test]
fn siblings_are_rendered_and_states_need_define() {
    let fixture = Fixture::start();
    let (admin, user) = (&fixture.admin, &fixture.user);
    let upload = Request::put("/v1/reconcilers/own", read_module("text.wasm"));
    let upload = with_header(upload, "authorization", &format!("Bearer {admin}"));
    fixture.cluster.client(0).send(upload).assert_status(201);
    let (definer, _) = create_key(&fixture.cluster, "define:*");
    for module in ["json", "text", "own"] {
        fixture.create_table(module, json!({"reconciler": module, "sort_keys": true}));
        let scan = format!("/v1/tables/{module}/items");
        let (range, item) = (format!("{scan}/ada"), format!("{scan}/ada/profile"));
        fixture.remove_secret(&item);
        for (path, media_type) in [
            (&item, "application/json"),
            (&item, "multipart/mixed"),
            (&range, "application/json"),
            (&scan, "application/json"),
            (&scan, "application/x-ndjson"),
        ] {
            let get = |key: &str, parameter: &str| {
                let request = Request::get(format!("{path}?{parameter}=true"));
                fixture.send(key, with_header(request, "accept", media_type))
            };
            for key in [user, admin] {
                let reply = get(key, "siblings").assert_status(200);
                assert!(!reveals_secret(&reply), "{path} as {media_type}");
            }
            assert!(reveals_secret(&get(admin, "states").assert_status(200)), "{path}");
            get(user, "states").assert_error(403, "forbidden");
            get(&definer, "states").assert_error(403, "forbidden");
        }

        let plain = fixture.get(user, &item).assert_status(200);
        let unmerged = fixture.get(user, &format!("{item}?siblings=true"));
        let [sibling] = &unmerged.siblings()[..] else { panic!("expected one sibling") };
        assert_eq!(sibling.value.as_deref(), Some(WITHOUT_SECRET.as_bytes()));
        assert_eq!(Some(&*sibling.content_type), plain.header("content-type"));
        let page = fixture.get(user, &format!("{scan}?siblings=true")).json_body();
        let merged_page = fixture.get(user, &scan).json_body();
        assert_eq!(page["items"][0]["conflict"][0]["value"], merged_page["items"][0]["value"]);
        assert_eq!(page["items"][0]["etag"].as_str(), unmerged.header("etag"));
    }
    for other in ["siblings=true", "explain=true", "view=conflicts"] {
        let path = format!("/v1/tables/json/items/ada/profile?states=true&{other}");
        fixture.get(admin, &path).assert_error(400, "bad_request");
    }
}

#[test]
fn each_sibling_reads_on_its_own_and_a_tombstone_stays_one() {
    let fixture = Fixture::start();
    let (user, item) = (&fixture.user, item_url("users", "ada"));
    fixture.create_table("users", json!({}));
    let first = fixture.send(user, Request::put(&item, "{}")).context_token();
    for value in [r#"{"a":1}"#, r#"{"b":2}"#] {
        fixture.send(user, Request::put(&item, value)).assert_status(204);
    }
    let delete = with_header(Request::delete(&item), "kinfold-context", &first);
    fixture.send(user, delete).assert_status(204);
    let path = format!("{item}?siblings=true");
    let before = fixture.get(user, &path);
    fixture.switch_module("users", "json");

    wait_until("the module is compiled", || fixture.get(user, &path).status == 200);
    let after = fixture.get(user, &path);
    let values = Vec::from_iter(after.siblings().into_iter().map(|sibling| sibling.value));
    assert_eq!(values, [None, Some(br#"{"a":1}"#.to_vec()), Some(br#"{"b":2}"#.to_vec())]);
    assert_eq!(after.context_token(), before.context_token());
    assert_ne!(after.header("etag"), before.header("etag"), "the module decides the result");
}

#[test]
fn item_that_the_module_cannot_read_is_an_error() {
    let fixture = Fixture::start();
    let (admin, user) = (&fixture.admin, &fixture.user);
    let (item, scan) = (item_url("notes", "ada"), "/v1/tables/notes/items");
    fixture.create_table("notes", json!({"reconciler": "text"}));
    let changes = "/v1/tables/notes/changes";
    let cursor = fixture.get(user, changes).assert_status(200).json_body()["cursor"].take();
    fixture.remove_secret(&item);
    fixture.switch_module("notes", "json");
    wait_until("the module is compiled", || fixture.get(user, &item).status != 503);

    let module_message = "invalid JSON";
    let get = json!({"get": {"table": "notes", "partition_key": "ada"}});
    let operation = json!({"operation": {"table": "notes", "partition_key": "ada", "body": {}}});
    let batch = |entry| Request::post("/v1/batch", json!({"requests": [entry]}).to_string());
    for (request, status) in [
        (Request::get(&item), 500),
        (Request::get(format!("{item}?siblings=true")), 500),
        (Request::get(format!("{item}?view=conflicts")), 500),
        (Request::get(format!("{item}?explain=true")), 200),
        (Request::get(scan), 500),
        (Request::get(format!("{scan}?siblings=true")), 500),
        (Request::get(changes).query("cursor", cursor.as_str().expect("a cursor")), 500),
        (Request::post(format!("{item}/operations"), "{}"), 500),
        (batch(get), 409),
        (batch(operation), 409),
    ] {
        for (key, sees_message) in [(user, false), (admin, true)] {
            let reply = fixture.send(key, request.clone());
            let text = format!("{:?} {}", reply.headers, reply.text());
            assert!(!reveals_secret(&reply), "{text}");
            assert!(reply.status == status && text.contains("reconcile_failed"), "{text}");
            assert_eq!(text.contains(module_message), sees_message, "{text}");
        }
    }
    for path in ["/v1/reconcilers/json/logs", "/v1/reconcilers/json", "/v1/reconcilers"] {
        for (key, sees_message) in [(user, false), (admin, true)] {
            let text = fixture.get(key, path).assert_status(200).text();
            assert_eq!(text.contains(module_message), sees_message, "{path}: {text}");
        }
    }

    // The error names the item, and its remedies work.
    assert!(fixture.get(user, scan).text().contains(&item));
    fixture.get(user, &format!("{scan}?keys_only=true")).assert_status(200);
    assert!(reveals_secret(&fixture.get(admin, &format!("{item}?states=true"))));
    fixture.send(user, Request::delete(&item)).assert_status(204);
    fixture.get(user, scan).assert_status(200);
}

#[test]
fn siblings_of_a_data_type_need_its_module() {
    let fixture = Fixture::start();
    let (admin, item) = (&fixture.admin, item_url("notes", "ada"));
    let bytes = read_module("released/text.wasm");
    // A custom section makes the file differ from every built-in module.
    let bytes = [&bytes[..], b"\0\x04\x03own"].concat();
    let file = Digest::of(&bytes).to_string().replace("sha256:", "");
    let upload = Request::put("/v1/reconcilers/own", bytes);
    let upload = with_header(upload, "authorization", &format!("Bearer {admin}"));
    fixture.cluster.client(0).send(upload).assert_status(201);
    fixture.create_table("notes", json!({"reconciler": "own"}));
    fixture.remove_secret(&item);

    let node = &fixture.cluster.nodes[0];
    node.stop();
    fs::remove_file(node.data_dir().join(format!("modules/{file}.wasm"))).expect("remove module");
    node.start_and_wait();
    for path in [item.as_str(), "/v1/tables/notes/items"] {
        for query in ["", "?siblings=true"] {
            let reply = fixture.get(&fixture.user, &format!("{path}{query}"));
            assert!(reply.text().contains("states=true"), "{}", reply.text());
            reply.assert_error(503, "not_ready");
        }
        assert!(reveals_secret(&fixture.get(admin, &format!("{path}?states=true"))));
    }
}

#[test]
fn hashes_and_dry_runs_of_states_need_define() {
    let fixture = Fixture::start();
    let (admin, user) = (&fixture.admin, &fixture.user);
    let item = item_url("users", "ada");
    fixture.create_table("users", json!({"reconciler": "json"}));
    fixture.create_table("strict", json!({"reconciler": "json", "consistency": "strict"}));
    fixture.create_table("plain", json!({}));
    fixture.remove_secret(&item);
    for (key, has_define) in [(user, false), (admin, true)] {
        let explanation = fixture.get(key, &format!("{item}?explain=true")).json_body();
        assert_eq!(explanation["siblings"][0]["hash"].is_string(), has_define);
        for (table, is_allowed) in [("users", has_define), ("strict", has_define), ("plain", true)]
        {
            let path = format!("/v1/tables/{table}/dry-run");
            let reply = fixture.send(key, Request::post(path, r#"{"reconciler":"json"}"#));
            assert_eq!(reply.status == 403, !is_allowed, "{table}: {}", reply.text());
        }
    }
    let strict_item = format!("{}?states=true", item_url("strict", "ada"));
    fixture.get(admin, &strict_item).assert_error(400, "bad_request");
}

#[test]
fn backup_and_replication_routes_need_read_and_observe() {
    let fixture = Fixture::start();
    fixture.create_table("users", json!({"reconciler": "json"}));
    fixture.remove_secret(&item_url("users", "ada"));
    let (backup, _) = create_key(&fixture.cluster, "read,observe:*");
    let (application, _) = create_key(&fixture.cluster, "read,write:*");
    let (observer, _) = create_key(&fixture.cluster, "observe:*");
    let copies = "/v1/tables/users/copies";
    for route in ["copies", "records", "replication/items", "replication/history"] {
        let request = Request::post(format!("/v1/tables/users/{route}"), "");
        for key in [&application, &observer] {
            fixture.send(key, request.clone()).assert_error(403, "forbidden");
        }
        assert_ne!(fixture.send(&backup, request).status, 403, "{route}");
    }
    fixture.get(&application, copies).assert_error(403, "forbidden");
    fixture.cli(&backup, &["backup", "all.backup"]).assert_exit_code(0);
}

#[test]
fn replay_takes_states_and_rejects_rendered_siblings() {
    let fixture = Fixture::start();
    let (admin, user) = (&fixture.admin, &fixture.user);
    fixture.create_table("notes", json!({"reconciler": "text"}));
    fixture.remove_secret(&item_url("notes", "ada"));
    let module = prebuilt_module_path("text.wasm");
    let replay = |key: &str, source: &[&str]| {
        fixture.cli(key, &[&["reconciler", "replay", &module], source].concat())
    };
    let replay_saved = |flag: &str| {
        let saved = fixture.cli(admin, &["get", "notes", "ada", flag, "--json"]);
        let text = saved.assert_exit_code(0).text();
        fs::write(fixture.cluster.dir().join("saved.json"), text).expect("write file");
        replay(user, &["--from", "saved.json"])
    };
    let rejected = replay_saved("--siblings").assert_exit_code(2);
    assert!(rejected.stderr.contains("--states"), "{}", rejected.stderr);
    replay_saved("--states").assert_exit_code(0);
    replay(admin, &["notes", "ada"]).assert_exit_code(0);
    let denied = replay(user, &["notes", "ada"]);
    assert!(denied.stderr.contains("define:notes"), "{}", denied.stderr);
    let listed = fixture.cli(admin, &["list", "notes", "--states", "--json"]).assert_exit_code(0);
    assert_eq!(
        listed.json()["items"][0]["conflict"][0]["content_type"],
        "application/octet-stream"
    );
}
