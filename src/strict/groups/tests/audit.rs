//! Tests that the audit reports replicas that differ without being corrupt. The other simulations
//! check that it reports no false positives.

use super::super::super::id::Partition;
use super::super::super::sabotage::Variant;
use super::clients::key;
use super::is_found;
use super::outages::{ask, is_done, put, three};
use super::store::Copy;
use super::world::{Plan, World};

/// Returns a three-node cluster with two extra items besides the one that clients write.
fn filled() -> World {
    let mut world = three();
    world.run_until(world.now_ms + 1_000);
    for node in 0..3 {
        let copy = copy(&mut world, node);
        let item = copy.items[&key(0)].clone();
        copy.items.extend([1, 2].map(|n| (key(n), item.clone())));
    }
    world.may_differ = true;
    world
}

fn copy(world: &mut World, node: usize) -> &mut Copy {
    let groups = &mut world.nodes[node].store.groups;
    groups.get_mut(&Partition(0)).expect("each node has it")
}

fn write_for(world: &mut World, for_ms: u64) {
    let until_ms = world.now_ms + for_ms;
    while world.now_ms < until_ms {
        assert!(is_done(&ask(world, 1, &put("more"), 5_000)));
    }
}

#[test]
fn a_row_that_is_wrong_missing_or_left_over_is_reported_while_clients_write() {
    type Harm = fn(&mut Copy);
    let harms: [(u32, Harm); 3] = [
        (1, |copy| {
            copy.items.get_mut(&key(1)).expect("it is there").value = "wrong".into();
        }),
        (2, |copy| drop(copy.items.remove(&key(2)))),
        (3, |copy| {
            copy.items.insert(key(3), copy.items[&key(1)].clone());
        }),
    ];
    for (number, harm) in harms {
        // Node 0 is the leader, so tampering with it causes a mismatch with both followers.
        for (node, named) in [(0, 2), (2, 1)] {
            let mut world = filled();
            harm(copy(&mut world, node));
            write_for(&mut world, 12_000);
            let mut reports = world.faults.clone();
            reports.sort();
            reports.dedup();
            assert_eq!(reports.len(), named, "{number} on {node}: {reports:?}");
            let item = format!("first {:?};", key(number));
            assert!(reports.iter().all(|it| it.contains(&item)), "{reports:?}");
            let leader = world.nodes[0].groups.as_ref().expect("it runs");
            assert_eq!(leader.rows_differing(), world.faults.len() as u64);
        }
    }
}

#[test]
fn equal_copies_are_not_reported() {
    let mut world = filled();
    write_for(&mut world, 12_000);
    assert_eq!(world.faults, [""; 0]);
}

#[test]
#[ignore = "full tier"]
fn an_audit_that_overlooks_writes_is_found() {
    is_found(Variant::AuditForgetsWrites, Plan::ROUGH, 200, 12_000);
}
