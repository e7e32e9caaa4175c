//! Tests that a witness (log-only voter) replaces a node that has been down for a few seconds, so
//! that a second failure is tolerated.

use std::time::Duration;

use super::leaders::count_up;
use super::*;

/// The API does not show when a witness has taken over, so this test has to sleep. The Raft group
/// unit tests check the same in virtual time.
#[test]
#[ignore = "long tier"]
fn clients_go_on_when_a_second_of_five_nodes_dies() {
    let cluster = Cluster::start(5, Plan::default());
    let strict = r#"{"consistency":"strict"}"#;
    cluster.at(0).put("/v1/tables/locks", strict).is(201);
    wait_whole(&cluster.nodes[0]);
    count_up(&cluster, [0, 1], |wait| {
        cluster.nodes[4].kill9();
        wait();
        // Wait twice as long as it takes for witnesses to replace the dead node.
        std::thread::sleep(Duration::from_secs(15));
        cluster.nodes[3].kill9();
        wait();
        cluster.restart(3);
        cluster.restart(4);
        wait_whole(&cluster.nodes[0]);
        wait();
    });
}
