//! Tests that a replication, a standby table and a validator module of release 0.4 still work.
//!
//! `tests/released/0.4/create_linked.py` describes the two archived clusters.

use std::fs;
use std::path::Path;

use kinfold_base::clock::{Clock, SystemClock};
use kinfold_client::Access;
use serde_json::{Value, json};

use crate::LONG_TIMEOUT_PARAM;
use crate::common::unpack_archive;
use crate::common::{
    Cluster, ClusterConfig, HttpClient, Reply, ResponseExt, assert_no_logged_errors, free_port,
    item_url, retry_server_errors, wait_for_response,
};
use crate::released_data::reserve_addresses;
use crate::shim::{FaultShim, shim_available};

/// The source's port. It cannot change, because the stored replication has the source's URL.
const EAST_PORT: u16 = 11801;
/// The destination's archived address. Reserving it keeps concurrent test runs off [`EAST_PORT`].
const OLD_WEST_ADDRESS: &str = "127.0.0.1:11802";

/// Returns the offset in seconds that sets a clock to one minute after an archive was created.
pub fn archive_clock_offset(expected: &Value) -> i64 {
    let now = i64::try_from(SystemClock::new().now().wall_us / 1_000_000).expect("a time");
    expected["stopped_at"].as_i64().expect("a time") + 60 - now
}

/// Prepares an archived single-node cluster.
pub fn prepare_site(dir: &Path, port: u16, access_mode: &str, clock_offset: i64) -> Cluster {
    let site = Cluster::prepare_at(vec![("127.0.0.1".to_owned(), port)], ClusterConfig::default());
    let node = &site.nodes[0];
    let config = fs::read_to_string(dir.join("a.toml")).expect("a config file");
    let settings: toml::Value = toml::from_str(&config).expect("TOML");
    let config = config
        .replace(settings["node"]["listen"].as_str().expect("an address"), &node.address())
        .replace("\"data/a\"", &format!("{:?}", node.data_dir()))
        .replace("\"kinfold.secret\"", &format!("{:?}", dir.join("kinfold.secret")))
        .replace("\"warn\"", &format!("{access_mode:?}"));
    node.write_config(&config);
    fs::rename(dir.join("data/a"), node.data_dir()).expect("move data directory");
    FaultShim::attach(node, site.dir()).set_clock_offset(clock_offset);
    site
}

/// Reads an item once it exists.
fn wait_for_item(http: &HttpClient, path: &str) -> Reply {
    wait_for_response(200, || http.get(path))
}

/// Asserts that a site returns the values and ETags that the source returned with release 0.4.
fn assert_has_items(http: &HttpClient, items: &Value) {
    for (path, expected) in items.as_object().expect("items") {
        let response = wait_for_item(http, path);
        let actual = json!({"value": response.json_body(), "etag": response.header("etag")});
        assert_eq!(actual, *expected, "{path}");
    }
}

fn put_balance(http: &HttpClient, table: &str, balance: i64) -> Reply {
    let path = format!("{}?{LONG_TIMEOUT_PARAM}", item_url(table, "new"));
    http.put(&path, json!({"balance": balance}).to_string())
}

/// Checks that the validator rejects an invalid write and accepts a valid one.
fn check_validator(http: &HttpClient, table: &str) {
    let detail = put_balance(http, table, -1).assert_error(422, "value_refused");
    assert!(detail.contains("the balance cannot go below zero"), "{detail}");
    put_balance(http, table, 4).assert_status(204);
}

#[test]
fn replication_standby_and_validator_from_0_4_still_work() {
    if !shim_available() {
        return;
    }
    let _reserved = reserve_addresses(&[OLD_WEST_ADDRESS]);
    let dir = tempfile::tempdir().expect("a directory");
    let expected = unpack_archive("0.4/linked.tar.gz", dir.path());
    // A replication fails once it lags by more than the source's retention period.
    let clock_offset = archive_clock_offset(&expected);
    // The source enforces access control, so the destination must decrypt its stored access key.
    let east = prepare_site(&dir.path().join("east"), EAST_PORT, "enforce", clock_offset);
    let west = prepare_site(&dir.path().join("west"), free_port(), "warn", clock_offset);
    let access = Access::default().with_key(expected["key"].as_str().expect("a key"));
    let access = access.expect("a valid key");
    east.nodes[0].set_client(HttpClient::with_access(&east.nodes[0].endpoint(), &access));
    let (source, destination) = (east.client(0), west.client(0));

    // The source is still down, so these items come from the destination's own data.
    west.start_all();
    assert_has_items(destination, &expected["replicated"]);
    put_balance(destination, "accounts", 4).assert_error(409, "read_only");

    east.start_all();
    assert_has_items(source, &expected["replicated"]);
    assert_has_items(destination, &expected["pending"]);
    for table in ["notes", "accounts"] {
        check_validator(source, table);
        let item = wait_for_item(destination, &item_url(table, "new"));
        assert_eq!(item.json_body(), json!({"balance": 4}), "{table}");
    }

    let promotion = retry_server_errors(|| destination.post("/v1/replications/east/promote", ""));
    promotion.assert_status(200);
    put_balance(source, "accounts", 4).assert_error(409, "read_only");
    for table in ["notes", "accounts"] {
        check_validator(destination, table);
    }
    assert_no_logged_errors(&east);
    assert_no_logged_errors(&west);
}
