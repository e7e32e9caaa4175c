//! Tests replication between a site of an earlier release and a site of the current build.

use serde_json::json;

use super::release::Release;
use crate::common::http::with_header;
use crate::common::{
    Cluster, HttpClient, Request, ResponseExt, item_url, retry_server_errors, wait_for_response,
    wait_until,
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
fn site_of_0_4_replicates_and_switches_over_in_both_directions() {
    replicate_and_switch_over("0.4");
}

#[test]
#[ignore = "long tier"]
fn site_of_0_5_replicates_and_switches_over_in_both_directions() {
    replicate_and_switch_over("0.5");
}

#[test]
#[ignore = "long tier"]
fn site_of_0_6_replicates_and_switches_over_in_both_directions() {
    replicate_and_switch_over("0.6");
}

#[test]
#[ignore = "long tier"]
fn site_of_0_7_replicates_and_switches_over_in_both_directions() {
    replicate_and_switch_over("0.7");
}

#[test]
fn site_of_0_8_replicates_and_switches_over_in_both_directions() {
    replicate_and_switch_over("0.8");
}

fn replicate_and_switch_over(old_version: &str) {
    let Some(release) = Release::earlier(old_version) else { return };
    let records_successor = old_version != "0.4";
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

    if records_successor {
        promote(new).assert_status(200);
    } else {
        // Release 0.4 does not record whether a promotion has made its table read-only.
        let set_read_only = |value| {
            east.nodes[0]
                .cli(&["table", "set", "accounts", "--read-only", value])
                .assert_exit_code(0)
        };
        set_read_only("true");
        promote(new).assert_error(409, "replication_conflict");
        set_read_only("false");
        assert_eq!(promote(new).assert_status(200).json_body()["lossless"], json!(false));
    }

    old.delete("/v1/tables/accounts?confirm=accounts").assert_status(204);
    add(old, "dr", &to_new, &["accounts", "notes"]).assert_status(201);
    wait_caught_up(old, "dr");
    assert_replicates(new, old, "from the new site");

    // The old release continues from the checkpoints of the new one, and the reverse.
    for (release, key) in [(Release::under_test(), "upgraded"), (release, "downgraded")] {
        east.nodes[0].stop();
        release.install_on(&east.nodes[0]);
        east.restart(0);
        assert_replicates(new, old, key);
    }
    promote(old).assert_status(200);
    new.put(&item_url("accounts", "a"), "").assert_error(409, "read_only");
    let description = new.get("/v1/tables/accounts/replication?format=1").json_body();
    let successor = description["successor"].as_str().expect("a successor");
    assert_eq!(successor != "unknown", records_successor, "{successor}");
}

fn start_release(release: &Release, tables: &str) -> Cluster {
    let site = prepare_site(1, 2, tables);
    release.install_on(&site.nodes[0]);
    site.start_all();
    site
}

fn upgrade(site: &Cluster) {
    site.nodes[0].stop();
    Release::under_test().install_on(&site.nodes[0]);
    site.restart(0);
}

#[test]
fn concurrent_ttls_converge_to_the_longer_one_beside_any_release() {
    let tables = "[tables.hits]\nreconciler = 'pn-counter'\nn = 1\nchanges = '1d'";
    for (version, oldest_release) in [("0.6", "0.4"), ("0.7", "0.7")] {
        let Some(release) = Release::earlier(version) else { return };
        let (east, west) = (start_site(1, 2, tables), start_release(&release, tables));
        let (sites, links) = ([east.client(0), west.client(0)], [Link::to(&west), Link::to(&east)]);
        for (site, link) in sites.iter().zip(&links) {
            add(site, "dr", link, &["hits"]).assert_status(201);
            wait_caught_up(site, "dr");
        }
        let item = item_url("hits", "ada");
        let add_one = |site: &HttpClient, ttl: &str| {
            site.post(&format!("{item}/operations?expires={ttl}"), r#"{"add":1}"#)
                .assert_status(200)
        };
        let set_paused = |body: &'static str| {
            for site in sites {
                site.patch("/v1/replications/dr", body).assert_status(200);
            }
        };
        let expiry =
            |site: &HttpClient| site.get(&item).header("kinfold-expires").map(str::to_owned);

        set_paused(r#"{"paused":true}"#);
        add_one(sites[0], "1h");
        add_one(sites[1], "1d");
        let longer = expiry(sites[1]).expect("the item has a TTL");
        set_paused(r#"{"paused":false}"#);
        for site in sites {
            wait_until("the sites have merged", || site.get_text(&item) == "2");
            assert_eq!(expiry(site).as_ref(), Some(&longer), "with {version}");
        }
        let status = east.nodes[0].cli(&["cluster", "status"]).assert_exit_code(0);
        let line = format!("the oldest release that can open the data is {oldest_release} (");
        assert!(status.text().contains(&line), "{}", status.text());
    }
}

#[test]
fn json_table_is_not_linked_to_0_6_and_an_earlier_link_heals_by_an_upgrade() {
    let (Some(old), Some(newer)) = (Release::earlier("0.6"), Release::earlier("0.7")) else {
        return;
    };
    let tables = "[tables.docs]\nreconciler = 'json'\nn = 1\nchanges = '1d'";
    let (east, west) = (start_site(1, 2, tables), start_release(&old, ""));
    let rejection = add(west.client(0), "dr", &Link::to(&east), &["docs"]);
    assert!(rejection.text().contains("needs release 0.7"), "{}", rejection.text());

    let east = start_release(&newer, tables);
    let link = Link::to(&east);
    add(west.client(0), "dr", &link, &["docs"]).assert_status(201);
    upgrade(&west);
    let put = || {
        with_header(Request::put(item_url("docs", "a"), "{}"), "content-type", "application/json")
    };
    wait_until("the table accepts documents", || west.client(0).send(put()).status.is_success());
}

#[test]
fn key_policy_reaches_no_site_of_0_7() {
    let Some(old) = Release::earlier("0.7") else { return };
    let tables = "[tables.docs]\nreconciler = 'json'\nn = 1\nchanges = '1d'";
    let (east, west) = (start_site(1, 2, tables), start_release(&old, tables));
    let (to_east, to_west) = (Link::to(&east), Link::to(&west));
    let policy = r#"{"reconciler_options":{"fields":{"/lines":{"key":"sku"}}}}"#;
    let set_policy = || east.client(0).patch("/v1/tables/docs", policy);
    add(east.client(0), "dr", &to_west, &["docs"]).assert_status(201);
    wait_caught_up(east.client(0), "dr");
    assert!(set_policy().text().contains("at every linked site"));

    east.client(0).delete("/v1/replications/dr");
    wait_for_response(200, set_policy);
    let rejection = add(west.client(0), "dr", &to_east, &["docs"]);
    assert!(rejection.text().contains("needs release 0.8"), "{}", rejection.text());
}
