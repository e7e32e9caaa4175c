//! Clients use carts, counters and plain items in eventual tables, while consumers follow the feeds.
//!
//! Checks that no acknowledged write is lost, that a retry counts once, that no deleted value
//! reappears, and that strict quorums read their writes.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::ensure;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::client::{Request, Response, eventually};
use crate::items::{Items, elements, text, wait_for_items, with_feed_consumer};
use crate::site::Site;

/// Maximum delay between a client's requests, which sets the CPU cost of a run.
const MAX_THINK_TIME_MS: u64 = 1_200;
const CART: &str = "/v1/tables/baskets/items/ada";

/// Runs the activity.
pub async fn run(site: Site) {
    tokio::join!(use_cart(&site), use_counters(&site), use_plain_items(&site), change_n(&site));
}

/// Changes the replication factor of one table under load, which moves its items and its feed.
async fn change_n(site: &Site) {
    let table = site.choose(&["baskets", "counters", "plain"]);
    site.wait_for_table(table).await;
    site.sleep_up_to_ms(15_000).await;
    let settings = json!({"n": site.choose(&[2, site.nodes().len()])});
    site.expect_success(&Request::new("PATCH", format!("/v1/tables/{table}")).json(settings)).await;
}

/// The products that clients have added to the cart. None is added twice, or removed.
#[derive(Default)]
struct Products {
    sent: BTreeSet<String>,
    acknowledged: BTreeSet<String>,
}

/// Fills one cart from two clients. With the smaller limits, it is full before the load ends.
async fn use_cart(site: &Site) {
    let quorum = site.choose(&["strict", "sloppy"]);
    let settings = json!({
        "reconciler": "cart-union", "changes": "1h", "quorum": quorum,
        "max_value_bytes": site.choose(&[128, 256, 4096]),
        "max_siblings": 4, "fold_above": site.choose(&[1, 3]), "max_actors": site.choose(&[2, 20]),
    });
    site.create_table("baskets", settings).await;
    let products = RefCell::default();
    with_feed_consumer(site, "baskets", async {
        let client = || add_products(site, &products, quorum == "strict");
        tokio::join!(client(), client());

        site.settled().await;
        eventually("the cart has the acknowledged writes", async || {
            let cart = products_in(&site.retry(&Request::get(CART)).await);
            let lost = &products.borrow().acknowledged - &cart;
            ensure!(lost.is_empty(), "it lacks {lost:?}");
            Ok(())
        })
        .await;
    })
    .await;
}

async fn add_products(site: &Site, products: &RefCell<Products>, reads_own_writes: bool) {
    while site.is_active() {
        let acknowledged = products.borrow().acknowledged.clone();
        let read = site.retry(&Request::get(CART)).await;
        let mut cart = products_in(&read);
        assert!(cart.is_subset(&products.borrow().sent), "no client wrote a product of {cart:?}");
        let missed = &acknowledged - &cart;
        assert!(!reads_own_writes || missed.is_empty(), "a read of the cart missed {missed:?}");

        // Replace the cart that was read, or add a sibling with only the new product.
        let mut write = site.idempotent("PUT", CART);
        match read.header("kinfold-context") {
            Some(context) if site.one_in(2) => write = write.header("kinfold-context", context),
            _ => cart.clear(),
        }
        let product = format!("p{}", products.borrow().sent.len());
        products.borrow_mut().sent.insert(product.clone());
        cart.insert(product.clone());
        let response = site.retry(&write.json(cart.iter().map(|name| (name, 1)).collect())).await;
        if response.is_success() {
            products.borrow_mut().acknowledged.insert(product);
        } else {
            let code = &response.json()["code"];
            assert!(code == "too_large" || code == "too_many_siblings", "{response}");
        }
        site.sleep_up_to_ms(MAX_THINK_TIME_MS).await;
    }
}

fn products_in(read: &Response) -> BTreeSet<String> {
    let carts = values_in(read);
    carts.iter().flat_map(|cart| cart.as_object().expect("a cart").keys().cloned()).collect()
}

/// Returns the values of the siblings that a GET returned, without deletions.
fn values_in(read: &Response) -> Vec<Value> {
    let decode = |encoded: &str| {
        serde_json::from_slice(&BASE64_STANDARD.decode(encoded).expect("base64")).expect("JSON")
    };
    let body = read.json();
    match read.status {
        200 => vec![body],
        300 => elements(&body["siblings"])
            .iter()
            .filter_map(|sibling| sibling["value"].as_str().map(decode))
            .collect(),
        404 if text(&body["code"]) == "not_found" => Vec::new(),
        _ => panic!("a read failed: {read}"),
    }
}

async fn use_counters(site: &Site) {
    site.create_table("counters", json!({"reconciler": "pn-counter", "changes": "1h"})).await;
    let totals = RefCell::default();
    with_feed_consumer(site, "counters", async {
        tokio::join!(increment(site, "counters", &totals), increment(site, "counters", &totals));
        site.settled().await;
        wait_for_items(site, "counters", &totals.take()).await;
    })
    .await;
}

/// Increments the counters of a table while the site is active, and adds each amount to `totals`.
pub async fn increment(site: &Site, table: &str, totals: &RefCell<Items>) {
    while site.is_active() {
        let (key, amount) = (site.choose(&["a", "b", "c"]), 1 + site.cluster.random(1_000));
        let path = format!("/v1/tables/{table}/items/{key}/operations");
        let request = site.idempotent("POST", path).json(json!({"add": amount}));
        site.expect_success(&request).await;
        let previous = totals.borrow().get(key).and_then(Value::as_u64).unwrap_or(0);
        totals.borrow_mut().insert(key.to_owned(), json!(previous + amount));
        site.sleep_up_to_ms(MAX_THINK_TIME_MS).await;
    }
}

async fn use_plain_items(site: &Site) {
    // Only a table without a feed can purge its tombstones during a run.
    let changes = site.choose(&[Some("1h"), None]);
    site.create_table("plain", json!({"quorum": "strict", "changes": changes})).await;
    let workload = async {
        let expected = overwrite(site, "plain").await;
        site.settled().await;
        wait_for_items(site, "plain", &expected).await;
    };
    match changes {
        Some(_) => with_feed_consumer(site, "plain", workload).await,
        None => workload.await,
    }
}

/// Overwrites and deletes items as their only writer while the site is active. Returns the final
/// items. The table's reads must see all acknowledged writes.
pub async fn overwrite(site: &Site, table: &str) -> Items {
    let (mut items, mut writes) = (Items::new(), Vec::new());
    while site.is_active() {
        let key = format!("k{}", site.cluster.random(8));
        let path = format!("/v1/tables/{table}/items/{key}");
        let read = site.retry(&Request::get(&path)).await;
        let previous = items.remove(&key);
        assert_eq!(values_in(&read), previous.as_slice(), "{path} differs from its last write");

        let mut write = if previous.is_some() && site.one_in(2) {
            site.idempotent("DELETE", path)
        } else {
            let value = json!(site.cluster.random(1 << 32));
            items.insert(key, value.clone());
            site.idempotent("PUT", path).json(value)
        };
        if let Some(context) = read.header("kinfold-context") {
            write = write.header("kinfold-context", context);
        }
        site.expect_success(&write).await;
        writes.push(write);
        if site.one_in(3) {
            // A late retry has no effect, even if the item has changed since.
            site.expect_success(&site.choose(&writes)).await;
        }
        site.sleep_up_to_ms(MAX_THINK_TIME_MS).await;
    }
    items
}
