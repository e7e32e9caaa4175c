//! Tests that an export of each type of native table reads the same after an import, and the cases in
//! which `kinfold export` and `kinfold import` refuse. `tests/dynamodb/test_import_export.py` covers
//! DynamoDB tables.

use std::fs;

use kinfold_client::Request;
use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, CommandOutput, ResponseExt, SharedCluster, cli_command,
    item_url, output_of, read_module, retry_server_errors,
};

const JSON: &str = "application/json";
const EXPIRY: &str = "2099-01-31T12:00:00Z";

/// A request that creates an item.
#[derive(Clone)]
enum Content {
    Put(Vec<u8>, &'static str),
    Operation(Vec<u8>),
}

fn put(value: Value) -> Content {
    Content::Put(value.to_string().into(), JSON)
}

fn text(value: &str) -> Content {
    Content::Put(value.into(), "text/plain")
}

fn operation(body: Value) -> Content {
    Content::Operation(body.to_string().into())
}

/// Returns the Yjs update in which `client` inserts `text` into the root `t`.
fn yjs_insertion(client: u8, text: &str) -> Content {
    let length = u8::try_from(text.len()).unwrap();
    Content::Operation([&[1, 1, client, 0, 4, 1, 1, b't', length], text.as_bytes(), &[0]].concat())
}

/// The cluster of this file's tests, each of which uses its own tables, and a working directory.
struct Fixture {
    cluster: ClusterHandle,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        static CLUSTER: SharedCluster = SharedCluster::new();
        let cluster = CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml("")));
        Fixture { cluster, dir: tempfile::tempdir().unwrap() }
    }

    fn create_table(&self, name: &str, settings: &Value) {
        let path = format!("/v1/tables/{name}?timeout_ms=60000");
        self.cluster.client(0).put(&path, settings.to_string()).assert_status(201);
    }

    /// Runs a command whose arguments are separated by spaces.
    fn run(&self, command: &str) -> CommandOutput {
        let arguments = Vec::from_iter(command.split(' '));
        let mut command = cli_command(&self.cluster.nodes[0].endpoint(), &arguments);
        output_of(command.current_dir(self.dir.path()))
    }

    fn write_file(&self, name: &str, content: &str) {
        fs::write(self.dir.path().join(name), content).unwrap();
    }

    #[track_caller]
    fn write(&self, item: &str, content: &Content, expires: &str) {
        let request = match content.clone() {
            Content::Put(value, media_type) => {
                with_header(Request::put(item, value), "content-type", media_type)
            }
            Content::Operation(body) => Request::post(format!("{item}/operations"), body),
        };
        let key = kinfold_base::clock::SeededRng::from_system().next_u64().to_string();
        let request = with_header(request.query("expires", expires), "idempotency-key", &key);
        let reply = retry_server_errors(|| self.cluster.client(0).send(request.clone()));
        assert!(reply.status.is_success(), "{item}: {}", reply.text());
    }

    /// Returns the value, media type and expiry time of an item, which must have no unmerged siblings.
    #[track_caller]
    fn read(&self, item: &str) -> (String, [Option<String>; 2]) {
        let reply = retry_server_errors(|| self.cluster.client(1).get(item)).assert_status(200);
        let header = |name| Some(reply.headers.get(name)?.to_str().unwrap().to_owned());
        (reply.body.escape_ascii().to_string(), ["content-type", "kinfold-expires"].map(header))
    }
}

/// Exports items with `contents`, and imports them twice each into an empty table and into one in which
/// every item has another's content and TTL. Does so with and without sort keys and a default TTL.
fn assert_round_trip(name: &str, settings: Value, contents: &[Content]) {
    let fixture = Fixture::new();
    for has_sort_keys in [false, true] {
        let mut settings = settings.clone();
        if has_sort_keys {
            (settings["sort_keys"], settings["expire_after"]) = (json!(true), json!("1d"));
        }
        let [source, empty, full] =
            ["source", "empty", "full"].map(|role| format!("{name}-{role}-{has_sort_keys}"));
        let item = |table: &str, index: usize| {
            // The first key is not UTF-8.
            let key = if index == 0 { "%FF".to_owned() } else { index.to_string() };
            format!("/v1/tables/{table}/items/{}{key}", if has_sort_keys { "p/" } else { "" })
        };
        for table in [&source, &empty, &full] {
            fixture.create_table(table, &settings);
        }
        for (index, content) in contents.iter().enumerate() {
            let other = &contents[(index + 1) % contents.len()];
            fixture.write(&item(&source, index), content, [EXPIRY, "never"][index % 2]);
            fixture.write(&item(&full, index), other, ["never", "1h"][index % 2]);
        }
        fixture.run(&format!("export {source} {source}.ndjson")).assert_exit_code(0);
        for table in [&empty, &empty, &full, &full] {
            let import = fixture.run(&format!("import {table} {source}.ndjson --json"));
            let report = import.assert_exit_code(0).json();
            assert_eq!(
                (&report["items"], &report["warnings"]),
                (&json!(contents.len()), &json!([]))
            );
            for index in 0..contents.len() {
                let (copy, original) = (item(table, index), item(&source, index));
                assert_eq!(fixture.read(&copy), fixture.read(&original), "{copy}");
            }
        }
    }
}

