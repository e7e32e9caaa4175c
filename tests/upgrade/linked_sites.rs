//! Tests replication between a site of the previous release and a site of the current build.

use kinfold_replication::description::IDENTITY_HEADER;

use super::release::Release;
use crate::common::http::with_header;
use crate::common::{
    HttpClient, Request, ResponseExt, item_url, retry_server_errors, wait_for_response,
};
use crate::replication::{Link, add, prepare_site, start_site, wait_caught_up};

const TABLES: &str = "[tables.accounts]\nconsistency = \"strict\"\nhistory = \"1d\"\n\
                      [tables.notes]\nn = 1\nchanges = \"1d\"\n";

#[track_caller]
fn assert_replicates(source: &HttpClient, destination: &HttpClient, key: &'static str) {
    for table in ["accounts", "notes"] {
        wait_for_response(204, || source.put(&item_url(table, key), key));
        wait_caught_up(destination, "dr");
        assert_eq!(destination.get_text(&item_url(table, key)), key);
    }
}

#[test]
fn site_of_the_previous_release_replicates_and_switches_over_in_both_directions() {
    let Some(release) = Release::previous() else { return };
    let (east, west) = (prepare_site(1, 4, TABLES), start_site(1, 2, ""));
    release.install_on(&east.nodes[0]);
    east.start_all();
    let (old, new, to_old, to_new) =
        (east.client(0), west.client(0), Link::to(&east), Link::to(&west));
    let promote =
        |http: &HttpClient| retry_server_errors(|| http.post("/v1/replications/dr/promote", ""));
    add(new, "dr", &to_old, &["accounts", "notes"]).assert_status(201);
    wait_caught_up(new, "dr");
    assert_replicates(old, new, "from the old site");

    promote(new).assert_status(200);

    old.delete("/v1/tables/accounts?confirm=accounts").assert_status(204);
    add(old, "dr", &to_new, &["accounts", "notes"]).assert_status(201);
    wait_caught_up(old, "dr");
    assert_replicates(new, old, "from the new site");

    // The new release continues from the checkpoints of the old one.
    east.nodes[0].stop();
    Release::under_test().install_on(&east.nodes[0]);
    east.restart(0);
    assert_replicates(new, old, "upgraded");
    promote(old).assert_status(200);
    new.put(&item_url("accounts", "a"), "").assert_error(409, "read_only");
    let description = new.get("/v1/tables/accounts/replication?format=1").json_body();
    let successor = description["successor"].as_str().expect("a successor");
    assert_ne!(successor, "unknown");
}

#[test]
fn destination_before_the_previous_release_is_rejected() {
    let site = start_site(1, 2, TABLES);
    let path = "/v1/tables/notes/replication?format=1";
    let description = site.client(0).get(path).assert_status(200).json_body();
    let cluster = description["cluster"].as_str().expect("an id");
    let identity = format!("1 {cluster} {}", description["generation"]);
    let identified = with_header(Request::get(path), IDENTITY_HEADER, &identity);
    let with_format = |request, format| with_header(request, "x-kinfold-format", format);
    site.client(0).send(with_format(identified.clone(), "10")).assert_status(200);
    // Release 0.7 states its format, and earlier ones only the table that they expect.
    for request in [with_format(Request::get(path), "9"), identified] {
        let detail = site.client(0).send(request).assert_error(400, "bad_request");
        assert!(detail.contains("needs release 0.8 or later at the destination"), "{detail}");
    }
}
