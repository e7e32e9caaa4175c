//! Clients read and conditionally write a strict table, which gains an index meanwhile.
//!
//! Checks that each item is linearizable, counting all attempts of a request as one operation. The
//! table's history must have exactly the acknowledged writes, and its index and feed must converge.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use bytes::Bytes;
use kinfold_strict::linearizability::{self, Operation, RegisterRequest, RegisterResponse};
use kinfold_strict::request::{Condition, Version, WriteOutcome};
use serde_json::json;

use crate::client::{Request, Response, eventually};
use crate::items::{elements, list, scan, text, with_feed_consumer};
use crate::site::Site;

const TABLE: &str = "registers";
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
/// The number of distinct values of the indexed field.
const TAGS: u64 = 2;

/// The clients' shared record of their operations.
struct Clients {
    site: Site,
    /// A logical clock, because virtual time gives many events the same timestamp.
    clock: Cell<u64>,
    operations: RefCell<BTreeMap<&'static str, Vec<Operation>>>,
    /// The version and the ETag in the latest response for each item.
    etags: RefCell<BTreeMap<&'static str, (Version, String)>>,
}

/// Runs the activity.
pub async fn run(site: Site) {
    let settings = json!({"consistency": "strict", "changes": "1h", "history": "1h"});
    site.create_table(TABLE, settings).await;
    let clients = Clients {
        site: site.clone(),
        clock: Cell::new(0),
        operations: RefCell::default(),
        etags: RefCell::default(),
    };
    with_feed_consumer(&site, TABLE, async {
        tokio::join!(clients.run("first"), clients.run("second"), add_index(&site));
        site.settled().await;
        clients.check_linearizability().await;
    })
    .await;
    clients.check_history().await;
    check_index(&site).await;
}

impl Clients {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1) + 1
    }

    async fn run(&self, client: &str) {
        while self.site.is_active() {
            // Two requests at once, because requests at random times would rarely overlap.
            let key = self.site.choose(&KEYS);
            let execute = || self.execute(client, key, self.draw_request(key));
            tokio::join!(execute(), execute());
            self.site.sleep_up_to_ms(1_500).await;
        }
    }

    fn draw_request(&self, key: &str) -> (RegisterRequest, Request) {
        let site = &self.site;
        if site.one_in(3) {
            return read_request(key);
        }
        let is_put = !site.one_in(4);
        let http = site.idempotent(if is_put { "PUT" } else { "DELETE" }, item_path(key));
        let (condition, http) = match (site.cluster.random(5), self.etags.borrow().get(key)) {
            (0 | 1, Some((version, etag))) => {
                (Condition::VersionIn(vec![*version]), http.header("if-match", etag))
            }
            (2, _) if is_put => (Condition::Absent, http.header("if-none-match", "*")),
            (3, _) => (Condition::Exists, http.header("if-match", "*")),
            _ => (Condition::None, http),
        };
        if !is_put {
            return (RegisterRequest::Delete { condition }, http);
        }
        let body = json!({"tag": site.cluster.random(TAGS), "id": self.tick()});
        (RegisterRequest::Put { value: Bytes::from(body.to_string()), condition }, http.json(body))
    }

    async fn execute(
        &self,
        client: &str,
        key: &'static str,
        (request, http): (RegisterRequest, Request),
    ) {
        let invoked_at = self.tick();
        let response = self.site.retry(&http).await;
        if let Some((version, etag)) = version_in(&response).zip(response.header("etag")) {
            self.etags.borrow_mut().insert(key, (version, etag.to_owned()));
        }
        let response = Some((self.tick(), parse_response(&request, &response)));
        let operation = Operation { client: client.to_owned(), invoked_at, request, response };
        self.operations.borrow_mut().entry(key).or_default().push(operation);
    }

    async fn check_linearizability(&self) {
        for key in KEYS {
            self.execute("final", key, read_request(key)).await;
            if let Err(violation) = linearizability::check(&self.operations.borrow()[key]) {
                panic!("item {key} is not linearizable: {violation}");
            }
        }
    }

    async fn check_history(&self) {
        let mut written = BTreeSet::new();
        for (key, operations) in self.operations.borrow().iter() {
            for (_, response) in operations.iter().flat_map(|operation| &operation.response) {
                if let RegisterResponse::Write(WriteOutcome::Done { version }) = response {
                    written.insert((key.to_string(), version.0));
                }
            }
        }

        let (mut recorded, mut cursor) = (BTreeSet::new(), "start".to_owned());
        eventually("the history has exactly the acknowledged writes", async || {
            let path = format!("/v1/tables/{TABLE}/changes?every=true&cursor={cursor}");
            let page = self.site.expect_success(&Request::get(path)).await;
            for record in elements(&page["items"]) {
                let version = record["version"].as_u64().expect("a record has a version");
                recorded.insert((text(&record["partition_key"]).to_owned(), version));
            }
            cursor = text(&page["cursor"]).to_owned();
            let (missing, extra) = (&written - &recorded, &recorded - &written);
            ensure!(recorded == written, "missing: {missing:?}, extra: {extra:?}");
            Ok(())
        })
        .await;
    }
}

fn item_path(key: &str) -> String {
    format!("/v1/tables/{TABLE}/items/{key}")
}

fn read_request(key: &str) -> (RegisterRequest, Request) {
    (RegisterRequest::Get, Request::get(item_path(key)))
}

fn version_in(response: &Response) -> Option<Version> {
    Some(Version(response.header("kinfold-version")?.parse().expect("an integer")))
}

fn parse_response(request: &RegisterRequest, response: &Response) -> RegisterResponse {
    use RegisterResponse::{Item, Write};
    let is_absent = response.json()["code"] == "not_found";
    match (request, response.status, version_in(response)) {
        (RegisterRequest::Get, 200, Some(version)) => Item(Some((version, response.body.clone()))),
        (RegisterRequest::Get, 404, _) if is_absent => Item(None),
        (_, 204, Some(version)) => Write(WriteOutcome::Done { version }),
        (_, 404, _) if is_absent => Write(WriteOutcome::NotFound),
        (_, 412, version) => Write(WriteOutcome::ConditionFailed { version }),
        _ => panic!("{request:?} failed: {response}"),
    }
}

/// Adds the index under load, so that its backfill races with writes and faults.
async fn add_index(site: &Site) {
    site.sleep_up_to_ms(15_000).await;
    let request = Request::new("PATCH", format!("/v1/tables/{TABLE}"));
    site.expect_success(&request.json(json!({"indexes": {"by_tag": "/tag"}}))).await;
}

async fn check_index(site: &Site) {
    let index = format!("/v1/tables/{TABLE}/indexes/by_tag");
    for node in site.nodes() {
        site.wait_for_success(node, &Request::get(format!("{index}/0"))).await;
    }
    for tag in 0..TAGS {
        let mut expected = scan(site, TABLE).await;
        expected.retain(|_, value| value["tag"] == tag);
        eventually(format!("the index lists the items with tag {tag}"), async || {
            let actual = list(site, &format!("{index}/{tag}")).await;
            ensure!(actual == expected, "expected {expected:?}, found {actual:?}");
            Ok(())
        })
        .await;
    }
}
