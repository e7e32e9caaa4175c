//! Tests that replacing a module in use first triggers a dry run on the stored items.

use serde_json::{Value, json};

use super::{read_module, shared_cluster, wait_for_replication, write_siblings};
use crate::common::{
    Cluster, Request, ResponseExt, item_url, prebuilt_module_path, wait_for_response,
};

fn upload_module(cluster: &Cluster, name: &str, query: &str, module: &str) -> crate::common::Reply {
    let request = Request::put(format!("/v1/reconcilers/{name}{query}"), read_module(module));
    let request = request.content_type("application/wasm").expect("a header");
    cluster.client(0).send(request)
}

fn create_table(cluster: &Cluster, name: &str, reconciler: &str) {
    let definition = json!({ "reconciler": reconciler }).to_string();
    let path = format!("/v1/tables/{name}");
    cluster.client(0).put(&path, definition).assert_status(201);
    for node in &cluster.nodes {
        wait_for_response(200, || node.http().get(&path));
    }
}

fn current_digest(cluster: &Cluster, name: &str) -> Value {
    let path = format!("/v1/reconcilers/{name}");
    cluster.client(0).get(&path).assert_status(200).json_body()["digest"].clone()
}

#[test]
fn module_update_that_changes_reads_requires_confirmation() {
    let cluster = shared_cluster();
    upload_module(&cluster, "mine", "", "cart-union.wasm").assert_status(201);
    create_table(&cluster, "changing", "mine");
    let sibling_values = [r#"{"apple":1}"#, r#"{"pear":1}"#];
    write_siblings(&cluster, "changing", "bob", &sibling_values);
    wait_for_replication(&cluster, "changing", &["bob".to_owned()], 2);
    let original_digest = current_digest(&cluster, "mine");
    let read =
        || cluster.client(1).get(&item_url("changing", "bob")).assert_status(200).json_body();
    assert_eq!(read(), json!({"apple": 1, "pear": 1}));

    let rejection = upload_module(&cluster, "mine", "", "lww.wasm");
    let response = rejection.json_body();
    let detail = rejection.assert_error(409, "needs_confirm");
    assert!(detail.contains("?confirm=mine"), "{detail}");
    let dry_run_report = &response["trials"][0];
    assert_eq!(
        (&dry_run_report["table"], &dry_run_report["different"]),
        (&json!("changing"), &json!(1))
    );
    let difference = &dry_run_report["differences"][0];
    assert_eq!(difference["present"]["value"], json!({"apple": 1, "pear": 1}));
    assert_eq!(difference["candidate"]["value"], json!({"pear": 1}));
    assert_eq!(
        (current_digest(&cluster, "mine"), read()),
        (original_digest.clone(), json!({"apple": 1, "pear": 1}))
    );

    // Changing a table's reconciler and rolling back a module also require confirmation.
    let path = "/v1/tables/changing";
    for reconciler in ["lww", "none"] {
        let patch = Request::new(hyper::Method::PATCH, path)
            .body(json!({ "reconciler": reconciler }).to_string())
            .content_type("application/json");
        cluster.client(0).send(patch.expect("a header")).assert_error(409, "needs_confirm");
    }
    upload_module(&cluster, "mine", "?confirm=mine", "lww.wasm").assert_status(201);
    assert_ne!(current_digest(&cluster, "mine"), original_digest);
    cluster
        .client(0)
        .post("/v1/reconcilers/mine/rollback", "{}")
        .assert_error(409, "needs_confirm");
    cluster.client(0).post("/v1/reconcilers/mine/rollback?confirm=mine", "{}").assert_status(200);
    assert_eq!(current_digest(&cluster, "mine"), original_digest);
    // An upload that changes no results needs no confirmation.
    upload_module(&cluster, "mine", "", "cart-union.wasm").assert_status(200);
}

#[test]
fn changes_report_their_coverage_and_warn_if_it_is_incomplete() {
    let cluster = shared_cluster();
    let client = cluster.client(0);
    upload_module(&cluster, "tenants", "", "cart-union.wasm").assert_status(201);
    let definition = json!({"reconciler": "tenants", "n": 1, "sort_keys": true});
    for table in ["idle", "busy"] {
        client.put(&format!("/v1/tables/{table}"), definition.to_string()).assert_status(201);
    }
    let write_items = |keys: std::ops::Range<u32>| {
        for key in keys {
            client
                .put(&format!("/v1/tables/busy/items/cart/{key}"), r#"{"fig":1}"#)
                .assert_status(204);
        }
    };
    write_items(0..3);
    let response =
        upload_module(&cluster, "tenants", "", "lww.wasm").assert_status(201).json_body();
    assert_eq!(
        response["coverage"]["text"],
        "stored items tested: 3; tables tested in full: 2 of 2"
    );
    assert_eq!((&response["coverage"]["complete"], response.get("warnings")), (&json!(true), None));

    // A sample takes 64 conflict-free items from a page.
    write_items(3..65);
    let response =
        client.post("/v1/reconcilers/tenants/rollback", "{}").assert_status(200).json_body();
    assert_eq!(response["coverage"]["incomplete_tables"], json!(["busy"]));
    for command in [
        &["reconciler", "push", &prebuilt_module_path("lww.wasm"), "--name", "tenants"][..],
        &["reconciler", "rollback", "tenants"],
        &["table", "set", "busy", "--reconciler", "lww"],
    ] {
        let output = cluster.nodes[0].cli(command);
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        for text in ["stored items tested: ", "warning: the check of stored items was incomplete"] {
            assert!(output.stderr.contains(text), "{command:?}: {}", output.stderr);
        }
    }
}

#[test]
fn states_stay_readable_across_module_versions() {
    let cluster = shared_cluster();
    upload_module(&cluster, "bag", "", "or-cart.wasm").assert_status(201);
    create_table(&cluster, "bags", "bag");
    let apply_operation = |key: &str, operation: Value| {
        let path = format!("{}/operations", item_url("bags", key));
        cluster.client(0).post(&path, operation.to_string())
    };
    apply_operation("old", json!({"add": "fig"})).assert_status(200);
    wait_for_replication(&cluster, "bags", &["old".to_owned()], 1);
    // Replace the module with a different data type, which cannot read the existing state.
    upload_module(&cluster, "bag", "", "pn-counter.wasm").assert_error(409, "needs_confirm");
    upload_module(&cluster, "bag", "?confirm=bag", "pn-counter.wasm").assert_status(201);
    apply_operation("new", json!({"add": 3})).assert_status(200);
    assert_eq!(
        apply_operation("old", json!({"add": "fig"})).assert_status(200).json_body(),
        json!({"fig": 2})
    );
    for node in &cluster.nodes {
        let read =
            |key: &str| node.http().get(&item_url("bags", key)).assert_status(200).json_body();
        assert_eq!((read("old"), read("new")), (json!({"fig": 2}), json!(3)));
    }
    // Reads still work, but the module's health status must list the items that the new module
    // version cannot read.
    let health =
        cluster.client(0).get("/v1/reconcilers/bag").assert_status(200).json_body()["health"]
            .clone();
    assert_eq!(health["regressed_items"], 1, "{health}");
    assert_eq!(health["last_regression"]["item"], item_url("bags", "old"));
    let metrics = cluster.client(0).get_text("/metrics");
    assert!(metrics.contains("kinfold_reconciler_regressed_items{name=\"bag\"} 1"), "{metrics}");
    let failures = cluster.nodes[2].cli(&["reconciler", "failures", "bag"]);
    assert_eq!(failures.code, Some(7), "{}", failures.stderr);
    assert!(
        failures.text().contains("old") && !failures.text().contains("new"),
        "{}",
        failures.text()
    );
    let listing = cluster.nodes[0].cli(&["reconciler", "list"]).text();
    assert!(listing.contains("REJECTS 1 items"), "{listing}");

    cluster.client(0).post("/v1/reconcilers/bag/rollback?confirm=bag", "{}").assert_status(200);
    for node in &cluster.nodes {
        let read =
            |key: &str| node.http().get(&item_url("bags", key)).assert_status(200).json_body();
        assert_eq!((read("old"), read("new")), (json!({"fig": 2}), json!(3)));
    }
}

#[test]
fn replay_command_merges_stored_siblings_locally() {
    let cluster = shared_cluster();
    create_table(&cluster, "desks", "cart-union");
    write_siblings(&cluster, "desks", "desk", &[r#"{"apple":1}"#, r#"{"pear":1}"#]);
    wait_for_replication(&cluster, "desks", &["desk".to_owned()], 2);
    let file = &prebuilt_module_path("cart-union.wasm");
    let node = &cluster.nodes[0];
    let replay_output = node.cli(&["reconciler", "replay", file, "desks", "desk"]);
    assert_eq!(replay_output.code, Some(0), "{}", replay_output.stderr);
    assert!(replay_output.text().contains(r#"{"apple":1,"pear":1}"#), "{}", replay_output.text());
    let unlawful_module_path = &prebuilt_module_path("test/mistakes/first_wins.wasm");
    let replay_output = node.cli(&["reconciler", "replay", unlawful_module_path, "desks", "desk"]);
    assert_eq!(replay_output.code, Some(1), "{}", replay_output.text());
    assert!(replay_output.text().contains("not order-free"), "{}", replay_output.text());
}

#[test]
fn law_check_uses_the_values_of_tables_before_it_gives_up() {
    const UNSAMPLED: &str = "test/accounts/unsampled.wasm";
    let cluster = shared_cluster();
    let laws = |reply: crate::common::Reply| reply.assert_status(201).json_body()["laws"].clone();
    let unchecked = laws(upload_module(&cluster, "first", "", UNSAMPLED));
    assert_eq!(unchecked["verdict"], "unchecked");
    assert!(unchecked["notes"].to_string().contains("expected an IBAN"), "{unchecked}");

    upload_module(&cluster, "iban", "", "test/c-bitmap.wasm").assert_status(201);
    let checked = current_digest(&cluster, "iban");
    create_table(&cluster, "payees", "iban");
    let assert_rejected = |status, code: &str, text: &str| {
        let reply = upload_module(&cluster, "iban", "", UNSAMPLED).assert_status(status);
        assert_eq!(reply.json_body()["code"], code);
        assert!(reply.text().contains(text), "{}", reply.text());
        assert_eq!(current_digest(&cluster, "iban"), checked);
    };
    assert_rejected(409, "needs_confirm", "`samples`");
    let report = cluster.client(0).post("/v1/tables/payees/dry-run", read_module(UNSAMPLED));
    let rejection = report.assert_status(200).json_body()["rejection"].to_string();
    assert!(rejection.contains("would replace a checked one"), "{rejection}");

    let set_schema = |schema: Value| {
        let settings = json!({"json_schema": schema}).to_string();
        let request = Request::new(hyper::Method::PATCH, "/v1/tables/payees").body(settings);
        cluster.client(0).send(request).assert_status(200);
    };
    set_schema(json!({"type": "string", "pattern": "^IBAN\\d{4}$"}));
    assert_rejected(422, "law_violated", "not order-free");
    set_schema(Value::Null);
    write_siblings(&cluster, "payees", "ada", &[r#""IBAN 7300""#]);
    wait_for_replication(&cluster, "payees", &["ada".to_owned()], 1);
    assert_rejected(422, "law_violated", "not order-free");

    let laws = laws(upload_module(&cluster, "iban", "?accept=unlawful&confirm=iban", UNSAMPLED));
    assert_eq!(laws["verdict"], "unlawful");
    assert!(!laws.to_string().contains("IBAN"), "the catalog must not quote a stored value");
}

#[test]
fn law_check_uses_real_tables_and_keys_at_first_use_upload_dry_run_and_replay() {
    const BY_KEY: &str = "test/accounts/by_key.wasm";
    let cluster = shared_cluster();
    let (client, node) = (cluster.client(0), &cluster.nodes[0]);
    upload_module(&cluster, "by-key", "", BY_KEY).assert_status(201);
    let detail = client.put("/v1/tables/totals", r#"{"reconciler":"by-key"}"#);
    assert!(detail.assert_error(422, "law_violated").contains("table totals"));
    client.get("/v1/tables/totals").assert_status(404);

    upload_module(&cluster, "statistics", "", "cart-union.wasm").assert_status(201);
    create_table(&cluster, "stats", "statistics");
    let keys = ["peak:1", "peak:2", "total:1"].map(str::to_owned);
    keys.iter().for_each(|key| write_siblings(&cluster, "stats", key, &["5", "7"]));
    wait_for_replication(&cluster, "stats", &keys, 2);
    let detail = upload_module(&cluster, "statistics", "?confirm=statistics", BY_KEY);
    assert!(detail.assert_error(422, "law_violated").contains("total:1"));
    let output = node.cli(&["table", "set", "stats", "--reconciler", "by-key", "--yes"]);
    assert!(output.assert_exit_code(1).text().contains("not idempotent"));

    // Without a content type, as curl sends it.
    for candidate in [read_module(BY_KEY), br#"{"reconciler":"by-key"}"#.to_vec()] {
        let report = client.post("/v1/tables/stats/dry-run", candidate).assert_status(200);
        assert_eq!(report.json_body()["candidate"]["laws"]["verdict"], "unlawful");
    }
    let replay = |key| {
        let file = prebuilt_module_path(BY_KEY);
        node.cli(&["reconciler", "replay", &file, "stats", key, "--json"]).json()["value"].clone()
    };
    assert_eq!([replay("peak:1"), replay("total:1")], ["7", "12"]);
}

#[test]
fn two_names_of_one_file_have_their_own_health() {
    let cluster = shared_cluster();
    for name in ["live", "staging"] {
        upload_module(&cluster, name, "", "cart-union.wasm").assert_status(201);
        create_table(&cluster, name, name);
    }
    write_siblings(&cluster, "staging", "ada", &[r#"{"fig":1}"#, r#""no cart""#]);
    wait_for_response(300, || cluster.client(0).get(&item_url("staging", "ada")));
    let health = |name: &str| {
        let module = cluster.client(0).get(&format!("/v1/reconcilers/{name}")).json_body();
        ["failing_items", "failures"].map(|field| module["health"][field] != 0)
    };
    assert_eq!((health("staging"), health("live")), ([true; 2], [false; 2]));
}

#[test]
fn common_curl_commands_work_or_get_a_hint() {
    let cluster = shared_cluster();
    let (client, mut text) = (cluster.client(0), read_module("lww.wasm"));
    text.retain(|byte| !b"\0\r\n".contains(byte));
    let upload = client.put("/v1/reconcilers/curled", text.clone());
    for reply in [upload, client.post("/v1/tables/wild/dry-run", text)] {
        assert!(reply.assert_error(422, "invalid_module").contains("--data-binary"));
    }
    for module in ["lww.wasm", "cart-union.wasm"] {
        upload_module(&cluster, "curled", "", module).assert_status(201);
    }
    let reply = client.post("/v1/reconcilers/curled/rollback", "").assert_status(200);
    assert_eq!(reply.json_body()["rolled_back"]["changed"], true);
}

#[test]
fn unlawful_module_merges_on_write_only_with_explicit_fold_above() {
    let cluster = shared_cluster();
    upload_module(&cluster, "first-wins", "?accept=unlawful", "test/mistakes/first_wins.wasm")
        .assert_status(201);
    for (table, fold_above, status) in [("folded", json!(2), 204), ("unfolded", Value::Null, 409)] {
        let settings = json!({"reconciler": "first-wins", "n": 1, "max_siblings": 4, "fold_above": fold_above});
        let path = format!("/v1/tables/{table}");
        cluster.client(0).put(&path, settings.to_string()).assert_status(201);
        for node in &cluster.nodes {
            wait_for_response(200, || node.http().get(&path));
        }
        write_siblings(&cluster, table, "key", &["1", "2", "3", "4"]);
        cluster.client(0).put(&item_url(table, "key"), "5").assert_status(status);
    }
}
