//! Breaks a replication as an operator could, and then runs the commands that its messages name.

use super::*;
use crate::common::{CommandOutput, item_url, read_module, wait_for_response};
use crate::identity::copy_dir;

const ACCOUNTS: &str = "[tables.accounts]\nconsistency = \"strict\"\nhistory = \"1d\"\n";

/// Runs a command line, and repeats it while the cluster is unavailable.
#[track_caller]
fn run(site: &Cluster, line: &str) -> CommandOutput {
    eventually("the cluster is available", || {
        let output = site.nodes[0].cli(&Vec::from_iter(line.split(' ')));
        if output.code == Some(5) { Err(output.stderr) } else { Ok(output) }
    })
}

/// Returns the arguments of the last command that a message quotes.
#[track_caller]
fn advised_command(message: &str) -> &str {
    let (_, rest) = message.rsplit_once("`kinfold ").unwrap_or_else(|| panic!("{message}"));
    rest.split('`').next().expect("a command")
}

#[track_caller]
fn follow(destination: &Cluster, source: &Cluster, tables: &str) {
    let url = source.nodes[0].endpoint();
    run(destination, &format!("replication add dr --from {url} --table {tables}"))
        .assert_exit_code(0);
    wait_caught_up(destination.client(0), "dr");
}

/// Waits until the replication has failed, and returns its error.
#[track_caller]
fn wait_failed(site: &Cluster) -> String {
    let status = wait_for_status(site.client(0), "dr", |status| status["state"] == "failed");
    status["error"].as_str().expect("an error").to_owned()
}

#[track_caller]
fn write(site: &Cluster, value: &'static str) {
    wait_for_response(204, || site.client(0).put(&item_url("accounts", "a"), value));
}

fn read(site: &Cluster) -> String {
    wait_for_response(200, || site.client(0).get(&item_url("accounts", "a"))).text()
}

#[test]
fn standby_keeps_the_writes_that_its_source_lost_until_a_confirmed_resync() {
    let (east, west) = (start_site(1, 2, ACCOUNTS), start_site(1, 4, ""));
    let (data, snapshot) = (east.nodes[0].data_dir(), east.dir().join("snapshot"));
    write(&east, "old");
    east.nodes[0].stop();
    copy_dir(&data, &snapshot);
    east.restart(0);
    // The standby gets this write from its initial copy, and not from the history.
    write(&east, "undone");
    follow(&west, &east, "accounts");
    run(&west, "replication resync dr --yes").assert_stderr_contains("no standby table has failed");
    run(&west, "replication pause dr").assert_exit_code(0);
    east.nodes[0].stop();
    copy_dir(&snapshot, &data);
    east.restart(0);
    // The new timeline passes the standby's position before the standby sees it.
    (0..10).for_each(|_| write(&east, "new"));
    run(&west, "replication resume dr").assert_exit_code(0);

    let error = wait_failed(&west);
    assert!(run(&west, "cluster status").text().contains("the replication dr has failed"));
    run(&west, "replication promote dr").assert_stderr_contains("rolled back");
    run(&west, advised_command(&error)).assert_stderr_contains("add --yes");
    assert_eq!(read(&west), "undone");
    run(&west, &format!("backup {}", west.dir().join("saved").display())).assert_exit_code(0);
    run(&west, &format!("{} --yes", advised_command(&error))).assert_exit_code(0);
    wait_caught_up(west.client(0), "dr");
    assert!(run(&west, "replication promote dr").text().contains("no write was lost"));
    assert_eq!(read(&west), "new");
    wait_for_status(west.client(0), "dr", |status| status["state"] == "promoted");
}

