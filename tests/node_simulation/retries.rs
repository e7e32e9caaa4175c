//! What HTTP clients see of retries, and of an outage of most of an item's primaries.

use kinfold_simulated_host::Crash;
use serde_json::{Value, json};

use crate::client::{Request, Response};
use crate::cluster::{Cluster, simulate};
use crate::config_files;
use crate::items::{elements, text};
use crate::site::Site;

const DOCUMENT: &str = "/v1/tables/documents/items/ada";
const SESSION: &str = "/v1/tables/sessions/items/ada";
const CART: &str = "/v1/tables/carts/items/ada";

async fn start_cluster(cluster: Cluster, node_count: usize) -> Site {
    let site = Site::new(cluster, false);
    let tables = json!({
        "documents": {"reconciler": "json", "changes": "1h"},
        "sessions": {"reconciler": "lww", "changes": "1h"},
        "carts": {"reconciler": "or-cart"},
    });
    config_files::bootstrap_with(&site, node_count, "1h", tables).await;
    site.wait_until_healthy(|_| ()).await;
    site
}

async fn send(site: &Site, node: usize, request: &Request) -> Response {
    site.send(node, request).await.expect("the node responds")
}

fn keyed(method: &'static str, path: &str, key: &str) -> Request {
    Request::new(method, path).header("idempotency-key", key)
}

fn patch(key: &str, operations: &Value) -> Request {
    keyed("PATCH", DOCUMENT, key).body("application/json-patch+json", operations.to_string())
}

/// Returns the path that lists a table's changes from now on.
async fn feed_from_now(site: &Site, table: &str) -> String {
    let path = format!("/v1/tables/{table}/changes");
    let next = async |path: &str| {
        let page = site.expect_success(&Request::get(path)).await;
        format!("/v1/tables/{table}/changes?wait=2s&cursor={}", text(&page["cursor"]))
    };
    // The first page can repeat a write that just preceded the cursor.
    next(&next(&path).await).await
}

#[test]
fn request_that_changed_nothing_leaves_no_trace_and_keeps_its_outcome() {
    simulate(1, async |cluster| {
        let site = start_cluster(cluster.clone(), 3).await;
        site.expect_success(&Request::new("PUT", DOCUMENT).json(json!({"stock": 0}))).await;
        let etag = async || site.retry(&Request::get(DOCUMENT)).await.headers["etag"].clone();
        let feeds =
            [feed_from_now(&site, "documents").await, feed_from_now(&site, "sessions").await];
        let etag_before = etag().await;

        let delete = keyed("DELETE", SESSION, "logout");
        let order = |product: &str| {
            let sell = json!({"op": "move", "from": format!("/{product}"), "path": "/sold"});
            patch("order", &json!([sell]))
        };
        assert_eq!(send(&site, 0, &delete).await.status, 404);
        let rejection = send(&site, 0, &order("lamp")).await;
        assert_eq!((rejection.status, &rejection.json()["stored"]), (409, &json!("no")));
        assert_eq!(etag().await, etag_before);
        for feed in &feeds {
            assert_eq!(site.expect_success(&Request::get(feed)).await["items"], json!([]));
        }

        // Both requests would succeed now.
        site.expect_success(&Request::new("PUT", SESSION).json(json!("new"))).await;
        site.expect_success(&Request::new("PATCH", DOCUMENT).json(json!({"lamp": 1}))).await;
        for node in site.nodes() {
            cluster.stop(node).await;
            cluster.start(node);
            site.wait_until_healthy(|_| ()).await;
        }
        for node in site.nodes() {
            assert_eq!(send(&site, node, &delete).await.status, 404);
            assert_eq!(
                send(&site, node, &order("lamp")).await.json()["code"],
                rejection.json()["code"]
            );
        }
        assert_eq!(site.expect_success(&Request::get(SESSION)).await, "new");
        assert_eq!(
            site.expect_success(&Request::get(DOCUMENT)).await,
            json!({"lamp": 1, "stock": 0})
        );

        // A corrected request may use the key again.
        assert_eq!(send(&site, 1, &order("stock")).await.json(), json!({"lamp": 1, "sold": 0}));
    });
}

#[test]
fn retried_save_succeeds_and_only_the_next_use_of_its_context_is_rejected() {
    simulate(1, async |cluster| {
        let site = start_cluster(cluster, 3).await;
        let save = keyed("PUT", DOCUMENT, "first").json(json!({"a": 1}));
        assert_eq!(send(&site, 0, &save).await.status, 204);
        send(&site, 0, &keyed("PUT", DOCUMENT, "second").json(json!({"a": 1, "b": 1}))).await;

        let retry = send(&site, 1, &save).await;
        assert_eq!(retry.status, 204, "{retry}");
        let context = retry.header("kinfold-context").expect("a save has a context");
        let next_save = Request::new("PUT", DOCUMENT).json(json!({"a": 2}));
        for request in [next_save, Request::new("DELETE", DOCUMENT)] {
            let response = send(&site, 2, &request.header("kinfold-context", context)).await;
            assert_eq!(response.json()["code"], "version_too_old", "{response}");
        }
        assert_eq!(site.expect_success(&Request::get(DOCUMENT)).await, json!({"a": 1, "b": 1}));
    });
}

