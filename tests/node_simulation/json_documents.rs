//! Clients save their copies of one JSON document, which they rarely read again.
//!
//! Checks that no save reverts another client's field, and that each change of a sum counts once.

use std::cell::RefCell;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::client::{Request, eventually};
use crate::site::Site;

const ITEM: &str = "/v1/tables/players/items/ada";

/// Runs the activity.
pub async fn run(site: Site) {
    let settings = json!({
        "reconciler": "json", "quorum": site.choose(&["strict", "sloppy"]),
        "reconciler_options": {"fields": {"/coins": "sum"}},
    });
    site.create_table("players", settings).await;
    let expected = RefCell::new(json!({"coins": 0}));
    let create = site.idempotent("PUT", ITEM).json(expected.borrow().clone());
    site.expect_success(&create).await;
    let client = |field| edit(&site, field, &expected);
    tokio::join!(client("a"), client("b"), client("c"));

    site.settled().await;
    eventually("the document has all changes", async || {
        let read = site.retry(&Request::get(ITEM)).await;
        ensure!(read.json() == *expected.borrow(), "{read} is not {}", expected.borrow());
        Ok(())
    })
    .await;
}

/// Adds to the sum and to the client's own field, with the context of its last read or save.
async fn edit(site: &Site, field: &str, expected: &RefCell<Value>) {
    let add = |document: &mut Value, amount: u64| {
        for name in ["coins", field] {
            document[name] = json!(document[name].as_u64().unwrap_or(0) + amount);
        }
    };
    let mut copy: Option<(Value, String)> = None;
    while site.is_active() {
        site.sleep_up_to_ms(1_000).await;
        let Some((mut document, context)) = copy.take() else {
            let read = site.retry(&Request::get(ITEM)).await;
            // A sloppy quorum can return a version without the client's own last save.
            let is_usable = read.is_success() && read.json()[field] == expected.borrow()[field];
            let context = read.header("kinfold-context").filter(|_| is_usable);
            copy = context.map(|context| (read.json(), context.to_owned()));
            continue;
        };
        let amount = 1 + site.cluster.random(1_000);
        add(&mut document, amount);
        let save = site.idempotent("PUT", ITEM).header("kinfold-context", &context);
        let response = site.retry(&save.json(document.clone())).await;
        // After a retry, the context of a stored save may be unusable.
        if !response.is_success() {
            assert_eq!(response.json()["code"], "version_too_old", "{response}");
            continue;
        }
        let context = response.header("kinfold-context").filter(|_| !site.one_in(4));
        copy = context.map(|context| (document, context.to_owned()));
        add(&mut expected.borrow_mut(), amount);
    }
}