#[test]
fn second_standby_fails_after_a_takeover_and_can_follow_either_site() {
    let [east, west, north] = [ACCOUNTS, "", ""].map(|tables| start_site(1, 2, tables));
    write(&east, "first");
    follow(&west, &east, "accounts");
    follow(&north, &east, "accounts");
    run(&west, "replication promote dr").assert_exit_code(0);
    write(&west, "west");
    for command in ["replication promote dr", "replication resync dr --yes"] {
        run(&north, command).assert_stderr_contains("has taken over");
    }
    run(&north, "replication verify dr").assert_code_only(7);
    east.client(0).put(&item_url("accounts", "a"), "").assert_error(409, "read_only");

    run(&east, advised_command(&wait_failed(&north))).assert_exit_code(0);
    write(&east, "east");
    wait_caught_up(north.client(0), "dr");
    assert_eq!(read(&north), "east");

    run(&north, "table delete accounts --yes").assert_exit_code(0);
    follow(&north, &west, "accounts");
    assert_eq!(read(&north), "west");
}

#[test]
fn settings_are_reported_and_copied_and_an_outdated_ttl_is_replaced() {
    let (east, west) = (start_site(1, 2, ACCOUNTS), start_site(1, 2, ""));
    follow(&west, &east, "accounts");
    let patch = |settings| {
        send_json(east.client(0), Method::PATCH, "/v1/tables/accounts", &settings)
            .assert_status(200)
    };
    let wait_for_differences = |expected: Value| {
        wait_for_status(west.client(0), "dr", |status| {
            status["tables"][0]["differences"] == expected
        })
    };
    let validator = read_module("test/accounts/validator.wasm");
    east.client(0).put("/v1/reconcilers/rules?timeout_ms=60000", validator).assert_status(201);
    patch(json!({
        "expire_after": "1h", "indexes": {"by": "/a"}, "history": "2d",
        "json_schema": {"type": "object"}, "validator": "rules",
    }));
    let report = run(&west, "replication verify dr").assert_code_only(7).text();
    wait_for_differences(json!(["expire_after", "indexes", "history", "json_schema", "validator"]));
    run(&west, advised_command(&report)).assert_exit_code(0);
    run(&west, "replication verify dr").assert_exit_code(0);

    patch(json!({"expire_after": null}));
    wait_for_differences(json!(["expire_after"]));
    let expected = east.client(0).get("/v1/tables/accounts").json_body();
    east.nodes[0].kill9();
    west.nodes[0].kill9();
    west.restart(0);
    run(&west, "replication promote dr --force").assert_stderr_contains("now has the source's TTL");
    assert_eq!(west.client(0).get("/v1/tables/accounts").json_body(), expected);
}

#[test]
fn restored_table_replaces_the_other_site_and_keeps_its_replicas() {
    let settings = "n = 1\nreconciler = \"lww\"\nchanges = \"1d\"\n";
    let east =
        start_site(1, 2, &format!("[tables.accounts]\n{settings}[tables.notes]\n{settings}"));
    let west = start_site(3, 4, "");
    let n = || west.client(0).get("/v1/tables/accounts").json_body()["n"].take();
    write(&east, "kept");
    east.client(0).put(&item_url("notes", "a"), "1").assert_status(204);
    follow(&west, &east, "accounts,notes");
    follow(&east, &west, "accounts,notes");
    assert_eq!(n(), 3);
    let backup = east.dir().join("saved");
    run(&east, &format!("backup {}", backup.display())).assert_exit_code(0);
    run(&east, "delete accounts a").assert_exit_code(0);
    wait_caught_up(west.client(0), "dr");

    run(&east, "table delete accounts --yes").assert_exit_code(0);
    let report = run(&west, "--json replication verify dr").assert_code_only(7).json();
    assert!(report["tables"][0]["problems"].to_string().contains("not compared"), "{report}");
    assert_eq!(report["tables"][1]["items"], 1);

    run(&east, &format!("restore {} --table accounts --as accounts", backup.display()))
        .assert_exit_code(0);
    let add = format!("replication add dr --from {} --table accounts", west.nodes[0].endpoint());
    run(&east, &add).assert_stderr_contains("would undo a restore");
    run(&west, &format!("{} --yes", advised_command(&wait_failed(&west)))).assert_exit_code(0);
    wait_caught_up(west.client(0), "dr");
    follow(&east, &west, "accounts,notes");
    assert_eq!([read(&east), read(&west)], ["kept", "kept"]);
    assert_eq!(n(), 3);
}
