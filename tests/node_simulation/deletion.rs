//! Deleted and expired items stay away, through races, restarts and a wrong clock.

use std::time::Duration;

use kinfold_simulated_host::Crash;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::{Request, Response, eventually};
use crate::cluster::simulate;
use crate::config_files;
use crate::site::Site;

const MERGE_PATCH: &str = "application/merge-patch+json";
const HOUR_MS: i64 = 3_600_000;

/// Starts three nodes with the session table that the manual recommends, and an `lww` table.
async fn start(site: &Site) {
    let logins = json!({
        "reconciler": "json",
        "reconciler_options": {"on_delete": "delete-wins"},
        "expire_after": "30m",
    });
    let tables = json!({"logins": logins, "users": {"reconciler": "lww"}});
    config_files::bootstrap_with(site, 3, "1h", tables).await;
}

fn item_path(table: &str, key: impl std::fmt::Display) -> String {
    format!("/v1/tables/{table}/items/{key}")
}

/// Creates a write, which has an idempotency key half of the time.
fn write(site: &Site, method: &'static str, path: &str) -> Request {
    if site.one_in(2) { site.idempotent(method, path) } else { Request::new(method, path) }
}

/// Sends a request to a random node, after up to 3 ms.
async fn race(site: &Site, request: Request) -> Response {
    site.sleep_up_to_ms(3).await;
    site.retry(&request).await
}

fn context(response: &Response) -> &str {
    response.header("kinfold-context").expect("a context")
}

/// Waits until no replica stores a value of the item.
async fn wait_for_removal(site: &Site, path: &str) {
    eventually(format!("{path} leaves the disks"), async || {
        let response = site.retry(&Request::get(format!("{path}?siblings=true&r=all"))).await;
        let body = response.json();
        let mut siblings = body["siblings"].as_array().into_iter().flatten();
        anyhow::ensure!(siblings.all(|sibling| sibling["value"] == Value::Null), "{response}");
        Ok(())
    })
    .await;
}

#[test]
fn logouts_that_race_with_touches_are_final() {
    const LOGOUT_COUNT: u64 = 1_000;
    simulate(1, async |cluster| {
        let site = Site::new(cluster.clone(), false);
        start(&site).await;
        let touch = |path: &str| write(&site, "PATCH", path).body(MERGE_PATCH, "{}");
        let paths = Vec::from_iter((0..LOGOUT_COUNT).map(|number| item_path("logins", number)));
        let mut successful_touches = 0;
        for path in &paths {
            let login = site.retry(&write(&site, "PUT", path).json(json!({"user": "ada"}))).await;
            let mut logout = write(&site, "DELETE", path);
            if site.one_in(2) {
                logout = logout.header("kinfold-context", context(&login));
            }
            let (first, logout, second) = tokio::join!(
                race(&site, touch(path)),
                race(&site, logout),
                race(&site, touch(path)),
            );
            assert_eq!(logout.status, 204, "{logout}");
            successful_touches += u64::from(first.is_success()) + u64::from(second.is_success());
            assert_eq!(site.retry(&Request::get(path)).await.status, 404, "{path}");
            assert_eq!(site.retry(&touch(path)).await.status, 404, "{path}");
        }
        assert!((1..2 * LOGOUT_COUNT).contains(&successful_touches), "the requests did not race");
        for path in &paths {
            wait_for_removal(&site, path).await;
            assert_eq!(site.retry(&touch(path)).await.status, 404, "{path}");
        }
        assert_eq!(cluster.error_logs(), [""; 0]);
    });
}

#[test]
fn value_that_lost_to_a_delete_leaves_the_disks() {
    simulate(2, async |cluster| {
        let site = Site::new(cluster.clone(), false);
        start(&site).await;
        let path = item_path("users", "ada");
        let put = || Request::new("PUT", format!("{path}?w=all")).json(json!("ada@example.org"));
        let read = site.retry(&put()).await;
        let after_read = |request: Request| request.header("kinfold-context", context(&read));

        // The delete is later, and its node has not seen the second put.
        cluster.set_partitioned(0, 1, true);
        cluster.set_partitioned(0, 2, true);
        let lone_put = Request::new("PUT", format!("{path}?w=1")).json(json!("eve@example.org"));
        site.wait_for_success(0, &after_read(lone_put)).await;
        sleep(Duration::from_secs(1)).await;
        site.wait_for_success(1, &after_read(Request::new("DELETE", &path))).await;
        cluster.set_partitioned(0, 1, false);
        cluster.set_partitioned(0, 2, false);

        site.wait_until_healthy(|_| ()).await;
        assert_eq!(site.retry(&Request::get(format!("{path}?r=all"))).await.status, 404);
        wait_for_removal(&site, &path).await;
    });
}

#[test]
fn restarted_node_serves_no_expired_item() {
    simulate(3, async |cluster| {
        let site = Site::new(cluster.clone(), false);
        start(&site).await;
        for (key, expires) in [("guest", "10s"), ("ada", "never")] {
            let path = format!("{}?w=all&expires={expires}", item_path("users", key));
            site.expect_success(&Request::new("PUT", path).json(json!(1))).await;
        }
        (0..3).for_each(|node| cluster.crash(node, Crash::Process));
        sleep(Duration::from_secs(20)).await;

        cluster.start(0);
        let read = |key| Request::get(format!("{}?r=1", item_path("users", key)));
        site.wait_for_success(0, &read("ada")).await;
        assert_eq!(site.send(0, &read("guest")).await.unwrap().status, 503);
        cluster.start(1);
        eventually("the node learns the time", async || {
            let response = site.send(0, &read("guest")).await?;
            assert!(!response.is_success(), "{response}");
            anyhow::ensure!(response.status == 404, "{response}");
            Ok(())
        })
        .await;
    });
}

#[test]
fn write_through_a_fast_clock_loses_to_a_later_write() {
    simulate(4, async |cluster| {
        let site = Site::new(cluster.clone(), false);
        start(&site).await;
        cluster.set_clock_offset_ms(0, HOUR_MS);
        sleep(Duration::from_secs(10)).await;
        for key in 0..10 {
            let path = item_path("users", key);
            for node in [0, 1] {
                site.wait_for_success(node, &Request::new("PUT", &path).json(json!(node))).await;
                sleep(Duration::from_secs(1)).await;
            }
            assert_eq!(site.expect_success(&Request::get(&path)).await, 1);
        }
    });
}
