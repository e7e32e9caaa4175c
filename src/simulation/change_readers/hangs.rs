//! Tests that a change feed fails over when its primary hangs.

use super::ends::{put, world};
use super::*;

/// Time allowed for a response while the primary being read is hung.
const GOES_ON_WITHIN_MS: u64 = 2_000;

fn read(world: &mut World, node: usize, begin: Begin, within_ms: u64) -> Changes {
    let ask = ChangesAsk {
        table: world.table_id("raw").expect("it is known"),
        begin,
        limit: 1_000,
        wait_ms: 0,
    };
    let id = world.follow(node, ask);
    let is_answered = world.run_until(within_ms, |world| world.changes.contains_key(&id));
    assert!(is_answered, "no answer within {within_ms} ms");
    let changes = world.changes.remove(&id).expect("an answer");
    changes.expect("the owners keep the table's changes")
}

#[test]
fn a_reader_whose_owner_hangs_goes_on_at_another_one() {
    let mut world = world();
    let followed = |changes: &Changes, node| {
        let mut followed = changes.cursor.followed.iter();
        followed.all(|followed| followed.node == node)
    };
    let begun = read(&mut world, 1, Begin::Now, 10_000);
    assert!(followed(&begun, world.node_id(1)), "a node reads its own log");
    // Run anti-entropy, so that another primary can translate the cursor to its own log.
    world.run(3 * world.settings.upkeep.exchange_interval_ms);
    world.pause(1);
    put(&mut world, 0, ("raw", "new"), None);
    let changes = read(&mut world, 0, Begin::After(begun.cursor), GOES_ON_WITHIN_MS);
    assert_eq!(changes.items.len(), 1, "the new item, and nothing again");
    assert!(followed(&changes, world.node_id(0)));
}
