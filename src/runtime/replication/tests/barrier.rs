//! Tests the barrier with which a backup completes a standby's last cut.

use super::*;
use crate::standby::{apply_last_cut, follow};
use crate::worker::{Worker, WorkerSpec};

#[tokio::test(start_paused = true)]
async fn barrier_applies_the_batches_that_a_paused_worker_has_committed() {
    let _simulation = enter_simulation(0);
    let mut sites = Sites::start(STRICT, 1).await;
    sites.wait_caught_up(0).await;
    let (node, replicator) = sites.node(0);
    let pause = replicator.update(&node, |definitions| {
        definitions.get_mut(NAME).unwrap().paused = true;
        Ok::<(), crate::Error>(())
    });
    let replication = &pause.await.unwrap()[NAME];
    sleep(Duration::from_secs(5)).await;
    sites.write().await;

    let entries = replication.standby_tables(&node);
    let spec = WorkerSpec::new(&replicator, &node, NAME, replication, &entries).unwrap();
    let mut session = follow(&Worker::new(&replicator, &node, spec)).await.unwrap();
    while session.follower.state().next_batches().is_empty() {
        session.run_round().await.unwrap();
    }
    session.save().await.unwrap();
    let last_key = (sites.item_count - 1).to_string();
    assert_eq!(
        execute_strict(&node, &last_key, RequestKind::Get).await,
        StrictResponse::Item(None)
    );

    assert!(apply_last_cut(&replicator, &node, &node.tables()[STRICT]).await.unwrap());
    sites.assert_has_all_items(0).await;
}
