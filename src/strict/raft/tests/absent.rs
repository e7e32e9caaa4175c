//! Tests that a witness and one full replica preserve all data after the other two replicas fail in
//! turn.

use super::world::World;
use crate::entry::Members;
use crate::sabotage;

fn leader(world: &World) -> Option<usize> {
    let serves = |place: &usize| {
        let raft = world.nodes[*place].raft.as_ref();
        raft.is_some_and(|raft| raft.serves())
    };
    (0..world.nodes.len()).find(serves)
}

/// Runs reads and writes while the leader moves towards the target membership. Returns the number
/// of accepted writes.
fn work(world: &mut World, wish: &Members, for_ms: u64) -> u64 {
    let end = world.now + for_ms;
    let mut written = 0;
    while world.now < end && world.promises.wrong.is_none() {
        if let Some(place) = leader(world) {
            world.with(place, |raft, now, deeds| raft.change_members(now, wish, deeds));
            written += u64::from(world.propose(place));
            world.read(place);
        }
        let pause = 1 + world.roll(40);
        world.run_until(world.now + pause);
    }
    written
}

#[test]
fn one_member_and_the_log_have_everything() {
    sabotage::clear();
    for seed in 0..60 {
        let mut world = World::new(seed, 4, 3);
        world.nodes[3].disk.whole = false;
        let [a, b, c, d] = [0, 1, 2, 3].map(|place| world.nodes[place].me);
        let all = Members::of(vec![a, b, c]);
        work(&mut world, &all, 3_000);
        // In half of the runs the replaced member stays up, and later fails together with the
        // leader.
        if seed % 2 > 0 || leader(&world) == Some(2) {
            world.kill(2);
        }
        work(&mut world, &all, 1_500);
        let first = leader(&world).expect("two members are left");
        let lame = 1 - first;
        let lent = Members {
            voters: vec![a, b, d],
            learners: vec![c],
            logs: vec![d],
            ..Members::default()
        };
        let is_lent = |world: &World| {
            let raft = world.nodes[first].raft.as_ref();
            raft.is_some_and(|raft| raft.members().are(&lent) && raft.members().outgoing.is_empty())
        };
        // The other full replica lags while the witness is added, and the leader may fail right
        // afterwards.
        if seed % 2 == 0 {
            world.cut(first, lame);
        }
        for step in 0..500 {
            if is_lent(&world) {
                break;
            }
            if step == 50 {
                world.mend();
            }
            work(&mut world, &lent, 20);
        }
        assert!(is_lent(&world), "seed {seed}: the vote is not lent");
        if seed % 2 > 0 {
            world.cut(first, lame);
            work(&mut world, &lent, 1_000);
        }
        world.kill(first);
        if world.nodes[2].is_up {
            world.kill(2);
        }
        world.mend();
        let written = work(&mut world, &lent, 10_000);
        assert_eq!(world.promises.wrong, None, "seed {seed}");
        assert!(written > 20, "seed {seed}: {written} writes");
        assert_eq!(leader(&world), Some(lame), "seed {seed}: it has the items");
        // The failed members recover, and the witness is removed.
        world.heal();
        work(&mut world, &all, 10_000);
        assert_eq!(world.promises.wrong, None, "seed {seed}");
        let last = world.promises.committed();
        for place in 0..3 {
            assert!(world.applied(place) + 5 > last, "seed {seed}: {place}");
        }
    }
}
