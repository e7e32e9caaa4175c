//! Expired items are removed in the background.

use kinfold_simulated_host::Crash;
use serde_json::json;

use crate::client::Request;
use crate::cluster::simulate;
use crate::config_files;
use crate::items::scan;
use crate::site::Site;

#[test]
fn expired_items_are_removed_and_not_resurrected() {
    /// Several batches of removals in each partition.
    const ITEM_COUNT: u64 = 600;
    simulate(1, async |cluster| {
        let site = Site::new(cluster.clone(), false);
        config_files::bootstrap_with(&site, 3, "1h", json!({"sessions": {"reconciler": "lww"}}))
            .await;
        let put = |number: u64| json!({"put": {"table": "sessions", "partition_key": number.to_string(), "value": 1, "expires": "5s"}});
        let batch = json!({"requests": Vec::from_iter((0..ITEM_COUNT).map(put))});
        site.expect_success(&Request::new("POST", "/v1/batch").json(batch)).await;

        // The third node misses the removals.
        cluster.crash(2, Crash::Process);
        site.wait_for_metric(&[0, 1], "kinfold_expired_items_removed_total", ITEM_COUNT).await;
        cluster.start(2);
        site.wait_until_healthy(|_| ()).await;
        let response = site.retry(&Request::get("/v1/tables/sessions/items/7?r=3")).await;
        assert_eq!(response.status, 404, "{response}");
        assert!(scan(&site, "sessions").await.is_empty());
        assert_eq!(cluster.error_logs(), [""; 0]);
    });
}
