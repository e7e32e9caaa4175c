//! Tests that TTL expiry is linearizable, happens without client requests, and is never early.

use super::super::super::request::{Ask, Ends};
use super::super::super::sabotage::{self, Variant};
use super::outages::{ask, is_done, leads, put, three, value};
use super::world::{BEGINNING_US, World};

const HOUR_MS: u64 = 3_600_000;

fn lock(until: Ends) -> Ask {
    match put("mine") {
        Ask::Put { value, content_type, condition, .. } => {
            Ask::Put { value, content_type, condition, ends: until }
        }
        other => other,
    }
}

fn is_there(world: &mut World, node: usize) -> bool {
    value(ask(world, node, &Ask::Get, 5_000)).is_some()
}

#[test]
fn an_item_ends_for_everybody() {
    let mut world = three();
    let ends_us = BEGINNING_US + (world.now_ms + 1_000) * 1_000;
    assert!(is_done(&ask(&mut world, 1, &lock(Ends::At(ends_us)), 1_000)));
    assert!(is_there(&mut world, 2));
    world.run_until(world.now_ms + 1_000);
    assert!(!is_there(&mut world, 2));
    world.run_until(world.now_ms + 100);
    assert_eq!(value(ask(&mut world, 0, &Ask::GetStale, 1_000)), None);
}

#[test]
fn what_ends_is_removed_though_nobody_asks() {
    let mut world = three();
    let copies = |world: &World| -> usize {
        let groups = world.nodes.iter().flat_map(|node| node.store.groups.values());
        groups.map(|copy| copy.items.len()).sum()
    };
    for until in [Ends::After(2_000_000), Ends::After(2 * HOUR_MS * 1_000)] {
        assert!(is_done(&ask(&mut world, 1, &lock(until), 1_000)));
        world.run_until(world.now_ms + 500);
        assert_eq!(copies(&world), 3);
        let lasts_ms = until.of(0, None).unwrap_or_default() / 1_000;
        world.run_until(world.now_ms + lasts_ms + 500);
        assert_eq!(copies(&world), 0, "{until:?}");
    }
    // Expiry must also work after a full restart, when the group has no leader.
    let until = Ends::At(BEGINNING_US + (world.now_ms + HOUR_MS) * 1_000);
    assert!(is_done(&ask(&mut world, 1, &lock(until), 1_000)));
    (0..3).for_each(|node| world.crash(node));
    world.run_until(world.now_ms + HOUR_MS);
    (0..3).for_each(|node| world.start(node));
    world.run_until(world.now_ms + 3_000);
    assert_eq!(copies(&world), 0);
}

/// Returns true if a lock lasts its full TTL despite a clock jump and a leader failure.
fn lasts() -> bool {
    let mut world = three();
    let lock = lock(Ends::After(5_000_000));
    assert!(is_done(&ask(&mut world, 1, &lock, 1_000)));
    let ends_ms = world.now_ms + 5_000;
    world.set_clocks(HOUR_MS);
    let mut lasts = true;
    for _ in 0..5 {
        world.run_until(world.now_ms + 100);
        lasts &= is_there(&mut world, 2);
    }
    world.crash(0);
    while world.now_ms + 500 < ends_ms {
        lasts &= is_there(&mut world, 2);
        world.run_until(world.now_ms + 100);
    }
    assert!(!leads(&world, 0), "there is another leader");
    world.run_until(ends_ms + 5_000);
    assert!(!is_there(&mut world, 1), "it ends, though late");
    lasts
}

#[test]
fn a_lock_may_end_late_but_never_early() {
    assert!(lasts());
}

#[test]
#[ignore = "full tier"]
fn early_lock_expiry_is_found() {
    assert!(lasts());
    for variant in [Variant::EndsByWallClock, Variant::EndNotCountedAnew] {
        assert!(!sabotage::with(variant, lasts), "{variant:?} goes unnoticed");
    }
}
