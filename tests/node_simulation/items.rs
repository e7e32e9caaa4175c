//! Reads whole tables, by a scan or through the change feed.

use std::collections::BTreeMap;

use anyhow::ensure;
use serde_json::Value;

use crate::client::{Request, eventually};
use crate::site::Site;

/// The values of a table by partition key. An unmerged item has the array of its siblings' values.
pub type Items = BTreeMap<String, Value>;

/// Items per page. It is small, so that every listing needs its cursor.
const PAGE_LIMIT: usize = 3;

/// Returns the elements of a JSON array.
#[track_caller]
pub fn elements(array: &Value) -> &[Value] {
    array.as_array().unwrap_or_else(|| panic!("{array} is not an array"))
}

/// Returns the contents of a JSON string.
#[track_caller]
pub fn text(string: &Value) -> &str {
    string.as_str().unwrap_or_else(|| panic!("{string} is not a string"))
}

fn apply_page(items: &mut Items, page: &Value) {
    for item in elements(&page["items"]) {
        let key = text(&item["partition_key"]).to_owned();
        if item["deleted"] == true {
            items.remove(&key);
        } else if let Some(siblings) = item["conflict"].as_array() {
            items.insert(key, siblings.iter().map(|sibling| sibling["value"].clone()).collect());
        } else {
            items.insert(key, item["value"].clone());
        }
    }
}

/// Reads all pages of a scan or an index query.
pub async fn list(site: &Site, path: &str) -> Items {
    let (mut items, mut cursor) = (Items::new(), Value::from(""));
    while !cursor.is_null() {
        let request = Request::get(format!("{path}?limit={PAGE_LIMIT}&cursor={}", text(&cursor)));
        let mut page = site.expect_success(&request).await;
        apply_page(&mut items, &page);
        cursor = page["cursor"].take();
    }
    items
}

/// Reads a table.
pub async fn scan(site: &Site, table: &str) -> Items {
    list(site, &format!("/v1/tables/{table}/items")).await
}

/// Waits until a table has exactly the expected items.
pub async fn wait_for_items(site: &Site, table: &str, expected: &Items) {
    eventually(format!("{table} has the acknowledged writes"), async || {
        let actual = scan(site, table).await;
        ensure!(actual == *expected, "expected {expected:?}, found {actual:?}");
        Ok(())
    })
    .await;
}

/// Runs `workload` while a consumer follows the table's change feed. Then checks that the consumer's
/// copy converges to the table.
pub async fn with_feed_consumer(site: &Site, table: &str, workload: impl Future<Output = ()>) {
    let follow = async {
        site.sleep_up_to_ms(3_000).await;
        let mut consumer = FeedConsumer::start(site, table).await;
        while site.is_active() {
            consumer.poll().await;
            site.sleep_up_to_ms(1_000).await;
        }
        consumer
    };
    let (mut consumer, ()) = tokio::join!(follow, workload);
    eventually(format!("the feed of {table} reports every change"), async || {
        consumer.poll().await;
        let (copy, items) = (&consumer.copy, scan(site, table).await);
        ensure!(*copy == items, "the consumer has {copy:?}, but the table has {items:?}");
        Ok(())
    })
    .await;
}

/// The consumer that docs/change-feed.md describes.
struct FeedConsumer<'a> {
    site: &'a Site,
    table: &'a str,
    cursor: Value,
    copy: Items,
}

impl<'a> FeedConsumer<'a> {
    async fn start(site: &'a Site, table: &'a str) -> Self {
        let request = Request::get(format!("/v1/tables/{table}/changes"));
        let cursor = site.expect_success(&request).await["cursor"].take();
        FeedConsumer { site, table, cursor, copy: scan(site, table).await }
    }

    /// Applies one page, or starts again if the cursor has expired.
    async fn poll(&mut self) {
        let (table, cursor) = (self.table, text(&self.cursor));
        let limit = self.site.choose(&[PAGE_LIMIT, 100]);
        let path = format!("/v1/tables/{table}/changes?limit={limit}&wait=1s&cursor={cursor}");
        let response = self.site.retry(&Request::get(path)).await;
        let mut page = response.json();
        if page["code"] == "cursor_expired" {
            *self = Self::start(self.site, table).await;
            return;
        }
        assert!(response.is_success(), "the feed of {table} failed: {response}");
        apply_page(&mut self.copy, &page);
        self.cursor = page["cursor"].take();
    }
}