/// Checks the round trip of a module in an eventual and in a strict table.
fn assert_round_trips(reconciler: &str, contents: &[Content]) {
    for consistency in ["eventual", "strict"] {
        let settings = json!({"reconciler": reconciler, "consistency": consistency});
        assert_round_trip(&format!("{reconciler}-{consistency}"), settings, contents);
    }
}

fn plain_values() -> [Content; 5] {
    [
        Content::Put(vec![0, 255, 10], "image/png"),
        text("two\nlines"),
        text(""),
        Content::Put(br#"{"p":1e-200,"n":1.10000000000000000001}"#.into(), JSON),
        put(Value::Null),
    ]
}

#[test]
fn plain_values_survive_a_round_trip() {
    assert_round_trips("none", &plain_values());
}

#[test]
fn merged_values_survive_a_round_trip() {
    assert_round_trip("lww", json!({"reconciler": "lww"}), &plain_values());
    let carts = [put(json!({"apple": 1})), put(json!({"apple": 5, "fig": 2})), put(json!({}))];
    assert_round_trip("union", json!({"reconciler": "cart-union"}), &carts);
}

#[test]
fn documents_survive_a_round_trip() {
    let documents = [
        put(json!({"name": "Ada", "coins": 5, "best": 1, "tags": [{"id": 1}, "a"], "none": null})),
        put(json!({"old": true, "coins": 7, "best": 9, "tags": ["b", {"id": 1, "x": 2}]})),
        put(json!({})),
    ];
    for consistency in ["eventual", "strict"] {
        let options = json!({"fields": {"/coins": "sum", "/best": "max"}});
        let settings = json!({"reconciler": "json", "reconciler_options": options, "consistency": consistency});
        assert_round_trip(&format!("json-{consistency}"), settings, &documents);
    }
}

#[test]
fn texts_survive_a_round_trip() {
    let texts = ["Feed the cat.\r\n", "Feed \"the\" 🐕 twice", ""];
    assert_round_trips("text", &texts.map(|text| operation(json!({"insert": text}))));
}

#[test]
fn lists_survive_a_round_trip() {
    let lists = [json!(["a", {"id": 1, "x": 1}, "a"]), json!([{"id": 1, "y": 2}, "b"]), json!([])];
    assert_round_trips("list", &lists.map(|list| operation(json!({"insert_all": list}))));
}

#[test]
fn carts_survive_a_round_trip() {
    let carts = [
        json!({"add": "apple", "quantity": 2}),
        json!([{"add": "apple", "quantity": 5}, {"add": "fig"}]),
        json!({"remove": "apple"}),
        // With the `clear`, these are more than one request can have.
        (0..1_000).map(|number| json!({"add": number.to_string()})).collect(),
    ];
    assert_round_trips("or-cart", &carts.map(operation));
}

#[test]
fn sets_survive_a_round_trip() {
    let sets = [
        json!({"add_all": [1.5, "a", [2]]}),
        json!({"add_all": ["a", null]}),
        json!({"remove": 1}),
    ];
    assert_round_trips("or-set", &sets.map(operation));
}

#[test]
fn maps_survive_a_round_trip() {
    let maps = [
        json!({"set": {"a": 1, "b": null}}),
        json!({"set": {"a": 2, "c": []}}),
        json!({"unset": ["a"]}),
    ];
    assert_round_trips("lww-map", &maps.map(operation));
}

#[test]
fn counters_survive_a_round_trip() {
    let counters = [-3, (1_i64 << 53) + 1, 0].map(|total| operation(json!({"add": total})));
    assert_round_trips("pn-counter", &counters);
    let settings = json!({"reconciler": "counter", "consistency": "strict"});
    assert_round_trip("counter", settings, &counters);
}

#[test]
fn yjs_documents_survive_a_round_trip() {
    let documents = [yjs_insertion(1, "one"), yjs_insertion(2, "other"), yjs_insertion(2, "clash")];
    assert_round_trip("yjs", json!({"reconciler": "yjs"}), &documents);
}

#[test]
fn invalid_yjs_record_leaves_the_document() {
    let (fixture, item) = (Fixture::new(), item_url("rooms", "a"));
    fixture.create_table("rooms", &json!({"reconciler": "yjs"}));
    fixture.write(&item, &yjs_insertion(1, "one"), "never");
    let before = fixture.read(&item);
    fixture.write_file("in.ndjson", r#"{"partition_key":"a","value_base64":"////"}"#);
    fixture.run("import rooms in.ndjson").assert_fails(1, "the item a was rejected");
    assert_eq!(fixture.read(&item), before);
}

#[test]
fn import_replaces_siblings_and_deletions() {
    let fixture = Fixture::new();
    fixture.create_table("siblings", &json!({}));
    let [disputed, deleted] = ["a", "b"].map(|key| item_url("siblings", key));
    for (item, value) in [(&disputed, "one"), (&disputed, "other"), (&deleted, "gone")] {
        fixture.write(item, &text(value), "never");
    }
    fixture.cluster.client(0).delete(&deleted).assert_status(204);
    fixture.run("export siblings -").assert_fails(2, r#"the item "a": it has unresolved siblings"#);
    fixture.write_file("in.csv", "id\na\nb\n");
    fixture.run("import siblings in.csv --partition-key id").assert_exit_code(0);
    for item in [disputed, deleted] {
        assert_eq!(fixture.cluster.client(0).siblings(&item).len(), 1, "{item}");
    }
}

#[test]
fn duplicate_records_need_a_flag_and_are_not_mixed() {
    let fixture = Fixture::new();
    let record = |value| format!(r#"{{"partition_key":"k","value":{value}}}"#);
    fixture.write_file("in.ndjson", &[r#"{"a":1,"b":2}"#, r#"{"a":3}"#].map(record).join("\n"));
    for reconciler in ["none", "cart-union", "json", "or-cart", "lww-map"] {
        let table = format!("twice-{reconciler}");
        let (command, item) = (format!("import {table} in.ndjson"), item_url(&table, "k"));
        fixture.create_table(&table, &json!({"reconciler": reconciler}));
        fixture.run(&command).assert_fails(2, "duplicate key");
        fixture.cluster.client(0).get(&item).assert_status(404);
        fixture.run(&format!("{command} --allow-loss")).assert_exit_code(0);
        assert_eq!(fixture.cluster.client(0).get_text(&item), r#"{"a":3}"#, "{table}");
    }
}

#[test]
fn field_that_cannot_move_backwards_stops_the_import() {
    let fixture = Fixture::new();
    fixture.write_file("in.ndjson", r#"{"partition_key":"k","value":{"state":"placed"}}"#);
    for consistency in ["eventual", "strict"] {
        let (table, options) = (
            format!("orders-{consistency}"),
            json!({"fields": {"/state": {"order": ["placed", "paid"]}}}),
        );
        let settings = json!({"reconciler": "json", "reconciler_options": options, "consistency": consistency});
        fixture.create_table(&table, &settings);
        fixture.write(&item_url(&table, "k"), &put(json!({"state": "paid"})), "never");
        let command = format!("import {table} in.ndjson");
        fixture.run(&command).assert_fails(4, "the item k differs from its record");
        let import = fixture.run(&format!("{command} --allow-loss"));
        import.assert_exit_code(0).assert_stderr_contains("not_changed");
    }
}

#[test]
fn custom_data_type_needs_a_backup() {
    let fixture = Fixture::new();
    // A custom section makes the file differ from every built-in module.
    let module = [&read_module("released/or-set.wasm")[..], b"\0\x04\x03own"].concat();
    fixture
        .cluster
        .client(0)
        .put("/v1/reconcilers/own?timeout_ms=60000", module)
        .assert_status(201);
    fixture.create_table("bits", &json!({"reconciler": "own"}));
    fixture.run("export bits out.ndjson").assert_fails(2, "`kinfold backup`");
    fixture.run("export bits out.ndjson --allow-loss").assert_exit_code(0);
    fixture.run("import bits out.ndjson --allow-loss").assert_fails(2, "`kinfold backup`");
}

#[test]
fn values_of_a_custom_reconciler_survive_a_round_trip() {
    let fixture = Fixture::new();
    let module = [&read_module("released/cart-union.wasm")[..], b"\0\x04\x03own"].concat();
    fixture
        .cluster
        .client(0)
        .put("/v1/reconcilers/merge?timeout_ms=60000", module)
        .assert_status(201);
    let carts = [put(json!({"apple": 1})), put(json!({"fig": 2}))];
    assert_round_trip("merge", json!({"reconciler": "merge"}), &carts);
}

#[test]
fn export_with_key_fields_drops_neither_keys_nor_expiry_times() {
    let fixture = Fixture::new();
    for table in ["readings", "readings-copy"] {
        fixture.create_table(table, &json!({"sort_keys": true}));
    }
    let value = Content::Put(br#"{"p":1e-200,"q":[-1e999],"sky":"clear"}"#.into(), JSON);
    fixture.write("/v1/tables/readings/items/roof/may", &value, EXPIRY);
    let export = |flags| fixture.run(&format!("export readings out.csv --partition-key id{flags}"));
    export("").assert_fails(2, "--sort-key");
    export(" --sort-key sky").assert_fails(2, r#"the item "roof"/"may": its field "sky""#);
    export(" --sort-key day").assert_fails(2, "would drop its expiry time");
    export(" --sort-key day --allow-loss --format dynamodb")
        .assert_fails(2, r#""roof"/"may": 1e-200 is not a DynamoDB number"#);
    export(" --sort-key day --allow-loss").assert_exit_code(0);
    let csv = fs::read_to_string(fixture.dir.path().join("out.csv")).unwrap();
    assert_eq!(csv, "day,id,p,q,sky\nmay,roof,1e-200,[-1e999],clear\n");

    let import = "import readings-copy out.csv --partition-key id --sort-key day --infer-types";
    fixture.run(import).assert_exit_code(0);
    assert_eq!(
        fixture.cluster.client(0).get_text("/v1/tables/readings-copy/items/roof/may"),
        r#"{"day":"may","id":"roof","p":1e-200,"q":[-1e999],"sky":"clear"}"#
    );
}

#[test]
fn export_resumes_only_on_request() {
    let fixture = Fixture::new();
    fixture.create_table("users", &json!({}));
    fixture
        .write_file("in.csv", &(0..1_500).fold("id".to_owned(), |csv, id| format!("{csv}\n{id}")));
    fixture.run("import users in.csv --partition-key id").assert_exit_code(0);
    let complete = fixture.run("export users - --json").assert_exit_code(0).text();
    assert_eq!((complete.lines().count(), fixture.dir.path().join("-").exists()), (1_500, false));

    // A sibling of the last item stops the export after its first page.
    let (others, last) = complete.trim_end().rsplit_once('\n').unwrap();
    let last: Value = serde_json::from_str(last).unwrap();
    let last = item_url("users", last["partition_key"].as_str().unwrap());
    fixture.write(&last, &text("sibling"), "never");
    fixture.run("export users out.ndjson").assert_fails(2, "unresolved siblings");
    fixture.cluster.client(0).delete(&last).assert_status(204);
    fixture.run("export users out.ndjson").assert_fails(2, "--resume");
    fixture.run("import users out.ndjson").assert_fails(2, "unfinished export");
    let resumed = fixture.run("export users out.ndjson --resume").assert_exit_code(0).text();
    assert!(resumed.ends_with("of them by an earlier run\n"), "{resumed}");
    let file = fs::read_to_string(fixture.dir.path().join("out.ndjson")).unwrap();
    assert_eq!(file.trim_end(), others);
    fixture.run("export users out.ndjson --resume").assert_fails(2, "is no unfinished export");
}

#[test]
fn negative_numbers_are_keys_and_values() {
    let fixture = Fixture::new();
    fixture.create_table("depths", &json!({"sort_keys": true}));
    fixture.run("put depths -1 -2 -12.5 --expires 1h").assert_exit_code(0);
    assert_eq!(fixture.run("get depths -1 -2").assert_exit_code(0).text(), "-12.5");
    let page = fixture.run("list depths -1 --start -2 --json").assert_exit_code(0).json();
    assert_eq!(page["items"][0]["sort_key"], "-2");
    fixture.run("delete depths -1 -2").assert_exit_code(0);
}
