//! Backups, restores and copies of replicated tables, and the versions that they issue.

use super::*;
use crate::common::{item_url, item_version, retry_server_errors};

const STRICT_TABLES: &str = "[tables.checking]\nconsistency = 'strict'\nhistory = '1h'\nchanges = '1h'\n\
                             [tables.savings]\nconsistency = 'strict'\nhistory = '1h'\n";
const TABLES: [&str; 2] = ["checking", "savings"];
const ACCOUNTS: usize = 4;

/// Runs a command whose arguments contain no spaces, and checks its exit code and standard error.
#[track_caller]
fn assert_command(site: &Cluster, command: &str, code: i32, stderr: &str) {
    let arguments: Vec<&str> = command.split(' ').collect();
    site.nodes[0].cli(&arguments).assert_code_only(code).assert_stderr_contains(stderr);
}

#[track_caller]
fn run(site: &Cluster, command: &str) {
    assert_command(site, command, 0, "");
}

/// Writes an item, and returns its version.
fn put(site: &Cluster, table: &str, key: &str) -> u64 {
    item_version(&retry_server_errors(|| site.client(0).put(&item_url(table, key), "held")))
}

/// Returns one field of each item in a page of a scan or a feed.
fn column(site: &Cluster, path: &str, field: &str) -> Vec<Value> {
    let page = site.client(0).get(&format!("/v1/tables/{path}")).assert_status(200).json_body();
    page["items"].as_array().expect("items").iter().map(|item| item[field].clone()).collect()
}

/// Sets all accounts of both tables in one transaction.
fn set_accounts(site: &Cluster, value: u64) {
    let requests = TABLES.iter().flat_map(|table| {
        (0..ACCOUNTS).map(move |key| json!({"put": {"table": table, "partition_key": key.to_string(), "value": value}}))
    });
    let body = json!({"requests": requests.collect::<Value>()});
    retry_server_errors(|| send_json(site.client(0), Method::POST, "/v1/transaction", &body))
        .assert_status(200);
}

#[test]
fn restore_to_a_time_before_the_promotion_has_whole_transactions() {
    let (east, west) = (start_site(1, 4, STRICT_TABLES), start_site(1, 8, ""));
    let link = Link::to(&east);
    set_accounts(&east, 0);
    add(west.client(0), "east", &link, &TABLES).assert_status(201);
    wait_caught_up(west.client(0), "east");
    set_accounts(&east, 1);
    wait_caught_up(west.client(0), "east");
    let file = west.dir().join("all.backup").display().to_string();
    run(&west, "replication pause east");
    run(&west, &format!("backup {file}"));
    for options in ["--all", "--table checking --key 0 --into checking"] {
        assert_command(&west, &format!("restore {file} {options}"), 1, "is a standby");
    }
    assert_command(
        &west,
        "table copy checking new --consistency strict --switch",
        1,
        "is a standby",
    );
    run(&west, "replication promote east --force");
    set_accounts(&west, 2);
    run(&west, &format!("backup {file}"));

    let backup = rusqlite::Connection::open(&file).expect("a backup");
    let record_time = |table: &str, offset: usize, shift_us: i64| {
        let sql = "SELECT at_us FROM history WHERE table_name GLOB ?1 ORDER BY at_us LIMIT ?2, 1";
        let at_us: i64 =
            backup.query_row(sql, (table, offset as i64), |row| row.get(0)).expect("a record");
        kinfold_api::siblings::rfc3339((at_us + shift_us).cast_unsigned())
    };
    // The first record after the initial copy decides for the whole transaction.
    for (value, shift_us) in [(0, -1), (1, 0)] {
        let at = record_time("*", TABLES.len() * ACCOUNTS, shift_us);
        for table in TABLES {
            run(&west, &format!("restore {file} --table {table} --as {table}{value} --at {at}"));
            assert_eq!(column(&west, &format!("{table}{value}/items"), "value"), [value; ACCOUNTS]);
        }
    }

    let restore = format!("restore {file} --table checking --as copied --at");
    let [copying, copied] = [-1, 0].map(|shift_us| record_time("checking", ACCOUNTS - 1, shift_us));
    assert_command(&west, &format!("{restore} {copying}"), 1, &format!("use --at {copied}"));
    run(&west, &format!("{restore} {copied}"));
    assert_eq!(column(&west, "copied/items", "value"), [0; ACCOUNTS]);
}

#[test]
fn versions_increase_in_the_feeds_of_a_standby_and_after_restores() {
    let east = start_site(1, 4, STRICT_TABLES);
    let first = put(&east, "checking", "lock");
    // The younger cluster assigns higher versions.
    let (west, link) = (start_site(1, 4, ""), Link::to(&east));
    add(west.client(0), "east", &link, &["checking"]).assert_status(201);
    wait_caught_up(west.client(0), "east");
    let page = west.client(0).get("/v1/tables/checking/changes").json_body();
    let feed = format!("checking/changes?cursor={}", page["cursor"].as_str().expect("a cursor"));
    let lock = item_url("checking", "lock");
    let deleted = item_version(&east.client(0).delete(&lock));
    wait_caught_up(west.client(0), "east");
    assert_eq!(column(&west, &feed, "version"), [deleted]);
    // After a restart, the record comes from the store.
    west.nodes[0].stop();
    west.restart(0);
    wait_caught_up(west.client(0), "east");
    assert_eq!(column(&west, &feed, "version"), [deleted]);
    let second = put(&east, "checking", "lock");
    run(&west, "replication promote east");
    let history = column(&west, "checking/changes?every=true&cursor=start", "version");
    assert_eq!(history, [first, deleted, second]);

    // The backup has neither an item nor a history that shows the promoted versions.
    west.client(0).delete(&lock).assert_status(204);
    run(&west, "table set checking --history never");
    let file = west.dir().join("all.backup").display().to_string();
    run(&west, &format!("backup {file}"));
    let lost = put(&west, "checking", "lock");
    run(&east, &format!("restore {file} --table checking --as restored"));
    assert!(put(&east, "restored", "lock") > lost);

    // East is now ahead of west.
    let token = put(&east, "savings", "lock");
    let file = east.dir().join("all.backup").display().to_string();
    run(&east, &format!("backup {file} --table savings"));
    west.client(0).delete(&lock).assert_status(204);
    run(&west, &format!("restore {file} --table savings --key lock --into checking"));
    assert!(item_version(&west.client(0).get(&lock)) > token);
}

#[test]
fn switch_rejects_a_linked_table_until_it_is_unlinked() {
    let sites = [(); 2].map(|()| start_site(1, 4, "[tables.carts]\nn = 1\nchanges = '1h'\n"));
    let [east, west] = &sites;
    let (to_east, to_west) = (Link::to(east), Link::to(west));
    add(east.client(0), "west", &to_west, &["carts"]).assert_status(201);
    add(west.client(0), "east", &to_east, &["carts"]).assert_status(201);
    let switch = "table copy carts carts2 --consistency strict --switch";
    assert_command(east, switch, 1, "is replicated from another cluster");
    east.client(0).get("/v1/tables/carts2").assert_status(404);
    west.client(0).write(&item_url("carts", "alice"), "book");
    wait_caught_up(east.client(0), "west");
    wait_caught_up(west.client(0), "east");

    run(west, "table set carts --read-only true");
    run(east, "replication verify west");
    run(east, "replication remove west");
    run(west, "replication remove east");
    run(east, switch);
    assert_eq!(east.client(0).get_text(&item_url("carts2", "alice")), "book");
}