#[test]
fn each_request_without_its_read_quorum_has_a_warning() {
    simulate(1, async |cluster| {
        let site = start_cluster(cluster.clone(), 5).await;
        let operate = |body| site.idempotent("POST", format!("{CART}/operations")).json(body);
        let add =
            Request::new("POST", format!("{CART}/operations?w=all")).json(json!({"add": "a"}));
        assert_eq!(send(&site, 0, &add).await.header("kinfold-warning"), None);
        let ring = site.expect_success(&Request::get("/v1/cluster/ring/carts/ada")).await;
        let index = |replica: &Value| text(&replica["node"])[1..].parse::<usize>().unwrap();
        let nodes = Vec::from_iter(elements(&ring["preference_list"]).iter().map(index));
        nodes[..2].iter().for_each(|node| cluster.crash(*node, Crash::Process));
        for (observer, down) in [2, 3, 4].into_iter().flat_map(|rank| [(rank, 0), (rank, 1)]) {
            site.wait_for_peer(nodes[observer], nodes[down], false).await;
        }

        let assert_warns = |response: Response, status| {
            let warning = response.header("kinfold-warning").unwrap_or_default();
            assert!(
                response.status == status && warning.starts_with("not_current: "),
                "{response}"
            );
        };
        assert_warns(send(&site, nodes[2], &operate(json!({"add": "b"}))).await, 200);
        let minimal = operate(json!({"add": "c"})).header("prefer", "return=minimal");
        assert_warns(send(&site, nodes[3], &minimal).await, 204);
        let entry = json!({"table": "carts", "partition_key": "ada", "body": {"remove": "a"}});
        let batch =
            Request::new("POST", "/v1/batch").json(json!({"requests": [{"operation": entry}]}));
        let batch = send(&site, nodes[4], &batch).await.json();
        assert!(text(&batch["answers"][0]["warning"]).starts_with("not_current: "), "{batch}");

        assert_eq!(
            send(&site, nodes[4], &Request::get(CART)).await.json(),
            json!({"b": 1, "c": 1})
        );
        assert_warns(send(&site, nodes[3], &Request::get(CART)).await, 200);
        assert_warns(
            send(&site, nodes[3], &Request::get(format!("{CART}?siblings=true"))).await,
            200,
        );
        let get = json!({"get": {"table": "carts", "partition_key": "ada"}});
        let batch = Request::new("POST", "/v1/batch").json(json!({"requests": [get]}));
        let batch = send(&site, nodes[2], &batch).await.json();
        assert!(text(&batch["answers"][0]["warning"]).starts_with("not_current: "), "{batch}");
        let strict = Request::get(format!("{CART}?quorum=strict"));
        assert_eq!(send(&site, nodes[4], &strict).await.status, 503);
        assert_warns(send(&site, nodes[4], &site.idempotent("DELETE", CART)).await, 204);
        assert_warns(send(&site, nodes[4], &Request::get(CART)).await, 404);
    });
}

#[test]
fn read_has_no_warning_while_a_quorum_of_primaries_is_up() {
    simulate(1, async |cluster| {
        let site = start_cluster(cluster.clone(), 5).await;
        cluster.crash(0, Crash::Process);
        for observer in 1..5 {
            site.wait_for_peer(observer, 0, false).await;
        }
        for number in 0..20 {
            let cart = format!("{CART}{number}");
            let add =
                site.idempotent("POST", format!("{cart}/operations")).json(json!({"add": "a"}));
            assert_eq!(send(&site, 1, &add).await.status, 200);
            for node in 1..5 {
                let read = send(&site, node, &Request::get(&cart)).await;
                assert_eq!((read.status, read.header("kinfold-warning")), (200, None), "{read}");
            }
        }
    });
}

#[test]
fn copy_on_fallbacks_is_no_reason_to_reject_a_patch() {
    simulate(1, async |cluster| {
        const ITEM: &str = "/v1/tables/pairs/items/ada";
        let site = start_cluster(cluster.clone(), 5).await;
        site.create_table("pairs", json!({"reconciler": "json", "n": 2})).await;
        site.expect_success(&Request::new("PUT", ITEM).json(json!({"a": 1}))).await;
        let ring = site.expect_success(&Request::get("/v1/cluster/ring/pairs/ada")).await;
        let index = |replica: &Value| text(&replica["node"])[1..].parse::<usize>().unwrap();
        let primaries =
            Vec::from_iter(elements(&ring["preference_list"]).iter().take(2).map(index));
        let others = Vec::from_iter((0..5).filter(|node| !primaries.contains(node)));
        primaries.iter().for_each(|node| cluster.crash(*node, Crash::Process));
        for observer in &others {
            for down in &primaries {
                site.wait_for_peer(*observer, *down, false).await;
            }
        }

        let unrelated = keyed("PATCH", ITEM, "unrelated").json(json!({"b": 1}));
        assert_eq!(send(&site, others[0], &unrelated).await.status, 200);
        let replace = json!([{"op": "replace", "path": "/a", "value": 2}]);
        let replace = keyed("PATCH", ITEM, "replace").json(replace);
        assert_eq!(send(&site, others[0], &replace).await.status, 503);

        primaries.iter().for_each(|node| cluster.start(*node));
        site.wait_until_healthy(|_| ()).await;
        assert_eq!(site.expect_success(&replace).await["a"], 2);
    });
}
