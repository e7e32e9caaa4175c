//! Tests of the harness itself.

use hyper::Method;
use tokio::sync::{mpsc, watch};

use super::*;

async fn start_nodes(cluster: &Cluster, count: usize) {
    let seeds = Vec::from_iter((0..count).map(|index| cluster.address(index).to_string()));
    for address in &seeds {
        let index = cluster.add_host();
        let config = format!(
            "[node]\nname = 'n{index}'\nlisten = '{address}'\ndata_dir = {:?}\nseeds = {seeds:?}\n\
             [cluster]\npartitions = 4\n\
             [tables.plain]\n[tables.strict]\nconsistency = 'strict'\n",
            cluster.data_dir(index)
        );
        cluster.write_file(index, "kinfold.toml", config);
        cluster.start(index);
    }
    for index in 0..count {
        cluster.wait_until_ready(index).await;
    }
}

/// Sends a request for an item to host 0, and retries while the table is unavailable.
async fn access_item(cluster: &Cluster, method: Method, table: &str, body: &'static str) -> Bytes {
    let request = Request::builder().method(method).uri(format!("/v1/tables/{table}/items/key"));
    let request = request.body(Bytes::from(body)).unwrap();
    loop {
        let response = cluster.request(0, request.clone()).await.unwrap();
        if !response.status().is_server_error() {
            assert!(response.status().is_success(), "{response:?}");
            return response.into_body();
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[test]
fn restarts_keep_items_and_replay_identically() {
    let scenario = async |cluster: Cluster| {
        start_nodes(&cluster, 3).await;
        for table in ["plain", "strict"] {
            access_item(&cluster, Method::PUT, table, "value").await;
        }
        cluster.crash(0, Crash::PowerLoss);
        cluster.crash(1, Crash::Process);
        cluster.stop(2).await;
        (0..3).for_each(|index| cluster.start(index));
        cluster.wait_until_ready(0).await;
        for table in ["plain", "strict"] {
            assert_eq!(access_item(&cluster, Method::GET, table, "").await, "value");
        }
    };
    assert_eq!(simulate(1, scenario), simulate(1, scenario));
}

#[test]
fn failed_fsync_ends_the_process() {
    simulate(1, async |cluster| {
        start_nodes(&cluster, 1).await;
        cluster.disk(0).inject(kinfold_simulated_host::Fault::FsyncError, 0, u64::MAX);
        let request = Request::put("/v1/tables/plain/items/key?w=1").body("value".into()).unwrap();
        cluster.request(0, request).await.expect_err("the node exits without a response");
        assert!(!cluster.is_running(0));
        assert!(cluster.error_logs().concat().contains("code=74"));
    });
}

#[test]
#[should_panic = "in a detached task"]
fn panic_in_any_task_fails_the_run() {
    simulate(1, async |_| {
        tokio::spawn(async { panic!("in a detached task") });
        sleep(POLL_INTERVAL).await;
    });
}

#[test]
fn watch_receivers_wake_in_a_repeatable_order() {
    let wake_order = async || {
        let signal = watch::Sender::new(());
        let (sender, mut woken) = mpsc::unbounded_channel();
        for index in 0..32 {
            let (mut signal, sender) = (signal.subscribe(), sender.clone());
            tokio::spawn(async move { signal.changed().await.map(|()| sender.send(index)) });
        }
        sleep(POLL_INTERVAL).await;
        signal.send_replace(());
        sleep(POLL_INTERVAL).await;
        Vec::from_iter(std::iter::from_fn(|| woken.try_recv().ok()))
    };
    assert_eq!(runtime::new(1).block_on(wake_order()), runtime::new(1).block_on(wake_order()));
}
